//! Tests what clients see of a member that has not caught up since it started.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use engine::error::ApiError;
use engine::replica::Config;
use engine::replica::view::{MemberStatus, StartupPhase};
use engine::types::{Member, MemberId};
use net::h2::Reason;
use net::pb::etcdserverpb as pb;
use net::pb::etcdserverpb::watch_request::RequestUnion::CreateRequest;
use test_client::StreamEnd;

use super::node::{Node, ON_FRONTEND};
use super::{PUT, RANGE, WINDOW, failure, get, put};
use service::{MemberCall, RootCheck};

const STATUS: &str = "/etcdserverpb.Maintenance/Status";
const MEMBER_LIST: &str = "/etcdserverpb.Cluster/MemberList";
const STREAMS: [&str; 2] = ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"];
const REQUIRE_LEADER: &[(&str, &str)] = &[("hasleader", "true")];
const REFUSED: Option<StreamEnd> = Some(StreamEnd::Reset(Reason::RefusedStream as u32));

/// Runs `test` with a member in the first phase and a client of it, on the replica thread and on a frontend thread.
fn on_both_threads(open: impl Fn() -> Node, test: impl Fn(Node, usize)) {
    for on_frontend in [false, true] {
        ON_FRONTEND.set(on_frontend);
        let mut node = open();
        enter(&mut node, StartupPhase::Starting);
        let client = node.connect(WINDOW);
        test(node, client);
    }
}

fn enter(node: &mut Node, phase: StartupPhase) {
    node.replica.set_startup_phase(phase);
    node.run_until_idle();
}

fn without_quorum(config: &mut Config) {
    config.initial_members =
        [config.member, MemberId(99)].map(|id| Member { id, ..Member::default() }).to_vec();
}

/// Returns a member that has served, and has been restarted without the second member of its cluster.
fn restarted_without_quorum() -> Node {
    let mut node = Node::with(|config| config.strict_reconfig = false);
    let client = node.connect(WINDOW);
    let add = pb::MemberAddRequest { peer_ur_ls: vec!["http://b:2380".into()], is_learner: false };
    node.call::<()>(client, "/etcdserverpb.Cluster/MemberAdd", &add).unwrap();
    node.restart(|_| {})
}

fn read_refusal(node: &Node) -> Option<ApiError> {
    node.dispatcher.read_refusal(&node.replica.status())
}

fn local_get() -> pb::RangeRequest {
    pb::RangeRequest { serializable: true, ..get("a") }
}

fn check_root(node: &mut Node) -> Result<RootCheck, ApiError> {
    node.dispatcher.check_root(node.now, None, None, &node.replica)
}

#[test]
fn requests_wait_until_the_member_has_caught_up() {
    on_both_threads(Node::new, |mut node, client| {
        let read = node.send(client, RANGE, &local_get());
        let streams = STREAMS.map(|path| node.open_stream(client, path, &[]));
        node.send_message(
            client,
            streams[0],
            &pb::WatchRequest { request_union: Some(CreateRequest(Default::default())) },
        );
        node.send_message(client, streams[1], &pb::LeaseKeepAliveRequest { id: 7 });
        let mut own = MemberCall::linearizable_read(node.dispatcher.connections_mut(), node.now);
        node.run_until_idle();
        assert_eq!(Pin::new(&mut own).poll(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(())));
        assert_eq!(check_root(&mut node), Err(ApiError::Starting));
        // A snapshot from the leader does not end the wait.
        node.dispatcher.suspend();
        assert!(node.dispatcher.resume(node.now, &mut node.replica).unwrap());
        let write = node.send(client, PUT, &put("b", "1"));
        node.run_until_idle();
        for stream in [read, write, streams[0], streams[1]] {
            let stream = node.stream(client, stream);
            assert!(stream.end.is_none() && stream.body.is_empty());
        }
        assert_eq!(node.replica.view().revision.0, 1);

        assert_eq!(read_refusal(&node), Some(ApiError::Starting));
        enter(&mut node, StartupPhase::Serving);
        assert_eq!(read_refusal(&node), None);
        node.take_response::<pb::PutResponse>(client, write).unwrap();
        node.take_response::<pb::RangeResponse>(client, read).unwrap();
        assert_eq!(streams.map(|stream| node.messages::<()>(client, stream).len()), [1; 2]);
    });
}

#[test]
fn waiting_member_reports_on_itself_and_refuses_other_calls() {
    on_both_threads(restarted_without_quorum, |mut node, client| {
        let (held, status) = (node.send(client, RANGE, &local_get()), node.send(client, STATUS, &()));
        let held_streams = STREAMS.map(|path| node.open_stream(client, path, REQUIRE_LEADER));
        held_streams.into_iter().for_each(|stream| node.send_message(client, stream, &()));
        let idle_streams = STREAMS.map(|path| node.open_stream(client, path, &[]));
        node.run_until_idle();
        assert_eq!(node.stream(client, status).end, None);
        enter(&mut node, StartupPhase::Waiting);
        assert_eq!(node.take_response::<pb::StatusResponse>(client, status).unwrap().leader, 0);
        let list: pb::MemberListResponse = node.call(client, MEMBER_LIST, &()).unwrap();
        assert_eq!((list.members.len(), check_root(&mut node)), (2, Ok(RootCheck::Allowed)));
        let refused = [
            held,
            node.send(client, RANGE, &local_get()),
            node.send(client, PUT, &put("a", "1")),
            node.send(client, MEMBER_LIST, &pb::MemberListRequest { linearizable: true }),
            node.send(client, "/etcdserverpb.Maintenance/Snapshot", &()),
            node.send(client, "/grpc.health.v1.Health/Check", &()),
            node.send_with(client, RANGE, REQUIRE_LEADER, &local_get()),
        ];
        node.run_until_idle();
        assert_eq!(refused.map(|stream| node.stream(client, stream).end == REFUSED), [true; 7]);

        let new_streams = STREAMS.map(|path| node.open_stream(client, path, REQUIRE_LEADER));
        for stream in [idle_streams, new_streams].concat() {
            node.run_until_idle();
            assert_eq!(node.stream(client, stream).end, None);
            node.send_message(client, stream, &());
        }
        node.run_until_idle();
        for stream in [held_streams, idle_streams, new_streams].concat() {
            assert_eq!(node.take_response::<()>(client, stream), Err(failure(14, ApiError::Starting.text())));
        }
    });
}

#[test]
fn member_in_its_trial_says_so_and_serves_no_keys() {
    on_both_threads(
        || Node::imported(without_quorum),
        |mut node, client| {
            let switching = failure(14, ApiError::Switching.text());
            assert_eq!(node.call::<()>(client, STATUS, &()), Err(switching.clone()));
            enter(&mut node, StartupPhase::Waiting);
            let status: pb::StatusResponse = node.call(client, STATUS, &()).unwrap();
            assert_eq!(status.errors, [ApiError::NoLeader.text(), ApiError::Switching.text()]);
            assert_eq!(check_root(&mut node), Ok(RootCheck::Allowed));
            assert_eq!(node.call::<()>(client, RANGE, &local_get()), Err(switching.clone()));
            assert_eq!(read_refusal(&node), Some(ApiError::Switching));
            let linearizable = pb::MemberListRequest { linearizable: true };
            assert_eq!(node.call::<()>(client, MEMBER_LIST, &linearizable), Err(switching));
        },
    );
}

#[test]
fn member_that_may_not_know_its_users_reports_only_to_root() {
    let waiting = MemberStatus { startup: StartupPhase::Waiting, ..MemberStatus::default() };
    let reports = |status: MemberStatus| {
        [None, Some("ann"), Some("root")].map(|user| status.reports_while_waiting(user))
    };
    assert_eq!(reports(waiting), [true; 3]);
    assert_eq!(reports(MemberStatus { is_repairing: true, ..waiting }), [false, false, true]);
    assert_eq!(reports(MemberStatus { lacks_data: true, ..waiting }), [false, false, true]);
    assert_eq!(reports(MemberStatus { is_auth_changing: true, ..waiting }), [false, false, true]);
    assert_eq!(reports(MemberStatus { leader: Some(MemberId(1)), ..waiting }), [false; 3]);
    assert_eq!(reports(MemberStatus { startup: StartupPhase::Starting, ..waiting }), [false; 3]);
}

#[test]
fn initial_member_with_an_empty_directory_reports_only_to_root() {
    let emptied = || Node::with(without_quorum);
    for has_restarted in [false, true] {
        let open = || if has_restarted { emptied().restart(without_quorum) } else { emptied() };
        on_both_threads(open, |mut node, client| {
            enter(&mut node, StartupPhase::Waiting);
            for path in [STATUS, MEMBER_LIST] {
                let stream = node.send(client, path, &());
                node.run_until_idle();
                assert_eq!(node.stream(client, stream).end, REFUSED, "{path}");
            }
            assert_eq!(check_root(&mut node), Err(ApiError::Starting));
            let as_root = node.dispatcher.check_root(node.now, None, Some("root"), &node.replica);
            assert_eq!(as_root, Ok(RootCheck::Allowed));
        });
    }
}
