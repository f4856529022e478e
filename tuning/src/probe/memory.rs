//! Determines how much memory is available to this process.

use std::fs;

use super::{cgroup, limits};

/// The files of a cgroup that limit its memory. Above `memory.high`, which is systemd's `MemoryHigh=`, a process is not
/// killed, but the kernel slows it down so much that a member would miss its heartbeats.
const LIMIT_FILES: [&str; 3] = ["memory.max", "memory.high", "memory.limit_in_bytes"];

/// Returns the memory available to this process in bytes: the lowest of the host's total, the cgroup limit
/// and the limit on address space. Returns `None` if it cannot be determined.
pub fn memory_bytes() -> Option<u64> {
    let MemoryLimits { host_bytes, cgroup_bytes } = MemoryLimits::read();
    [host_bytes, cgroup_bytes, limits::address_space_bytes()].into_iter().flatten().min()
}

/// The limits on the physical memory of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryLimits {
    /// The total memory of the host, or `None` if it cannot be determined.
    pub host_bytes: Option<u64>,
    /// The lowest limit of the process's cgroup and its ancestors, or `None` if none is below the host's total.
    pub cgroup_bytes: Option<u64>,
}

impl MemoryLimits {
    /// Reads the limits from `/proc` and `/sys`.
    pub fn read() -> MemoryLimits {
        let read = |path: &str| fs::read_to_string(path).ok();
        let [meminfo, groups] =
            ["/proc/meminfo", "/proc/self/cgroup"].map(|path| read(path).unwrap_or_default());
        MemoryLimits::parse(&meminfo, &groups, read)
    }

    fn parse(meminfo: &str, groups: &str, read: impl Fn(&str) -> Option<String>) -> MemoryLimits {
        let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
        let total = total.and_then(|text| text.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
        let host_bytes = total.map(|kib| kib << 10);
        let mut limits = Vec::new();
        for dir in cgroup::directories(groups, "memory") {
            let limit = |file| read(&format!("{dir}/{file}"))?.trim().parse::<u64>().ok();
            limits.extend(LIMIT_FILES.into_iter().filter_map(limit));
        }
        // "No limit" is the word `max` in cgroup v2, and a very large number in v1.
        let cgroup_bytes = limits.into_iter().min().filter(|bytes| *bytes < host_bytes.unwrap_or(1 << 60));
        MemoryLimits { host_bytes, cgroup_bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_cgroup_limit_is_found_if_it_is_below_the_memory_of_the_host() {
        let meminfo = "MemTotal:       16777216 kB\nMemFree: 1 kB\n";
        let check = |groups: &str, files: &[(&str, &str)], expected: Option<u64>| {
            let read = |path: &str| {
                let found = files.iter().find(|(name, _)| path == *name);
                found.map(|(_, text)| (*text).to_owned())
            };
            let expected = MemoryLimits { host_bytes: Some(16 << 30), cgroup_bytes: expected };
            assert_eq!(MemoryLimits::parse(meminfo, groups, read), expected, "{groups} {files:?}");
        };
        check("", &[], None);
        let v2 = "0::/kubepods/pod1/c1\n";
        check(v2, &[("/sys/fs/cgroup/kubepods/pod1/c1/memory.max", "max\n")], None);
        let limits = [
            ("/sys/fs/cgroup/kubepods/pod1/c1/memory.max", "2147483648\n"),
            ("/sys/fs/cgroup/kubepods/pod1/memory.max", "1073741824\n"),
        ];
        check(v2, &limits, Some(1 << 30));
        check("0::/\n", &[("/sys/fs/cgroup/memory.max", "1048576\n")], Some(1 << 20));
        for (high, max) in
            [("4096\n", "max\n"), ("4096\n", "8192\n"), ("max\n", "4096\n"), ("8192\n", "4096\n")]
        {
            let limits = [
                ("/sys/fs/cgroup/kubepods/pod1/memory.high", high),
                ("/sys/fs/cgroup/kubepods/pod1/c1/memory.max", max),
            ];
            check(v2, &limits, Some(4096));
        }
        let v1 = "5:cpu,cpuacct:/x\n4:memory:/x/y\n";
        check(v1, &[("/sys/fs/cgroup/memory/x/y/memory.limit_in_bytes", "9223372036854771712\n")], None);
        check(v1, &[("/sys/fs/cgroup/memory/memory.limit_in_bytes", "4096\n")], Some(4096));
        assert_eq!(
            MemoryLimits::parse("", "nonsense\n", |_| None),
            MemoryLimits { host_bytes: None, cgroup_bytes: None }
        );
    }
}
