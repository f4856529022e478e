//! Linearizable reads that do not write to the log (ReadIndex, thesis §6.4).
//!
//! Reads are confirmed in numbered batches called *read rounds*:
//!
//! 1. A new read joins the open round.
//! 2. The leader closes the round and records its read index, which covers every entry that any member may
//!    have committed. From then on, every `Append` and `Heartbeat` carries that round number or a later one.
//!    Under write load this needs no extra messages; an idle leader sends one heartbeat to each voter.
//! 3. Each follower echoes the number that it received. When a majority of the voters has echoed `r`, this
//!    member was still the leader after round `r` was closed, so every round up to `r` is confirmed.
//!
//! Rounds overlap: the leader does not wait for one to be confirmed before it closes the next, so a read
//! waits for one round trip and not for the rest of the previous one as well.
//!
//! A follower numbers its own rounds and sends the leader one `ReadIndex` request for each. The request shows
//! that the follower was in the leader's term after its reads began, just as an echo would. If the two members
//! are a majority, the leader therefore responds at once. Otherwise the request joins the open round. A
//! request never confirms another member's reads, because it may have been sent before they began.
//!
//! A round number is never reused, not even for a retry; such reuse caused the stale read in etcd #20418. An
//! echo counts only in the leader's current term, and never from a learner or a recovering member. No round
//! is confirmed before the leader has committed an entry in its term, because its commit index may be stale
//! until then (etcd #7331).

use std::collections::{BTreeMap, VecDeque};

use crate::message::Payload;
use crate::quorum;
use crate::raft::{Raft, Role};
use crate::seeded;
use crate::types::{LogIndex, MemberId, NUMBER_MAX, ReadRound};

/// The confirmation of a read round. Every read in `round` *or an earlier round* may be served once `index`
/// has been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadState {
    /// The newest round that is confirmed.
    pub round: ReadRound,
    /// The index that must be applied before the reads are served. It may be above the commit index. The
    /// caller must then start the reads again if the term or the leader changes, because the log of the next
    /// leader may never reach it.
    pub index: LogIndex,
}

/// The reason why a linearizable read cannot be started now. The caller can retry later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader is known.
    #[error("no leader is known")]
    NoLeader,
    /// This member has lost acknowledged data and has not caught up yet.
    #[error("this member is recovering from data loss")]
    Recovering,
}

/// The open read round, and the closed rounds that are waiting for a quorum.
#[derive(Debug, Default)]
pub(crate) struct ReadRounds {
    /// The number from which this process run counts its rounds.
    first: ReadRound,
    /// The newest closed round. The open round has the next number.
    closed: ReadRound,
    open: Readers,
    pending: VecDeque<PendingRound>,
}

/// The members that are waiting for a round to be confirmed.
#[derive(Debug, Default)]
struct Readers {
    /// Whether this member has reads of its own in the round.
    local: bool,
    /// The newest round that each follower has requested. Confirming it also confirms that follower's earlier
    /// rounds.
    remote: BTreeMap<MemberId, ReadRound>,
}

/// A closed round that a majority has not echoed yet.
#[derive(Debug)]
struct PendingRound {
    round: ReadRound,
    /// The leader's read index when the round was closed.
    index: LogIndex,
    readers: Readers,
}

impl ReadRounds {
    /// Creates the state for the process run that `nonce` identifies.
    pub(crate) fn new(nonce: u64) -> Self {
        // Numbering never starts at zero, because an echo of zero indicates a recovering member.
        let first = ReadRound(nonce % NUMBER_MAX + 1);
        Self { first, closed: first, ..Self::default() }
    }

    /// Adds a local read to the open round, and returns the number of that round.
    fn join(&mut self) -> ReadRound {
        self.open.local = true;
        seeded!(JoinClosedRound, return self.closed);
        self.closed.next()
    }

    fn has_readers(&self) -> bool {
        self.open.local || !self.open.remote.is_empty()
    }

    /// Closes the open round at read index `index`, unless it has no readers or [`PENDING_MAX`] rounds are
    /// already waiting.
    fn close(&mut self, index: LogIndex) {
        if !self.has_readers() || self.pending.len() == PENDING_MAX {
            return;
        }
        self.closed = self.closed.next();
        self.pending.push_back(PendingRound {
            round: self.closed,
            index,
            readers: std::mem::take(&mut self.open),
        });
    }

    /// Discards the closed rounds and the followers' requests when this member stops being leader. The
    /// readers retry with the next leader.
    pub(crate) fn drop_all(&mut self) {
        self.pending.clear();
        self.open.remote.clear();
    }

    pub(crate) fn closed(&self) -> ReadRound {
        self.closed
    }
}

impl Raft {
    /// Starts a linearizable read and returns its round. [`poll_read`](Self::poll_read) later reports the
    /// index that must be applied before the read is served.
    ///
    /// One call is enough for all reads that are waiting at that moment. The confirmation may never arrive,
    /// because messages can be lost and a leader change discards unconfirmed rounds. The caller retries after
    /// a timeout of its own, and receives a new round.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError::Recovering`] if this member is recovering from data loss, and
    /// [`ReadError::NoLeader`] if no leader is known.
    pub fn read_index(&mut self) -> Result<ReadRound, ReadError> {
        if self.recovering.is_some() {
            return Err(ReadError::Recovering);
        }
        if self.leader.is_none() {
            return Err(ReadError::NoLeader);
        }
        let round = self.reads.join();
        if self.is_leader() && self.conf.voters == [self.config.id] {
            self.close_round();
            self.confirm_reads();
        }
        Ok(round)
    }

    /// On the leader, responds to the `ReadIndex` request of follower `from`, or adds it to the open round.
    pub(crate) fn handle_read_index(&mut self, from: MemberId, round: ReadRound) {
        let mut is_majority = self.is_majority_with_leader(from);
        seeded!(ConfirmReadByMinority, is_majority = true);
        let has_committed_in_term = self.has_committed_in_term();
        let Some(progress) = self.peers.get_mut(&from) else { return };
        if is_majority && progress.counts_for_quorum && has_committed_in_term {
            seeded!(RequestConfirmsSharedRound, {
                progress.round_acked = self.reads.closed;
                self.confirm_reads();
            });
            self.send(from, Payload::ReadIndexReply { round, index: self.current_read_index() });
            return;
        }
        let newest = self.reads.open.remote.entry(from).or_default();
        *newest = round.max(*newest);
        self.advance_reads();
    }

    /// On a follower, handles the leader's confirmation of `round`. A round that this process run has not
    /// requested is ignored.
    pub(crate) fn handle_read_index_reply(&mut self, round: ReadRound, index: LogIndex) {
        let is_requested = self.reads.first < round && round <= self.reads.closed;
        if is_requested && self.check_read_index(round, index) {
            self.outbox.confirm_read(ReadState { round, index });
        }
    }

    /// Queues the messages that waiting reads need: heartbeats on the leader, or a `ReadIndex` request on a
    /// follower. It runs whenever the caller polls for messages, so reads that arrive before then share a
    /// round.
    pub(crate) fn flush_reads(&mut self) {
        if self.role == Role::Leader {
            if self.reads.has_readers() {
                self.close_round();
            }
            self.broadcast_round();
        } else if let Some(leader) = self.leader
            && self.reads.open.local
            && self.recovering.is_none()
        {
            self.reads.open.local = false;
            self.reads.closed = self.reads.closed.next();
            self.send(leader, Payload::ReadIndex { round: self.reads.closed });
        }
    }

    /// Returns whether [`flush_reads`](Self::flush_reads) would close the open round.
    #[inline]
    pub(crate) fn can_flush_reads(&self) -> bool {
        if self.role == Role::Leader {
            self.reads.has_readers() && self.reads.pending.len() < PENDING_MAX && self.has_committed_in_term()
        } else {
            self.reads.open.local && self.leader.is_some() && self.recovering.is_none()
        }
    }

    /// Closes the open round, so that the next messages carry its number. It has no effect until the leader
    /// has committed an entry in its term.
    pub(crate) fn close_round(&mut self) {
        let mut has_committed_in_term = self.has_committed_in_term();
        seeded!(ReadBeforeCommitInTerm, has_committed_in_term = true);
        if has_committed_in_term {
            self.reads.close(self.current_read_index());
        }
    }

    /// Confirms the reads that can proceed after a follower's request, the first commit of the term, or a
    /// membership change. A single voter needs no echoes, so it closes the open round immediately.
    pub(crate) fn advance_reads(&mut self) {
        if self.conf.voters == [self.config.id] {
            self.close_round();
        }
        self.confirm_reads();
    }

    /// Confirms every round that a majority of the voters has echoed.
    pub(crate) fn confirm_reads(&mut self) {
        if self.reads.pending.is_empty() {
            return;
        }
        let own = self.reads.closed;
        let mut echoed = quorum::majority_value(&self.conf.voters, |id| {
            seeded!(ReadWithoutRound, return own);
            if id == self.config.id {
                own
            } else {
                self.peers.get(&id).map_or(ReadRound(0), |p| p.round_acked)
            }
        });
        seeded!(EchoConfirmsLaterRounds && self.reads.pending[0].round <= echoed, echoed = own);
        while self.reads.pending.front().is_some_and(|pending| pending.round <= echoed) {
            let PendingRound { round, index, readers } =
                self.reads.pending.pop_front().expect("the queue is not empty");
            if readers.local {
                self.outbox.confirm_read(ReadState { round, index });
            }
            for (reader, round) in readers.remote {
                self.send(reader, Payload::ReadIndexReply { round, index });
            }
        }
    }

    /// Sends a heartbeat to each voter that has not been sent the newest unconfirmed round yet.
    fn broadcast_round(&mut self) {
        let Some(newest) = self.reads.pending.back().map(|pending| pending.round) else { return };
        let behind = |(id, progress): (&MemberId, &crate::progress::Progress)| {
            (self.conf.is_voter(*id) && progress.round_sent < newest).then_some(*id)
        };
        let lagging: Vec<MemberId> = self.peers.iter().filter_map(behind).collect();
        for id in lagging {
            self.send_heartbeat(id);
        }
    }
}

/// The maximum number of closed, unconfirmed rounds. At this limit the open round stays open, and new reads
/// keep joining it.
const PENDING_MAX: usize = 256;
