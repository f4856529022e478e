//! Tests of a graceful shutdown in a cluster whose other members stop at the same time.

use super::*;

#[test]
fn write_that_has_lost_its_quorum_does_not_delay_the_last_checkpoint() {
    for id in [1, 2].map(MemberId) {
        let mut cluster = TestCluster::new([OLD; 3]);
        [1, 2, 3]
            .map(MemberId)
            .into_iter()
            .filter(|other| *other != id)
            .for_each(|other| cluster.kill(other));
        let (now, grant) = (cluster.now, Write::LeaseGrant(LeaseGrant { id: LeaseId(1), ttl: 60 }));
        cluster.replica(id).writes_mut().propose(now, CallId(1), &grant, 0).unwrap();
        cluster.replica(id).stop();
        cluster.run_until(|cluster| cluster.running[&id].is_stopped());
        assert_eq!(cluster.replica(id).writes.pending_count(), 1, "member {id} waited for the timeout");
    }
}
