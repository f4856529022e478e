//! The steps of a call, from its arrival to its response.
//!
//! A new call is admitted, classified, and then either forwarded to the replica thread or authenticated. Its
//! handler returns an [`Action`], which only this file carries out. If the call has to wait, a later event
//! resumes it, and it is authenticated again before its handler runs.

use std::time::Instant;

use engine::apply::{self, authorization_units};
use engine::auth::Principal;
use engine::error::ApiError;
use engine::lease::RenewalBlocker;
use engine::membership::MemberChange;
use engine::replica::view::{ReadStore, StartupPhase};
use engine::replica::{Fatal, ReadStart, Replica};
use engine::request::Write;
use engine::types::Revision;
use engine::validate;
use net::grpc;
use net::grpc::local::LOCAL_CALL_ID;
use net::grpc::stats::{CallProgress, Resource};
use net::h2::ConnectionError;
use net::pb::wire::Malformed;
use storage::sched::BYTES_PER_UNIT;

use super::admit::{needs_catch_up, rejection};
use super::runner::CallRunner;
use super::step::{Outcome, Step};
use super::{ConcurrencyCall, Dispatcher, dispute, write_capacity};
use crate::authn::{AuthnResult, Caller, Credentials};
use crate::calls::open_call::OpenCall;
use crate::calls::table::{CallState, HeldRequest, ReclaimWaiter, ReplyKind, Wait};
use crate::connections::{Delegation, ServedConnection, Transport};
use crate::forward::CallHead;
use crate::ids::{CallKey, ClientId, ConnId, Source};
use crate::route::{self, Freshness, Method};
use crate::rpc::concurrency::cancel::CancelGuard;
use crate::rpc::{
    self, Action, Condition, Context, HandlerStop, Job, ReplicaRequest, Reply, Request, Stage, StreamAction,
    Submission, replica_of,
};

/// The fixed cost of a request or of a message of a stream, in units of work. The transport charges for its
/// bytes.
const REQUEST_UNITS: u32 = 8;

/// The number of bytes of a transaction that take one unit of work if it cannot be decoded. Its operations
/// cannot be counted then, so they are assumed to be as small as possible.
const MALFORMED_BYTES_PER_UNIT: usize = 1;

/// Marks a call as slowed down by `resource`, if that is set.
#[inline]
fn set_slowed(server: &mut Transport, call: grpc::CallHandle, resource: Option<Resource>) {
    if resource.is_some()
        && let Some(stages) = server.timings(call)
    {
        stages.slowed_by = resource;
    }
}

impl Dispatcher {
    /// Consumes bytes from the front of `input` and serves the requests that they contain.
    ///
    /// Some bytes may remain in `input`; [`grpc::Server`] describes when. The caller must pass them again.
    /// If the client has used up its share of the event loop,
    /// [`wants_input`](crate::Connections::wants_input) is false afterwards, and the rest waits until
    /// [`poll_resumed`](crate::Admission::poll_resumed) returns the connection.
    ///
    /// # Errors
    ///
    /// The outer [`Fatal`] error means that stored data is corrupt and the process must stop. The inner
    /// [`ConnectionError`] means that the connection has failed. The caller should send its remaining output
    /// and then close it.
    pub fn handle_input(
        &mut self,
        now: Instant,
        conn: ConnId,
        input: &mut &[u8],
        store: &mut impl ReadStore,
    ) -> Result<Result<(), ConnectionError>, Fatal> {
        self.open.connections.call_stats().advance(now);
        let Some(turn) = self.open.connections.begin_input(conn, input) else { return Ok(Ok(())) };
        let outcome = self.serve_connection(conn, |runner, connection| {
            let outcome = runner.poll_events(now, conn, connection, input, store);
            runner.admission.end_input(now, conn, connection, turn);
            outcome
        });
        self.open.balance_memory();
        outcome.expect("the connection has just got a turn")
    }
}

impl CallRunner<'_> {
    /// Handles the gRPC events in `input`, and charges each of them, until the connection has no units left.
    fn poll_events(
        &mut self,
        now: Instant,
        conn: ConnId,
        connection: &mut ServedConnection,
        input: &mut &[u8],
        store: &mut impl ReadStore,
    ) -> Result<Result<(), ConnectionError>, Fatal> {
        let (source, slowed_by) = (connection.source(LOCAL_CALL_ID), connection.slowed_by());
        let ServedConnection {
            server, is_internal, is_member, common_name, user_label, renews_leases, ..
        } = connection;
        // Work for other calls is not charged to this connection.
        self.take_request_units();
        loop {
            let output_before = server.output_position();
            let event = match server.poll_event(now, input) {
                Ok(Some(event)) => event,
                Ok(None) => return Ok(Ok(())),
                Err(error) => return Ok(Err(error)),
            };
            if self.resources.auditor.is_some() && !*is_internal {
                self.audit_event(now, conn, &source, common_name.as_ref(), &event, store);
            }
            match event {
                grpc::Event::Request { call, method: id, metadata, message } => {
                    let (call_key, method) = (CallKey { conn, call }, route::method_of(id));
                    let step = Step::new(now, call_key, method, message, source);
                    let credentials = Credentials::from_call(*is_member, common_name.as_ref(), metadata);
                    let outcome = match self.admit(*is_internal, id, metadata, message, store) {
                        Ok(()) => {
                            let head = CallHead::new(id, metadata, source);
                            self.on_request(step, head, credentials, store, |caller| {
                                user_label.prepare(caller)
                            })?
                        }
                        Err(ApiError::Stuck) => Outcome::Refused,
                        Err(error) => error.into(),
                    };
                    user_label.apply(server, call);
                    set_slowed(server, call, slowed_by);
                    if method.is_data_write() {
                        server.count_unanswered(call);
                    }
                    self.conclude(call_key, outcome, server, store);
                }
                grpc::Event::Call { call, method: id, metadata } => {
                    let (call_key, method) = (CallKey { conn, call }, route::method_of(id));
                    let credentials = Credentials::from_call(*is_member, common_name.as_ref(), metadata);
                    let head = CallHead::new(id, metadata, source);
                    let admitted = self.admit(*is_internal, id, metadata, &[], store);
                    if method == Method::LeaseKeepAlive {
                        *renews_leases = true;
                        if let Some(server) = server.http2() {
                            server.set_urgent(call);
                        }
                    }
                    // Each message of a stream is authenticated, so this only finds the name to report.
                    let users = (!self.is_suspended).then_some(&*store);
                    let identity = self.authn.identify(now, method, credentials, self.config, users);
                    identity.authenticated.iter().for_each(|(caller, _)| user_label.prepare(caller));
                    user_label.apply(server, call);
                    match admitted {
                        Err(error) => self.reject(call_key, error, server),
                        Ok(()) if self.resources.forwarder.is_some() && method != Method::Watch => {
                            self.resources.forward(call_key, head, identity, None);
                        }
                        Ok(()) => self.stream(now, call_key, store).open(method, identity.credentials),
                    }
                    self.call(call_key, server).charge();
                }
                grpc::Event::Message { call, method, .. }
                    if let Some(error) = dispute::refusal(route::method_of(method), store) =>
                {
                    self.call(CallKey { conn, call }, server).apply(StreamAction::fail(error));
                }
                grpc::Event::Message { call, method, .. }
                    if self.refuses_stream(CallKey { conn, call }, route::method_of(method), store) =>
                {
                    self.reject(CallKey { conn, call }, ApiError::Stuck, server);
                }
                grpc::Event::Message { call, message, .. } => {
                    let call_key = CallKey { conn, call };
                    let action = self.stream(now, call_key, store).on_message(message)?;
                    set_slowed(server, call, slowed_by);
                    self.call(call_key, server).charge();
                    self.call(call_key, server).apply(action);
                }
                grpc::Event::HalfClosed { call } => {
                    let call_key = CallKey { conn, call };
                    let action = self.stream(now, call_key, store).on_half_close();
                    self.call(call_key, server).apply(action);
                }
                grpc::Event::Cancelled { call } => self.resources.release(CallKey { conn, call }),
            }
            let units = self.take_request_units();
            let output_units = (server.output_position() - output_before) / BYTES_PER_UNIT;
            if let Some(left) = server.work_left() {
                *left -= i64::from(units) + output_units as i64;
            }
        }
    }

    /// Returns the units of work of one request, apart from those for its bytes. They include all decoding and all
    /// verification of tokens since the previous call.
    #[inline]
    fn take_request_units(&mut self) -> u32 {
        REQUEST_UNITS
            .saturating_add(std::mem::take(&mut self.units.uncharged))
            .saturating_add(self.authn.take_work())
    }

    /// Charges `client` for a step that was not caused by this thread's input, and that has read or written `bytes`.
    #[inline]
    pub(super) fn charge_step(&mut self, client: ClientId, bytes: usize) {
        let units = u64::from(self.take_request_units()) + (bytes / BYTES_PER_UNIT) as u64;
        self.units.steps += units;
        self.admission.cpu.charge(client, units);
    }

    /// Classifies a request, and notes the work of decoding it.
    #[inline]
    pub(super) fn classify<'a>(
        &mut self,
        method: Method,
        message: &'a [u8],
    ) -> Result<Request<'a>, Malformed> {
        let request = rpc::classify(method, message, self.config.txn_ops_max);
        let units = match &request {
            Ok(request) => request.work_units(message.len()),
            Err(_) => (message.len() / MALFORMED_BYTES_PER_UNIT) as u32,
        };
        self.units.uncharged = self.units.uncharged.saturating_add(units);
        if cfg!(debug_assertions) {
            self.units.decoded += u64::from(REQUEST_UNITS) + u64::from(units);
        }
        request
    }

    /// Forwards or serves an admitted request. `on_caller` receives the caller if it is known without
    /// waiting.
    #[inline]
    fn on_request(
        &mut self,
        step: Step<'_>,
        head: CallHead,
        credentials: Credentials,
        store: &mut impl ReadStore,
        mut on_caller: impl FnMut(&Caller),
    ) -> Result<Outcome, Fatal> {
        let txn_ops_max = self.config.txn_ops_max;
        match (self.classify(step.method, step.message), store.as_replica()) {
            (Ok(Request::ForReplica(request)), None) => {
                // The transaction had to be decoded, so it is also validated here. An invalid one is still
                // forwarded, because the errors of authentication and of the quota take precedence.
                let is_validated = matches!(&request, ReplicaRequest::Txn { txn, .. } if validate::check_txn(txn, txn_ops_max).is_ok());
                let users = (!self.is_suspended).then_some(&*store);
                let identity = self.authn.identify(step.now, step.method, credentials, self.config, users);
                identity.authenticated.iter().for_each(|(caller, _)| on_caller(caller));
                self.resources.forward(step.call_key, head, identity, Some((step.message, is_validated)));
                Ok(Outcome::Waiting(None))
            }
            (request, _) => self.authenticate_and_run(step, &credentials, request, store, on_caller),
        }
    }

    /// Authenticates a new request and runs its handler, or holds it until that is possible.
    #[inline]
    pub(super) fn authenticate_and_run(
        &mut self,
        step: Step<'_>,
        credentials: &Credentials,
        request: Result<Request<'_>, Malformed>,
        store: &mut impl ReadStore,
        on_caller: impl FnOnce(&Caller),
    ) -> Result<Outcome, Fatal> {
        let Step { now, call_key, method, .. } = step;
        let startup = store.status().startup;
        let is_early = startup != StartupPhase::Serving && needs_catch_up(step, credentials, &store.status());
        if is_early || (self.is_suspended && !method.is_health_check()) {
            if self.shedding.cause().is_some() || (is_early && startup == StartupPhase::Waiting) {
                return Ok(Outcome::Refused);
            }
            // A probe must report the interruption instead of waiting for its end.
            if credentials.is_member() {
                return Ok(ApiError::Reopening.into());
            }
            self.resources.calls.insert(call_key, CallState::Suspended(step.hold_new()));
            return Ok(Outcome::Waiting(None));
        }
        match self.authn.authenticate(now, method, credentials, self.config, store) {
            Ok(AuthnResult::Resolved(caller)) => {
                on_caller(&caller);
                self.run(step, &caller, request, store)
            }
            // Even a call that is served locally waits for a token that this member may not have applied yet.
            Ok(AuthnResult::NeedsReadIndex) => {
                let freshness = match step.freshness(&request) {
                    Freshness::Local => Freshness::Always,
                    freshness => freshness,
                };
                Ok(self.deny(step, freshness, ApiError::InvalidAuthToken.into(), store))
            }
            Err(error) => Ok(self.deny(step, step.freshness(&request), error.into(), store)),
        }
    }

    /// Runs the handler of an authenticated request, and carries out its action.
    #[inline]
    pub(super) fn run(
        &mut self,
        mut step: Step<'_>,
        caller: &Caller,
        request: Result<Request<'_>, Malformed>,
        store: &mut impl ReadStore,
    ) -> Result<Outcome, Fatal> {
        if let Some(audited) = self.resources.audited(step.call_key) {
            audited.set_caller(caller, store.auth());
        }
        if let Some(error) = dispute::refusal(step.method, store) {
            return Ok(error.into());
        }
        let freshness = step.freshness(&request);
        let mut request = match request {
            Ok(request) => request,
            Err(malformed) => return Ok(malformed.into()),
        };
        // A read that is not local asks for a read index anyway.
        let must_wait = match (freshness, &request) {
            (Freshness::Local, _) | (_, Request::Read(_)) => false,
            // The log entry names only the user, so a token that has just been revoked must be found out here.
            (Freshness::IfInDoubt, _) if step.method.changes_auth() && caller.user_name().is_some() => true,
            (Freshness::IfInDoubt, _) => store.as_replica().is_some_and(|replica| replica.is_auth_changing()),
            // Another member refuses a transfer in any case, and says so even without a quorum.
            _ if step.method == Method::MoveLeader => {
                store.as_replica().is_some_and(|replica| replica.raft().is_leader())
            }
            (Freshness::IfPossible | Freshness::Always, _) => true,
        };
        if must_wait && let Some(outcome) = self.await_read_index(step, freshness, store) {
            return Ok(outcome);
        }
        step.is_current |= must_wait;
        loop {
            let Step { now, stage, is_current, .. } = step;
            let context = Context { now, caller, config: self.config, stage, is_current };
            let action = match &mut request {
                Request::Read(read) => rpc::kv::read(&context, read, store),
                Request::ForReplica(request) => {
                    let request =
                        std::mem::replace(request, ReplicaRequest::Encoded(step.method, step.message));
                    replica_of(store)
                        .map_err(HandlerStop::from)
                        .and_then(|replica| rpc::on_replica(&context, request, replica))
                }
            };
            step.is_current |= matches!(action, Ok(Action::Await(Condition::ReadIndex)));
            match self.carry_out(step, caller, action, store)? {
                Some(Outcome::Reply(Reply::Error(error))) if !is_current && error.is_denial() => {
                    return Ok(self.deny(step, freshness, error, store));
                }
                Some(outcome) => return Ok(outcome),
                None => {
                    assert!(
                        stage == Stage::New || !is_current,
                        "{:?} awaits a condition that holds",
                        step.method
                    );
                    step.stage = Stage::Ready;
                    // The handler has consumed a decoded transaction.
                    if matches!(request, Request::ForReplica(_)) {
                        request =
                            self.classify(step.method, step.message).expect("it has been classified before");
                    }
                }
            }
        }
    }

    /// Carries out the result of a handler. Returns `None` if the handler awaits a condition that already
    /// holds.
    #[inline]
    pub(super) fn carry_out(
        &mut self,
        step: Step<'_>,
        caller: &Caller,
        action: Result<Action<'_>, HandlerStop>,
        store: &mut impl ReadStore,
    ) -> Result<Option<Outcome>, Fatal> {
        let Step { now, call_key, method, .. } = step;
        if let Some(cause) = self.shedding.cause()
            && action.as_ref().is_ok_and(|action| !action.is_possible_despite(cause))
        {
            return Ok(Some(Outcome::Refused));
        }
        let calls = &mut self.resources.calls;
        let state = match action {
            Err(HandlerStop::Rejected(error)) => return Ok(Some(error.into())),
            Ok(Action::Reply(Reply::HealthWatch(_))) if self.is_stopping => {
                return Ok(Some(ApiError::Stopped.into()));
            }
            Ok(Action::Reply(reply)) => {
                self.counters.operations.count_read(&reply);
                return Ok(Some(Outcome::Reply(reply)));
            }
            Ok(Action::Submit(submission)) => {
                return Ok(match replica_of(store) {
                    Ok(replica) => self.submit(step, caller, submission, replica),
                    Err(error) => Some(error.into()),
                });
            }
            Ok(Action::Scan(scan)) => {
                self.reads.start(call_key, caller.client(step.source.client), scan, calls);
                return Ok(Some(Outcome::Waiting(None)));
            }
            Err(HandlerStop::Miss(miss)) => {
                calls.wait_for_load(call_key, caller.client(step.source.client), |id| {
                    store.fetch(&miss, id)
                })?;
                CallState::Held(step.hold(step.stage))
            }
            Ok(Action::Await(condition)) => {
                let is_waiting = calls.wait_if(call_key, |id| match (condition, store.as_replica()) {
                    (Condition::ReadIndex, _) => store.read_index(now, id) == ReadStart::Waiting,
                    (Condition::CompactionHash(revision), Some(replica)) => {
                        replica.integrity_mut().wait_for_hash(revision, id)
                    }
                    (Condition::Room(demand), Some(replica)) => {
                        replica.space_mut().wait_for_room(now, id, demand);
                        true
                    }
                    (Condition::Lease(lease, blocker), Some(replica)) => {
                        match blocker {
                            RenewalBlocker::ForwardToLeader => {
                                replica.leases_mut().query_leader(now, lease, id)
                            }
                            blocker => replica.leases_mut().wait(now, lease, blocker, id),
                        }
                        true
                    }
                    (condition, None) => unreachable!("a handler without the replica awaits {condition:?}"),
                });
                // Most reads do not wait, so the message is copied only when this one does.
                match condition {
                    _ if !is_waiting => return Ok(None),
                    // By the time that the call resumes, another hash may have begun or the room may be taken.
                    Condition::CompactionHash(_) | Condition::Room(_) => {
                        CallState::Held(step.hold(Stage::New))
                    }
                    _ => CallState::Held(step.hold(Stage::Ready)),
                }
            }
            Ok(Action::Defer(Job::Password(request, work))) => {
                let slowed_by = (!self.passwords.is_empty()).then_some(Resource::Passwords);
                self.passwords.push(caller.client(step.source.client), call_key, *work);
                calls.insert(call_key, CallState::Password(request));
                return Ok(Some(Outcome::Waiting(slowed_by)));
            }
            Ok(Action::Defer(Job::Concurrency(message))) => {
                let (guard, request_bytes) = (CancelGuard::default(), message.len());
                let source = Source { client: caller.client(step.source.client), ..step.source };
                let delegation =
                    Delegation { user: caller.user_name().map(str::to_owned), token: None, source };
                let call = ConcurrencyCall { call_key, delegation, method, message, cancel: guard.token() };
                self.concurrency_calls.push_back(call);
                CallState::Concurrency { request_bytes, guard }
            }
            Ok(Action::Defer(Job::Reclaim(compacted))) => {
                let replica = store.as_replica().expect("the handler of `Defragment` has the replica");
                replica.retention_mut().request_purge(compacted);
                CallState::AwaitingReclaim(Box::new(ReclaimWaiter { compacted, response: None, since: now }))
            }
        };
        calls.insert(call_key, state);
        Ok(Some(Outcome::Waiting(None)))
    }

    /// Passes a request to the replica, whose outcome will be the response. A write may have to wait for its
    /// turn first. Returns `None` if the request must be checked again at once.
    #[inline]
    fn submit(
        &mut self,
        step: Step<'_>,
        caller: &Caller,
        submission: Submission<'_>,
        replica: &mut Replica,
    ) -> Option<Outcome> {
        let Step { now, call_key, message, stage, .. } = step;
        let calls = &mut self.resources.calls;
        let request;
        let mut proposer = caller.principal();
        let write = match submission {
            Submission::Write(write) => write,
            Submission::Auth(owned) => {
                request = owned;
                proposer = request.login_principal().unwrap_or(proposer);
                Write::Auth(request.request())
            }
            Submission::MoveLeader(to) => {
                let moved = calls.wait(Wait::Outcome(call_key, ReplyKind::Plain), |id| {
                    replica.membership_mut().move_leader(now, id, to)
                });
                return Some(moved.map_or_else(Outcome::from, |()| Outcome::Waiting(None)));
            }
            Submission::MemberChange(change) => {
                let (kind, is_promotion) = match &change {
                    MemberChange::Add(member) => (ReplyKind::MemberAdd(Box::new(member.clone())), false),
                    MemberChange::Promote(_) => (ReplyKind::MemberPromote, true),
                    _ => (ReplyKind::Plain, false),
                };
                let changed = calls.wait(Wait::Outcome(call_key, kind), |id| {
                    replica.membership_mut().submit(now, id, change)
                });
                if let (Err(error), true) = (&changed, is_promotion) {
                    self.counters.promotions.count(Some(error));
                }
                return Some(changed.map_or_else(Outcome::from, |()| Outcome::Waiting(None)));
            }
        };
        if let Err(error) = replica.writes_mut().check_credentials(caller.principal(), &write, message.len())
        {
            return Some(error.into());
        }
        let client = caller.client(step.source.client);
        if !self.writes.admits(write_capacity(replica))
            && stage != Stage::Proposing
            && *caller != Caller::Member
        {
            self.writes.push(now, client, call_key);
            calls.insert(call_key, CallState::Held(step.hold(Stage::Proposing)));
            return Some(Outcome::Waiting(Some(Resource::Proposals)));
        }
        let mut estimate =
            apply::estimate(&replica.store().view().index, &write, self.writes.changes_in_flight());
        if let principal @ Principal::User(..) = caller.principal() {
            let units = authorization_units(replica.auth(), principal, &write);
            estimate.units = estimate.units.saturating_add(units);
        }
        let charges = self.writes.charges(client, message.len(), estimate);
        let kind = match &write {
            Write::Compact(compact) if compact.physical => {
                ReplyKind::PhysicalCompaction(charges, Revision(compact.revision))
            }
            _ => ReplyKind::Write(charges),
        };
        let proposed = calls.wait(Wait::Outcome(call_key, kind), |id| {
            replica.writes_mut().propose_as(now, id, proposer, &write, message.len())
        });
        if let Err(error) = proposed {
            return Some(error.into());
        }
        self.writes.on_proposed(charges);
        Some(Outcome::Proposed)
    }

    /// Ends a step: sends the response, or charges the call for what it holds while it waits.
    #[inline]
    pub(super) fn conclude(
        &mut self,
        call_key: CallKey,
        outcome: Outcome,
        server: &mut Transport,
        store: &impl ReadStore,
    ) {
        let progress = match outcome {
            Outcome::Reply(reply) => {
                let call = &mut OpenCall { key: call_key, server, resources: self.resources };
                return self.responder.reply(call, reply, store);
            }
            Outcome::Refused => {
                return self.reject(call_key, store.status().rejection().unwrap_or(ApiError::Stuck), server);
            }
            Outcome::Waiting(slowed_by) => {
                self.call(call_key, server).charge();
                set_slowed(server, call_key.call, slowed_by);
                CallProgress::Waited
            }
            Outcome::Proposed => {
                server.charge(call_key.call, 0);
                CallProgress::Proposed
            }
        };
        if let Some(stages) = server.timings(call_key.call) {
            stages.progress = stages.progress.max(progress);
        }
    }

    /// Makes a call that could take its next step wait until its `client` has a share of the thread again.
    #[cold]
    pub(super) fn postpone(
        &mut self,
        call_key: CallKey,
        client: ClientId,
        request: HeldRequest,
        server: &mut Transport,
        store: &impl ReadStore,
    ) {
        self.resources.calls.insert(call_key, CallState::Ready(request));
        self.admission.cpu.postpone(client, call_key);
        self.conclude(call_key, Outcome::Waiting(Some(Resource::EventLoop)), server, store);
    }

    /// Authenticates a request that has been held, runs its handler, and charges its client for that.
    pub(super) fn continue_call(
        &mut self,
        now: Instant,
        call_key: CallKey,
        request: &HeldRequest,
        connection: &mut ServedConnection,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        let &HeldRequest { method, ref message, stage, is_current, is_new } = request;
        let (source, client) = (connection.source(call_key.call), connection.client(call_key.call));
        let step = Step { now, call_key, method, message, stage, is_current, source };
        let (credentials, output_before) =
            (connection.credentials(call_key.call), connection.server.output_position());
        let outcome = if !is_new {
            match self.authn.reauthenticate(now, method, &credentials, self.config, store) {
                Ok(caller) => {
                    let request = self.classify(method, message);
                    self.run(step, &caller, request, store)?
                }
                Err(error) => error.into(),
            }
        } else if let Some(error) = rejection(method, &store.status()) {
            error.into()
        } else {
            let request = self.classify(method, message);
            self.authenticate_and_run(step, &credentials, request, store, |_| {})?
        };
        self.conclude(call_key, outcome, &mut connection.server, store);
        self.charge_step(
            client,
            message.len() + connection.server.output_position().saturating_sub(output_before),
        );
        Ok(())
    }
}
