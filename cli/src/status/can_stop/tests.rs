//! Checks the verdict for single faults, and against real Raft members in many seeded states.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use engine::replica::{Condition, StuckCause};
use net::pb::etcdserverpb::{Member, StatusResponse};
use net::status::HealthSummary;
use raft::{ConfChange, ConfChangeOp, Config, EntryKind, MemberId, Raft, Restored};
use rand_pcg::Pcg32;
use rand_pcg::rand_core::Rng as _;
use service::rpc::health_report::member_health;

use super::verdict::{Confirmations, Unconfirmed, decide, find};
use crate::status::survey::{MemberReport, NoStatus, Survey};

/// The number of seeded states.
const SEEDS: u64 = 400;
/// The ticks after a fault, in which the members elect a leader if they can. That is several election timeouts.
const SETTLE_TICKS: u32 = 25;
/// The ticks within which a write must commit after a member has stopped. They allow for many split votes.
const COMMIT_TICKS_MAX: u32 = 400;

/// The fault of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Stopped,
    /// No write to the disk completes, and the member reports that.
    HungDisk,
    /// The member applies nothing, and has not noticed that yet.
    Behind,
}

/// Raft members on a network that delivers each message at once or never.
struct Cluster {
    members: BTreeMap<u64, Raft>,
    faults: BTreeMap<u64, Fault>,
    /// The senders and receivers between which messages are lost.
    cuts: BTreeSet<(u64, u64)>,
    /// The commands that any member has applied.
    applied: BTreeSet<Bytes>,
}

impl Cluster {
    /// Returns a healthy cluster whose members have the IDs from 1. Member 1 leads, and the learner comes last.
    fn new(voters: u64, has_learner: bool, seed: u64) -> Cluster {
        let config = |id| Config { election_ticks: 5, ..Config::new(MemberId(id), seed) };
        let initial = || (1..=voters).map(|id| (MemberId(id), Bytes::new()));
        let members = (1..=voters).map(|id| (id, Raft::bootstrap(config(id), initial()).unwrap())).collect();
        let mut cluster =
            Cluster { members, faults: BTreeMap::new(), cuts: BTreeSet::new(), applied: BTreeSet::new() };
        cluster.deliver();
        cluster.member(1).campaign();
        cluster.deliver();
        if has_learner {
            let id = voters + 1;
            cluster.members.insert(id, Raft::new(config(id), Restored::default()).unwrap());
            let change =
                ConfChange { op: ConfChangeOp::AddLearner, member: MemberId(id), context: Bytes::new() };
            cluster.member(1).propose_conf_change(&change).unwrap();
        }
        cluster.run(3);
        cluster
    }

    /// Returns the state after up to five random faults and recoveries, between which the leader takes writes.
    fn from_seed(seed: u64) -> Cluster {
        let mut random = Pcg32::new(seed, 0);
        let mut below = |bound: u64| u64::from(random.next_u32()) % bound;
        let voters = [1, 2, 3, 3, 3, 4, 5, 5][below(8) as usize];
        let mut cluster = Cluster::new(voters, below(3) == 0, seed);
        for _ in 0..below(6) {
            let [a, b] = [(); 2].map(|()| 1 + below(cluster.members.len() as u64));
            match below(9) {
                0 => _ = cluster.faults.insert(a, Fault::Stopped),
                1 => _ = cluster.faults.insert(a, Fault::HungDisk),
                2 => _ = cluster.faults.insert(a, Fault::Behind),
                3 => _ = cluster.faults.remove(&a),
                4 if voters > 1 && a <= voters => cluster.member(a).report_data_loss(),
                4 | 5 => _ = cluster.cuts.insert((a, b)),
                _ => cluster.cuts.extend([(a, b), (b, a)]),
            }
            cluster.propose("before");
            // The last fault is often so recent that no member has timed out yet.
            cluster.run([0, 2, SETTLE_TICKS][below(3) as usize]);
        }
        cluster
    }

    fn member(&mut self, id: u64) -> &mut Raft {
        self.members.get_mut(&id).unwrap()
    }

    fn has(&self, id: u64, fault: Fault) -> bool {
        self.faults.get(&id) == Some(&fault)
    }

    fn reaches(&self, from: u64, to: u64) -> bool {
        !self.has(from, Fault::Stopped)
            && !self.has(to, Fault::Stopped)
            && (from == to || !self.cuts.contains(&(from, to)))
    }

    fn running(&self) -> Vec<u64> {
        self.members.keys().copied().filter(|id| !self.has(*id, Fault::Stopped)).collect()
    }

    /// Stores, sends and applies until no member has anything left to do.
    fn deliver(&mut self) {
        loop {
            let (mut messages, mut is_idle) = (Vec::new(), true);
            for id in self.running() {
                let (stores, applies) = (!self.has(id, Fault::HungDisk), !self.has(id, Fault::Behind));
                let raft = self.members.get_mut(&id).unwrap();
                while stores && let Some(write) = raft.poll_append() {
                    raft.persisted(write.position);
                }
                while applies && let Some(entries) = raft.poll_committed(u64::MAX) {
                    is_idle = false;
                    for entry in entries {
                        if entry.kind == EntryKind::ConfChange {
                            raft.apply_conf_change(&ConfChange::decode(&entry.data).unwrap());
                        }
                        raft.applied(entry.index);
                        self.applied.insert(entry.data);
                    }
                }
                messages.extend(std::iter::from_fn(|| raft.poll_message()));
            }
            if is_idle && messages.is_empty() {
                return;
            }
            for message in messages {
                if self.reaches(message.from.0, message.to.0) {
                    self.member(message.to.0).step(message).unwrap();
                }
            }
        }
    }

    fn run(&mut self, ticks: u32) {
        self.deliver();
        for _ in 0..ticks {
            self.running().into_iter().for_each(|id| self.member(id).tick());
            self.deliver();
        }
    }

    fn propose(&mut self, command: &'static str) {
        for id in self.running() {
            // Only a leader accepts it.
            let _ = self.member(id).propose([Bytes::from(command)]);
        }
    }

    /// Stops `target`, and returns whether the others then commit a write.
    fn commits_without(mut self, target: u64) -> bool {
        self.faults.insert(target, Fault::Stopped);
        (0..COMMIT_TICKS_MAX).any(|_| {
            self.propose("after");
            self.run(1);
            self.applied.contains("after".as_bytes())
        })
    }

    /// Returns whether the member `id` serves a linearizable read.
    fn serves_read(&mut self, id: u64) -> bool {
        let Ok(round) = self.member(id).read_index() else { return false };
        self.deliver();
        let raft = self.member(id);
        let index =
            std::iter::from_fn(|| raft.poll_read()).find(|read| read.round >= round).map(|read| read.index);
        index.is_some_and(|index| raft.applied_index() >= index)
    }

    /// Returns what the command would learn from the members.
    fn observe(&mut self) -> (Survey, Confirmations) {
        let running = self.running().into_iter();
        let confirmations = running
            .map(|id| (id, if self.serves_read(id) { Ok(()) } else { Err(Unconfirmed::Behind) }))
            .collect();
        let condition = |id: u64| match self.faults.get(&id) {
            Some(Fault::HungDisk) => Condition::Stuck(StuckCause::DiskWrites),
            _ if self.members[&id].is_recovering() => Condition::Repairing,
            _ => Condition::Prompt,
        };
        let report = |(&id, raft): (&u64, &Raft)| {
            let is_learner = self.members[&1].conf_state().is_learner(MemberId(id));
            let member = Member { id, name: format!("m{id}"), is_learner, ..Member::default() };
            let status = StatusResponse {
                leader: raft.leader().map_or(0, |leader| leader.0),
                raft_index: raft.commit_index().0,
                raft_applied_index: raft.applied_index().0,
                ..StatusResponse::default()
            };
            let status = if self.has(id, Fault::Stopped) { Err(NoStatus::Withheld) } else { Ok(status) };
            let heard = self.members.keys().filter(|peer| self.reaches(**peer, id));
            let health = heard.map(|&peer| member_health((MemberId(peer), condition(peer)))).collect();
            MemberReport { health, ..MemberReport::new(member, None, status) }
        };
        (Survey { members: self.members.iter().map(report).collect(), ..Survey::default() }, confirmations)
    }

    /// Returns the members that can stop.
    fn stoppable(&mut self) -> Vec<u64> {
        let (survey, confirmations) = self.observe();
        self.members.keys().copied().filter(|id| decide(&survey, &confirmations, *id).is_ok()).collect()
    }

    /// Returns the reasons why `target` cannot stop.
    fn refusal(&mut self, target: u64) -> String {
        let (survey, confirmations) = self.observe();
        decide(&survey, &confirmations, target).unwrap_err().reasons.join("\n")
    }
}

#[test]
fn whenever_a_member_can_stop_the_others_commit_without_it() {
    let (mut allowed_despite_faults, mut missed_by_a_count) = (0, 0);
    for seed in 0..SEEDS {
        let mut cluster = Cluster::from_seed(seed);
        let (survey, confirmations) = cluster.observe();
        let is_faulty = !cluster.faults.is_empty() || !cluster.cuts.is_empty();
        for &target in cluster.members.keys() {
            let commits = || {
                let mut replayed = Cluster::from_seed(seed);
                replayed.observe();
                replayed.commits_without(target)
            };
            if decide(&survey, &confirmations, target).is_ok() {
                assert!(
                    commits(),
                    "seed {seed}: stopping m{target} with {:?} and the cuts {:?}",
                    cluster.faults,
                    cluster.cuts
                );
                allowed_despite_faults += u32::from(is_faulty);
            } else if survey.voters().failure_tolerance() > 0 {
                missed_by_a_count += u32::from(!commits());
            }
        }
    }
    // The states must neither be refused wholesale, nor be so simple that counting the working voters would do.
    assert!(
        allowed_despite_faults >= 200 && missed_by_a_count >= 20,
        "{allowed_despite_faults} {missed_by_a_count}"
    );
}

#[test]
fn any_member_of_a_healthy_cluster_can_stop_unless_the_quorum_needs_all_voters() {
    for (voters, expected) in [(1, &[2][..]), (2, &[3]), (3, &[1, 2, 3, 4]), (4, &[1, 2, 3, 4, 5])] {
        assert_eq!(Cluster::new(voters, true, 0).stoppable(), expected, "{voters} voters and a learner");
    }
    let refusal = Cluster::new(2, true, 0).refusal(1);
    assert!(
        refusal.starts_with("Without it, 1 of 2 voters") && refusal.contains("`etcdctl member promote 3`"),
        "{refusal}"
    );
}

#[test]
fn joining_learner_can_stop_only_if_it_could_as_a_voter() {
    let id = engine::membership::id::of_joiner(&[], 0).0;
    for (voters, is_one_stopped, name, can_stop) in
        [(1, false, "new", false), (2, false, "new", true), (3, true, "new", false), (3, true, "m3", true)]
    {
        let mut cluster = Cluster::new(voters, false, 0);
        cluster.faults.extend(is_one_stopped.then_some((3, Fault::Stopped)));
        let (mut survey, confirmations) = cluster.observe();
        let member = Member { id, name: name.into(), is_learner: true, ..Member::default() };
        survey.members.push(MemberReport::new(member, None, Err(NoStatus::Withheld)));
        assert_eq!(decide(&survey, &confirmations, id).is_ok(), can_stop, "{name} beside {voters} voters");
    }
}

#[test]
fn with_one_faulty_voter_of_three_only_that_one_can_stop() {
    for (fault, reason) in [
        (Fault::Stopped, "m3 is"),
        (Fault::HungDisk, "m3 is stuck"),
        (Fault::Behind, "m3 is not known to be up"),
    ] {
        for (voters, expected) in [(3, &[3][..]), (5, &[1, 2, 3, 4, 5])] {
            let mut cluster = Cluster::new(voters, false, 0);
            cluster.faults.insert(3, fault);
            cluster.propose("before");
            cluster.run(2);
            assert_eq!(cluster.stoppable(), expected, "{fault:?}");
            assert!(voters == 5 || cluster.refusal(2).contains(reason), "{}", cluster.refusal(2));
        }
    }
}

#[test]
fn leader_cannot_stop_while_its_followers_do_not_hear_each_other() {
    let mut cluster = Cluster::new(3, false, 0);
    cluster.cuts.insert((3, 2));
    assert_eq!(cluster.stoppable(), [2, 3]);
    assert!(cluster.refusal(1).ends_with("Members m2 and m3 do not hear each other."));
}

#[test]
fn alarm_is_no_reason_to_refuse_and_etcd_gets_a_caveat() {
    let (mut survey, confirmations) = Cluster::new(3, false, 0).observe();
    for report in &mut survey.members {
        report.status.as_mut().unwrap().errors =
            ["NOSPACE", "CORRUPT"].map(|kind| format!("memberID:2 alarm:{kind}")).to_vec();
    }
    assert_eq!(
        decide(&survey, &confirmations, 1).unwrap(),
        "A quorum needs 2 of 3 voters, and these remain: m2, m3."
    );
    survey.members.iter_mut().for_each(|report| report.health.clear());
    assert!(decide(&survey, &confirmations, 1).unwrap().contains("etcd does not report"));
    survey.members[2].is_of_other_founding = true;
    assert!(decide(&survey, &confirmations, 3).is_err());
}

#[test]
fn member_with_unusable_tls_files_must_not_stop_but_counts_for_the_others() {
    let (mut survey, confirmations) = Cluster::new(3, false, 0).observe();
    survey.members[1].summary =
        Some(HealthSummary { is_tls_reload_failing: true, ..HealthSummary::default() });
    let refusal = decide(&survey, &confirmations, 2).unwrap_err();
    assert!(refusal.can_change, "{refusal:?}");
    assert!(refusal.reasons[0].starts_with("Member m2 cannot reload its TLS files"), "{refusal:?}");
    assert!([1, 3].into_iter().all(|other| decide(&survey, &confirmations, other).is_ok()));
}

#[test]
fn name_must_select_exactly_one_member() {
    let (mut survey, _) = Cluster::new(4, false, 0).observe();
    for (report, name) in survey.members.iter_mut().zip(["a", "default", "default", ""]) {
        report.member.name = name.into();
    }
    let found =
        |name| find(&survey, name).map(|report| report.member.id).map_err(|refusal| refusal.can_change);
    assert_eq!(["a", "3", "4"].map(found), [Ok(1), Ok(3), Ok(4)]);
    assert_eq!(["A", "default", ""].map(found), [Err(false); 3]);
}
