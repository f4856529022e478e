//! The pager: manages the pages of the index file, `index.db`, in memory and on disk.
//!
//! The index is a copy-on-write B+tree, so old versions of it must stay readable while the next one is built.
//! The pager tracks where each page is in memory, which readers may still use it, and which parts of the file
//! may be overwritten. It also writes checkpoints. It knows nothing about keys: the tree
//! (`engine::mvcc::index`) accesses pages as byte arrays through [`page::ReadPages`] and
//! [`page::WritePages`]. Apart from a few calls in `disk`, all unsafe code of the crate is in this module.
//!
//! The page table with one entry per page comes from vmcache (Leis et al., SIGMOD 2023). The two alternating
//! meta pages come from LMDB and bbolt. `docs/internals/formats/index.md` explains the design.
//!
//! ```text
//!   replica thread                                 any thread          background thread
//!   Writer ── allocate, page_mut, retire           Reader ── pin       Checkpoint ── poll / run, map_pages
//!      │                                              │                Prefault, Populate ── run
//!      └─ publish ──► epoch (version, root, tag) ◄────┘                     │
//!                     space (table, mapping, frames) ◄──────────────────────┘
//! ```
//!
//! # Terms
//!
//! - A *slot* is a 4 KiB position in the file. The number of a page is the number of its slot.
//! - A *frame* is 4 KiB of anonymous memory. New pages are created in frames. After a checkpoint they are
//!   read from a read-only *mapping* of the file, and their frames are reused.
//! - A *version* is an immutable state of the tree. The [`Writer`] builds the next version as a *batch* of
//!   changes and then *publishes* it. A [`Reader`] *pins* a version while it reads.
//! - A page is *retired* when the next version no longer refers to it. It then waits in *limbo* until no
//!   reader can be using it.
//! - A [`Checkpoint`] makes one version durable. Its sequence number is called its *generation*.
//!
//! # Contract
//!
//! - There is one writer and up to [`Limits::readers_max`] readers. None of them ever blocks. Accessing a
//!   page that is not in memory returns a [`page::Miss`], which the caller passes to the [`Loader`].
//! - A published page never changes. Its memory is reused when no pinned version and no running checkpoint
//!   refers to it. Its slot is reused when, in addition, neither of the two durable checkpoints refers to it.
//! - The caller bounds memory use. [`Writer::evict`] removes clean pages from memory so that their frames are
//!   reused, and [`Writer::trim_memory`] returns surplus frames to the operating system.
//! - The caller must retire a page exactly when the next version no longer refers to it, and must look up
//!   only page numbers that it found in a pinned version. The type system cannot enforce either rule. Tests
//!   verify the first with [`Writer::check_reachability`].
//! - After an I/O error or corruption, nothing is retried and the process exits.
//!
//! # Failures
//!
//! - *Power failure.* The file contains the last durable checkpoint, plus arbitrary parts of writes to slots
//!   that this checkpoint does not use. At startup both meta pages are read, and the newest intact checkpoint
//!   is used.
//! - *Bit rot.* The checksum and number of every page are verified when it is loaded. The error names the
//!   file, page and offset.
//! - *I/O errors in the mapping.* The mapping is read from disk only in [`Populate::run`] and
//!   [`Checkpoint::map_pages`], where the kernel returns errors instead of raising signals, and the pages are
//!   then locked in memory. If a locked page fails nevertheless, the kernel raises `SIGBUS`, and the server
//!   prints a message and exits.
//! - *Truncation.* The pager never shrinks the file. If another process truncates it, even locked pages
//!   disappear, and the next access raises `SIGBUS`.
//! - *Incoherent mappings.* On some network and FUSE file systems, writes are not visible through a mapping.
//!   [`mapping::is_coherent`] detects this. The index is then opened without a mapping, and all pages are
//!   kept in frames.
#![expect(unsafe_code, reason = "threads share pages through raw pointers")]

use crate::disk::DiskError;
use layout::{PageError, offset_of};
use page::PageNo;

mod alloc;
mod arena;
pub mod bitmap;
mod checkpoint;
pub mod epoch;
mod evict;
pub mod layout;
mod limbo;
mod load;
mod lock;
pub mod mapping;
mod open;
pub mod page;
mod prefetch;
mod preload;
mod range;
mod reader;
mod scrub;
mod space;
mod watermark;
mod writer;

#[cfg(test)]
mod tests;

pub use arena::{Prefault, Prefaulted};
pub use checkpoint::Checkpoint;
pub use epoch::{TAG_WORDS, Tag, Version};
pub use load::{Load, LoadStatus, Loader, Populate, Populated};
pub use lock::{CannotLock, check_smallest_index_lockable};
pub use open::{
    OpenedIndex, StoredCheckpoint, is_blank, open, open_for_rebuild, read_checkpoint,
    read_checkpoint_payload, read_verified_page,
};
pub use prefetch::{CACHE_LINE, prefetch};
pub use range::free_to_os;
pub use reader::{Reader, VersionGuard};
pub use scrub::ScrubWindow;
pub use watermark::ReadWatermark;
pub use writer::{PageUsage, ReachabilityReport, Writer};

/// Atomic types that are replaced by loom's in model-checking builds (`--cfg loom`).
mod sync {
    #[cfg(loom)]
    pub use loom::sync::atomic::{AtomicU64, Ordering, fence};
    #[cfg(not(loom))]
    pub(super) use std::sync::atomic::{AtomicU64, Ordering, fence};
}

/// The capacity of an index, which is fixed while it is open.
///
/// Address space is reserved for the full capacity, but memory is used only as needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of 4 KiB slots in the file, from 3 to [`layout::SLOT_COUNT_MAX`].
    pub page_count_max: u32,
    /// The maximum number of 4 KiB frames of anonymous memory. It must be a positive multiple of 512 and at
    /// most [`layout::SLOT_COUNT_MAX`].
    pub frame_count_max: u32,
    /// The maximum number of [`Reader`]s that can exist at the same time.
    pub readers_max: usize,
}

impl Limits {
    /// Returns the largest limits that suit a process with `bytes` of address space, or with no limit on it.
    ///
    /// The file gets three eighths, because it holds up to three versions of the tree, and the frames get
    /// two. That is enough for a tree of one eighth; see [`Limits::tree_bytes_max`].
    fn for_address_space(bytes: Option<u64>) -> Limits {
        let chunk_pages = u64::from(range::CHUNK_UNITS);
        let eighth_chunks = (bytes.unwrap_or(u64::MAX) / 8 / page::PAGE_SIZE as u64 / chunk_pages).max(1);
        let pages = |eighths: u64| (eighths * eighth_chunks * chunk_pages).min(layout::SLOT_COUNT_MAX.into());
        Limits { page_count_max: pages(3) as u32, frame_count_max: pages(2) as u32, readers_max: 64 }
    }

    /// Returns the size in bytes of the largest tree that fits even if every page changes in each checkpoint.
    pub fn tree_bytes_max(&self) -> u64 {
        u64::from((self.page_count_max / 3).min(self.frame_count_max / 2)) * page::PAGE_SIZE as u64
    }

    fn check(&self) {
        let slots = layout::FIRST_PAGE + 1..=layout::SLOT_COUNT_MAX;
        assert!(
            slots.contains(&self.page_count_max),
            "page_count_max {} is out of range",
            self.page_count_max
        );
        let frames = self.frame_count_max;
        assert!(frames > 0 && frames.is_multiple_of(range::CHUNK_UNITS), "invalid frame_count_max {frames}");
        assert!(frames <= layout::SLOT_COUNT_MAX, "frame_count_max {frames} is too large");
    }
}

impl Default for Limits {
    /// Allows a 64 GiB file, 64 GiB of frames, and 64 readers. Both sizes are smaller if the process's
    /// address space is limited (`ulimit -v`).
    fn default() -> Limits {
        Limits::for_address_space(range::address_space_limit())
    }
}

/// An error that prevents further use of the index. The process must exit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PagerError {
    /// A disk operation failed.
    #[error(transparent)]
    Disk(DiskError),
    /// A page does not contain what was written to it.
    #[error("index.db is corrupt at page {}, offset {}: {reason}", .page.0, offset_of(*.page))]
    Corrupt {
        /// The number of the corrupt page.
        page: PageNo,
        /// The check that the page failed.
        reason: PageError,
    },
    /// The file has a format that this version of the server does not support.
    #[error(
        "index.db has format {found}, but this version of Kontiki supports only format {}; use the version \
         that wrote it",
        layout::FORMAT
    )]
    Format {
        /// The format version of the file.
        found: u32,
    },
    /// The file has more pages than [`Limits::page_count_max`] allows.
    #[error(
        "index.db has {page_count} pages, which exceeds the limit of {page_count_max}; if the address space \
         is limited, raise that limit (ulimit -v, LimitAS=)"
    )]
    TooLarge {
        /// The number of pages in the file.
        page_count: u32,
        /// The maximum number of pages.
        page_count_max: u32,
    },
    /// The index has used up the slots or the frames that its [`Limits`] allow.
    #[error(
        "the index has filled the address space that is reserved for it; raise the address space limit \
         (ulimit -v, LimitAS=) if there is one, and start the member again"
    )]
    Full,
    /// The operating system could not provide memory or address space. The value is its error message.
    #[error("cannot allocate memory for the index: {0}")]
    Memory(String),
}

impl PagerError {
    /// Returns whether the index file is corrupt, unreadable, truncated or missing.
    pub fn is_damage(&self) -> bool {
        match self {
            PagerError::Disk(error) => error.is_damage(),
            PagerError::Corrupt { .. } => true,
            PagerError::Format { .. }
            | PagerError::TooLarge { .. }
            | PagerError::Full
            | PagerError::Memory(_) => false,
        }
    }

    /// Creates the error for a page that could not be read through the mapping.
    fn unreadable(page: PageNo, error: &std::io::Error) -> PagerError {
        let context = format!("reading index.db, page {}, offset {}", page.0, offset_of(page));
        PagerError::Disk(DiskError::from_read(context, error))
    }
}
