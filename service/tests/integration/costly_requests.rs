//! Tests that a client whose requests take much work to decode or to apply delays others by at most two of them,
//! however many it sends. They use small shares, and each runs with one thread and with a frontend thread.

use net::pb::etcdserverpb::{self as pb, request_op};
use service::ConnKind;

use super::auth::{node_with_auth, token, without_password_id};
use super::node::{INPUT_UNITS, JWT, Node, ON_FRONTEND};
use super::{ALARM, DELETE, PUT, RANGE, TXN, WINDOW, get, get_op, put, put_op, range};

const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";

/// With this share, 3,200 units of work may be in flight.
const SHARE_UNITS: u32 = 100;

/// The number of costly requests that a test sends at once.
const FLOOD_LEN: usize = 12;

fn on_both_threads(test: impl Fn()) {
    for on_frontend in [false, true] {
        ON_FRONTEND.set(on_frontend);
        test();
    }
}

fn connect(node: &mut Node, host: u8) -> usize {
    node.connect_from(ConnKind::Grpc, WINDOW, Some(([192, 0, 2, host], 5000).into()))
}

/// Writes 500 keys that begin with `prefix` and are attached to `lease`.
fn fill(node: &mut Node, client: usize, prefix: &str, lease: i64) {
    for batch in 0..5 {
        let put = |number| pb::PutRequest { lease, ..put(&format!("{prefix}{batch}{number:02}"), "") };
        let ops = (0..100).map(|n| pb::RequestOp { request: Some(request_op::Request::RequestPut(put(n))) });
        node.call::<()>(client, TXN, &pb::TxnRequest { success: ops.collect(), ..Default::default() })
            .unwrap();
    }
}

fn delete(prefix: &str) -> pb::DeleteRangeRequest {
    let (key, range_end) = (prefix.to_owned().into(), format!("{prefix}~").into());
    pb::DeleteRangeRequest { key, range_end, prev_kv: false }
}

fn succeeded(node: &mut Node, client: usize, streams: &[u32]) -> usize {
    streams.iter().filter(|&&stream| node.stream(client, stream).status == Some(0)).count()
}

/// Checks that of the requests that `send` makes while the WAL is blocked, only one enters the log ahead of another
/// client's write, and that all of them succeed.
fn check_one_write_goes_first(node: &mut Node, offender: usize, send: impl Fn(&mut Node, usize) -> u32) {
    let other = connect(node, 1);
    let before = node.replica.raft().last_index().0;
    node.block_wal(true);
    let flood: Vec<u32> = (0..FLOOD_LEN).map(|number| send(node, number)).collect();
    node.run_until_idle();
    assert_eq!(node.replica.raft().last_index().0 - before, 1);
    let calls = [node.send(other, PUT, &put("other", "1")), node.send(other, RANGE, &get("other"))];
    node.run_until_idle();
    node.block_wal(false);
    while succeeded(node, other, &calls) < calls.len() {
        assert!(node.run_once(), "the calls are stuck");
    }
    assert!(succeeded(node, offender, &flood) <= 2);
    node.run_until_idle();
    assert_eq!(succeeded(node, offender, &flood), FLOOD_LEN);
}

#[test]
fn deletes_of_large_ranges_enter_the_log_one_at_a_time_even_if_they_find_only_tombstones() {
    INPUT_UNITS.set(SHARE_UNITS);
    on_both_threads(|| {
        let mut node = Node::new();
        let offender = connect(&mut node, 2);
        fill(&mut node, offender, "k", 0);
        for _ in 0..2 {
            check_one_write_goes_first(&mut node, offender, |node, _| {
                node.send(offender, DELETE, &delete("k"))
            });
        }
    });
}

#[test]
fn transactions_that_read_or_compare_large_ranges_enter_the_log_one_at_a_time() {
    INPUT_UNITS.set(SHARE_UNITS);
    on_both_threads(|| {
        let mut node = Node::new();
        let offender = connect(&mut node, 2);
        fill(&mut node, offender, "k", 0);
        let read = pb::RequestOp { request: Some(request_op::Request::RequestRange(range("k", "l"))) };
        let compare = pb::Compare { key: "k".into(), range_end: "l".into(), ..Default::default() };
        for txn in [
            pb::TxnRequest { success: vec![put_op("a", "1"), read], ..Default::default() },
            pb::TxnRequest { compare: vec![compare], failure: vec![put_op("a", "1")], ..Default::default() },
        ] {
            check_one_write_goes_first(&mut node, offender, |node, _| node.send(offender, TXN, &txn));
        }
    });
}

#[test]
fn revocations_of_large_leases_enter_the_log_one_at_a_time() {
    INPUT_UNITS.set(SHARE_UNITS);
    on_both_threads(|| {
        let mut node = Node::new();
        let offender = connect(&mut node, 2);
        for id in 1..=FLOOD_LEN as i64 {
            node.call::<()>(offender, GRANT, &pb::LeaseGrantRequest { id, ttl: 600 }).unwrap();
            fill(&mut node, offender, &format!("a-key-of-lease-{id}-"), id);
        }
        check_one_write_goes_first(&mut node, offender, |node, number| {
            node.send(offender, REVOKE, &pb::LeaseRevokeRequest { id: number as i64 + 1 })
        });
    });
}

#[test]
fn lone_client_has_many_ordinary_writes_in_flight() {
    INPUT_UNITS.set(service::Config::INPUT_UNITS);
    on_both_threads(|| {
        let mut node = Node::new();
        let client = connect(&mut node, 1);
        fill(&mut node, client, "k", 0);
        let before = node.replica.raft().last_index().0;
        node.block_wal(true);
        (0..300).for_each(|number| _ = node.send(client, DELETE, &delete(&format!("k{number:03}"))));
        (0..3000).for_each(|_| _ = node.send(client, PUT, &put("a", "1")));
        node.run_until_idle();
        assert_eq!(node.replica.raft().last_index().0 - before, 3300);
    });
}

#[test]
fn replica_thread_decodes_forwarded_requests_within_the_shares_of_their_clients() {
    INPUT_UNITS.set(SHARE_UNITS);
    ON_FRONTEND.set(true);
    let (mut node, admin) = node_with_auth();
    let root = token(&mut node, admin, "root");
    let (anonymous, other) = (connect(&mut node, 2), connect(&mut node, 1));
    let ops = (0..100).map(|number| get_op(&number.to_string())).chain([put_op("a", "1")]);
    let txn = pb::TxnRequest { success: ops.collect(), ..Default::default() };
    // All requests reach the replica thread in one batch.
    node.set_queues_full(true, false);
    let flood: Vec<u32> = (0..FLOOD_LEN).map(|_| node.send(anonymous, TXN, &txn)).collect();
    node.run_until_idle();
    let write = node.send_with(other, PUT, &[("token", &root)], &put("a", "1"));
    node.run_until_idle();
    node.set_queues_full(false, false);
    let ended =
        |node: &mut Node| flood.iter().filter(|&&id| node.stream(anonymous, id).end.is_some()).count();
    while succeeded(&mut node, other, &[write]) == 0 {
        assert!(node.run_once(), "the write is stuck");
    }
    assert!(ended(&mut node) <= 2, "{} requests went first", ended(&mut node));
    // A call that waits for its turn holds nothing once it is cancelled.
    node.cancel(anonymous, flood[FLOOD_LEN - 1]);
    node.run_until_idle();
    assert!(flood[..FLOOD_LEN - 1].iter().all(|&id| node.stream(anonymous, id).status == Some(3)));
    assert_eq!((node.open_calls(), node.forwarded_calls()), (0, 0));
}

#[test]
fn calls_that_wait_for_the_same_read_index_continue_within_the_share_of_their_client() {
    INPUT_UNITS.set(SHARE_UNITS);
    let mut cluster = super::call_table::three_members();
    let client = cluster.connect(0);
    let ops = (0..100).map(|number| get_op(&number.to_string()));
    let txn = pb::TxnRequest { success: ops.collect(), ..Default::default() };
    let node = &mut cluster.nodes[0];
    let before = node.dispatcher.charged_units();
    let reads: Vec<u32> = (0..FLOOD_LEN).map(|_| node.send(client, TXN, &txn)).collect();
    node.run_until_idle();
    let input_units = node.dispatcher.charged_units() - before;
    cluster.run_until_idle();
    let node = &mut cluster.nodes[0];
    assert_eq!(succeeded(node, client, &reads), FLOOD_LEN);
    assert!(
        node.dispatcher.charged_units() - before > input_units * 3 / 2,
        "the second decoding is not charged"
    );
}

#[test]
fn user_who_does_not_exist_adds_nothing_to_the_log_with_any_method() {
    JWT.set(true);
    on_both_threads(|| {
        let (mut node, client) = node_with_auth();
        // Such a token still passes the authentication after its user has been deleted.
        let [root, deleted] =
            ["root", "ann"].map(|name| without_password_id(&token(&mut node, client, name)));
        let delete = pb::AuthUserDeleteRequest { name: "ann".into() };
        node.send_with(client, "/etcdserverpb.Auth/UserDelete", &[("token", &root)], &delete);
        node.run_until_idle();
        let unknown = node.connect(WINDOW);
        let conn = node.conn(unknown);
        node.dispatcher.connections_mut().set_client_cert(conn, &super::certificate("nobody"));
        let last_index = node.replica.raft().last_index();
        let nested = request_op::Request::RequestTxn(pb::TxnRequest::default());
        let txn =
            pb::TxnRequest { success: vec![pb::RequestOp { request: Some(nested) }], ..Default::default() };
        for (client, headers, code) in [(client, &[("token", &*deleted)][..], 3), (unknown, &[], 7)] {
            let denied = [
                node.send_with(client, GRANT, headers, &pb::LeaseGrantRequest { id: 1, ttl: 60 }),
                node.send_with(client, REVOKE, headers, &pb::LeaseRevokeRequest { id: 1 }),
                node.send_with(client, TXN, headers, &txn),
            ];
            // A health check with a certificate that is not a user's lists the alarms.
            let alarms = node.send_with(client, ALARM, headers, &());
            service::route::ROUTES
                .iter()
                .for_each(|route| _ = node.send_with(client, route.path, headers, &()));
            node.run_until_idle();
            assert_eq!(denied.map(|stream| node.stream(client, stream).status), [Some(code); 3]);
            assert_eq!(succeeded(&mut node, client, &[alarms]), 1);
        }
        assert_eq!(node.replica.raft().last_index(), last_index);
    });
}
