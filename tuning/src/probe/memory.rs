//! Determines how much memory is available to this process.

use std::fs;

/// Returns the memory available to this process in bytes: the host's total, or the cgroup limit if that is
/// lower. Returns `None` if it cannot be determined.
pub fn memory_bytes() -> Option<u64> {
    let read = |path: &str| fs::read_to_string(path).ok();
    lowest_limit(&read("/proc/meminfo")?, &read("/proc/self/cgroup").unwrap_or_default(), read)
}

/// Returns the minimum of the total in `/proc/meminfo` and the memory limits of the cgroups in
/// `/proc/self/cgroup`.
///
/// The limits of a cgroup's ancestors apply too. Inside a container the cgroup's own path may not exist, and
/// the limit is then found at the root.
fn lowest_limit(meminfo: &str, groups: &str, read: impl Fn(&str) -> Option<String>) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let total = total.and_then(|text| text.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    let mut all: Vec<u64> = total.map(|kib| kib << 10).into_iter().collect();
    for line in groups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { continue };
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            names if names.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        let mut path = path.trim_end_matches('/');
        loop {
            // "No limit" is the word `max` in cgroup v2, and a very large number in v1.
            all.extend(
                read(&format!("{root}{path}/{file}")).and_then(|text| text.trim().parse::<u64>().ok()),
            );
            match path.rsplit_once('/') {
                Some((parent, _)) => path = parent,
                None => break,
            }
        }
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
