//! Allocates and recycles frames, the anonymous memory that holds pages that are not in the file mapping.
//!
//! Memory is obtained from the operating system in chunks of 2 MiB, and chunks left over after a burst of
//! writes are returned to it.
//!
//! The first access to a new chunk can take 4 to 8 ms in a virtual machine, so a background thread faults
//! chunks in before they are needed (see [`Prefault`]). At least [`FREE_FRAMES_MIN`] frames are kept ready.
//! Under load, the target is the number of pages in a checkpoint, because the pages of the next checkpoint
//! are created before the frames of the previous one are freed. If the background thread falls behind, the
//! writer faults in a chunk itself, which is slow but correct.

use std::sync::Arc;

use super::range::CHUNK_UNITS;
use super::space::{AddressSpace, Frame};

/// The number of frames kept ready when the store is idle (4 MiB).
pub(super) const FREE_FRAMES_MIN: u32 = 1024;

/// The maximum number of frames to prefault in advance (512 MiB, the size of a large checkpoint).
const FREE_FRAMES_MAX: u32 = 1 << 17;

/// The maximum number of chunks in one [`Prefault`] job (16 MiB). A job takes several iterations of the event
/// loop to start and return, and WAL replay uses about one chunk per iteration.
const PREFAULT_CHUNKS_MAX: u32 = 8;

const _: () =
    assert!(FREE_FRAMES_MIN.is_multiple_of(CHUNK_UNITS) && FREE_FRAMES_MAX.is_multiple_of(CHUNK_UNITS));

/// The allocator for frames.
#[derive(Debug)]
pub(super) struct FrameArena {
    space: Arc<AddressSpace>,
    /// The free frames, used as a stack because the most recently freed one is likeliest to be in the CPU
    /// cache.
    free: Vec<Frame>,
    /// The number of free frames in each chunk.
    free_by_chunk: Vec<u32>,
    /// The first frame of each chunk whose memory was returned to the operating system.
    released_chunks: Vec<Frame>,
    /// The first frame of the lowest chunk that has never been used.
    next_chunk: u32,
    /// Whether a [`Prefault`] job is in progress.
    prefaulting: bool,
}

impl FrameArena {
    pub(super) fn new(space: Arc<AddressSpace>) -> FrameArena {
        FrameArena {
            space,
            free: Vec::new(),
            free_by_chunk: Vec::new(),
            released_chunks: Vec::new(),
            next_chunk: 0,
            prefaulting: false,
        }
    }

    /// Allocates a frame with arbitrary contents. Panics if there is none, so callers must check
    /// `Writer::available_pages` first.
    pub(super) fn allocate(&mut self) -> Frame {
        if self.free.is_empty() {
            let first = self.next_chunk().unwrap_or_else(|| {
                panic!(
                    "all {} page frames are in use; admission control should have prevented this",
                    self.space.limits().frame_count_max
                )
            });
            self.space.prefault_chunk(first).expect("cannot obtain memory for index pages");
            self.add_chunk(first);
        }
        let frame = self.free.pop().expect("a chunk was just added");
        self.free_by_chunk[chunk_of(frame)] -= 1;
        frame
    }

    /// Frees a frame. No reader may still be using it.
    pub(super) fn release(&mut self, frame: Frame) {
        debug_assert!(frame.0 < self.next_chunk, "{frame:?} was never allocated");
        self.free.push(frame);
        self.free_by_chunk[chunk_of(frame)] += 1;
    }

    /// Returns one entirely free chunk to the operating system, if that leaves at least twice the prefault
    /// target for `dirty` pages.
    pub(super) fn shrink(&mut self, dirty: u32) {
        if self.free_count() < 2 * dirty.clamp(FREE_FRAMES_MIN, FREE_FRAMES_MAX) + CHUNK_UNITS {
            return;
        }
        let Some(chunk) = self.free_by_chunk.iter().rposition(|free| *free == CHUNK_UNITS) else { return };
        let first = Frame(chunk as u32 * CHUNK_UNITS);
        self.free.retain(|frame| chunk_of(*frame) != chunk);
        self.free_by_chunk[chunk] = 0;
        // SAFETY: All frames of the chunk were free, and none is allocated until the chunk is prefaulted
        // again.
        unsafe { self.space.release_chunk(first) };
        self.released_chunks.push(first);
    }

    /// Returns the number of frames that can still be allocated.
    #[inline]
    pub(super) fn available(&self) -> u32 {
        self.free.len() as u32 + (self.space.limits().frame_count_max - self.backed_count())
    }

    /// Returns the number of frames that are backed by memory, whether in use or free.
    #[inline]
    pub(super) fn backed_count(&self) -> u32 {
        self.next_chunk - self.released_chunks.len() as u32 * CHUNK_UNITS
    }

    /// Returns the number of free frames that are backed by memory.
    pub(super) fn free_count(&self) -> u32 {
        self.free.len() as u32
    }

    /// Returns a job that prefaults more chunks, if too few frames are ready for a checkpoint of `dirty`
    /// pages. The job covers about a quarter of the missing frames.
    pub(super) fn poll_prefault(&mut self, dirty: u32) -> Option<Prefault> {
        let missing = dirty.clamp(FREE_FRAMES_MIN, FREE_FRAMES_MAX).saturating_sub(self.free_count());
        if self.prefaulting || missing == 0 {
            return None;
        }
        // The frames of a job are unavailable until it returns, so it must leave most of them to the writer.
        let count = (missing.min(self.available()) / 4 / CHUNK_UNITS).clamp(1, PREFAULT_CHUNKS_MAX);
        let chunks: Vec<Frame> = (0..count).map_while(|_| self.next_chunk()).collect();
        self.prefaulting = !chunks.is_empty();
        self.prefaulting.then(|| Prefault { space: Arc::clone(&self.space), chunks })
    }

    /// Adds the frames of a completed [`Prefault`] job to the free list.
    pub(super) fn on_prefaulted(&mut self, done: Prefaulted) {
        assert!(self.prefaulting, "a prefault completed, but none was in progress");
        self.prefaulting = false;
        done.chunks.into_iter().for_each(|first| self.add_chunk(first));
    }

    fn next_chunk(&mut self) -> Option<Frame> {
        if let Some(first) = self.released_chunks.pop() {
            return Some(first);
        }
        let first = self.next_chunk;
        if first + CHUNK_UNITS > self.space.limits().frame_count_max {
            return None;
        }
        self.next_chunk += CHUNK_UNITS;
        self.free_by_chunk.push(0);
        Some(Frame(first))
    }

    fn add_chunk(&mut self, first: Frame) {
        // Push the highest frame first, so that frames are allocated in address order.
        self.free.extend((first.0..first.0 + CHUNK_UNITS).rev().map(Frame));
        self.free_by_chunk[chunk_of(first)] = CHUNK_UNITS;
    }
}

fn chunk_of(frame: Frame) -> usize {
    (frame.0 / CHUNK_UNITS) as usize
}

/// A job that faults in chunks of frames. Run it on a background thread and pass the result to
/// [`Writer::on_prefaulted`](super::Writer::on_prefaulted).
#[must_use = "the frames are unavailable until the job has run"]
#[derive(Debug)]
pub struct Prefault {
    space: Arc<AddressSpace>,
    /// The first frame of each chunk.
    chunks: Vec<Frame>,
}

/// The result of a [`Prefault`] job: chunks of frames that are ready for use.
#[must_use = "the frames are unavailable until this is passed to the writer"]
#[derive(Debug)]
pub struct Prefaulted {
    chunks: Vec<Frame>,
}

impl Prefault {
    /// Faults in the chunks' memory, which can take several milliseconds for each.
    ///
    /// # Errors
    ///
    /// Returns an error if the operating system cannot provide the memory.
    pub fn run(self) -> std::io::Result<Prefaulted> {
        self.chunks.iter().try_for_each(|first| self.space.prefault_chunk(*first))?;
        Ok(Prefaulted { chunks: self.chunks })
    }
}
