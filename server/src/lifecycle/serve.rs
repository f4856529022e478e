//! The phases of startup that run on the executor, and the wait for a reason to exit.
//!
//! [`serve`] is the main task of the replica thread. It lists the phases in order.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use engine::error::ApiError;
use engine::replica::view::StartupPhase;
use engine::types::MemberId;
use futures_lite::future;
use net::gocompat::url::Url;
use service::http::endpoints::{Port, Traffic};
use tuning::probe::limits::{DescriptorBudget, open_files};

use super::certificates::report_certificates;
use super::error::RunError;
use super::greeting::greeting;
use super::listeners::{BoundListener, ListenAddress, ListenGuard, stop_while_gone};
use super::reopen::Reopener;
use super::settings::{
    client_memory, dispatcher_config, gateway_request_bytes_max, http_access, loopback_policy,
    transport_config,
};
use super::shutdown::{self, ExitReason};
use super::startup::Prepared;
use crate::config::{Config, MetricsDetail};
use crate::conn::{self, AcceptBalancer, ConnectionBudget, ListenerRole, Schemes};
use crate::context::LoopState;
use crate::damage::{self, DamageHandler};
use crate::http::{HttpSettings, JoinPolicy, ProbeTimeouts, StatusSource};
use crate::peers::PeerThread;
use crate::process::reexec::reexec;
use crate::process::signals::Signals;
use crate::process::systemd;
use crate::tasks::rolling_switch::wait_for_verification;
use crate::tasks::{free_space, maintenance, readiness};
use crate::telemetry::logging::{Logger, Value};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::repairs::{self, RepairKind};
use crate::telemetry::slow_requests::SlowThresholds;
use crate::telemetry::tracing::Tracer;
use crate::threads::{
    Disconnector, FrontendDeps, ReplicaDeps, ReplicaThread, ThreadSettings, spawn_frontend_when_ready,
};
use crate::tls::{self, ConnectionKind, TlsAcceptor};

/// Starts the member, serves until there is a reason to exit, and shuts down.
pub(super) async fn serve(
    config: &Config,
    log: &Logger,
    signals: &Signals,
    prepared: Prepared,
) -> Result<ExitReason, RunError> {
    // `dir` keeps the data directory locked until this function returns.
    let Prepared { credentials, listeners, existing_members, join, dir, backend, mut storage } = prepared;
    let dir = Arc::new(dir);
    let (runtime, identity) = (backend.runtime, dir.identity());
    let is_repairing = storage.opened.replica.status().is_repairing;
    let is_unverified = storage.opened.replica.integrity().is_verifying_import();
    let thread_count = backend.profile.threads.value;
    let descriptors = DescriptorBudget::from_limit(open_files(), thread_count - 1);
    // Beside frontend threads, the replica thread accepts clients only on the ports that serve no gRPC.
    let client_threads = thread_count - usize::from(thread_count > 1 && listeners.client_http.is_empty());
    let gates =
        config.feature_gates.iter().map(|(gate, is_enabled)| (gate.name, gate.stage.name(), *is_enabled));
    let blocking_io = storage.blocking_io.clone();
    let metrics = Arc::new(Metrics::new(identity.member_id, config.etcd_version, gates));
    let tracer = config
        .tracing
        .as_ref()
        .map(|tracing| Tracer::start(tracing, config.etcd_version, config.key_prefix_depth, &metrics, log));
    let limits = storage.opened.replica.config();
    let index_bytes = storage.opened.replica.store().pages().live_bytes();
    let divergence_advice = damage::divergence_advice(&config.data_dir, dir.separate_wal_dir());
    let settings = ThreadSettings {
        disconnector: Disconnector::start(log.clone(), limits.stuck_timeout())
            .map_err(RunError::DisconnectorThread)?,
        dispatcher: dispatcher_config(
            config,
            limits.quota_bytes,
            credentials.jwt,
            Arc::new(client_memory(config, index_bytes, log)),
        ),
        log: log.clone(),
        runtime,
        usage: Arc::default(),
        tracer: tracer.transpose().map_err(RunError::TracingThread)?,
        metrics,
        damage: Arc::new(DamageHandler::new(Box::new(move || blocking_io.disk()), reexec, divergence_advice)),
        has_extensive_metrics: matches!(config.metrics, MetricsDetail::Extensive),
        slow_thresholds: SlowThresholds {
            apply: config.warning_apply_duration,
            unary: config.warning_unary_request_duration,
        },
        audited_prefixes: config.audit.as_ref().map(|audit| audit.prefixes.clone()),
        key_prefix_depth: config.key_prefix_depth,
        http: HttpSettings {
            gateway_request_bytes_max: gateway_request_bytes_max(config),
            join: JoinPolicy::new(config),
            loopback: Arc::new(loopback_policy(config)),
            status: Arc::new(StatusSource::new(config, limits.quota_bytes, backend.profile.io_backend.value)),
            timeouts: ProbeTimeouts { stuck: limits.stuck_timeout(), request: limits.request_timeout },
        },
        connection_budget: ConnectionBudget::new(descriptors.clients, client_threads),
    };
    if storage.opened.was_repaired && !is_repairing {
        repairs::count(&settings.metrics, RepairKind::Store);
    }
    if let Some(damage) = &storage.opened.damage {
        log.error("the index and the history are quarantined", &[("error", damage)]);
    }

    let reopener = Reopener {
        settings: storage.settings,
        dir: Arc::clone(&dir),
        data_dir: config.data_dir.clone(),
        blocking_io: storage.blocking_io.clone(),
        use_mmap: storage.use_mmap,
        log: log.clone(),
    };

    // Start the event loop.
    storage.opened.replica.set_startup_phase(StartupPhase::Starting);
    let (client_acceptor, _) = tls::open(runtime, log, ConnectionKind::Client, credentials.client_tls);
    let handshake_max = peer::connections::Timeouts::new(config.election_timeout).handshake_max();
    let (peer_acceptor, peer_connector) =
        tls::open_with_timeout(runtime, log, ConnectionKind::Peer, credentials.peer_tls, handshake_max);
    let (metrics, status) = (Arc::clone(&settings.metrics), Arc::clone(&settings.http.status));
    let acceptors = [client_acceptor.clone(), peer_acceptor.clone()];
    runtime.spawn_local(report_certificates(runtime, acceptors, log.clone(), metrics, status));
    let deps = ReplicaDeps {
        settings: settings.clone(),
        replica: storage.opened.replica,
        wal_io: storage.wal_io,
        blocking_io: storage.blocking_io,
        inline_read_files_max: descriptors.history_files,
        transport: transport_config(config, identity, existing_members),
        peer_tls: peer_connector,
        peer_thread: PeerThread::start_beside(thread_count - 1).map_err(RunError::PeerThread)?,
        bcrypt_cost: config.bcrypt_cost,
    };
    let replica = ReplicaThread::start(deps);
    let context = Rc::clone(replica.context());
    runtime.spawn_local(maintenance::run(context, config.auto_compaction, Arc::clone(&settings.http.status)));
    runtime.spawn_local(reopener.run(Rc::clone(&replica)));
    runtime.spawn_local(free_space::report(Rc::clone(replica.context()), Arc::clone(&dir)));
    runtime.spawn_local(readiness::watch_for_leader(Rc::clone(replica.context()), config.election_timeout));
    if is_unverified {
        runtime.spawn_local(wait_for_verification(Rc::clone(replica.context())));
    }
    log.info(
        "starting etcd server",
        &[
            ("local-member-id", &format!("{:x}", identity.member_id)),
            ("cluster-id", &format!("{:x}", identity.cluster_id)),
            ("replayed-entries", &storage.opened.replayed),
        ],
    );

    log.print_on_terminal(&greeting(config, &listeners, backend.profile.io_backend.value));
    if replica.context().state.borrow().store.peers().has_other_voters() {
        log.print_on_terminal("Waiting for a majority of the members.");
    }

    // Join the cluster.
    let mut ports = Ports { replica: Rc::clone(&replica), guards: Vec::new() };
    for peer in ports.accept(listeners.peer, &peer_acceptor, |_| Port::Peer) {
        log.info("serving peer traffic", &[("address", &peer.address)]);
    }

    // Answer probes and scrapes. The calls of clients wait until the member has caught up.
    let traffic = if listeners.client_http.is_empty() { Traffic::Both } else { Traffic::Grpc };
    let client_port = |is_tls| Port::Client(http_access(config, is_tls), traffic);
    let http_port = |is_tls| Port::Client(http_access(config, is_tls), Traffic::Http);
    let first_client_guard = ports.guards.len();
    let http_addresses = ports.accept(listeners.client_http, &client_acceptor, http_port);
    let client_addresses = match thread_count {
        ..=1 => ports.accept(listeners.client, &client_acceptor, client_port),
        _ => ports.accept_on_frontends(
            listeners.client,
            &client_acceptor,
            client_port,
            thread_count - 1,
            &settings,
        )?,
    };
    let client_guards = first_client_guard..ports.guards.len();
    for metrics in ports.accept(listeners.metrics, &client_acceptor, |_| Port::Metrics) {
        log.info("serving metrics", &[("address", &metrics.address)]);
    }

    let must_check =
        config.initial_corrupt_check && !storage.opened.is_new && !is_repairing && !is_unverified;
    let addresses = [(traffic, client_addresses), (Traffic::Http, http_addresses)];
    let (is_reachable, election_timeout) = (is_reachable(config), config.election_timeout);
    let open_to_clients = async {
        if let Some(join) = join {
            join.complete(replica.context(), peer_acceptor.configs()).await;
        }
        // The corruption check needs a leader, and must pass before clients are served.
        if must_check {
            check_for_corruption(&replica, identity.member_id).await?;
        }
        runtime.spawn_local(announce_when_ready(
            Rc::clone(&replica),
            addresses,
            is_reachable,
            election_timeout,
        ));
        future::pending::<Result<ExitReason, RunError>>().await
    };

    let client_ports = async { stop_while_gone(&ports.guards[client_guards], replica.context()).await };
    let exit_reason = future::or(shutdown::wait_for_exit_reason(&replica, signals), client_ports);
    let reason = future::or(open_to_clients, async { Ok(exit_reason.await) }).await?;
    shutdown::shut_down(&replica, reason, ports.guards, config, &dir).await;
    if let Some(tracer) = &settings.tracer {
        tracer.flush(runtime).await;
    }
    Ok(reason)
}

/// Hands bound listeners to the threads that accept on them.
struct Ports {
    replica: Rc<ReplicaThread>,
    /// The listeners refuse new connections once these are dropped.
    guards: Vec<ListenGuard>,
}

impl Ports {
    /// Accepts connections on `listeners` on the replica thread, and returns their addresses. `port` says what a
    /// listener serves, given whether it uses TLS.
    fn accept(
        &mut self,
        listeners: Vec<BoundListener>,
        tls_acceptor: &TlsAcceptor,
        port: impl Fn(bool) -> Port,
    ) -> Vec<ListenAddress> {
        let runtime = self.replica.context().runtime;
        let mut addresses = Vec::new();
        for BoundListener { address, listener, guard } in listeners {
            self.guards.push(guard);
            let listener = runtime.listen(listener);
            let role = ListenerRole::new(address.schemes, &port);
            let handler = Rc::clone(&self.replica.handler);
            runtime.spawn_local(conn::accept(handler, listener, tls_acceptor.clone(), role));
            addresses.push(address);
        }
        addresses
    }

    /// Arranges for `count` frontend threads to start, and returns the addresses of
    /// `listeners`. Every thread accepts on its own duplicate of each listening socket.
    fn accept_on_frontends(
        &mut self,
        listeners: Vec<BoundListener>,
        tls_acceptor: &TlsAcceptor,
        port: impl Fn(bool) -> Port,
        count: usize,
        settings: &ThreadSettings,
    ) -> Result<Vec<ListenAddress>, RunError> {
        let mut addresses = Vec::new();
        let mut per_thread: Vec<Vec<_>> = (0..count).map(|_| Vec::new()).collect();
        for BoundListener { address, listener, guard } in listeners {
            self.guards.push(guard);
            for listeners in &mut per_thread {
                let role = ListenerRole::new(address.schemes, &port);
                listeners.push((listener.try_clone().map_err(RunError::Listener)?, role));
            }
            addresses.push(address);
        }
        for (listeners, balancer) in per_thread.into_iter().zip(AcceptBalancer::for_threads(count)) {
            let deps =
                FrontendDeps { settings: settings.clone(), listeners, balancer, tls: tls_acceptor.configs() };
            settings.runtime.spawn_local(spawn_frontend_when_ready(Rc::clone(&self.replica), deps));
        }
        Ok(addresses)
    }
}

/// Runs the initial corruption check, which compares this member's data with that of its peers.
async fn check_for_corruption(replica: &ReplicaThread, member_id: MemberId) -> Result<(), RunError> {
    let (context, id) = (replica.context(), format!("{member_id:x}"));
    context.log.info("starting initial corruption check", &[("local-member-id", &id)]);
    loop {
        let call = {
            let LoopState { store, dispatcher } = &mut *context.state.borrow_mut();
            dispatcher.check_for_corruption(Instant::now(), store)
        };
        context.wake();
        match call.await {
            Ok(()) => break,
            Err(ApiError::Corrupt) => return Err(RunError::Inconsistent { member_id }),
            // A snapshot from the leader has replaced the data that was being checked.
            Err(ApiError::Reopening) => return Ok(()),
            Err(_) => context.next_tick().await,
        }
    }
    context.log.info("initial corruption checking passed; no corruption", &[("local-member-id", &id)]);
    Ok(())
}

/// Returns whether members on other hosts could dial this member at one of its peer URLs.
fn is_reachable(config: &Config) -> bool {
    !config.initial_advertise_peer_urls.iter().all(Url::is_local)
}

/// Waits until the member has caught up with the cluster, then logs that it is ready and notifies systemd.
async fn announce_when_ready(
    replica: Rc<ReplicaThread>,
    addresses: [(Traffic, Vec<ListenAddress>); 2],
    is_reachable: bool,
    election_timeout: Duration,
) {
    readiness::catch_up(replica.context(), is_reachable, election_timeout).await;
    let log = &replica.context().log;
    log.announce("ready to serve client requests", &[]);
    for (traffic, addresses) in &addresses {
        for ListenAddress { address, schemes } in addresses {
            let fields: [(&str, &dyn Value); 2] = [("traffic", &traffic.label()), ("address", address)];
            if *schemes != Schemes::Tls {
                log.announce("serving client traffic insecurely; this is strongly discouraged!", &fields);
            }
            if *schemes != Schemes::Plain {
                log.announce("serving client traffic securely", &fields);
            }
        }
    }
    systemd::report(log, systemd::ServiceState::Ready);
}
