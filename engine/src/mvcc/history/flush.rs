//! The queue of operations that create, write, sync and delete segment files.
//!
//! Writes go to the page cache and may complete in any order. A checkpoint makes them durable with a
//! *barrier*, which waits for all operations queued before it and then syncs every file that has unsynced
//! writes. A new file is created, and its directory is synced, before the first write to it is issued.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use storage::deletion::{self, Evidence};
use storage::disk::{DiskError, Durability, FileName, Op, Outcome, Owner, Token};

use crate::types::Seq;

/// Queued and in-flight operations on segment files. This is a state machine that performs no I/O itself.
#[derive(Debug, Default)]
pub(super) struct WriteQueue {
    queue: VecDeque<(u64, SegmentOp)>,
    in_flight: BTreeMap<u64, SegmentOp>,
    next_id: u64,
    /// Segments with completed writes that have not been synced.
    dirty: BTreeSet<u64>,
    barrier: Option<Barrier>,
    /// Whether an operation failed because the disk is full. No operation starts until [`WriteQueue::retry`].
    full: bool,
}

/// An operation on a segment file. In a `Write`, `chunk` is set if the write contains the end of that chunk.
#[derive(Clone, Debug)]
enum SegmentOp {
    Create { segment: u64 },
    Write { segment: u64, offset: u64, data: Bytes, chunk: Option<Seq> },
    Sync { segment: u64 },
    Remove { segment: u64 },
}

impl SegmentOp {
    /// Returns the number of bytes that the operation writes.
    fn bytes(&self) -> usize {
        match self {
            SegmentOp::Write { data, .. } => data.len(),
            _ => 0,
        }
    }
}

#[derive(Debug)]
enum Barrier {
    /// Waiting for all operations with an ID below this one.
    Writing(u64),
    /// Waiting for this number of syncs.
    Syncing(usize),
}

/// The effect of a completed operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlushProgress {
    /// The caller has nothing to do.
    None,
    /// The chunk that starts at this sequence number is completely written, though not necessarily synced.
    Written(Seq),
    /// Everything queued before the barrier is durable.
    Stable,
}

impl WriteQueue {
    /// Queues the creation of a segment file. Operations queued later wait until it has completed.
    pub(super) fn create(&mut self, segment: u64) {
        self.push(SegmentOp::Create { segment });
    }

    /// Queues a write. If `data` contains the end of a chunk, `chunk` must be that chunk's first sequence
    /// number.
    pub(super) fn write(&mut self, segment: u64, offset: u64, data: Bytes, chunk: Option<Seq>) {
        self.push(SegmentOp::Write { segment, offset, data, chunk });
    }

    /// Queues the deletion of a segment file. No checkpoint may reference the file, and no read of it may be
    /// in flight.
    pub(super) fn remove(&mut self, segment: u64) {
        self.push(SegmentOp::Remove { segment });
    }

    /// Iterates over the segments whose deletion is queued or in flight.
    pub(super) fn removals(&self) -> impl Iterator<Item = u64> + '_ {
        let segment_ops = self.queue.iter().map(|(_, segment_op)| segment_op).chain(self.in_flight.values());
        segment_ops.filter_map(|segment_op| match segment_op {
            SegmentOp::Remove { segment } => Some(*segment),
            _ => None,
        })
    }

    /// Starts a barrier that makes everything queued so far durable.
    ///
    /// # Panics
    ///
    /// Panics if the previous barrier has not completed.
    pub(super) fn barrier(&mut self) {
        assert!(self.barrier.is_none(), "the previous barrier has not completed");
        self.barrier = Some(Barrier::Writing(self.next_id));
        self.advance_barrier();
    }

    fn push(&mut self, segment_op: SegmentOp) {
        self.queue.push_back((self.next_id, segment_op));
        self.next_id += 1;
    }

    /// Returns the next operation to perform, if one may start now.
    pub(super) fn poll(&mut self) -> Option<(Token, Op)> {
        if self.full || self.must_wait() {
            return None;
        }
        let (id, segment_op) = self.queue.pop_front()?;
        let op = match segment_op.clone() {
            SegmentOp::Create { segment } => Op::Create { file: FileName::History(segment), len: 0 },
            SegmentOp::Write { segment, offset, data, .. } => {
                Op::Write { file: FileName::History(segment), offset, data, durability: Durability::Cached }
            }
            SegmentOp::Sync { segment } => Op::Sync { file: FileName::History(segment) },
            SegmentOp::Remove { segment } => {
                deletion::remove(FileName::History(segment), Evidence::Compaction)
            }
        };
        self.in_flight.insert(id, segment_op);
        Some((Token { owner: Owner::History, id }, op))
    }

    /// Returns whether the operation at the front of the queue must wait for one that is in flight.
    ///
    /// All operations wait for the creation of a file. In addition, the last write of a chunk waits for any
    /// earlier part of the chunk that is being written. Writes complete in any order, and the chunk
    /// may be evicted as soon as its last write completes, so a read could otherwise see an unwritten part.
    fn must_wait(&self) -> bool {
        let ends_chunk = match self.queue.front() {
            Some((_, SegmentOp::Write { segment, chunk: Some(_), .. })) => Some(*segment),
            _ => None,
        };
        self.in_flight.values().any(|segment_op| match segment_op {
            SegmentOp::Create { .. } => true,
            SegmentOp::Write { segment, chunk: None, .. } => ends_chunk == Some(*segment),
            _ => false,
        })
    }

    /// Returns whether `id` belongs to an operation in flight from this queue.
    pub(super) fn owns(&self, id: u64) -> bool {
        self.in_flight.contains_key(&id)
    }

    /// Allocates an ID for an operation that is not queued here, so that all history operations have distinct
    /// IDs.
    pub(super) fn take_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id - 1
    }

    /// Returns whether no operation is in flight, and the queue is empty or blocked by a full disk.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && (self.queue.is_empty() || self.full)
    }

    /// Returns whether the queue is blocked because a write or a file creation found the disk full.
    pub(super) fn is_full(&self) -> bool {
        self.full
    }

    /// Unblocks the queue after a full disk, so that the failed operation is tried again.
    pub(super) fn retry(&mut self) {
        self.full = false;
    }

    /// Returns the number of bytes in writes that have not started.
    pub(super) fn queued_bytes(&self) -> usize {
        self.queue.iter().map(|(_, segment_op)| segment_op.bytes()).sum()
    }

    /// Returns the number of bytes in writes that are queued or in flight.
    pub(super) fn unwritten_bytes(&self) -> usize {
        self.queued_bytes() + self.in_flight.values().map(SegmentOp::bytes).sum::<usize>()
    }

    /// Handles the result of an operation from [`WriteQueue::poll`].
    ///
    /// Any operation but a sync that fails because the disk is full is queued again. That is safe because
    /// nothing relies on it yet and the WAL holds the same data.
    ///
    /// # Errors
    ///
    /// Returns any other disk error, including every failed sync. The error is fatal.
    ///
    /// # Panics
    ///
    /// Panics if `id` is not in flight.
    pub(super) fn on_completed(&mut self, id: u64, outcome: Outcome) -> Result<FlushProgress, DiskError> {
        let segment_op = self.in_flight.remove(&id).expect("a completed history operation was in flight");
        match outcome {
            Err(error) if error.is_full() && !matches!(segment_op, SegmentOp::Sync { .. }) => {
                self.queue.push_front((id, segment_op));
                self.full = true;
                return Ok(FlushProgress::None);
            }
            outcome => outcome?,
        };
        let mut progress = FlushProgress::None;
        match segment_op {
            SegmentOp::Create { .. } | SegmentOp::Remove { .. } => {}
            SegmentOp::Write { segment, chunk, .. } => {
                self.dirty.insert(segment);
                progress = chunk.map_or(FlushProgress::None, FlushProgress::Written);
            }
            SegmentOp::Sync { .. } => {
                let Some(Barrier::Syncing(left)) = &mut self.barrier else {
                    unreachable!("a sync completed without a barrier")
                };
                *left -= 1;
            }
        }
        // Returning `Stable` cannot hide a `Written`: after a write, the barrier still has to sync that file.
        if self.advance_barrier() { Ok(FlushProgress::Stable) } else { Ok(progress) }
    }

    /// Returns whether a barrier is in progress.
    pub(super) fn has_barrier(&self) -> bool {
        self.barrier.is_some()
    }

    /// Queues the barrier's syncs once its writes have completed. Returns `true` if the barrier is now
    /// complete.
    fn advance_barrier(&mut self) -> bool {
        if let Some(Barrier::Writing(before)) = self.barrier {
            let waiting =
                self.queue.iter().map(|(id, _)| id).chain(self.in_flight.keys()).any(|id| *id < before);
            if waiting {
                return false;
            }
            let dirty = std::mem::take(&mut self.dirty);
            self.barrier = Some(Barrier::Syncing(dirty.len()));
            for segment in dirty {
                // Queue the sync ahead of later writes, so that the checkpoint does not wait for them.
                self.queue.push_front((self.next_id, SegmentOp::Sync { segment }));
                self.next_id += 1;
            }
        }
        let is_complete = matches!(self.barrier, Some(Barrier::Syncing(0)));
        if is_complete {
            self.barrier = None;
        }
        is_complete
    }
}

#[cfg(test)]
mod tests {
    use storage::disk::Output;

    use super::*;

    fn done(flush: &mut WriteQueue, token: Token) -> FlushProgress {
        flush.on_completed(token.id, Ok(Output::Done)).unwrap()
    }

    #[test]
    fn file_is_created_before_it_is_written() {
        let mut flush = WriteQueue::default();
        flush.create(1);
        flush.write(1, 0, Bytes::from_static(b"x"), None);
        let (create, op) = flush.poll().unwrap();
        assert!(matches!(op, Op::Create { .. }));
        assert!(flush.poll().is_none(), "the write waits");
        done(&mut flush, create);
        assert!(matches!(flush.poll(), Some((_, Op::Write { .. }))));
    }

    #[test]
    fn last_write_of_a_chunk_waits_for_its_earlier_parts() {
        let mut flush = WriteQueue::default();
        flush.write(1, 0, Bytes::from_static(b"what a checkpoint wrote"), None);
        flush.write(1, 4096, Bytes::from_static(b"the rest"), Some(Seq(5)));
        let (part, _) = flush.poll().unwrap();
        assert!(
            flush.poll().is_none(),
            "the last write could complete first and allow the chunk to be evicted"
        );
        assert_eq!((flush.queued_bytes(), flush.unwritten_bytes()), (8, 31));
        assert_eq!(done(&mut flush, part), FlushProgress::None);
        let (rest, _) = flush.poll().unwrap();
        assert_eq!(done(&mut flush, rest), FlushProgress::Written(Seq(5)));
    }

    #[test]
    fn barrier_syncs_earlier_writes_without_waiting_for_later_ones() {
        let mut flush = WriteQueue::default();
        flush.write(1, 0, Bytes::from_static(b"a"), Some(Seq(5)));
        flush.write(2, 0, Bytes::from_static(b"b"), None);
        flush.barrier();
        flush.write(2, 4096, Bytes::from_static(b"later"), None);
        let (a, _) = flush.poll().unwrap();
        let (b, _) = flush.poll().unwrap();
        assert_eq!(done(&mut flush, b), FlushProgress::None);
        assert_eq!(done(&mut flush, a), FlushProgress::Written(Seq(5)));
        let syncs: Vec<_> = (0..2).map(|_| flush.poll().unwrap()).collect();
        assert!(syncs.iter().all(|(_, op)| matches!(op, Op::Sync { .. })), "{syncs:?}");
        assert_eq!(done(&mut flush, syncs[0].0), FlushProgress::None);
        assert_eq!(done(&mut flush, syncs[1].0), FlushProgress::Stable);
        assert!(matches!(flush.poll(), Some((_, Op::Write { .. }))));
    }

    #[test]
    fn full_disk_retries_creates_and_writes_but_not_syncs() {
        let full = || Err(DiskError::new("write history", &std::io::ErrorKind::StorageFull.into()));
        let mut flush = WriteQueue::default();
        flush.create(1);
        flush.write(1, 0, Bytes::from_static(b"a"), None);
        flush.barrier();
        let (create, first) = flush.poll().unwrap();
        assert_eq!(flush.on_completed(create.id, full()).unwrap(), FlushProgress::None);
        assert!(flush.is_full() && flush.poll().is_none());
        flush.retry();
        let (create, retried) = flush.poll().unwrap();
        assert_eq!(retried, first);
        done(&mut flush, create);
        let (write, first) = flush.poll().unwrap();
        assert_eq!(flush.on_completed(write.id, full()).unwrap(), FlushProgress::None);
        assert_eq!(flush.queued_bytes(), 1);
        flush.retry();
        let (write, retried) = flush.poll().unwrap();
        assert_eq!(retried, first);
        done(&mut flush, write);
        let (sync, _) = flush.poll().unwrap();
        assert!(flush.on_completed(sync.id, full()).is_err());
    }

    #[test]
    fn write_error_is_fatal() {
        let mut flush = WriteQueue::default();
        flush.write(1, 0, Bytes::from_static(b"a"), None);
        let (token, _) = flush.poll().unwrap();
        let error = DiskError::new("write history", &std::io::Error::other("EIO"));
        assert!(flush.on_completed(token.id, Err(error)).is_err());
    }
}
