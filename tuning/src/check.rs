//! The host checks behind `kontiki tune check`.
//!
//! Each check reads a few files in `/proc` or `/sys`, or takes a short measurement. It returns a [`Finding`]
//! if the host's configuration is likely to increase request latency. A check whose files cannot be read
//! reports nothing.

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::probe::{cgroup, direct, file_system, limits, ring};

/// A property of the host that increases latency. Its `Display` output is three lines of text for an
/// operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// A description of the problem.
    pub problem: String,
    /// The effect of the problem on the server.
    pub impact: String,
    /// The command or change that fixes the problem.
    pub remedy: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\n    impact: {}\n    fix:    {}", self.problem, self.impact, self.remedy)
    }
}

fn finding(
    problem: impl Into<String>,
    impact: impl Into<String>,
    remedy: impl Into<String>,
) -> Option<Finding> {
    Some(Finding { problem: problem.into(), impact: impact.into(), remedy: remedy.into() })
}

/// A function that returns the contents of a kernel file. Tests substitute fixed contents.
type ReadFile<'r> = &'r dyn Fn(&str) -> Option<String>;

/// Runs all checks for a server whose data directory is `dir`, and returns the problems found. It blocks for
/// about 100 ms, and raises the soft limits of this process as the server would.
pub fn findings(dir: &Path) -> Vec<Finding> {
    limits::prepare();
    let read = |path: &str| fs::read_to_string(path).ok();
    let queue = queue_of(dir);
    let read_queue = |name: &str| fs::read_to_string(queue.as_ref()?.join(name)).ok();
    let host = [
        io_uring(),
        cpu_quota(&read),
        late_timers(median_timer_delay()),
        clock(&read, clock_read_cost()),
        governor(&read),
        huge_pages(&read),
        swap(&read),
    ];
    let disk = [
        direct::unit(dir).err().and_then(|error| {
            finding(
                "the data directory does not support direct I/O",
                "the epoll I/O backend writes the WAL through the page cache, where a failed sync may \
                 go unreported",
                error.0,
            )
        }),
        scheduler(&read_queue),
        write_cache(&read_queue),
    ];
    host.into_iter().chain(disk).flatten().collect()
}

fn io_uring() -> Option<Finding> {
    let error = ring::allowed().and_then(|()| limits::check_memlock(limits::memlock_bytes())).err()?;
    finding(
        "io_uring cannot be used",
        "the server falls back to the epoll I/O backend, which lowers write throughput by up to a third",
        error.0,
    )
}

/// Checks for a CPU limit on the process's cgroup or one of its ancestors, and reports the lowest. The kernel
/// pauses a process once it has used its quota for the current period.
fn cpu_quota(read: ReadFile<'_>) -> Option<Finding> {
    let limit_of = |dir: &String| {
        let file = |name| read(&format!("{dir}/{name}"));
        let v1 = || Some(format!("{} {}", file("cpu.cfs_quota_us")?, file("cpu.cfs_period_us")?));
        // "No limit" is the word `max` in cgroup v2, and -1 in v1.
        let text = file("cpu.max").or_else(v1)?;
        let mut numbers = text.split_whitespace().map(|word| word.parse::<u64>().ok());
        Some((numbers.next()??, numbers.next()??))
    };
    let cpus = |(quota, period): &(u64, u64)| *quota as f64 / *period as f64;
    let membership = read("/proc/self/cgroup").unwrap_or_else(|| "0::/".to_owned());
    let directories = cgroup::directories(&membership, "cpu");
    let (quota, period) =
        directories.iter().filter_map(limit_of).min_by(|a, b| cpus(a).total_cmp(&cpus(b)))?;
    finding(
        format!(
            "this process may use {:.1} CPUs, and is throttled when it reaches that limit",
            cpus(&(quota, period))
        ),
        format!("pauses of up to {} ms under load, which can cause leader elections", period / 1000),
        "remove the CPU limit (resources.limits.cpu in Kubernetes, CPUQuota= in systemd) and keep the CPU \
         request",
    )
}

/// Checks the median delay with which a sleeping thread is woken. A delay of 1 ms or more indicates
/// contention for the CPUs.
fn late_timers(delay: Duration) -> Option<Finding> {
    if delay < Duration::from_millis(1) {
        return None;
    }
    finding(
        format!("timers fire {} us late", delay.as_micros()),
        "each time a request waits, it is delayed by about that much",
        "run fewer workloads on this host, or give the server dedicated CPUs (a cpuset, or the static CPU \
         manager policy in Kubernetes)",
    )
}

fn median_timer_delay() -> Duration {
    const WAIT: Duration = Duration::from_micros(500);
    let delay = |_| {
        let start = Instant::now();
        std::thread::sleep(WAIT);
        start.elapsed() - WAIT
    };
    let mut times: [Duration; 101] = std::array::from_fn(delay);
    times.sort_unstable();
    times[times.len() / 2]
}

/// Checks the cost of reading the clock. Most clock sources can be read in user space, but some need a system
/// call.
fn clock(read: ReadFile<'_>, cost: Duration) -> Option<Finding> {
    let source = read("/sys/devices/system/clocksource/clocksource0/current_clocksource")?;
    if cost < Duration::from_nanos(200) {
        return None;
    }
    finding(
        format!("the clock source {} is slow", source.trim()),
        format!("each read of the clock takes {} ns", cost.as_nanos()),
        "boot with clocksource=tsc if the CPU has a constant time stamp counter, or use a newer machine type",
    )
}

fn clock_read_cost() -> Duration {
    const READS: u32 = 10_000;
    let start = Instant::now();
    (0..READS).for_each(|_| {
        std::hint::black_box(Instant::now());
    });
    start.elapsed() / READS
}

fn governor(read: ReadFile<'_>) -> Option<Finding> {
    let governor = read("/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor")?;
    let governor = governor.trim();
    if governor == "performance" {
        return None;
    }
    finding(
        format!("the CPU governor is {governor}"),
        "a request that wakes an idle CPU takes about 10 to 100 us longer",
        "run `cpupower frequency-set -g performance`",
    )
}

fn huge_pages(read: ReadFile<'_>) -> Option<Finding> {
    let enabled = read("/sys/kernel/mm/transparent_hugepage/enabled")?;
    if !enabled.contains("[always]") {
        return None;
    }
    finding(
        "transparent huge pages are always enabled",
        "pauses of several milliseconds while the kernel merges pages",
        "run `echo madvise > /sys/kernel/mm/transparent_hugepage/enabled`",
    )
}

fn swap(read: ReadFile<'_>) -> Option<Finding> {
    let areas = read("/proc/swaps")?.lines().count().saturating_sub(1);
    let swappiness: u32 = read("/proc/sys/vm/swappiness")?.trim().parse().ok()?;
    if areas == 0 || swappiness <= 10 {
        return None;
    }
    finding(
        format!("swap is enabled, and vm.swappiness is {swappiness}"),
        "a request waits for the disk if it needs memory that was swapped out",
        "run `swapoff -a` or `sysctl vm.swappiness=1`",
    )
}

/// Returns the sysfs `queue` directory of the block device that holds `dir`.
fn queue_of(dir: &Path) -> Option<PathBuf> {
    let disk = file_system::block_device(dir)?;
    // A partition has no `queue` directory, so also look at its parent, the whole disk.
    disk.ancestors().take(2).map(|path| path.join("queue")).find(|queue| queue.is_dir())
}

fn scheduler(read: ReadFile<'_>) -> Option<Finding> {
    let schedulers = read("scheduler")?;
    let chosen = schedulers.split_once('[')?.1.split_once(']')?.0.to_owned();
    if ["none", "mq-deadline"].contains(&chosen.as_str()) {
        return None;
    }
    finding(
        format!("the disk's I/O scheduler is {chosen}"),
        "WAL writes can wait behind the writes of other programs",
        "run `echo none > /sys/block/DISK/queue/scheduler`, where DISK is the name of the device",
    )
}

/// Checks for a write-back cache without forced unit access (FUA). On such a disk, every durable write
/// flushes the whole cache.
fn write_cache(read: ReadFile<'_>) -> Option<Finding> {
    let is_cached = read("write_cache")?.trim() == "write back";
    if !is_cached || read("fua")?.trim() != "0" {
        return None;
    }
    finding(
        "the disk has a volatile write cache and does not support forced unit access (FUA)",
        "each durable write also flushes the cached writes of other programs; `kontiki tune disk` \
         measures how long that takes",
        "use a disk with power loss protection",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `check` against the given pairs of file name and contents, and returns the text of its finding.
    fn run_check(check: impl Fn(ReadFile<'_>) -> Option<Finding>, files: &[(&str, &str)]) -> Option<String> {
        let read = |path: &str| {
            files.iter().find(|(name, _)| path.ends_with(name)).map(|(_, text)| (*text).to_owned())
        };
        check(&read).map(|finding| finding.to_string())
    }

    #[test]
    fn well_configured_host_has_no_findings() {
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
            assert_eq!(run_check(check, &good), None);
            assert_eq!(run_check(check, &[]), None, "an unreadable file must not cause a finding");
        }
        assert_eq!(run_check(|read| clock(read, Duration::from_nanos(30)), &good), None);
        assert_eq!(late_timers(Duration::from_micros(60)), None);
    }

    #[test]
    fn each_finding_describes_its_problem_or_remedy() {
        let check = |found: Option<String>, remedy: &str| {
            assert!(
                found.as_ref().is_some_and(|found| found.contains(remedy)),
                "{found:?} does not contain {remedy}"
            );
        };
        check(run_check(cpu_quota, &[("cpu.max", "150000 100000\n")]), "may use 1.5 CPUs");
        check(run_check(governor, &[("scaling_governor", "powersave\n")]), "frequency-set -g performance");
        check(run_check(huge_pages, &[("enabled", "[always] madvise never\n")]), "echo madvise");
        let swaps = [("swaps", "Filename\n/swapfile file 1 0 -2\n"), ("swappiness", "60\n")];
        check(run_check(swap, &swaps), "swapoff -a");
        check(run_check(scheduler, &[("scheduler", "none [bfq]\n")]), "scheduler is bfq");
        check(run_check(write_cache, &[("write_cache", "write back\n"), ("fua", "0\n")]), "power loss");
        let hpet = [("current_clocksource", "hpet\n")];
        check(run_check(|read| clock(read, Duration::from_micros(1)), &hpet), "1000 ns");
        assert!(late_timers(Duration::from_millis(3)).is_some());
    }

    #[test]
    fn lowest_cpu_quota_of_the_cgroup_and_its_ancestors_is_reported() {
        let (v2, v1) =
            (("self/cgroup", "0::/pod/app\n"), ("self/cgroup", "4:cpu,cpuacct:/pod/app\n3:pids:/\n"));
        let period = ("cpu.cfs_period_us", "100000\n");
        for (files, expected) in [
            (&[v2, ("/pod/app/cpu.max", "50000 100000\n")][..], Some("0.5")),
            (&[v2, ("/app/cpu.max", "max 100000\n"), ("/pod/cpu.max", "200000 100000\n")], Some("2.0")),
            (&[v2, ("/app/cpu.max", "30000 10000\n"), ("/pod/cpu.max", "100000 100000\n")], Some("1.0")),
            (&[v2, ("/other/cpu.max", "50000 100000\n")], None),
            (&[v1, period, ("/cpu,cpuacct/pod/cpu.cfs_quota_us", "150000\n")], Some("1.5")),
            (&[v1, period, ("/cpu/cpu.cfs_quota_us", "250000\n")], Some("2.5")),
            (&[v1, period, ("cpu.cfs_quota_us", "-1\n")], None),
        ] {
            let found = run_check(cpu_quota, files);
            assert_eq!(found.as_ref().and_then(|text| text.split(' ').nth(4)), expected, "{files:?}");
        }
    }

    #[test]
    fn checks_run_on_this_host_and_leave_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let _ = findings(dir.path());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
