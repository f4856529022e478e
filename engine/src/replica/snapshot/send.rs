//! The leader's side of a Raft snapshot transfer.
//!
//! The sender does not copy the store. It records the published state in a header, holds back reclaim at the
//! header's watermark, and reads the records from the history while it sends them. A [`SendWindow`] decides
//! how much it may send, and when it must go back to the last acknowledged record.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft::{LogIndex, MemberId, Raft, SnapshotMeta, Term};
use storage::sched::{BYTES_PER_UNIT, Scheduler, Task};
use storage::seeded;
use storage::wal::EntryId;

use super::repair::WITHOUT_LEADER;
use super::transfers::{Direction, EndedTransfer, EndedTransfers, TransferMeter, TransferProgress};
use super::window::{SendWindow, TransferTimes};
use crate::checkpoint_meta::IndexedConfState;
use crate::mvcc::CacheMiss;
use crate::mvcc::history::record::ALIGN;
use crate::mvcc::index::table::Table;
use crate::replica::cache_miss::CacheLoader;
use crate::replica::message::{Outbox, SnapshotBody, SpaceShortage};
use crate::replica::{Config, Fatal, WritableStore};
use crate::snapshot::transfer::chunk::METADATA_TABLES;
use crate::snapshot::transfer::{SnapshotChunk, SnapshotHeader};
use crate::types::{Revision, Seq};

/// A small grant shrinks a chunk to no less than this many bytes, because each chunk costs the receiver a write.
const SLICE_BYTES_MIN: usize = 32 << 10;

/// Maximum number of records to examine for one chunk. After a compaction most may be obsolete, and those add
/// no bytes.
const CHUNK_RECORDS_MAX: usize = 4096;

/// How long the leader keeps the log entries after a delivered snapshot. The recipient must first build an
/// index, which takes several minutes for a hundred million records.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(1800);

/// How long the leader waits before it offers another snapshot to a member that had no space for the last
/// one.
const NO_SPACE_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of concurrent transfers.
const TRANSFERS_MAX: usize = 2;

/// The snapshot transfers from this member to its followers.
#[derive(Debug, Default)]
pub(crate) struct SnapshotSender {
    local_id: MemberId,
    times: TransferTimes,
    /// The followers that need a snapshot and whose transfer has not begun.
    requested: Vec<MemberId>,
    /// The members of `requested` that asked for the snapshot themselves, to replace a damaged store.
    damaged: BTreeSet<MemberId>,
    /// The members of `damaged` whose request this member has accepted because there is no leader.
    without_leader: BTreeSet<MemberId>,
    transfers: BTreeMap<MemberId, OutgoingTransfer>,
    /// The members that had no space for their last snapshot, and when they may be offered the next one.
    postponed: BTreeMap<MemberId, Instant>,
    /// Whether this member's store has been repaired and not yet verified.
    is_store_unverified: bool,
    last_transfer_id: u64,
    /// The snapshots that were delivered and may still be being installed.
    delivered: Vec<DeliveredSnapshot>,
    ended: EndedTransfers,
}

#[derive(Clone, Copy, Debug)]
struct DeliveredSnapshot {
    to: MemberId,
    at: Instant,
    /// The last entry that the snapshot includes.
    index: LogIndex,
}

/// A transfer to one follower. Positions are sequence numbers of records, and zero stands for the header.
#[derive(Debug)]
struct OutgoingTransfer {
    id: u64,
    /// Raft's snapshot message, which accompanies every chunk.
    raft_message: raft::Message,
    header: Box<SnapshotHeader>,
    /// The last record at the header's reclaim watermark, once it has been looked up.
    last_seq_at_watermark: Option<Seq>,
    /// Everything before this position has been acknowledged.
    acked: Seq,
    /// The position at which the next chunk starts.
    next: Seq,
    window: SendWindow,
    meter: TransferMeter,
    /// Whether the next chunk waits for a load after a cache miss.
    blocked: bool,
}

impl SnapshotSender {
    /// Creates an idle sender. Transfer IDs count up from `nonce`, which must be far from the IDs of every
    /// other process run.
    pub(crate) fn new(config: &Config, nonce: u64) -> SnapshotSender {
        SnapshotSender {
            local_id: config.member,
            times: TransferTimes::new(config),
            last_transfer_id: nonce,
            ..SnapshotSender::default()
        }
    }

    /// Checks the limits and the window of each transfer.
    pub(crate) fn check_invariants(&self) {
        assert!(self.transfers.len() <= TRANSFERS_MAX, "{} transfers run", self.transfers.len());
        for OutgoingTransfer { id, acked, next, window, .. } in self.transfers.values() {
            assert!(*id <= self.last_transfer_id, "transfer ID {id} would be used twice");
            assert!(acked <= next, "transfer {id} continues at {next}, before the acknowledged {acked}");
            window.check_invariants(*acked, *next);
        }
    }

    /// Returns the oldest revision that a transfer in progress needs. Reclaim must not pass it.
    pub(crate) fn oldest_revision(&self) -> Option<Revision> {
        self.transfers.values().map(|transfer| transfer.header.watermark).min()
    }

    /// Returns the index after which the Raft log must be kept for the followers that are receiving or
    /// installing a snapshot, and the follower that needs it. `matched` gives a follower's match index.
    pub(crate) fn retain_log_after(
        &mut self,
        now: Instant,
        matched: impl Fn(MemberId) -> Option<LogIndex>,
    ) -> Option<(LogIndex, MemberId)> {
        self.delivered.retain(|snapshot| {
            now < snapshot.at + INSTALL_TIMEOUT
                && matched(snapshot.to).is_some_and(|matched| matched < snapshot.index)
        });
        let in_progress =
            self.transfers.iter().map(|(to, transfer)| (LogIndex(transfer.header.applied.index), *to));
        in_progress.chain(self.delivered.iter().map(|snapshot| (snapshot.index, snapshot.to))).min()
    }

    /// Returns the progress of each transfer.
    pub(crate) fn progress(&self, now: Instant) -> impl Iterator<Item = TransferProgress> {
        self.transfers.values().map(move |transfer| transfer.meter.progress(now))
    }

    /// Returns the next transfer that has ended.
    pub(crate) fn poll_ended(&mut self) -> Option<EndedTransfer> {
        self.ended.pop()
    }

    /// Lets the transfers continue after a load has completed.
    pub(crate) fn on_loaded(&mut self) {
        self.transfers.values_mut().for_each(|transfer| transfer.blocked = false);
    }

    /// Records whether this member's store has been repaired and not yet verified. Such a store must not
    /// replace an intact one, so it is sent only to members that have asked for it. They verify it
    /// themselves.
    pub(crate) fn set_store_unverified(&mut self, is_unverified: bool) {
        self.is_store_unverified = is_unverified;
    }

    /// Returns whether `peer` cannot catch up until this member's store has been verified.
    pub(crate) fn is_withheld_from(&self, peer: MemberId) -> bool {
        self.is_store_unverified && self.requested.contains(&peer) && !self.damaged.contains(&peer)
    }

    /// Takes from Raft the followers that need a snapshot.
    pub(crate) fn collect_requests(&mut self, raft: &mut Raft) {
        self.requested.extend(std::iter::from_fn(|| raft.poll_snapshot_request()));
    }

    /// Handles the request of a follower whose store is damaged, unless it is already being served. Raft
    /// keeps replicating to such a follower during the transfer.
    pub(crate) fn on_request(&mut self, from: MemberId) {
        if !self.transfers.contains_key(&from) && !self.requested.contains(&from) {
            self.requested.push(from);
            self.damaged.insert(from);
        }
    }

    /// Works like [`SnapshotSender::on_request`] on a member that has no leader. The transfer does not depend on
    /// this member's role or term.
    pub(crate) fn on_request_without_leader(&mut self, from: MemberId) {
        self.on_request(from);
        if self.damaged.contains(&from) {
            self.without_leader.insert(from);
        }
    }

    /// Begins the requested transfers, as far as the limit allows.
    ///
    /// The store must be fully published up to the entry `published`, and that must include the configuration
    /// change at `conf_index`.
    pub(crate) fn begin_transfers(
        &mut self,
        now: Instant,
        (published, conf_index): (EntryId, u64),
        raft: &mut Raft,
        store: &mut WritableStore,
        loader: &mut CacheLoader,
        outbox: &mut Outbox,
    ) -> Result<(), Fatal> {
        assert!(
            conf_index <= published.index,
            "the configuration at {conf_index} is newer than {published:?}"
        );
        assert_eq!(store.published_revision(), store.applied_revision(), "a revision is unpublished");
        self.postponed.retain(|_, until| now < *until);
        for to in std::mem::take(&mut self.requested) {
            let is_busy = self.transfers.len() >= TRANSFERS_MAX && !self.transfers.contains_key(&to);
            let is_withheld = self.is_store_unverified && !self.damaged.contains(&to);
            if is_busy || is_withheld || self.postponed.contains_key(&to) {
                self.requested.push(to);
                continue;
            }
            let conf = IndexedConfState { conf_state: raft.conf_state().clone(), index: conf_index };
            match build_header(store, published, conf) {
                Ok(header) => self.begin(now, to, (header, live_history_bytes(store)), raft, outbox),
                Err(miss) => {
                    loader.request_load(store, &miss)?;
                    self.requested.push(to);
                }
            }
        }
        Ok(())
    }

    fn begin(
        &mut self,
        now: Instant,
        to: MemberId,
        (header, size_bytes): (SnapshotHeader, u64),
        raft: &mut Raft,
        outbox: &mut Outbox,
    ) {
        let meta = SnapshotMeta {
            index: LogIndex(header.applied.index),
            term: Term(header.applied.term),
            conf_state: header.members.conf_state.clone(),
        };
        let (is_damaged, is_without_leader) = (self.damaged.remove(&to), self.without_leader.remove(&to));
        let raft_message = if raft.begin_snapshot(to, meta.clone()) {
            // Raft has just queued its snapshot message, which must travel with the chunks, not on its own.
            loop {
                let message = raft.poll_message().expect("Raft has queued a snapshot message");
                if message.to == to && matches!(message.payload, raft::Payload::Snapshot { .. }) {
                    break message;
                }
                outbox.send_displaced(message);
            }
        } else if let Some(from) = raft.leader().filter(|_| is_damaged && raft.is_leader()) {
            raft::Message { from, to, term: raft.term(), payload: raft::Payload::Snapshot { meta } }
        } else if is_without_leader {
            let payload = raft::Payload::Snapshot { meta };
            raft::Message { from: self.local_id, to, term: WITHOUT_LEADER, payload }
        } else {
            return self.abort(to, raft);
        };
        self.end(to, Err(None));
        self.last_transfer_id += 1;
        let transfer =
            OutgoingTransfer::new(now, self.last_transfer_id, raft_message, (header, size_bytes), self.times);
        self.transfers.insert(to, transfer);
    }

    /// Removes the transfer to `to`, if there is one, and records its outcome.
    fn end(&mut self, to: MemberId, outcome: Result<(), Option<SpaceShortage>>) {
        if let Some(transfer) = self.transfers.remove(&to) {
            self.ended.push(transfer.meter.end(outcome));
        }
    }

    fn abort(&mut self, to: MemberId, raft: &mut Raft) {
        self.end(to, Err(None));
        raft.snapshot_status(to, None);
    }

    /// Sends one chunk per transfer if the scheduler has a grant for them. Aborts the transfers that
    /// have timed out, and those that this member began as the leader if it no longer is.
    pub(crate) fn send_chunks(
        &mut self,
        now: Instant,
        scheduler: &mut Scheduler,
        raft: &mut Raft,
        store: &mut WritableStore,
        loader: &mut CacheLoader,
        outbox: &mut Outbox,
    ) -> Result<(), Fatal> {
        let (mut failed, mut misses) = (Vec::new(), Vec::new());
        let granted_bytes = scheduler.grant(Task::RaftSnapshot).0 as usize * BYTES_PER_UNIT;
        for (&to, transfer) in &mut self.transfers {
            let is_deposed = !raft.is_leader() && transfer.raft_message.term != WITHOUT_LEADER;
            if is_deposed || transfer.window.has_timed_out(now) {
                failed.push(to);
                continue;
            }
            if transfer.window.poll_probe(now) {
                let meta = transfer.raft_message.clone();
                outbox.send_snapshot(to, transfer.id, SnapshotBody::Probe { meta });
                seeded!(ResendChunksAfterSilence, transfer.on_repeated_ack(now));
            }
            if granted_bytes == 0 || !transfer.can_send() {
                continue;
            }
            match transfer.read_chunk(store, granted_bytes) {
                Ok(chunk) => {
                    assert_eq!(chunk.start(), transfer.next, "transfer {} skips records", transfer.id);
                    let bytes = chunk.encode();
                    transfer.next = chunk.end();
                    transfer.window.on_sent(now, chunk.end(), bytes.len());
                    scheduler.charge_bytes(Task::RaftSnapshot, bytes.len());
                    transfer.send(bytes, store, outbox);
                }
                Err(miss) => {
                    transfer.blocked = true;
                    misses.push(miss);
                }
            }
        }
        for miss in misses {
            if !loader.request_load(store, &miss)?.is_loading() {
                self.on_loaded();
            }
        }
        for to in failed {
            self.abort(to, raft);
        }
        scheduler.set_backlog(Task::RaftSnapshot, self.transfers.values().any(OutgoingTransfer::can_send));
        Ok(())
    }

    /// Returns the transfer to `to`, unless it has ended or another one has replaced it.
    fn transfer_mut(&mut self, to: MemberId, transfer_id: u64) -> Option<&mut OutgoingTransfer> {
        self.transfers.get_mut(&to).filter(|transfer| transfer.id == transfer_id)
    }

    /// Handles the report of `peer` that large messages from this member are arriving.
    pub(crate) fn on_peer_receiving(&mut self, now: Instant, peer: MemberId) {
        self.transfers.values_mut().for_each(|transfer| transfer.meter.on_partial_message(now, peer));
    }

    /// Records that messages to `peer` may have been lost.
    pub(crate) fn on_unreachable(&mut self, peer: MemberId) {
        if let Some(transfer) = self.transfers.get_mut(&peer) {
            transfer.window.on_unreachable();
        }
    }

    /// Handles a follower's report that it has every chunk, and is making them durable.
    pub(crate) fn on_syncing(&mut self, now: Instant, from: MemberId, transfer_id: u64) {
        if let Some(transfer) = self.transfer_mut(from, transfer_id) {
            transfer.window.on_response(now);
        }
    }

    /// Handles a follower's report that it has no data of the transfer.
    pub(crate) fn on_unknown_transfer(
        &mut self,
        now: Instant,
        from: MemberId,
        transfer_id: u64,
        raft: &mut Raft,
    ) {
        let Some(transfer) = self.transfer_mut(from, transfer_id) else { return };
        if transfer.acked == Seq(0) {
            // The header may have been lost.
            transfer.on_repeated_ack(now);
        } else {
            // The follower has lost its data, perhaps because its disk is full. Restarting the same snapshot
            // would hold back reclaim for as long as that lasts, so abort and let Raft request a newer one.
            self.abort(from, raft);
        }
    }

    /// Handles a follower's report that it already has everything in the snapshot, which completes the
    /// transfer. If the snapshot is not a leader's, the report means that the recipient cannot use it.
    pub(crate) fn on_obsolete(&mut self, now: Instant, from: MemberId, transfer_id: u64, raft: &mut Raft) {
        if let Some(transfer) = self.transfer_mut(from, transfer_id) {
            if transfer.raft_message.term == WITHOUT_LEADER {
                return self.abort(from, raft);
            }
            let end = Seq(transfer.header.last_seq.0 + 1);
            self.on_ack(now, from, transfer_id, end, raft);
        }
    }

    /// Handles a follower's report that the snapshot does not fit on its disk.
    pub(crate) fn on_refused(
        &mut self,
        now: Instant,
        from: MemberId,
        transfer_id: u64,
        shortage: SpaceShortage,
        raft: &mut Raft,
    ) {
        if self.transfer_mut(from, transfer_id).is_some() {
            self.end(from, Err(Some(shortage)));
            raft.snapshot_status(from, None);
            seeded!(ResendOversizedSnapshot, return);
            self.postponed.insert(from, now + NO_SPACE_RETRY_INTERVAL);
        }
    }

    /// Handles a follower's acknowledgement of everything before the position `next`.
    pub(crate) fn on_ack(
        &mut self,
        now: Instant,
        from: MemberId,
        transfer_id: u64,
        next: Seq,
        raft: &mut Raft,
    ) {
        let Some(transfer) = self.transfer_mut(from, transfer_id) else { return };
        match next.cmp(&transfer.acked) {
            // A delayed acknowledgement may have claimed more than the follower now has. Its later
            // acknowledgements are then lower and do not reset the timer, so the stuck transfer times out.
            Ordering::Less => {}
            Ordering::Equal => transfer.on_repeated_ack(now),
            Ordering::Greater => {
                transfer.acked = next;
                transfer.next = transfer.next.max(next);
                let bytes = transfer.window.on_progress(now, next);
                transfer.meter.on_progress(now, bytes);
            }
        }
        if next > transfer.header.last_seq {
            let index = LogIndex(transfer.header.applied.index);
            self.end(from, Ok(()));
            self.delivered.push(DeliveredSnapshot { to: from, at: now, index });
            raft.snapshot_status(from, Some(index));
        }
    }
}

impl OutgoingTransfer {
    fn new(
        now: Instant,
        id: u64,
        raft_message: raft::Message,
        (header, size_bytes): (SnapshotHeader, u64),
        times: TransferTimes,
    ) -> OutgoingTransfer {
        OutgoingTransfer {
            id,
            meter: TransferMeter::new(now, (Direction::Send, raft_message.to), size_bytes, times),
            raft_message,
            header: Box::new(header),
            last_seq_at_watermark: None,
            acked: Seq(0),
            next: Seq(0),
            window: SendWindow::new(now, times),
            blocked: false,
        }
    }

    fn can_send(&self) -> bool {
        !self.blocked && self.window.is_open() && self.next <= self.header.last_seq
    }

    /// Sends the encoded chunk `bytes`.
    fn send(&self, bytes: Bytes, store: &WritableStore, outbox: &mut Outbox) {
        let (meta, size_bytes) = (self.raft_message.clone(), estimate_size(store));
        outbox.send_snapshot(meta.to, self.id, SnapshotBody::Chunk { meta, size_bytes, bytes });
    }

    /// Handles an acknowledgement of the same position as before, and goes back there if it shows a loss.
    fn on_repeated_ack(&mut self, now: Instant) {
        // A follower that does not even have the header is not taking part in the transfer.
        if self.acked > Seq(0) {
            self.window.on_response(now);
        }
        if self.window.on_repeated_ack(now, self.acked) {
            self.next = self.acked;
        }
    }

    /// Builds the chunk that starts at `self.next`, from the records that are live at the header's watermark.
    ///
    /// A cache miss is an error only at the first record. A later miss ends the chunk, and recurs for the
    /// next chunk.
    fn read_chunk(
        &mut self,
        store: &WritableStore,
        granted_bytes: usize,
    ) -> Result<SnapshotChunk, CacheMiss> {
        if self.next == Seq(0) {
            return Ok(SnapshotChunk::Header(self.header.clone()));
        }
        let (history, watermark) = (store.history().records(), self.header.watermark);
        let last_seq_at_watermark = match self.last_seq_at_watermark {
            Some(seq) => seq,
            None => *self.last_seq_at_watermark.insert(history.last_seq_at(watermark)?),
        };
        let (start, last) = (self.next, self.header.last_seq);
        assert!(start <= last, "a chunk starts at {start}, after the last record, {last}");
        let full_bytes = self.window.chunk_bytes().min(granted_bytes.max(SLICE_BYTES_MIN));
        let (mut bytes, mut end, mut examined) = (Vec::with_capacity(full_bytes + full_bytes / 8), start, 0);
        // Copies one run of adjacent records, and returns whether to continue with the next run.
        let mut copy_run = || -> Result<bool, CacheMiss> {
            let run = history.run(end)?;
            let run = run.unwrap_or_else(|| {
                panic!("the history ends before record {end}, but the snapshot extends to record {last}")
            });
            let run_end = run.end_seq;
            for record in run.through(last) {
                let record = record?;
                if bytes.len() >= full_bytes || examined == CHUNK_RECORDS_MAX {
                    return Ok(false);
                }
                examined += 1;
                if store.is_record_needed(&record, watermark, last_seq_at_watermark)? {
                    bytes.extend_from_slice(record.bytes());
                    bytes.resize(bytes.len().next_multiple_of(ALIGN), 0);
                }
                end = Seq(record.seq().0 + 1);
            }
            end = run_end.min(Seq(last.0 + 1));
            Ok(end <= last)
        };
        let outcome = loop {
            match copy_run() {
                Ok(true) => {}
                outcome => break outcome,
            }
        };
        match outcome {
            Err(miss) if end == start => Err(miss),
            _ => Ok(SnapshotChunk::Records { start, end, bytes: bytes.into() }),
        }
    }
}

/// Returns the disk space that a copy of the store needs without its obsolete records, in bytes.
fn estimate_size(store: &WritableStore) -> u64 {
    let index_bytes = store.pages().live_bytes();
    index_bytes + live_history_bytes(store)
}

/// Returns the size of the history without its obsolete records, which is about what a transfer sends.
fn live_history_bytes(store: &WritableStore) -> u64 {
    store.history().size() - store.history().obsolete_bytes()
}

/// Builds the header for a snapshot of the published version, which includes the entries up to `applied`.
fn build_header(
    store: &WritableStore,
    mut applied: EntryId,
    conf: IndexedConfState,
) -> Result<SnapshotHeader, CacheMiss> {
    let view = store.view();
    let mut rows = Vec::new();
    for table in METADATA_TABLES {
        seeded!(SnapshotWithoutLeases && table == Table::Lease, continue);
        seeded!(SnapshotWithoutUsers && table == Table::Auth, continue);
        let mut cursor = view.index.rows(table, &[]);
        while let Some((key, value)) = cursor.next()? {
            rows.push((table, key.to_vec(), value.to_vec()));
        }
    }
    seeded!(SnapshotIndexTooHigh, applied.index += 1);
    Ok(SnapshotHeader {
        applied,
        state: store.published_state(),
        watermark: store.reclaim_state().watermark(),
        last_seq: view.now()?.last,
        members: conf,
        rows,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{Clock, config, leader, snapshot_header, snapshot_message};

    const FOLLOWER: MemberId = MemberId(2);

    /// Returns a sender whose transfer 7 holds eight records and the entries up to 1.
    fn sender(now: Instant) -> SnapshotSender {
        let (message, times) = (snapshot_message(MemberId(1), FOLLOWER, 1), TransferTimes::new(&config()));
        let transfer = OutgoingTransfer::new(now, 7, message, (snapshot_header(1), 1000), times);
        SnapshotSender { transfers: [(FOLLOWER, transfer)].into(), ..SnapshotSender::default() }
    }

    #[test]
    fn log_is_retained_until_the_follower_has_installed_the_snapshot() {
        let now = Clock::new().at(0);
        let mut sender = sender(now);
        sender.on_ack(now, FOLLOWER, 6, Seq(9), &mut leader());
        assert_eq!(
            sender.oldest_revision(),
            Some(Revision(3)),
            "the acknowledgement is for another transfer"
        );
        sender.on_ack(now, FOLLOWER, 7, Seq(9), &mut leader());
        assert_eq!(sender.oldest_revision(), None);
        assert_eq!(sender.retain_log_after(now, |_| Some(LogIndex(0))), Some((LogIndex(1), MemberId(2))));
        assert_eq!(sender.retain_log_after(now, |_| Some(LogIndex(1))), None);
    }

    #[test]
    fn chunks_are_sent_again_only_if_the_response_to_a_probe_shows_a_loss() {
        for (response, next) in [(Some(Seq(4)), Seq(4)), (Some(Seq(6)), Seq(9)), (None, Seq(9))] {
            let clock = Clock::new();
            let mut sender = sender(clock.at(0));
            sender.on_ack(clock.at(0), FOLLOWER, 7, Seq(4), &mut leader());
            let transfer = sender.transfers.get_mut(&FOLLOWER).unwrap();
            transfer.next = Seq(9);
            [6, 9].into_iter().for_each(|end| transfer.window.on_sent(clock.at(0), Seq(end), 100));
            assert!(transfer.window.poll_probe(clock.at(500)));
            match response {
                Some(acked) => sender.on_ack(clock.at(600), FOLLOWER, 7, acked, &mut leader()),
                None => sender.on_syncing(clock.at(600), FOLLOWER, 7),
            }
            assert_eq!(sender.transfers[&FOLLOWER].next, next, "after the response {response:?}");
        }
    }

    #[test]
    fn transfer_is_aborted_when_the_follower_loses_acknowledged_chunks() {
        let now = Clock::new().at(0);
        let mut sender = sender(now);
        let can_send = |sender: &SnapshotSender| sender.transfers.values().any(OutgoingTransfer::can_send);
        sender.on_unknown_transfer(now, FOLLOWER, 7, &mut leader());
        assert!(can_send(&sender), "the follower has not acknowledged anything yet");
        sender.on_ack(now, FOLLOWER, 7, Seq(4), &mut leader());
        assert!(can_send(&sender));
        sender.on_unknown_transfer(now, FOLLOWER, 7, &mut leader());
        assert!(!can_send(&sender));
        assert!(!sender.poll_ended().unwrap().is_success);
    }

    #[test]
    fn transfer_succeeds_when_the_follower_does_not_need_it() {
        let now = Clock::new().at(0);
        let mut sender = sender(now);
        sender.on_obsolete(now, FOLLOWER, 7, &mut leader());
        assert!(sender.poll_ended().unwrap().is_success);
    }
}
