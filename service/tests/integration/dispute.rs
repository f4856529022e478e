//! Tests what clients see while a member with the data of an earlier cluster disputes the founding of a new one.

use std::time::Duration;

use engine::error::ApiError;
use engine::membership::{Founding, FoundingId, Origin};
use engine::replica::Config;
use engine::replica::handshake::{Listing, PeerState};
use engine::types::{Member, MemberId};
use net::pb::etcdserverpb::{self as pb, watch_request::RequestUnion};
use net::pb::health::{self, health_check_response::ServingStatus};
use service::route::{Method, ROUTES, RpcKind};
use service::{RpcError, WallClock};

use super::cluster::TestCluster;
use super::node::{Node, ON_FRONTEND};
use super::{CallError, PUT, RANGE, failure, get, put};

const CLAIMANT: MemberId = MemberId(3);
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// Runs `test` with a client of a cluster that two of its three initial members have founded. The client is connected to
/// the first member, on its replica thread and then on a frontend thread.
fn on_both_threads(test: impl Fn(&mut TestCluster, usize)) {
    for on_frontend in [false, true] {
        ON_FRONTEND.set(on_frontend);
        let at = Node::new().now;
        let member = |id| {
            Node::with(move |config| {
                *config = Config::new(7, MemberId(id), id);
                let initial = |id| Member { id: MemberId(id), name: format!("m{id}"), ..Member::default() };
                config.initial_members = (1..=3).map(initial).collect();
                config.name = format!("m{id}");
                config.founding = Some(Founding { id: FoundingId::new(id), origin: Origin::Bootstrap });
                config.clock = Some(WallClock { at, unix_seconds: 1_800_000_000 });
            })
        };
        let mut cluster = TestCluster::new(vec![member(1), member(2)]);
        cluster.run_for(Duration::from_secs(6));
        let client = cluster.connect(0);
        test(&mut cluster, client);
    }
}

/// Lets the claimant dial the second member, and waits until the first knows that.
fn claim(cluster: &mut TestCluster) {
    let state =
        PeerState { founding: Some(FoundingId::new(99)), receiver_has_run: true, ..PeerState::default() };
    let Node { replica, now, .. } = &mut cluster.nodes[1];
    replica.peers_mut().on_hello(*now, Listing { cluster: 7, member: CLAIMANT }, &[], &state);
    cluster.run_until_idle();
}

fn disputed() -> CallError {
    failure(14, &RpcError::disputed(CLAIMANT).message)
}

/// Opens a watch and a stream of renewals, and sends a request on each.
fn open_streams(cluster: &mut TestCluster, client: usize) -> [u32; 2] {
    let node = &mut cluster.nodes[0];
    let [watch, renewals] = [WATCH, KEEP_ALIVE].map(|path| node.open_stream(client, path, &[]));
    let create = pb::WatchCreateRequest { key: "a".into(), ..Default::default() };
    node.send_message(
        client,
        watch,
        &pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) },
    );
    node.send_message(client, renewals, &pb::LeaseKeepAliveRequest { id: 1 });
    cluster.run_until_idle();
    [watch, renewals]
}

#[test]
fn every_call_for_keys_leases_or_users_fails_until_the_claimant_is_removed() {
    on_both_threads(|cluster, client| {
        cluster.call::<()>(0, client, PUT, &put("a", "1")).unwrap();
        claim(cluster);
        let operated = ["etcdserverpb.Cluster", "etcdserverpb.Maintenance", "grpc.health.v1.Health"];
        for route in ROUTES.iter().filter(|route| route.kind != RpcKind::BidiStream) {
            let is_login = matches!(route.method, Method::Authenticate | Method::AuthStatus);
            if !is_login && !operated.contains(&route.service()) {
                assert_eq!(cluster.call::<()>(0, client, route.path, &()), Err(disputed()), "{}", route.path);
            }
        }
        let serializable = pb::RangeRequest { serializable: true, ..get("a") };
        assert_eq!(cluster.call::<()>(0, client, RANGE, &serializable), Err(disputed()));
        for path in ["Cluster/MemberList", "Maintenance/Alarm", "Maintenance/HashKV", "Auth/AuthStatus"] {
            cluster.call::<()>(0, client, &format!("/etcdserverpb.{path}"), &()).unwrap();
        }
        let status: pb::StatusResponse =
            cluster.call(0, client, "/etcdserverpb.Maintenance/Status", &()).unwrap();
        assert_eq!(status.errors, [disputed().1]);
        assert_eq!(RpcError::parse(&status.errors[0]), Some(ApiError::Disputed));

        let removal = pb::MemberRemoveRequest { id: CLAIMANT.0 };
        cluster.call::<()>(0, client, "/etcdserverpb.Cluster/MemberRemove", &removal).unwrap();
        assert_eq!(cluster.call::<pb::RangeResponse>(0, client, RANGE, &get("a")).unwrap().count, 1);
    });
}

#[test]
fn open_streams_end_and_new_ones_get_no_response() {
    on_both_threads(|cluster, client| {
        let open = open_streams(cluster, client);
        for stream in open {
            assert_eq!(cluster.nodes[0].messages::<()>(client, stream).len(), 1);
        }
        claim(cluster);
        for stream in open.into_iter().chain(open_streams(cluster, client)) {
            assert_eq!(cluster.nodes[0].messages::<()>(client, stream).len(), 0);
            assert_eq!(cluster.nodes[0].take_response::<()>(client, stream), Err(disputed()));
        }
        assert_eq!(cluster.nodes[0].open_calls(), 0);
    });
}

#[test]
fn health_checks_report_the_dispute_and_its_end() {
    on_both_threads(|cluster, client| {
        let stream = cluster.nodes[0].send(client, "/grpc.health.v1.Health/Watch", &());
        cluster.run_until_idle();
        claim(cluster);
        let check: health::HealthCheckResponse =
            cluster.call(0, client, "/grpc.health.v1.Health/Check", &()).unwrap();
        assert_eq!(check.status(), ServingStatus::NotServing);
        let node = &cluster.nodes[0];
        assert_eq!(node.dispatcher.read_refusal(&node.replica.status()), Some(ApiError::Disputed));

        let removal = pb::MemberRemoveRequest { id: CLAIMANT.0 };
        cluster.call::<()>(0, client, "/etcdserverpb.Cluster/MemberRemove", &removal).unwrap();
        let reports = cluster.nodes[0].messages::<health::HealthCheckResponse>(client, stream);
        let statuses: Vec<_> = reports.iter().map(health::HealthCheckResponse::status).collect();
        assert_eq!(statuses, [ServingStatus::Serving, ServingStatus::NotServing, ServingStatus::Serving]);
    });
}
