//! Tests that one client cannot hurt another, and that a valid client is slowed down instead of failed. They
//! use small limits, and each runs on the replica thread and on a frontend thread.

use std::sync::Arc;
use std::time::Duration;

use net::grpc::stats::Resource;
use net::h2::abuse;
use net::pb::etcdserverpb as pb;
use prost::Message;
use service::{ClientMemory, ConnKind};
use test_client::grpc::frame_message;

use super::auth::{node_with_auth, token, without_password_id};
use super::node::{CLIENT_MEMORY, INPUT_UNITS, JWT, Node, ON_FRONTEND};
use super::{PUT, RANGE, WINDOW, failure, fill, get, put, range};

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

pub(super) fn on_both_threads(test: impl Fn()) {
    for on_frontend in [false, true] {
        ON_FRONTEND.set(on_frontend);
        test();
    }
}

pub(super) fn limit_memory(bytes: usize) -> Arc<ClientMemory> {
    let memory = Arc::new(ClientMemory::new(bytes));
    CLIENT_MEMORY.set(Some(Arc::clone(&memory)));
    memory
}

/// Connects from the address that ends in `host`.
pub(super) fn connect(node: &mut Node, host: u8) -> usize {
    node.connect_from(ConnKind::Grpc, WINDOW, Some(([192, 0, 2, host], 5000).into()))
}

/// Sends `count` copies of a small request in one read, and returns their streams.
fn burst(
    node: &mut Node,
    client: usize,
    path: &str,
    headers: &[(&str, &str)],
    request: &impl Message,
    count: usize,
) -> Vec<u32> {
    let body = frame_message(&request.encode_to_vec(), false);
    node.write(client, |http2| {
        let send = |_| {
            let stream = http2.open_call(path, headers);
            http2.send_data(stream, &body, true);
            stream
        };
        (0..count).map(send).collect()
    })
}

pub(super) fn ended(node: &mut Node, client: usize, streams: &[u32]) -> usize {
    streams.iter().filter(|&&stream| node.stream(client, stream).end.is_some()).count()
}

pub(super) fn assert_succeeded(node: &mut Node, client: usize, streams: &[u32]) {
    for &stream in streams {
        let stream = node.stream(client, stream);
        assert_eq!((stream.status, &*stream.message), (Some(0), ""), "{:?}", stream.end);
    }
}

/// Runs iterations until a call has ended, and returns their number.
fn iterations_until_end(node: &mut Node, client: usize, stream: u32) -> usize {
    let mut iterations = 0;
    while node.stream(client, stream).end.is_none() {
        assert!(node.run_once(), "the call is stuck");
        iterations += 1;
    }
    iterations
}

fn slowed(node: &Node, resource: Resource) -> u64 {
    node.dispatcher.connections().call_stats().slowed_requests(resource)
}

#[test]
fn memory_limit_spares_the_largest_connection_if_another_client_is_larger() {
    on_both_threads(|| {
        let memory = limit_memory(128 << 10);
        let mut node = Node::new();
        let watching = connect(&mut node, 1);
        let watches: Vec<u32> = (0..20).map(|_| node.open_stream(watching, WATCH, &[])).collect();
        for _ in 0..40 {
            let offender = connect(&mut node, 2);
            (0..2).for_each(|_| _ = node.open_stream(offender, WATCH, &[]));
            assert!(memory.used_bytes() <= memory.limit_bytes());
        }
        node.run_until_idle();
        assert_eq!(ended(&mut node, watching, &watches), 0);
    });
}

#[test]
fn connection_belongs_to_its_only_user_and_otherwise_to_its_address() {
    on_both_threads(|| {
        let (mut node, admin) = node_with_auth();
        let [root, ann] = ["root", "ann"].map(|name| token(&mut node, admin, name));
        let client = connect(&mut node, 1);
        let address = service::ClientId::Address([192, 0, 2, 1].into());
        let user = service::ClientId::named("ann");
        for (token, expected) in
            [("unknown", address), (&ann, user), ("unknown", user), (&root, address), (&ann, address)]
        {
            node.send_with(client, PUT, &[("token", token)], &put("a", "1"));
            node.run_until_idle();
            assert_eq!(node.dispatcher.connections().client(node.conn(client)), Some(expected));
        }
    });
}

#[test]
fn queued_writes_time_out_together_if_none_succeeds() {
    on_both_threads(|| {
        let mut node = Node::with(|config| config.raft.uncommitted_bytes_max = 64 << 10);
        let client = connect(&mut node, 1);
        node.block_wal(true);
        let writes = burst(&mut node, client, PUT, &[], &put("a", &"v".repeat(2000)), 30);
        node.run_until_idle();
        node.advance_time(Duration::from_secs(8));
        node.run_until_idle();
        assert_eq!(ended(&mut node, client, &writes), writes.len());
        // Only the outcome of a write that has been proposed is unknown.
        let [first, last] = [0, 29].map(|at| node.take_response::<()>(client, writes[at]));
        assert_eq!(first, Err(failure(14, "etcdserver: request timed out")));
        assert_eq!(last, Err(failure(4, "context deadline exceeded")));
    });
}

#[test]
fn message_times_out_only_if_it_makes_no_progress() {
    limit_memory(1 << 20);
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    let body = frame_message(&put("key", &"v".repeat(100_000)).encode_to_vec(), false);
    let slow = node.open_stream(client, PUT, &[]);
    node.push_body(client, slow, &body[..10], false);
    for part in body[10..].chunks(20_000).take(3) {
        node.push_body(client, slow, part, false);
        node.advance_time(abuse::MESSAGE_TIME_MAX);
        node.run_until_idle();
        assert_eq!(ended(&mut node, client, &[slow]), 0);
    }
    node.push_body(client, slow, &body[60_010..60_020], false);
    node.advance_time(abuse::MESSAGE_TIME_MAX);
    node.run_until_idle();
    assert_eq!(node.take_response::<()>(client, slow), Err(failure(4, abuse::MESSAGE_TIMEOUT)));
}

#[test]
fn writes_beyond_the_proposal_budget_wait_and_clients_take_turns() {
    on_both_threads(|| {
        let mut node = Node::with(|config| config.raft.uncommitted_bytes_max = 64 << 10);
        let [offender, other] = [1, 2].map(|host| connect(&mut node, host));
        node.block_wal(true);
        let flood: Vec<u32> =
            (0..300).map(|_| node.send(offender, PUT, &put("a", &"v".repeat(8000)))).collect();
        node.run_until_idle();
        let writes = burst(&mut node, other, PUT, &[], &put("b", "1"), 50);
        node.block_wal(false);
        iterations_until_end(&mut node, other, writes[49]);
        assert!(ended(&mut node, offender, &flood) < 50);
        node.run_until_idle();
        assert_succeeded(&mut node, other, &writes);
        assert_succeeded(&mut node, offender, &flood);
        assert!(slowed(&node, Resource::Proposals) > 300);
    });
}

#[test]
fn writes_without_valid_credentials_do_not_reach_the_log() {
    for uses_jwt in [false, true] {
        JWT.set(uses_jwt);
        on_both_threads(|| {
            let (mut node, client) = node_with_auth();
            let [root, outdated] = ["root", "ann"].map(|name| token(&mut node, client, name));
            let delete = pb::AuthUserDeleteRequest { name: "ann".into() };
            node.send_with(client, "/etcdserverpb.Auth/UserDelete", &[("token", &root)], &delete);
            node.run_until_idle();
            let unknown = node.connect(WINDOW);
            let conn = node.conn(unknown);
            node.dispatcher.connections_mut().set_client_cert(conn, &super::certificate("nobody"));
            let last_index = node.replica.raft().last_index();
            let mut check = |client, headers: &[(&'static str, &str)], code| {
                let stream = node.send_with(client, PUT, headers, &put("a", "1"));
                node.run_until_idle();
                assert_eq!(node.stream(client, stream).status, Some(code), "{headers:?}");
            };
            check(client, &[], 3);
            check(client, &[("token", "letters.99999")], 16);
            check(client, &[("token", &outdated)], 16);
            if uses_jwt {
                check(client, &[("token", &without_password_id(&outdated))], 3);
            }
            check(unknown, &[], 7);
            // An empty message is a valid request of most methods, and only logins may be proposed
            // anonymously.
            for route in service::route::ROUTES {
                node.send(client, route.path, &());
            }
            node.run_until_idle();
            assert_eq!(node.replica.raft().last_index(), last_index);
        });
    }
}

#[test]
fn anonymous_write_on_a_lagging_member_succeeds_once_authentication_is_disabled() {
    let mut cluster = super::call_table::three_members();
    let (admin, client) = (cluster.connect(0), cluster.connect(2));
    super::auth::enable_auth(&mut cluster, admin);
    let login = pb::AuthenticateRequest { name: "root".into(), password: "pass".into() };
    let root = cluster.call::<pb::AuthenticateResponse>(0, admin, AUTHENTICATE, &login).unwrap().token;
    cluster.run_for(Duration::from_secs(1));
    assert!(cluster.nodes[2].replica.auth().enabled);
    cluster.unreachable_member = Some(cluster.nodes[2].replica.member());
    let disable =
        cluster.nodes[0].send_with(admin, "/etcdserverpb.Auth/AuthDisable", &[("token", &root)], &());
    cluster.run_until_idle();
    assert_succeeded(&mut cluster.nodes[0], admin, &[disable]);
    assert!(cluster.nodes[2].replica.auth().enabled);
    let write = cluster.nodes[2].send(client, PUT, &put("a", "1"));
    cluster.unreachable_member = None;
    cluster.run_for(Duration::from_secs(1));
    assert_succeeded(&mut cluster.nodes[2], client, &[write]);
}

#[test]
fn full_password_queue_rejects_only_the_client_that_filled_it_and_logs_that() {
    on_both_threads(|| {
        let (mut node, _) = node_with_auth();
        let [offender, other] = [1, 2].map(|host| connect(&mut node, host));
        let login =
            |password: &str| pb::AuthenticateRequest { name: "ann".into(), password: password.into() };
        node.holds_passwords = true;
        let flood: Vec<u32> = (0..4100).map(|_| node.send(offender, AUTHENTICATE, &login("wrong"))).collect();
        let valid = node.send(other, AUTHENTICATE, &login("pass"));
        node.run_until_idle();
        assert_eq!(ended(&mut node, offender, &flood), 5);
        assert_eq!(
            node.take_response::<()>(offender, flood[4099]),
            Err(failure(2, "etcdserver: too many requests"))
        );
        let (now, dispatcher) = (node.now, node.dispatchers().last().unwrap());
        let logged = (abuse::PASSWORD_QUEUE_FULL, Some(([192, 0, 2, 1], 5000).into()));
        assert_eq!(dispatcher.connections_mut().admission_mut().take_rejections(), [logged; 5]);
        for _ in 0..2 {
            let (dispatcher, replica) = node.replica_thread();
            let job = dispatcher.poll_password().unwrap();
            dispatcher.on_password(now, job.run(4, [7; 16]), replica).unwrap();
        }
        node.run_until_idle();
        assert_succeeded(&mut node, other, &[valid]);
        assert_eq!(slowed(&node, Resource::Passwords), 6);
    });
}

/// Makes the client at address 2 send 500 reads on each of `connections` connections, at once.
fn flood_with_reads(node: &mut Node, connections: usize) -> Vec<(usize, Vec<u32>)> {
    let offenders: Vec<usize> = (0..connections).map(|_| connect(node, 2)).collect();
    let read = pb::RangeRequest { serializable: true, ..get("a") };
    offenders.into_iter().map(|client| (client, burst(node, client, RANGE, &[], &read, 500))).collect()
}

pub(super) fn started_calls(node: &Node) -> u64 {
    node.dispatcher.connections().call_stats().counts().iter().map(|counts| counts.started).sum()
}

#[test]
fn input_of_a_client_is_limited_in_each_iteration_however_many_connections_it_has() {
    INPUT_UNITS.set(500);
    on_both_threads(|| {
        let mut node = Node::new();
        let other = connect(&mut node, 1);
        let floods = flood_with_reads(&mut node, 6);
        let mut before = 0;
        for _ in 0..20 {
            let started = started_calls(&node);
            assert!(
                (1..=70).contains(&(started - std::mem::replace(&mut before, started))),
                "{started} calls"
            );
            node.run_once();
        }
        let write = node.send(other, PUT, &put("a", "1"));
        assert!(iterations_until_end(&mut node, other, write) <= 4);
        assert!(
            floods.iter().all(|(client, streams)| (1..500).contains(&ended(&mut node, *client, streams)))
        );
        node.run_until_idle();
        floods.iter().for_each(|(client, streams)| assert_succeeded(&mut node, *client, streams));
        assert!((2900..3000).contains(&slowed(&node, Resource::EventLoop)));
    });
}

#[test]
fn messages_in_one_frame_are_subject_to_the_share_too() {
    INPUT_UNITS.set(500);
    let mut node = Node::new();
    let client = connect(&mut node, 1);
    let stream = node.open_stream(client, KEEP_ALIVE, &[]);
    node.push_body(client, stream, &frame_message(&[], false).repeat(3000), true);
    assert!(iterations_until_end(&mut node, client, stream) > 30);
    assert_eq!(node.messages::<pb::LeaseKeepAliveResponse>(client, stream).len(), 3000);
}

#[test]
fn lease_renewals_overtake_the_other_input_of_their_own_client() {
    INPUT_UNITS.set(500);
    on_both_threads(|| {
        let mut node = Node::new();
        let renewing = connect(&mut node, 2);
        let stream = node.open_stream(renewing, KEEP_ALIVE, &[]);
        flood_with_reads(&mut node, 20);
        for id in 0..5 {
            node.send_message(renewing, stream, &pb::LeaseKeepAliveRequest { id });
            (0..2).for_each(|_| _ = node.run_once());
            assert_eq!(node.messages::<pb::LeaseKeepAliveResponse>(renewing, stream).len(), 1);
        }
    });
}

#[test]
fn scans_take_turns_by_client_and_not_by_call() {
    on_both_threads(|| {
        let mut node = Node::new();
        let [offender, other] = [1, 2].map(|host| connect(&mut node, host));
        fill(&mut node, offender, 3000, 1);
        // Beside a recent write, an iteration has only one turn.
        node.advance_time(Duration::from_millis(100));
        let scan = pb::RangeRequest { serializable: true, max_mod_revision: 1, ..range("k", "l") };
        let flood = burst(&mut node, offender, RANGE, &[], &scan, 100);
        let list = node.send(other, RANGE, &scan);
        assert!(iterations_until_end(&mut node, other, list) <= 3);
        assert_eq!(ended(&mut node, offender, &flood), 0);
    });
}
