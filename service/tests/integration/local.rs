//! Tests of local calls.

use std::task::{Context, Poll, Waker};
use std::time::Duration;

use net::grpc::local::UNREAD_BYTES_MAX;
use net::grpc::{Code, LocalCall, Metadata, Status};
use net::pb::etcdserverpb as pb;
use prost::Message;

use super::node::{Node, ON_FRONTEND};
use super::{PUT, RANGE, get, put};
use service::LocalCaller;

const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Runs `test` on the replica thread's dispatcher and then on that of a frontend thread.
fn on_both_threads(test: impl Fn(Node)) {
    for on_frontend in [false, true] {
        ON_FRONTEND.set(on_frontend);
        test(Node::new());
    }
}

/// Returns a client whose request has the given headers.
fn client(headers: &[(&str, &str)]) -> LocalCaller {
    let header = |name| headers.iter().find(|(found, _)| *found == name).map(|(_, value)| value.as_bytes());
    LocalCaller::Client(Metadata::from_headers(header).unwrap(), None)
}

fn start(node: &mut Node, caller: LocalCaller, path: &str, request: &impl Message) -> LocalCall {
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

pub(super) fn call_as<M: Message + Default>(
    node: &mut Node,
    caller: LocalCaller,
    path: &str,
    request: &impl Message,
) -> Result<M, Status> {
    next(&mut start(node, caller, path, request)).expect("the call has completed")
}

fn call<M: Message + Default>(node: &mut Node, path: &str, request: &impl Message) -> M {
    call_as(node, client(&[]), path, request).unwrap()
}

fn watch(key: &str) -> pb::WatchRequest {
    let create = pb::WatchCreateRequest { key: key.to_owned().into(), ..Default::default() };
    pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) }
}

#[test]
fn local_calls_write_and_read_values_of_any_size() {
    on_both_threads(|mut node| {
        for value in [String::new(), "v".repeat(5 * UNREAD_BYTES_MAX)] {
            let _: pb::PutResponse = call(&mut node, PUT, &put("key", &value));
            let found: pb::RangeResponse = call(&mut node, RANGE, &get("key"));
            assert!(found.kvs[0].value == value);
        }
        node.run_until_idle();
        assert!(node.dispatcher.connections().local().count() == 0);
        assert_eq!(
            node.dispatcher
                .connections()
                .call_stats()
                .counts()
                .iter()
                .map(|counts| counts.started)
                .sum::<u64>(),
            4
        );
    });
}

#[test]
fn invalid_local_calls_fail_like_calls_from_a_socket() {
    on_both_threads(|mut node| {
        let unknown =
            node.dispatcher.connections_mut().call_local(node.now, "/etcdserverpb.KV/Nothing", client(&[]));
        assert_eq!(unknown.unwrap_err().code, Code::Unimplemented);
        let mut fail = |request| call_as::<()>(&mut node, client(&[]), PUT, &request).unwrap_err();
        assert_eq!(fail(put("", "value")).message, "etcdserver: key is not provided");
        assert!(fail(put("key", &"v".repeat(2 << 20))).message.contains("larger than max"));
        let mut empty = node.dispatcher.connections_mut().call_local(node.now, PUT, client(&[])).unwrap();
        empty.close_send();
        node.run_until_idle();
        assert_eq!(next::<()>(&mut empty), Some(Err(Status::new(Code::Unknown, "EOF"))));
    });
}

#[test]
fn dropping_a_local_call_or_passing_its_deadline_cancels_it() {
    on_both_threads(|mut node| {
        let dropped = start(&mut node, client(&[]), WATCH, &watch("key"));
        let mut timed = start(&mut node, client(&[("grpc-timeout", "1S")]), WATCH, &watch("key"));
        assert!(next::<pb::WatchResponse>(&mut timed).unwrap().unwrap().created);
        assert_eq!(node.dispatcher.stats().watches.watchers, 2);
        drop(dropped);
        node.run_until_idle();
        assert_eq!(
            (node.dispatcher.stats().watches.watchers, node.dispatcher.connections().local().count()),
            (1, 1)
        );
        node.advance_time(Duration::from_secs(1));
        node.run_until_idle();
        assert_eq!(node.dispatcher.stats().watches.watchers, 0);
        assert_eq!(next::<()>(&mut timed).unwrap().unwrap_err().code, Code::DeadlineExceeded);
    });
}

#[test]
fn local_stream_pauses_until_its_caller_reads() {
    on_both_threads(|mut node| {
        let mut stream = start(&mut node, client(&[]), WATCH, &watch("key"));
        let value = "v".repeat(UNREAD_BYTES_MAX / 4);
        for _ in 0..20 {
            let _: pb::PutResponse = call(&mut node, PUT, &put("key", &value));
        }
        let mut read_events = || {
            std::iter::from_fn(|| next::<pb::WatchResponse>(&mut stream))
                .map(|response| response.unwrap().events.len())
                .sum::<usize>()
        };
        let mut events = read_events();
        assert_eq!(events, 4);
        for _ in 0..20 {
            node.run_until_idle();
            events += read_events();
        }
        assert_eq!(events, 20);
    });
}

#[test]
fn long_request_stream_is_served_over_several_iterations() {
    // Each of these messages takes eight units.
    super::node::INPUT_UNITS.set(8 * 257);
    on_both_threads(|mut node| {
        let path = "/etcdserverpb.Lease/LeaseKeepAlive";
        let mut stream = node.dispatcher.connections_mut().call_local(node.now, path, client(&[])).unwrap();
        (1..=600).for_each(|id| stream.send(pb::LeaseKeepAliveRequest { id }.encode_to_vec()));
        stream.close_send();
        node.run_once();
        assert_eq!(
            node.dispatcher.connections().call_stats().counts().iter().map(|counts| counts.received).max(),
            Some(256)
        );
        node.run_until_idle();
        let responses = std::iter::from_fn(|| next::<pb::LeaseKeepAliveResponse>(&mut stream));
        assert!(responses.map(|response| response.unwrap().id).eq(1..=600));
        assert_eq!(stream.poll_message(&mut Context::from_waker(Waker::noop())), Poll::Ready(None));
    });
}

#[test]
fn local_calls_are_authenticated_and_authorized() {
    on_both_threads(|mut node| {
        let auth = |method: &str| format!("/etcdserverpb.Auth/{method}");
        for name in ["root", "alice"] {
            let user =
                pb::AuthUserAddRequest { name: name.into(), password: "secret".into(), ..Default::default() };
            call::<()>(&mut node, &auth("UserAdd"), &user);
        }
        let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
        call::<()>(&mut node, &auth("UserGrantRole"), &grant);
        call::<()>(&mut node, &auth("AuthEnable"), &());
        let login = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
        let token = call::<pb::AuthenticateResponse>(&mut node, &auth("Authenticate"), &login).token;
        let mut read =
            |caller| call_as::<()>(&mut node, caller, RANGE, &get("key")).map_err(|error| error.code);
        assert_eq!(read(client(&[("token", &token)])), Ok(()));
        assert_eq!(read(client(&[])), Err(Code::InvalidArgument));
        assert_eq!(read(client(&[("token", "unknown")])), Err(Code::Unauthenticated));
        assert_eq!(read(LocalCaller::Delegated(service::Delegation::for_user("root"))), Ok(()));
        assert_eq!(
            read(LocalCaller::Delegated(service::Delegation::for_user("alice"))),
            Err(Code::PermissionDenied)
        );
        assert_eq!(read(LocalCaller::Delegated(Default::default())), Err(Code::InvalidArgument));
    });
}
