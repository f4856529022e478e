//! The outputs of the state machine that the caller has not polled yet: writes, messages, confirmed reads and
//! snapshot requests.
//!
//! At most one [`Append`] is *open* at a time. Everything that must be written is added to it until the
//! caller polls it. Its position is assigned when it is opened, so a reply can be *held* until that position
//! is durable even before the caller has seen the write.
//!
//! This corresponds to the asynchronous storage mode of etcd's Raft library, but without `Ready` and
//! `Advance`: the state machine never waits for the caller to finish a batch.

use std::collections::VecDeque;
use std::mem::discriminant;

use crate::message::Message;
use crate::read_index::ReadState;
use crate::types::{ConfState, Entry, HardState, LogIndex, LogPosition, MemberId, SnapshotMeta};

/// The number of held messages from which a new one replaces the previous one of its kind to the same member.
///
/// A member whose WAL waits would otherwise collect replies without limit, and send them all at once. Raft tolerates
/// the loss of any message, and acknowledgements are cumulative.
const HELD_COUNT_MAX: usize = 1024;

/// One write to the WAL. The caller reports it only when all of its parts are durable.
///
/// A crash may leave only the first parts, so `snapshot` and `truncate_from` are written first, and then `hard_state`. The
/// commit index does not apply to the entries that they discard. The other parts follow, because an entry must never be
/// durable without the term in which it was accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Append {
    /// The value to pass to [`Raft::persisted`](crate::Raft::persisted) once this write and all earlier ones
    /// are durable.
    pub position: LogPosition,
    /// The term, vote and commit index at the time this write was polled.
    pub hard_state: HardState,
    /// If set, a snapshot that the caller has received replaces the whole log.
    pub snapshot: Option<SnapshotMeta>,
    /// If set, previously written entries at this index and later must be discarded.
    pub truncate_from: Option<LogIndex>,
    /// The entries to append, with consecutive indexes.
    pub entries: Vec<Entry>,
    /// The new membership, if it has changed since the previous write.
    pub conf_state: Option<ConfState>,
}

/// The queues of outputs that the caller has not polled yet.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    open: Option<OpenWrite>,
    /// The position of the newest write, whether it is still open or already polled.
    tail: LogPosition,
    /// The position of the newest write that the caller has polled.
    taken: LogPosition,
    durable: LogPosition,
    urgent: VecDeque<Message>,
    bulk: VecDeque<Message>,
    /// Messages that wait for a write, sorted by its position. Messages with the same position stay in
    /// insertion order.
    held: VecDeque<(LogPosition, Message)>,
    reads: VecDeque<ReadState>,
    snapshot_requests: VecDeque<MemberId>,
}

/// The contents of the write that the caller has not polled yet.
#[derive(Debug, Default)]
struct OpenWrite {
    snapshot: Option<SnapshotMeta>,
    truncate_from: Option<LogIndex>,
    entries: Vec<Entry>,
    conf_state: Option<ConfState>,
}

impl Outbox {
    /// Opens a WAL write if none is open, and returns its position. That is enough to persist a new term or
    /// vote, because every write carries the hard state.
    pub(crate) fn open_write(&mut self) -> LogPosition {
        if self.open.is_none() {
            self.open = Some(OpenWrite::default());
            self.tail = self.tail.next();
        }
        self.tail
    }

    /// Returns the entries of the open write, opening one if necessary.
    pub(crate) fn entries(&mut self) -> &mut Vec<Entry> {
        &mut self.open_write_mut().entries
    }

    /// Discards the entries at `from` and later.
    ///
    /// If the open write keeps an entry before `from`, all discarded entries were in that write, and removing
    /// them is enough. Otherwise earlier writes may contain some of them, so the write also carries a
    /// truncation.
    pub(crate) fn truncate(&mut self, from: LogIndex) {
        let open = self.open_write_mut();
        let kept = open.entries.partition_point(|entry| entry.index < from);
        open.entries.truncate(kept);
        if kept == 0 {
            open.truncate_from = Some(open.truncate_from.map_or(from, |earlier| earlier.min(from)));
        }
    }

    /// Adds a snapshot to the open write. It supersedes the entries and the truncation already in that write.
    pub(crate) fn snapshot(&mut self, meta: SnapshotMeta) {
        let open = self.open_write_mut();
        open.truncate_from = None;
        open.entries.clear();
        open.conf_state = Some(meta.conf_state.clone());
        open.snapshot = Some(meta);
    }

    pub(crate) fn conf_state(&mut self, conf_state: ConfState) {
        self.open_write_mut().conf_state = Some(conf_state);
    }

    /// Returns the position of the newest write. When it is durable, so is every change made up to now.
    pub(crate) fn tail(&self) -> LogPosition {
        self.tail
    }

    pub(crate) fn durable(&self) -> LogPosition {
        self.durable
    }

    pub(crate) fn poll_append(&mut self, hard_state: HardState) -> Option<Append> {
        let OpenWrite { snapshot, truncate_from, entries, conf_state } = self.open.take()?;
        self.taken = self.tail;
        Some(Append { position: self.tail, hard_state, snapshot, truncate_from, entries, conf_state })
    }

    /// Records that all writes up to `position` are durable. Returns `false` if that was already known.
    pub(crate) fn persisted(&mut self, position: LogPosition) -> bool {
        assert!(
            position <= self.taken,
            "write {position} was reported durable, but the last polled write is {}",
            self.taken
        );
        let advanced = position > self.durable;
        self.durable = self.durable.max(position);
        advanced
    }

    pub(crate) fn send(&mut self, message: Message) {
        if message.payload.is_urgent() {
            self.urgent.push_back(message);
        } else {
            self.bulk.push_back(message);
        }
    }

    /// Holds `message` until the write at `position` is durable.
    pub(crate) fn hold(&mut self, position: LogPosition, message: Message) {
        let kind = |message: &Message| (message.to, discriminant(&message.payload));
        if self.held.len() >= HELD_COUNT_MAX
            && let Some(previous) = self.held.iter().rposition(|(_, held)| kind(held) == kind(&message))
        {
            self.held.remove(previous);
        }
        let at = self.held.partition_point(|(held, _)| *held <= position);
        self.held.insert(at, (position, message));
    }

    /// Removes and returns the next held message whose write is durable.
    pub(crate) fn pop_released(&mut self) -> Option<Message> {
        let (position, _) = self.held.front()?;
        if *position > self.durable {
            return None;
        }
        self.held.pop_front().map(|(_, message)| message)
    }

    /// Returns the next message to send. Urgent messages come first, and each class keeps its order.
    pub(crate) fn poll_message(&mut self) -> Option<Message> {
        self.urgent.pop_front().or_else(|| self.bulk.pop_front())
    }

    /// Returns whether [`Outbox::poll_message`] has a message.
    #[inline]
    pub(crate) fn has_messages(&self) -> bool {
        !self.urgent.is_empty() || !self.bulk.is_empty()
    }

    /// Returns whether a write, a confirmed read or a snapshot request has not been polled.
    #[inline]
    pub(crate) fn has_local_output(&self) -> bool {
        self.open.is_some() || !self.reads.is_empty() || !self.snapshot_requests.is_empty()
    }

    pub(crate) fn confirm_read(&mut self, read: ReadState) {
        self.reads.push_back(read);
    }

    pub(crate) fn poll_read(&mut self) -> Option<ReadState> {
        self.reads.pop_front()
    }

    pub(crate) fn request_snapshot(&mut self, to: MemberId) {
        self.snapshot_requests.push_back(to);
    }

    pub(crate) fn poll_snapshot_request(&mut self) -> Option<MemberId> {
        self.snapshot_requests.pop_front()
    }

    fn open_write_mut(&mut self) -> &mut OpenWrite {
        self.open_write();
        self.open.as_mut().expect("a write was just opened")
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::message::Payload;
    use crate::types::{EntryKind, Term};

    fn entry(index: u64) -> Entry {
        Entry { term: Term(1), index: LogIndex(index), kind: EntryKind::Normal, data: Bytes::new() }
    }

    fn message(to: u64) -> Message {
        Message { from: MemberId(1), to: MemberId(to), term: Term(1), payload: Payload::TimeoutNow }
    }

    #[test]
    fn changes_join_the_open_write_until_it_is_polled() {
        let mut outbox = Outbox::default();
        assert_eq!(outbox.poll_append(HardState::default()), None);
        assert_eq!(outbox.open_write(), LogPosition(1));
        outbox.entries().push(entry(1));
        assert_eq!(outbox.open_write(), LogPosition(1));
        outbox.entries().push(entry(2));
        let taken = outbox.poll_append(HardState::default()).unwrap();
        assert_eq!((taken.position, taken.entries.len()), (LogPosition(1), 2));
        assert_eq!(outbox.open_write(), LogPosition(2));
    }

    #[test]
    fn truncation_removes_unpolled_entries_from_the_open_write() {
        let mut outbox = Outbox::default();
        outbox.entries().extend([entry(5), entry(6), entry(7)]);
        outbox.truncate(LogIndex(6));
        outbox.entries().push(entry(6));
        outbox.truncate(LogIndex(7));
        let taken = outbox.poll_append(HardState::default()).unwrap();
        assert_eq!((taken.truncate_from, taken.entries), (None, vec![entry(5), entry(6)]));
        outbox.entries().push(entry(7));
        for from in [7, 5, 6] {
            outbox.truncate(LogIndex(from));
            outbox.entries().push(entry(from));
        }
        let taken = outbox.poll_append(HardState::default()).unwrap();
        assert_eq!((taken.truncate_from, taken.entries), (Some(LogIndex(5)), vec![entry(5), entry(6)]));
    }

    #[test]
    fn held_messages_are_released_in_order_of_position_and_then_of_insertion() {
        let mut outbox = Outbox::default();
        for _ in 0..2 {
            outbox.open_write();
            outbox.poll_append(HardState::default());
        }
        outbox.hold(LogPosition(2), message(2));
        outbox.hold(LogPosition(1), message(3));
        outbox.hold(LogPosition(1), message(4));
        assert_eq!(outbox.pop_released(), None);
        outbox.persisted(LogPosition(1));
        assert_eq!(outbox.pop_released(), Some(message(3)));
        assert_eq!(outbox.pop_released(), Some(message(4)));
        assert_eq!(outbox.pop_released(), None);
        outbox.persisted(LogPosition(2));
        assert_eq!(outbox.pop_released(), Some(message(2)));
    }

    #[test]
    #[should_panic(expected = "write 1 was reported durable, but the last polled write is 0")]
    fn reporting_an_unpolled_write_as_durable_panics() {
        let mut outbox = Outbox::default();
        outbox.open_write();
        outbox.persisted(LogPosition(1));
    }
}
