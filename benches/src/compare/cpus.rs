//! Gives the load generator and the servers their own CPUs, on a host that has enough of them.

use std::fmt;
use std::fs;
use std::io;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// The load generator has at most two busy threads.
const GENERATOR_CPUS: usize = 2;
/// With fewer CPUs, the servers would lose more from a division than from sharing.
const DIVIDED_CPUS_MIN: usize = 6;

/// The CPUs of a run, by their numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cpus {
    /// The CPUs of this program. The list is empty if it shares those of the servers.
    generator: Vec<usize>,
    servers: Vec<usize>,
}

impl Cpus {
    /// Divides the CPUs that this process may use, and moves the calling thread to those of the load generator. Threads
    /// and programs that it starts later inherit them.
    ///
    /// # Errors
    ///
    /// Returns an error if the affinity cannot be read or set.
    pub fn claim() -> io::Result<Cpus> {
        let allowed = sched_getaffinity(None)?;
        let cpus = Cpus::divide((0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)).collect(), core_of);
        if !cpus.generator.is_empty() {
            let mut own = CpuSet::new();
            cpus.generator.iter().for_each(|cpu| own.set(*cpu));
            sched_setaffinity(None, &own)?;
        }
        Ok(cpus)
    }

    /// The hardware threads of one core stay together, so that the load generator slows down no server.
    fn divide(mut cpus: Vec<usize>, core_of: impl Fn(usize) -> usize) -> Cpus {
        cpus.sort_by_key(|cpu| core_of(*cpu));
        let servers = cpus.split_off(if cpus.len() < DIVIDED_CPUS_MIN { 0 } else { GENERATOR_CPUS });
        Cpus { generator: cpus, servers }
    }

    /// Returns the words that must precede the command line of a server.
    pub(super) fn launcher(&self) -> Vec<String> {
        match self.generator[..] {
            [] => Vec::new(),
            _ => vec!["taskset".to_owned(), "--cpu-list".to_owned(), list(&self.servers)],
        }
    }
}

impl fmt::Display for Cpus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.generator.len(), self.servers.len()) {
            (0, all) => write!(f, "{all}, which the load generator and the servers share"),
            (generator, servers) => {
                write!(f, "{generator} for the load generator, and {servers} for the servers")
            }
        }
    }
}

/// Returns the lowest number among the CPUs that are on the same core as `cpu`.
fn core_of(cpu: usize) -> usize {
    let path = format!("/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list");
    let siblings = fs::read_to_string(path).unwrap_or_default();
    siblings.trim().split([',', '-']).next().and_then(|first| first.parse().ok()).unwrap_or(cpu)
}

fn list(cpus: &[usize]) -> String {
    cpus.iter().map(usize::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_generator_gets_a_whole_core_only_on_a_larger_host() {
        let small = Cpus::divide((0..4).collect(), |cpu| cpu);
        assert_eq!((small.launcher().len(), small.servers.len()), (0, 4));
        let large = Cpus::divide((0..8).collect(), |cpu| cpu % 4);
        assert_eq!(large.generator, [0, 4]);
        assert_eq!(large.launcher(), ["taskset", "--cpu-list", "1,5,2,6,3,7"]);
    }
}
