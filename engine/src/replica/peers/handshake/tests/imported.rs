//! Tests of members whose stores are unverified, as after an import from etcd.

use storage::disk::{FileName, Owner};

use super::*;
use crate::replica::CheckSchedule;
use crate::replica::{Notice, markers};
use crate::request::{AlarmKind, Compact, Put};

fn put(value: &[u8], ignore_lease: bool) -> Write<'_> {
    Write::Put(Put { key: value, value, ignore_lease, ..Put::default() })
}

/// Returns a stopped cluster whose logs end with `last`. Its other entries are the same in every call.
fn stopped_after(last: &Write<'_>) -> TestCluster {
    let mut cluster = TestCluster::new([OLD; 3]);
    // The final entry makes the commit index of `last` durable.
    for write in [&put(b"first", false), last, &put(b"missing", true)] {
        let now = cluster.now;
        cluster.replica(MemberId(1)).writes_mut().propose(now, CallId(1), write, 0).unwrap();
        let _ = cluster.wait_for_result();
    }
    cluster.settle();
    (1..=3).for_each(|id| cluster.kill(MemberId(id)));
    cluster
}

fn start_unverified(cluster: &mut TestCluster, id: MemberId) {
    let mut config = cluster.config(id, OLD);
    config.raft.pre_vote = false;
    let interval = Some(Duration::from_secs(1));
    config.corruption_checks = CheckSchedule { revision_interval: interval, compaction_interval: interval };
    let disk = cluster.disks.get_mut(&id).unwrap();
    markers::mark_imported(disk).unwrap();
    let opened = open::open(config, disk, None, cluster.starts << 40, cluster.now).unwrap();
    cluster.running.insert(id, opened.replica);
}

fn is_verified(cluster: &TestCluster) -> bool {
    cluster.running.values().all(|replica| replica.status().rejection().is_none())
}

fn has_wal_work(replica: &mut Replica) -> bool {
    let mut work = std::iter::from_fn(|| replica.poll_work());
    work.any(|work| matches!(work, Work::Disk(token, _) if token.owner == Owner::Wal))
}

#[test]
fn member_promises_nothing_and_serves_nothing_until_it_has_a_quorum() {
    let mut cluster = stopped_after(&put(b"a", false));
    start_unverified(&mut cluster, MemberId(3));
    let term = cluster.replica(MemberId(3)).shared.raft.term();
    cluster.settle();
    let waiting = cluster.replica(MemberId(3));
    assert_eq!((waiting.shared.raft.term(), waiting.shared.raft.has_participated()), (term, false));
    assert_eq!(waiting.status().rejection(), Some(ApiError::Switching));
    assert_eq!(waiting.peers().voters_missing_for_quorum(), 1);
    for id in [1, 2] {
        start_unverified(&mut cluster, MemberId(id));
        cluster.run_until(is_verified);
        assert!(cluster.running.values().all(|replica| replica.shared.raft.has_participated()));
    }
    assert_eq!(cluster.failures, []);
}

/// A rollback to etcd refuses a member that has the marker, and advises to start it and to try again once it serves.
#[test]
fn member_that_is_stopped_as_soon_as_it_serves_has_removed_its_marker() {
    let mut cluster = stopped_after(&put(b"a", false));
    (1..=3).for_each(|id| start_unverified(&mut cluster, MemberId(id)));
    cluster.run_until(is_verified);
    for (id, replica) in &mut cluster.running {
        let disk = cluster.disks.get_mut(id).unwrap();
        replica.stop();
        while !replica.is_stopped() {
            replica.advance(cluster.now).unwrap();
            if let Some(work) = replica.poll_work() {
                replica.perform_blocking(work, disk).unwrap();
            }
        }
        assert!(!markers::exists(disk, FileName::UnverifiedImport).unwrap(), "{id}");
    }
}

/// Reports to both members of each pair that they are connected.
fn connect(cluster: &mut TestCluster, pairs: &[(u64, u64)]) {
    let now = cluster.now;
    for (local, peer) in pairs.iter().flat_map(|&(a, b)| [(a, b), (b, a)]) {
        cluster.replica(MemberId(local)).peers_mut().on_connected(now, MemberId(peer));
    }
}

#[test]
fn connected_quorum_of_imported_members_serves_before_an_election_timeout() {
    let quorums: [&[(u64, u64)]; 3] = [&[(1, 3)], &[(2, 3)], &[(1, 2), (1, 3), (2, 3)]];
    // A member that has waited is already a pre-candidate.
    for (pairs, has_waited) in quorums.into_iter().flat_map(|pairs| [(pairs, false), (pairs, true)]) {
        let mut cluster = stopped_after(&put(b"a", false));
        start_unverified(&mut cluster, MemberId(3));
        if has_waited {
            cluster.settle();
        }
        for id in [1, 2].into_iter().filter(|id| pairs.contains(&(*id, 3))) {
            start_unverified(&mut cluster, MemberId(id));
        }
        let replayed_at = cluster.now + Duration::from_millis(50);
        cluster.run_until(|cluster| cluster.now >= replayed_at);
        connect(&mut cluster, pairs);
        cluster.run_until(is_verified);
        let elapsed = cluster.now - replayed_at;
        let limit = cluster.replica(MemberId(3)).config().election_timeout() / 2;
        assert!(elapsed < limit, "{pairs:?} took {elapsed:?}; has waited: {has_waited}");
    }
}

#[test]
fn quorum_that_was_not_imported_waits_for_its_election_timeout() {
    let mut cluster = stopped_after(&put(b"a", false));
    [1, 2].into_iter().for_each(|id| cluster.start(MemberId(id), OLD).unwrap());
    connect(&mut cluster, &[(1, 2)]);
    assert!(cluster.running.values().all(|replica| replica.shared.raft.role() == raft::Role::Follower));
}

#[test]
fn nothing_leaves_a_member_until_its_rollback_is_durably_closed() {
    let mut cluster = stopped_after(&put(b"a", false));
    [1, 2].into_iter().for_each(|id| start_unverified(&mut cluster, MemberId(id)));
    cluster.run_until(is_verified);
    let id = MemberId(3);
    start_unverified(&mut cluster, id);
    cluster.stalled = Some(3);
    cluster.run_until(|cluster| cluster.running[&id].shared.raft.has_participated());
    let mut replica = cluster.running.remove(&id).unwrap();
    replica.advance(cluster.now).unwrap();

    let Some(Work::Disk(token, op)) = replica.poll_work() else { panic!("the member has no disk work") };
    assert_eq!(op.file(), FileName::RollbackOpen);
    assert!(!has_wal_work(&mut replica) && replica.poll_message().is_none());
    replica.on_disk(token, cluster.disks.get_mut(&id).unwrap().run(op)).unwrap();
    assert_eq!(replica.poll_notice(), Some(Notice::RollbackClosed));
    assert!(has_wal_work(&mut replica) && replica.poll_message().is_some());
}

#[test]
fn differing_store_is_damage_whether_its_member_follows_or_leads() {
    // A put that ignores the lease of a missing key fails, and so takes no revision.
    let writes = [
        put(b"a", false),
        put(b"b", false),
        put(b"c", true),
        Write::Compact(Compact { revision: 2, physical: false }),
    ];
    for (theirs, ours) in [(0, 1), (0, 2), (2, 0), (2, 3), (3, 2)] {
        for leads in [false, true] {
            let mut cluster = stopped_after(&writes[theirs]);
            cluster
                .disks
                .insert(MemberId(3), stopped_after(&writes[ours]).disks.remove(&MemberId(3)).unwrap());
            [1, 2].into_iter().for_each(|id| start_unverified(&mut cluster, MemberId(id)));
            cluster.run_until(is_verified);
            start_unverified(&mut cluster, MemberId(3));
            if leads {
                let leader =
                    cluster.running.values_mut().find(|replica| replica.shared.raft.is_leader()).unwrap();
                leader.shared.raft.transfer(MemberId(3)).unwrap();
                // Member 3 must not get a hash before it has been elected.
                for step in 0.. {
                    assert!(step < STEPS_MAX, "member 3 was not elected");
                    if cluster.replica(MemberId(3)).shared.raft.is_leader() {
                        break;
                    }
                    cluster.replica(MemberId(3)).integrity.on_read(false);
                    let before = cluster.now;
                    cluster.run_until(|cluster| cluster.now > before);
                }
            }
            cluster.run_until(|cluster| !cluster.failures.is_empty() || is_verified(cluster));
            assert!(
                matches!(&cluster.failures[..], [(3, fatal)] if fatal.is_damage()),
                "writes {theirs} and {ours}, leads: {leads}: {:?}",
                cluster.failures
            );
        }
    }
}

#[test]
fn differing_store_raises_no_alarm_while_it_is_unverified() {
    let mut cluster = stopped_after(&put(b"a", false));
    cluster.disks.insert(MemberId(3), stopped_after(&put(b"b", false)).disks.remove(&MemberId(3)).unwrap());
    [1, 2].into_iter().for_each(|id| start_unverified(&mut cluster, MemberId(id)));
    cluster.run_until(is_verified);
    start_unverified(&mut cluster, MemberId(3));
    // Without its disk, member 3 cannot catch up, and so cannot complete its verification.
    cluster.stalled = Some(3);
    cluster.settle();
    assert!(cluster.replica(MemberId(3)).integrity().is_verifying_import());
    assert!(!cluster.replica(MemberId(1)).shared.store.has_alarm(AlarmKind::Corrupt));

    cluster.stalled = None;
    cluster.run_until(|cluster| !cluster.failures.is_empty());
    assert!(matches!(&cluster.failures[..], [(3, fatal)] if fatal.is_damage()), "{:?}", cluster.failures);
    cluster.settle();
    assert!(!cluster.replica(MemberId(1)).shared.store.has_alarm(AlarmKind::Corrupt));
}
