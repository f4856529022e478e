//! Checks the changes that leaders propose for joins, against what the network has really delivered to them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use engine::membership::MemberChange;
use engine::membership::join::JoinRequest;
use engine::replica::Replica;
use raft::{MemberId, Term};

use super::Situation;

/// The silence that the manual promises.
const SILENCE: Duration = Duration::from_secs(30);

/// The facts about a run that the replicas have no part in recording.
#[derive(Debug, Default)]
pub(super) struct Witness {
    pub situations: BTreeSet<Situation>,
    /// The members whose promotion has been proposed.
    pub promoted: BTreeSet<MemberId>,
    /// When a message of the second member last reached the first.
    heard_at: BTreeMap<(MemberId, MemberId), Instant>,
    /// When the leader of each term was elected, or last awoke from a long freeze.
    leading_since: BTreeMap<Term, Instant>,
}

impl Witness {
    pub(super) fn on_delivered(&mut self, now: Instant, to: MemberId, from: MemberId) {
        self.heard_at.insert((to, from), now);
    }

    /// Takes note of a `replica` that runs at `now`, or is frozen until then.
    pub(super) fn observe(&mut self, now: Instant, replica: &Replica, is_frozen: bool) {
        if replica.raft().is_leader() {
            let since = self.leading_since.entry(replica.raft().term()).or_insert(now);
            if is_frozen {
                *since = now;
            }
        }
    }

    /// Checks the `change` that `leader` has just proposed for `request`.
    pub(super) fn check(
        &mut self,
        now: Instant,
        leader: &Replica,
        request: &JoinRequest,
        change: &MemberChange,
    ) -> Result<(), String> {
        let members = leader.members();
        let joiner = request.member.and_then(|id| members.get(id)).filter(|member| member.is_learner);
        let namesake = members.voters().find(|voter| voter.name == request.name);
        let is_silent = |id: MemberId| {
            let since = self.leading_since.get(&leader.raft().term()).copied().unwrap_or(now);
            let heard_at = self.heard_at.get(&(leader.member(), id)).copied().unwrap_or(since);
            id != leader.member() && now >= since.max(heard_at) + SILENCE
        };
        let (is_allowed, situation) = match change {
            MemberChange::Add(added) => {
                let is_alone = members.members().all(|member| !member.is_learner);
                (added.is_learner && is_alone && namesake.is_none_or(|old| is_silent(old.id)), None)
            }
            MemberChange::Remove(id) if members.get(*id).is_some_and(|member| member.is_learner) => {
                (request.member.is_none(), Some(Situation::Yielded))
            }
            MemberChange::Remove(id) => {
                let has_data = joiner.is_some_and(|joiner| joiner.has_registered());
                let is_namesake = namesake.is_some_and(|old| old.id == *id);
                (has_data && is_namesake && is_silent(*id), Some(Situation::Replaced))
            }
            MemberChange::Promote(id) => {
                self.promoted.insert(*id);
                (request.member == Some(*id) && namesake.is_none(), Some(Situation::Promoted))
            }
            _ => (false, None),
        };
        self.situations.extend(situation);
        if is_allowed {
            Ok(())
        } else {
            Err(format!("the leader must not propose {change:?} for {request:?}"))
        }
    }
}
