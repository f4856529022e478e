//! A pool of buffers for new history chunks.
//!
//! The first access to newly allocated memory causes a page fault, which takes up to 10 us per page in a
//! virtual machine. To keep that cost off the replica thread, the buffers of evicted chunks are reused, and
//! new buffers are prefaulted on a background thread.

use bytes::Bytes;

use crate::pager;

/// Chunk-sized buffers whose memory is already mapped.
#[derive(Debug)]
pub struct BufferPool {
    chunk_bytes: usize,
    ready: Vec<Vec<u8>>,
    /// Number of buffers taken so far. Prefaulting starts at `READY_MAX`, so a store with few writes
    /// allocates nothing ahead.
    taken: usize,
    /// Whether a [`PrefaultJob`] is in progress.
    is_prefaulting: bool,
}

/// New buffers to be prefaulted on a background thread and then returned through
/// [`BufferPool::on_prefaulted`].
#[derive(Debug)]
pub struct PrefaultJob(Vec<Vec<u8>>);

impl BufferPool {
    pub(super) fn new(chunk_bytes: usize) -> BufferPool {
        BufferPool { chunk_bytes, ready: Vec::new(), taken: 0, is_prefaulting: false }
    }

    /// Returns a pooled buffer with arbitrary contents, or an unallocated one if the pool is empty.
    pub(super) fn take(&mut self) -> Vec<u8> {
        self.taken += 1;
        self.ready.pop().unwrap_or_default()
    }

    /// Takes the buffer of a chunk that has left memory.
    ///
    /// The buffer is pooled if it has the standard size, is not shared, and the pool has space. Otherwise it
    /// is released to the operating system.
    pub(super) fn recycle(&mut self, bytes: Bytes) {
        if bytes.len() == self.chunk_bytes && self.ready.len() < READY_MAX && bytes.is_unique() {
            self.ready.push(Vec::from(bytes));
        } else {
            pager::free_to_os(bytes);
        }
    }

    /// Returns a job for a background thread if the pool is running low. Calling this is optional.
    pub fn poll_prefault(&mut self) -> Option<PrefaultJob> {
        if self.is_prefaulting || self.ready.len() >= READY_MIN || self.taken < READY_MAX {
            return None;
        }
        self.is_prefaulting = true;
        // Allocate on this thread, which also frees the buffers. Otherwise the allocator arena of every
        // background thread would retain some memory.
        Some(PrefaultJob((0..READY_MIN).map(|_| Vec::with_capacity(self.chunk_bytes)).collect()))
    }

    /// Adds the buffers of a completed job to the pool.
    pub fn on_prefaulted(&mut self, job: PrefaultJob) {
        self.is_prefaulting = false;
        self.ready.extend(job.0);
    }
}

impl PrefaultJob {
    /// Writes to every page of the buffers so that the kernel maps them. This can take milliseconds.
    pub fn prefault(mut self) -> PrefaultJob {
        self.0.iter_mut().for_each(|buffer| buffer.resize(buffer.capacity(), 0));
        self
    }
}

/// The pool is refilled, by this many buffers, when it holds fewer than this many.
const READY_MIN: usize = 2;
/// Number of pooled buffers at which recycled ones are released instead.
const READY_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_prefaulted_only_while_the_history_grows() {
        let mut pool = BufferPool::new(4096);
        for _ in 0..READY_MAX {
            assert!(pool.poll_prefault().is_none() && pool.take().is_empty());
        }
        let job = pool.poll_prefault().unwrap();
        assert!(pool.poll_prefault().is_none(), "a job is already in progress");
        pool.on_prefaulted(job.prefault());
        for _ in 0..100 {
            let buffer = pool.take();
            pool.recycle(buffer.into());
            assert!(pool.poll_prefault().is_none());
        }
    }
}
