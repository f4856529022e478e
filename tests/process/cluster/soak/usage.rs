//! Measures the resource usage of a process, and detects whether it grows over the run.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use kontiki_tests::harness::memory::{mapped_bytes, resident_bytes};

/// Usage counts as growing if it exceeds this percentage of the earlier value plus the resource's tolerance.
const STABLE_PERCENT_MAX: u64 = 110;
/// The minimum number of rows for detecting growth.
const ROWS_MIN: usize = 8;
/// The mappings of one thread: its stack and its signal stack, each with a guard page.
const MAPPINGS_PER_THREAD: u64 = 4;
/// The size of all blocking thread pools of a server with two frontend threads.
const POOL_THREADS_MAX: u64 = 64;

/// The server's usage of each resource in `RESOURCES`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Usage([u64; RESOURCES.len()]);

/// The measured resources, each with the amount by which it may fluctuate.
const RESOURCES: [Resource; 5] =
    [("disk MiB", 64), ("resident MiB", 24), ("file-backed MiB", 24), ("descriptors", 8), ("mappings", 16)];

impl Usage {
    /// Measures `process` and its data directory.
    ///
    /// The files in `data_dir` that the process maps as a cache are left out, because their amount varies widely with
    /// faults. Mappings of deleted files still count. The stacks of the blocking thread pools are left out too, up to
    /// their fixed size. A pool grows whenever a fault makes more of its jobs wait than ever before, and keeps its
    /// threads.
    ///
    /// # Errors
    ///
    /// Fails if the process has exited, or if the directory cannot be listed.
    pub(super) fn read(process: u32, data_dir: &Path) -> io::Result<Usage> {
        let proc = Path::new("/proc").join(process.to_string());
        let disk = (disk_bytes(data_dir)? + removed_bytes(&proc)?) >> 20;
        let (resident, mapped) = (resident_bytes(process)? >> 20, mapped_bytes(process)? >> 20);
        let descriptors = fs::read_dir(proc.join("fd"))?.count() as u64;
        let (maps, dir) = (fs::read_to_string(proc.join("maps"))?, data_dir.canonicalize()?);
        let is_cache = |line: &str| line.contains(&*dir.to_string_lossy()) && !line.ends_with("(deleted)");
        let mappings = maps.lines().filter(|line| !is_cache(line)).count() as u64;
        let mappings =
            mappings.saturating_sub(MAPPINGS_PER_THREAD * pool_threads(process)?.min(POOL_THREADS_MAX));
        Ok(Usage([disk, resident.saturating_sub(mapped), mapped.saturating_sub(disk), descriptors, mappings]))
    }

    /// Returns the disk space in MiB, and leaves zero in its place.
    pub(super) fn take_disk_mib(&mut self) -> u64 {
        std::mem::take(&mut self.0[0])
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = RESOURCES.iter().zip(self.0).map(|((name, _), amount)| format!("{name} {amount}"));
        f.write_str(&parts.collect::<Vec<_>>().join(", "))
    }
}

/// Returns the number of threads in the blocking thread pools of `process`.
fn pool_threads(process: u32) -> io::Result<u64> {
    let threads = fs::read_dir(format!("/proc/{process}/task"))?.flatten();
    let names = threads.filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok());
    Ok(names.filter(|name| name.trim_end() == "background").count() as u64)
}

/// Returns the disk space in bytes of the files under `dir`. Files that disappear during the scan are
/// ignored.
fn disk_bytes(dir: &Path) -> io::Result<u64> {
    let mut sum = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let Ok(metadata) = entry.metadata() else { continue };
        sum += if metadata.is_dir() { disk_bytes(&entry.path())? } else { metadata.blocks() * 512 };
    }
    Ok(sum)
}

/// Returns the disk space in bytes of deleted files that the process still has open.
fn removed_bytes(proc: &Path) -> io::Result<u64> {
    let mut removed = BTreeMap::new();
    for entry in fs::read_dir(proc.join("fd"))? {
        // `fs::metadata` follows the descriptor's link to the file itself.
        let Ok(metadata) = fs::metadata(entry?.path()) else { continue };
        if metadata.is_file() && metadata.nlink() == 0 {
            removed.insert(metadata.ino(), metadata.blocks() * 512);
        }
    }
    Ok(removed.into_values().sum())
}

fn median(rows: &[Usage]) -> Usage {
    Usage(std::array::from_fn(|resource| {
        let mut values: Vec<_> = rows.iter().map(|line| line.0[resource]).collect();
        values.sort_unstable();
        values[values.len() / 2]
    }))
}

/// The name of a resource and the amount by which its usage may fluctuate.
type Resource = (&'static str, u64);

/// The usage of each resource in the second and the last quarter. It is empty if the run was too short.
#[derive(Debug)]
pub(super) struct Growth(Vec<(Resource, (u64, u64))>);

impl Growth {
    /// Compares the median usage in the last quarter of the run with that in the second. The first quarter is
    /// ignored, because the store is still filling.
    pub(super) fn of(rows: &[Usage]) -> Growth {
        let quarter = rows.len() / 4;
        if rows.len() < ROWS_MIN {
            return Growth(Vec::new());
        }
        let [before, after] = [quarter, rows.len() - quarter].map(|from| median(&rows[from..from + quarter]));
        Growth(
            RESOURCES
                .iter()
                .zip(before.0.into_iter().zip(after.0))
                .map(|(resource, pair)| (*resource, pair))
                .collect(),
        )
    }

    /// Returns whether no resource has grown.
    pub(super) fn is_stable(&self) -> bool {
        self.0
            .iter()
            .all(|((_, tolerance), (before, after))| *after <= before * STABLE_PERCENT_MAX / 100 + tolerance)
    }
}

impl fmt::Display for Growth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return write!(f, "the run was too short to detect growth");
        }
        write!(
            f,
            "usage is {} (second and last quarter):",
            if self.is_stable() { "stable" } else { "GROWING" }
        )?;
        self.0.iter().try_for_each(|((name, _), (before, after))| write!(f, " {name} {before} {after}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_growth_after_the_first_quarter_is_reported() {
        let growth = |resource: usize, grows: fn(u64) -> u64| {
            let rows = (0..40).map(|minute| {
                let mut usage = Usage([300, 100, 50, 90, 120]);
                usage.0[resource] += grows(minute);
                usage
            });
            Growth::of(&rows.collect::<Vec<_>>()).is_stable()
        };
        for resource in 0..RESOURCES.len() {
            assert!(growth(resource, |minute| minute.min(10) * 50), "filling");
            assert!(growth(resource, |minute| minute % 3), "fluctuating");
            assert!(!growth(resource, |minute| minute * 10), "growing");
        }
    }
}
