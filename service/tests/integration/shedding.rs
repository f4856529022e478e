//! Tests what clients see while a stuck member cannot serve them.

use std::cell::RefCell;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use engine::error::ApiError;
use engine::replica::view::{MemberStatus, StartupPhase};
use engine::types::MemberId;
use net::grpc::{Code, LocalCall, Metadata, Status};
use net::h2::Reason;
use net::pb::etcdserverpb::{self as pb, watch_request::RequestUnion};
use net::pb::health::{self, health_check_response::ServingStatus};
use net::pb::v3lockpb::LockRequest;
use prost::Message;
use storage::disk::Owner;
use test_client::StreamEnd;

use super::cluster::TestCluster;
use super::node::{Node, ON_FRONTEND};
use super::{PUT, RANGE, get, put};
use service::route::Method;
use service::rpc::concurrency::{self, Winners, cancel::CancelGuard};
use service::{Delegation, LocalCaller, MemberCall, RpcError};

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const STUCK: &str = "etcdserver: member is stuck; use another member (writes to the disk do not complete)";
const TIMED_OUT: &str = "etcdserver: request timed out, because the member is stuck; its outcome is unknown \
                         (writes to the disk do not complete)";
const REFUSED: Option<StreamEnd> = Some(StreamEnd::Reset(Reason::RefusedStream as u32));
const REQUIRE_LEADER: &[(&str, &str)] = &[("hasleader", "true")];
const RENEWAL: pb::LeaseKeepAliveRequest = pb::LeaseKeepAliveRequest { id: 1 };
const STEP: Duration = Duration::from_millis(100);

/// A cluster of three, with a client of its leader and one of the follower whose disk will hang.
struct Scene {
    cluster: TestCluster,
    writer: usize,
    client: usize,
}

/// Runs `test` with the clients on the replica threads, and then on frontend threads.
fn on_both_threads(test: impl Fn(Scene)) {
    for on_frontend in [false, true] {
        ON_FRONTEND.set(on_frontend);
        let mut cluster = TestCluster::led_by_first(3);
        let (writer, client) = (cluster.connect(0), cluster.connect(1));
        cluster.nodes[1].expect_goaway(client);
        // Only an old connection gets a GOAWAY frame.
        cluster.run_for(Duration::from_secs(3));
        test(Scene { cluster, writer, client });
    }
}

impl Scene {
    fn follower(&mut self) -> &mut Node {
        &mut self.cluster.nodes[1]
    }

    fn write(&mut self, key: &str, value: &str) {
        self.cluster.call::<pb::PutResponse>(0, self.writer, PUT, &put(key, value)).unwrap();
    }

    fn is_shedding(&mut self) -> bool {
        self.follower().replica.status().shedding.is_some()
    }

    /// Hangs the follower's WAL, and withholds further entries as a full window would.
    fn starve(&mut self) {
        self.follower().block_wal(true);
        self.write("pending", "");
        self.cluster.starved_member = Some(MemberId(2));
        self.write("withheld", "");
    }

    /// Starves the follower, and runs the cluster until the follower sheds its clients.
    ///
    /// `start` runs before each tick. Its last result is returned, and no peer has seen its calls by then.
    fn hang_with<T>(&mut self, mut start: impl FnMut(&mut Node) -> T) -> T {
        self.starve();
        for _ in 0..100 {
            self.cluster.run_until_idle();
            let started = start(self.follower());
            self.follower().run_until_idle();
            self.cluster.nodes.iter_mut().for_each(|node| node.advance_time(STEP));
            if self.is_shedding() {
                return started;
            }
        }
        panic!("the follower does not shed its clients");
    }

    fn hang(&mut self) {
        self.hang_with(|_| ());
        self.cluster.run_until_idle();
    }

    fn recover(&mut self) {
        self.follower().block_wal(false);
        self.cluster.starved_member = None;
        self.cluster.run_until_idle();
        self.cluster.run_for(Duration::from_secs(1));
        assert!(!self.is_shedding());
    }

    /// Lets a second pass for the follower, in which it exchanges no messages.
    fn wait_alone(&mut self) {
        for _ in 0..10 {
            self.follower().advance_time(STEP);
            self.follower().run_until_idle();
        }
    }

    /// Makes a call to the follower as the JSON gateway does, and returns its result, which must be there at
    /// once.
    fn call_local<M: Message + Default>(&mut self, path: &str, request: &impl Message) -> Result<M, Status> {
        next(&mut start_local(self.follower(), path, request)).expect("the call has completed")
    }
}

fn start_local(node: &mut Node, path: &str, request: &impl Message) -> LocalCall {
    start_local_with(node, path, Metadata::default(), request)
}

fn start_local_with(node: &mut Node, path: &str, metadata: Metadata, request: &impl Message) -> LocalCall {
    let caller = LocalCaller::Client(metadata, None);
    let call = node.dispatcher.connections_mut().call_local(node.now, path, caller).unwrap();
    call.send(request.encode_to_vec());
    node.run_until_idle();
    call
}

/// Returns the next message or error of a call, or `None` if it has nothing to report now.
fn next<M: Message + Default>(call: &mut LocalCall) -> Option<Result<M, Status>> {
    let Poll::Ready(next) = call.poll_message(&mut Context::from_waker(Waker::noop())) else { return None };
    Some(next?.map(|message| M::decode(&message[..]).unwrap()))
}

fn watch(key: &str) -> pb::WatchRequest {
    let create = pb::WatchCreateRequest { key: key.to_owned().into(), ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

fn stuck() -> Status {
    Status::new(Code::Unavailable, STUCK)
}

/// The streams of a client that never reopens them. Each has had a response.
struct Streams {
    watch: u32,
    gateway: LocalCall,
    renewals: u32,
}

impl Streams {
    fn open(scene: &mut Scene) -> Streams {
        let (client, grant) = (scene.client, pb::LeaseGrantRequest { id: 1, ttl: 60 });
        scene.cluster.call::<()>(0, scene.writer, "/etcdserverpb.Lease/LeaseGrant", &grant).unwrap();
        let node = scene.follower();
        let [watches, renewals] = [WATCH, KEEP_ALIVE].map(|path| node.open_stream(client, path, &[]));
        node.send_message(client, watches, &watch("a"));
        node.send_message(client, renewals, &RENEWAL);
        let mut gateway = start_local(node, WATCH, &watch("a"));
        assert!(next::<pb::WatchResponse>(&mut gateway).unwrap().unwrap().created);
        scene.cluster.run_until_idle();
        let node = scene.follower();
        assert!(node.messages::<pb::WatchResponse>(client, watches)[0].created);
        assert_eq!(node.messages::<pb::LeaseKeepAliveResponse>(client, renewals).len(), 1);
        Streams { watch: watches, gateway, renewals }
    }

    /// Returns whether the gRPC watch and the renewals are open.
    fn are_open(&self, scene: &mut Scene) -> [bool; 2] {
        let client = scene.client;
        [self.watch, self.renewals].map(|stream| scene.follower().stream(client, stream).end.is_none())
    }
}

#[test]
fn watches_that_require_a_leader_end_at_once_with_the_reason() {
    on_both_threads(|mut scene| {
        let (client, node) = (scene.client, scene.follower());
        let stream = node.open_stream(client, WATCH, REQUIRE_LEADER);
        node.send_message(client, stream, &watch("a"));
        let metadata = Metadata::from_headers(|name| (name == "hasleader").then_some(b"true")).unwrap();
        let mut gateway = start_local_with(node, WATCH, metadata, &watch("a"));
        assert!(next::<pb::WatchResponse>(&mut gateway).unwrap().unwrap().created);

        scene.hang();
        let node = scene.follower();
        assert_eq!(node.take_response::<()>(client, stream), Err((14, STUCK.to_owned())));
        assert_eq!(next::<()>(&mut gateway), Some(Err(stuck())));
        assert_eq!((node.open_calls(), node.dispatcher.looks_gone()), (0, false));

        scene.recover();
        scene.cluster.call::<pb::PutResponse>(1, client, PUT, &put("a", "1")).unwrap();
    });
}

#[test]
fn streams_that_have_had_no_response_are_not_spared() {
    on_both_threads(|mut scene| {
        let (client, node) = (scene.client, scene.follower());
        let [watches, renewals] = [WATCH, KEEP_ALIVE].map(|path| node.open_stream(client, path, &[]));
        scene.hang();
        assert_eq!(scene.follower().take_response::<()>(client, watches), Err((14, STUCK.to_owned())));
        scene.follower().send_message(client, renewals, &RENEWAL);
        scene.follower().run_until_idle();
        scene.wait_alone();
        assert_eq!(scene.follower().stream(client, renewals).status, Some(14));
    });
}

#[test]
fn spared_streams_lose_nothing_in_each_of_several_short_faults() {
    for breaks_link in [false, true] {
        on_both_threads(|mut scene| {
            let (client, mut streams) = (scene.client, Streams::open(&mut scene));
            for key in ["b", "c"] {
                scene.hang();
                if breaks_link {
                    scene.cluster.broken_link = Some([MemberId(1), MemberId(2)]);
                }
                scene.write("a", key);
                while breaks_link && scene.follower().replica.status().leader.is_some() {
                    scene.cluster.run_for(STEP);
                }
                let node = scene.follower();
                node.send_message(client, streams.watch, &watch(key));
                node.send_message(client, streams.renewals, &RENEWAL);
                scene.cluster.run_for(Duration::from_secs(if breaks_link { 1 } else { 4 }));
                assert!(scene.is_shedding());

                scene.cluster.broken_link = None;
                scene.recover();
                scene.write(key, key);
                scene.cluster.run_for(Duration::from_secs(6));
                assert_eq!(streams.are_open(&mut scene), [true, true]);
                let event =
                    next::<pb::WatchResponse>(&mut streams.gateway).unwrap().unwrap().events.remove(0);
                assert_eq!(event.kv.unwrap().value, key);
            }
            let node = scene.follower();
            let responses = node.messages::<pb::WatchResponse>(client, streams.watch);
            let events = responses.into_iter().flat_map(|response| response.events);
            let keys: Vec<_> = events.map(|event| event.kv.unwrap().key).collect();
            assert_eq!(keys, ["a", "b", "a", "c"]);
            let renewed = node.messages::<pb::LeaseKeepAliveResponse>(client, streams.renewals);
            assert!(renewed.iter().map(|response| response.ttl).eq([60; 2]), "{renewed:?}");
        });
    }
}

#[test]
fn spared_streams_end_after_five_seconds_even_if_the_cause_changes() {
    on_both_threads(|mut scene| {
        let (client, mut streams) = (scene.client, Streams::open(&mut scene));
        scene.hang();
        let first_cause = scene.follower().replica.status().shedding;
        scene.cluster.broken_link = Some([MemberId(1), MemberId(2)]);
        scene.follower().block_wal(false);
        scene.follower().send_message(client, streams.renewals, &RENEWAL);
        scene.cluster.run_for(Duration::from_millis(4800));
        let cause = scene.follower().replica.status().shedding;
        assert!(cause.is_some() && cause != first_cause, "{cause:?}");
        assert_eq!(streams.are_open(&mut scene), [true, true]);
        assert_eq!(next::<()>(&mut streams.gateway), None);

        scene.cluster.run_for(Duration::from_millis(800));
        for stream in [streams.watch, streams.renewals] {
            assert_eq!(scene.follower().stream(client, stream).status, Some(14));
        }
        assert_eq!(next::<()>(&mut streams.gateway).unwrap().unwrap_err().code, Code::Unavailable);
    });
}

#[test]
fn spared_stream_outlasts_the_goaway_frame_of_its_connection() {
    on_both_threads(|mut scene| {
        let (client, streams) = (scene.client, Streams::open(&mut scene));
        scene.hang();
        let node = scene.follower();
        let write = node.send(client, PUT, &put("a", "1"));
        node.run_until_idle();
        assert!(node.stream(client, write).end == REFUSED && node.expect_goaway(client));
        scene.recover();
        scene.cluster.run_for(Duration::from_secs(10));
        scene.write("a", "2");
        scene.cluster.run_for(STEP);
        assert_eq!(streams.are_open(&mut scene), [true, true]);
        assert_eq!(scene.follower().messages::<pb::WatchResponse>(client, streams.watch)[0].events.len(), 1);
    });
}

#[test]
fn no_stream_is_spared_if_the_shedding_begins_during_an_installation() {
    on_both_threads(|mut scene| {
        let (client, streams) = (scene.client, Streams::open(&mut scene));
        scene.follower().dispatchers().for_each(|dispatcher| dispatcher.suspend());
        scene.hang();
        assert_eq!(scene.follower().stream(client, streams.watch).status, Some(14));
    });
}

#[test]
fn handshakes_are_held_for_a_second_and_only_while_the_member_sheds() {
    on_both_threads(|mut scene| {
        let holds = |scene: &mut Scene| {
            let status = scene.follower().replica.status();
            [0, 999, 1000].map(|millis| service::holds_handshake(&status, Duration::from_millis(millis)))
        };
        assert_eq!(holds(&mut scene), [false; 3]);
        scene.hang();
        assert_eq!(holds(&mut scene), [true, true, false]);
        let starting = MemberStatus { startup: StartupPhase::Starting, ..scene.follower().replica.status() };
        assert!(service::holds_handshake(&starting, Duration::MAX));
        scene.recover();
        assert_eq!(holds(&mut scene), [false; 3]);
    });
}

#[test]
fn new_watch_stream_ends_with_a_status_at_its_first_request() {
    on_both_threads(|mut scene| {
        scene.hang();
        let (client, node) = (scene.client, scene.follower());
        let [early, late] = [(); 2].map(|()| node.open_stream(client, WATCH, &[]));
        node.run_until_idle();
        assert_eq!(node.stream(client, early).end, None);
        node.send_message(client, early, &watch("a"));
        node.run_until_idle();
        assert_eq!(node.take_response::<()>(client, early), Err((14, STUCK.to_owned())));
        assert!(node.expect_goaway(client));

        scene.recover();
        let node = scene.follower();
        node.send_message(client, late, &watch("a"));
        node.run_until_idle();
        assert_eq!(node.stream(client, late).status, None);
        assert!(node.messages::<pb::WatchResponse>(client, late)[0].created);
    });
}

#[test]
fn calls_that_require_a_leader_learn_that_it_is_lost_and_streams_outlast_an_election() {
    fn error_of_stream(scene: &mut Scene, path: &str, headers: &[(&'static str, &str)]) -> Option<ApiError> {
        let client = scene.cluster.connect(1);
        let node = scene.follower();
        let stream = node.open_stream(client, path, headers);
        node.send_message(client, stream, &());
        node.run_until_idle();
        RpcError::parse(&node.take_response::<()>(client, stream).unwrap_err().1)
    }
    on_both_threads(|mut scene| {
        scene.hang();
        scene.cluster.broken_link = Some([MemberId(1), MemberId(2)]);
        while scene.follower().replica.status().leader.is_some() {
            scene.cluster.run_for(STEP);
        }
        let (client, node) = (scene.client, scene.follower());
        let read = node.send_with(client, RANGE, REQUIRE_LEADER, &get("a"));
        node.run_until_idle();
        assert_eq!(node.take_response::<()>(client, read), Err((14, ApiError::NoLeader.to_string())));
        for expected in [ApiError::Stuck, ApiError::NoLeader] {
            for path in [WATCH, KEEP_ALIVE] {
                assert_eq!(error_of_stream(&mut scene, path, REQUIRE_LEADER), Some(expected), "{path}");
                assert_eq!(error_of_stream(&mut scene, path, &[]), Some(ApiError::Stuck), "{path}");
            }
            scene.cluster.run_for(Duration::from_secs(4));
        }
    });
}

#[test]
fn watch_that_leaves_a_stuck_member_outlasts_an_election() {
    on_both_threads(|mut scene| {
        scene.hang();
        scene.cluster.broken_link = Some([MemberId(1), MemberId(3)]);
        while scene.cluster.nodes[2].replica.status().leader.is_some() {
            scene.cluster.run_for(STEP);
        }
        let client = scene.cluster.connect(2);
        let node = &mut scene.cluster.nodes[2];
        let stream = node.open_stream(client, WATCH, REQUIRE_LEADER);
        node.send_message(client, stream, &watch("a"));
        node.run_until_idle();
        assert!(node.messages::<pb::WatchResponse>(client, stream)[0].created);
    });
}

#[test]
fn member_whose_links_have_cost_it_the_leadership_ends_watches_but_renews_leases() {
    on_both_threads(|mut scene| {
        scene.cluster.muted_member = Some(MemberId(1));
        scene.cluster.nodes[0].send(scene.writer, PUT, &put("a", "1"));
        scene.cluster.run_for(Duration::from_secs(10));
        let client = scene.cluster.connect(0);
        let node = &mut scene.cluster.nodes[0];
        assert!(node.replica.status().leader.is_some_and(|leader| leader != MemberId(1)));
        let stream = node.open_stream(client, WATCH, REQUIRE_LEADER);
        node.run_until_idle();
        assert_eq!(node.take_response::<()>(client, stream), Err((14, ApiError::NoLeader.to_string())));

        let renewals = node.open_stream(client, KEEP_ALIVE, REQUIRE_LEADER);
        node.send_message(client, renewals, &pb::LeaseKeepAliveRequest { id: 1 });
        scene.cluster.run_for(Duration::from_secs(1));
        let node = &mut scene.cluster.nodes[0];
        assert_eq!(node.messages::<pb::LeaseKeepAliveResponse>(client, renewals).len(), 1);
        assert_eq!(node.stream(client, renewals).end, None);
    });
}

#[test]
fn watch_that_leaves_a_dead_leader_outlasts_the_early_election() {
    on_both_threads(|mut scene| {
        let client = scene.cluster.connect(1);
        let node = &mut scene.cluster.nodes[1];
        node.replica.peers_mut().on_stopped(MemberId(1));
        node.run_until_idle();
        assert_eq!(node.replica.status().leader, None);
        let stream = node.open_stream(client, WATCH, REQUIRE_LEADER);
        node.send_message(client, stream, &watch("a"));
        node.run_until_idle();
        assert!(node.messages::<pb::WatchResponse>(client, stream)[0].created);
    });
}

#[test]
fn new_connection_serves_local_calls_and_drains_after_a_refusal_once_it_is_old() {
    on_both_threads(|mut scene| {
        scene.hang();
        // A GOAWAY frame fails the test until the connection expects one.
        let client = scene.cluster.connect(1);
        let refuse_put = |node: &mut Node| {
            let stream = node.send(client, PUT, &put("a", "1"));
            node.run_until_idle();
            assert_eq!(node.stream(client, stream).end, REFUSED);
        };
        refuse_put(scene.follower());
        scene.cluster.run_for(Duration::from_secs(3));
        scene.cluster.call::<()>(1, client, "/etcdserverpb.Maintenance/Status", &()).unwrap();

        let node = scene.follower();
        node.expect_goaway(client);
        refuse_put(node);
        node.run_until_idle();
        let conn = node.conn(client);
        assert!(node.expect_goaway(client) && node.dispatcher.connections_mut().is_drained(conn));
    });
}

#[test]
fn leases_are_renewed_for_as_long_as_the_leader_answers() {
    on_both_threads(|mut scene| {
        let (client, grant) = (scene.client, pb::LeaseGrantRequest { id: 1, ttl: 60 });
        scene.cluster.call::<()>(0, scene.writer, "/etcdserverpb.Lease/LeaseGrant", &grant).unwrap();
        let (old, renewal) =
            (scene.follower().open_stream(client, KEEP_ALIVE, &[]), pb::LeaseKeepAliveRequest { id: 1 });
        scene.hang();
        for stream in [old, scene.follower().open_stream(client, KEEP_ALIVE, &[])] {
            scene.follower().send_message(client, stream, &renewal);
            scene.cluster.run_for(Duration::from_secs(2));
            assert_eq!(scene.follower().messages::<pb::LeaseKeepAliveResponse>(client, stream)[0].ttl, 60);
        }
        scene.follower().send_message(client, old, &renewal);
        scene.follower().run_until_idle();
        scene.wait_alone();
        assert_eq!(scene.follower().stream(client, old).status, Some(14));
    });
}

#[test]
fn calls_without_an_effect_are_refused_and_a_proposed_write_may_complete() {
    on_both_threads(|mut scene| {
        let client = scene.client;
        let (write, read) = scene
            .hang_with(|node| (node.send(client, PUT, &put("a", "1")), node.send(client, RANGE, &get("a"))));
        let node = scene.follower();
        // The replica thread has begun to shed, and the client sends this call before its own thread has noticed.
        let now = node.now;
        let (dispatcher, replica) = node.replica_thread();
        dispatcher.serve_replica(now, replica).unwrap();
        let late = node.send(client, PUT, &put("late", "1"));
        node.run_until_idle();
        for stream in [read, late] {
            assert_eq!(node.stream(client, stream).end, REFUSED);
        }
        assert_eq!(node.stream(client, write).end, None);

        scene.cluster.starved_member = None;
        scene.cluster.run_until_idle();
        scene.follower().take_response::<pb::PutResponse>(client, write).unwrap();
        let found = scene.cluster.call::<pb::RangeResponse>(0, scene.writer, RANGE, &get("late")).unwrap();
        assert_eq!(found.count, 0);
    });
}

#[test]
fn proposed_write_that_does_not_complete_fails_with_an_unknown_outcome() {
    on_both_threads(|mut scene| {
        let client = scene.client;
        let write = scene.hang_with(|node| node.send(client, PUT, &put("a", "1")));
        scene.wait_alone();
        assert_eq!(scene.follower().take_response::<()>(client, write), Err((14, TIMED_OUT.to_owned())));
        scene.recover();
        assert_eq!(scene.follower().replica_thread().0.usage().waiting_calls, 0);
    });
}

#[test]
fn local_calls_fail_at_once_unless_they_need_only_this_member() {
    on_both_threads(|mut scene| {
        scene.write("a", "1");
        scene.hang();
        assert_eq!(scene.call_local::<()>(PUT, &put("a", "2")), Err(stuck()));
        assert_eq!(scene.call_local::<()>(RANGE, &get("a")), Err(stuck()));
        for path in [
            WATCH,
            "/etcdserverpb.Lease/LeaseTimeToLive",
            "/etcdserverpb.Maintenance/Defragment",
            "/v3lockpb.Lock/Lock",
        ] {
            assert_eq!(scene.call_local::<()>(path, &()), Err(stuck()), "{path}");
        }
        let serializable = pb::RangeRequest { serializable: true, ..get("a") };
        assert_eq!(scene.call_local::<pb::RangeResponse>(RANGE, &serializable).unwrap().count, 1);
        for path in ["/etcdserverpb.Maintenance/Status", "/etcdserverpb.Cluster/MemberList"] {
            assert_eq!(scene.call_local(path, &()), Ok(()), "{path}");
        }
    });
}

#[test]
fn waiting_probe_fails_as_soon_as_shedding_begins() {
    on_both_threads(|mut scene| {
        let mut probe = scene
            .hang_with(|node| MemberCall::linearizable_read(node.dispatcher.connections_mut(), node.now));
        scene.follower().run_until_idle();
        let outcome = Pin::new(&mut probe).poll(&mut Context::from_waker(Waker::noop()));
        assert_eq!(outcome, Poll::Ready(Err(ApiError::Stuck)));
    });
}

#[test]
fn health_service_reports_the_beginning_and_the_end() {
    use ServingStatus::{NotServing, Serving};
    let check = |scene: &mut Scene| {
        let list =
            scene.call_local::<health::HealthListResponse>("/grpc.health.v1.Health/List", &()).unwrap();
        let check =
            scene.call_local::<health::HealthCheckResponse>("/grpc.health.v1.Health/Check", &()).unwrap();
        assert_eq!(list.statuses[""], check);
        check.status()
    };
    on_both_threads(|mut scene| {
        let client = scene.client;
        let stream = scene.follower().send(client, "/grpc.health.v1.Health/Watch", &());
        assert_eq!(check(&mut scene), Serving);
        scene.hang();
        assert_eq!(check(&mut scene), NotServing);
        scene.recover();
        assert_eq!(check(&mut scene), Serving);
        let sent = scene.follower().messages::<health::HealthCheckResponse>(client, stream);
        assert!(sent.iter().map(|message| message.status()).eq([Serving, NotServing, Serving]), "{sent:?}");
        scene.follower().dispatchers().for_each(|dispatcher| dispatcher.suspend());
        assert_eq!(check(&mut scene), Serving);
    });
}

#[test]
fn suspended_dispatcher_holds_no_call_while_it_sheds() {
    on_both_threads(|mut scene| {
        scene.hang();
        scene.follower().dispatchers().for_each(|dispatcher| dispatcher.suspend());
        assert_eq!(scene.call_local::<()>(RANGE, &get("a")), Err(stuck()));
        assert_eq!(scene.call_local::<()>("/etcdserverpb.Maintenance/Status", &()), Err(stuck()));
    });
}

#[test]
fn new_snapshot_fails_until_the_member_has_caught_up() {
    on_both_threads(|mut scene| {
        scene.hang();
        let error = scene.call_local::<()>("/etcdserverpb.Maintenance/Snapshot", &()).unwrap_err();
        assert_eq!(error.code, Code::FailedPrecondition);
        assert!(error.message.contains("from another member"), "{error:?}");
        scene.recover();
        let client = scene.cluster.connect(1);
        let stream = scene.follower().send(client, "/etcdserverpb.Maintenance/Snapshot", &());
        scene.cluster.run_until_idle();
        scene.follower().drain(client);
        assert_eq!(scene.follower().stream(client, stream).status, Some(0));
    });
}

#[test]
fn snapshot_download_continues() {
    on_both_threads(|mut scene| {
        (0..10).for_each(|key| scene.write(&key.to_string(), &"v".repeat(50_000)));
        let (client, node) = (scene.client, scene.follower());
        node.set_window_updates(client, false);
        let stream = node.send(client, "/etcdserverpb.Maintenance/Snapshot", &());
        scene.hang();
        scene.cluster.run_for(Duration::from_secs(2));
        let node = scene.follower();
        assert_eq!(node.stream(client, stream).end, None);
        node.open_windows(client, stream, 1 << 24);
        node.drain(client);
        assert_eq!(node.stream(client, stream).status, Some(0));
    });
}

#[test]
fn local_read_that_waits_for_the_disk_is_given_up() {
    on_both_threads(|mut scene| {
        // The first value leaves the newest part of the history, which is always in memory.
        scene.write("cold", &"v".repeat(100_000));
        (0..2).for_each(|_| scene.write("filler", &"v".repeat(1_000_000)));
        // Unfinished maintenance would load the value again after the restart.
        scene.cluster.run_for(Duration::from_secs(20));
        let follower = scene.cluster.nodes.remove(1);
        let mut config = follower.replica.config().clone();
        super::no_cache(&mut config);
        scene.cluster.nodes.insert(1, follower.restart(|to| *to = config));
        scene.follower().block_disk_ops(Some(Owner::History));
        scene.cluster.run_for(Duration::from_millis(500));
        let request = pb::RangeRequest { serializable: true, ..get("cold") };
        for is_shedding in [false, true] {
            assert_eq!(scene.is_shedding(), is_shedding);
            let mut call = start_local(scene.follower(), RANGE, &request);
            scene.cluster.run_for(Duration::from_secs(4));
            let status = next::<()>(&mut call).expect("the call has ended").unwrap_err();
            assert!(
                status.code == Code::Unavailable && status.message.contains("reads from the disk"),
                "{status:?}"
            );
        }
    });
}

#[test]
fn member_without_a_quorum_keeps_its_clients() {
    on_both_threads(|mut scene| {
        let client = scene.client;
        let stream = scene.follower().open_stream(client, WATCH, &[]);
        scene.cluster.nodes.iter_mut().for_each(|node| node.block_wal(true));
        scene.follower().send(client, PUT, &put("a", "1"));
        scene.cluster.run_for(Duration::from_secs(12));
        let node = scene.follower();
        assert!(node.replica.status().shedding.is_none() && !node.expect_goaway(client));
        assert_eq!(node.stream(client, stream).end, None);
    });
}

/// Makes the steps of a `Lock` call on the follower, and keeps the error that the call reports early.
struct Host<'a>(&'a RefCell<Scene>, RefCell<Option<Status>>, Winners);

impl concurrency::Host for Host<'_> {
    fn call_local(&self, path: &str) -> Result<LocalCall, Status> {
        let scene = &mut *self.0.borrow_mut();
        let (now, caller) = (scene.follower().now, LocalCaller::Delegated(Delegation::default()));
        scene.follower().replica_thread().0.connections_mut().call_local(now, path, caller)
    }

    fn call_as_member(&self, _: &str) -> Result<LocalCall, Status> {
        unreachable!("authentication is disabled")
    }

    fn fail(&self, status: Status) {
        self.1.replace(Some(status));
    }

    fn is_unreported(&self, revision: i64) -> bool {
        self.0.borrow_mut().follower().replica_thread().0.is_unreported(revision)
    }

    fn winners(&self) -> &Winners {
        &self.2
    }

    async fn sleep(&self, _: Duration) {}
}

#[test]
fn waiting_contender_fails_at_once_and_removes_its_key_when_the_member_has_recovered() {
    on_both_threads(|mut scene| {
        scene.write("lock/holder", "");
        let (scene, guard) = (RefCell::new(scene), CancelGuard::default());
        let request = LockRequest { name: "lock".into(), lease: 0 }.encode_to_vec();
        let (host, cancel) = (Host(&scene, RefCell::default(), Winners::default()), guard.token());
        let mut lock = pin!(concurrency::serve(Method::Lock, &request, &host, &cancel, |_| panic!("locked")));
        let mut run = || {
            (0..10).find_map(|_| {
                scene.borrow_mut().cluster.run_until_idle();
                match lock.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                    Poll::Ready(outcome) => Some(outcome),
                    Poll::Pending => None,
                }
            })
        };
        assert_eq!(run(), None);
        scene.borrow_mut().hang();
        let unknown = format!("{} (writes to the disk do not complete)", ApiError::TimeoutStuck);
        let unknown = Status::new(Code::Unavailable, unknown);
        assert_eq!((run(), host.1.take()), (None, Some(unknown.clone())));
        scene.borrow_mut().recover();
        assert_eq!(run(), Some(Err(unknown)));
        let scene = &mut *scene.borrow_mut();
        let found =
            scene.cluster.call::<pb::RangeResponse>(0, scene.writer, RANGE, &super::range("lock/", "lock0"));
        assert_eq!(found.unwrap().count, 1);
    });
}

#[test]
fn write_that_has_failed_with_an_unknown_outcome_is_not_sent_again() {
    on_both_threads(|mut scene| {
        let client = scene.client;
        let write = scene.hang_with(|node| node.send(client, PUT, &put("a", "1")));
        scene.follower().sent_messages.clear();
        scene.wait_alone();
        assert_eq!(scene.follower().take_response::<()>(client, write), Err((14, TIMED_OUT.to_owned())));
        let revision = scene.cluster.nodes[0].replica.view().revision;
        scene.follower().replica.on_unreachable(MemberId(1));
        scene.recover();
        assert_eq!(scene.cluster.nodes[0].replica.view().revision, revision);
    });
}

#[test]
fn only_contender_that_is_shed_while_it_creates_its_key_removes_that_key() {
    on_both_threads(|mut scene| {
        let grant = pb::LeaseGrantRequest { id: 1, ttl: 600 };
        scene.cluster.call::<()>(0, scene.writer, "/etcdserverpb.Lease/LeaseGrant", &grant).unwrap();
        scene.starve();
        scene.cluster.run_for(Duration::from_secs(1));
        let (scene, guard) = (RefCell::new(scene), CancelGuard::default());
        let request = LockRequest { name: "lock".into(), lease: 1 }.encode_to_vec();
        let (host, cancel) = (Host(&scene, RefCell::default(), Winners::default()), guard.token());
        let mut lock = pin!(concurrency::serve(Method::Lock, &request, &host, &cancel, |_| panic!("locked")));
        let mut poll = || lock.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(poll().is_pending());
        // The write stays on its way to the leader until its call has been shed.
        let mut delayed = Vec::new();
        {
            let scene = &mut *scene.borrow_mut();
            scene.follower().run_until_idle();
            delayed.append(&mut scene.follower().sent_messages);
            scene.cluster.run_for(Duration::from_secs(3));
        }
        assert!(poll().is_pending() && host.1.take().is_some());
        let count_keys = || {
            let scene = &mut *scene.borrow_mut();
            let keys = super::range("lock/", "lock0");
            scene.cluster.call::<pb::RangeResponse>(0, scene.writer, RANGE, &keys).unwrap().count
        };
        for message in delayed {
            let leader = &mut scene.borrow_mut().cluster.nodes[0];
            let _ = leader.replica.step(leader.now, message);
        }
        scene.borrow_mut().recover();
        assert_eq!(count_keys(), 1);
        let has_ended = (0..10).any(|_| {
            scene.borrow_mut().cluster.run_until_idle();
            poll().is_ready()
        });
        assert_eq!((has_ended, count_keys()), (true, 0));
    });
}
