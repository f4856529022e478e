//! Tests that the calls which cannot finish do not delay a shutdown.

use engine::error::ApiError;
use engine::types::MemberId;
use net::pb::etcdserverpb as pb;

use super::cluster::TestCluster;
use super::node::{Node, ON_FRONTEND};
use super::{PUT, RANGE, WINDOW, failure, get, put};

const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

fn shut_down(node: &mut Node, client: usize) {
    let now = node.now;
    node.expect_goaway(client);
    node.dispatchers().for_each(|dispatcher| dispatcher.shutdown(now));
}

#[track_caller]
fn assert_stopped(node: &mut Node, client: usize, streams: [u32; 2]) {
    node.run_until_idle();
    for stream in streams {
        assert_eq!(node.take_response::<()>(client, stream), Err(failure(14, ApiError::Stopped.text())));
    }
}

#[test]
fn open_and_new_renewal_streams_end() {
    for on_frontend in [false, true] {
        ON_FRONTEND.set(on_frontend);
        let mut node = Node::new();
        let client = node.connect(WINDOW);
        let open = node.open_stream(client, KEEP_ALIVE, &[]);
        node.run_until_idle();
        shut_down(&mut node, client);
        let new = node.open_stream(client, KEEP_ALIVE, &[]);
        assert_stopped(&mut node, client, [open, new]);
    }
}

#[test]
fn calls_that_wait_for_a_new_store_end() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    node.dispatcher.suspend();
    let waiting = node.send(client, PUT, &put("a", "1"));
    shut_down(&mut node, client);
    let new = node.send(client, RANGE, &get("a"));
    assert_stopped(&mut node, client, [waiting, new]);
}

#[test]
fn calls_end_only_if_they_lack_a_quorum() {
    let mut cluster = TestCluster::led_by_first(3);
    let client = cluster.connect(0);
    let disconnect = |node: &mut Node, peer| {
        let streams = [node.send(client, PUT, &put("a", "1")), node.send(client, RANGE, &get("a"))];
        node.run_until_idle();
        node.replica.peers_mut().on_connected(node.now, peer);
        node.replica.peers_mut().on_disconnected(peer);
        node.replica.stop_waiting_for_quorum();
        streams
    };
    let [write, _] = disconnect(&mut cluster.nodes[0], MemberId(2));
    cluster.run_until_idle();
    let leader = &mut cluster.nodes[0];
    leader.take_response::<pb::PutResponse>(client, write).unwrap();
    let streams = disconnect(leader, MemberId(3));
    assert_stopped(leader, client, streams);
}
