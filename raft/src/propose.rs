//! Proposals: admission to the leader's log, and forwarding from followers.
//!
//! Two limits bound the leader's memory, however slow its followers, its disk or its state machine are:
//!
//! - The bytes of entries that are not yet both committed and durable on the leader. This is called the
//!   proposal quota.
//! - The number of entries that are committed but not yet applied.
//!
//! etcd enforces only the second limit (`server/etcdserver/v3_server.go`). Its Raft library offers the first
//! as an option, but ignores the leader's own disk, which can fall far behind the followers.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::confchange::{ConfChange, ConfChangeError};
use crate::log::entry_bytes;
use crate::message::Payload;
use crate::raft::Raft;
use crate::seeded;
use crate::types::{EntryKind, LogIndex, MemberId, NUMBER_MAX, Term};

/// The log range that was assigned to a batch of proposals. The entries can still be lost in a leader change,
/// so a proposal has succeeded only when it is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proposed {
    /// The term of the new entries.
    pub term: Term,
    /// The index of the first new entry.
    pub first: LogIndex,
    /// The index of the last new entry. It is less than `first` if the batch was empty.
    pub last: LogIndex,
}

/// Identifies a message with forwarded proposals, so that [`Raft::forward_again`] can repeat it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForwardId {
    /// The member to which the message was sent.
    pub leader: MemberId,
    term: Term,
    number: u64,
}

/// The reason why a proposal was rejected. Nothing was appended to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This member is not the leader. If a leader is known, [`Raft::forward`] can send it the proposal.
    #[error("this member is not the leader; {}", describe_leader(*.leader))]
    NotLeader {
        /// The current leader, if it is known.
        leader: Option<MemberId>,
    },
    /// A leader transfer is in progress.
    #[error("a leader transfer is in progress")]
    Transferring,
    /// Too many entries are uncommitted or unapplied. etcd reports this as "too many requests".
    #[error("too many proposals are uncommitted or unapplied")]
    TooManyRequests,
    /// An earlier membership change may still be unapplied.
    #[error("an earlier membership change has not been applied yet")]
    ConfChangePending,
    /// The leader has not committed an entry in its term yet, so it must not change the membership.
    #[error("the leader has not committed an entry in its term yet")]
    LeaderNotReady,
    /// The membership change is not allowed in the current configuration.
    #[error(transparent)]
    InvalidConfChange(ConfChangeError),
}

fn describe_leader(leader: Option<MemberId>) -> String {
    leader.map_or_else(|| "no leader is known".to_owned(), |leader| format!("the leader is member {leader}"))
}

/// Sequence numbers for forwarded proposals. The network may duplicate a message, but a command must be
/// executed at most once.
///
/// Each process run counts up from a random number, so the high bits of a number identify a *series* of
/// messages from one run. The leader accepts a message only if its number is higher than every number
/// accepted from that member and series in the current term. [`Raft::step`] discards messages from earlier
/// terms. A message that arrives after a later one is dropped, which is equivalent to losing it in the
/// network.
#[derive(Debug)]
pub(crate) struct ForwardSequence {
    /// The number of the last message that this member forwarded.
    last_sent: u64,
    /// On the leader, the highest number accepted from each member and series in the current term.
    last_accepted: BTreeMap<(MemberId, u64), u64>,
}

impl ForwardSequence {
    /// Creates the state for the process run that `nonce` identifies.
    pub(crate) fn new(nonce: u64) -> Self {
        Self { last_sent: nonce % NUMBER_MAX, last_accepted: BTreeMap::new() }
    }

    /// Forgets the accepted numbers when this member becomes leader. That is safe because messages from
    /// earlier terms are discarded.
    pub(crate) fn begin_term(&mut self) {
        self.last_accepted.clear();
    }

    fn next(&mut self) -> u64 {
        self.last_sent += 1;
        self.last_sent
    }

    /// Records `number` as received from `from`, and returns whether it is the highest of its series.
    fn accept(&mut self, from: MemberId, number: u64) -> bool {
        let last_accepted = self.last_accepted.entry((from, number >> SERIES_LENGTH_LOG2)).or_default();
        let mut is_new = number > *last_accepted;
        seeded!(ProposeDuplicateForwards, is_new = true);
        *last_accepted = number.max(*last_accepted);
        is_new
    }
}

impl Raft {
    /// Appends `entries` to the leader's log as one batch, with one command per entry, and starts replicating
    /// them.
    ///
    /// The call stops consuming the iterator when
    /// [`Config::uncommitted_bytes_max`](crate::Config::uncommitted_bytes_max) is reached. Pass `&mut iter`
    /// to keep the remaining items. A successful call accepts at least one entry, regardless of its size. If
    /// the iterator is empty, the result has `last < first`.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NotLeader`] if this member is not the leader, [`ProposeError::Transferring`]
    /// during a leader transfer, and [`ProposeError::TooManyRequests`] if too many entries are uncommitted or
    /// unapplied.
    pub fn propose(&mut self, entries: impl IntoIterator<Item = Bytes>) -> Result<Proposed, ProposeError> {
        self.check_proposal()?;
        let first = self.log.last_index().next();
        let mut entries = entries.into_iter();
        while self.pending_bytes < self.config.uncommitted_bytes_max
            && let Some(data) = entries.next()
        {
            self.append_entry(EntryKind::Normal, data);
        }
        let last = self.log.last_index();
        if last >= first {
            self.after_append();
        }
        Ok(Proposed { term: self.term, first, last })
    }

    /// Returns whether a leader is known and this member is not transferring leadership. If not, the caller
    /// should queue its proposals instead of proposing or forwarding them.
    pub fn accepts_proposals(&self) -> bool {
        self.leader.is_some() && self.transfer.is_none()
    }

    /// Forwards proposals to the leader. The message may be lost or rejected, which the caller can detect
    /// only by a timeout.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NotLeader`] if no leader is known or this member is the leader itself, and
    /// [`ProposeError::TooManyRequests`] if this member has too many committed entries left to apply.
    pub fn forward(&mut self, kind: EntryKind, data: Vec<Bytes>) -> Result<(), ProposeError> {
        match self.leader {
            Some(leader) if !self.is_leader() => {
                if self.log.commit().since(self.log.applied()) > self.config.apply_gap_max {
                    return Err(ProposeError::TooManyRequests);
                }
                let number = self.forwards.next();
                self.send(leader, Payload::Propose { number, kind, data });
                Ok(())
            }
            leader => Err(ProposeError::NotLeader { leader }),
        }
    }

    /// Returns the identity of the message that the latest successful call of [`forward`](Self::forward) has sent.
    /// It is valid only directly after that call.
    pub fn last_forward(&self) -> Option<ForwardId> {
        Some(ForwardId { leader: self.leader?, term: self.term, number: self.forwards.last_sent })
    }

    /// Sends the message `id` again with the commands in `data`, which must be among its original ones. The leader
    /// accepts at most one of the copies, and none after a later message. Nothing is sent if the term has ended.
    pub fn forward_again(&mut self, id: ForwardId, data: Vec<Bytes>) {
        if id.term == self.term {
            self.send(id.leader, Payload::Propose { number: id.number, kind: EntryKind::Normal, data });
        }
    }

    /// Handles proposals that a follower has forwarded. Rejections are not reported, so the follower's
    /// requests time out.
    pub(crate) fn handle_propose(&mut self, from: MemberId, number: u64, kind: EntryKind, data: Vec<Bytes>) {
        if !self.is_leader() || !self.peers.contains_key(&from) || !self.forwards.accept(from, number) {
            return;
        }
        match kind {
            EntryKind::Normal => match &mut self.transfer {
                // Queue the proposals during a leader transfer. If the transfer fails, the term does not
                // change, so the follower would have no sign that they were dropped.
                Some(transfer) if transfer.forwarded.len() < FORWARDS_WAITING_MAX => {
                    transfer.forwarded.push(data)
                }
                _ => self.propose_forwarded(data),
            },
            EntryKind::ConfChange => {
                for change in data.iter().flat_map(ConfChange::decode) {
                    let _ = self.propose_conf_change(&change);
                }
            }
        }
    }

    /// Proposes a batch that a follower has forwarded. A rejection is not reported to the follower.
    pub(crate) fn propose_forwarded(&mut self, data: Vec<Bytes>) {
        if let Ok(proposed) = self.propose(data) {
            self.on_forwarded(proposed.last);
        }
    }

    /// Checks that this member can accept a proposal.
    pub(crate) fn check_proposal(&self) -> Result<(), ProposeError> {
        if !self.is_leader() {
            return Err(ProposeError::NotLeader { leader: self.leader });
        }
        if self.transfer.is_some() {
            return Err(ProposeError::Transferring);
        }
        let is_full = self.pending_bytes >= self.config.uncommitted_bytes_max;
        if is_full || self.log.commit().since(self.log.applied()) > self.config.apply_gap_max {
            return Err(ProposeError::TooManyRequests);
        }
        Ok(())
    }

    /// Appends an entry of the current term to the log and to the open write, and returns its index.
    pub(crate) fn append_entry(&mut self, kind: EntryKind, data: Bytes) -> LogIndex {
        let position = self.outbox.open_write();
        let entry = self.log.push(self.term, kind, data);
        let index = entry.index;
        self.pending_bytes += entry_bytes(entry);
        self.outbox.entries().push(entry.clone());
        self.log.written_at(position);
        index
    }

    /// Raises the commit index to `index` and updates the proposal quota. Returns whether the index advanced.
    pub(crate) fn commit_to(&mut self, index: LogIndex) -> bool {
        let advanced = self.log.commit_to(index);
        self.release_quota();
        advanced
    }

    /// Releases the proposal quota of the entries that are now both committed and durable on this member.
    pub(crate) fn release_quota(&mut self) {
        let releasable = self.log.commit().min(self.log.stable());
        if self.is_leader() && releasable > self.quota_released_index {
            let bytes: u64 =
                self.log.range(self.quota_released_index.next(), releasable).map(entry_bytes).sum();
            assert!(
                bytes <= self.pending_bytes,
                "cannot release {bytes} bytes of quota: {} are in use",
                self.pending_bytes
            );
            self.pending_bytes -= bytes;
            self.quota_released_index = releasable;
        }
    }
}

/// The maximum number of forwarded messages that the leader queues during a leader transfer. Each message
/// holds the proposals from one event-loop iteration of a follower.
const FORWARDS_WAITING_MAX: usize = 1024;

/// The number of low bits in a sequence number that count the messages of one series. A process run that
/// exhausts them continues with the next series.
const SERIES_LENGTH_LOG2: u32 = 32;
