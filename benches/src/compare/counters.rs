//! Reads the kernel counters from which the cost of a scenario is computed: the CPU time of the server
//! processes, the bytes and flushes of all disks, and the CPU time stolen by the hypervisor.

use std::fs;
use std::io;
use std::time::Duration;

use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;

use super::results::{Cost, Sample};

/// The values of the counters at one point in time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Counters {
    /// User and system CPU time of the server processes.
    cpu: Duration,
    written: u64,
    flushes: u64,
    steal_ticks: u64,
    all_ticks: u64,
}

/// The resources used between two readings of the counters.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    /// CPU time of the server processes, in microseconds.
    pub cpu_us: f64,
    /// Bytes written to all disks. The kernel's per-process counter is not used, because it counts every
    /// dirtied folio in full, whether or not it is written.
    pub written: u64,
    /// Flush requests completed by all disks.
    pub flushes: u64,
    /// The fraction of the machine's CPU time that the hypervisor gave to other virtual machines, from 0 to
    /// 1.
    pub steal: f64,
}

/// Zero-based field positions in `/sys/block/*/stat`.
const SECTORS_WRITTEN: usize = 6;
const FLUSHES: usize = 15;
/// The kernel reports sectors of 512 bytes, regardless of the sector size of the device.
const SECTOR_BYTES: u64 = 512;

impl Counters {
    /// Reads the counters. CPU time is summed over the given process IDs.
    pub(super) fn read(processes: &[u32]) -> io::Result<Counters> {
        let (steal_ticks, all_ticks) = steal(&fs::read_to_string("/proc/stat")?);
        let cpu = processes.iter().copied().map(cpu_time).sum::<io::Result<Duration>>()?;
        let (written, flushes) = (sum_over_disks(SECTORS_WRITTEN)? * SECTOR_BYTES, sum_over_disks(FLUSHES)?);
        Ok(Counters { cpu, written, flushes, steal_ticks, all_ticks })
    }

    /// Returns the resources used since `earlier`.
    pub(super) fn since(&self, earlier: &Counters) -> Usage {
        let all = self.all_ticks.saturating_sub(earlier.all_ticks).max(1);
        Usage {
            cpu_us: (self.cpu - earlier.cpu).as_secs_f64() * 1e6,
            written: self.written - earlier.written,
            flushes: self.flushes - earlier.flushes,
            steal: self.steal_ticks.saturating_sub(earlier.steal_ticks) as f64 / all as f64,
        }
    }
}

impl Usage {
    /// Returns a sample with the cost per operation. The caller fills in the rate and the latencies.
    pub(super) fn per_operation(&self, operations: u64) -> Sample {
        let count = operations.max(1) as f64;
        let cost = Cost {
            cpu_us: self.cpu_us / count,
            written: self.written as f64 / count,
            flushes: self.flushes as f64 / count,
        };
        Sample { cost: Some(cost), steal: self.steal, ..Sample::default() }
    }
}

/// Returns the CPU time of a process, including that of its threads that have ended. The times in `/proc/PID/stat`
/// advance in steps of 10 ms, which is too coarse for an idle server or for a few requests.
fn cpu_time(id: u32) -> io::Result<Duration> {
    Ok(clock_getcpuclockid(Pid::from_raw(id as i32))?.now()?.into())
}

/// Returns the stolen and the total ticks from the first line of `/proc/stat`, which covers all CPUs.
fn steal(stat: &str) -> (u64, u64) {
    let line = stat.lines().next().unwrap_or_default();
    let ticks = line.split_whitespace().skip(1).filter_map(|field| field.parse().ok()).collect::<Vec<u64>>();
    (ticks.get(7).copied().unwrap_or(0), ticks.iter().take(8).sum())
}

/// Sums one statistics field over all disks. A missing field counts as 0. Virtual block devices, such as
/// logical volumes, are skipped, because their I/O would be counted twice.
fn sum_over_disks(field: usize) -> io::Result<u64> {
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
    fn cpu_time_and_steal_ticks_are_read() {
        assert_eq!(steal("cpu  1 2 3 4 5 6 7 8 0 0\ncpu0 1"), (8, 36));
        let id = std::process::id();
        let before = Counters::read(&[id]).unwrap();
        assert!(Counters::read(&[id]).unwrap().since(&before).cpu_us > 0.0);
    }
}
