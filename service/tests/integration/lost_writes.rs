//! Tests what happens to a follower's writes if they do not reach the leader.

use std::time::Duration;

use engine::types::MemberId;
use net::pb::etcdserverpb as pb;

use super::cluster::TestCluster;
use super::node::ON_FRONTEND;
use super::{PUT, RANGE, put, range};

const LEADER: MemberId = MemberId(1);

/// Runs `test` with a cluster and a client of its second member, without and with frontend threads.
fn through_follower(test: impl Fn(TestCluster, usize)) {
    for on_frontend in [false, true] {
        ON_FRONTEND.set(on_frontend);
        let mut cluster = TestCluster::led_by_first(3);
        let client = cluster.connect(1);
        test(cluster, client);
    }
}

/// Sends a put, and delivers all messages except those to `unreachable`.
fn send(cluster: &mut TestCluster, client: usize, key: &str, unreachable: Option<MemberId>) -> u32 {
    cluster.unreachable_member = unreachable;
    let stream = cluster.nodes[1].send(client, PUT, &put(key, ""));
    cluster.run_until_idle();
    stream
}

/// Returns the version of each key.
fn versions(cluster: &mut TestCluster, client: usize) -> Vec<(String, i64)> {
    let found: pb::RangeResponse = cluster.call(1, client, RANGE, &range("a", "z")).unwrap();
    found.kvs.iter().map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), kv.version)).collect()
}

#[test]
fn writes_that_a_failed_connection_may_have_lost_are_applied_exactly_once() {
    through_follower(|mut cluster, client| {
        // The first write arrives, but the follower does not learn that.
        let mut streams = vec![send(&mut cluster, client, "a", Some(MemberId(2)))];
        streams.extend(["b", "c"].map(|key| send(&mut cluster, client, key, Some(LEADER))));
        cluster.nodes[1].replica.on_unreachable(LEADER);
        streams.push(send(&mut cluster, client, "d", Some(LEADER)));
        cluster.nodes[1].replica.on_unreachable(LEADER);
        streams.push(send(&mut cluster, client, "e", None));
        cluster.run_for(Duration::from_secs(1));
        for stream in streams {
            cluster.nodes[1].take_response::<pb::PutResponse>(client, stream).unwrap();
        }
        assert_eq!(versions(&mut cluster, client), ["a", "b", "c", "d", "e"].map(|key| (key.to_owned(), 1)));
    });
}

#[test]
fn write_whose_call_has_ended_is_not_sent_again() {
    for leader_stays in [true, false] {
        through_follower(|mut cluster, client| {
            cluster.unreachable_member = Some(LEADER);
            let [kept, ended] = ["a", "b"].map(|key| cluster.nodes[1].send(client, PUT, &put(key, "")));
            cluster.run_until_idle();
            cluster.nodes[1].cancel(client, ended);
            cluster.run_until_idle();
            if leader_stays {
                cluster.unreachable_member = None;
                cluster.nodes[1].replica.on_unreachable(LEADER);
            }
            cluster.run_for(Duration::from_secs(5));
            cluster.nodes[1].take_response::<pb::PutResponse>(client, kept).unwrap();
            assert_eq!(versions(&mut cluster, client), [("a".to_owned(), 1)], "leader stays: {leader_stays}");
            assert_eq!(cluster.nodes[1].replica_thread().0.usage().waiting_calls, 0);
        });
    }
}

#[test]
fn write_whose_call_ends_while_there_is_no_leader_is_never_proposed() {
    through_follower(|mut cluster, client| {
        cluster.unreachable_member = Some(MemberId(2));
        cluster.run_for(Duration::from_secs(3));
        assert_eq!(cluster.nodes[1].replica.raft().leader(), None);
        let [_, ended] = ["a", "b"].map(|key| send(&mut cluster, client, key, Some(MemberId(2))));
        cluster.nodes[1].cancel(client, ended);
        cluster.run_until_idle();
        cluster.unreachable_member = None;
        cluster.run_for(Duration::from_secs(1));
        assert_eq!(versions(&mut cluster, client), [("a".to_owned(), 1)]);
    });
}

/// Regression test: the leader went on reading forwarded writes, and dropped those beyond Raft's limit.
#[test]
fn leader_whose_wal_lags_makes_writes_wait_before_raft_would_reject_them() {
    let mut cluster = TestCluster::led_by_first(3);
    let (own, forwarding) = (cluster.connect(0), cluster.connect(1));
    // A put in the branch that is not taken leaves the history alone, which could otherwise cause backpressure too.
    let put =
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put("a", &"v".repeat(1 << 20)))) };
    let txn = pb::TxnRequest { failure: vec![put], ..Default::default() };
    cluster.nodes[0].block_wal(true);
    while !cluster.nodes[0].replica.needs_backpressure() {
        cluster.call::<pb::TxnResponse>(1, forwarding, "/etcdserverpb.KV/Txn", &txn).unwrap();
    }
    let leader = &mut cluster.nodes[0];
    let pending_bytes = leader.replica.raft().pending_bytes();
    assert!(pending_bytes < leader.replica.config().raft.uncommitted_bytes_max / 5 * 4, "{pending_bytes}");
    let waiting = leader.send(own, PUT, &super::put("b", "1"));
    cluster.run_until_idle();
    assert_eq!(cluster.nodes[0].replica.raft().pending_bytes(), pending_bytes);

    cluster.nodes[0].block_wal(false);
    cluster.run_until_idle();
    assert!(!cluster.nodes[0].replica.needs_backpressure());
    cluster.nodes[0].take_response::<pb::PutResponse>(own, waiting).unwrap();
}
