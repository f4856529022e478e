//! Tests that one client cannot hurt another, and that a valid client is slowed down instead of failed. They
//! use small limits, and each runs on the replica thread and on a frontend thread.

use std::sync::Arc;
use std::time::Duration;

use net::grpc::stats::Resource;
use net::h2::abuse;
use net::pb::etcdserverpb as pb;
use prost::Message;
use service::{ClientMemory, ConnKind};
use test_client::frame::setting;
use test_client::grpc::frame_message;

use super::auth::{create, node_with_auth, token};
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

/// Starts `count` puts of `len` bytes whose frames the client interleaves, and returns their streams.
fn start_uploads(node: &mut Node, client: usize, count: usize, len: usize) -> Vec<u32> {
    let body = bytes::Bytes::from(frame_message(&put("key", &"v".repeat(len)).encode_to_vec(), false));
    let streams: Vec<u32> = (0..count).map(|_| node.open_stream(client, PUT, &[])).collect();
    streams.iter().for_each(|&stream| node.queue_body(client, stream, body.clone(), true));
    node.send_frames(client);
    streams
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
fn concurrent_large_writes_wait_for_credit_instead_of_failing() {
    // Connections that also serve HTTP start with windows of 1 MiB.
    for (kind, connections, streams) in
        [(ConnKind::Grpc, 1, 60), (ConnKind::GrpcAndHttp, 1, 60), (ConnKind::GrpcAndHttp, 15, 4)]
    {
        on_both_threads(|| {
            let memory = limit_memory(4 << 20);
            let mut node = Node::new();
            let clients: Vec<usize> = (0..connections).map(|_| node.connect_as(kind, WINDOW)).collect();
            node.block_wal(true);
            let uploads: Vec<Vec<u32>> =
                clients.iter().map(|&client| start_uploads(&mut node, client, streams, 200_000)).collect();
            node.run_until_idle();
            assert!(memory.used_bytes() <= memory.limit_bytes());
            let get = node.send(clients[0], RANGE, &pb::RangeRequest { serializable: true, ..get("key") });
            node.run_until_idle();
            assert_succeeded(&mut node, clients[0], &[get]);
            node.block_wal(false);
            node.run_until_idle();
            clients
                .iter()
                .zip(&uploads)
                .for_each(|(&client, streams)| assert_succeeded(&mut node, client, streams));
            assert!(slowed(&node, Resource::Memory) > 0);
            assert_eq!(node.dispatcher.usage().accounted_bytes, 0);
        });
    }
}

#[test]
fn throttled_connection_keeps_its_streams_going_and_gets_its_window_back() {
    on_both_threads(|| {
        limit_memory(2 << 20);
        let mut node = Node::new();
        let client = node.connect(WINDOW);
        let (keep_alive, watch) =
            (node.open_stream(client, KEEP_ALIVE, &[]), node.open_stream(client, WATCH, &[]));
        // This uses up more of the window than a throttled stream has.
        (0..1000).for_each(|id| node.send_message(client, keep_alive, &pb::LeaseKeepAliveRequest { id }));
        node.block_wal(true);
        let uploads = start_uploads(&mut node, client, 8, 200_000);
        node.run_until_idle();
        (0..2000).for_each(|id| node.send_message(client, keep_alive, &pb::LeaseKeepAliveRequest { id }));
        node.send_message(client, watch, &create(&"k".repeat(5000)));
        node.run_until_idle();
        assert_eq!(node.messages::<pb::LeaseKeepAliveResponse>(client, keep_alive).len(), 3000);
        node.block_wal(false);
        node.run_until_idle();
        assert_succeeded(&mut node, client, &uploads);
        assert!(node.messages::<pb::WatchResponse>(client, watch)[0].created);
        node.advance_time(Duration::from_secs(2));
        node.call::<pb::PutResponse>(client, PUT, &put("a", "1")).unwrap();
        let settings = node.write(client, |http2| http2.server_settings.clone());
        let windows =
            settings.iter().filter(|(id, _)| *id == setting::INITIAL_WINDOW_SIZE).map(|(_, bytes)| *bytes);
        assert_eq!(windows.collect::<Vec<u32>>(), [1024, 65_535]);
    });
}

/// Starts three puts of 1 MB that never continue.
fn stall_uploads(node: &mut Node, host: u8) {
    let prefix = [&[0][..], &1_000_000u32.to_be_bytes(), &[0]].concat();
    let client = connect(node, host);
    for _ in 0..3 {
        let stream = node.open_stream(client, PUT, &[]);
        node.push_body(client, stream, &prefix, false);
    }
}

#[test]
fn client_within_its_equal_part_does_not_wait_for_the_stalled_uploads_of_others() {
    on_both_threads(|| {
        limit_memory(8 << 20);
        let mut node = Node::new();
        (10..20).for_each(|host| stall_uploads(&mut node, host));
        let client = connect(&mut node, 1);
        let uploads = start_uploads(&mut node, client, 20, 50_000);
        node.run_until_idle();
        assert_succeeded(&mut node, client, &uploads);
    });
}

#[test]
fn stalled_upload_delays_another_connection_of_its_client_by_a_second() {
    on_both_threads(|| {
        limit_memory(8 << 20);
        let mut node = Node::new();
        (0..if ON_FRONTEND.get() { 1 } else { 2 }).for_each(|_| stall_uploads(&mut node, 1));
        let client = connect(&mut node, 1);
        let uploads = start_uploads(&mut node, client, 1, 100_000);
        node.run_until_idle();
        assert_eq!(ended(&mut node, client, &uploads), 0);
        node.advance_time(Duration::from_secs(1));
        node.run_until_idle();
        assert_succeeded(&mut node, client, &uploads);
    });
}

#[test]
fn only_requests_that_cannot_wait_for_other_clients_keep_their_reservation_over_http2() {
    let keeps = service::http::gateway::keeps_reservation;
    assert!(keeps("/v3/kv/put") && keeps("/v3beta/election/proclaim?a=b"));
    for target in ["/v3/lock/lock", "/v3/election/campaign?a=b", "/v3/lock/%6cock", "/v3/none", "/metrics"] {
        assert!(!keeps(target), "{target}");
    }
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
fn clients_that_reserve_memory_and_stall_do_not_shut_others_out() {
    on_both_threads(|| {
        limit_memory(8 << 20);
        let mut node = Node::new();
        (10..20).for_each(|host| stall_uploads(&mut node, host));
        let client = connect(&mut node, 1);
        let uploads = start_uploads(&mut node, client, 1, 900_000);
        for _ in 0..2 {
            node.run_until_idle();
            node.advance_time(Duration::from_secs(1));
        }
        node.run_until_idle();
        assert_succeeded(&mut node, client, &uploads);
    });
}

#[test]
fn message_times_out_only_if_it_has_credit_and_makes_no_progress() {
    limit_memory(1 << 20);
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    let body = frame_message(&put("key", &"v".repeat(100_000)).encode_to_vec(), false);
    let [slow, waiting] = [(); 2].map(|()| node.open_stream(client, PUT, &[]));
    node.push_body(client, slow, &body[..10], false);
    // If this stream used up its window, the pauses of the other one would count as a deadlock.
    node.push_body(client, waiting, &body[..10], false);
    for part in body[10..].chunks(20_000).take(3) {
        node.push_body(client, slow, part, false);
        node.advance_time(abuse::MESSAGE_TIME_MAX);
        node.run_until_idle();
        assert_eq!(ended(&mut node, client, &[slow, waiting]), 0);
    }
    node.push_body(client, slow, &body[60_010..60_020], false);
    node.advance_time(abuse::MESSAGE_TIME_MAX);
    node.run_until_idle();
    assert_eq!(node.take_response::<()>(client, slow), Err(failure(4, abuse::MESSAGE_TIMEOUT)));
    node.push_body(client, waiting, &body[10..], true);
    node.run_until_idle();
    assert_succeeded(&mut node, client, &[waiting]);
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
            check(client, &[("token", &outdated)], if uses_jwt { 3 } else { 16 });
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

fn started_calls(node: &Node) -> u64 {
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

/// Returns a node with 4 MB of values, and a client whose responses are limited only by the window of its connection.
/// The test must open that window.
fn node_with_slow_client() -> (Node, usize) {
    let mut node = Node::new();
    let writer = node.connect(WINDOW);
    fill(&mut node, writer, 400, 10_000);
    let client = node.connect(1 << 30);
    node.set_window_updates(client, false);
    (node, client)
}

#[test]
fn lists_and_a_snapshot_share_a_slow_connection_and_let_small_responses_pass() {
    for step in [16 << 10, 50 << 10, 200 << 10] {
        on_both_threads(|| {
            let (mut node, client) = node_with_slow_client();
            let [first, second] = [(); 2].map(|()| node.send(client, RANGE, &range("k", "l")));
            let snapshot = node.send(client, "/etcdserverpb.Maintenance/Snapshot", &pb::SnapshotRequest {});
            for _ in 0..(3 << 20) / step {
                node.run_until_idle();
                node.write(client, |http2| http2.grant(0, step));
            }
            let lens = [first, second, snapshot].map(|stream| node.stream(client, stream).body.len());
            let total: usize = lens.iter().sum();
            assert!(lens.iter().all(|len| *len > total / 10), "{lens:?} bytes in steps of {step}");

            let small = node.send(client, RANGE, &get("absent"));
            node.run_until_idle();
            node.write(client, |http2| http2.grant(0, step));
            node.run_until_idle();
            assert_succeeded(&mut node, client, &[small]);
        });
    }
}

#[test]
fn small_responses_that_saturate_a_connection_do_not_stop_a_watch_a_list_or_a_snapshot() {
    for step in [16 << 10, 50 << 10, 200 << 10] {
        on_both_threads(|| {
            let (mut node, client) = node_with_slow_client();
            let watch = node.open_stream(client, WATCH, &[]);
            let replay = pb::WatchCreateRequest {
                key: "k".into(),
                range_end: "l".into(),
                start_revision: 1,
                ..Default::default()
            };
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(replay));
            node.send_message(client, watch, &pb::WatchRequest { request_union });
            let list = node.send(client, RANGE, &range("k", "l"));
            let snapshot = node.send(client, "/etcdserverpb.Maintenance/Snapshot", &pb::SnapshotRequest {});

            let page = pb::RangeRequest { limit: 1, ..range("k", "l") };
            let mut pages = Vec::new();
            let mut lens_after = |bytes: u32| {
                for _ in 0..bytes / step {
                    pages.retain(|&stream| node.stream(client, stream).end.is_none());
                    pages.extend(burst(&mut node, client, RANGE, &[], &page, 50 - pages.len()));
                    node.run_until_idle();
                    node.write(client, |http2| http2.grant(0, step));
                    node.run_until_idle();
                }
                [watch, list, snapshot].map(|stream| node.stream(client, stream).body.len())
            };
            let (before, after) = (lens_after(2 << 20), lens_after(4 << 20));
            assert!(
                before.iter().zip(&after).all(|(before, after)| before < after),
                "{before:?} and then {after:?} bytes in steps of {step}"
            );
        });
    }
}
