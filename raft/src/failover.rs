//! Starts an election before the election timeout, when there is evidence that the leader has gone.
//!
//! An election restarts the time of every lease, so the evidence is [graded](Evidence). When it takes effect, the
//! member ends its leader stickiness. The remaining voters then campaign in order of ID, the first at once and the
//! others some ticks apart. They all get their evidence at the same moment, so random timeouts would split the vote.
//!
//! One member's evidence never overrides another's. A voter that still believes in the leader *holds* a pre-vote, and
//! answers it when its own stickiness ends. A false alarm on a minority is therefore harmless, because a pre-vote
//! changes no state (thesis §9.6). Without pre-votes, all evidence is ignored.
//!
//! Only a heartbeat refutes the evidence. Entries travel on a connection of their own, which may deliver its backlog
//! long after the leader has died.

use std::collections::{BTreeMap, BTreeSet};

use crate::raft::{Raft, Role};
use crate::seeded;
use crate::types::{LogIndex, MemberId, Term};

/// The number of election timeouts after a fast election in which [`Evidence::Stopped`] counts as weak. A proxy that
/// keeps stopping also refuses connections.
const FAST_ELECTION_TIMEOUTS: u32 = 3;

/// The number of ticks between the campaigns of two voters. One tick may follow another event at once.
const STAGGER_TICKS: u32 = 2;

/// A reason to believe that a member no longer leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// The connections to the leader have closed. This evidence is weak, because a proxy may have restarted. It
    /// takes effect after half an election timeout, unless the leader is heard again.
    Disconnected,
    /// The leader's address has refused a connection, or a new process has answered. This takes effect at once.
    Stopped,
    /// The leader has announced that it has stepped down. This takes effect at once.
    Resigned,
}

/// The evidence against the leader, and the timers that follow from it.
#[derive(Debug, Default)]
pub(crate) struct Failover {
    /// The term against whose leader there is evidence that no heartbeat has refuted.
    doubted_term: Option<Term>,
    /// The peers whose connections have closed. They have no place in the order of campaigns.
    disconnected: BTreeSet<MemberId>,
    /// The ticks until weak evidence takes effect.
    doubt_ticks: Option<u32>,
    /// Whether evidence has ended leader stickiness.
    pub has_given_up: bool,
    /// The ticks until this member campaigns because of evidence that has taken effect.
    campaign_ticks: Option<u32>,
    /// The ticks until [`Evidence::Stopped`] takes effect at once again.
    pause_ticks: u32,
    /// The ticks for which this member leaves the election to a candidate that it has supported.
    support_ticks: u32,
    held: BTreeMap<MemberId, HeldPreVote>,
    /// See [`Raft::set_stuck`].
    is_stuck: bool,
}

/// A pre-vote request that arrived during leader stickiness.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeldPreVote {
    pub term: Term,
    pub last_index: LogIndex,
    pub last_term: Term,
    pub age_ticks: u32,
}

impl Failover {
    /// Stops the timers and drops the held pre-votes, because the role or the term has changed.
    pub(crate) fn reset(&mut self) {
        let Failover { doubted_term, disconnected, pause_ticks, is_stuck, .. } = std::mem::take(self);
        *self = Failover { doubted_term, disconnected, pause_ticks, is_stuck, ..Failover::default() };
    }

    /// Forgets the evidence, because the leader has been heard. A new pre-vote stays, because it can overtake the
    /// leader's last messages.
    #[inline]
    pub(crate) fn on_leader_heard(&mut self) {
        self.doubt_ticks = None;
        self.has_given_up = false;
        self.campaign_ticks = None;
        self.doubted_term = None;
        if !self.held.is_empty() {
            self.held.retain(|_, request| request.age_ticks < STAGGER_TICKS);
        }
    }

    /// Returns whether there is evidence that the leader of `term` has gone.
    #[inline]
    pub(crate) fn doubts(&self, term: Term) -> bool {
        self.doubted_term == Some(term)
    }

    /// Returns whether this member leaves the election to another candidate for the moment.
    pub(crate) fn is_supporting(&self) -> bool {
        self.support_ticks > 0
    }
}

impl Raft {
    /// Reports that `peer` has connected, which ends [`Evidence::Disconnected`]. A member that has just restarted
    /// campaigns when all voters have connected.
    pub fn report_connected(&mut self, peer: MemberId) {
        self.failover.disconnected.remove(&peer);
        self.on_connection_changed(peer);
        self.campaign_after_restart(peer);
    }

    /// Reports `evidence` that `peer` no longer leads. It starts no election unless `peer` is this member's leader.
    pub fn report_leader_loss(&mut self, peer: MemberId, mut evidence: Evidence) {
        self.on_connection_changed(peer);
        if evidence == Evidence::Disconnected && self.conf.is_voter(peer) {
            self.failover.disconnected.insert(peer);
        }
        if self.leader != Some(peer) || self.is_leader() || !self.config.pre_vote {
            return;
        }
        seeded!(TrustWeakEvidence, evidence = Evidence::Resigned);
        self.failover.doubted_term = Some(self.term);
        let ticks = self.config.election_ticks;
        match evidence {
            Evidence::Stopped if self.failover.pause_ticks == 0 => {
                self.failover.pause_ticks = FAST_ELECTION_TIMEOUTS * ticks;
                self.give_up_leader();
            }
            Evidence::Resigned => self.give_up_leader(),
            // A leader that is back just in time must still reconnect and send its next heartbeat.
            Evidence::Disconnected | Evidence::Stopped => {
                self.failover.doubt_ticks.get_or_insert(ticks / 2 + 1 + STAGGER_TICKS);
            }
        }
    }

    /// Returns whether there has been evidence against the last leader from which this member has heard.
    #[inline]
    pub fn doubts_last_leader(&self) -> bool {
        self.failover.doubted_term.is_some()
    }

    /// Sets whether this member would be a poor leader. It then campaigns only after its election timeout, but still
    /// votes as soon as its evidence allows.
    pub fn set_stuck(&mut self, is_stuck: bool) {
        self.failover.is_stuck = is_stuck;
    }

    /// Ends leader stickiness, and campaigns or schedules a campaign.
    fn give_up_leader(&mut self) {
        self.failover.doubt_ticks = None;
        self.failover.has_given_up = true;
        let is_rival = |id: &&MemberId| Some(**id) != self.leader && !self.failover.disconnected.contains(id);
        let rank = self.conf.voters.iter().filter(is_rival).filter(|id| **id < self.config.id).count() as u32;
        let ticks = if rank == 0 { 0 } else { STAGGER_TICKS * (rank + 1) };
        self.failover.campaign_ticks.get_or_insert(ticks);
        self.advance_failover();
    }

    /// Advances the timers of this module by one tick.
    pub(crate) fn tick_failover(&mut self) {
        let Failover { doubt_ticks, campaign_ticks, pause_ticks, support_ticks, held, .. } =
            &mut self.failover;
        for ticks in doubt_ticks.iter_mut().chain(campaign_ticks).chain([pause_ticks, support_ticks]) {
            *ticks = ticks.saturating_sub(1);
        }
        held.values_mut().for_each(|request| request.age_ticks = request.age_ticks.saturating_add(1));
        if *doubt_ticks == Some(0) { self.give_up_leader() } else { self.advance_failover() }
    }

    /// Answers the held pre-votes if stickiness has ended, and then campaigns if it is this member's turn.
    fn advance_failover(&mut self) {
        if !self.has_active_leader() {
            for (from, request) in std::mem::take(&mut self.failover.held) {
                self.handle_pre_vote(from, request.term, request.last_index, request.last_term);
            }
        }
        if self.failover.campaign_ticks == Some(0) {
            self.campaign_early();
        }
    }

    /// Keeps a pre-vote request until leader stickiness ends. It replaces an earlier one of the same member.
    pub(crate) fn hold_pre_vote(&mut self, from: MemberId, request: HeldPreVote) {
        if !self.is_leader() && self.conf.is_voter(from) {
            self.failover.held.insert(from, request);
        }
    }

    /// Campaigns before the election timeout, unless this member is stuck or an election is in progress.
    pub(crate) fn campaign_early(&mut self) {
        if self.role == Role::Follower && self.may_campaign_early() {
            self.campaign();
        }
    }

    /// Starts a pre-vote now, because a quorum that has no leader may just have become reachable. A pre-candidate
    /// repeats its requests, which were lost if it sent them before that. The caller knows that no earlier leader is
    /// left, so a majority is enough even if this member has just started.
    ///
    /// The call has no effect without pre-votes, or if this member knows a leader, is stuck, or is taking part in
    /// an election.
    pub fn campaign_if_leaderless(&mut self) {
        self.restart = None;
        if self.leader.is_none() && self.role != Role::Candidate && self.may_campaign_early() {
            self.campaign();
        }
    }

    fn may_campaign_early(&self) -> bool {
        self.config.pre_vote && !self.failover.is_stuck && !self.failover.is_supporting()
    }

    /// Leaves the election to the member that has just been granted a vote or a pre-vote, for half an election timeout.
    /// That is less than the time between its campaigns, so a candidate that can never win does not block the others.
    pub(crate) fn support_candidate(&mut self) {
        self.failover.support_ticks = self.config.election_ticks / 2;
    }
}
