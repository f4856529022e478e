//! Tests of the handshake rules, and of clusters whose members run different releases.

mod disputed;
mod imported;
mod listed;
mod repaired;
mod stopping;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use storage::disk::mem::MemDisk;
use storage::disk::{Disk, DiskError, FileName};

use super::*;
use crate::error::ApiError;
use crate::membership::MemberChange;
use crate::membership::attributes::{ClusterAttributes, Founding};
use crate::membership::record::MemberRow;
use crate::membership::version::{EntryType, TooOld};
use crate::replica::force_new_cluster::force_new_cluster;
use crate::replica::tests::fixtures::Clock;
use crate::replica::{CallId, Config, Event, Fatal, Replica, WallClock, Work, open};
use crate::request::{LeaseGrant, Write};
use crate::types::{LeaseId, Member};

const V1: ClusterVersion = ClusterVersion(1);
const V2: ClusterVersion = ClusterVersion(2);
const OLD: VersionSupport = VersionSupport { latest: V1, imitated_new_type: None };
/// A later release, for which lease grants are a new type of entry.
const NEW: VersionSupport = VersionSupport { latest: V2, imitated_new_type: Some(EntryType::LeaseGrant) };
const TOO_OLD: TooOld = TooOld { supported: V1, cluster: V2 };

/// The Unix time at which every cluster is launched.
const LAUNCHED_AT: u64 = 1_800_000_000;

/// Maximum number of simulated 10 ms steps that a test waits for a condition.
const STEPS_MAX: usize = 3000;

fn member(id: MemberId) -> Member {
    Member { id, peer_urls: vec![format!("http://m{id}:2380")], ..Member::default() }
}

fn founding(id: u64, origin: Origin) -> Option<Founding> {
    Some(Founding { id: FoundingId::new(id), origin })
}

/// Checks a handshake from member 2 against a member of founding 7 that has `origin` and the rows `others`.
fn check(
    origin: Origin,
    others: &[MemberRow],
    is_store_unused: bool,
    state: PeerState,
) -> Result<(), Refusal> {
    let cluster = MemberRow::Cluster(ClusterAttributes {
        version: V1,
        founding: founding(7, origin),
        ..Default::default()
    });
    let members =
        ClusterMembers::from_rows([&[cluster, MemberRow::Member(member(MemberId(1)))], others].concat());
    let founding = members.attributes().founding;
    PeerCheck {
        versions: OLD,
        members: &members,
        founding,
        founding_index: 0,
        is_sole_initial_member: true,
        is_store_unused,
    }
    .check(MemberId(2), &state)
}

fn peer_of(founding: u64) -> PeerState {
    let founding = FoundingId::decode(founding);
    PeerState { founding, receiver_has_run: true, speaks_for_cluster: true, ..PeerState::default() }
}

#[test]
fn only_a_single_bootstrapped_member_is_stopped_by_another_founding() {
    let stop = Err(Refusal::MustStop(StopReason::Refounded { peer: MemberId(2) }));
    let refuse = Err(Refusal::OtherFounding(FoundingId::new(7)));
    let leftover = PeerState { speaks_for_cluster: false, ..peer_of(8) };
    assert_eq!(check(Origin::Bootstrap, &[], false, peer_of(8)), stop);
    assert_eq!(check(Origin::Bootstrap, &[], true, leftover), stop);
    assert_eq!(check(Origin::Bootstrap, &[], false, leftover), refuse);
    assert_eq!(
        check(Origin::Bootstrap, &[], true, PeerState { receiver_has_run: false, ..peer_of(8) }),
        refuse
    );
    for origin in [Origin::Restore { settled_index: 0 }, Origin::Forced { replaced: None }] {
        assert_eq!(check(origin, &[], true, peer_of(8)), refuse);
    }
    // Neither a removal nor a version means anything across foundings.
    let newer = PeerState { supported_version: V2, cluster_version: V2, ..peer_of(8) };
    for other in [
        MemberRow::Member(member(MemberId(2))),
        MemberRow::Member(member(MemberId(3))),
        MemberRow::Removed(MemberId(2)),
    ] {
        assert_eq!(check(Origin::Bootstrap, &[other], true, newer), refuse);
    }
}

#[test]
fn forced_cluster_reports_removal_only_to_the_founding_that_it_replaced() {
    let origin = Origin::Forced { replaced: FoundingId::decode(8) };
    let refuse = Err(Refusal::OtherFounding(FoundingId::new(7)));
    assert_eq!(check(origin, &[MemberRow::Removed(MemberId(2))], false, peer_of(8)), Err(Refusal::Removed));
    assert_eq!(check(origin, &[MemberRow::Removed(MemberId(2))], false, peer_of(9)), refuse);
    assert_eq!(check(origin, &[MemberRow::Removed(MemberId(3))], false, peer_of(8)), refuse);
}

#[test]
fn peer_that_knows_no_founding_must_be_a_member() {
    assert_eq!(check(Origin::Bootstrap, &[MemberRow::Member(member(MemberId(2)))], true, peer_of(0)), Ok(()));
    assert_eq!(check(Origin::Bootstrap, &[], true, peer_of(0)), Err(Refusal::UnknownPeer));
    assert_eq!(
        check(Origin::Bootstrap, &[MemberRow::Removed(MemberId(2))], true, peer_of(0)),
        Err(Refusal::Removed)
    );
    // A member that is behind must accept a leader that it does not know yet.
    assert_eq!(check(Origin::Bootstrap, &[], true, peer_of(7)), Ok(()));
}

/// Replicas on in-memory disks. Every message is preceded by a handshake.
struct TestCluster {
    now: Instant,
    /// The clock of the members that start from now on.
    clock: WallClock,
    disks: BTreeMap<MemberId, MemDisk>,
    running: BTreeMap<MemberId, Replica>,
    starts: u64,
    results: Vec<Result<(), ApiError>>,
    /// Whether to deliver messages despite a failed handshake, as if it had happened before the failure.
    ignores_refusals: bool,
    failures: Vec<(u64, Fatal)>,
    /// The members that a handshake has told of data loss.
    losses: Vec<u64>,
    /// A member whose disk completes no operation.
    stalled: Option<u64>,
    /// A file on which every operation of a running member fails.
    failing_file: Option<FileName>,
}

impl TestCluster {
    /// Starts members 1, 2 and 3 with `releases`, and makes member 1 the leader.
    fn launch(releases: [VersionSupport; 3]) -> TestCluster {
        let now = Clock::new().at(0);
        let mut cluster = TestCluster {
            now,
            clock: WallClock { at: now, unix_seconds: LAUNCHED_AT },
            disks: BTreeMap::new(),
            running: BTreeMap::new(),
            starts: 0,
            results: Vec::new(),
            ignores_refusals: false,
            failures: Vec::new(),
            losses: Vec::new(),
            stalled: None,
            failing_file: None,
        };
        (1..).zip(releases).for_each(|(id, release)| cluster.start(MemberId(id), release).unwrap());
        cluster.replica(MemberId(1)).shared.raft.campaign();
        cluster
    }

    /// Starts a cluster like [`TestCluster::launch`], and waits until all members have registered.
    fn new(releases: [VersionSupport; 3]) -> TestCluster {
        let mut cluster = TestCluster::launch(releases);
        cluster.run_until(TestCluster::has_registered);
        assert!(cluster.replica(MemberId(1)).shared.raft.is_leader());
        cluster
    }

    fn has_registered(&self) -> bool {
        self.running.values().all(|replica| {
            replica.members().members().all(Member::has_registered) && replica.peers().is_registered()
        })
    }

    fn config(&mut self, id: MemberId, versions: VersionSupport) -> Config {
        self.starts += 1;
        let mut config = Config {
            initial_members: if id <= MemberId(3) {
                [1, 2, 3].map(MemberId).map(member).to_vec()
            } else {
                Vec::new()
            },
            client_urls: vec![format!("http://m{id}:2379")],
            founding: founding(100 + self.starts, Origin::Bootstrap),
            clock: Some(self.clock),
            strict_reconfig: false,
            reserve_bytes: 0,
            versions,
            ..Config::new(0xc1, id, self.starts)
        };
        config.wal.segment_bytes = 4 << 20;
        config
    }

    fn start(&mut self, id: MemberId, versions: VersionSupport) -> Result<(), open::Error> {
        self.kill(id);
        let (config, disk) = (self.config(id, versions), self.disks.entry(id).or_default());
        let opened = open::open(config, disk, None, self.starts << 40, self.now)?;
        self.running.insert(id, opened.replica);
        Ok(())
    }

    fn kill(&mut self, id: MemberId) {
        if self.running.remove(&id).is_some() {
            self.running.values_mut().for_each(|replica| replica.peers_mut().on_disconnected(id));
        }
    }

    fn replica(&mut self, id: MemberId) -> &mut Replica {
        self.running.get_mut(&id).unwrap()
    }

    fn attributes(&self) -> Vec<ClusterAttributes> {
        self.running.values().map(|replica| replica.members().attributes()).collect()
    }

    fn is_at(&self, version: ClusterVersion) -> bool {
        self.attributes().iter().all(|attributes| attributes.version == version)
    }

    fn run_until(&mut self, is_done: impl Fn(&TestCluster) -> bool) {
        for _ in 0..STEPS_MAX {
            if is_done(self) {
                return;
            }
            self.now += Duration::from_millis(10);
            self.running.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| self.step(id));
        }
        panic!("the condition was not reached; attributes: {:?}", self.attributes());
    }

    /// Runs for five simulated seconds, which is longer than an election.
    fn settle(&mut self) {
        let until = self.now + Duration::from_secs(5);
        self.run_until(|cluster| cluster.now >= until);
    }

    fn step(&mut self, id: MemberId) {
        let (replica, disk) = (self.running.get_mut(&id).unwrap(), self.disks.get_mut(&id).unwrap());
        replica.handle_timeout(self.now);
        if let Err(fatal) = replica.advance(self.now) {
            self.failures.push((id.0, fatal));
            return self.kill(id);
        }
        while self.stalled != Some(id.0)
            && let Some(work) = replica.poll_work()
        {
            match work {
                Work::Disk(token, op) if self.failing_file == Some(op.file()) => {
                    let error = DiskError::new(op.to_string(), &std::io::ErrorKind::StorageFull.into());
                    replica.on_disk(token, Err(error)).unwrap();
                }
                work => replica.perform_blocking(work, disk).unwrap(),
            }
        }
        while let Some(event) = replica.poll_event() {
            if let Event::Applied { result, .. } = event {
                self.results.push(result.map(drop));
            }
        }
        while let Some(message) = self.replica(id).poll_message() {
            let state = self.replica(id).peers().handshake_state(message.to());
            let (Some(state), Some(receiver)) = (state, self.running.get_mut(&message.to())) else {
                continue;
            };
            if receiver.peers().handshake_state(id).is_none() {
                continue;
            }
            match receiver.peers_mut().check(id, &state) {
                Ok(()) if receiver.peers().reveals_data_loss(&state) => {
                    self.losses.push(message.to().0);
                    receiver.peers_mut().report_data_loss().unwrap();
                }
                Ok(()) => receiver.peers_mut().on_peer_version(id, state.supported_version),
                Err(_) if self.ignores_refusals => {}
                Err(_) => continue,
            }
            let _ = receiver.step(self.now, message);
        }
    }

    fn wait_for_result(&mut self) -> Result<(), ApiError> {
        self.run_until(|cluster| !cluster.results.is_empty());
        self.results.remove(0)
    }

    /// Proposes the entry that only the release [`NEW`] understands.
    fn propose_new_entry(&mut self, id: MemberId) -> Result<(), ApiError> {
        let (now, write) = (self.now, Write::LeaseGrant(LeaseGrant { id: LeaseId(id.0 as i64), ttl: 600 }));
        self.replica(id).writes_mut().propose(now, CallId(1), &write, 0)?;
        self.wait_for_result()
    }

    fn change_member(&mut self, change: MemberChange) -> Result<(), ApiError> {
        let now = self.now;
        self.replica(MemberId(1)).membership_mut().submit(now, CallId(1), change)?;
        self.wait_for_result()
    }
}

#[test]
fn member_of_an_earlier_founding_is_refused_at_every_step_of_a_new_one() {
    let earlier = peer_of(8);
    let mut cluster = TestCluster::launch([OLD; 3]);
    cluster.kill(MemberId(3));
    let mut unfounded_checks = 0;
    while !cluster.running.values().all(|replica| replica.peers().is_registered()) {
        let before = cluster.now;
        cluster.run_until(|cluster| cluster.now > before);
        for replica in cluster.running.values_mut() {
            if replica.raft().is_from_leader(replica.raft().last_index()) {
                unfounded_checks += usize::from(replica.peers().founding().is_none());
                assert!(replica.peers().is_of_other_founding(&earlier));
                assert!(replica.peers_mut().check(MemberId(3), &earlier).is_err());
            }
        }
    }
    assert!(unfounded_checks > 0);
}

#[test]
fn new_entry_type_waits_until_every_voter_and_learner_is_upgraded() {
    let mut cluster = TestCluster::new([NEW, NEW, OLD]);
    cluster.change_member(MemberChange::Add(Member { is_learner: true, ..member(MemberId(4)) })).unwrap();
    let expect_closed_gate = |cluster: &mut TestCluster, reason: &str| {
        cluster.settle();
        assert!(cluster.is_at(V1), "{reason}");
        assert_eq!(
            [1, 2].map(|id| cluster.propose_new_entry(MemberId(id))),
            [Err(ApiError::NotCapable); 2],
            "{reason}"
        );
    };
    expect_closed_gate(&mut cluster, "a voter is old");
    cluster.start(MemberId(3), NEW).unwrap();
    expect_closed_gate(&mut cluster, "the learner has never started");
    cluster.start(MemberId(4), OLD).unwrap();
    expect_closed_gate(&mut cluster, "the learner is old");
    cluster.kill(MemberId(3));
    cluster.start(MemberId(4), NEW).unwrap();
    expect_closed_gate(&mut cluster, "a voter is down and may return with the old release");
    cluster.start(MemberId(3), NEW).unwrap();
    cluster.run_until(|cluster| cluster.is_at(V2));
    assert_eq!([1, 2].map(|id| cluster.propose_new_entry(MemberId(id))), [Ok(()); 2]);
    assert_eq!(cluster.failures, []);
}

#[test]
fn old_release_stops_at_the_handshake_the_log_or_the_checkpoint() {
    let mut cluster = TestCluster::new([NEW; 3]);
    cluster.run_until(|cluster| cluster.is_at(V2));
    cluster.change_member(MemberChange::Add(Member { is_learner: true, ..member(MemberId(4)) })).unwrap();
    cluster.start(MemberId(4), OLD).unwrap();
    cluster.run_until(|cluster| cluster.running[&MemberId(4)].peers().stop_reason().is_some());
    assert_eq!(cluster.replica(MemberId(4)).peers().stop_reason(), Some(StopReason::TooOld(TOO_OLD)));
    let state = cluster.replica(MemberId(4)).peers().handshake_state(MemberId(1)).unwrap();
    assert_eq!(
        cluster.replica(MemberId(1)).peers_mut().check(MemberId(4), &state),
        Err(Refusal::PeerTooOld(V2))
    );

    cluster.ignores_refusals = true;
    cluster.run_until(|cluster| !cluster.failures.is_empty());
    assert_eq!(cluster.failures, [(4, Fatal::TooOld(TOO_OLD))]);

    cluster.replica(MemberId(3)).stop();
    cluster.run_until(|cluster| cluster.running[&MemberId(3)].is_stopped());
    assert_eq!(cluster.start(MemberId(3), OLD), Err(open::Error::TooOld(TOO_OLD)));
    cluster.start(MemberId(3), NEW).unwrap();
    assert!(cluster.is_at(V2) && cluster.attributes()[2] == cluster.attributes()[0]);
}

#[test]
fn attributes_of_the_cluster_cannot_be_changed_on_request() {
    let mut cluster = TestCluster::new([NEW, NEW, OLD]);
    let attributes = ClusterAttributes { version: V2, ..Default::default() };
    let change = MemberChange::SetCluster { proposer: MemberId(1), attributes };
    assert_eq!(cluster.change_member(change), Err(ApiError::NotCapable));
}

#[test]
fn founding_survives_restarts_and_is_replaced_by_force_new_cluster() {
    let mut cluster = TestCluster::new([OLD; 3]);
    let first = ClusterAttributes {
        version: V1,
        founding: founding(101, Origin::Bootstrap),
        bootstrapped_at: Some(LAUNCHED_AT),
        claimant: None,
    };
    assert_eq!(cluster.attributes(), [first; 3]);
    (1..=3).for_each(|id| cluster.start(MemberId(id), OLD).unwrap());
    assert_eq!(
        cluster.replica(MemberId(1)).peers().handshake_state(MemberId(2)),
        None,
        "the founding has not been replayed yet"
    );
    cluster.settle();
    assert_eq!(cluster.attributes(), [first; 3]);

    cluster.kill(MemberId(1));
    let config = cluster.config(MemberId(1), OLD);
    force_new_cluster(config, cluster.disks.get_mut(&MemberId(1)).unwrap(), 1 << 60, cluster.now).unwrap();
    cluster.start(MemberId(1), OLD).unwrap();
    let forced = founding(107, Origin::Forced { replaced: first.founding_id() });
    assert_eq!(cluster.attributes()[0].founding, forced);
    let state = cluster.replica(MemberId(2)).peers().handshake_state(MemberId(1)).unwrap();
    assert_eq!(cluster.replica(MemberId(1)).peers_mut().check(MemberId(2), &state), Err(Refusal::Removed));
    assert_eq!(
        cluster.replica(MemberId(1)).peers_mut().check(MemberId(9), &state),
        Err(Refusal::OtherFounding(FoundingId::new(107)))
    );
}

#[test]
fn first_start_that_is_killed_at_any_point_is_not_taken_for_data_loss() {
    for (steps, stalled) in (0..16).flat_map(|steps| [(steps, None), (steps, Some(3))]) {
        let mut cluster = TestCluster::launch([OLD; 3]);
        let until = cluster.now + Duration::from_millis(10) * steps;
        cluster.run_until(|cluster| cluster.now >= until);
        cluster.stalled = stalled;
        if stalled.is_some() {
            cluster.settle();
        }
        cluster.stalled = None;
        cluster.start(MemberId(3), OLD).unwrap();
        cluster.run_until(TestCluster::has_registered);
        assert_eq!(cluster.losses, [0; 0], "killed after {steps} steps; stalled: {stalled:?}");
    }
}

#[test]
fn emptied_member_helps_no_peer_to_become_the_leader() {
    let mut cluster = TestCluster::new([OLD; 3]);
    // Only members 1 and 3 hold the committed entry, and then member 3 loses it.
    cluster.kill(MemberId(2));
    cluster.propose_new_entry(MemberId(1)).unwrap();
    [1, 3].into_iter().for_each(|id| cluster.kill(MemberId(id)));
    cluster.disks.remove(&MemberId(3));
    [2, 3].into_iter().for_each(|id| cluster.start(MemberId(id), OLD).unwrap());
    cluster.settle();
    assert_eq!(cluster.losses, [3]);
    assert!(cluster.running.values().all(|replica| replica.shared.raft.leader().is_none()));
    cluster.start(MemberId(1), OLD).unwrap();
    cluster.run_until(|cluster| {
        !cluster.running[&MemberId(3)].shared.raft.is_recovering() && cluster.has_registered()
    });
    assert_eq!(cluster.propose_new_entry(MemberId(1)), Err(ApiError::LeaseExists));
}

#[test]
fn only_voter_is_stopped_by_a_peer_that_joined_in_a_part_of_the_log_that_it_lost() {
    let mut cluster = TestCluster::new([OLD; 3]);
    for id in [2, 3] {
        cluster.change_member(MemberChange::Remove(MemberId(id))).unwrap();
        cluster.kill(MemberId(id));
    }
    cluster.change_member(MemberChange::Add(Member { is_learner: true, ..member(MemberId(4)) })).unwrap();
    let state = PeerState {
        receiver_has_run: true,
        ..cluster.replica(MemberId(1)).peers().handshake_state(MemberId(5)).unwrap()
    };
    cluster.replica(MemberId(1)).stop();
    cluster.run_until(|cluster| cluster.running[&MemberId(1)].is_stopped());
    cluster.start(MemberId(1), OLD).unwrap();
    assert_eq!(
        cluster.replica(MemberId(1)).peers_mut().check(MemberId(5), &state),
        Err(Refusal::UnknownPeer)
    );

    cluster.settle();
    let replica = cluster.replica(MemberId(1));
    assert_eq!(replica.peers_mut().check(MemberId(4), &state), Ok(()));
    assert_eq!(replica.peers_mut().check(MemberId(2), &state), Err(Refusal::Removed));
    let leftover = PeerState { speaks_for_cluster: false, ..state };
    assert_eq!(replica.peers_mut().check(MemberId(5), &leftover), Err(Refusal::UnknownPeer));
    assert_eq!(replica.peers().stop_reason(), None);
    let reason = StopReason::Refounded { peer: MemberId(5) };
    assert_eq!(replica.peers_mut().check(MemberId(5), &state), Err(Refusal::MustStop(reason)));
    assert_eq!(replica.peers().stop_reason(), Some(reason));
}
