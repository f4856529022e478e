//! What on this host costs latency, and the cure.
//!
//! Each check reads a file or two of the kernel's, or times something, and says nothing if all is well.

use std::fmt;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::probe::{direct, limits, ring};

/// Something that costs latency.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What was found.
    pub what: String,
    /// What it costs.
    pub cost: String,
    /// What to do.
    pub cure: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\n    costs  {}\n    cure   {}", self.what, self.cost, self.cure)
    }
}

fn finding(what: impl Into<String>, cost: impl Into<String>, cure: impl Into<String>) -> Option<Finding> {
    Some(Finding { what: what.into(), cost: cost.into(), cure: cure.into() })
}

/// The kernel's files, or those of a test.
type Read<'r> = &'r dyn Fn(&str) -> Option<String>;

/// All that is found, for a server whose data lie in `dir`. Takes some 100 ms.
pub fn findings(dir: &Path) -> Vec<Finding> {
    let read = |path: &str| fs::read_to_string(path).ok();
    let queue = queue_of(dir);
    let read_queue = |name: &str| fs::read_to_string(queue.as_ref()?.join(name)).ok();
    let host = [
        driver(),
        cpu_quota(&read),
        late_timers(median_lateness()),
        clock(&read, cost_of_clock()),
        governor(&read),
        huge_pages(&read),
        swap(&read),
    ];
    let disk = [
        direct::unit(dir).err().and_then(|obstacle| {
            finding(
                "the data directory takes no direct IO",
                "writes of the log by the portable driver and the page cache, where a sync that failed may be forgotten",
                obstacle.0,
            )
        }),
        scheduler(&read_queue),
        write_cache(&read_queue),
    ];
    host.into_iter().chain(disk).flatten().collect()
}

fn driver() -> Option<Finding> {
    let obstacle = ring::allowed().and_then(|()| limits::check_memlock(limits::memlock_bytes())).err()?;
    finding(
        "io_uring cannot be used",
        "up to a third of the writes a second, by the portable driver",
        obstacle.0,
    )
}

/// A pod with a CPU limit stands still when its share of a period is used up.
fn cpu_quota(read: Read<'_>) -> Option<Finding> {
    let max = read("/sys/fs/cgroup/cpu.max")?;
    let mut words = max.split_whitespace().map(|word| word.parse::<u64>().ok());
    let (Some(Some(quota)), Some(Some(period))) = (words.next(), words.next()) else { return None };
    finding(
        format!(
            "this process may use {:.1} CPUs, and stands still when that is used up",
            quota as f64 / period as f64
        ),
        format!("pauses of up to {} ms under load, elections at worst", period / 1000),
        "take the CPU limit away and keep the request (resources.limits.cpu, CPUQuota=)",
    )
}

/// How late the processor comes when it is asked for.
fn late_timers(late: Duration) -> Option<Finding> {
    if late < Duration::from_millis(1) {
        return None;
    }
    finding(
        format!("a timer goes off {} us late", late.as_micros()),
        "as much for each wait of a request",
        "fewer neighbours on this machine, or CPUs of its own (cpuset, a static CPU manager policy)",
    )
}

fn median_lateness() -> Duration {
    const WAIT: Duration = Duration::from_micros(500);
    let late = |_| {
        let begun = Instant::now();
        std::thread::sleep(WAIT);
        begun.elapsed() - WAIT
    };
    let mut times: [Duration; 101] = std::array::from_fn(late);
    times.sort_unstable();
    times[times.len() / 2]
}

/// Most clock sources are read without the kernel; some are not.
fn clock(read: Read<'_>, cost: Duration) -> Option<Finding> {
    let source = read("/sys/devices/system/clocksource/clocksource0/current_clocksource")?;
    if cost < Duration::from_nanos(200) {
        return None;
    }
    finding(
        format!("the clock source is {}", source.trim()),
        format!("{} ns for each look at the time", cost.as_nanos()),
        "boot with clocksource=tsc if the processor keeps its time counter constant, or choose a newer machine type",
    )
}

fn cost_of_clock() -> Duration {
    const LOOKS: u32 = 10_000;
    let begun = Instant::now();
    (0..LOOKS).for_each(|_| {
        std::hint::black_box(Instant::now());
    });
    begun.elapsed() / LOOKS
}

fn governor(read: Read<'_>) -> Option<Finding> {
    let governor = read("/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor")?;
    let governor = governor.trim();
    if governor == "performance" {
        return None;
    }
    finding(
        format!("the CPU governor is {governor}"),
        "some 10 to 100 us for a request that wakes an idle processor",
        "cpupower frequency-set -g performance",
    )
}

fn huge_pages(read: Read<'_>) -> Option<Finding> {
    let enabled = read("/sys/kernel/mm/transparent_hugepage/enabled")?;
    if !enabled.contains("[always]") {
        return None;
    }
    finding(
        "transparent huge pages are always on",
        "pauses of some ms while the kernel joins pages",
        "echo madvise > /sys/kernel/mm/transparent_hugepage/enabled",
    )
}

fn swap(read: Read<'_>) -> Option<Finding> {
    let areas = read("/proc/swaps")?.lines().count().saturating_sub(1);
    let swappiness: u32 = read("/proc/sys/vm/swappiness")?.trim().parse().ok()?;
    if areas == 0 || swappiness <= 10 {
        return None;
    }
    finding(
        format!("the host swaps, with vm.swappiness {swappiness}"),
        "a read of the disk for memory that was not used for a time",
        "swapoff -a, or sysctl vm.swappiness=1",
    )
}

/// Where the kernel describes the queue of the disk below `dir`.
fn queue_of(dir: &Path) -> Option<PathBuf> {
    let device = fs::metadata(dir).ok()?.dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let disk = fs::canonicalize(format!("/sys/dev/block/{major}:{minor}")).ok()?;
    // A partition has none of its own.
    disk.ancestors().take(2).map(|path| path.join("queue")).find(|queue| queue.is_dir())
}

fn scheduler(read: Read<'_>) -> Option<Finding> {
    let schedulers = read("scheduler")?;
    let chosen = schedulers.split_once('[')?.1.split_once(']')?.0.to_owned();
    if ["none", "mq-deadline"].contains(&chosen.as_str()) {
        return None;
    }
    finding(
        format!("the disk's scheduler is {chosen}"),
        "waiting behind other programs' writes",
        "echo none > /sys/block/DISK/queue/scheduler",
    )
}

/// Without forced unit access a durable write empties the whole cache of the disk.
fn write_cache(read: Read<'_>) -> Option<Finding> {
    let is_cached = read("write_cache")?.trim() == "write back";
    if !is_cached || read("fua")?.trim() != "0" {
        return None;
    }
    finding(
        "the disk has a volatile cache and takes no write around it",
        "a flush of all that others wrote, for each durable write; `kontiki tune disk` shows how long that takes",
        "a disk with protection against power loss",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What a check says of these files.
    fn says(check: impl Fn(Read<'_>) -> Option<Finding>, files: &[(&str, &str)]) -> Option<String> {
        let read = |path: &str| {
            files.iter().find(|(name, _)| path.ends_with(name)).map(|(_, text)| (*text).to_owned())
        };
        check(&read).map(|finding| finding.to_string())
    }

    #[test]
    fn a_good_host_hears_nothing() {
        let good = [
            ("cpu.max", "max 100000\n"),
            ("current_clocksource", "tsc\n"),
            ("scaling_governor", "performance\n"),
            ("enabled", "always [madvise] never\n"),
            ("swaps", "Filename Type Size Used Priority\n"),
            ("swappiness", "60\n"),
            ("scheduler", "[none] mq-deadline kyber\n"),
            ("write_cache", "write back\n"),
            ("fua", "1\n"),
        ];
        for check in [cpu_quota, governor, huge_pages, swap, scheduler, write_cache] {
            assert_eq!(says(check, &good), None);
            assert_eq!(says(check, &[]), None, "what cannot be read is not complained of");
        }
        assert_eq!(says(|read| clock(read, Duration::from_nanos(30)), &good), None);
        assert_eq!(late_timers(Duration::from_micros(60)), None);
    }

    #[test]
    fn each_finding_has_its_cure() {
        let check = |found: Option<String>, cure: &str| {
            assert!(found.as_ref().is_some_and(|found| found.contains(cure)), "{found:?}, not {cure}");
        };
        check(says(cpu_quota, &[("cpu.max", "150000 100000\n")]), "may use 1.5 CPUs");
        check(says(governor, &[("scaling_governor", "powersave\n")]), "frequency-set -g performance");
        check(says(huge_pages, &[("enabled", "[always] madvise never\n")]), "echo madvise");
        let swaps = [("swaps", "Filename\n/swapfile file 1 0 -2\n"), ("swappiness", "60\n")];
        check(says(swap, &swaps), "swapoff -a");
        check(says(scheduler, &[("scheduler", "none [bfq]\n")]), "scheduler is bfq");
        check(says(write_cache, &[("write_cache", "write back\n"), ("fua", "0\n")]), "power loss");
        let hpet = [("current_clocksource", "hpet\n")];
        check(says(|read| clock(read, Duration::from_micros(1)), &hpet), "1000 ns");
        assert!(late_timers(Duration::from_millis(3)).is_some());
    }

    #[test]
    fn this_host_can_be_asked() {
        let dir = tempfile::tempdir().unwrap();
        let _ = findings(dir.path());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
