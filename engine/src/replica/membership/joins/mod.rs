//! The leader's side of a [join](crate::membership::join).
//!
//! A join consists of ordinary changes: the joiner is added as a learner, the member that it replaces is removed, and the
//! learner is promoted. Each request leads to at most one of them, and the membership shows which is next. The only
//! state here is what this leader has observed itself, so the next leader begins its waits again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft::{LogIndex, MemberId, Term};
use storage::seeded;

use crate::membership::guards::PeerHealth;
use crate::membership::join::{JOIN_SILENCE, JoinRequest, JoinStep};
use crate::membership::{ClusterMembers, MemberChange, id};
use crate::replica::peers::Peers;
use crate::replica::peers::liveness::PeerLiveness;
use crate::replica::shared::SharedState;
use crate::types::Member;

/// The names that do not identify a member, and with which a join therefore only adds one.
const ANONYMOUS_NAMES: [&str; 2] = ["default", ""];

/// The change that takes a join further.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct JoinChange {
    pub change: MemberChange,
    /// Whether `--strict-reconfig-check` does not apply. It would refuse the learner that replaces a lost member.
    pub is_exempt: bool,
}

impl From<MemberChange> for JoinChange {
    fn from(change: MemberChange) -> JoinChange {
        JoinChange { change, is_exempt: false }
    }
}

/// The observations on which a leader bases the steps of joins.
#[derive(Debug, Default)]
pub(super) struct Joins {
    /// This is `None` unless this member leads and hears a quorum.
    period: Option<QuorumPeriod>,
}

/// A time in which this member has led, run and heard a quorum without a break. Only a silence within it counts, because
/// any other may be this member's own fault.
#[derive(Debug)]
struct QuorumPeriod {
    term: Term,
    since: Instant,
    confirmed_at: Instant,
    /// For each learner, the time and the commit index of its last request, or else of its addition.
    requests: BTreeMap<MemberId, (Instant, LogIndex)>,
}

impl Joins {
    /// Extends, ends or begins the quorum period. The replica calls this on every tick.
    pub(super) fn tick(&mut self, now: Instant, shared: &SharedState, liveness: &PeerLiveness) {
        let (raft, voters) = (&shared.raft, &shared.raft.conf_state().voters);
        let is_up = |id: &&MemberId| {
            matches!(liveness.reliability(now, **id), PeerHealth::Healthy | PeerHealth::RecentlyUp)
        };
        if !raft.is_leader() || voters.iter().filter(is_up).count() <= voters.len() / 2 {
            self.period = None;
            return;
        }
        let (term, gap_max) = (raft.term(), shared.config.election_timeout());
        self.period.take_if(|period| period.term != term || now > period.confirmed_at + gap_max);
        let begin = || QuorumPeriod { term, since: now, confirmed_at: now, requests: BTreeMap::new() };
        self.period.get_or_insert_with(begin).confirmed_at = now;
    }

    /// Returns the change that `request` calls for. The caller must try to propose it at once.
    ///
    /// # Errors
    ///
    /// Returns the step at which the join stays, if no change is due.
    pub(super) fn next_change(
        &mut self,
        now: Instant,
        request: &JoinRequest,
        shared: &SharedState,
        peers: &Peers,
    ) -> Result<JoinChange, JoinStep> {
        let (raft, members) = (&shared.raft, shared.store.members());
        if request.cluster.is_some_and(|cluster| cluster != shared.config.cluster) {
            return Err(JoinStep::Unknown);
        }
        if !raft.is_leader() {
            return Err(JoinStep::NotLeader { leader: raft.leader().unwrap_or_default() });
        }
        if !shared.is_caught_up_leader() || shared.is_stopping || shared.is_removed {
            return Err(JoinStep::Pending);
        }
        let learner = request.member.map(|id| find_learner(id, members)).transpose()?;
        // The quorum may be waiting for this very voter.
        if learner.is_none()
            && let Some(voter) = find_listed(request, members).filter(|listed| !listed.is_learner)
        {
            return Err(JoinStep::Listed { member: voter.id });
        }
        self.tick(now, shared, peers.liveness());
        let period = self.period.as_mut().ok_or(JoinStep::Unhealthy)?;
        let previous =
            learner.and_then(|learner| period.requests.insert(learner.id, (now, raft.commit_index())));
        if !raft.accepts_conf_changes() {
            return Err(JoinStep::Pending);
        }
        period.requests.retain(|id, _| members.get(*id).is_some_and(|member| member.is_learner));

        let leader = JoinRules { now, shared, peers, period };
        let next = match learner {
            Some(learner) => leader.advance(request, learner, previous.map(|(_, commit)| commit))?,
            None => leader.admit(request)?,
        };
        // Removing the claimant would decide the dispute.
        if peers.claimant(members).is_some() {
            return Err(JoinStep::Unhealthy);
        }
        if let MemberChange::Add(member) = &next.change {
            period.requests.insert(member.id, (now, raft.commit_index()));
        }
        Ok(next)
    }
}

/// Returns the learner `id`, or else the step of a joiner that has this ID.
fn find_learner(id: MemberId, members: &ClusterMembers) -> Result<&Member, JoinStep> {
    match members.get(id) {
        Some(member) if member.is_learner => Ok(member),
        Some(_) => Err(JoinStep::Voter),
        None if members.is_removed(id) => Err(JoinStep::Removed),
        None => Err(JoinStep::Unknown),
    }
}

/// Returns the member that has one of the joiner's peer URLs.
fn find_listed<'a>(request: &JoinRequest, members: &'a ClusterMembers) -> Option<&'a Member> {
    members.members().find(|member| member.peer_urls.iter().any(|url| request.peer_urls.contains(url)))
}

/// Returns whether `member` is a learner that a join has added. One that was added by hand never yields its place.
fn is_joining(member: &Member) -> bool {
    member.is_learner && id::is_of_joiner(member.id)
}

/// The state of a leader that can propose a change now.
struct JoinRules<'a> {
    now: Instant,
    shared: &'a SharedState,
    peers: &'a Peers,
    period: &'a QuorumPeriod,
}

impl JoinRules<'_> {
    /// Decides on the request of a joiner that has no data.
    fn admit(&self, request: &JoinRequest) -> Result<JoinChange, JoinStep> {
        let SharedState { raft, config, .. } = self.shared;
        let members = self.shared.store.members();
        if let Some(listed) = find_listed(request, members) {
            // A repair needs every voter, including one that is to be replaced. A learner has never voted, so it can
            // begin again under a new ID instead.
            let has_run = listed.has_registered() || raft.matched(listed.id).is_some_and(|index| index.0 > 0);
            if is_joining(listed) && has_run {
                return self.take_place_of(listed);
            }
            return Err(JoinStep::Listed { member: listed.id });
        }
        let old = self.replaced_member(request)?;
        if let Some(other) = members.members().find(|member| is_joining(member)) {
            return self.take_place_of(other);
        }
        if members.members().filter(|member| member.is_learner).count() >= usize::from(config.learners_max) {
            let old = old.filter(|old| old.is_learner).ok_or(JoinStep::TooManyLearners)?;
            return Ok(MemberChange::Remove(old.id).into());
        }
        let mut ids = (raft.last_index().0..).map(|salt| id::of_joiner(&request.peer_urls, salt));
        let id =
            ids.find(|id| members.get(*id).is_none() && !members.is_removed(*id)).expect("an ID is unused");
        let learner =
            Member { id, peer_urls: request.peer_urls.clone(), is_learner: true, ..Member::default() };
        Ok(JoinChange { change: MemberChange::Add(learner), is_exempt: old.is_some() })
    }

    /// Decides on the request of `learner`. `target` was the commit index at its previous request.
    fn advance(
        &self,
        request: &JoinRequest,
        learner: &Member,
        target: Option<LogIndex>,
    ) -> Result<JoinChange, JoinStep> {
        let (raft, liveness) = (&self.shared.raft, self.peers.liveness());
        let old = self.replaced_member(request)?;
        let stored = raft.matched(learner.id).unwrap_or_default();
        let has_caught_up = learner.has_registered()
            && learner.name == request.name
            && target.is_some_and(|target| stored >= target);
        let is_healthy = liveness.reliability(self.now, learner.id) == PeerHealth::Healthy;
        // A learner that has lost data ends its recovery only when the silent voter is gone.
        let is_recovering =
            raft.is_follower_recovering(learner.id) && liveness.is_responsive(self.now, learner.id);
        match old {
            Some(old) if has_caught_up && (is_healthy || is_recovering) => {
                Ok(MemberChange::Remove(old.id).into())
            }
            None if has_caught_up && is_healthy => Ok(MemberChange::Promote(learner.id).into()),
            _ => Err(JoinStep::CatchingUp { stored_index: stored.0, commit_index: raft.commit_index().0 }),
        }
    }

    /// Returns the member that the joiner replaces, if there is one. Fails unless that has been silent for long enough.
    fn replaced_member(&self, request: &JoinRequest) -> Result<Option<&Member>, JoinStep> {
        let Some(old) = self.namesake(&request.name, request.member) else { return Ok(None) };
        let mut heard_at = self.peers.liveness().heard_at(self.now, old.id);
        seeded!(ReplaceHeardMember, heard_at = None);
        // The last messages of a member that was stopped just before the join may still have been on their way.
        let delay_max = self.shared.config.election_timeout();
        if heard_at.is_some_and(|at| self.now.saturating_duration_since(at) + delay_max < request.age) {
            return Err(JoinStep::Conflict { old: old.id });
        }
        match JOIN_SILENCE.saturating_sub(self.time_since(heard_at)) {
            Duration::ZERO => Ok(Some(old)),
            left => Err(JoinStep::AwaitsSilence { old: old.id, remaining_seconds: left.as_secs() + 1 }),
        }
    }

    /// Returns the only member besides `joiner` and the learners of other joins that is called `name`.
    fn namesake(&self, name: &str, joiner: Option<MemberId>) -> Option<&Member> {
        let members = self.shared.store.members().members();
        let mut namesakes =
            members.filter(|member| member.name == name && Some(member.id) != joiner && !is_joining(member));
        namesakes.next().filter(|_| namesakes.next().is_none() && !ANONYMOUS_NAMES.contains(&name))
    }

    /// Removes the joining `learner` if it has fallen silent. After a conflict it still follows the log, but has given up.
    fn take_place_of(&self, learner: &Member) -> Result<JoinChange, JoinStep> {
        let asked_at = self.period.requests.get(&learner.id).map(|(at, _)| *at);
        let is_replacing = self.namesake(&learner.name, Some(learner.id)).is_some();
        let heard_at = self.peers.liveness().heard_at(self.now, learner.id).filter(|_| !is_replacing);
        if self.time_since(asked_at.max(heard_at)) < JOIN_SILENCE {
            return Err(JoinStep::AwaitsTurn { learner: learner.id });
        }
        Ok(MemberChange::Remove(learner.id).into())
    }

    /// Returns how much of the quorum period has passed since `event`, or all of it if there has been none.
    fn time_since(&self, event: Option<Instant>) -> Duration {
        self.now.saturating_duration_since(event.map_or(self.period.since, |at| at.max(self.period.since)))
    }
}

#[cfg(test)]
mod tests;
