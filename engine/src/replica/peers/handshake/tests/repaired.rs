//! Tests that a repaired member verifies its store, even if it cannot write the marker that says so.

use storage::deletion::{self, Evidence};

use super::*;
use crate::quarantine;
use crate::replica::tests::fixtures;

const REPAIRED: MemberId = MemberId(3);
const MARKER: FileName = FileName::UnverifiedRepair;

/// Returns whether the member would verify its store if it were restarted now.
fn verifies_after_restart(cluster: &mut TestCluster) -> bool {
    let config = cluster.config(REPAIRED, OLD);
    let mut disk = cluster.disks[&REPAIRED].clone();
    let opened = open::open_or_repair(config, &mut disk, None, cluster.starts << 40, cluster.now).unwrap();
    opened.replica.integrity().is_verifying_repair()
}

/// Runs one step in which the verification starts again, so that it stays pending after the recovery has ended.
fn step_unverified(cluster: &mut TestCluster) {
    cluster.replica(REPAIRED).integrity.verify_repair();
    let before = cluster.now;
    cluster.run_until(|cluster| cluster.now > before);
}

#[test]
fn wal_records_the_end_of_a_recovery_only_after_the_marker_is_durable() {
    let mut cluster = TestCluster::new([OLD; 3]);
    cluster.settle();
    cluster.failing_file = Some(MARKER);
    cluster.replica(REPAIRED).peers_mut().report_data_loss().unwrap();
    for step in 0.. {
        assert!(step < STEPS_MAX, "the member did not recover");
        step_unverified(&mut cluster);
        if step > 100 && !cluster.replica(REPAIRED).raft().is_recovering() {
            break;
        }
    }

    // The member stores entries meanwhile, because a quorum may need it.
    let now = cluster.now;
    let leader = cluster.replica(MemberId(1));
    let index = leader.raft().last_index().next();
    leader.writes_mut().propose(now, CallId::DETACHED, &fixtures::put(b"value"), 0).unwrap();
    (0..10).for_each(|_| step_unverified(&mut cluster));
    assert_eq!(cluster.replica(REPAIRED).raft().durable_index(), index);
    assert!(cluster.replica(REPAIRED).integrity().is_verifying_repair());
    assert!(verifies_after_restart(&mut cluster));

    // A marker that can never be written does not keep the member from serving.
    cluster.run_until(|cluster| !cluster.running[&REPAIRED].integrity().is_verifying_repair());
    cluster.settle();
    assert!(!verifies_after_restart(&mut cluster));
}

#[test]
fn snapshot_ends_a_quarantine_only_after_the_marker_is_durable() {
    let mut cluster = TestCluster::new([OLD; 3]);
    cluster.kill(REPAIRED);
    let config = cluster.config(REPAIRED, OLD);
    let disk = cluster.disks.get_mut(&REPAIRED).unwrap();
    quarantine::begin(disk, "damage").unwrap();
    let opened = open::open_or_repair(config, disk, None, cluster.starts << 40, cluster.now).unwrap();
    disk.run(deletion::remove(MARKER, Evidence::NoUserData)).unwrap();
    cluster.running.insert(REPAIRED, opened.replica);
    cluster.run_until(|cluster| cluster.running[&REPAIRED].needs_reopen());
    assert!(verifies_after_restart(&mut cluster));
}
