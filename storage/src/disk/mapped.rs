//! Read-only memory mappings of parts of files, for [`Op::Map`](super::Op::Map).
//!
//! The pages of a mapping belong to the kernel's page cache. They are not locked, so the kernel can reclaim
//! them, and the next access then reads them from the disk. [`is_in_memory`] detects such a loss.
//!
//! An access beyond the end of a file raises `SIGBUS`, and deleted files are truncated to free their space
//! gradually. Every mapping therefore holds a `TruncationGuard`, which postpones that truncation.
#![expect(unsafe_code, reason = "this module maps files into memory")]

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, LazyLock, OnceLock};

use bytes::Bytes;
use memmap2::{Advice, Mmap, MmapOptions};

use super::removal::FileDeleter;

/// Postpones the truncation of a deleted file until the guard is dropped. All mappings of a file share one.
#[derive(Debug, Default)]
pub(super) struct TruncationGuard(OnceLock<(File, FileDeleter)>);

impl TruncationGuard {
    /// Passes the unlinked `file` to `deleter` when the guard is dropped.
    pub(super) fn delete_on_drop(&self, file: File, deleter: FileDeleter) {
        // A file is unlinked only once, so the cell is empty.
        let _ = self.0.set((file, deleter));
    }
}

impl Drop for TruncationGuard {
    fn drop(&mut self) {
        if let Some((file, deleter)) = self.0.take() {
            deleter.enqueue(file);
        }
    }
}

/// The owner of mapped bytes. Fields are dropped in order, so the memory is unmapped before the guard ends.
struct Mapping {
    memory: Mmap,
    _guard: Arc<TruncationGuard>,
}

impl AsRef<[u8]> for Mapping {
    fn as_ref(&self) -> &[u8] {
        &self.memory
    }
}

/// Maps `len` bytes of `file` at `offset`, and blocks until they are in memory. The bytes must lie within the
/// file, and must not be written again.
pub(super) fn map(file: &File, offset: u64, len: usize, guard: Arc<TruncationGuard>) -> io::Result<Bytes> {
    let mut options = MmapOptions::new();
    options.offset(offset).len(len);
    // SAFETY: The engine does not write these bytes again, and `guard` keeps it from truncating the file.
    // The lock on the data directory keeps other servers away.
    let map = |options: &MmapOptions| unsafe { options.map(file) };
    let mut memory = map(&options)?;
    // This reads exactly the range, in one request. Page faults would read the pages around each of them, in pieces
    // whose size depends on the device's read-ahead setting. An error only loses that advantage.
    let _ = memory.advise(Advice::WillNeed);
    match memory.advise(Advice::PopulateRead) {
        // Linux before 5.14 lacks this advice. `MAP_POPULATE` has the same effect, but reports no errors.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => memory = map(options.populate())?,
        outcome => outcome?,
    }
    Ok(Bytes::from_owner(Mapping { memory, _guard: guard }))
}

/// The process's page table, with one 64-bit entry for each page of its address space; see `proc_pid_pagemap(5)`.
///
/// `mincore` would be simpler, but it is missing from systemd's `SystemCallFilter=@system-service`, which kills a
/// process that calls it.
const PAGEMAP_PATH: &str = "/proc/self/pagemap";

/// The bits of an entry of which one is set if the page is in memory. The second one means "swapped", which the page
/// of a file is only while the kernel moves it to another frame.
const PAGEMAP_IN_MEMORY: u64 = (1 << 63) | (1 << 62);

/// Returns whether all pages of `bytes`, which come from `map`, are in memory, so that reading them does not wait for
/// the disk.
///
/// This does no disk I/O, and makes one system call. It returns `true` if the kernel cannot tell, as without `/proc`.
pub fn is_in_memory(bytes: &[u8]) -> bool {
    #[expect(clippy::disallowed_methods, reason = "this file is in memory, and is opened once")]
    static PAGEMAP: LazyLock<Option<File>> = LazyLock::new(|| File::open(PAGEMAP_PATH).ok());
    if cfg!(miri) {
        return true;
    }
    let Some(pagemap) = &*PAGEMAP else { return true };
    let (page_bytes, address) = (os_page_size(), bytes.as_ptr().addr());
    let pages = address / page_bytes..(address + bytes.len()).div_ceil(page_bytes);
    let mut entries = vec![[0; size_of::<u64>()]; pages.len()];
    let offset = (pages.start * size_of::<u64>()) as u64;
    let has_failed = pagemap.read_exact_at(entries.as_flattened_mut(), offset).is_err();
    has_failed || entries.into_iter().all(|entry| u64::from_ne_bytes(entry) & PAGEMAP_IN_MEMORY != 0)
}

/// Returns the size of the operating system's pages in bytes.
///
/// The C library is asked because rustix's function for this does not work under valgrind, which CI uses
/// to count instructions.
pub(crate) fn os_page_size() -> usize {
    // SAFETY: `sysconf` has no preconditions, and Linux always knows this value.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as usize }
}

#[cfg(all(test, not(miri)))]
mod tests {
    use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};

    use super::*;

    #[test]
    fn loss_of_a_mapped_page_is_detected() {
        let page_bytes = rustix::param::page_size();
        let file = File::from(memfd_create("mapped", MemfdFlags::CLOEXEC).unwrap());
        file.write_all_at(&vec![0; 4 * page_bytes], 0).unwrap();
        for lost in 0..4 {
            let bytes = map(&file, 100, 3 * page_bytes, Arc::default()).unwrap();
            assert!(is_in_memory(&bytes));
            let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(&file, punch, (lost * page_bytes) as u64, page_bytes as u64).unwrap();
            assert!(!is_in_memory(&bytes), "page {lost}");
        }
    }
}
