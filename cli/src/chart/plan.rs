//! Chooses the next membership change, and the way in which a pod starts. This module does no I/O.
//!
//! Each decision depends only on what the cluster reports now, so a command can be interrupted and repeated.

use net::pb::member_health::MemberHealth;

/// A member that runs in a pod of the chart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PodMember {
    /// The number at the end of the pod's name.
    pub ordinal: usize,
    pub id: u64,
    pub is_learner: bool,
    pub is_leader: bool,
    /// Whether the member responds, has a leader, has caught up, and can store and apply.
    pub is_healthy: bool,
}

/// Returns whether a quorum can count on the member `id`, given its readiness and the `health` that it reports.
///
/// Readiness alone would not do, because a stuck member stays ready while too few others can take its clients.
pub(super) fn is_healthy(id: u64, is_ready: bool, health: &[MemberHealth]) -> bool {
    is_ready && health.iter().filter(|health| health.member_id == id).all(MemberHealth::is_working)
}

/// One change to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    AddLearner { ordinal: usize },
    Promote(PodMember),
    MoveLeader { from: PodMember, to: PodMember },
    Remove(PodMember),
}

/// The reason why nothing can be done safely at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error(
        "the member in pod {0} is not running, is stuck or has not caught up; check that pod and its log"
    )]
    Unhealthy(usize),
    #[error("none of the remaining pods is a voter; upgrade with the previous number of members first")]
    NoVoterRemains,
    #[error("this pod is not a member; if it should be one, read the log of the controller")]
    NotAdded,
    #[error(
        "this pod has no data, and joins when the other members have a quorum. If their data is lost too, or \
         this was the only member, restore a backup as the Helm guide describes."
    )]
    NoCluster,
    #[error(
        "this volume belongs to the cluster {ours:x}, but the other pods run the cluster {theirs:x}. Either may \
         have the only copy of your keys, so delete no volume. If the other pods have them, rename this pod's \
         data directory, as the Helm guide describes."
    )]
    OtherCluster { ours: u64, theirs: u64 },
}

/// Returns the next change towards a voter in each of the first `size` pods. It never removes a voter.
pub(super) fn grow(members: &[PodMember], size: usize) -> Result<Option<Change>, Obstacle> {
    match members.iter().find(|member| member.is_learner) {
        Some(&learner) if learner.ordinal >= size => Ok(Some(Change::Remove(learner))),
        Some(&learner) if learner.is_healthy => Ok(Some(Change::Promote(learner))),
        Some(learner) => Err(Obstacle::Unhealthy(learner.ordinal)),
        None => Ok((0..size)
            .find(|&ordinal| members.iter().all(|member| member.ordinal != ordinal))
            .map(|ordinal| Change::AddLearner { ordinal })),
    }
}

/// Returns the next change towards a cluster that has no member beyond the first `size` pods.
pub(super) fn shrink(members: &[PodMember], size: usize) -> Result<Option<Change>, Obstacle> {
    // The members that do not contribute to the quorum go first.
    let surplus = members.iter().filter(|member| member.ordinal >= size);
    let Some(&next) = surplus.max_by_key(|member| (member.is_learner, !member.is_healthy, member.ordinal))
    else {
        return Ok(None);
    };
    if next.is_learner {
        return Ok(Some(Change::Remove(next)));
    }
    let mut remaining = members.iter().filter(|member| member.ordinal < size && !member.is_learner);
    if let Some(member) = remaining.clone().find(|member| !member.is_healthy) {
        return Err(Obstacle::Unhealthy(member.ordinal));
    }
    let &to = remaining.next().ok_or(Obstacle::NoVoterRemains)?;
    Ok(Some(if next.is_leader { Change::MoveLeader { from: next, to } } else { Change::Remove(next) }))
}

/// The IDs in a pod's data directory.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoredIds {
    pub cluster: u64,
    pub member: u64,
}

/// The IDs that a quorum reports for a pod.
#[derive(Clone, Copy, Debug)]
pub(super) struct ListedIds {
    pub cluster: u64,
    /// `None` if the pod is not a member.
    pub member: Option<u64>,
}

/// The way in which a pod starts its server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StartMode {
    /// The server founds a cluster of one member.
    Bootstrap,
    /// The server uses its data, or gets the cluster's if it has none.
    Existing,
    /// The data belongs to the removed member with this ID, and must be moved aside first.
    Replace(u64),
}

/// Decides how a pod starts. `listed` is `None` if no quorum responds.
pub(super) fn start(
    stored: Option<StoredIds>,
    listed: Option<ListedIds>,
    may_bootstrap: bool,
) -> Result<StartMode, Obstacle> {
    match (stored, listed) {
        (None, None) if may_bootstrap => Ok(StartMode::Bootstrap),
        (None, None) => Err(Obstacle::NoCluster),
        // The quorum may need this member. If it has been removed, its peers stop it, and the pod asks again.
        (Some(_), None) => Ok(StartMode::Existing),
        (Some(stored), Some(listed)) if stored.cluster != listed.cluster => {
            Err(Obstacle::OtherCluster { ours: stored.cluster, theirs: listed.cluster })
        }
        (_, Some(ListedIds { member: None, .. })) => Err(Obstacle::NotAdded),
        (Some(stored), Some(listed)) if Some(stored.member) != listed.member => {
            Ok(StartMode::Replace(stored.member))
        }
        (_, Some(_)) => Ok(StartMode::Existing),
    }
}
