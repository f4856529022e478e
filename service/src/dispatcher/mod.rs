//! The service layer: connects the client connections of one thread to the replica.
//!
//! Each thread that serves clients has one [`Dispatcher`]. A connection's [`grpc::Server`] turns socket bytes
//! into requests, and [`api`](crate::api) decodes and validates them. The dispatcher then responds
//! immediately (to reads of data that is in memory), or submits the request to the `Replica` and responds
//! when the matching [`Event`] arrives. Responses accumulate in each connection's output buffer, so that the
//! event loop can send one batch per connection and iteration.
//!
//! The dispatcher does no I/O and reads no clock. The current time is an argument, so tests can drive it
//! deterministically.
//!
//! # Driving the dispatcher
//!
//! The event loop calls [`Dispatcher::accept`] for each new connection and [`Dispatcher::handle_input`] with
//! the bytes that it receives. The `iteration` module lists the steps that it runs in every iteration,
//! starting with [`Dispatcher::advance_replica`] or [`Dispatcher::serve_view`].
//!
//! # Terms
//!
//! - The *replica thread* owns the `Replica`. A *frontend thread* has only a read view of the store. It
//!   serves reads and watches itself, and forwards all other calls to the replica thread in batches (see
//!   [`forward`]).
//! - A revision is *published* once it has been applied and made visible to readers.
//! - A *scan* is a read that may visit many keys. It runs in bounded *slices*, so that it cannot block the
//!   event loop.
//! - A *streamed response* is encoded incrementally, as the client's flow-control window allows.
//! - A *cache miss* occurs when an index page or a record is not in memory. The call waits while the data is
//!   loaded.
//! - *Reclaim* is the background task that frees the space of compacted revisions. A *pin* keeps it from
//!   freeing a revision that a read still needs.
//! - A `seeded::is` condition selects a deliberate bug that the simulator must detect. It is always false in
//!   normal builds (see `raft::seeded`).
//!
//! # Modules
//!
//! | module | responsibility |
//! |---|---|
//! | `dispatch` | admission checks and routing of requests |
//! | `table` | the call table, which owns the state of every open call |
//! | `calls`, `streams` | calls that wait for the replica, and calls with a request stream |
//! | `require_leader` | ending streams when the member has no leader |
//! | `authn`, `authz` | authentication and authorization |
//! | [`handlers`] | the RPCs of each etcd service |
//! | `scan`, `response` | scans, and sending responses |
//! | `iteration`, `turns` | the order of the steps of an iteration, and of the calls that produce output |
//! | `pins`, `memory` | revision pins and the memory limit |
//! | `local`, `transport` | calls from this thread, and the interface that they share with connections |
//! | `member_calls` | the local calls that the member makes on its own behalf |
//! | [`forward`] | forwarding from a frontend thread to the replica thread |
//! | `suspend` | the calls and watchers of a store that is being replaced |
//! | [`stats`] | counters for metrics |

mod authn;
mod authz;
mod calls;
mod dispatch;
pub mod forward;
pub mod handlers;
mod iteration;
mod local;
mod member_calls;
mod memory;
mod pins;
mod require_leader;
mod response;
mod scan;
pub mod stats;
mod streams;
mod suspend;
mod table;
mod transport;
mod turns;

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use engine::error::ApiError;
use engine::replica::view::ReadStore;
use engine::replica::write_timings::WriteTimings;
use engine::replica::{Event, Fatal};
use engine::seeded::{self, Bug};
use engine::types::Revision;
use net::grpc;
use net::h2::ConnectionError;
use slotmap::SlotMap;

use crate::api::header::HeaderIds;
use crate::api::route::{self, RpcKind};
use crate::api::version::EtcdVersion;
use crate::api::{RpcError, maintenance};
use crate::jwt::{self, Jwt};
use crate::slot_key::Key;
pub use authn::RootCheck;
use authn::{AuthnResult, Caller, Credentials, UserLabel};
use calls::{CallContext, CallKey, PendingCall};
use forward::Forwarder;
pub use forward::{Batch, ForwardedRequest, ForwardedResponse, RequestBatch, ResponseBatch};
pub use handlers::auth::{PasswordJob, PasswordResult};
pub use handlers::concurrency::ConcurrencyCall;
use handlers::watch::WatchCalls;
pub use local::LocalCaller;
use local::LocalCalls;
pub use member_calls::MemberCall;
use memory::MemoryAccount;
pub use memory::{ClientMemory, Usage};
pub use pins::Pin;
use pins::Pins;
use stats::{ClientVersionCounts, OperationCounts, PromotionCounts};
use table::{CallState, CallTable};
use transport::Transport;
pub use turns::SYSTEM_CALL_BYTES;

/// Identifies a connection of one [`Dispatcher`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ConnId(Key);

/// A reading of the wall clock, paired with the monotonic time at which it was taken.
///
/// The dispatcher needs Unix time to derive the IDs of new members and to sign and check JWTs.
#[derive(Clone, Copy, Debug)]
pub struct WallClock {
    /// Monotonic time of the reading.
    pub at: Instant,
    /// Seconds since the Unix epoch at that time.
    pub unix_seconds: u64,
}

impl WallClock {
    /// Returns the Unix time at `now`, assuming that the system clock has not been set since the reading.
    fn unix_seconds(&self, now: Instant) -> u64 {
        self.unix_seconds + now.saturating_duration_since(self.at).as_secs()
    }
}

/// The kinds of request that an HTTP/2 connection may carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnKind {
    /// Only gRPC. On such a listener, non-gRPC HTTP requests must use HTTP/1.
    Grpc,
    /// Both gRPC and other HTTP requests. Used on TLS client listeners.
    GrpcAndHttp,
    /// Only non-gRPC HTTP requests. Used on TLS listeners that do not serve gRPC.
    Http,
}

/// Settings of a [`Dispatcher`].
#[derive(Clone, Debug)]
pub struct Config {
    /// gRPC and HTTP/2 settings for every connection.
    pub grpc: grpc::Config,
    /// Maximum number of operations in a transaction (`--max-txn-ops`).
    pub txn_ops_max: usize,
    /// Target size in bytes of each message of a `RangeStream` response (`--max-request-bytes`).
    pub range_chunk_bytes: u64,
    /// The etcd version that the member reports and behaves as.
    pub etcd_version: EtcdVersion,
    /// The storage quota in bytes, or 0 if there is none.
    pub quota_bytes: i64,
    /// The latest reading of the wall clock.
    pub clock: WallClock,
    /// Settings of the watch engine.
    pub watch: engine::watch::Config,
    /// How long the member may be without a leader before it ends the streams that require one.
    pub no_leader_timeout: Duration,
    /// Whether the common name of a client certificate identifies the user (`--client-cert-auth`).
    pub client_cert_auth: bool,
    /// Signs and verifies JWTs. If `None`, simple tokens are used, which every member keeps in memory.
    pub jwt: Option<Arc<Jwt>>,
    /// The limit on the memory held for clients, which the dispatchers of all threads share.
    pub client_memory: Arc<ClientMemory>,
}

/// The state of one HTTP/2 connection, one local call or one frontend thread.
#[derive(Debug)]
struct Connection {
    server: Transport,
    /// Whether the calls come from the server itself or from a frontend thread. They are not admitted, counted
    /// or charged here.
    is_internal: bool,
    /// Whether this is a local call by [`LocalCaller::Member`].
    is_member: bool,
    /// Common name of the client certificate, if client certificate authentication is enabled. For a
    /// delegated local call, the name of its user.
    common_name: Option<String>,
    user_label: UserLabel,
    /// Whether the connection is in `Dispatcher::dirty`.
    dirty: bool,
    /// Bytes that the [`MemoryAccount`] currently attributes to this connection.
    accounted_bytes: usize,
    /// Whether the connection was evicted to free memory, and only waits to be closed.
    is_evicted: bool,
    /// The address of the client, if that is known.
    remote: Option<core::net::SocketAddr>,
}

impl Connection {
    fn new(server: Transport, is_internal: bool) -> Connection {
        Connection {
            server,
            is_internal,
            is_member: false,
            common_name: None,
            user_label: UserLabel::default(),
            dirty: false,
            accounted_bytes: 0,
            is_evicted: false,
            remote: None,
        }
    }
}

/// Serves the gRPC calls of all client connections of one thread.
///
/// See the [module documentation](self) for how an event loop drives it.
#[derive(Debug)]
pub struct Dispatcher {
    config: Config,
    /// Open connections. They are boxed because each one is moved out of the table while it is being worked
    /// on.
    conns: SlotMap<Key, Box<Connection>>,
    /// The state of every open call that holds any.
    calls: CallTable,
    /// When to end the streams that require a leader.
    leader_check: require_leader::LeaderCheck,
    /// Calls that wait for the replica or for a password job.
    pending: SlotMap<Key, PendingCall>,
    /// Scans that are ready for their next slice, in round-robin order.
    scans: VecDeque<CallKey>,
    /// Revisions that scans and streamed responses still need.
    pins: Pins,
    /// Time of the last check for stalled responses.
    stall_checked_at: Option<Instant>,
    /// The newest compaction whose reclaim is urgent, as of the last iteration.
    urgent_compaction: Option<Revision>,
    /// Streamed responses and watch streams that wait for their turn.
    send_queues: turns::SendQueues,
    watches: WatchCalls,
    /// Whether the store is being replaced; see `suspend`.
    is_suspended: bool,
    /// Whether [`Dispatcher::shutdown`] has been called.
    is_stopping: bool,
    /// Connections that may have output to send.
    dirty: Vec<ConnId>,
    local: LocalCalls,
    /// Reusable buffer for encoding responses.
    scratch: Vec<u8>,
    memory: MemoryAccount,
    /// Forwards calls to the replica thread. `None` on the replica thread itself.
    forwarder: Option<Forwarder>,
    /// Verifies tokens if JWTs are enabled.
    jwt_checker: Option<jwt::JwtVerifier>,
    /// Password jobs that the event loop has not taken yet.
    password_jobs: VecDeque<PasswordJob>,
    /// Number of password jobs that are queued or running.
    password_jobs_pending: usize,
    /// Lock and Election calls that the event loop has not taken yet.
    concurrency_calls: VecDeque<ConcurrencyCall>,
    call_stats: Rc<grpc::CallStats>,
    operation_counts: OperationCounts,
    promotions: PromotionCounts,
    client_versions: ClientVersionCounts,
}

impl Dispatcher {
    /// Creates a dispatcher with no connections.
    pub fn new(config: Config) -> Dispatcher {
        Dispatcher {
            watches: WatchCalls::new(config.watch),
            conns: SlotMap::with_key(),
            calls: CallTable::default(),
            leader_check: require_leader::LeaderCheck::default(),
            pending: SlotMap::with_key(),
            scans: VecDeque::new(),
            send_queues: turns::SendQueues::default(),
            is_suspended: false,
            is_stopping: false,
            pins: Pins::default(),
            stall_checked_at: None,
            urgent_compaction: None,
            dirty: Vec::new(),
            local: LocalCalls::default(),
            scratch: Vec::new(),
            memory: MemoryAccount::new(Arc::clone(&config.client_memory)),
            forwarder: None,
            jwt_checker: config.jwt.clone().map(jwt::JwtVerifier::new),
            config,
            password_jobs: VecDeque::new(),
            password_jobs_pending: 0,
            concurrency_calls: VecDeque::new(),
            call_stats: Rc::default(),
            operation_counts: OperationCounts::default(),
            promotions: PromotionCounts::default(),
            client_versions: ClientVersionCounts::default(),
        }
    }

    /// Registers a newly accepted connection that has been identified as HTTP/2.
    pub fn accept(&mut self, now: Instant, kind: ConnKind) -> ConnId {
        let mut config = self.config.grpc;
        config.http.serves_http = matches!(kind, ConnKind::GrpcAndHttp | ConnKind::Http);
        if kind == ConnKind::Http {
            config.route = |_, _| grpc::Lookup::UnknownService;
        }
        let server = Transport::Http2(grpc::Server::with_stats(config, now, Rc::clone(&self.call_stats)));
        let connection = Connection::new(server, false);
        ConnId(self.conns.insert(Box::new(connection)))
    }

    /// Records the address of a connection's client, which is `None` for a Unix socket.
    pub fn set_remote(&mut self, conn: ConnId, remote: Option<core::net::SocketAddr>) {
        let Some(connection) = self.conns.get_mut(conn.0) else { return };
        connection.remote = remote;
        if let Some(server) = connection.server.http2() {
            server.update_client(|client| client.address = remote);
        } else if let Some(origin) = connection.server.origin(grpc::local::LOCAL_CALL_ID) {
            Rc::make_mut(&mut origin.client).address = remote;
        }
    }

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
        self.call_stats.advance(now);
        let Some(mut connection) = self.take_connection(conn) else { return Ok(Ok(())) };
        let outcome = self.poll_events(now, conn, &mut connection, input, store);
        self.restore_connection(conn, connection);
        self.enforce_memory_limit();
        outcome
    }

    /// Handles every gRPC event in `input`. Each new call is admitted, and then either forwarded to the
    /// replica thread or authenticated and dispatched here.
    fn poll_events(
        &mut self,
        now: Instant,
        conn: ConnId,
        connection: &mut Connection,
        input: &mut &[u8],
        store: &mut impl ReadStore,
    ) -> Result<Result<(), ConnectionError>, Fatal> {
        loop {
            let event = match connection.server.poll_event(now, input) {
                Ok(Some(event)) => event,
                Ok(None) => return Ok(Ok(())),
                Err(error) => return Ok(Err(error)),
            };
            match event {
                grpc::Event::Request { call, method, metadata, message } => {
                    let call_key = CallKey { conn, call };
                    let credentials = Credentials::from_call(
                        connection.is_member,
                        connection.common_name.as_ref(),
                        metadata,
                    );
                    let admitted = match connection.is_internal {
                        _ if let Some(error) = store.status().rejection() => Err(error),
                        true => Ok(()),
                        false => self.admit(method, metadata, message, store),
                    };
                    let result = if let Err(error) = admitted {
                        error.into()
                    } else if let Some(is_validated) = self.should_forward(method, message) {
                        let head =
                            self.forwarded_head(now, method, metadata.requires_leader(), credentials, store);
                        if let Some(caller) = head.caller() {
                            connection.user_label.prepare(caller);
                        }
                        let bytes = self.forward(call_key, head, Some((message, is_validated)));
                        connection.user_label.apply(&mut connection.server, call);
                        connection.server.charge(call, bytes);
                        continue;
                    } else {
                        self.serve_admitted(
                            now,
                            call_key,
                            route::method_of(method),
                            &credentials,
                            message,
                            store,
                            |caller| connection.user_label.prepare(caller),
                        )?
                    };
                    connection.user_label.apply(&mut connection.server, call);
                    self.respond(call_key, result, &mut connection.server, store)?;
                }
                grpc::Event::Call { call, method, metadata } => {
                    let call_key = CallKey { conn, call };
                    let credentials = Credentials::from_call(
                        connection.is_member,
                        connection.common_name.as_ref(),
                        metadata,
                    );
                    let admitted = match connection.is_internal {
                        _ if let Some(error) = store.status().rejection() => Err(error),
                        _ if self.is_stopping && route::method_of(method) == route::Method::Watch => {
                            Err(ApiError::Stopped)
                        }
                        true => Ok(()),
                        false => self.admit(method, metadata, &[], store),
                    };
                    // The handlers authenticate each message of a stream, so this only finds the name to report.
                    if !self.is_suspended
                        && let Ok(AuthnResult::Resolved(caller)) =
                            self.authenticate_call(now, route::method_of(method), &credentials, store)
                    {
                        connection.user_label.prepare(&caller);
                    }
                    match admitted {
                        Ok(()) if self.should_forward_stream(method) => {
                            let head = self.forwarded_head(
                                now,
                                method,
                                metadata.requires_leader(),
                                credentials,
                                store,
                            );
                            let bytes = self.forward(call_key, head, None);
                            connection.server.charge(call, bytes);
                        }
                        Ok(()) => {
                            self.open_call(now, call_key, route::method_of(method), credentials, store);
                            self.charge_call(call_key, &mut connection.server);
                        }
                        Err(error) => drop(connection.server.finish(call, &RpcError::from(error).into())),
                    }
                    connection.user_label.apply(&mut connection.server, call);
                }
                grpc::Event::Message { call, method, message } => {
                    let call_key = CallKey { conn, call };
                    if let Some((forwarder, forwarded)) = self.forwarded(call_key) {
                        let queued = forwarder.send(forwarded, message);
                        connection.server.charge(call, queued);
                        continue;
                    }
                    let method = route::method_of(method);
                    let action = self.handle_stream_message(now, call_key, method, message, store)?;
                    self.charge_call(call_key, &mut connection.server);
                    self.apply_action(call_key, action, &mut connection.server);
                }
                grpc::Event::HalfClosed { call } => {
                    let call_key = CallKey { conn, call };
                    if let Some((forwarder, forwarded)) = self.forwarded(call_key) {
                        forwarder.half_close(forwarded);
                        continue;
                    }
                    let action = self.half_close(call_key);
                    self.apply_action(call_key, action, &mut connection.server);
                }
                grpc::Event::Cancelled { call } => self.release_call(CallKey { conn, call }),
            }
        }
    }

    /// Authenticates and dispatches an admitted request, or holds it while the dispatcher is suspended.
    /// `on_authenticated` receives the caller if it is known without waiting.
    #[allow(clippy::too_many_arguments, reason = "the arguments borrow different parts of the connection")]
    fn serve_admitted(
        &mut self,
        now: Instant,
        call_key: CallKey,
        method: route::Method,
        credentials: &Credentials,
        message: &[u8],
        store: &mut impl ReadStore,
        on_authenticated: impl FnOnce(&Caller),
    ) -> Result<dispatch::HandlerResult, Fatal> {
        if self.is_suspended {
            // A health check must report the interruption instead of waiting for its end.
            return Ok(match credentials.is_member() {
                true => ApiError::Reopening.into(),
                false => self.hold_until_resumed(call_key, method, message),
            });
        }
        match self.authenticate_call(now, method, credentials, store) {
            Ok(AuthnResult::Resolved(caller)) => {
                on_authenticated(&caller);
                self.dispatch(&CallContext { now, call_key, caller }, method, message, store)
            }
            Ok(AuthnResult::NeedsReadIndex) => Ok(self.wait_for_token(now, call_key, method, message, store)),
            Err(error) => Ok(error.into()),
        }
    }

    /// Returns and clears the name of the limit in [`abuse`](net::h2::abuse) that the connection has
    /// exceeded since the previous call, if any.
    pub fn take_limit(&mut self, conn: ConnId) -> Option<&'static str> {
        self.conns.get_mut(conn.0)?.server.take_limit()
    }

    /// Updates the wall clock reading, which picks up any adjustment of the system clock.
    pub fn set_clock(&mut self, clock: WallClock) {
        self.config.clock = clock;
    }

    /// Returns the etcd version that the member reports and behaves as.
    pub fn etcd_version(&self) -> EtcdVersion {
        self.config.etcd_version
    }

    /// Returns the storage quota in bytes, or 0 if there is none.
    pub fn quota_bytes(&self) -> i64 {
        self.config.quota_bytes
    }

    /// Returns the gRPC statistics of all client connections. A forwarded call is counted on its frontend
    /// thread.
    pub fn call_stats(&self) -> &grpc::CallStats {
        &self.call_stats
    }

    /// Returns the number of KV operations of each kind that this dispatcher has served.
    pub fn operation_counts(&self) -> OperationCounts {
        self.operation_counts
    }

    /// Returns the outcomes of the `MemberPromote` calls that this dispatcher has passed to the replica.
    pub fn promotions(&self) -> &PromotionCounts {
        &self.promotions
    }

    /// Returns the number of scans and streamed responses that are holding on to a revision.
    pub fn open_reads(&self) -> u64 {
        self.pins.count()
    }

    /// Returns the number of calls per client API version.
    pub fn client_versions(&self) -> &ClientVersionCounts {
        &self.client_versions
    }

    /// Returns the number of `Defragment` calls that are waiting for reclaim.
    pub fn pending_defragments(&self) -> usize {
        self.calls.awaiting_reclaim().filter(|(_, waiter)| waiter.is_defragment()).count()
    }

    /// Returns the next connection that was evicted because all connections together used too much memory.
    /// The caller must send its remaining output and then close it. Local calls are reported by
    /// [`Dispatcher::take_evicted_calls`] instead.
    pub fn poll_evicted(&mut self) -> Option<ConnId> {
        self.memory.poll_evicted()
    }

    /// Returns whether the connection accepts more input before its pending output has been sent.
    pub fn wants_input(&mut self, conn: ConnId) -> bool {
        self.conns.get_mut(conn.0).is_some_and(|connection| connection.server.wants_input())
    }

    /// Handles an event from the replica by responding to or resuming the call that was waiting for it.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that the call needs is corrupt.
    pub fn on_event(&mut self, now: Instant, event: Event, store: &mut impl ReadStore) -> Result<(), Fatal> {
        let (call, outcome, timings) = match event {
            Event::Applied { call, result: response, timings } => (call, Some(response), timings),
            Event::Resume { call } => {
                (call, None, WriteTimings { submitted_at: Some(now), durable_at: None })
            }
            Event::Failed { call, error } => (call, Some(Err(error)), WriteTimings::default()),
            Event::Lease { call, times } => return self.on_lease_times(now, call, times, store.replica()),
        };
        let Some(pending) = self.pending.remove(Key::from_u64(call.0)) else { return Ok(()) };
        self.record_write_timings(pending.call_key(), timings);
        match (pending, outcome) {
            (PendingCall::CorruptionCheck(call_key), None) => {
                self.deliver_result(call_key, dispatch::HandlerResult::Message(Vec::new()), store)
            }
            (PendingCall::KeepAlive(call_key), outcome) => self.with_call(call_key, |dispatcher, server| {
                let outcome = outcome.map_or(Ok(()), |response| response.map(drop));
                dispatcher.resume_keep_alive(now, call_key, outcome, server, store.replica())
            }),
            (PendingCall::StreamAuth(call_key), outcome) => self.with_call(call_key, |dispatcher, server| {
                let outcome = outcome.map_or(Ok(()), |response| response.map(drop));
                dispatcher.resume_authenticated_stream(now, call_key, outcome, server, store)
            }),
            (PendingCall::Write(call_key), Some(response)) => {
                if let Ok(response) = &response {
                    self.operation_counts.count(response);
                }
                self.deliver_response(call_key, response, store)
            }
            (PendingCall::MemberAdd(call_key, added), Some(response)) => self.deliver_result(
                call_key,
                handlers::cluster::member_add_result(Dispatcher::header_ids(store), &added, response),
                store,
            ),
            (PendingCall::MemberPromote(call_key), Some(response)) => {
                self.promotions.count(response.as_ref().err());
                self.deliver_response(call_key, response, store)
            }
            (PendingCall::MoveLeader(call_key), None) => self.deliver_result(
                call_key,
                dispatch::HandlerResult::Message(maintenance::move_leader()),
                store,
            ),
            (PendingCall::MoveLeader(call_key) | PendingCall::CorruptionCheck(call_key), Some(failure)) => {
                self.deliver_response(call_key, failure, store)
            }
            (PendingCall::PhysicalCompaction(call_key, revision), Some(Ok(response))) => {
                self.wait_for_reclaim(call_key, revision, response);
                self.respond_to_reclaim_waiters(store)
            }
            (PendingCall::PhysicalCompaction(call_key, _), Some(failure)) => {
                self.deliver_response(call_key, failure, store)
            }
            (PendingCall::Retry { call_key, .. }, Some(response)) => {
                self.release_call(call_key);
                self.deliver_response(call_key, response, store)
            }
            (PendingCall::Retry { call_key, method, from_start }, None) => {
                // The message is gone if the call was cancelled or its connection was closed.
                let Some(CallState::Held(message)) = self.calls.take(call_key) else { return Ok(()) };
                let authenticated = self.reauthenticate_call(now, call_key, method, store);
                self.with_call(call_key, |dispatcher, server| {
                    let result = match authenticated.map(|caller| CallContext { now, call_key, caller }) {
                        Ok(context) if from_start => {
                            dispatcher.dispatch(&context, method, &message, store)?
                        }
                        Ok(context) => dispatcher.execute(&context, method, &message, store)?,
                        Err(error) => error.into(),
                    };
                    dispatcher.respond(call_key, result, server, store)
                })
            }
            (PendingCall::Scan(call_key), None) => {
                self.scans.push_back(call_key);
                Ok(())
            }
            (PendingCall::Response(call_key), None) => self.with_call(call_key, |dispatcher, server| {
                if let Some((state, _)) = dispatcher.send_state(call_key) {
                    state.is_loading = false;
                }
                server.want_writable(call_key.call);
                Ok(())
            }),
            (pending, outcome) => {
                unreachable!("unexpected replica event {outcome:?} for pending call {pending:?}")
            }
        }
    }

    /// Records when a call's write reached the WAL (or its read resumed) and when the write became durable,
    /// for the slow request log.
    fn record_write_timings(&mut self, call_key: CallKey, timings: WriteTimings) {
        let connection = self.conns.get_mut(call_key.conn.0);
        let stages = connection.and_then(|connection| connection.server.timings(call_key.call));
        // Cache misses of a streamed response also arrive here. They occur after the response has started and
        // must not change the times of earlier stages.
        if let Some(stages) = stages.filter(|stages| stages.responded.is_none()) {
            stages.started = timings.submitted_at.or(stages.started);
            stages.durable = timings.durable_at.or(stages.durable);
        }
    }

    /// Runs `work` with the gRPC server of a call's connection. Does nothing if the call or the connection
    /// has ended.
    fn with_call(
        &mut self,
        call_key: CallKey,
        work: impl FnOnce(&mut Dispatcher, &mut Transport) -> Result<(), Fatal>,
    ) -> Result<(), Fatal> {
        self.with_open_call(call_key, work).unwrap_or(Ok(()))
    }

    /// Returns the result of running `work` with the gRPC server of a call's connection, or `None` if the
    /// call or the connection has ended.
    fn with_open_call<T>(
        &mut self,
        call_key: CallKey,
        work: impl FnOnce(&mut Dispatcher, &mut Transport) -> T,
    ) -> Option<T> {
        let mut connection = self.take_connection(call_key.conn)?;
        let outcome = connection.server.is_live(call_key.call).then(|| work(self, &mut connection.server));
        self.restore_connection(call_key.conn, connection);
        outcome
    }

    /// Returns the next connection that may have output to send. A connection is returned once, and again
    /// only after further activity on it.
    pub fn poll_dirty(&mut self) -> Option<ConnId> {
        let conn = self.dirty.pop()?;
        if let Some(connection) = self.conns.get_mut(conn.0) {
            connection.dirty = false;
        }
        Some(conn)
    }

    /// Returns whether [`Dispatcher::poll_dirty`] would return a connection.
    pub fn has_dirty(&self) -> bool {
        !self.dirty.is_empty()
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
        if let Some(mut connection) = self.conns.detach(conn.0) {
            let outcome = self.fill_responses(conn, &mut connection.server, store);
            self.memory.update(&mut connection);
            self.conns.reattach(conn.0, connection);
            outcome?;
            self.enforce_memory_limit();
        }
        Ok(self.conns.get_mut(conn.0).map_or(&[], |connection| connection.server.output()))
    }

    /// Returns whether the connection's output buffer holds any bytes. Parts of streamed responses that have
    /// not been encoded yet do not count.
    pub fn has_output(&mut self, conn: ConnId) -> bool {
        self.conns.get_mut(conn.0).is_some_and(|connection| !connection.server.output().is_empty())
    }

    /// Discards the first `bytes` bytes of the connection's output after they have been written to the
    /// socket.
    pub fn consume_output(&mut self, now: Instant, conn: ConnId, bytes: usize) {
        if let Some(connection) = self.conns.get_mut(conn.0) {
            connection.server.consume_output(now, bytes);
            self.memory.update(connection);
        }
    }

    /// Removes a closed connection and cancels all of its calls.
    pub fn close(&mut self, conn: ConnId) {
        if let Some(mut closed) = self.conns.remove(conn.0) {
            closed.server.on_closed();
            if !seeded::is(Bug::LeakClosedConnection) {
                self.memory.record(closed.accounted_bytes, 0);
            }
        }
        self.release_calls_of(conn);
    }

    /// Starts a graceful shutdown of all client connections, and ends all `Watch` and `Health/Watch` streams.
    /// New streams of these methods are refused.
    pub fn shutdown(&mut self, now: Instant) {
        self.is_stopping = true;
        self.stop_streams();
        for key in self.conns.keys().collect::<Vec<_>>() {
            if let Some(connection) = self.conns.get_mut(key) {
                connection.server.shutdown(now);
                self.mark_dirty(ConnId(key));
            }
        }
    }

    /// Starts a graceful shutdown of a connection that was accepted after [`Dispatcher::shutdown`].
    pub fn shutdown_connection(&mut self, now: Instant, conn: ConnId) {
        if let Some(connection) = self.conns.get_mut(conn.0) {
            connection.server.shutdown(now);
            self.mark_dirty(conn);
        }
    }

    /// Returns whether the connection can be closed: it has been shut down and has no calls in progress. Also
    /// returns `true` for an unknown connection.
    pub fn is_drained(&mut self, conn: ConnId) -> bool {
        self.conns.get_mut(conn.0).is_none_or(|connection| connection.server.is_drained())
    }

    /// Returns the bytes that the connection holds because of its client, such as partial requests and unread
    /// responses.
    pub fn buffered_bytes(&mut self, conn: ConnId) -> usize {
        self.conns.get_mut(conn.0).map_or(0, |connection| connection.server.buffered_bytes())
    }

    /// Returns the time at which [`Dispatcher::handle_timeout`] must next be called for the connection.
    pub fn next_timeout(&mut self, conn: ConnId) -> Option<Instant> {
        self.conns.get_mut(conn.0)?.server.next_timeout()
    }

    /// Runs the connection's timers and cancels the calls whose deadline has passed.
    ///
    /// # Errors
    ///
    /// Returns [`ConnectionError`] if the connection itself has timed out. The caller must close it.
    pub fn handle_timeout(&mut self, now: Instant, conn: ConnId) -> Result<(), ConnectionError> {
        let Some(mut connection) = self.take_connection(conn) else { return Ok(()) };
        let outcome = connection.server.handle_timeout(now);
        self.restore_connection(conn, connection);
        outcome.map(drop)
    }

    /// Returns the number of open connections.
    pub fn len(&self) -> usize {
        self.conns.len()
    }

    /// Returns whether there are no open connections.
    pub fn is_empty(&self) -> bool {
        self.conns.is_empty()
    }

    fn mark_dirty(&mut self, conn: ConnId) {
        if let Some(connection) = self.conns.get_mut(conn.0)
            && !std::mem::replace(&mut connection.dirty, true)
        {
            match connection.server {
                Transport::Http2(_) => self.dirty.push(conn),
                Transport::Local(_) | Transport::Frontend(_) => self.local.dirty.push_back(conn),
            }
        }
    }

    /// Moves a connection out of the table, so that it and the dispatcher can both be borrowed mutably. The
    /// caller must return it with [`Dispatcher::restore_connection`].
    fn take_connection(&mut self, conn: ConnId) -> Option<Box<Connection>> {
        self.conns.detach(conn.0)
    }

    /// Returns a connection to the table, releases its aborted calls, accounts its memory, and marks it
    /// dirty.
    fn restore_connection(&mut self, conn: ConnId, mut connection: Box<Connection>) {
        while let Some(call) = connection.server.poll_cancelled() {
            self.release_call(CallKey { conn, call });
        }
        self.memory.update(&mut connection);
        self.conns.reattach(conn.0, connection);
        self.mark_dirty(conn);
    }

    fn header_ids(store: &impl ReadStore) -> HeaderIds {
        let status = store.status();
        HeaderIds { cluster_id: status.cluster, member_id: status.member.0, raft_term: status.term }
    }
}

/// Resolves a service and method name for the gRPC layer.
pub fn lookup(service: &str, method: &str) -> grpc::Lookup {
    match route::find_parts(service, method) {
        Some((row, route)) => {
            let row = u16::try_from(row).expect("the route table has fewer than 65,536 rows");
            let kind = match route.kind {
                RpcKind::Unary | RpcKind::ServerStream => grpc::MethodKind::OneMessage,
                RpcKind::BidiStream => grpc::MethodKind::Streaming,
            };
            grpc::Lookup::Method(grpc::MethodId(row), kind)
        }
        None if route::has_service(service) => grpc::Lookup::UnknownMethod,
        None => grpc::Lookup::UnknownService,
    }
}

#[cfg(test)]
mod tests;
