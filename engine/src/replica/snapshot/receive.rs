//! The follower's side of a Raft snapshot transfer.
//!
//! Incoming chunks are written to a *spool*: a set of new files next to the current state. When the spool is
//! complete and durable, the snapshot is installed in four steps:
//!
//! 1. Raft accepts the snapshot and appends a mark to the WAL. From here on the receiver is *installing*, and
//!    WAL writes from the mark on are not reported to Raft as persisted.
//! 2. The mark becomes durable.
//! 3. A commit record is written to the spool.
//! 4. The driver reopens the data directory, which builds the new index from the spool.
//!
//! A crash before step 3 leaves the old state in effect. After step 3, opening the directory finishes the
//! installation.
//!
//! A quarantined member keeps its log if that contains the snapshot's last entry. In step 1, Raft then logs
//! only the snapshot's configuration, and that write takes the place of the mark.

use std::time::{Duration, Instant};

use bytes::Bytes;
use raft::{LogPosition, Raft, Term};
use storage::deletion::{self, Evidence};
use storage::disk::{FileName, Op, Outcome, Owner, Token};
use storage::pager::PagerError;
use storage::seeded;

use super::repair::WITHOUT_LEADER;
use super::transfers::{Direction, EndedTransfer, EndedTransfers, TransferMeter, TransferProgress};
use super::window::TransferTimes;
use crate::mvcc::history::History;
use crate::replica::message::{Outbox, SnapshotBody, SpaceShortage};
use crate::replica::{Config, Fatal};
use crate::snapshot::transfer::SnapshotChunk;
use crate::snapshot::transfer::spool::{Spool, Stage};
use crate::types::{MemberId, Seq};

/// How long snapshots are refused after the first one has filled the disk, unless space is freed. This leaves
/// the remaining space to the WAL. The time doubles with each further failure.
const DISK_FULL_PAUSE_MIN: Duration = Duration::from_secs(5);

/// The longest time for which snapshots are refused after one has filled the disk.
const DISK_FULL_PAUSE_MAX: Duration = Duration::from_secs(320);

/// How long a refusal describes the disk. A leader offers its snapshot again much sooner, if it is still needed.
const REFUSAL_TTL: Duration = Duration::from_secs(30);

/// The time after a snapshot has filled the disk although it seemed to fit.
#[derive(Clone, Copy, Debug)]
struct Pause {
    duration: Duration,
    until: Instant,
    /// The free space that was not enough, in bytes.
    free_bytes: u64,
}

/// The snapshot that this member is receiving, if any.
#[derive(Debug, Default)]
pub(crate) struct SnapshotReceiver {
    local_id: MemberId,
    times: TransferTimes,
    spool: Option<Spool>,
    /// The files of abandoned spools. They are deleted before the next spool writes anything, since it reuses
    /// their names. The spool file goes last, because it shows that the history files belong to a transfer.
    files_to_delete: Vec<FileName>,
    /// The disk operation in flight. There is at most one.
    in_flight: Option<Operation>,
    last_token_id: u64,
    /// The free space on the disk in bytes, if the driver has reported it.
    free_bytes: Option<u64>,
    /// The needed and the free space when the current transfer began.
    space: Option<SpaceShortage>,
    pause: Option<Pause>,
    /// When the latest transfer was refused for lack of space, if it was.
    refused_at: Option<Instant>,
    /// The WAL position of the snapshot mark, once Raft has accepted the snapshot.
    mark: Option<LogPosition>,
    /// Whether the commit of the accepted snapshot has found the disk full, and waits for a retry.
    needs_space: bool,
    /// The progress of the transfer, until Raft has accepted the snapshot.
    receiving: Option<TransferMeter>,
    ended: EndedTransfers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    /// An operation of the current spool.
    Spool,
    /// A deletion, or the last operation of a spool that has been abandoned since.
    Cleanup,
}

/// A snapshot that has been received completely and can be offered to Raft.
#[derive(Debug)]
pub(crate) struct CompleteSnapshot {
    /// The leader's Raft message that announces the snapshot.
    pub message: raft::Message,
    /// The index of the newest configuration change in the snapshot.
    pub conf_index: u64,
}

impl SnapshotReceiver {
    pub(crate) fn new(config: &Config) -> SnapshotReceiver {
        SnapshotReceiver {
            local_id: config.member,
            times: TransferTimes::new(config),
            ..SnapshotReceiver::default()
        }
    }

    /// Checks that every state which needs a spool has one.
    pub(crate) fn check_invariants(&self) {
        let SnapshotReceiver { mark, receiving, in_flight, .. } = self;
        let has_spool = self.spool.is_some();
        assert!(has_spool || mark.is_none(), "the snapshot with the mark {mark:?} has no spool");
        assert!(has_spool || receiving.is_none(), "the transfer {receiving:?} has no spool");
        assert!(
            has_spool || *in_flight != Some(Operation::Spool),
            "{in_flight:?} is in flight without a spool"
        );
    }

    /// Returns whether Raft has accepted a snapshot that the store does not contain yet.
    pub(crate) fn is_installing(&self) -> bool {
        self.mark.is_some()
    }

    /// Returns the progress of the transfer, if there is one.
    pub(crate) fn progress(&self, now: Instant) -> Option<TransferProgress> {
        self.receiving.map(|meter| meter.progress(now))
    }

    /// Records that a part of a large message from `peer` has arrived.
    pub(crate) fn on_partial_message(&mut self, now: Instant, peer: MemberId) {
        self.receiving.iter_mut().for_each(|meter| meter.on_partial_message(now, peer));
    }

    /// Returns the next transfer that has ended.
    pub(crate) fn poll_ended(&mut self) -> Option<EndedTransfer> {
        self.ended.pop()
    }

    /// Returns whether the spool's commit record is durable, so that the data directory can be reopened.
    pub(crate) fn is_committed(&self) -> bool {
        self.spool.as_ref().is_some_and(|spool| spool.stage() == Stage::Committed)
    }

    /// Records that Raft has accepted the snapshot, and that the WAL marks it at `position`.
    pub(crate) fn on_wal_mark(&mut self, position: LogPosition) {
        assert!(
            self.spool.is_some() && self.mark.is_none(),
            "Raft logged a snapshot mark at {position}, but no received snapshot is waiting for one"
        );
        self.mark = Some(position);
    }

    /// Returns the position to report to Raft as persisted when the WAL is durable up to `durable`. The mark
    /// and everything after it count only once the snapshot is installed.
    pub(crate) fn limit_persisted(&self, durable: LogPosition) -> LogPosition {
        self.mark.map_or(durable, |mark| durable.min(LogPosition(mark.0 - 1)))
    }

    /// Returns whether a chunk or probe that `from` sent together with `raft_message` should be processed.
    pub(crate) fn accepts(&self, from: MemberId, raft_message: &raft::Message) -> bool {
        raft_message.from == from && raft_message.to == self.local_id && !self.is_installing()
    }

    /// Returns whether the current transfer is the one with `transfer_id` from the member `from`.
    pub(crate) fn is_receiving(&self, from: MemberId, transfer_id: u64) -> bool {
        self.spool.as_ref().is_some_and(|spool| spool.transfer_id == transfer_id && spool.meta.from == from)
    }

    /// Records the free space on the disk, in bytes. `None` means that it is unknown or unlimited.
    pub(crate) fn set_free_bytes(&mut self, free_bytes: Option<u64>) {
        self.free_bytes = free_bytes;
    }

    /// Returns whether the leader's snapshot does not fit on the disk.
    pub(crate) fn is_refusing(&self, now: Instant) -> bool {
        self.refused_at.is_some_and(|at| now < at + REFUSAL_TTL)
    }

    /// Returns whether a snapshot of `size_bytes` bytes is worth receiving.
    fn has_space(&self, now: Instant, size_bytes: u64) -> bool {
        let free_bytes = self.free_bytes.unwrap_or(u64::MAX);
        // The WAL's files come and go, so only a large gain is a reason to try again early.
        let has_gained = |pause: Pause| free_bytes.saturating_sub(pause.free_bytes) > size_bytes / 2;
        size_bytes <= free_bytes && self.pause.is_none_or(|pause| now >= pause.until || has_gained(pause))
    }

    /// Abandons the current transfer, and tells its sender that the snapshot does not fit.
    fn refuse(&mut self, now: Instant, (from, transfer_id): (MemberId, u64), outbox: &mut Outbox) {
        self.refused_at = Some(now);
        let shortage = self.space.expect("the space was recorded when the transfer began");
        outbox.send_snapshot(from, transfer_id, SnapshotBody::Refused(shortage));
        self.end(Err(Some(shortage)));
        self.abandon();
    }

    /// Handles a chunk that [`SnapshotReceiver::accepts`] has allowed. The header of a new transfer replaces
    /// any current transfer.
    pub(crate) fn on_chunk(
        &mut self,
        now: Instant,
        (transfer_id, raft_message, size_bytes): (u64, raft::Message, u64),
        bytes: &Bytes,
        raft: &mut Raft,
        history: &History,
        outbox: &mut Outbox,
    ) {
        assert_eq!(self.mark, None, "a chunk of transfer {transfer_id} is handled during an installation");
        let Some(snapshot_term) = check_relevance(transfer_id, &raft_message, raft, outbox) else { return };
        let from = raft_message.from;
        let Some(chunk) = SnapshotChunk::decode(bytes) else { return };
        if matches!(&chunk, SnapshotChunk::Header(header) if header.applied.term != snapshot_term.0) {
            // Raft validates only the term in its own message, but the header's term is the one installed.
            return;
        }
        let spool = match &mut self.spool {
            Some(spool) if spool.transfer_id == transfer_id && spool.meta.from == from => spool,
            _ if chunk.start() != Seq(0) => {
                return outbox.send_snapshot(from, transfer_id, SnapshotBody::UnknownTransfer);
            }
            // The leader's snapshot is newer, and the two transfers would keep replacing each other.
            _ if raft_message.term == WITHOUT_LEADER && raft.has_active_leader() => {
                return outbox.send_snapshot(from, transfer_id, SnapshotBody::Obsolete);
            }
            _ => {
                self.abandon();
                self.receiving =
                    Some(TransferMeter::new(now, (Direction::Receive, from), size_bytes, self.times));
                let free_bytes = self.free_bytes.unwrap_or(u64::MAX);
                self.space = Some(SpaceShortage { needed_bytes: size_bytes, free_bytes });
                if !self.has_space(now, size_bytes) {
                    return self.refuse(now, (from, transfer_id), outbox);
                }
                self.refused_at = None;
                self.spool.insert(Spool::new(raft_message, transfer_id, history.begin_import()))
            }
        };
        let expected = spool.next();
        if let Some(next) = spool.receive(&chunk) {
            outbox.send_snapshot(from, transfer_id, SnapshotBody::Ack(next));
        }
        if let Some(meter) = self.receiving.as_mut().filter(|_| spool.next() > expected) {
            meter.on_progress(now, bytes.len());
        }
    }

    /// Responds to a probe that [`SnapshotReceiver::accepts`] has allowed.
    pub(crate) fn on_probe(
        &self,
        transfer_id: u64,
        raft_message: &raft::Message,
        raft: &mut Raft,
        outbox: &mut Outbox,
    ) {
        if check_relevance(transfer_id, raft_message, raft, outbox).is_none() {
            return;
        }
        let from = raft_message.from;
        let spool =
            self.spool.as_ref().filter(|spool| spool.transfer_id == transfer_id && spool.meta.from == from);
        let response = match spool {
            None => Some(SnapshotBody::UnknownTransfer),
            // The sender would take a repeated acknowledgement for the loss of the last chunk.
            Some(spool) if spool.is_complete() => Some(SnapshotBody::Syncing),
            Some(spool) => spool.repeat_acknowledgement().map(SnapshotBody::Ack),
        };
        if let Some(response) = response {
            outbox.send_snapshot(from, transfer_id, response);
        }
    }

    /// Moves the spool through the installation steps, or abandons it if it has become useless.
    ///
    /// Returns the snapshot when it is ready for Raft. The caller must then pass it to Raft, log Raft's
    /// appends, and call [`SnapshotReceiver::on_offered_to_raft`].
    pub(crate) fn poll_complete(
        &mut self,
        raft: &Raft,
        durable: LogPosition,
        conf_index: u64,
    ) -> Option<CompleteSnapshot> {
        let spool = self.spool.as_mut()?;
        if spool.stage() != Stage::Received {
            let raft::Payload::Snapshot { meta } = &spool.meta.payload else {
                unreachable!("a spool is created only from a snapshot message")
            };
            if spool.stage() == Stage::Receiving && raft.is_snapshot_obsolete(meta.index) {
                // Another leader has brought this member up to date from its log.
                self.abandon();
            }
            return None;
        }
        if let Some(mark) = self.mark {
            let mut is_mark_durable = durable >= mark;
            seeded!(CommitSnapshotBeforeMark, is_mark_durable = true);
            if is_mark_durable {
                spool.commit();
            }
            return None;
        }
        if spool.meta.term == WITHOUT_LEADER {
            // Raft keeps its configuration, so the snapshot may be older than that.
            return Some(CompleteSnapshot { message: spool.meta.clone(), conf_index });
        }
        let header = spool.header.as_ref().expect("a complete spool has a header");
        // Imported members record their configuration at different indexes, so the snapshot's own index of
        // the configuration may be the lower one although no change lies between the two.
        let snapshot_conf_index = header.members.index.max(conf_index);
        if header.applied.index < conf_index {
            // A member must never return to an older configuration. The leader will send a newer snapshot.
            self.abandon();
            return None;
        }
        Some(CompleteSnapshot { message: spool.meta.clone(), conf_index: snapshot_conf_index })
    }

    /// Acknowledges the last chunk if Raft has accepted the snapshot, and otherwise abandons it. Returns
    /// whether it was accepted.
    pub(crate) fn on_offered_to_raft(&mut self, outbox: &mut Outbox) -> bool {
        if !self.is_installing() {
            // The snapshot is from an earlier term, or the log already contains its entries.
            self.abandon();
            return false;
        }
        // With an earlier acknowledgement, the leader would send the following entries before Raft knew of
        // the snapshot, and Raft would reject them.
        let spool = self.spool.as_ref().expect("a snapshot that is being installed has a spool");
        outbox.send_snapshot(spool.meta.from, spool.transfer_id, SnapshotBody::Ack(spool.next()));
        self.end(Ok(()));
        true
    }

    /// Returns whether the commit of the accepted snapshot waits for disk space.
    pub(crate) fn needs_space(&self) -> bool {
        self.needs_space
    }

    /// Allows another attempt at the commit that waits for disk space.
    pub(crate) fn retry_space(&mut self) {
        self.needs_space = false;
    }

    /// Returns the next disk operation, unless one is in flight.
    pub(crate) fn poll_disk(&mut self) -> Option<(Token, Op)> {
        if self.in_flight.is_some() || self.needs_space {
            return None;
        }
        let (operation, op) = match self.files_to_delete.pop() {
            Some(file) => (Operation::Cleanup, deletion::remove(file, Evidence::UnfinishedCopy)),
            None => (Operation::Spool, self.spool.as_ref()?.pending_op()?.clone()),
        };
        self.in_flight = Some(operation);
        self.last_token_id += 1;
        Some((Token { owner: Owner::Incoming, id: self.last_token_id }, op))
    }

    /// Handles the completion of the disk operation in flight. A full disk ends the transfer. Once Raft has accepted the
    /// snapshot, a write waits for space instead, and a failed sync is fatal.
    pub(crate) fn on_disk(
        &mut self,
        now: Instant,
        outcome: Outcome,
        outbox: &mut Outbox,
    ) -> Result<(), Fatal> {
        let is_write = matches!(self.spool.as_ref().and_then(Spool::pending_op), Some(Op::Write { .. }));
        match (self.in_flight.take().expect("a disk operation was in flight"), outcome) {
            (Operation::Spool, Ok(_)) => {
                let spool =
                    self.spool.as_mut().expect("the operation of an abandoned spool counts as cleanup");
                if let Some(next) = spool.on_done() {
                    outbox.send_snapshot(spool.meta.from, spool.transfer_id, SnapshotBody::Ack(next));
                }
            }
            (Operation::Spool, Err(error)) if error.is_full() && !self.is_installing() => {
                let spool = self.spool.as_ref().expect("the operation belongs to the current spool");
                let transfer = (spool.meta.from, spool.transfer_id);
                let doubled = self.pause.map(|pause| DISK_FULL_PAUSE_MAX.min(2 * pause.duration));
                let duration = doubled.unwrap_or(DISK_FULL_PAUSE_MIN);
                let free_bytes = self.space.map_or(0, |space| space.free_bytes);
                self.pause = Some(Pause { duration, until: now + duration, free_bytes });
                self.refuse(now, transfer, outbox);
            }
            (Operation::Spool, Err(error)) if error.is_full() && is_write => self.needs_space = true,
            (Operation::Cleanup, Ok(_)) => {}
            // The abandoned spool never created this file, or its last write found the disk full.
            (Operation::Cleanup, Err(error)) if error.is_missing() || error.is_full() => {}
            (_, Err(error)) => return Err(Fatal::Index(PagerError::Disk(error))),
        }
        Ok(())
    }

    /// Records the outcome of the transfer in progress, if there is one.
    fn end(&mut self, outcome: Result<(), Option<SpaceShortage>>) {
        if let Some(meter) = self.receiving.take() {
            self.ended.push(meter.end(outcome));
        }
    }

    /// Discards the current spool, if there is one, and schedules the deletion of its files.
    fn abandon(&mut self) {
        assert_eq!(self.mark, None, "a snapshot that Raft has accepted cannot be abandoned");
        self.end(Err(None));
        self.files_to_delete.extend(self.spool.take().iter().flat_map(Spool::files));
        self.in_flight = self.in_flight.and(Some(Operation::Cleanup));
    }
}

/// Returns the term of the last entry of the snapshot that `raft_message` announces, if this member can use
/// that snapshot. Otherwise it responds to the sender, and returns `None`.
fn check_relevance(
    transfer_id: u64,
    raft_message: &raft::Message,
    raft: &mut Raft,
    outbox: &mut Outbox,
) -> Option<Term> {
    let raft::Payload::Snapshot { meta } = &raft_message.payload else { return None };
    if raft_message.term == WITHOUT_LEADER {
        if !raft.can_use_peer_snapshot(meta) {
            outbox.send_snapshot(raft_message.from, transfer_id, SnapshotBody::Obsolete);
            return None;
        }
        return Some(meta.term);
    }
    if raft_message.term < raft.term() {
        // The sender is no longer the leader. Raft responds to that itself.
        let _ = raft.step(raft_message.clone());
        return None;
    }
    if raft.is_snapshot_obsolete(meta.index) {
        // This member already has everything in the snapshot. An earlier acknowledgement may have been lost.
        let _ = raft.step(raft_message.clone());
        outbox.send_snapshot(raft_message.from, transfer_id, SnapshotBody::Obsolete);
        return None;
    }
    Some(meta.term)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::message::Message;
    use crate::replica::tests::fixtures::{
        Clock, config, disk_full, follower, snapshot_header, snapshot_message, take_messages,
    };

    /// Offers the header of a snapshot of 1000 bytes, and returns whether the receiver has begun to store it.
    fn offer(receiver: &mut SnapshotReceiver, now: Instant, outbox: &mut Outbox) -> bool {
        let (mut raft, mut message) = (follower(), snapshot_message(MemberId(2), MemberId(1), 100));
        message.term = raft.term();
        let mut header = snapshot_header(100);
        if let raft::Payload::Snapshot { meta } = &message.payload {
            header.applied.term = meta.term.0;
        }
        let (bytes, history) =
            (SnapshotChunk::Header(Box::new(header)).encode(), History::new(<_>::default()));
        receiver.on_chunk(now, (7, message, 1000), &bytes, &mut raft, &history, outbox);
        receiver.progress(now).is_some()
    }

    #[test]
    fn snapshot_that_does_not_fit_is_refused_before_anything_is_written() {
        let (now, mut receiver, mut outbox) =
            (Clock::new().at(0), SnapshotReceiver::new(&config()), Outbox::new(MemberId(1)));
        assert!(
            !receiver.accepts(MemberId(3), &snapshot_message(MemberId(2), MemberId(1), 100)),
            "the Raft message names another sender"
        );
        receiver.set_free_bytes(Some(999));
        assert!(!offer(&mut receiver, now, &mut outbox) && receiver.poll_disk().is_none());
        let shortage = SpaceShortage { needed_bytes: 1000, free_bytes: 999 };
        let refusal = Message::Snapshot {
            from: MemberId(1),
            to: MemberId(2),
            transfer_id: 7,
            body: SnapshotBody::Refused(shortage),
        };
        assert_eq!(take_messages(&mut outbox), [refusal]);
        assert_eq!(receiver.poll_ended().unwrap().shortage, Some(shortage));
        assert!(receiver.is_refusing(now) && !receiver.is_refusing(now + REFUSAL_TTL));
        receiver.set_free_bytes(Some(1000));
        assert!(offer(&mut receiver, now, &mut outbox) && !receiver.is_refusing(now));
    }

    #[test]
    fn response_to_a_probe_tells_the_state_of_the_transfer() {
        let now = Clock::new().at(0);
        let mut receiver = SnapshotReceiver::new(&config());
        let mut outbox = Outbox::new(MemberId(1));
        let probe = |receiver: &SnapshotReceiver, transfer_id, index| {
            let mut raft = follower();
            let mut outbox = Outbox::new(MemberId(1));
            let message =
                raft::Message { term: raft.term(), ..snapshot_message(MemberId(2), MemberId(1), index) };
            receiver.on_probe(transfer_id, &message, &mut raft, &mut outbox);
            take_messages(&mut outbox).pop().map(|message| match message {
                Message::Snapshot { body, .. } => body,
                other => panic!("expected a snapshot message, not {other:?}"),
            })
        };
        assert_eq!(probe(&receiver, 7, 100), Some(SnapshotBody::UnknownTransfer));
        assert!(offer(&mut receiver, now, &mut outbox));
        assert_eq!(probe(&receiver, 7, 100), None, "the header is being written");
        let spool = receiver.spool.as_mut().unwrap();
        while spool.pending_op().is_some() {
            spool.on_done();
        }
        assert_eq!(probe(&receiver, 7, 100), Some(SnapshotBody::Ack(Seq(1))));
        assert_eq!(probe(&receiver, 8, 100), Some(SnapshotBody::UnknownTransfer));
        assert_eq!(probe(&receiver, 7, 0), Some(SnapshotBody::Obsolete));
        let last = SnapshotChunk::Records { start: Seq(1), end: Seq(9), bytes: Bytes::new() };
        receiver.spool.as_mut().unwrap().receive(&last);
        assert_eq!(probe(&receiver, 7, 100), Some(SnapshotBody::Syncing));
    }

    #[test]
    fn pause_after_a_full_disk_doubles_and_ends_when_space_is_freed() {
        let (clock, mut receiver, mut outbox) =
            (Clock::new(), SnapshotReceiver::new(&config()), Outbox::new(MemberId(1)));
        receiver.set_free_bytes(Some(1100));
        for (start, pause) in [(0, 5_000), (5_000, 10_000), (15_000, 20_000)] {
            assert!(offer(&mut receiver, clock.at(start), &mut outbox));
            while receiver.poll_disk().is_some() {
                receiver.on_disk(clock.at(start), disk_full(), &mut outbox).unwrap();
            }
            assert!(!offer(&mut receiver, clock.at(start + pause - 1), &mut outbox));
        }
        receiver.set_free_bytes(Some(2000));
        assert!(offer(&mut receiver, clock.at(15_001), &mut outbox));
    }

    #[test]
    fn abandoned_transfer_is_reported_once_as_failed() {
        let started_at = Clock::new().at(0);
        let mut receiver = SnapshotReceiver::new(&config());
        assert!(offer(&mut receiver, started_at, &mut Outbox::new(MemberId(1))));
        let TransferProgress { bytes, is_stalled, .. } = receiver.progress(started_at).unwrap();
        assert!(bytes > 0 && !is_stalled);
        assert!(receiver.progress(started_at + Duration::from_secs(5)).unwrap().is_stalled);
        receiver.abandon();
        receiver.abandon();
        let failed = EndedTransfer {
            direction: Direction::Receive,
            peer: MemberId(2),
            started_at,
            bytes,
            is_success: false,
            shortage: None,
        };
        assert_eq!((receiver.poll_ended(), receiver.poll_ended()), (Some(failed), None));
        assert_eq!(receiver.progress(started_at), None);
    }

    #[test]
    fn wal_positions_from_the_snapshot_mark_on_are_not_reported_as_persisted() {
        let receiver = SnapshotReceiver { mark: Some(LogPosition(10)), ..SnapshotReceiver::new(&config()) };
        assert_eq!([8, 10, 12].map(|durable| receiver.limit_persisted(LogPosition(durable)).0), [8, 9, 9]);
    }
}
