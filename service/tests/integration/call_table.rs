//! Tests that a call releases everything that it holds, whatever its state and however it ends, and that
//! streams that require a leader end without one.

use std::time::Duration;

use net::pb::etcdserverpb::{self as pb, watch_request::RequestUnion};
use net::pb::{health, v3electionpb, v3lockpb};
use prost::Message;

use super::cluster::TestCluster;
use super::node::{Node, ON_FRONTEND};
use super::{COMPACT, DEFRAGMENT, PUT, RANGE, WINDOW, fill, get, put, range};

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
const HEALTH_WATCH: &str = "/grpc.health.v1.Health/Watch";
const OBSERVE: &str = "/v3electionpb.Election/Observe";

type Headers<'a> = &'a [(&'static str, &'a str)];

#[derive(Clone, Copy, Debug)]
enum Ending {
    Cancel,
    Close,
    Deadline,
}

/// Returns three members, of which the first is the leader and has 200 keys.
pub(crate) fn three_members() -> TestCluster {
    with_keys(3)
}

fn with_keys(member_count: u64) -> TestCluster {
    let mut cluster = TestCluster::led_by_first(member_count);
    let client = cluster.connect(0);
    for n in 0..200 {
        cluster.nodes[0].send(client, PUT, &put(&format!("k{n:03}"), &"v".repeat(2000)));
    }
    cluster.run_until_idle();
    cluster
}

fn create_watcher() -> pb::WatchRequest {
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// Starts a call. The request stream stays open if the method has one.
fn start(node: &mut Node, client: usize, path: &str, headers: Headers<'_>, request: &impl Message) -> u32 {
    let stream = node.open_stream(client, path, headers);
    node.push(client, stream, request, ![WATCH, KEEP_ALIVE].contains(&path));
    stream
}

/// Starts a call on a connection that reads no responses, runs the member until the call is in the state that
/// `state` names, and ends it. It does so once for each [`Ending`], and checks that nothing remains.
fn check_endings(node: &mut Node, (path, headers): (&str, Headers<'_>), request: &impl Message, state: &str) {
    let held = |node: &mut Node| {
        let held = node.dispatchers().map(|dispatcher| {
            let (usage, watches) = (dispatcher.usage(), dispatcher.stats().watches);
            (usage.states, usage.streamed_responses, usage.oldest_pin, watches, usage.accounted_bytes)
        });
        held.collect::<Vec<_>>()
    };
    for ending in [Ending::Cancel, Ending::Close, Ending::Deadline] {
        let client = node.connect(0);
        let before = held(node);
        let headers = [headers, &[("grpc-timeout", "1m")]].concat();
        let stream = start(node, client, path, &headers, request);
        while node.dispatchers().all(|dispatcher| !dispatcher.usage().states.contains_key(state)) {
            assert!(node.run_once(), "{path} did not reach the expected state");
        }
        match ending {
            Ending::Cancel => node.cancel(client, stream),
            Ending::Close => node.close(client),
            Ending::Deadline => node.advance_time(Duration::from_millis(2)),
        }
        assert_eq!(node.dispatcher.usage().states, before[0].0, "{path}, {ending:?}");
        assert_eq!(node.dispatcher.usage().oldest_pin, before[0].2, "{path}, {ending:?}");
        // The HTTP/2 stream stays accounted until the client has read the status and ended its request.
        if matches!(ending, Ending::Deadline) {
            node.open_windows(client, stream, 1 << 20);
            if [WATCH, KEEP_ALIVE].contains(&path) {
                node.half_close(client, stream);
            }
        }
        node.run_until_idle();
        assert_eq!(held(node), before, "{path}, {ending:?}");
    }
}

/// Runs `test` with the clients on the replica thread, and then on a frontend thread.
fn on_both_threads(test: impl Fn()) {
    for on_frontend in [false, true] {
        ON_FRONTEND.set(on_frontend);
        test();
    }
}

#[test]
fn every_kind_of_call_releases_its_state_however_it_ends() {
    on_both_threads(|| {
        let mut cluster = three_members();
        // No peer messages are delivered during the checks, so a read index is never reached.
        let node = &mut cluster.nodes[0];
        macro_rules! check {
            ($path:expr, $request:expr, $state:expr) => {
                check_endings(node, ($path, &[]), &$request, $state)
            };
        }
        let all = pb::RangeRequest { serializable: true, ..range("k", "l") };
        check!(RANGE, get("k"), "Held");
        check!(RANGE, all, "Scanning");
        check!(RANGE, all, "Responding");
        check!(RANGE_STREAM, all, "Responding");
        check!(SNAPSHOT, pb::SnapshotRequest {}, "Held");
        // A sole voter has its read index at once.
        let sole = &mut with_keys(1).nodes[0];
        check_endings(sole, (SNAPSHOT, &[]), &pb::SnapshotRequest {}, "Scanning");
        check_endings(sole, (SNAPSHOT, &[]), &pb::SnapshotRequest {}, "Responding");
        check_endings(
            sole,
            ("/etcdserverpb.Maintenance/HashKV", &[]),
            &pb::HashKvRequest::default(),
            "Scanning",
        );
        check!(WATCH, create_watcher(), "Watch");
        check!(KEEP_ALIVE, pb::LeaseKeepAliveRequest { id: 7 }, "KeepAlive");
        check!(HEALTH_WATCH, health::HealthCheckRequest::default(), "HealthWatch");
        let lock = v3lockpb::LockRequest { name: "l".into(), lease: 7 };
        check!("/v3lockpb.Lock/Lock", lock, "Concurrency");
        let user = pb::AuthUserAddRequest { name: "u".into(), password: "p".into(), ..Default::default() };
        check_endings(sole, ("/etcdserverpb.Auth/UserAdd", &[]), &user, "Password");
        if ON_FRONTEND.get() {
            check!(PUT, put("a", "1"), "Forwarded");
        }
        assert_eq!((node.open_calls(), node.dispatcher.usage().oldest_pin), (0, None));
        cluster.run_for(Duration::from_secs(1));
        assert!(cluster.nodes[0].dispatchers().all(|dispatcher| dispatcher.usage().waiting_calls == 0));
    });
}

#[test]
fn snapshot_is_served_without_a_quorum() {
    on_both_threads(|| {
        let node = &mut three_members().nodes[0];
        let client = node.connect(1 << 20);
        let snapshot = node.send(client, SNAPSHOT, &pb::SnapshotRequest {});
        for _ in 0..25 {
            node.run_until_idle();
            node.advance_time(Duration::from_millis(100));
        }
        assert_eq!(node.stream(client, snapshot).status, Some(0));
    });
}

#[test]
fn calls_that_wait_for_their_token_release_their_state_however_they_end() {
    on_both_threads(|| {
        let mut cluster = three_members();
        let client = cluster.connect(0);
        let path = |method| format!("/etcdserverpb.Auth/{method}");
        let root = || "root".to_owned();
        let user = pb::AuthUserAddRequest { name: root(), password: "p".into(), ..Default::default() };
        cluster.call::<pb::AuthUserAddResponse>(0, client, &path("UserAdd"), &user).unwrap();
        let grant = pb::AuthUserGrantRoleRequest { user: root(), role: root() };
        cluster.call::<pb::AuthUserGrantRoleResponse>(0, client, &path("UserGrantRole"), &grant).unwrap();
        let enable = pb::AuthEnableRequest {};
        cluster.call::<pb::AuthEnableResponse>(0, client, &path("AuthEnable"), &enable).unwrap();
        let (node, token) = (&mut cluster.nodes[0], &[("token", "letters.99999")][..]);
        let awaits = "AwaitingAuth";
        check_endings(node, (WATCH, token), &create_watcher(), awaits);
        check_endings(node, (KEEP_ALIVE, token), &pb::LeaseKeepAliveRequest { id: 7 }, awaits);
        check_endings(node, (PUT, token), &put("a", "1"), "Held");
        cluster.run_for(Duration::from_secs(1));
        assert_eq!(cluster.nodes[0].open_calls(), 0);
    });
}

#[test]
fn calls_that_wait_for_reclaim_release_their_state_however_they_end() {
    on_both_threads(|| {
        let mut node = Node::new();
        let (writer, reader) = (node.connect(WINDOW), node.connect(0));
        fill(&mut node, writer, 10, 500);
        // The unread response pins its revision, which holds back reclaim.
        node.send(reader, RANGE, &range("k", "l"));
        node.run_until_idle();
        fill(&mut node, writer, 10, 500);
        let compact = |revision, physical| pb::CompactionRequest { revision, physical };
        node.call::<pb::CompactionResponse>(writer, COMPACT, &compact(20, false)).unwrap();
        let awaits = "AwaitingReclaim";
        check_endings(&mut node, (DEFRAGMENT, &[]), &pb::DefragmentRequest {}, awaits);

        // A physical compaction that ends before it is applied must not enter the table afterwards.
        node.block_wal(true);
        let stream = node.send(writer, COMPACT, &compact(21, true));
        node.run_until_idle();
        node.cancel(writer, stream);
        node.run_until_idle();
        node.block_wal(false);
        node.run_until_idle();
        assert_eq!(node.replica.store().published_state().compacted.0, 21);
        assert_eq!(node.open_calls(), 1, "only the unread response is open");
    });
}

#[test]
fn streams_that_require_a_leader_end_when_quorum_is_lost() {
    on_both_threads(|| {
        let mut cluster = three_members();
        let node = &mut cluster.nodes[0];
        let (client, slow) = (node.connect(WINDOW), node.connect(0));
        let all = pb::RangeRequest { serializable: true, ..range("k", "l") };
        let [required, others] = [&[("hasleader", "true")][..], &[]].map(|headers| {
            let observe = v3electionpb::LeaderRequest { name: "e".into() };
            [
                (client, start(node, client, WATCH, headers, &create_watcher())),
                (client, start(node, client, KEEP_ALIVE, headers, &pb::LeaseKeepAliveRequest { id: 7 })),
                (client, start(node, client, HEALTH_WATCH, headers, &health::HealthCheckRequest::default())),
                (client, start(node, client, OBSERVE, headers, &observe)),
                (slow, start(node, slow, RANGE_STREAM, headers, &all)),
            ]
        });
        let unary = node.send_with(slow, RANGE, &[("hasleader", "true")], &all);
        // The snapshot must be larger than all the buffers between the replica thread and the client.
        for n in 0..8 {
            node.send(client, PUT, &put(&format!("z{n}"), &"v".repeat(500_000)));
            node.run_until_idle();
        }
        cluster.run_for(Duration::from_millis(500));
        let node = &mut cluster.nodes[0];
        let snapshot = node.send_with(slow, SNAPSHOT, &[("hasleader", "true")], &pb::SnapshotRequest {});
        let run_alone = |node: &mut Node, tenths| {
            for _ in 0..tenths {
                node.advance_time(Duration::from_millis(100));
                node.run_until_idle();
            }
        };
        run_alone(node, 25);
        assert!(node.replica.raft().leader().is_none());
        assert!(required.iter().all(|&(client, stream)| node.stream(client, stream).status.is_none()));
        run_alone(node, 25);
        for (client, stream) in required.into_iter().chain([(slow, snapshot)]) {
            node.open_windows(client, stream, 1 << 24);
            node.run_until_idle();
            let ended = node.stream(client, stream);
            assert_eq!((ended.status, &ended.message[..]), (Some(14), "etcdserver: no leader"), "{stream}");
        }
        assert!(others.iter().all(|&(client, stream)| node.stream(client, stream).status.is_none()));
        node.open_windows(slow, unary, 1 << 24);
        node.run_until_idle();
        assert_eq!(node.take_response::<pb::RangeResponse>(slow, unary).unwrap().kvs.len(), 200);
    });
}
