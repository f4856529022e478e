//! Tests that a `Lock` or `Campaign` call which does not win leaves no key, and never deletes a key with which its
//! client has won since.

use std::cell::{Cell, OnceCell, RefCell};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use net::grpc::{Code, LocalCall, Status};
use net::pb::etcdserverpb as pb;
use net::pb::v3electionpb::CampaignRequest;
use net::pb::v3lockpb::LockRequest;
use prost::Message;
use service::route::{Method, ROUTES};
use service::rpc::concurrency::cancel::CancelGuard;
use service::rpc::concurrency::{self, Winners};
use service::{ClientMemory, ConcurrencyCall, LocalCaller, WallClock};

use super::auth::{node_with_auth, token};
use super::local::call_as;
use super::node::{CLIENT_MEMORY, JWT, Node, ON_FRONTEND};
use super::watch_permissions::{Login, change_password};
use super::{WINDOW, certificate, put, range};

/// Runs `test` for locks and for elections, without and with a frontend thread.
fn for_all_contests(test: impl Fn(Method)) {
    for (method, on_frontend) in [Method::Lock, Method::ElectionCampaign]
        .into_iter()
        .flat_map(|method| [(method, false), (method, true)])
    {
        ON_FRONTEND.set(on_frontend);
        test(method);
    }
}

/// A member on which Lock and Election calls run step by step.
struct Contest {
    node: RefCell<Node>,
    /// The name of the lock or election of the next call.
    name: RefCell<String>,
    /// The number of further calls that fail with `rejection`.
    rejections: Cell<u32>,
    rejection: RefCell<Status>,
    /// The last error that a contender has reported before it had withdrawn its key.
    early_failure: RefCell<Option<Status>>,
    winners: Winners,
    /// The client's call on whose behalf the steps are made. Without one, they are anonymous.
    served: OnceCell<ConcurrencyCall>,
}

impl concurrency::Host for Contest {
    fn call_local(&self, path: &str) -> Result<LocalCall, Status> {
        if self.rejections.replace(self.rejections.get().saturating_sub(1)) > 0 {
            return Err(self.rejection.borrow().clone());
        }
        let anonymous = LocalCaller::Delegated(Default::default());
        self.open(path, self.served.get().map_or(anonymous, ConcurrencyCall::step_caller))
    }

    fn call_as_member(&self, path: &str) -> Result<LocalCall, Status> {
        self.open(path, LocalCaller::Member)
    }

    fn fail(&self, status: Status) {
        if let Some(call) = self.served.get() {
            self.node.borrow_mut().replica_thread().0.end_concurrency_call(call, Err(status.clone()));
        }
        self.early_failure.replace(Some(status));
    }

    fn is_unreported(&self, revision: i64) -> bool {
        self.node.borrow_mut().replica_thread().0.is_unreported(revision)
    }

    fn winners(&self) -> &Winners {
        &self.winners
    }

    async fn sleep(&self, _: Duration) {}
}

impl Contest {
    /// The number of steps after which a contender has either won or is waiting.
    const STEPS: usize = 6;

    fn new() -> Contest {
        Contest::on(Node::new())
    }

    /// Grants the leases 1 to 20 on `node`.
    fn on(node: Node) -> Contest {
        let contest = Contest {
            node: RefCell::new(node),
            name: RefCell::new("name".into()),
            rejections: Cell::new(0),
            rejection: RefCell::new(Status::new(Code::ResourceExhausted, "etcdserver: too many requests")),
            early_failure: RefCell::default(),
            winners: Winners::default(),
            served: OnceCell::new(),
        };
        for id in 1..=20 {
            contest.call::<()>("Lease/LeaseGrant", &pb::LeaseGrantRequest { id, ttl: 600 });
        }
        contest
    }

    fn open(&self, path: &str, caller: LocalCaller) -> Result<LocalCall, Status> {
        let node = &mut *self.node.borrow_mut();
        let now = node.now;
        node.replica_thread().0.connections_mut().call_local(now, path, caller)
    }

    fn call<M: Message + Default>(&self, method: &str, request: &impl Message) -> M {
        let path = format!("/etcdserverpb.{method}");
        call_as(&mut self.node.borrow_mut(), LocalCaller::Member, &path, request).unwrap()
    }

    fn revoke(&self, id: i64) {
        self.call::<()>("Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id });
    }

    fn contend(
        &self,
        method: Method,
        lease: i64,
        guard: &CancelGuard,
    ) -> impl Future<Output = Result<(), Status>> + use<'_> {
        let name = self.name.borrow().clone().into();
        let message = match method {
            Method::Lock => LockRequest { name, lease }.encode_to_vec(),
            _ => CampaignRequest { name, lease, value: "value".into() }.encode_to_vec(),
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

    fn keys(&self) -> pb::RangeResponse {
        self.call("KV/Range", &range("n", "o"))
    }

    /// Returns the leases of the contenders that have a key.
    fn contenders(&self) -> Vec<i64> {
        let mut leases: Vec<i64> = self.keys().kvs.iter().map(|kv| kv.lease).collect();
        leases.sort_unstable();
        leases
    }

    fn block_wal(&self, is_blocked: bool) {
        let node = &mut *self.node.borrow_mut();
        node.block_wal(is_blocked);
        node.run_until_idle();
    }

    /// Lets the writes that are in flight time out.
    fn time_out(&self) {
        let node = &mut *self.node.borrow_mut();
        node.advance_time(Duration::from_secs(8));
        node.run_until_idle();
    }
}

#[test]
fn contender_that_is_cancelled_at_any_step_leaves_no_key() {
    for_all_contests(|method| {
        // The holder resigns before the given step, or never.
        for resigns_at in [0, 3, usize::MAX] {
            for steps in 0..Contest::STEPS + 2 {
                let (contest, guard) = (Contest::new(), CancelGuard::default());
                contest.win(method, 1);
                let mut contender = pin!(contest.contend(method, 2, &guard));
                let has_won = (0..steps).any(|step| {
                    if step == resigns_at {
                        contest.revoke(1);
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
    });
}

#[test]
fn waiter_that_fails_removes_its_key_even_if_the_member_is_overloaded() {
    for_all_contests(|method| {
        let (contest, guard) = (Contest::new(), CancelGuard::default());
        contest.win(method, 1);
        let mut contender = pin!(contest.contend(method, 2, &guard));
        assert_eq!((contest.run(contender.as_mut(), 1), contest.contenders()), (None, vec![1, 2]));
        contest.rejections.set(5);
        assert!(contest.run(contender, Contest::STEPS).unwrap().is_err());
        assert_eq!(contest.contenders(), [1]);
    });
}

#[test]
fn repeated_call_of_the_winner_changes_nothing_even_if_it_is_cancelled() {
    for_all_contests(|method| {
        let contest = Contest::new();
        contest.win(method, 1);
        let before = contest.keys();
        contest.win(method, 1);
        for steps in 0..2 {
            let guard = CancelGuard::default();
            let mut again = pin!(contest.contend(method, 1, &guard));
            assert_eq!(contest.run(again.as_mut(), steps), None);
            drop(guard);
            assert!(contest.run(again, Contest::STEPS).is_some());
        }
        assert_eq!(contest.keys(), before);
    });
}

#[test]
fn contenders_that_the_memory_limit_ends_during_a_slow_commit_leave_no_key() {
    for_all_contests(|method| {
        // With the lower limit on writes, most steps wait for their turn. With the higher one, all are proposed.
        for (has_holder, uncommitted_bytes_max) in [(true, 64 << 10), (true, 64 << 20), (false, 64 << 20)] {
            CLIENT_MEMORY.set(Some(Arc::new(ClientMemory::new(256 << 10))));
            let node = Node::with(|config| config.raft.uncommitted_bytes_max = uncommitted_bytes_max);
            let (contest, guard) = (Contest::on(node), CancelGuard::default());
            contest.name.replace("n".repeat(3000));
            if has_holder {
                contest.win(method, 1);
            }
            contest.block_wal(true);
            let mut open: Vec<_> =
                (2..=20).map(|lease| (lease, Box::pin(contest.contend(method, lease, &guard)))).collect();
            let mut refused = Vec::new();
            for round in 0..30 {
                contest.block_wal(round < 2);
                open.retain_mut(|(lease, contender)| match contest.run(contender.as_mut(), 1) {
                    Some(Err(status)) => {
                        assert_eq!(status.code, Code::ResourceExhausted, "{status:?}");
                        refused.push(*lease);
                        false
                    }
                    outcome => outcome.is_none(),
                });
            }
            let expected: Vec<i64> =
                (if has_holder { 1 } else { 2 }..=20).filter(|lease| !refused.contains(lease)).collect();
            assert!(!refused.is_empty());
            assert_eq!(contest.contenders(), expected, "{method:?}, {has_holder}, {uncommitted_bytes_max}");
        }
    });
}

#[test]
fn waiter_whose_writes_time_out_reports_that_at_once_and_removes_its_key_later() {
    for_all_contests(|method| {
        let (contest, guard) = (Contest::new(), CancelGuard::default());
        contest.win(method, 1);
        contest.block_wal(true);
        let mut contender = pin!(contest.contend(method, 2, &guard));
        for _ in 0..3 {
            assert_eq!(contest.run(contender.as_mut(), 1), None);
            contest.time_out();
        }
        assert!(contest.early_failure.take().unwrap().message.contains("timed out"));
        contest.block_wal(false);
        assert_eq!(contest.contenders(), [1, 2]);
        assert!(contest.run(contender, Contest::STEPS).unwrap().is_err());
        assert_eq!(contest.contenders(), [1]);
    });
}

#[test]
fn late_withdrawal_spares_a_key_with_which_the_client_has_won_since() {
    for_all_contests(|method| {
        for times_out in [false, true] {
            let (contest, guard) = (Contest::new(), CancelGuard::default());
            contest.block_wal(true);
            let mut first = pin!(contest.contend(method, 1, &guard));
            assert_eq!(contest.run(first.as_mut(), 1), None);
            drop(guard);
            if times_out {
                contest.time_out();
            }
            contest.block_wal(false);
            contest.win(method, 1);
            assert!(contest.run(first, Contest::STEPS).unwrap().is_err());
            assert_eq!(contest.contenders(), [1], "{method:?}, {times_out}");
        }
    });
}

#[test]
fn repeated_call_queues_again_if_the_key_is_withdrawn_before_it_has_been_adopted() {
    for_all_contests(|method| {
        let (contest, cancelled, guard) = (Contest::new(), CancelGuard::default(), CancelGuard::default());
        let mut first = pin!(contest.contend(method, 1, &cancelled));
        let mut second = pin!(contest.contend(method, 1, &guard));
        assert_eq!((contest.run(first.as_mut(), 1), contest.run(second.as_mut(), 1)), (None, None));
        drop(cancelled);
        assert!(contest.run(first, Contest::STEPS).unwrap().is_err());
        assert_eq!(contest.contenders(), [0; 0]);
        assert_eq!((contest.run(second, Contest::STEPS), contest.contenders()), (Some(Ok(())), vec![1]));
    });
}

#[test]
fn waiter_whose_key_has_been_deleted_does_not_win() {
    for_all_contests(|method| {
        let (contest, cancelled, guard) = (Contest::new(), CancelGuard::default(), CancelGuard::default());
        contest.win(method, 1);
        let mut first = pin!(contest.contend(method, 2, &guard));
        let mut second = pin!(contest.contend(method, 2, &cancelled));
        assert_eq!(contest.run(first.as_mut(), Contest::STEPS), None);
        assert_eq!(contest.run(second.as_mut(), Contest::STEPS), None);
        drop(cancelled);
        assert!(contest.run(second, Contest::STEPS).unwrap().is_err());
        assert_eq!(contest.contenders(), [1]);
        contest.revoke(1);
        assert!(contest.run(first, Contest::STEPS).unwrap().is_err());
    });
}

#[test]
fn waiter_that_has_lost_its_permission_removes_its_key() {
    for_all_contests(|method| {
        let (contest, guard) = (Contest::new(), CancelGuard::default());
        contest.win(method, 1);
        let mut contender = pin!(contest.contend(method, 2, &guard));
        assert_eq!(contest.run(contender.as_mut(), Contest::STEPS), None);
        let user =
            pb::AuthUserAddRequest { name: "root".into(), password: "pass".into(), ..Default::default() };
        contest.call::<()>("Auth/UserAdd", &user);
        let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
        contest.call::<()>("Auth/UserGrantRole", &grant);
        contest.call::<()>("Auth/AuthEnable", &());
        drop(guard);
        assert!(contest.run(contender, Contest::STEPS).unwrap().is_err());
        assert_eq!(contest.contenders(), [1]);
    });
}

#[test]
fn repeated_waiter_that_is_cancelled_leaves_its_key_only_if_the_first_call_has_won() {
    for first_wins in [false, true] {
        for_all_contests(|method| {
            let contest = Contest::new();
            contest.win(method, 1);
            let (first_guard, second_guard) = (CancelGuard::default(), CancelGuard::default());
            let mut first = pin!(contest.contend(method, 2, &first_guard));
            let mut second = pin!(contest.contend(method, 2, &second_guard));
            assert_eq!(contest.run(first.as_mut(), Contest::STEPS), None);
            assert_eq!(contest.run(second.as_mut(), Contest::STEPS), None);
            let _open_guard = first_wins.then_some(first_guard);
            drop(second_guard);
            contest.revoke(1);
            assert_eq!(contest.run(first, 2 * Contest::STEPS).unwrap().is_ok(), first_wins);
            assert!(contest.run(second, Contest::STEPS).unwrap().is_err());
            assert_eq!(contest.contenders(), if first_wins { vec![2] } else { vec![] });
        });
    }
}

#[test]
fn only_contender_whose_write_takes_effect_after_its_timeout_removes_its_key() {
    for_all_contests(|method| {
        let (contest, guard) = (Contest::new(), CancelGuard::default());
        contest.block_wal(true);
        let mut contender = pin!(contest.contend(method, 1, &guard));
        assert_eq!(contest.run(contender.as_mut(), 1), None);
        contest.time_out();
        contest.block_wal(false);
        assert_eq!(contest.contenders(), [1]);
        assert!(contest.run(contender, Contest::STEPS).unwrap().is_err());
        assert_eq!(contest.contenders(), [0; 0]);
    });
}

#[test]
fn repeated_call_of_the_winner_that_times_out_keeps_the_key() {
    for_all_contests(|method| {
        let (contest, guard) = (Contest::new(), CancelGuard::default());
        contest.win(method, 1);
        contest.block_wal(true);
        let mut again = pin!(contest.contend(method, 1, &guard));
        assert_eq!(contest.run(again.as_mut(), 1), None);
        contest.time_out();
        contest.block_wal(false);
        assert!(contest.run(again, Contest::STEPS).unwrap().is_err());
        assert_eq!(contest.contenders(), [1]);
    });
}

#[test]
fn withdrawal_outlasts_a_long_outage() {
    for_all_contests(|method| {
        let (contest, guard) = (Contest::new(), CancelGuard::default());
        contest.win(method, 1);
        let mut contender = pin!(contest.contend(method, 2, &guard));
        assert_eq!(contest.run(contender.as_mut(), Contest::STEPS), None);
        drop(guard);
        contest.rejection.replace(Status::new(Code::Unavailable, "etcdserver: request timed out"));
        contest.rejections.set(1000);
        assert!(contest.run(contender, Contest::STEPS).unwrap().is_err());
        assert_eq!(contest.contenders(), [1]);
    });
}

impl Contest {
    /// Returns a member on which lease 1 has won, and the client and the stream of a new call by `root` with lease 2.
    fn with_call_by_root(method: Method, login: Login) -> (Contest, usize, u32) {
        JWT.set(login == Login::Jwt);
        let (mut node, other_client) = node_with_auth();
        let token = token(&mut node, other_client, "root");
        let client = node.connect(WINDOW);
        let conn = node.conn(client);
        // A valid certificate must not make up for an invalid token.
        node.dispatcher.connections_mut().set_client_cert(conn, &certificate("root"));
        let headers = Vec::from_iter((login != Login::Certificate).then_some(("token", &token[..])));
        let path = ROUTES.iter().find(|route| route.method == method).unwrap().path;
        // The requests of all three methods begin with the same fields.
        let stream = node.send_with(client, path, &headers, &LockRequest { name: "name".into(), lease: 2 });
        node.run_until_idle();
        let served = node.replica_thread().0.poll_concurrency_call().unwrap().into();
        let contest = Contest { served, ..Contest::on(node) };
        contest.call::<()>("KV/Put", &pb::PutRequest { lease: 1, ..put("name/1", "first") });
        (contest, client, stream)
    }

    /// Serves the client's call as the server does.
    async fn serve(&self) {
        let call = self.served.get().unwrap();
        let send =
            |message| self.node.borrow_mut().replica_thread().0.send_concurrency_response(call, message);
        let outcome = concurrency::serve(call.method, &call.message, self, &call.cancel, send).await;
        let node = &mut *self.node.borrow_mut();
        node.replica_thread().0.end_concurrency_call(call, outcome);
        node.run_until_idle();
    }

    fn change_password(&self) {
        change_password(&mut self.node.borrow_mut(), "root");
    }

    fn expire_tokens(&self) {
        let node = &mut *self.node.borrow_mut();
        node.advance_time(Duration::from_secs(301));
        let clock = WallClock { at: node.now, unix_seconds: 1_900_000_000 };
        node.replica_thread().0.set_clock(clock);
        node.run_until_idle();
    }
}

#[test]
fn waiter_whose_token_has_become_invalid_fails_and_leaves_no_key() {
    for_all_contests(|method| {
        for login in [Login::SimpleToken, Login::Jwt, Login::Certificate] {
            for (invalidate, code) in [(Contest::change_password as fn(&_), 14), (Contest::expire_tokens, 2)]
            {
                let (contest, client, stream) = Contest::with_call_by_root(method, login);
                let mut waiter = pin!(contest.serve());
                assert_eq!(contest.run(waiter.as_mut(), Contest::STEPS), None);
                invalidate(&contest);
                contest.revoke(1);
                contest.time_out();
                assert_eq!(contest.run(waiter, Contest::STEPS), Some(()));
                let status = contest.node.borrow_mut().stream(client, stream).status;
                let expected =
                    if login == Login::Certificate { (Some(0), vec![2]) } else { (Some(code), vec![]) };
                assert_eq!((status, contest.contenders()), expected, "{method:?}, {login:?}");
            }
        }
    });
}

#[test]
fn observer_whose_token_has_become_invalid_learns_of_no_later_leader() {
    for on_frontend in [false, true] {
        ON_FRONTEND.set(on_frontend);
        for login in [Login::SimpleToken, Login::Jwt, Login::Certificate] {
            for (invalidate, code) in [(Contest::change_password as fn(&_), 14), (Contest::expire_tokens, 0)]
            {
                let (contest, client, stream) = Contest::with_call_by_root(Method::ElectionObserve, login);
                let mut observer = pin!(contest.serve());
                assert_eq!(contest.run(observer.as_mut(), Contest::STEPS), None);
                invalidate(&contest);
                contest.call::<()>("KV/Put", &put("name/3", "later"));
                contest.revoke(1);
                contest.time_out();
                contest.run(observer, Contest::STEPS);
                let node = &mut *contest.node.borrow_mut();
                let leaders = node.messages::<()>(client, stream).len();
                let expected = if login == Login::Certificate { (2, None) } else { (1, Some(code)) };
                assert_eq!((leaders, node.stream(client, stream).status), expected, "{login:?}");
            }
        }
    }
}

#[test]
fn observer_whose_password_has_changed_learns_of_no_later_value() {
    let (contest, client, stream) = Contest::with_call_by_root(Method::ElectionObserve, Login::SimpleToken);
    let mut observer = pin!(contest.serve());
    assert_eq!(contest.run(observer.as_mut(), Contest::STEPS), None);
    contest.change_password();
    contest.call::<()>("KV/Put", &pb::PutRequest { lease: 1, ..put("name/1", "proclaimed") });
    assert_eq!(contest.run(observer.as_mut(), Contest::STEPS), None);
    contest.time_out();
    assert_eq!(contest.run(observer, Contest::STEPS), Some(()));
    let node = &mut *contest.node.borrow_mut();
    assert_eq!(
        (node.messages::<()>(client, stream).len(), node.stream(client, stream).status),
        (1, Some(14))
    );
}

#[test]
fn waiter_whose_token_expires_while_its_write_is_uncertain_leaves_no_key() {
    for_all_contests(|method| {
        let (contest, ..) = Contest::with_call_by_root(method, Login::SimpleToken);
        contest.block_wal(true);
        let mut waiter = pin!(contest.serve());
        assert_eq!(contest.run(waiter.as_mut(), 1), None);
        contest.expire_tokens();
        contest.block_wal(false);
        assert_eq!(contest.contenders(), [1, 2]);
        assert_eq!(contest.run(waiter, Contest::STEPS), Some(()));
        assert_eq!(contest.contenders(), [1]);
    });
}
