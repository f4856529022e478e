//! Buffers for the next chunks. Fresh memory faults on first touch, in a virtual machine for up to 10 us a page: so those of
//! chunks that leave are used again, and new ones are touched by a background thread first.

use bytes::Bytes;

use crate::pager;

/// Buffers that are ready.
#[derive(Debug)]
pub struct Spare {
    chunk_bytes: usize,
    ready: Vec<Vec<u8>>,
    /// How many were taken so far: a store that is hardly written to needs none ahead.
    taken: usize,
    /// Some are with the background thread.
    is_expecting: bool,
}

/// New buffers, on their way to a background thread and back to [`Spare::on_touched`].
#[derive(Debug)]
pub struct Fresh(Vec<Vec<u8>>);

impl Spare {
    pub(super) fn new(chunk_bytes: usize) -> Spare {
        Spare { chunk_bytes, ready: Vec::new(), taken: 0, is_expecting: false }
    }

    /// One with anything in it, or an empty one.
    pub(super) fn take(&mut self) -> Vec<u8> {
        self.taken += 1;
        self.ready.pop().unwrap_or_default()
    }

    /// The bytes of a chunk are not needed any more: they are kept, or the system gets them.
    pub(super) fn recycle(&mut self, bytes: Bytes) {
        if bytes.len() == self.chunk_bytes && self.ready.len() < READY_MAX && bytes.is_unique() {
            self.ready.push(Vec::from(bytes));
        } else {
            pager::give_back(bytes);
        }
    }

    /// Work for a background thread, if few are ready. A driver need not ask.
    pub fn poll_fresh(&mut self) -> Option<Fresh> {
        if self.is_expecting || self.ready.len() >= READY_MIN || self.taken < READY_MAX {
            return None;
        }
        self.is_expecting = true;
        // Allocated here, where they are freed: every thread's arena would keep some.
        Some(Fresh((0..READY_MIN).map(|_| Vec::with_capacity(self.chunk_bytes)).collect()))
    }

    /// It is done.
    pub fn on_touched(&mut self, fresh: Fresh) {
        self.is_expecting = false;
        self.ready.extend(fresh.0);
    }
}

impl Fresh {
    /// Faults their memory in; may take milliseconds.
    pub fn touch(mut self) -> Fresh {
        self.0.iter_mut().for_each(|buffer| buffer.resize(buffer.capacity(), 0));
        self
    }
}

const READY_MIN: usize = 2;
const READY_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_ones_are_made_only_for_a_history_that_grows() {
        let mut spare = Spare::new(4096);
        for _ in 0..READY_MAX {
            assert!(spare.poll_fresh().is_none() && spare.take().is_empty());
        }
        let fresh = spare.poll_fresh().unwrap();
        assert!(spare.poll_fresh().is_none(), "they are under way");
        spare.on_touched(fresh.touch());
        for _ in 0..100 {
            let buffer = spare.take();
            spare.recycle(buffer.into());
            assert!(spare.poll_fresh().is_none());
        }
    }
}
