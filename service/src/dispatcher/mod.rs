//! The dispatcher, which connects the client connections of one thread to the replica.
//!
//! Each thread that serves clients has one [`Dispatcher`]. It responds to a request immediately if that reads
//! data which is in memory. Otherwise it submits the request to the `Replica`, and responds when the matching
//! event arrives. Responses accumulate in each connection's output buffer, so that the event loop can send
//! one batch per connection and iteration.
//!
//! The dispatcher only decides the order of steps; its components hold the state. This file has the type and
//! its interface to the tasks of the event loop. `admit` checks a new call, `forwarded` receives one from a
//! frontend thread, `serve` takes it from there to its response, `resume` continues it after a wait, and `iteration`
//! lists the steps that run in every iteration. The steps of a call run on the handle in `runner`, which cannot reach the
//! table of connections.

mod admit;
mod audit;
mod dispute;
mod forwarded;
mod iteration;
mod resume;
mod runner;
mod serve;
mod shedding;
mod step;

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use engine::error::ApiError;
use engine::replica::view::{MemberStatus, ReadStore, StartupPhase};
use engine::replica::{Fatal, Replica};
use engine::types::Revision;
use net::grpc::Status;
use net::grpc::local::LOCAL_CALL_ID;
use net::h2::ConnectionError;

use crate::authn::passwords::{PasswordJob, PasswordQueue};
use crate::authn::{Authenticator, AuthnResult, Credentials, RootCheck};
use crate::calls::lifecycle::OpenCalls;
use crate::calls::open_call::OpenCall;
use crate::calls::pins::Pin;
use crate::calls::reads::Reads;
use crate::calls::responder::Responder;
use crate::calls::table::{CallState, ReplyKind, Wait};
use crate::calls::unreported::UnreportedRevisions;
use crate::config::{Config, WallClock};
use crate::connections::{Connections, Delegation, LocalCaller, MemberCall, ServedConnection, Transport};
use crate::dispatcher::runner::WorkUnits;
use crate::dispatcher::shedding::Shedding;
pub use crate::dispatcher::shedding::holds_handshake;
use crate::error::RpcError;
use crate::forward::{Forwarder, RequestBatch, ResponseBatch};
use crate::ids::{CallKey, ConnId};
use crate::limits::writes::WriteQueue;
use crate::route::Method;
use crate::rpc::concurrency::cancel::CancelToken;
use crate::stats::{Counters, Stats, Usage};

/// A Lock or Election call that the event loop must run with [`serve`](crate::rpc::concurrency::serve).
#[derive(Debug)]
pub struct ConcurrencyCall {
    call_key: CallKey,
    delegation: Delegation,
    /// The method that was called.
    pub method: Method,
    /// The encoded request.
    pub message: Bytes,
    /// Signals that the client has cancelled the call or disconnected.
    pub cancel: CancelToken,
}

impl ConcurrencyCall {
    /// Returns the caller with which the next step of this call must be made.
    ///
    /// While the call is open, each step presents its token, as in etcd. Afterwards no result can reach the client, and
    /// the steps need only the user's permissions, so that a key is withdrawn even if the token has expired.
    pub fn step_caller(&self) -> LocalCaller {
        let mut delegation = self.delegation.clone();
        if self.cancel.is_cancelled() {
            delegation.token = None;
        }
        LocalCaller::Delegated(delegation)
    }
}

/// Serves the gRPC calls of all client connections of one thread.
///
/// The event loop calls [`Connections::accept`] for each new connection and [`Dispatcher::handle_input`] with
/// the bytes that it receives. Each of its iterations starts with [`Dispatcher::advance_replica`] or
/// [`Dispatcher::serve_view`].
///
/// The dispatcher does no I/O and reads no clock. The current time is an argument, so tests can drive it
/// deterministically.
#[derive(Debug)]
pub struct Dispatcher {
    config: Config,
    open: OpenCalls,
    reads: Reads,
    responder: Responder,
    authn: Authenticator,
    passwords: PasswordQueue,
    writes: WriteQueue,
    unreported: UnreportedRevisions,
    shedding: Shedding,
    counters: Counters,
    units: WorkUnits,
    /// Whether this iteration has retried calls after a cache miss. They may have started no load, whose completion
    /// would cause the next iteration.
    has_retried_loads: bool,
    /// Lock and Election calls that the event loop has not taken yet.
    concurrency_calls: VecDeque<ConcurrencyCall>,
    /// Whether the store is being replaced; see [`Dispatcher::suspend`].
    is_suspended: bool,
    /// The phase in which the calls that wait for the member's start were last continued.
    startup: StartupPhase,
    /// Whether the open streams have been ended because of the current dispute.
    is_disputed: bool,
    /// Whether [`Dispatcher::shutdown`] has been called.
    is_stopping: bool,
}

impl Dispatcher {
    /// Creates the dispatcher of the replica thread, with no connections.
    pub fn new(config: Config) -> Dispatcher {
        let (open, reads) = (OpenCalls::new(&config), Reads::default());
        Dispatcher {
            responder: Responder::new(reads.pins().clone(), open.connections.shared_call_stats()),
            open,
            reads,
            authn: Authenticator::new(&config),
            passwords: PasswordQueue::default(),
            writes: WriteQueue::new(config.input_units),
            unreported: UnreportedRevisions::default(),
            shedding: Shedding::default(),
            counters: Counters::default(),
            units: WorkUnits::default(),
            has_retried_loads: false,
            concurrency_calls: VecDeque::new(),
            is_suspended: false,
            startup: StartupPhase::Starting,
            is_disputed: false,
            is_stopping: false,
            config,
        }
    }

    /// Makes this the dispatcher of a frontend thread, which forwards the calls that need the replica. The
    /// replica thread must call [`Connections::accept_frontend`] for it.
    pub fn start_forwarding(&mut self) {
        self.open.resources.forwarder.get_or_insert_default();
    }

    /// Returns the settings.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Updates the wall clock reading, which picks up any adjustment of the system clock.
    pub fn set_clock(&mut self, clock: WallClock) {
        self.config.clock = clock;
    }

    /// Returns the connections.
    pub fn connections(&self) -> &Connections {
        &self.open.connections
    }

    /// Returns the connections, for the operations that involve neither a call nor the store.
    pub fn connections_mut(&mut self) -> &mut Connections {
        &mut self.open.connections
    }

    /// Returns whether the member must look to its clients as if it had exited, because it cannot serve them with a
    /// full disk. That is what etcd does, and some clients and load balancers move on for nothing else.
    ///
    /// The dispatcher has then shut down its gRPC connections. The event loop must refuse new client connections, and
    /// close the idle ones that use HTTP/1.
    pub fn looks_gone(&self) -> bool {
        self.shedding.looks_gone()
    }

    /// Returns the figures for the metrics.
    pub fn stats(&self) -> Stats<'_> {
        let waiters = self.open.resources.calls.awaiting_reclaim();
        Stats {
            counters: &self.counters,
            watches: self.open.resources.watches.counts(),
            watch_events: self.open.resources.watches.events_sent(),
            encode_buffer_bytes: self.responder.scratch_capacity(),
            open_reads: self.reads.pins().count(),
            pending_defragments: waiters.filter(|(_, waiter)| waiter.response.is_none()).count(),
        }
    }

    /// Returns what this dispatcher holds for its clients. It visits every connection and every call.
    pub fn usage(&self) -> Usage {
        let forwarded_calls = |(_, connection): (ConnId, &ServedConnection)| match &connection.server {
            Transport::Frontend(server) => server.call_count(),
            Transport::Http2(_) | Transport::Local(..) => 0,
        };
        Usage {
            accounted_bytes: self.open.connections.admission().accounted_bytes(),
            forwarded_calls: self.open.connections.iter().map(forwarded_calls).sum(),
            open_calls: self.open.resources.calls.len(),
            states: self.open.resources.calls.count_by_state(),
            waiting_calls: self.open.resources.calls.wait_count(),
            ready_scans: self.reads.ready_count(),
            streamed_responses: self.open.resources.calls.responding().len(),
            watchers: self.open.resources.watches.counts().watchers,
            oldest_pin: self.reads.pins().oldest(),
        }
    }

    /// Returns the units of work that clients have been charged so far for their input, for the steps of calls that
    /// were forwarded or have waited, and for applying their writes. The scheduler accounts for all other work.
    pub fn charged_units(&self) -> u64 {
        self.open.connections.admission().input_units() + self.units.steps + self.writes.charged_units()
    }

    /// Returns the units of work that decoding requests has taken so far, whether or not a client was charged
    /// for it. The simulator derives the length of an iteration from it. Only builds with debug assertions count.
    pub fn decoded_units(&self) -> u64 {
        self.units.decoded
    }

    /// Keeps `revision` from being reclaimed until the result is dropped.
    pub fn pin_revision(&self, revision: Revision) -> Pin {
        self.reads.pins().pin(revision)
    }

    /// Returns all bytes of the connection that are ready to send.
    ///
    /// It first encodes watch events and the beginning of new streamed responses, as far as the flow-control
    /// windows and the scheduler allow. [`Dispatcher::run_streams`] produces the rest.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a response needs is corrupt.
    pub fn output(&mut self, conn: ConnId, store: &mut impl ReadStore) -> Result<&[u8], Fatal> {
        self.responder.fill_connection(conn, &mut self.open, store)?;
        Ok(self.open.connections.http2(conn).map_or(&[], |server| server.output()))
    }

    /// Records that the socket of `conn` was full and has become writable. [`Dispatcher::run_streams`] makes the
    /// connection dirty in its turn.
    pub fn on_socket_writable(&mut self, conn: ConnId) {
        self.responder.on_socket_writable(conn, &mut self.open);
    }

    /// Removes a closed connection and cancels all of its calls.
    pub fn close(&mut self, conn: ConnId) {
        self.open.close(conn);
    }

    /// Runs the connection's timers and cancels the calls whose deadline has passed.
    ///
    /// # Errors
    ///
    /// Returns [`ConnectionError`] if the connection itself has timed out. The caller must close it.
    pub fn handle_timeout(&mut self, now: Instant, conn: ConnId) -> Result<(), ConnectionError> {
        let outcome =
            self.open.with_connection(conn, |connection, _, _| connection.server.handle_timeout(now));
        outcome.transpose().map(drop)
    }

    /// Fails the local calls whose deadline has passed. The event loop calls this on every timer tick.
    pub fn handle_local_timeouts(&mut self, now: Instant) {
        while let Some(conn) = self.open.connections.local_mut().poll_expired(now) {
            self.handle_timeout(now, conn).expect("only HTTP/2 connections have connection errors");
        }
    }

    /// Returns why a member with `status` serves not even serializable reads, or `None` if it serves them. The
    /// installation of a Raft snapshot only delays them, unless the member is stuck in it.
    pub fn read_refusal(&self, status: &MemberStatus) -> Option<ApiError> {
        let is_starting = status.startup != StartupPhase::Serving;
        let is_stuck = self.looks_gone() || (self.is_suspended && self.shedding.cause().is_some());
        status
            .rejection()
            .or(status.claimant.map(|_| ApiError::Disputed))
            .or(is_stuck.then_some(ApiError::Stuck))
            .or(is_starting.then_some(ApiError::Starting))
    }

    /// Checks that the sender of a request outside gRPC has the root role. `common_name` is the user of its
    /// client certificate, which counts only if there is no `token`.
    ///
    /// # Errors
    ///
    /// Returns the error with which an administrative gRPC call would be rejected. It also fails while
    /// `store` cannot be trusted to say whether authentication is enabled, for example because it is
    /// quarantined, and while the member catches up after its start.
    pub fn check_root(
        &mut self,
        now: Instant,
        token: Option<&[u8]>,
        common_name: Option<&str>,
        store: &impl ReadStore,
    ) -> Result<RootCheck, ApiError> {
        let status = store.status();
        let starting = (status.startup != StartupPhase::Serving).then_some(ApiError::Starting);
        let rejection =
            status.rejection().or(starting).filter(|_| !status.reports_while_waiting(common_name));
        if let Some(error) = self.is_suspended.then_some(ApiError::Reopening).or(rejection) {
            return Err(error);
        }
        let credentials = Credentials::from_parts(token, common_name);
        match self.authn.authenticate(now, Method::Status, &credentials, &self.config, store)? {
            AuthnResult::Resolved(caller) => {
                store.auth().check_admin(caller.principal()).map(|()| RootCheck::Allowed)
            }
            AuthnResult::NeedsReadIndex => Ok(RootCheck::NeedsReadIndex),
        }
    }

    /// Starts the initial corruption check, which compares this member's data with that of the other members.
    /// It waits for a leader, and fails with [`ApiError::Corrupt`] if the data differs and no majority decides.
    pub fn check_for_corruption(&mut self, now: Instant, replica: &mut Replica) -> MemberCall {
        // Clients have no method for this check, so the call is never sent a request. It only carries the
        // result.
        let opened =
            self.open.connections.open_local(now, "/etcdserverpb.Maintenance/HashKV", LocalCaller::Member);
        let (conn, call) = opened.expect("the method is in the route table");
        let call_key = CallKey { conn, call: LOCAL_CALL_ID };
        let started = self.open.resources.calls.wait(Wait::Outcome(call_key, ReplyKind::Plain), |id| {
            if self.is_suspended {
                return Err(ApiError::Reopening);
            }
            replica.integrity_mut().begin_initial_check(id);
            Ok(())
        });
        if let Err(error) = started {
            self.open.end(call_key, &RpcError::from(error).into());
        }
        MemberCall(call)
    }

    /// Returns whether [`Dispatcher::poll_requests`] would return a batch.
    pub fn has_requests(&self) -> bool {
        self.open.resources.forwarder.as_ref().is_some_and(Forwarder::has_requests)
    }

    /// Exchanges the empty `batch` for the next one that must be passed to [`Dispatcher::handle_requests`] on
    /// the replica thread. Returns `false` if there is none.
    ///
    /// # Panics
    ///
    /// Panics if `batch` is not empty.
    pub fn poll_requests(&mut self, batch: &mut RequestBatch) -> bool {
        self.open.resources.forwarder.as_mut().is_some_and(|forwarder| forwarder.poll(batch))
    }

    /// Copies the responses in a batch from the replica thread to their clients, and leaves the batch empty.
    ///
    /// # Panics
    ///
    /// Panics if this is not the dispatcher of a frontend thread.
    pub fn handle_responses(&mut self, now: Instant, batch: &mut ResponseBatch) {
        self.open.connections.call_stats().advance(now);
        self.open.relay_responses(now, batch);
    }

    /// Returns whether [`Dispatcher::poll_password`] may return a job.
    pub fn has_password_jobs(&self) -> bool {
        !self.passwords.is_empty()
    }

    /// Returns the next password job. The event loop takes one only when it can run it, so that no work is
    /// done for a call that has ended. It passes the result to [`Dispatcher::on_password`].
    pub fn poll_password(&mut self) -> Option<PasswordJob> {
        self.passwords.pop(|call_key| self.open.resources.calls.get(call_key).is_some())
    }

    /// Returns the next Lock or Election call to run.
    pub fn poll_concurrency_call(&mut self) -> Option<ConcurrencyCall> {
        let mut call = self.concurrency_calls.pop_front()?;
        // The request borrowed its connection while it was handled, so its credentials can be read only now.
        self.open.connections.update(call.call_key.conn, |connection, _| {
            call.delegation.add_credentials(connection.credentials(call.call_key.call));
        });
        // A contender writes its key first, and may then wait for ever.
        if let (Method::Lock | Method::ElectionCampaign, Some(auditor)) =
            (call.method, &mut self.open.resources.auditor)
        {
            auditor.on_pending(call.call_key);
        }
        Some(call)
    }

    /// Sends an encoded response message for a Lock or Election call. `Observe` sends any number of them.
    pub fn send_concurrency_response(&mut self, call: &ConcurrencyCall, message: Vec<u8>) {
        let call_key = call.call_key;
        self.open.resources.audit_status(call_key, &Status::OK);
        self.open.with_call(call_key, |OpenCall { server, resources, .. }| {
            server.send_message(call_key.call, |out| out.extend(message));
            if let (Method::ElectionObserve, Some(CallState::Concurrency { guard, .. })) =
                (call.method, resources.calls.get(call_key))
            {
                guard.set_writable(false);
                server.want_writable(call_key.call);
            }
        });
        self.open.balance_memory();
    }

    /// Answers [`Host::is_unreported`](crate::rpc::concurrency::Host::is_unreported).
    pub fn is_unreported(&self, revision: i64) -> bool {
        self.unreported.contains(Revision(revision))
    }

    /// Ends a Lock or Election call with the status that corresponds to `outcome`.
    pub fn end_concurrency_call(&mut self, call: &ConcurrencyCall, outcome: Result<(), Status>) {
        let mut status = outcome.err().unwrap_or(Status::OK);
        // etcd ends `Observe` without an error if one of its reads is denied. The audit log still gets the reason.
        if call.method == Method::ElectionObserve
            && RpcError::new(status.code, status.message.clone()).is_denial()
        {
            self.open.resources.audit_status(call.call_key, &status);
            status = Status::OK;
        }
        self.open.end(call.call_key, &status);
    }
}

/// Returns the number and the bytes of the writes that this member may have in flight now.
#[inline]
fn write_capacity(replica: &Replica) -> (usize, usize) {
    if replica.has_leader_backlog() { (0, 0) } else { replica.config().write_capacity() }
}
