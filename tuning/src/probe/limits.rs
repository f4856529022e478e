//! Reads and checks the process's limits on locked memory, open files and address space, and divides the file
//! descriptors between threads, clients and storage.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::allocator;
use crate::ProbeError;

/// The minimum limit on locked memory, in bytes. The io_uring runtime does not start with less.
pub const MEMLOCK_BYTES_MIN: u64 = 512 * 1024;

/// The file descriptors reserved for the server's own files. As in etcd, the limit must be higher than this
/// number.
const FDS_RESERVED: u64 = 150;

/// The maximum number of additional descriptors for the files of a large store. The store receives a quarter
/// of the unreserved descriptors, up to this number.
const STORE_FDS_MAX: u64 = 512;

/// The file descriptors that a frontend thread needs for its executor and its copies of the listening
/// sockets.
const FRONTEND_FDS: u64 = 10;

/// The file descriptors of the peer thread's executor, which a server with frontend threads may have.
const PEER_THREAD_FDS: u64 = 4;

/// Each frontend thread requires this many unreserved descriptors, so that most are left for its clients.
const FDS_PER_FRONTEND_MIN: u64 = 32;

/// The minimum limit on address space, in bytes. The index reserves five eighths of the limit, and the rest
/// must hold the program, the threads' stacks and the heap.
const ADDRESS_SPACE_BYTES_MIN: u64 = 2 << 30;

/// The allocator's per-thread arenas may reserve the address space limit divided by this.
const ARENAS_DIVISOR: u64 = 16;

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
    /// Divides `limit`, as returned by [`open_files`], for a server with `frontends` frontend threads. `None`
    /// means that there is no limit.
    pub fn from_limit(limit: Option<u64>, frontends: usize) -> DescriptorBudget {
        let for_threads = if frontends > 0 { PEER_THREAD_FDS + FRONTEND_FDS * frontends as u64 } else { 0 };
        let rest = limit.unwrap_or(u64::MAX).saturating_sub(FDS_RESERVED + for_threads);
        let for_store = (rest / 4).min(STORE_FDS_MAX);
        DescriptorBudget { clients: rest - for_store, history_files: (for_store as usize / 2).max(1) }
    }
}

/// Returns the number of frontend threads for which a limit of `limit` open files is enough.
pub fn frontends_max(limit: Option<u64>) -> usize {
    let rest = limit.unwrap_or(u64::MAX).saturating_sub(FDS_RESERVED);
    usize::try_from(rest / FDS_PER_FRONTEND_MIN).unwrap_or(usize::MAX)
}

/// Returns the soft limit on locked memory in bytes, or `None` if there is no limit.
///
/// The kernel exempts a process with `CAP_IPC_LOCK` from the limit, but the io_uring runtime does not.
pub fn memlock_bytes() -> Option<u64> {
    getrlimit(Resource::Memlock).current
}

/// Returns the limit on this process's address space in bytes, or `None` if there is no limit.
pub fn address_space_bytes() -> Option<u64> {
    getrlimit(Resource::As).current
}

/// Returns the number of files that this process may have open, or `None` if there is no limit.
pub fn open_files() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Raises the soft limits on open files and on locked memory to their hard limits, and adapts the memory
/// allocator to the limit on address space. Call this before any thread is started.
///
/// The Go runtime also raises the limit on open files for etcd. It is low only to protect programs that use
/// `select`.
pub fn prepare() {
    for resource in [Resource::Nofile, Resource::Memlock] {
        let limits = getrlimit(resource);
        // If this fails, the old soft limit stays in effect, and the checks below apply to it.
        let _ = setrlimit(resource, Rlimit { current: limits.maximum, ..limits });
    }
    if let Some(bytes) = address_space_bytes() {
        allocator::limit_arenas(bytes / ARENAS_DIVISOR);
    }
}

/// Checks that an address space limit of `bytes` is enough for the server. `None` means that there is no
/// limit.
///
/// # Errors
///
/// Returns a [`ProbeError`] if the limit is below 2 GiB.
pub fn check_address_space(bytes: Option<u64>) -> Result<(), ProbeError> {
    match bytes {
        Some(bytes) if bytes < ADDRESS_SPACE_BYTES_MIN => Err(ProbeError(format!(
            "the address space limit is {} MiB, but the server needs {} MiB: raise the limit \
             (ulimit -v, LimitAS=)",
            bytes >> 20,
            ADDRESS_SPACE_BYTES_MIN >> 20
        ))),
        _ => Ok(()),
    }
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
                DescriptorBudget::from_limit(Some(limit), 0),
                DescriptorBudget { clients, history_files },
                "{limit}"
            );
        }
    }

    #[test]
    fn every_thread_is_left_descriptors_for_clients() {
        for limit in FDS_RESERVED + 1..2048 {
            let frontends = frontends_max(Some(limit));
            let clients = DescriptorBudget::from_limit(Some(limit), frontends).clients;
            assert!(clients > frontends as u64, "{limit}");
            assert!(FDS_RESERVED + FRONTEND_FDS * frontends as u64 + clients <= limit, "{limit}");
        }
    }
}
