//! Tests of the decisions in `plan` and `state`. `tests/deploy` and `tests/kubeadm` run the commands.

use engine::replica::{Condition, StuckCause};
use engine::types::MemberId;
use service::rpc::health_report::member_health;

use super::plan::{self, Change, ListedIds, Obstacle, PodMember, StartMode, StoredIds};
use super::state::{Rejection, ReleaseState, ReleaseValues};

fn has_quorum(members: &[PodMember]) -> bool {
    let voters = || members.iter().filter(|member| !member.is_learner);
    2 * voters().filter(|member| member.is_healthy).count() > voters().count()
}

fn healthy_learner(ordinal: usize) -> PodMember {
    PodMember { ordinal, id: ordinal as u64, is_learner: true, is_leader: false, is_healthy: true }
}

/// Returns every cluster of up to five pods that has a quorum, with each possible leader.
fn all_clusters() -> Vec<Vec<PodMember>> {
    let mut clusters = Vec::new();
    for (digits, leader) in (0..5_usize.pow(5)).flat_map(|digits| (0..5).map(move |leader| (digits, leader)))
    {
        let member = |ordinal| {
            let digit = digits / 5_usize.pow(ordinal as u32) % 5;
            let (is_learner, is_healthy, is_leader) = (digit & 1 == 1, digit & 2 == 2, ordinal == leader);
            (digit < 4).then_some(PodMember { is_learner, is_healthy, is_leader, ..healthy_learner(ordinal) })
        };
        let members: Vec<_> = (0..5).filter_map(member).collect();
        if has_quorum(&members)
            && member(leader).is_some_and(|leader| leader.is_healthy && !leader.is_learner)
        {
            clusters.push(members);
        }
    }
    clusters
}

/// Applies the changes that `next` chooses until it has none, and checks each of them.
fn converge(
    members: &mut Vec<PodMember>,
    next: impl Fn(&[PodMember]) -> Result<Option<Change>, Obstacle>,
) -> Result<(), Obstacle> {
    for _ in 0..20 {
        let Some(change) = next(members)? else { return Ok(()) };
        match change {
            Change::AddLearner { ordinal } => members.push(healthy_learner(ordinal)),
            Change::Promote(learner) => members.iter_mut().for_each(|one| one.is_learner &= *one != learner),
            Change::MoveLeader { to, .. } => members.iter_mut().for_each(|one| one.is_leader = *one == to),
            Change::Remove(member) => members.retain(|one| *one != member),
        }
        let has_leader = members.iter().any(|one| one.is_leader && one.is_healthy && !one.is_learner);
        assert!(has_quorum(members) && has_leader, "{change:?} left {members:?}");
    }
    panic!("the changes do not end: {members:?}");
}

fn voters(members: &[PodMember]) -> Vec<usize> {
    (0..5).filter(|&ordinal| members.iter().any(|one| one.ordinal == ordinal && !one.is_learner)).collect()
}

#[test]
fn ready_member_is_healthy_only_if_it_can_store_and_apply() {
    let stuck_peer = (MemberId(2), Condition::Stuck(StuckCause::DiskFull));
    let conditions = [(Condition::Prompt, true), (Condition::Slow, true), (Condition::Repairing, false)];
    for (condition, expected) in
        conditions.into_iter().chain(StuckCause::ALL.map(|cause| (Condition::Stuck(cause), false)))
    {
        let health = [stuck_peer, (MemberId(1), condition)].map(member_health);
        assert_eq!(plan::is_healthy(1, true, &health), expected, "{condition:?}");
        assert!(!plan::is_healthy(1, false, &health), "{condition:?}");
    }
}

#[test]
fn shrinking_keeps_the_quorum_and_removes_no_voter_unless_the_remaining_ones_are_healthy() {
    for (before, size) in all_clusters().iter().flat_map(|members| [1, 3, 5].map(|size| (members, size))) {
        let remaining: Vec<_> = before.iter().copied().filter(|member| member.ordinal < size).collect();
        let is_safe = has_quorum(&remaining) && remaining.iter().all(|one| one.is_healthy || one.is_learner);
        let mut after = before.clone();
        let result = converge(&mut after, |members| plan::shrink(members, size));
        assert_eq!(result.is_ok(), after.len() == remaining.len(), "{before:?} to {size}");
        assert_eq!(voters(&after), voters(if is_safe { &remaining } else { before }), "{before:?} to {size}");
    }
}

#[test]
fn growing_keeps_the_quorum_and_waits_only_for_an_unhealthy_learner() {
    for (before, size) in all_clusters().iter().flat_map(|members| [1, 3, 5].map(|size| (members, size))) {
        let mut after = before.clone();
        let result = converge(&mut after, |members| plan::grow(members, size));
        let must_wait = before.iter().any(|one| one.is_learner && !one.is_healthy && one.ordinal < size);
        assert_eq!(result.is_err(), must_wait, "{before:?} to {size}");
        let expected = (0..5).filter(|ordinal| *ordinal < size || voters(before).contains(ordinal));
        assert!(must_wait || expected.eq(voters(&after)), "{before:?} to {size}");
    }
}

#[test]
fn pod_bootstraps_only_with_permission_and_gives_up_data_only_for_a_new_id_in_the_same_cluster() {
    let stored = Some(StoredIds { cluster: 1, member: 7 });
    let listed = |cluster, member| Some(ListedIds { cluster, member });
    assert_eq!(plan::start(None, None, true), Ok(StartMode::Bootstrap));
    assert_eq!(plan::start(None, None, false), Err(Obstacle::NoCluster));
    for (stored, listed, expected) in [
        (None, listed(1, None), Err(Obstacle::NotAdded)),
        (None, listed(1, Some(7)), Ok(StartMode::Existing)),
        (stored, None, Ok(StartMode::Existing)),
        (stored, listed(1, Some(7)), Ok(StartMode::Existing)),
        (stored, listed(1, None), Err(Obstacle::NotAdded)),
        (stored, listed(1, Some(8)), Ok(StartMode::Replace(7))),
        (stored, listed(2, Some(8)), Err(Obstacle::OtherCluster { ours: 1, theirs: 2 })),
    ] {
        assert_eq!([true, false].map(|may| plan::start(stored, listed, may)), [expected; 2], "{listed:?}");
    }
}

fn values(members: usize, token: &str, is_restoring: bool) -> ReleaseValues {
    ReleaseValues { members, first_host: "a".into(), restore_token: token.into(), is_restoring }
}

fn running(members: usize) -> ReleaseState {
    ReleaseState {
        values: values(members, "", false),
        voters_max: members,
        may_bootstrap: false,
        used_tokens: [].into(),
    }
}

#[test]
fn interrupted_shrink_is_remembered() {
    let state = running(5).upgrade(values(1, "", false)).unwrap();
    assert_eq!(ReleaseState::decode(&state.encode()).as_ref(), Some(&state));
    assert_eq!(state.upgrade(values(3, "", false)), Ok(ReleaseState { voters_max: 5, ..running(3) }));
}

#[test]
fn release_that_has_never_run_shrinks_without_a_cluster_and_does_not_bootstrap_after_a_restore() {
    let install = |members| ReleaseState::install(values(members, "", false)).unwrap();
    assert_eq!(install(3).upgrade(values(1, "", false)), Ok(install(1)));
    assert!(!install(3).upgrade(values(3, "r", true)).unwrap().may_bootstrap);
    assert_eq!(ReleaseState::install(values(3, "r", false)), Err(Rejection::NoVolumes));
}

#[test]
fn token_changes_only_while_the_members_are_stopped() {
    assert_eq!(running(3).upgrade(values(3, "r", false)), Err(Rejection::Token(String::new())));
    let stopped = || running(3).upgrade(values(3, "r", true)).unwrap();
    assert_eq!(stopped().upgrade(values(3, "", false)), Ok(running(3)));
    assert_eq!(stopped().upgrade(values(1, "r", false)), Err(Rejection::ShrinkDuringRestore(3)));
    let restored = stopped().upgrade(values(3, "r", false)).unwrap();
    assert_eq!(restored.upgrade(values(3, "", false)), Err(Rejection::Token("r".into())));
}

#[test]
fn token_with_which_members_have_run_is_never_restored_into_again() {
    let step = |state: ReleaseState, (token, is_restoring)| {
        ReleaseState::decode(&state.encode()).unwrap().upgrade(values(3, token, is_restoring))
    };
    let mut state = running(3);
    for token in ["a", "b"] {
        state = [(token, true), (token, true), (token, false)].into_iter().try_fold(state, step).unwrap();
        assert_eq!(step(state.clone(), ("a", true)), Err(Rejection::UsedToken("a".into())));
    }
}
