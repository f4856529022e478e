//! Reads and checks the process's limits on locked memory and open files, and divides the file descriptors
//! between clients and storage.

use std::fs;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::ProbeError;

/// The minimum limit on locked memory, in bytes. The io_uring runtime does not start with less.
pub const MEMLOCK_BYTES_MIN: u64 = 512 * 1024;

/// The file descriptors reserved for the server's own files. As in etcd, the limit must be higher than this
/// number.
const FDS_RESERVED: u64 = 150;

/// The maximum number of additional descriptors for the files of a large store. The store receives a quarter
/// of the unreserved descriptors, up to this number.
const STORE_FDS_MAX: u64 = 512;

/// The number of the capability that exempts a process from the limit on locked memory.
const CAP_IPC_LOCK: u32 = 14;

/// The division of the process's file descriptors between client connections and storage.
///
/// If clients could use every descriptor, the store would fail to open its next file, which is fatal for the
/// member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DescriptorBudget {
    /// The maximum number of client connections, across all threads.
    pub clients: u64,
    /// The maximum number of history files that are kept open for reads from the page cache. This covers at
    /// most 16 GiB of history.
    ///
    /// An equal number of descriptors is left for WAL segments and for deleted files whose space is still
    /// being freed.
    pub history_files: usize,
}

impl DescriptorBudget {
    /// Divides `limit`, as returned by [`open_files`]. `None` means that there is no limit.
    pub fn from_limit(limit: Option<u64>) -> DescriptorBudget {
        let rest = limit.unwrap_or(u64::MAX).saturating_sub(FDS_RESERVED);
        let for_store = (rest / 4).min(STORE_FDS_MAX);
        DescriptorBudget { clients: rest - for_store, history_files: (for_store as usize / 2).max(1) }
    }
}

/// Returns the number of bytes that this process may lock in memory, or `None` if there is no limit.
pub fn memlock_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    match has_capability(&status, CAP_IPC_LOCK) {
        true => None,
        false => getrlimit(Resource::Memlock).current,
    }
}

/// Returns the number of files that this process may have open, or `None` if there is no limit.
pub fn open_files() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Raises the soft limit on open files to the hard limit, as the Go runtime does for etcd. The soft limit is
/// low only to protect programs that use `select`.
pub fn raise_open_files() {
    let limits = getrlimit(Resource::Nofile);
    // This fails only if the hard limit was lowered in the meantime. The old soft limit then stays in effect.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limits.maximum, ..limits });
}

/// Checks that a locked memory limit of `bytes` is enough for one io_uring instance. `None` means that there
/// is no limit.
///
/// # Errors
///
/// Returns a [`ProbeError`] if the limit is below [`MEMLOCK_BYTES_MIN`].
pub fn check_memlock(bytes: Option<u64>) -> Result<(), ProbeError> {
    match bytes {
        Some(bytes) if bytes < MEMLOCK_BYTES_MIN => Err(ProbeError(format!(
            "the locked memory limit is {} KiB, but io_uring needs {} KiB: raise the limit \
             (ulimit -l, LimitMEMLOCK=)",
            bytes / 1024,
            MEMLOCK_BYTES_MIN / 1024
        ))),
        _ => Ok(()),
    }
}

/// Checks that a limit of `limit` open files leaves descriptors for clients. `None` means that there is no
/// limit.
///
/// # Errors
///
/// Returns a [`ProbeError`] if the limit is 150 or less. The message starts with etcd's text for this case.
pub fn check_open_files(limit: Option<u64>) -> Result<(), ProbeError> {
    match limit {
        Some(limit) if limit <= FDS_RESERVED => Err(ProbeError(format!(
            "file descriptor limit of etcd process is too low; please set higher: it is {limit} \
             and must be above {FDS_RESERVED} (ulimit -n, LimitNOFILE=)"
        ))),
        _ => Ok(()),
    }
}

/// Returns whether capability number `bit` is in the effective set, given the contents of
/// `/proc/self/status`.
fn has_capability(status: &str, bit: u32) -> bool {
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    effective
        .and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok())
        .is_some_and(|set| set & (1 << bit) != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_below_the_minimum_are_rejected_with_a_remedy() {
        for (bytes, is_ok) in
            [(None, true), (Some(8 << 20), true), (Some(512 << 10), true), (Some(64 << 10), false)]
        {
            assert_eq!(check_memlock(bytes).is_ok(), is_ok, "{bytes:?}");
        }
        for (files, is_ok) in [(None, true), (Some(1024), true), (Some(151), true), (Some(150), false)] {
            assert_eq!(check_open_files(files).is_ok(), is_ok, "{files:?}");
        }
        let text = check_memlock(Some(64 << 10)).unwrap_err().to_string();
        assert!(text.contains("64 KiB") && text.contains("LimitMEMLOCK="), "{text}");
    }

    /// Regression test: open history files were not part of the budget, so many clients together with a large
    /// range read exhausted the descriptors and stopped the member.
    #[test]
    fn clients_leave_descriptors_for_the_files_of_a_large_store() {
        for (limit, clients, history_files) in
            [(151, 1, 1), (256, 80, 13), (1024, 656, 109), (65_536, 64_874, 256)]
        {
            assert_eq!(
                DescriptorBudget::from_limit(Some(limit)),
                DescriptorBudget { clients, history_files },
                "{limit}"
            );
        }
    }

    #[test]
    fn capability_is_read_from_the_effective_set() {
        for (status, has) in [
            ("Name:\tx\nCapEff:\t0000000000004000\n", true),
            ("CapEff:\t0000000000000000\n", false),
            ("CapEff:\t000001ffffffffff\n", true),
            ("CapEff:\tnonsense\n", false),
            ("", false),
        ] {
            assert_eq!(has_capability(status, CAP_IPC_LOCK), has, "{status}");
        }
    }
}
