//! Reads the resource usage of this process from `/proc`.
//!
//! The process collector of the `prometheus` crate is not used. It rounds CPU time down to whole seconds and
//! lacks the network counters and the address space limit, all of which etcd exports.

use std::fs;

/// The values of the `process_*` metrics. A field is `None` if it could not be read.
#[derive(Debug, Default, PartialEq)]
pub(super) struct ProcessStats {
    pub cpu_seconds: Option<f64>,
    /// The start of the process as Unix time.
    pub start_time_seconds: Option<f64>,
    pub resident_bytes: Option<f64>,
    pub virtual_bytes: Option<f64>,
    pub virtual_bytes_max: Option<f64>,
    pub open_fds: Option<f64>,
    pub open_fds_max: Option<f64>,
    /// Bytes received by the whole network namespace.
    pub received_bytes: Option<f64>,
    /// Bytes sent by the whole network namespace.
    pub sent_bytes: Option<f64>,
    /// Bytes read from disks, as opposed to the page cache.
    pub disk_read_bytes: Option<f64>,
}

/// Returns the resident memory of this process in bytes, if it can be read.
pub fn resident_bytes() -> Option<u64> {
    ProcessStats::read().resident_bytes.map(|bytes| bytes as u64)
}

/// The units of `/proc/self/stat`.
#[derive(Clone, Copy)]
struct Units {
    ticks_per_second: f64,
    page_bytes: f64,
}

impl ProcessStats {
    pub(super) fn read() -> ProcessStats {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let units = Units {
            ticks_per_second: rustix::param::clock_ticks_per_second() as f64,
            page_bytes: rustix::param::page_size() as f64,
        };
        let open_fds = count_open_fds();
        let (limits, netstat) = (read("/proc/self/limits"), read("/proc/self/net/netstat"));
        ProcessStats {
            open_fds,
            open_fds_max: soft_limit(&limits, "Max open files"),
            virtual_bytes_max: soft_limit(&limits, "Max address space"),
            received_bytes: ip_counter(&netstat, "InOctets"),
            sent_bytes: ip_counter(&netstat, "OutOctets"),
            disk_read_bytes: disk_read_bytes(&read("/proc/self/io")),
            ..parse_stat(&read("/proc/self/stat"), &read("/proc/stat"), units)
        }
    }
}

fn count_open_fds() -> Option<f64> {
    // Since Linux 6.2, the size of the directory is the number of open descriptors. Listing it is much
    // slower, and this runs on the replica thread.
    match fs::metadata("/proc/self/fd").map_or(0, |fds| fds.len()) {
        0 => fs::read_dir("/proc/self/fd").map(|fds| fds.count() as f64).ok(),
        count => Some(count as f64),
    }
}

/// Parses `/proc/self/stat`. Its start time is relative to the boot time, which `system_stat` (`/proc/stat`)
/// provides.
fn parse_stat(stat: &str, system_stat: &str, units: Units) -> ProcessStats {
    // The program name is in parentheses and may itself contain spaces and parentheses.
    let Some((_, rest)) = stat.rsplit_once(')') else { return ProcessStats::default() };
    let fields: Vec<&str> = rest.split_whitespace().collect();
    // proc(5) numbers the fields from 1. The first field after the name is number 3.
    let field = |number: usize| fields.get(number - 3)?.parse::<f64>().ok();
    let boot = system_stat.lines().find_map(|line| line.strip_prefix("btime ")?.trim().parse::<f64>().ok());
    let seconds = |ticks: f64| ticks / units.ticks_per_second;
    ProcessStats {
        cpu_seconds: field(14).zip(field(15)).map(|(user, system)| seconds(user + system)),
        start_time_seconds: field(22).zip(boot).map(|(start, boot)| boot + seconds(start)),
        virtual_bytes: field(23),
        resident_bytes: field(24).map(|pages| pages * units.page_bytes),
        ..ProcessStats::default()
    }
}

/// Returns a soft limit from `/proc/self/limits`. As in the Go client, "unlimited" is reported as `u64::MAX`.
fn soft_limit(limits: &str, title: &str) -> Option<f64> {
    let line = limits.lines().find_map(|line| line.strip_prefix(title))?;
    match line.split_whitespace().next()? {
        "unlimited" => Some(u64::MAX as f64),
        number => number.parse().ok(),
    }
}

/// Returns an `IpExt` counter from `/proc/self/net/netstat`, where a line of names precedes a line of values.
fn ip_counter(netstat: &str, name: &str) -> Option<f64> {
    let mut lines = netstat.lines().filter_map(|line| line.strip_prefix("IpExt: "));
    let column = lines.next()?.split(' ').position(|title| title == name)?;
    lines.next()?.split(' ').nth(column)?.parse().ok()
}

/// Returns the bytes that were read from disks according to `/proc/self/io`.
fn disk_read_bytes(io: &str) -> Option<f64> {
    io.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNITS: Units = Units { ticks_per_second: 100.0, page_bytes: 4096.0 };

    #[test]
    fn stat_gives_cpu_time_start_time_and_memory() {
        let stat =
            "42 (a b) c) S 1 42 42 0 -1 4194560 1 0 0 0 250 50 0 0 20 0 9 0 1000 8192 3 18446744073709551615";
        let expected = ProcessStats {
            cpu_seconds: Some(3.0),
            start_time_seconds: Some(1700000010.0),
            virtual_bytes: Some(8192.0),
            resident_bytes: Some(12288.0),
            ..ProcessStats::default()
        };
        assert_eq!(parse_stat(stat, "cpu 1 2\nbtime 1700000000\n", UNITS), expected);
        assert_eq!(parse_stat("", "", UNITS), ProcessStats::default());
        assert_eq!(parse_stat("1 (x) S", "", UNITS), ProcessStats::default());
    }

    #[test]
    fn soft_limits_are_parsed_and_unlimited_is_the_maximum() {
        let limits = "Limit                     Soft Limit           Hard Limit           Units     \n\
                      Max open files            20000                20000                files     \n\
                      Max address space         unlimited            unlimited            bytes     \n";
        assert_eq!(soft_limit(limits, "Max open files"), Some(20000.0));
        assert_eq!(soft_limit(limits, "Max address space"), Some(u64::MAX as f64));
        assert_eq!(soft_limit("", "Max open files"), None);
    }

    #[test]
    fn disk_reads_leave_out_the_page_cache() {
        assert_eq!(disk_read_bytes("rchar: 9000\nread_bytes: 4096\nwrite_bytes: 512\n"), Some(4096.0));
        assert_eq!(disk_read_bytes(""), None);
    }

    #[test]
    fn netstat_counters_are_found_by_name() {
        let netstat = "TcpExt: A B\nTcpExt: 1 2\nIpExt: InNoRoutes InOctets OutOctets\nIpExt: 0 11 22\n";
        assert_eq!(["InOctets", "OutOctets"].map(|name| ip_counter(netstat, name)), [Some(11.0), Some(22.0)]);
        assert_eq!(ip_counter("IpExt: A", "A"), None);
    }
}
