//! Tests of local calls, and of the locks and elections that are built on them.

use std::cell::{Cell, RefCell};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use net::grpc::local::UNREAD_BYTES_MAX;
use net::grpc::{Code, LocalCall, Metadata, Status};
use net::pb::etcdserverpb as pb;
use net::pb::v3electionpb::CampaignRequest;
use net::pb::v3lockpb::LockRequest;
use prost::Message;

use super::node::{Node, ON_FRONTEND};
use super::{PUT, RANGE, get, put, range};
use service::LocalCaller;
use service::route::Method;
use service::rpc::concurrency::{self, cancel::CancelGuard};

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

fn call_as<M: Message + Default>(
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
    super::node::INPUT_UNITS.set(8 * 256);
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

/// A member on which Lock and Election calls run step by step.
struct Contest {
    node: RefCell<Node>,
    /// The number of further calls that fail as if the member were overloaded.
    rejections: Cell<u32>,
}

impl concurrency::Host for Contest {
    fn call_local(&self, path: &str) -> Result<LocalCall, Status> {
        if self.rejections.replace(self.rejections.get().saturating_sub(1)) > 0 {
            return Err(Status::new(Code::ResourceExhausted, "etcdserver: too many requests"));
        }
        let node = &mut *self.node.borrow_mut();
        node.dispatcher.connections_mut().call_local(
            node.now,
            path,
            LocalCaller::Delegated(Default::default()),
        )
    }

    async fn sleep(&self, _: Duration) {}
}

impl Contest {
    /// The number of steps after which a contender has either won or is waiting.
    const STEPS: usize = 6;

    /// Starts a member with the leases 1 and 2.
    fn new() -> Contest {
        let mut node = Node::new();
        for id in [1, 2] {
            call::<()>(&mut node, "/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { id, ttl: 600 });
        }
        Contest { node: RefCell::new(node), rejections: Cell::new(0) }
    }

    fn contend(
        &self,
        method: Method,
        lease: i64,
        guard: &CancelGuard,
    ) -> impl Future<Output = Result<(), Status>> + use<'_> {
        let message = match method {
            Method::Lock => LockRequest { name: "name".into(), lease }.encode_to_vec(),
            _ => CampaignRequest { name: "name".into(), lease, value: "value".into() }.encode_to_vec(),
        };
        let cancel = guard.token();
        async move { concurrency::serve(method, &message, self, &cancel, drop).await }
    }

    /// Lets a contender make at most `steps` calls, and returns its outcome if it has ended.
    fn run<T>(&self, mut contender: Pin<&mut impl Future<Output = T>>, steps: usize) -> Option<T> {
        for _ in 0..steps {
            if let Poll::Ready(outcome) = contender.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                return Some(outcome);
            }
            self.node.borrow_mut().run_until_idle();
        }
        None
    }

    fn win(&self, method: Method, lease: i64) {
        let guard = CancelGuard::default();
        assert_eq!(self.run(pin!(self.contend(method, lease, &guard)), Contest::STEPS), Some(Ok(())));
    }

    /// Returns the leases of the contenders that have a key.
    fn contenders(&self) -> Vec<i64> {
        let found: pb::RangeResponse = call(&mut self.node.borrow_mut(), RANGE, &range("name/", "name0"));
        found.kvs.iter().map(|kv| kv.lease).collect()
    }
}

#[test]
fn contender_that_is_cancelled_at_any_step_leaves_no_key() {
    for method in [Method::Lock, Method::ElectionCampaign] {
        // The holder resigns before the given step, or never.
        for resigns_at in [0, 3, usize::MAX] {
            for steps in 0..Contest::STEPS + 2 {
                let (contest, guard) = (Contest::new(), CancelGuard::default());
                contest.win(method, 1);
                let mut contender = pin!(contest.contend(method, 2, &guard));
                let has_won = (0..steps).any(|step| {
                    if step == resigns_at {
                        let (node, path) =
                            (&mut contest.node.borrow_mut(), "/etcdserverpb.Lease/LeaseRevoke");
                        call::<()>(node, path, &pb::LeaseRevokeRequest { id: 1 });
                    }
                    contest.run(contender.as_mut(), 1).is_some()
                });
                drop(guard);
                if !has_won {
                    assert!(contest.run(contender, Contest::STEPS).unwrap().is_err());
                }
                assert_eq!(contest.contenders().contains(&2), has_won, "{method:?}, {resigns_at}, {steps}");
            }
        }
    }
}

#[test]
fn waiter_that_fails_removes_its_key_even_if_the_member_is_overloaded() {
    for method in [Method::Lock, Method::ElectionCampaign] {
        let (contest, guard) = (Contest::new(), CancelGuard::default());
        contest.win(method, 1);
        let mut contender = pin!(contest.contend(method, 2, &guard));
        assert_eq!((contest.run(contender.as_mut(), 1), contest.contenders()), (None, vec![1, 2]));
        contest.rejections.set(5);
        assert!(contest.run(contender, Contest::STEPS).unwrap().is_err());
        assert_eq!(contest.contenders(), [1]);
    }
}

#[test]
fn cancelled_lock_call_of_the_holder_keeps_the_lock() {
    let contest = Contest::new();
    contest.win(Method::Lock, 1);
    let again = contest.contend(Method::Lock, 1, &CancelGuard::default());
    assert!(contest.run(pin!(again), Contest::STEPS).is_some());
    assert_eq!(contest.contenders(), [1]);
}
