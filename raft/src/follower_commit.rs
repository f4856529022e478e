//! Lets a follower commit entries without waiting for the leader's commit index.
//!
//! With two or three voters, the leader and one follower are a majority. An entry of the current term is
//! therefore committed as soon as both store it, and the follower can know that one round trip before the
//! leader could tell it. The leader only has to *announce* how much of its own log is durable:
//!
//! ```text
//!   follower  --Propose-->  leader
//!             <--Append---          both write the entry
//!             <--DurableIndex--     the leader's write has completed
//!   commits and responds
//! ```
//!
//! The leader announces only up to the last entry that a follower has forwarded, because no other client
//! waits at a follower. An announcement is not repeated: if it is lost, the leader's commit index follows.
//!
//! The leader's commit index no longer covers every acknowledged write, so each read index also covers all
//! announcements of the term. Reads then wait until the entry is committed, so the leader announces only an entry
//! that a follower is about to store. `docs/internals/raft.md` has the safety argument, and `raft/model` checks it.

use crate::message::Payload;
use crate::raft::Raft;
use crate::seeded;
use crate::types::{LogIndex, MemberId};

/// The most bytes that may be on their way to a follower, up to and including an entry that is announced. With more,
/// the transfer rather than the round trip determines the latency, so there is little to gain.
const ANNOUNCED_BACKLOG_BYTES_MAX: u64 = 128 << 10;

/// The announcements of the current term. The state is cleared whenever the term or the role changes.
#[derive(Debug, Default)]
pub(crate) struct Announcements {
    /// On the leader, the last entry that a follower has forwarded.
    forwarded: LogIndex,
    /// On the leader, the highest index that it has announced.
    sent: LogIndex,
    /// On a follower, the highest index that the leader has announced.
    received: LogIndex,
}

impl Announcements {
    pub(crate) fn clear(&mut self) {
        seeded!(KeepAnnouncement, {
            *self = Self { received: self.received, ..Self::default() };
            return;
        });
        *self = Self::default();
    }
}

impl Raft {
    /// Returns the read index for reads that the leader confirms now. No member has committed a later entry
    /// in this term. The entry itself may be uncommitted, and can be lost in a leader change.
    pub(crate) fn current_read_index(&self) -> LogIndex {
        seeded!(ReadBelowAnnouncement, return self.log.commit());
        self.log.commit().max(self.announcements.sent)
    }

    /// Returns whether the leader and `follower` together are a majority of the voters.
    pub(crate) fn is_majority_with_leader(&self, follower: MemberId) -> bool {
        let is_voter = |id| self.conf.is_voter(id);
        self.conf.voters.len() <= 3 && is_voter(follower) && self.leader.is_some_and(is_voter)
    }

    /// Returns whether this member leads, and forms a majority with `follower`. A request that the follower has
    /// sent to its leader then proves that no later term had a leader when it was sent, as a read round would.
    pub fn is_confirmed_by(&self, follower: MemberId) -> bool {
        self.has_committed_in_term()
            && self.is_majority_with_leader(follower)
            && self.peers.get(&follower).is_some_and(|progress| progress.counts_for_quorum)
    }

    /// On the leader, records that the entries up to `last` include some that a follower has forwarded.
    pub(crate) fn on_forwarded(&mut self, last: LogIndex) {
        self.announcements.forwarded = last;
        seeded!(AnnounceUnwritten, self.announce(last));
    }

    /// On the leader, announces the forwarded entries that have become durable and are not committed yet.
    pub(crate) fn announce_durable(&mut self) {
        self.announce(self.log.stable().min(self.announcements.forwarded));
    }

    /// Announces `index` to every voter, not only to the one that forwarded it: the read indexes cover it
    /// from now on, so the reads on the other follower would wait for the leader's commit index.
    fn announce(&mut self, index: LogIndex) {
        if index <= self.log.commit().max(self.announcements.sent) || !self.is_about_to_commit(index) {
            return;
        }
        for at in 0..self.conf.voters.len() {
            let to = self.conf.voters[at];
            if to != self.config.id && self.is_majority_with_leader(to) {
                self.announcements.sent = index;
                self.send(to, Payload::DurableIndex { index });
            }
        }
    }

    /// Returns whether a voter is about to store the entry at `index`.
    fn is_about_to_commit(&self, index: LogIndex) -> bool {
        seeded!(AnnounceToLaggingFollowers, return true);
        self.peers.iter().any(|(id, progress)| {
            self.conf.is_voter(*id)
                && progress.is_about_to_store(index, ANNOUNCED_BACKLOG_BYTES_MAX, self.config.election_ticks)
        })
    }

    /// On a follower, records an announcement of the current term. It may arrive before its entries.
    pub(crate) fn handle_durable_index(&mut self, from: MemberId, index: LogIndex) {
        if self.leader == Some(from) {
            self.announcements.received = self.announcements.received.max(index);
            self.commit_announced();
        }
    }

    /// On a follower, commits the entries that are durable both here and on the leader.
    ///
    /// The last of them must be of the current term. That proves that the two logs match up to it, and it is
    /// the condition under which a leader may count replicas (thesis §3.6.2).
    pub(crate) fn commit_announced(&mut self) {
        let index = self.announcements.received.min(self.log.stable());
        if index > self.log.commit() && self.log.matches(index, self.term) && self.may_commit_as_follower() {
            self.commit_to(index);
        }
    }

    /// Returns whether this member's own copy counts, and whether it knows which voters are a majority. An
    /// unapplied membership change may already be in effect on the other members.
    fn may_commit_as_follower(&self) -> bool {
        self.is_majority_with_leader(self.config.id)
            && self.recovering.is_none()
            && !self.has_lost_state()
            && !self.log.is_installing()
            && !self.log.may_have_unapplied_conf_change()
    }
}
