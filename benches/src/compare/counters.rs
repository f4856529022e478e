//! What the kernel counts while a scenario runs: the CPU time of a server or of all its members, bytes and flushes of
//! all disks, stolen time.

use std::fs;
use std::io;

use super::results::{Cost, Sample};

/// Counters at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Counters {
    /// CPU time of the server, user and system, in clock ticks.
    cpu_ticks: u64,
    written: u64,
    flushes: u64,
    steal_ticks: u64,
    all_ticks: u64,
}

/// What happened between two moments.
#[derive(Clone, Copy, Debug, Default)]
pub struct Spent {
    /// CPU time of the server, in microseconds.
    pub cpu_us: f64,
    /// Bytes that disks were given. What the kernel counts for a process is whole folios that it made dirty, written or not.
    pub written: u64,
    /// Flushes that disks completed.
    pub flushes: u64,
    /// Share of all CPU time that the hypervisor gave to others.
    pub steal: f64,
}

/// USER_HZ, which /proc counts in; 100 on every Linux that runs here.
const TICKS_PER_SECOND: f64 = 100.0;

/// Fields of `/sys/block/*/stat`, from 0.
const SECTORS_WRITTEN: usize = 6;
const FLUSHES: usize = 15;
/// There, whatever the disk has.
const SECTOR_BYTES: u64 = 512;

impl Counters {
    /// Reads them for `processes` together.
    pub fn read(processes: &[u32]) -> io::Result<Counters> {
        let (steal_ticks, all_ticks) = steal(&fs::read_to_string("/proc/stat")?);
        let of_one = |id| fs::read_to_string(format!("/proc/{id}/stat")).map(|stat| cpu_ticks(&stat));
        let cpu_ticks = processes.iter().map(of_one).sum::<io::Result<u64>>()?;
        let (written, flushes) = (of_disks(SECTORS_WRITTEN)? * SECTOR_BYTES, of_disks(FLUSHES)?);
        Ok(Counters { cpu_ticks, written, flushes, steal_ticks, all_ticks })
    }

    /// What was spent since `earlier`.
    pub fn since(&self, earlier: &Counters) -> Spent {
        let all = self.all_ticks.saturating_sub(earlier.all_ticks).max(1);
        Spent {
            cpu_us: (self.cpu_ticks - earlier.cpu_ticks) as f64 / TICKS_PER_SECOND * 1e6,
            written: self.written - earlier.written,
            flushes: self.flushes - earlier.flushes,
            steal: self.steal_ticks.saturating_sub(earlier.steal_ticks) as f64 / all as f64,
        }
    }
}

impl Spent {
    /// What one of so many operations cost; the rest of the sample is the caller's.
    pub fn by(&self, operations: u64) -> Sample {
        let count = operations.max(1) as f64;
        let cost = Cost {
            cpu_us: self.cpu_us / count,
            written: self.written as f64 / count,
            flushes: self.flushes as f64 / count,
        };
        Sample { cost: Some(cost), steal: self.steal, ..Sample::default() }
    }
}

/// Fields utime and stime; the name before them may hold spaces, so count from its closing parenthesis.
fn cpu_ticks(stat: &str) -> u64 {
    let after_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    after_name.split_whitespace().skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum()
}

/// Stolen and total ticks of the line of all CPUs.
fn steal(stat: &str) -> (u64, u64) {
    let line = stat.lines().next().unwrap_or_default();
    let ticks = line.split_whitespace().skip(1).filter_map(|field| field.parse().ok()).collect::<Vec<u64>>();
    (ticks.get(7).copied().unwrap_or(0), ticks.iter().take(8).sum())
}

/// The sum of a field over all disks; those without it count as 0. Volumes on top of them would count twice.
fn of_disks(field: usize) -> io::Result<u64> {
    let mut sum = 0;
    for device in fs::read_dir("/sys/block")? {
        let device = device?.path();
        if !device.join("device").exists() {
            continue;
        }
        let stat = fs::read_to_string(device.join("stat")).unwrap_or_default();
        sum += stat.split_whitespace().nth(field).and_then(|field| field.parse::<u64>().ok()).unwrap_or(0);
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_proc_are_read() {
        assert_eq!(cpu_ticks("7 (a (b) c) S 1 2 3 4 5 6 7 8 9 10 30 12 0 0 20"), 42);
        assert_eq!(steal("cpu  1 2 3 4 5 6 7 8 0 0\ncpu0 1"), (8, 36));
        let id = std::process::id();
        let before = Counters::read(&[id]).unwrap();
        assert!(Counters::read(&[id]).unwrap().since(&before).cpu_us >= 0.0);
    }
}
