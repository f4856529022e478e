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
use std::sync::{Arc, OnceLock};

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

/// Returns whether all pages of `bytes` are in memory, so that reading them does not wait for the disk.
///
/// This never blocks, and takes about a microsecond for 256 KiB. It returns `true` if the kernel cannot tell.
pub fn is_in_memory(bytes: &[u8]) -> bool {
    if cfg!(miri) {
        return true;
    }
    let page_bytes = os_page_size();
    let before = bytes.as_ptr().addr() % page_bytes;
    let (start, len) = (bytes.as_ptr().wrapping_sub(before), before + bytes.len());
    let mut pages = vec![0; len.div_ceil(page_bytes)];
    // SAFETY: The call does not access the range, and writes one byte for each of its pages to `pages`.
    let has_failed = unsafe { libc::mincore(start.cast_mut().cast(), len, pages.as_mut_ptr()) } != 0;
    has_failed || pages.iter().all(|state| state & 1 == 1)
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
    use std::os::unix::fs::FileExt;

    use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};

    use super::*;

    #[test]
    fn loss_of_a_mapped_page_is_detected() {
        let page_bytes = rustix::param::page_size();
        let file = File::from(memfd_create("mapped", MemfdFlags::CLOEXEC).unwrap());
        file.write_all_at(&vec![0; 4 * page_bytes], 0).unwrap();
        let bytes = map(&file, 100, 3 * page_bytes, Arc::default()).unwrap();
        assert!(is_in_memory(&bytes));
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&file, punch, 3 * page_bytes as u64, page_bytes as u64).unwrap();
        assert!(!is_in_memory(&bytes));
    }
}
