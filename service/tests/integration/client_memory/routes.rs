//! The scenarios of each gRPC method.

use std::time::Duration;

use engine::mvcc::hash::HashTask;
use net::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use net::pb::etcdserverpb::watch_request::RequestUnion;
use net::pb::etcdserverpb::{self as pb, request_op::Request};
use net::pb::{v3electionpb, v3lockpb};
use prost::Message;
use service::route::KvMethod;
use service::route::{Method, ROUTES, Route, RpcKind};
use storage::sched::Budget;

use super::probe::{Probe, Scenario, check};
use super::store::{self, LEASE, long_key, op};
use crate::node::Node;

/// One slice of a snapshot copies a large record, or all users and roles, into pages and then into the output.
/// Both buffers may grow while it does so.
pub(super) const SNAPSHOT_SCRATCH_BYTES: usize = 4 * store::LARGE_VALUE_BYTES;

/// Returns a scenario that makes `count(scale)` calls of `route` at once and reads no response.
fn unread<M: Message>(
    route: &'static Route,
    what: &str,
    count: fn(usize) -> usize,
    request: impl Fn(usize) -> M + 'static,
) -> Scenario {
    Scenario::new(format!("{}: {what}", route.name()), move |probe, scale| {
        pipeline(probe, route, count(scale), &request(scale));
        probe.run();
    })
}

/// Returns a scenario whose calls have been received, and wait for the next iteration of the event loop.
fn waiting<M: Message>(route: &'static Route, request: impl Fn(usize) -> M + 'static) -> Scenario {
    let hold = move |probe: &mut Probe, scale| pipeline(probe, route, 2 * scale, &request(scale));
    Scenario::new(format!("{}: waiting calls", route.name()), hold).growing_the_store()
}

fn pipeline(probe: &mut Probe, route: &Route, count: usize, request: &impl Message) {
    let message = request.encode_to_vec();
    for _ in 0..count {
        let stream = probe.open(route.path, &[]);
        probe.send(stream, &message, 1, true);
    }
}

/// Numbers of calls, for requests that are cheap and for those whose cost grows with the scale.
const MANY: fn(usize) -> usize = |scale| 4 * scale;
const FEW: fn(usize) -> usize = |_| 8;

fn all_keys() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

fn long_bounds(len: usize) -> pb::RangeRequest {
    pb::RangeRequest { key: long_key(len), range_end: vec![b'z'; len].into(), ..Default::default() }
}

fn sorted_by(target: SortTarget) -> pb::RangeRequest {
    pb::RangeRequest { sort_order: SortOrder::Descend as i32, sort_target: target as i32, ..all_keys() }
}

fn txn(count: usize, request: Request) -> pb::TxnRequest {
    pb::TxnRequest { success: vec![op(request); count], ..Default::default() }
}

/// Returns a request whose first field is a long name, which is valid for most methods of the Auth service.
fn long_name(scale: usize) -> pb::AuthUserChangePasswordRequest {
    pb::AuthUserChangePasswordRequest {
        name: "n".repeat(scale << 10),
        password: "p".into(),
        ..Default::default()
    }
}

fn leader_key(scale: usize) -> Option<v3electionpb::LeaderKey> {
    Some(v3electionpb::LeaderKey { key: long_key(scale << 10), lease: LEASE, ..Default::default() })
}

/// Returns the scenarios that are specific to a method. The match has no catch-all arm, so a new method does not
/// compile until it has one.
fn scenarios_of(route: &'static Route) -> Vec<Scenario> {
    use Method::*;
    let small_responses = || unread(route, "unread responses", MANY, |_| ());
    match route.method {
        Kv(method) => kv_scenarios(route, method),
        Watch => watch_scenarios(route),
        LeaseGrant => {
            vec![
                unread(route, "unread responses", MANY, |_| pb::LeaseGrantRequest { id: 0, ttl: 5 })
                    .growing_the_store(),
            ]
        }
        LeaseKeepAlive => keep_alive_scenarios(route),
        LeaseTimeToLive => {
            let request = |_| pb::LeaseTimeToLiveRequest { id: LEASE, keys: true };
            vec![unread(route, "many keys", FEW, request).on(store::keys), nearly_read(route, request(0))]
        }
        LeaseLeases => vec![unread(route, "many leases", MANY, |_| ()).on(store::leases)],
        MemberAdd => vec![waiting(route, |_| pb::MemberAddRequest {
            peer_ur_ls: vec!["http://a:1".into()],
            is_learner: true,
        })],
        MemberUpdate => {
            vec![waiting(route, |_| pb::MemberUpdateRequest { id: 8, peer_ur_ls: vec!["http://a:1".into()] })]
        }
        LeaseRevoke | MemberRemove | MemberPromote | AuthEnable | AuthDisable => vec![waiting(route, |_| ())],
        MoveLeader => vec![waiting(route, |_| pb::MoveLeaderRequest { target_id: 8 })],
        MemberList | Status | Defragment | HealthCheck | HealthList | HealthWatch => {
            vec![small_responses()]
        }
        Alarm | AuthStatus => vec![small_responses().growing_the_store()],
        Hash | HashKV => vec![unread(route, "compacted keys", FEW, |_| ()).on(store::compacted_keys)],
        Snapshot => vec![
            unread(route, "compacted keys", |_| 2, |_| ()).on(store::compacted_keys),
            unread(route, "many leases", FEW, |_| ()).on(store::leases),
            unread(route, "many users and roles", FEW, |_| ())
                .on(store::users_and_roles)
                .with_scratch(SNAPSHOT_SCRATCH_BYTES),
            unread(route, "large value", FEW, |_| ())
                .on(store::large_value)
                .with_scratch(SNAPSHOT_SCRATCH_BYTES),
        ],
        Downgrade => {
            let cancel = pb::downgrade_request::DowngradeAction::Cancel as i32;
            let request = move |_| pb::DowngradeRequest { action: cancel, ..Default::default() };
            vec![unread(route, "small responses", MANY, request)]
        }
        Authenticate => {
            let request =
                |scale| pb::AuthenticateRequest { name: "root".into(), password: "p".repeat(scale << 11) };
            vec![waiting(route, request).on(store::authentication)]
        }
        AuthUserAdd
        | AuthUserChangePassword
        | AuthUserDelete
        | AuthUserGrantRole
        | AuthUserRevokeRole
        | AuthRoleAdd
        | AuthRoleDelete
        | AuthRoleRevokePermission => vec![waiting(route, long_name)],
        AuthRoleGrantPermission => vec![waiting(route, |scale| pb::AuthRoleGrantPermissionRequest {
            name: "r".into(),
            perm: Some(net::pb::authpb::Permission { key: long_key(scale << 10), ..Default::default() }),
        })],
        AuthUserGet | AuthUserList | AuthRoleGet | AuthRoleList => {
            let name = if route.method == AuthUserGet { "u" } else { "r" };
            let request = move |_| pb::AuthUserGetRequest { name: name.into() };
            vec![unread(route, "long lists", FEW, request).on(store::users_and_roles).growing_the_store()]
        }
        Lock | ElectionCampaign => contender_scenarios(route),
        Unlock => {
            let request = |scale| v3lockpb::UnlockRequest { key: long_key(scale << 10) };
            vec![blocked(route, request)]
        }
        ElectionProclaim => vec![blocked(route, |scale| v3electionpb::ProclaimRequest {
            leader: leader_key(scale),
            value: long_key(scale << 10),
        })],
        ElectionResign => {
            vec![blocked(route, |scale| v3electionpb::ResignRequest { leader: leader_key(scale) })]
        }
        ElectionLeader | ElectionObserve => {
            let request = |_| v3electionpb::LeaderRequest { name: "k".into() };
            let mut scenarios =
                vec![unread(route, "large value", |scale| 2 * scale, request).on(store::large_value)];
            scenarios.extend((route.method == ElectionObserve).then(|| observed_changes(route)));
            scenarios
        }
    }
}

fn kv_scenarios(route: &'static Route, method: KvMethod) -> Vec<Scenario> {
    let range = Request::RequestRange;
    match method {
        KvMethod::Range => vec![
            unread(route, "many keys", FEW, |_| all_keys()).on(store::keys),
            unread(route, "sorted by revision", |_| 4, |_| sorted_by(SortTarget::Mod)).on(store::keys),
            unread(route, "sorted by value", |_| 4, |_| sorted_by(SortTarget::Value)).on(store::keys),
            unread(route, "large value", MANY, |_| all_keys()).on(store::large_value),
            unread(route, "long bounds", MANY, |scale| long_bounds(scale << 10)).on(store::large_value),
        ],
        KvMethod::RangeStream => vec![
            unread(route, "many keys", FEW, |_| all_keys()).on(store::keys),
            unread(route, "long bounds", MANY, |scale| long_bounds(scale << 10)).on(store::large_value),
        ],
        KvMethod::Put => {
            let put = |len| pb::PutRequest {
                key: "k/1".into(),
                value: long_key(len),
                prev_kv: true,
                ..Default::default()
            };
            vec![
                waiting(route, move |scale| put(scale << 10)),
                blocked(route, move |scale| put(scale << 10)).in_the_write_queue(),
                unread(route, "previous values", MANY, move |scale| put(scale << 9)).growing_the_store(),
            ]
        }
        KvMethod::DeleteRange => {
            let request =
                |_| pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
            vec![unread(route, "previous values", FEW, request).on(store::keys).growing_the_store()]
        }
        KvMethod::Compact => vec![waiting(route, |_| pb::CompactionRequest { revision: 1, physical: true })],
        KvMethod::Txn => {
            // A nested transaction goes through the log even if it only reads.
            let nested = |count, inner| txn(count, Request::RequestTxn(inner));
            let get = || pb::RangeRequest { key: "a".into(), ..Default::default() };
            let empty =
                || pb::TxnRequest { success: vec![pb::RequestOp::default(); 128], ..Default::default() };
            let write = |scale: usize| {
                txn(
                    8,
                    Request::RequestDeleteRange(pb::DeleteRangeRequest {
                        key: long_key(scale << 7),
                        ..Default::default()
                    }),
                )
            };
            vec![
                unread(route, "large reads", |_| 2, move |_| txn(8, range(all_keys()))).on(store::keys),
                blocked(route, write).in_the_write_queue(),
                unread(route, "many reads", |scale| scale, move |_| txn(128, range(get()))).on(store::keys),
                unread(route, "long bounds", FEW, move |scale| txn(8, range(long_bounds(scale << 8)))),
                unread(
                    route,
                    "results built during apply",
                    |_| 1,
                    move |_| nested(1, txn(24, range(all_keys()))),
                )
                .on(store::keys),
                unread(
                    route,
                    "many nested reads",
                    |_| 2,
                    move |scale| nested(2 * scale, txn(64, range(get()))),
                )
                .growing_the_store(),
                unread(route, "many invalid operations", |_| 1, move |scale| nested(8 * scale, empty()))
                    .with_scratch(8 * 128 * size_of::<engine::request::Op<'_>>())
                    .ending_with(3),
            ]
        }
    }
}

/// Returns a scenario in which the client reads all but the last kibibyte of each large response.
fn nearly_read(route: &'static Route, request: impl Message + 'static) -> Scenario {
    const RESPONSE_BYTES: usize = 128 * 34;
    let hold = move |probe: &mut Probe, scale| {
        for _ in 0..12 {
            let (client, stream) = (probe.client, probe.open(route.path, &[]));
            probe.send(stream, &request.encode_to_vec(), 1, true);
            probe.run();
            probe.on_node(|node| node.open_windows(client, stream, (RESPONSE_BYTES * scale - 1024) as u32));
            probe.run();
        }
    };
    Scenario::new(format!("{}: nearly read responses", route.name()), hold)
        .on(store::keys)
        .with_scratch(3 * RESPONSE_BYTES)
}

/// Returns a scenario of streams that have a long token and send nothing.
fn idle_streams(route: &'static Route) -> Scenario {
    Scenario::new(format!("{}: idle streams with long tokens", route.name()), |probe, scale| {
        let token = "t".repeat(12_000);
        (0..4 * scale).for_each(|_| _ = probe.open(route.path, &[("token", &token)]));
        probe.run();
    })
}

fn watch_scenarios(route: &'static Route) -> Vec<Scenario> {
    let encode = |request| pb::WatchRequest { request_union: Some(request) }.encode_to_vec();
    let create = move |key, watch_id| {
        let create = pb::WatchCreateRequest { key, range_end: "z".into(), watch_id, ..Default::default() };
        encode(RequestUnion::CreateRequest(create))
    };
    let cancel = encode(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 1 }));
    let watchers = |name: &str, count: usize, key_len: usize| {
        Scenario::new(format!("Watch: {name}"), move |probe, scale| {
            let stream = probe.open(route.path, &[]);
            for n in 0..count * scale {
                probe.send(stream, &create(format!("{n:0key_len$}").into(), 0), 1, false);
            }
            probe.run();
        })
    };
    vec![
        idle_streams(route),
        watchers("many watchers", 33, 8),
        watchers("long keys", 4, 8 << 10),
        Scenario::new("Watch: canceled watchers", move |probe, scale| {
            let stream = probe.open(route.path, &[]);
            for _ in 0..64 * scale {
                probe.send(stream, &create("a".into(), 1), 1, false);
                probe.send(stream, &cancel, 1, false);
            }
            probe.run();
        }),
        Scenario::new("Watch: unread events", move |probe, scale| {
            for _ in 0..8 {
                let stream = probe.open(route.path, &[]);
                probe.send(stream, &create("a".into(), 0), 32, false);
            }
            let put = pb::PutRequest { key: "k".into(), ..Default::default() };
            let (token, puts) = (probe.root_token.clone(), vec![put; 4 * scale]);
            probe.on_node(|node| store::call_all_as(node, token.as_deref(), "/etcdserverpb.KV/Put", puts));
            probe.run();
        })
        .growing_the_store(),
    ]
}

fn keep_alive_scenarios(route: &'static Route) -> Vec<Scenario> {
    let renew = |probe: &mut Probe, count| {
        let stream = probe.open(route.path, &[]);
        probe.send(stream, &pb::LeaseKeepAliveRequest { id: LEASE }.encode_to_vec(), count, false);
        probe.run();
    };
    vec![
        idle_streams(route),
        Scenario::new("LeaseKeepAlive: unread responses", move |probe, scale| renew(probe, 768 * scale))
            .on(store::one_lease),
        // The renewal of an expired lease waits for its revocation, and all later requests are queued.
        Scenario::new("LeaseKeepAlive: queued requests", move |probe, scale| {
            probe.on_node(|node| {
                node.block_wal(true);
                node.advance_time(Duration::from_secs(6));
            });
            renew(probe, 2100 * scale);
        })
        .on(store::one_lease)
        .growing_the_store(),
    ]
}

/// Returns a scenario of calls whose first write does not complete.
fn blocked<M: Message>(route: &'static Route, request: impl Fn(usize) -> M + 'static) -> Scenario {
    let hold = move |probe: &mut Probe, scale| {
        probe.on_node(|node| node.block_wal(true));
        pipeline(probe, route, 2 * scale, &request(scale));
        probe.run();
    };
    Scenario::new(format!("{}: blocked writes", route.name()), hold).on(store::one_lease).growing_the_store()
}

/// A `Lock` request has the same fields as a `Campaign` request without a value.
fn contender_scenarios(route: &'static Route) -> Vec<Scenario> {
    let contender = |name, lease| v3lockpb::LockRequest { name, lease };
    vec![
        blocked(route, move |scale| contender(long_key(scale << 10), LEASE)),
        blocked(route, move |scale| contender(long_key(scale << 10), LEASE)).in_the_write_queue(),
        unread(route, "many waiters", |scale| 6 * scale, move |_| contender("k".into(), 0))
            .on(store::large_value)
            .growing_the_store(),
        unread(route, "waiters with long names", FEW, move |scale| contender(long_key(scale << 10), 0))
            .growing_the_store(),
    ]
}

/// Returns a scenario of observers that do not read while the leader proclaims large values.
fn observed_changes(route: &'static Route) -> Scenario {
    let hold = move |probe: &mut Probe, scale| {
        pipeline(probe, route, 2 * scale, &v3electionpb::LeaderRequest { name: "k".into() });
        probe.run();
        let put = pb::PutRequest { key: "k/1".into(), value: long_key(scale << 12), ..Default::default() };
        let (token, puts) = (probe.root_token.clone(), vec![put; 3]);
        probe.on_node(|node| store::call_all_as(node, token.as_deref(), "/etcdserverpb.KV/Put", puts));
        probe.run();
    };
    let small_value = |node: &mut Node, _| store::large_value(node, 0);
    Scenario::new("Observe: changes of a large value", hold).on(small_value).growing_the_store()
}

/// Returns a scenario whose requests stop just after a size at which their buffers have doubled.
fn incomplete_requests(route: &'static Route) -> Scenario {
    Scenario::new(format!("{}: incomplete requests", route.name()), |probe, scale| {
        let start = [&net::grpc::frame::prefix(false, 1 << 20)[..], &vec![0; scale << 13]].concat();
        for _ in 0..8 {
            let stream = probe.open(route.path, &[]);
            probe.send_bytes(stream, &start, false);
        }
        probe.run();
    })
}

/// Returns a scenario that leaves a connection with the unused slots of many streams.
fn closed_streams() -> Scenario {
    Scenario::new("connection: closed streams", |probe, scale| {
        let streams: Vec<_> = (0..128 * scale).map(|_| probe.open("/etcdserverpb.KV/Range", &[])).collect();
        // An empty request is invalid, so each call ends at once.
        streams.into_iter().for_each(|stream| probe.send(stream, &[], 1, true));
        probe.run();
    })
    .ending_with(3)
}

fn check_routes(is_selected: impl Fn(&Route) -> bool) {
    check(ROUTES.iter().filter(|route| is_selected(route)).flat_map(|route| {
        // The first scenario of a streaming method sends no request.
        let flood = scenarios_of(route).into_iter().find(|scenario| !scenario.name.contains("idle streams"));
        let flood = flood.unwrap_or_else(|| panic!("{} has no scenario", route.path)).cancelled_at_once();
        scenarios_of(route).into_iter().chain([flood, incomplete_requests(route)])
    }));
}

#[test]
fn memory_of_kv_calls_is_charged() {
    check_routes(|route| matches!(route.method, Method::Kv(_)));
}

#[test]
fn memory_of_all_other_calls_is_charged() {
    check_routes(|route| !matches!(route.method, Method::Kv(_)));
}

#[test]
fn memory_of_closed_streams_is_charged() {
    check([closed_streams()]);
}

/// A stream that is not read must stop growing, however much there is to send.
#[test]
fn every_streaming_method_waits_for_its_window() {
    const VALUE_BYTES: usize = 50_000;
    for route in ROUTES.iter().filter(|route| route.kind != RpcKind::Unary) {
        let request = match route.method {
            Method::Kv(_) => all_keys().encode_to_vec(),
            Method::Watch => crate::auth::create("k/1").encode_to_vec(),
            Method::ElectionObserve => v3electionpb::LeaderRequest { name: "k".into() }.encode_to_vec(),
            Method::LeaseKeepAlive | Method::Snapshot | Method::HealthWatch => Vec::new(),
            method => panic!("{method:?} needs a request"),
        };
        let hold = move |probe: &mut Probe, _| {
            let stream = probe.open(route.path, &[]);
            probe.send(stream, &request, 1, false);
            let mut charges = Vec::new();
            for _ in 0..2 {
                probe.run();
                let put =
                    pb::PutRequest { key: "k/1".into(), value: long_key(VALUE_BYTES), ..Default::default() };
                let (token, puts) = (probe.root_token.clone(), vec![put; 8]);
                probe
                    .on_node(|node| store::call_all_as(node, token.as_deref(), "/etcdserverpb.KV/Put", puts));
                probe.run();
                charges.push(probe.member.accounted_bytes());
            }
            assert!(charges[1] - charges[0] < VALUE_BYTES as i64, "{}: {charges:?}", route.path);
        };
        check([Scenario::new(format!("{}: unread stream", route.name()), hold)
            .on(store::large_value)
            .growing_the_store()]);
    }
}

/// The set of live records reaches the constant of the other tests only in a store of a million records.
#[test]
fn hash_task_reports_the_memory_of_its_live_records() {
    let mut node = store::empty(false);
    store::compacted_keys(&mut node, 16);
    let view = node.replica.view();
    let mut task = HashTask::new(&view, 0).unwrap();
    let heap = allocation_counter::measure(|| _ = task.advance(&view, &mut Budget(u32::MAX)).unwrap());
    assert!(heap.bytes_current > 0 && heap.bytes_current as usize <= task.held_bytes() * 3 / 2, "{heap:?}");
}
