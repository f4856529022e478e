//! The steps of a call, from its arrival to its response.
//!
//! A new call is admitted, classified, and then either forwarded to the replica thread or authenticated. Its
//! handler returns an [`Action`], which only this file carries out. If the call has to wait, a later event
//! resumes it, and it is authenticated again before its handler runs.

use std::time::Instant;

use bytes::Bytes;
use engine::auth::Principal;
use engine::error::ApiError;
use engine::lease::lessor::RenewalBlocker;
use engine::membership::MemberChange;
use engine::replica::message::LeaseTimes;
use engine::replica::view::ReadStore;
use engine::replica::write_timings::WriteTimings;
use engine::replica::{Event, Fatal, ReadStart, Replica};
use engine::request::Write;
use engine::response::Response;
use engine::types::Revision;
use engine::validate;
use net::grpc::stats::CallProgress;
use net::grpc::{self, Metadata, MethodId};
use net::h2::ConnectionError;
use net::pb::wire::Malformed;

use super::{ConcurrencyCall, Dispatcher};
use crate::authn::passwords::PasswordResult;
use crate::authn::{AuthnResult, Caller, Credentials};
use crate::calls::{CallState, HeldRequest, ReclaimWaiter, ReplyKind, Wait};
use crate::connections::{Connection, Transport};
use crate::error::RpcError;
use crate::forward::{CallHead, ForwardedRequest, Identity, RequestBatch};
use crate::ids::{CallKey, ConnId};
use crate::responder::Responder;
use crate::route::{self, Method};
use crate::rpc::concurrency::cancel::CancelGuard;
use crate::rpc::header::{Header, HeaderIds};
use crate::rpc::{
    self, Action, Condition, Context, Job, ReplicaRequest, Reply, Request, Stage, Stop, StreamAction,
    Submission, replica_of,
};
use crate::streams::StreamStep;

/// The memory charged for the task that serves a Lock or Election call and for its own local calls, in bytes.
const TASK_BYTES: usize = 4 << 10;

/// Number of copies of such a request that are charged. The name of a lock or an election is repeated in several
/// keys and ranges of the task's own requests.
const REQUEST_COPIES: usize = 16;

/// One step of a call with a single request message.
#[derive(Clone, Copy, Debug)]
struct Step<'a> {
    now: Instant,
    call_key: CallKey,
    method: Method,
    message: &'a [u8],
    stage: Stage,
}

impl Step<'_> {
    /// Returns a copy of the request, for a later step at `stage`.
    fn hold(&self, stage: Stage) -> HeldRequest {
        HeldRequest { method: self.method, message: Bytes::copy_from_slice(self.message), stage }
    }
}

/// What a step leaves to be done once the request no longer borrows the call's transport.
#[derive(Debug)]
enum Outcome {
    /// The response must be sent.
    Reply(Reply),
    /// The call waits, and its state must be charged.
    Waiting,
    /// The call waits for its write to be applied, and holds nothing.
    Proposed,
}

impl<E: Into<RpcError>> From<E> for Outcome {
    fn from(error: E) -> Outcome {
        Outcome::Reply(Reply::Error(error.into()))
    }
}

impl Dispatcher {
    /// Consumes bytes from the front of `input` and serves the requests that they contain.
    ///
    /// Some bytes may remain in `input`; [`grpc::Server`] describes when. The caller must pass them again.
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
        let Some(mut connection) = self.open.connections.take(conn) else { return Ok(Ok(())) };
        let outcome = self.poll_events(now, conn, &mut connection, input, store);
        self.open.restore(conn, connection);
        self.open.enforce_memory_limit();
        outcome
    }

    /// Handles every gRPC event in `input`.
    fn poll_events(
        &mut self,
        now: Instant,
        conn: ConnId,
        connection: &mut Connection,
        input: &mut &[u8],
        store: &mut impl ReadStore,
    ) -> Result<Result<(), ConnectionError>, Fatal> {
        let Connection { server, is_internal, is_member, common_name, user_label, .. } = connection;
        loop {
            let event = match server.poll_event(now, input) {
                Ok(Some(event)) => event,
                Ok(None) => return Ok(Ok(())),
                Err(error) => return Ok(Err(error)),
            };
            match event {
                grpc::Event::Request { call, method: id, metadata, message } => {
                    let (call_key, method) = (CallKey { conn, call }, route::method_of(id));
                    let step = Step { now, call_key, method, message, stage: Stage::New };
                    let credentials = Credentials::from_call(*is_member, common_name.as_ref(), metadata);
                    let outcome = match self.admit(*is_internal, id, metadata, message, store) {
                        Ok(()) => {
                            let head = CallHead {
                                method: id,
                                requires_leader: metadata.requires_leader(),
                                identity: None,
                            };
                            self.on_request(step, head, credentials, store, |caller| {
                                user_label.prepare(caller)
                            })?
                        }
                        Err(error) => error.into(),
                    };
                    user_label.apply(server, call);
                    self.conclude(call_key, outcome, server, store);
                }
                grpc::Event::Call { call, method: id, metadata } => {
                    let (call_key, method) = (CallKey { conn, call }, route::method_of(id));
                    let credentials = Credentials::from_call(*is_member, common_name.as_ref(), metadata);
                    let head =
                        CallHead { method: id, requires_leader: metadata.requires_leader(), identity: None };
                    let admitted = self.admit(*is_internal, id, metadata, &[], store);
                    // Each message of a stream is authenticated, so this only finds the name to report.
                    let identity = self.identify(now, method, credentials, store);
                    identity.authenticated.iter().for_each(|(caller, _)| user_label.prepare(caller));
                    user_label.apply(server, call);
                    match admitted {
                        Err(error) => drop(server.finish(call, &RpcError::from(error).into())),
                        Ok(()) if self.open.forwarder.is_some() && method != Method::Watch => {
                            self.open.forward(call_key, head, identity, None);
                        }
                        Ok(()) => {
                            let is_suspended = self.is_suspended;
                            self.stream(now, call_key, store).open(
                                method,
                                identity.credentials,
                                is_suspended,
                            );
                        }
                    }
                    self.open.charge(call_key, server);
                }
                grpc::Event::Message { call, message, .. } => {
                    let call_key = CallKey { conn, call };
                    let action = self.stream(now, call_key, store).on_message(message)?;
                    self.open.charge(call_key, server);
                    self.open.apply(call_key, action, server);
                }
                grpc::Event::HalfClosed { call } => {
                    let call_key = CallKey { conn, call };
                    let action = self.stream(now, call_key, store).on_half_close();
                    self.open.apply(call_key, action, server);
                }
                grpc::Event::Cancelled { call } => self.open.release(CallKey { conn, call }),
            }
        }
    }

    /// Serves the requests in a batch from a frontend thread.
    ///
    /// Requests remain in `batch` if [`wants_input`](crate::Connections::wants_input) is false for `frontend`. The caller must pass
    /// them again after [`poll_responses`](crate::Connections::poll_responses), and before any later batch.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a call needs is corrupt.
    ///
    /// # Panics
    ///
    /// Panics if `frontend` is the ID of a client's connection.
    pub fn handle_requests(
        &mut self,
        now: Instant,
        frontend: ConnId,
        batch: &mut RequestBatch,
        replica: &mut Replica,
    ) -> Result<(), Fatal> {
        self.open.connections.call_stats().advance(now);
        let Some(mut connection) = self.open.connections.take(frontend) else { return Ok(()) };
        let mut outcome = Ok(());
        while outcome.is_ok()
            && connection.server.frontend().has_room()
            && let Some((call, request, data)) = batch.pop()
        {
            let call_key = CallKey { conn: frontend, call };
            outcome = self.on_forwarded(now, call_key, request, data, &mut connection.server, replica);
        }
        batch.reset_if_empty();
        self.open.restore(frontend, connection);
        outcome
    }

    /// Handles one item of a batch from a frontend thread, which has already admitted the call.
    fn on_forwarded(
        &mut self,
        now: Instant,
        call_key: CallKey,
        request: ForwardedRequest,
        data: &[u8],
        server: &mut Transport,
        replica: &mut Replica,
    ) -> Result<(), Fatal> {
        let (id, frontend) = (call_key.call, server.frontend());
        let action = match request {
            ForwardedRequest::Unary { head, .. } | ForwardedRequest::Open(head)
                if let Some(error) = replica.status().rejection() =>
            {
                frontend.open(id, head, data);
                StreamAction::fail(error)
            }
            ForwardedRequest::Unary { mut head, is_validated } => {
                let method = route::method_of(head.method);
                let step = Step { now, call_key, method, message: data, stage: Stage::New };
                let caller = head.take_caller(replica.auth()).filter(|_| !self.is_suspended);
                frontend.open(id, head, data);
                let mut request = rpc::classify(method, data, self.config.txn_ops_max);
                if let Ok(Request::ForReplica(ReplicaRequest::Txn { is_validated: flag, .. })) = &mut request
                {
                    *flag = is_validated;
                }
                let outcome = match caller {
                    Some(caller) => self.run(step, &caller, request, replica)?,
                    None => {
                        self.authenticate_and_run(step, &frontend.credentials(id), request, replica, |_| {})?
                    }
                };
                self.conclude(call_key, outcome, server, replica);
                return Ok(());
            }
            ForwardedRequest::Open(head) => {
                let (method, is_suspended) = (route::method_of(head.method), self.is_suspended);
                frontend.open(id, head, data);
                self.stream(now, call_key, replica).open(method, frontend.credentials(id), is_suspended);
                StreamAction::Nothing
            }
            ForwardedRequest::Message => {
                frontend.on_message(id, data.len());
                self.stream(now, call_key, replica).on_message(data)?
            }
            ForwardedRequest::HalfClose => self.stream(now, call_key, replica).on_half_close(),
            ForwardedRequest::Credit(bytes) => {
                frontend.on_credit(id, bytes);
                return Ok(());
            }
            ForwardedRequest::Cancel => {
                frontend.on_cancel(id);
                self.open.release(call_key);
                return Ok(());
            }
        };
        self.open.charge(call_key, server);
        self.open.apply(call_key, action, server);
        Ok(())
    }

    /// Applies the checks that precede every handler: the state of the member, the restrictions on learners, the
    /// client API version, and the client's request for a leader. Also counts the call under its client API
    /// version. An internal call is part of one that has passed these checks, or belongs to the member itself.
    #[inline]
    fn admit(
        &mut self,
        is_internal: bool,
        id: MethodId,
        metadata: &Metadata,
        message: &[u8],
        store: &impl ReadStore,
    ) -> Result<(), ApiError> {
        let (status, method) = (store.status(), route::method_of(id));
        status.rejection().map_or(Ok(()), Err)?;
        if self.is_stopping && method == Method::Watch {
            return Err(ApiError::Stopped);
        }
        if is_internal {
            return Ok(());
        }
        if status.is_learner && !rpc::learner_serves(method, message) {
            return Err(ApiError::NotSupportedForLearner);
        }
        let version = metadata.client_api_version().map(std::str::from_utf8).transpose();
        let version = version.map_err(|_| ApiError::InvalidClientApiVersion)?;
        self.counters.client_versions.count(version, route::kind_of(id));
        if metadata.requires_leader() && status.leader.is_none() {
            return Err(ApiError::NoLeader);
        }
        Ok(())
    }

    /// Authenticates a call as far as this thread can without waiting or failing it.
    fn identify(
        &mut self,
        now: Instant,
        method: Method,
        credentials: Credentials,
        store: &impl ReadStore,
    ) -> Identity {
        let result = (!self.is_suspended && store.auth().enabled)
            .then(|| self.authn.authenticate(now, method, &credentials, &self.config, store));
        let authenticated = match result {
            Some(Ok(AuthnResult::Resolved(caller))) => Some((caller, store.auth().revision)),
            _ => None,
        };
        Identity { credentials, authenticated }
    }

    /// Forwards or serves an admitted request. `on_caller` receives the caller if it is known without waiting.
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
        match (rpc::classify(step.method, step.message, txn_ops_max), store.as_replica()) {
            (Ok(Request::ForReplica(request)), None) => {
                // The transaction had to be decoded, so it is also validated here. An invalid one is still
                // forwarded, because the errors of authentication and of the quota take precedence.
                let is_validated = matches!(&request, ReplicaRequest::Txn { txn, .. } if validate::check_txn(txn, txn_ops_max).is_ok());
                let identity = self.identify(step.now, step.method, credentials, store);
                identity.authenticated.iter().for_each(|(caller, _)| on_caller(caller));
                self.open.forward(step.call_key, head, identity, Some((step.message, is_validated)));
                Ok(Outcome::Waiting)
            }
            (request, _) => self.authenticate_and_run(step, &credentials, request, store, on_caller),
        }
    }

    /// Authenticates a new request and runs its handler, or holds it until that is possible.
    #[inline]
    fn authenticate_and_run(
        &mut self,
        step: Step<'_>,
        credentials: &Credentials,
        request: Result<Request<'_>, Malformed>,
        store: &mut impl ReadStore,
        on_caller: impl FnOnce(&Caller),
    ) -> Result<Outcome, Fatal> {
        let Step { now, call_key, method, .. } = step;
        if self.is_suspended {
            // A health check must report the interruption instead of waiting for its end.
            if credentials.is_member() {
                return Ok(ApiError::Reopening.into());
            }
            self.open.calls.insert(call_key, CallState::Suspended(step.hold(Stage::New)));
            return Ok(Outcome::Waiting);
        }
        match self.authn.authenticate(now, method, credentials, &self.config, store) {
            Ok(AuthnResult::Resolved(caller)) => {
                on_caller(&caller);
                self.run(step, &caller, request, store)
            }
            Ok(AuthnResult::NeedsReadIndex)
                if self
                    .open
                    .calls
                    .wait_if(call_key, |id| store.read_index(now, id) == ReadStart::Waiting) =>
            {
                self.open.calls.insert(call_key, CallState::Held(step.hold(Stage::New)));
                Ok(Outcome::Waiting)
            }
            // The member is up to date, and does not know the token.
            Ok(AuthnResult::NeedsReadIndex) => Ok(ApiError::InvalidAuthToken.into()),
            Err(error) => Ok(error.into()),
        }
    }

    /// Runs the handler of an authenticated request, and carries out its action.
    #[inline]
    fn run(
        &mut self,
        mut step: Step<'_>,
        caller: &Caller,
        request: Result<Request<'_>, Malformed>,
        store: &mut impl ReadStore,
    ) -> Result<Outcome, Fatal> {
        let mut request = match request {
            Ok(request) => request,
            Err(malformed) => return Ok(malformed.into()),
        };
        loop {
            let context = Context { now: step.now, caller, config: &self.config, stage: step.stage };
            let action = match &mut request {
                Request::Read(read) => rpc::kv::read(&context, read, store),
                Request::ForReplica(request) => {
                    let request =
                        std::mem::replace(request, ReplicaRequest::Encoded(step.method, step.message));
                    replica_of(store)
                        .map_err(Stop::from)
                        .and_then(|replica| rpc::on_replica(&context, request, replica))
                }
            };
            match self.carry_out(step, caller, action, store)? {
                Some(outcome) => return Ok(outcome),
                None => {
                    assert_eq!(step.stage, Stage::New, "{:?} awaits a condition that holds", step.method);
                    step.stage = Stage::Ready;
                }
            }
        }
    }

    /// Carries out the result of a handler. Returns `None` if the handler awaits a condition that already holds.
    #[inline]
    fn carry_out(
        &mut self,
        step: Step<'_>,
        caller: &Caller,
        action: Result<Action<'_>, Stop>,
        store: &mut impl ReadStore,
    ) -> Result<Option<Outcome>, Fatal> {
        let Step { now, call_key, method, .. } = step;
        let calls = &mut self.open.calls;
        let state = match action {
            Err(Stop::Rejected(error)) => return Ok(Some(error.into())),
            Ok(Action::Reply(Reply::HealthWatch(_))) if self.is_stopping => {
                return Ok(Some(ApiError::Stopped.into()));
            }
            Ok(Action::Reply(reply)) => {
                self.counters.operations.count_read(&reply);
                return Ok(Some(Outcome::Reply(reply)));
            }
            Ok(Action::Submit(submission)) => {
                let submitted =
                    replica_of(store).map(|replica| self.submit(step, caller, submission, replica));
                return Ok(Some(submitted.unwrap_or_else(Outcome::from)));
            }
            Ok(Action::Scan(scan)) => {
                self.reads.start(call_key, scan, calls);
                return Ok(Some(Outcome::Waiting));
            }
            Err(Stop::Miss(miss)) => {
                calls.wait(Wait::Resume(call_key), |id| store.fetch(&miss, id))?;
                CallState::Held(step.hold(step.stage))
            }
            Ok(Action::Await(condition)) => {
                let is_waiting = calls.wait_if(call_key, |id| match (condition, store.as_replica()) {
                    (Condition::ReadIndex, _) => store.read_index(now, id) == ReadStart::Waiting,
                    (Condition::CompactionHash(revision), Some(replica)) => {
                        replica.wait_for_hash(revision, id)
                    }
                    (Condition::Lease(lease, blocker), Some(replica)) => {
                        match blocker {
                            RenewalBlocker::ForwardToLeader => replica.lease_query_leader(now, lease, id),
                            blocker => replica.lease_wait(now, lease, blocker, id),
                        }
                        true
                    }
                    (condition, None) => unreachable!("a handler without the replica awaits {condition:?}"),
                });
                // Most reads do not wait, so the message is copied only when this one does.
                match condition {
                    _ if !is_waiting => return Ok(None),
                    // The end of one computation can be the start of the next.
                    Condition::CompactionHash(_) => CallState::Held(step.hold(Stage::New)),
                    _ => CallState::Held(step.hold(Stage::Ready)),
                }
            }
            Ok(Action::Defer(Job::Password(request, work))) => match self.passwords.push(call_key, *work) {
                Ok(()) => CallState::Password(request),
                Err(error) => return Ok(Some(error.into())),
            },
            Ok(Action::Defer(Job::Concurrency(message))) => {
                let (guard, task_bytes) =
                    (CancelGuard::default(), TASK_BYTES + REQUEST_COPIES * message.len());
                let (user, cancel) = (caller.user_name().map(str::to_owned), guard.token());
                self.concurrency_calls.push_back(ConcurrencyCall { call_key, user, method, message, cancel });
                CallState::Concurrency { task_bytes, _guard: guard }
            }
            Ok(Action::Defer(Job::Reclaim(compacted))) => {
                CallState::AwaitingReclaim(Box::new(ReclaimWaiter { compacted, response: None }))
            }
        };
        calls.insert(call_key, state);
        Ok(Some(Outcome::Waiting))
    }

    /// Passes a request to the replica, whose outcome will be the response.
    #[inline]
    fn submit(
        &mut self,
        step: Step<'_>,
        caller: &Caller,
        submission: Submission<'_>,
        replica: &mut Replica,
    ) -> Outcome {
        let Step { now, call_key, message, .. } = step;
        let (kind, outcome) = match &submission {
            Submission::Write(Write::Compact(compact)) if compact.physical => {
                (ReplyKind::PhysicalCompaction(Revision(compact.revision)), Outcome::Proposed)
            }
            Submission::Write(_) | Submission::Auth(..) => (ReplyKind::Plain, Outcome::Proposed),
            Submission::MemberChange(MemberChange::Add(member)) => {
                (ReplyKind::MemberAdd(Box::new(member.clone())), Outcome::Waiting)
            }
            Submission::MemberChange(MemberChange::Promote(_)) => {
                (ReplyKind::MemberPromote, Outcome::Waiting)
            }
            Submission::MemberChange(_) | Submission::MoveLeader(_) => (ReplyKind::Plain, Outcome::Waiting),
        };
        let is_promotion = matches!(kind, ReplyKind::MemberPromote);
        let submitted = self.open.calls.wait(Wait::Outcome(call_key, kind), |id| match submission {
            Submission::Write(write) => {
                replica.propose_as(now, id, caller.principal(), &write, message.len())
            }
            Submission::Auth(request, as_member) => {
                let principal = if as_member { Principal::Member } else { caller.principal() };
                replica.propose_as(now, id, principal, &Write::Auth(request.request()), message.len())
            }
            Submission::MemberChange(change) => replica.change_member(now, id, change),
            Submission::MoveLeader(to) => replica.move_leader(now, id, to),
        });
        let Err(error) = submitted else { return outcome };
        if is_promotion {
            self.counters.promotions.count(Some(&error));
        }
        error.into()
    }

    /// Ends a step: sends the response, or charges the call for what it holds while it waits.
    #[inline]
    fn conclude(
        &mut self,
        call_key: CallKey,
        outcome: Outcome,
        server: &mut Transport,
        store: &impl ReadStore,
    ) {
        let progress = match outcome {
            Outcome::Reply(reply) => {
                return self.responder.reply(call_key, reply, &mut self.open, server, store);
            }
            Outcome::Waiting => {
                self.open.charge(call_key, server);
                CallProgress::Waited
            }
            Outcome::Proposed => {
                server.charge(call_key.call, 0, false);
                CallProgress::Proposed
            }
        };
        if let Some(stages) = server.timings(call_key.call) {
            stages.progress = stages.progress.max(progress);
        }
    }

    /// Sends `reply` to a call, if the call is still open.
    #[inline]
    pub(super) fn deliver(&mut self, call_key: CallKey, reply: Reply, store: &impl ReadStore) {
        self.open
            .with_call(call_key, |open, server| self.responder.reply(call_key, reply, open, server, store));
    }

    /// Handles an event from the replica by responding to or resuming the call that was waiting for it.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that the call needs is corrupt.
    pub fn on_event(&mut self, now: Instant, event: Event, store: &mut impl ReadStore) -> Result<(), Fatal> {
        let (id, result, lease_reply, timings) = match event {
            Event::Applied { call, result, timings } => (call, result.map(Some), None, timings),
            Event::Resume { call } => {
                (call, Ok(None), None, WriteTimings { submitted_at: Some(now), durable_at: None })
            }
            Event::Failed { call, error } => (call, Err(error), None, WriteTimings::default()),
            Event::Lease { call, times } => (call, Ok(None), Some(times), WriteTimings::default()),
        };
        let Some(wait) = self.open.calls.end_wait(id) else { return Ok(()) };
        let call_key = wait.call_key();
        let stages =
            self.open.connections.server(call_key.conn).and_then(|server| server.timings(call_key.call));
        // Cache misses of a streamed response also arrive here. They occur after the response has started and
        // must not change the times of earlier stages.
        if let Some(stages) = stages.filter(|stages| stages.responded.is_none()) {
            stages.started = timings.submitted_at.or(stages.started);
            stages.durable = timings.durable_at.or(stages.durable);
        }
        let Wait::Outcome(_, kind) = wait else {
            return self.resume_call(now, call_key, result.map(|_| lease_reply), store);
        };
        if matches!(kind, ReplyKind::MemberPromote) {
            self.counters.promotions.count(result.as_ref().err());
        }
        let reply = match (kind, result) {
            (_, Err(error)) => error.into(),
            (_, Ok(None)) => Reply::Message(Vec::new()),
            (ReplyKind::MemberAdd(added), Ok(Some(Response::Members { members, .. }))) => {
                Reply::Message(rpc::cluster::member_add(HeaderIds::of(store), &added, &members))
            }
            (ReplyKind::PhysicalCompaction(compacted), Ok(response)) => {
                let state = CallState::AwaitingReclaim(Box::new(ReclaimWaiter { compacted, response }));
                // The call may have ended while the compaction was being applied.
                self.open.with_call(call_key, |open, _| open.calls.insert(call_key, state));
                self.respond_to_reclaim_waiters(store);
                return Ok(());
            }
            (_, Ok(Some(response))) => {
                self.counters.operations.count(&response);
                Reply::Response(response)
            }
        };
        self.deliver(call_key, reply, store);
        Ok(())
    }

    /// Continues a call from its state after its wait has ended with `outcome`. A successful outcome has a value
    /// if it is the leader's reply about a lease.
    pub(super) fn resume_call(
        &mut self,
        now: Instant,
        call_key: CallKey,
        outcome: Result<Option<Option<LeaseTimes>>, ApiError>,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        match self.open.calls.get(call_key) {
            // The call has ended in the meantime.
            None => return Ok(()),
            Some(CallState::Scanning { .. }) => {
                self.reads.resume(call_key);
                return Ok(());
            }
            Some(CallState::Responding(_) | CallState::Watch(_)) => {
                Responder::on_loaded(call_key, &mut self.open);
                return Ok(());
            }
            Some(CallState::KeepAlive(_) | CallState::AwaitingAuth(_)) => {
                return self.with_connection(call_key, |dispatcher, connection| {
                    dispatcher.stream(now, call_key, store).resume(outcome, &mut connection.server)
                });
            }
            Some(_) => {}
        }
        let HeldRequest { method, message, stage } = match self.open.calls.take(call_key) {
            Some(CallState::Held(request) | CallState::Suspended(request)) => request,
            state => unreachable!("a call in state {state:?} was resumed"),
        };
        self.with_connection(call_key, |dispatcher, connection| {
            let (authn, config) = (&mut dispatcher.authn, &dispatcher.config);
            let resumed = outcome.and_then(|reply| {
                let caller = authn.reauthenticate(
                    now,
                    method,
                    &connection.credentials(call_key.call),
                    config,
                    store,
                )?;
                Ok((caller, reply.map_or(stage, Stage::LeaseTimes)))
            });
            let outcome = match resumed {
                Ok((caller, stage)) => {
                    let request = rpc::classify(method, &message, config.txn_ops_max);
                    dispatcher.run(
                        Step { now, call_key, method, message: &message, stage },
                        &caller,
                        request,
                        store,
                    )?
                }
                Err(error) => error.into(),
            };
            dispatcher.conclude(call_key, outcome, &mut connection.server, store);
            Ok(())
        })
    }

    /// Continues the call that was waiting for a password job: responds with a JWT or an error, or proposes
    /// the request.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that the call needs is corrupt.
    pub fn on_password(
        &mut self,
        now: Instant,
        result: PasswordResult,
        replica: &mut Replica,
    ) -> Result<(), Fatal> {
        let PasswordResult { call_key, outcome } = result;
        let request = match self.open.calls.take(call_key) {
            None => return Ok(()),
            Some(CallState::Password(request)) => request,
            Some(state) => unreachable!("a call in state {state:?} has run a password job"),
        };
        let step = Step { now, call_key, method: request.method, message: &[], stage: Stage::Ready };
        self.with_connection(call_key, |dispatcher, connection| {
            let credentials = connection.credentials(call_key.call);
            let outcome = match dispatcher.authn.reauthenticate(
                now,
                step.method,
                &credentials,
                &dispatcher.config,
                replica,
            ) {
                Ok(caller) => {
                    let action = rpc::auth::on_password(*request, outcome, Header::current(replica));
                    dispatcher.carry_out(step, &caller, action, replica)?.expect("the handler awaits nothing")
                }
                Err(error) => error.into(),
            };
            dispatcher.conclude(call_key, outcome, &mut connection.server, replica);
            Ok(())
        })
    }

    /// Runs `work` with the connection of a call. Does nothing if the call or the connection has ended.
    fn with_connection(
        &mut self,
        call_key: CallKey,
        work: impl FnOnce(&mut Dispatcher, &mut Connection) -> Result<(), Fatal>,
    ) -> Result<(), Fatal> {
        let Some(mut connection) = self.open.connections.take(call_key.conn) else { return Ok(()) };
        let outcome =
            if connection.server.is_live(call_key.call) { work(self, &mut connection) } else { Ok(()) };
        self.open.restore(call_key.conn, connection);
        outcome
    }

    fn stream<'a, S>(&'a mut self, now: Instant, call_key: CallKey, store: &'a mut S) -> StreamStep<'a, S> {
        StreamStep {
            now,
            call_key,
            open: &mut self.open,
            authn: &mut self.authn,
            config: &self.config,
            store,
        }
    }
}
