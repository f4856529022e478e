//! Frames: anonymous memory for pages that are not (yet) in the file's mapping, handed out one by one and recycled.
//! Chunks of them that a busy time left over go back to the system.
//!
//! A first touch of a fresh 2 MiB stretch can cost 4-8 ms in a virtual machine, so a background thread opens chunks
//! ahead ([`Prefault`]): at least [`AHEAD_MIN`] frames, and under load as many as one checkpoint's pages, because
//! every page of a checkpoint is born in a frame before the previous checkpoint's frames come back. If the thread
//! falls behind, a chunk is opened on the spot: slow, never wrong.

use std::sync::Arc;

use super::range::CHUNK_UNITS;
use super::space::{Frame, Space};

/// Frames kept ready when nothing happens: 4 MiB.
const AHEAD_MIN: u32 = 1024;

/// Most frames kept ready: 512 MiB, the pages of a large checkpoint.
const AHEAD_MAX: u32 = 1 << 17;

const _: () = assert!(AHEAD_MIN.is_multiple_of(CHUNK_UNITS) && AHEAD_MAX.is_multiple_of(CHUNK_UNITS));

/// The frames nobody uses, and how far the range is open.
#[derive(Debug)]
pub(super) struct Frames {
    space: Arc<Space>,
    /// Last in, first out: the newest is the warmest in the CPU's caches.
    free: Vec<Frame>,
    /// How many of them each chunk has.
    free_by_chunk: Vec<u32>,
    /// First frames of chunks that were given back.
    closed: Vec<Frame>,
    /// First frame that was never opened.
    next_chunk: u32,
    /// A chunk the background thread has.
    opening: bool,
}

impl Frames {
    pub fn new(space: Arc<Space>) -> Frames {
        Frames {
            space,
            free: Vec::new(),
            free_by_chunk: Vec::new(),
            closed: Vec::new(),
            next_chunk: 0,
            opening: false,
        }
    }

    /// A frame for exclusive use, with arbitrary bytes in it. Panics at the limit: `Writer::room` tells in time.
    pub fn take(&mut self) -> Frame {
        if self.free.is_empty() {
            let first = self.next_chunk().unwrap_or_else(|| {
                panic!(
                    "all {} frames are in use; admission let too much in",
                    self.space.limits().frame_count_max
                )
            });
            self.space.open_chunk(first).expect("opening memory of our own reservation");
            self.add_chunk(first);
        }
        let frame = self.free.pop().expect("a chunk was just added");
        self.free_by_chunk[chunk_of(frame)] -= 1;
        frame
    }

    /// Takes a frame back; nobody reads it any more.
    pub fn give_back(&mut self, frame: Frame) {
        debug_assert!(frame.0 < self.next_chunk, "{frame:?} was never handed out");
        self.free.push(frame);
        self.free_by_chunk[chunk_of(frame)] += 1;
    }

    /// Gives a chunk back to the system, if twice as many frames stay ready as `dirty` pages ask for.
    pub fn shrink(&mut self, dirty: u32) {
        if self.free_count() < 2 * dirty.clamp(AHEAD_MIN, AHEAD_MAX) + CHUNK_UNITS {
            return;
        }
        let Some(chunk) = self.free_by_chunk.iter().rposition(|free| *free == CHUNK_UNITS) else { return };
        let first = Frame(chunk as u32 * CHUNK_UNITS);
        self.free.retain(|frame| chunk_of(*frame) != chunk);
        self.free_by_chunk[chunk] = 0;
        // SAFETY: all its frames were free, and none is handed out before it is opened again.
        unsafe { self.space.close_chunk(first) };
        self.closed.push(first);
    }

    /// Frames that can still be handed out.
    pub fn room(&self) -> u32 {
        self.free.len() as u32 + (self.space.limits().frame_count_max - self.open_count())
    }

    /// Frames open, in use or not.
    pub fn open_count(&self) -> u32 {
        self.next_chunk - self.closed.len() as u32 * CHUNK_UNITS
    }

    /// Frames open and free.
    pub fn free_count(&self) -> u32 {
        self.free.len() as u32
    }

    /// Work for the background thread, if fewer frames are ready than `dirty` pages ask for.
    pub fn poll_prefault(&mut self, dirty: u32) -> Option<Prefault> {
        if self.opening || self.free.len() as u32 >= dirty.clamp(AHEAD_MIN, AHEAD_MAX) {
            return None;
        }
        let first = self.next_chunk()?;
        self.opening = true;
        Some(Prefault { space: Arc::clone(&self.space), first })
    }

    /// The background thread is done.
    pub fn on_prefaulted(&mut self, done: Prefaulted) {
        assert!(self.opening, "a chunk arrived that nobody asked for");
        self.opening = false;
        self.add_chunk(done.first);
    }

    fn next_chunk(&mut self) -> Option<Frame> {
        if let Some(first) = self.closed.pop() {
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
        // Highest first: frames are then handed out in order of address.
        self.free.extend((first.0..first.0 + CHUNK_UNITS).rev().map(Frame));
        self.free_by_chunk[chunk_of(first)] = CHUNK_UNITS;
    }
}

fn chunk_of(frame: Frame) -> usize {
    (frame.0 / CHUNK_UNITS) as usize
}

/// Opens a chunk of frames; run it on a background thread and hand the result to `Writer::on_prefaulted`.
#[must_use = "the frames are lost until it ran"]
#[derive(Debug)]
pub struct Prefault {
    space: Arc<Space>,
    first: Frame,
}

/// Frames ready for use.
#[must_use = "the frames are lost until the writer has them"]
#[derive(Debug)]
pub struct Prefaulted {
    first: Frame,
}

impl Prefault {
    /// Faults the memory in; takes milliseconds.
    ///
    /// Errors: the system has no memory left to give.
    pub fn run(self) -> std::io::Result<Prefaulted> {
        self.space.open_chunk(self.first)?;
        Ok(Prefaulted { first: self.first })
    }
}
