//! Determines how much memory is available to this process.

use std::fs;

use super::{cgroup, limits};

/// Returns the memory available to this process in bytes: the lowest of the host's total, the cgroup limit
/// and the limit on address space. Returns `None` if it cannot be determined.
pub fn memory_bytes() -> Option<u64> {
    let read = |path: &str| fs::read_to_string(path).ok();
    let [meminfo, groups] = ["/proc/meminfo", "/proc/self/cgroup"].map(|path| read(path).unwrap_or_default());
    lowest_limit(&meminfo, &groups, read).into_iter().chain(limits::address_space_bytes()).min()
}

/// Returns the minimum of the total in `/proc/meminfo` and the memory limits of the cgroups in
/// `/proc/self/cgroup` and their ancestors.
fn lowest_limit(meminfo: &str, groups: &str, read: impl Fn(&str) -> Option<String>) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let total = total.and_then(|text| text.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    let mut all: Vec<u64> = total.map(|kib| kib << 10).into_iter().collect();
    for dir in cgroup::directories(groups, "memory") {
        // "No limit" is the word `max` in cgroup v2, and a very large number in v1.
        let limit = |file| read(&format!("{dir}/{file}"))?.trim().parse::<u64>().ok();
        all.extend(["memory.max", "memory.limit_in_bytes"].into_iter().filter_map(limit));
    }
    all.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_of_host_memory_and_cgroup_limits_is_used() {
        let meminfo = "MemTotal:       16777216 kB\nMemFree: 1 kB\n";
        let check = |groups: &str, files: &[(&str, &str)], expected: Option<u64>| {
            let read = |path: &str| {
                let found = files.iter().find(|(name, _)| path == *name);
                found.map(|(_, text)| (*text).to_owned())
            };
            assert_eq!(lowest_limit(meminfo, groups, read), expected, "{groups} {files:?}");
        };
        check("", &[], Some(16 << 30));
        let v2 = "0::/kubepods/pod1/c1\n";
        check(v2, &[("/sys/fs/cgroup/kubepods/pod1/c1/memory.max", "max\n")], Some(16 << 30));
        let limits = [
            ("/sys/fs/cgroup/kubepods/pod1/c1/memory.max", "2147483648\n"),
            ("/sys/fs/cgroup/kubepods/pod1/memory.max", "1073741824\n"),
        ];
        check(v2, &limits, Some(1 << 30));
        check("0::/\n", &[("/sys/fs/cgroup/memory.max", "1048576\n")], Some(1 << 20));
        let v1 = "5:cpu,cpuacct:/x\n4:memory:/x/y\n";
        check(
            v1,
            &[("/sys/fs/cgroup/memory/x/y/memory.limit_in_bytes", "9223372036854771712\n")],
            Some(16 << 30),
        );
        check(v1, &[("/sys/fs/cgroup/memory/memory.limit_in_bytes", "4096\n")], Some(4096));
        assert_eq!(lowest_limit("", "nonsense\n", |_| None), None);
    }
}
