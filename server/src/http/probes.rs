//! Supplies the data for `/health`, `/livez`, `/readyz`, `/metrics` and the other informational endpoints.
//!
//! The endpoints run on the thread that accepted the connection. They see the replica only through
//! one `ReplicaStatus` for each request (see [`ReplicaQueries`]), and through the local call with which some
//! health checks make a linearizable read. Both waits are bounded by [`ProbeTimeouts`].

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use engine::error::ApiError;
use engine::membership::join::{JoinRequest, JoinResponse};
use engine::replica::view::{ReadStore, StoreHandle};
use engine::replica::{Replica, StuckCause};
use engine::request::AlarmKind;
use futures_lite::future;
use net::tls::names::CertNames;
use service::RootCheck;
use service::http::endpoints::{Cluster, Port, Probe, Versions};
use service::http::join::JoinRefusal;
use service::http::loopback::LoopbackPolicy;
use service::http::serve::{self, ProbeError};
use service::http::status::{BackupReport, FlagReport, StatusBackend, StatusReport};

use super::gateway::GatewayHost;
use super::join::{self, JoinCaller, JoinPolicy};
use super::status::StatusSource;
use crate::conn::ConnectionHandler;
use crate::context::{LoopState, ThreadContext};
use crate::runtime::Stream;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::status::ReplicaStatus;
use crate::version;

/// How often a health check that has waited for [`ProbeTimeouts::stuck`] looks whether the member still works.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The times for which the endpoints wait for the replica.
///
/// A member that is only busy gets as long as in etcd, because all members tend to be busy at once, and must
/// not all become unready.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProbeTimeouts {
    /// The limit for a readiness check if the member is stuck, has no leader, or does not respond.
    pub stuck: Duration,
    /// The limit in all other cases, which is the server's request timeout.
    pub request: Duration,
}

/// The settings of the HTTP endpoints, which are the same on all threads.
#[derive(Clone)]
pub(crate) struct HttpSettings {
    /// Maximum size of a JSON gateway request, or `None` if the gateway is disabled.
    pub gateway_request_bytes_max: Option<usize>,
    pub join: JoinPolicy,
    pub loopback: Arc<LoopbackPolicy>,
    pub status: Arc<StatusSource>,
    pub timeouts: ProbeTimeouts,
}

impl HttpSettings {
    /// Returns the endpoints for a connection of `handler`, whose client certificate identifies `common_name`.
    pub(crate) fn probes<H>(
        &self,
        handler: &Rc<H>,
        remote: Option<SocketAddr>,
        common_name: Option<String>,
    ) -> HealthProbes<H> {
        let host =
            GatewayHost { handler: Rc::clone(handler), remote, common_name: common_name.map(Rc::from) };
        HealthProbes { host, settings: self.clone(), is_plain_loopback: false, peer_certificate: None }
    }
}

/// The queries that the HTTP endpoints of a thread make to the replica thread.
pub(crate) trait ReplicaQueries {
    /// Returns the current status of the replica, or `None` if the replica thread has stopped. With
    /// `update_metrics`, the replica thread also brings its part of the metrics registry up to date.
    async fn status(&self, update_metrics: bool) -> Option<ReplicaStatus>;

    /// Returns the context of the replica thread, if that is the calling one. Only that thread has the peer port.
    fn replica_context(&self) -> Option<&Rc<ThreadContext<Replica>>> {
        None
    }
}

/// The server as the HTTP endpoints see it.
pub(crate) struct HealthProbes<H> {
    /// Opens the local calls of the requests, and runs their background work.
    pub(super) host: GatewayHost<H>,
    settings: HttpSettings,
    is_plain_loopback: bool,
    /// The common name of the certificate on an HTTP/1 connection to the peer port.
    peer_certificate: Option<String>,
}

impl<H> HealthProbes<H> {
    /// Applies the [`LoopbackPolicy`] if `stream`, the connection of these endpoints, is local and has no TLS.
    pub(crate) fn on_stream(self, stream: &Stream) -> HealthProbes<H> {
        let is_loopback = self.host.remote.is_some_and(|remote| remote.ip().is_loopback());
        HealthProbes { is_plain_loopback: is_loopback && !matches!(stream, Stream::Tls(_)), ..self }
    }

    /// Records the certificate of `stream`, the connection of these endpoints, if `port` is the peer port.
    pub(crate) fn on_port(self, port: &Port, stream: &Stream) -> HealthProbes<H> {
        let certificate = stream.peer_certificate().filter(|_| *port == Port::Peer);
        HealthProbes { peer_certificate: certificate.map(|der| CertNames::of(der).common_name), ..self }
    }
}

impl<H: ConnectionHandler> HealthProbes<H> {
    fn registry(&self) -> &Metrics {
        &self.host.handler.connections().context.metrics.shared
    }
}

impl<H: ConnectionHandler + ReplicaQueries> HealthProbes<H> {
    /// Works like [`ReplicaQueries::status`], but waits for at most `limit`.
    async fn status_within(
        &self,
        limit: Duration,
        update_metrics: bool,
    ) -> Result<ReplicaStatus, ProbeError> {
        let handler = &self.host.handler;
        let status =
            handler.connections().context.runtime.timeout(limit, handler.status(update_metrics)).await;
        status.ok_or(ProbeError::Unresponsive)?.ok_or(ProbeError::Stopped)
    }
}

/// Returns why the member that `status` describes is stuck, if it is.
fn stuck_cause(status: &ReplicaStatus) -> Option<StuckCause> {
    status.conditions.iter().find(|(member, _)| *member == status.member_id)?.1.stuck()
}

/// The state of the server from which one request is answered.
struct StatusProbe<'a, H> {
    server: &'a HealthProbes<H>,
    status: ReplicaStatus,
}

impl<H: ConnectionHandler> Probe for StatusProbe<'_, H> {
    fn alarms(&self) -> Vec<AlarmKind> {
        self.status.alarms.iter().map(|(_, kind)| *kind).collect()
    }

    fn has_leader(&self) -> bool {
        self.status.has_leader
    }

    fn is_learner(&self) -> bool {
        self.status.is_learner
    }

    fn stuck_cause(&self) -> Option<StuckCause> {
        // The member may have begun to shed while the request waited for its read.
        let context = &self.server.host.handler.connections().context;
        let shedding = context.state.borrow_mut().store.pin().status().shedding;
        // The event loop releases what the pin has taken.
        context.wake();
        shedding.or_else(|| stuck_cause(&self.status))
    }

    fn unready_reason(&self) -> Option<ApiError> {
        let starting = self.status.is_starting.then_some(ApiError::Starting);
        self.status.is_outpaced.then_some(ApiError::Stuck).or(starting)
    }

    fn read_refusal(&self) -> Option<ApiError> {
        let context = &self.server.host.handler.connections().context;
        let status = context.state.borrow_mut().store.pin().status();
        // The event loop releases what the pin has taken.
        context.wake();
        context.state.borrow().dispatcher.read_refusal(&status)
    }

    fn serializable_read(&self) -> Result<(), ApiError> {
        // This thread serves reads, and the replica thread has just provided its status, so both are running.
        Ok(())
    }

    fn versions(&self) -> Versions {
        let etcd =
            self.server.host.handler.connections().context.state.borrow().dispatcher.config().etcd_version;
        Versions {
            server: etcd.release().into(),
            cluster: Some(etcd.cluster().into()),
            storage: Some(etcd.cluster().into()),
            kontiki: version::KONTIKI,
        }
    }

    fn cluster(&self) -> Cluster {
        let ReplicaStatus { cluster_id, members, founding, .. } = &self.status;
        Cluster { id: *cluster_id, members: members.clone(), founding: *founding }
    }

    fn metrics(&self) -> Box<dyn FnOnce() -> String + Send> {
        let context = &self.server.host.handler.connections().context;
        context.metrics.shared.set_slowed_clients(&context.usage.member_report(Instant::now()));
        if let Some(audit) = context.log.audit() {
            context.metrics.shared.set_audit_lines(audit.dropped_lines(), audit.overflow_lines());
        }
        context.metrics.scrape(&context.state.borrow().dispatcher)
    }

    fn on_checked(&self, kind: &'static str, name: &'static str, passed: bool) {
        let metrics = self.server.registry();
        metrics.healthcheck.with_label_values(&[name, kind]).set(f64::from(u8::from(passed)));
        let status = if passed { "success" } else { "error" };
        metrics.healthchecks.with_label_values(&[name, status, kind]).inc();
    }

    fn debug_vars(&self) -> String {
        let arguments = crate::config::flags::public_args(std::env::args());
        serde_json::json!({ "cmdline": arguments }).to_string()
    }
}

impl<H: ConnectionHandler + ReplicaQueries> serve::HttpBackend for HealthProbes<H> {
    type Host = GatewayHost<H>;

    fn gateway_len_max(&self) -> Option<usize> {
        self.settings.gateway_request_bytes_max
    }

    fn loopback_policy(&self) -> Option<&LoopbackPolicy> {
        self.is_plain_loopback.then_some(&*self.settings.loopback)
    }

    fn host(&self) -> GatewayHost<H> {
        self.host.clone()
    }

    fn status(&self) -> &impl StatusBackend {
        self
    }

    async fn probe(&self, path: &str) -> Result<impl Probe, ProbeError> {
        let ProbeTimeouts { stuck, request } = self.settings.timeouts;
        let limit = if path.starts_with("/readyz") { stuck } else { request };
        let status = self.status_within(limit, path == "/metrics").await?;
        Ok(StatusProbe { server: self, status })
    }

    async fn linearizable_read(&self) -> Result<(), ApiError> {
        let (context, ProbeTimeouts { stuck, request }) =
            (&self.host.handler.connections().context, self.settings.timeouts);
        let may_succeed = |status: ReplicaStatus| status.has_leader && stuck_cause(&status).is_none();
        let give_up = async {
            context.runtime.sleep(stuck).await;
            while self.status_within(stuck, false).await.is_ok_and(may_succeed) {
                context.runtime.sleep(RECHECK_INTERVAL).await;
            }
            Err(ApiError::Timeout)
        };
        let read = future::or(context.linearizable_read(), give_up);
        context.runtime.timeout(request, read).await.unwrap_or(Err(ApiError::Timeout))?;
        // The member's own read asks for no key, so a dispute does not fail it.
        let claimant = context.state.borrow_mut().store.pin().claimant();
        // The event loop releases what the pin has taken.
        context.wake();
        claimant.map_or(Ok(()), |_| Err(ApiError::Disputed))
    }

    fn join(&self, request: &JoinRequest) -> Result<JoinResponse, JoinRefusal> {
        let context = self.host.handler.replica_context().ok_or(JoinRefusal::Unavailable)?;
        let caller = JoinCaller { remote: self.host.remote, certificate: self.peer_certificate.clone() };
        join::respond(context, self.settings.join, caller, request)
    }

    fn on_response(&self, path: &str, status: u16) {
        let metrics = self.registry();
        match (path, status) {
            ("/health", 200) => metrics.health_success.inc(),
            ("/health", 503) => metrics.health_failures.inc(),
            ("/metrics", status) => metrics.scrapes.with_label_values(&[status.to_string()]).inc(),
            _ => {}
        }
    }
}

impl<H: ConnectionHandler + ReplicaQueries> StatusBackend for HealthProbes<H> {
    async fn authorize_root(&self, token: Option<&[u8]>) -> Result<(), ApiError> {
        let context = &self.host.handler.connections().context;
        let (remote, common_name) = (self.host.remote, self.host.common_name.as_deref());
        let check = || {
            let LoopState { store, dispatcher } = &mut *context.state.borrow_mut();
            dispatcher.check_root(Instant::now(), token, common_name, &store.pin())
        };
        let authorize = async {
            if check()? == RootCheck::Allowed {
                return Ok(());
            }
            context.linearizable_read().await?;
            match check()? {
                RootCheck::Allowed => Ok(()),
                RootCheck::NeedsReadIndex => Err(ApiError::InvalidAuthToken),
            }
        };
        authorize.await.inspect_err(|error| {
            let LoopState { store, dispatcher } = &mut *context.state.borrow_mut();
            dispatcher.audit_status_request(Instant::now(), remote, token, common_name, *error, &store.pin());
        })
    }

    async fn report(&self) -> Option<StatusReport> {
        let status = self.status_within(self.settings.timeouts.request, true).await.ok()?;
        let usage = self.host.handler.connections().context.usage.member_report(Instant::now());
        Some(self.settings.status.report(&status, self.registry(), usage))
    }

    fn flags(&self) -> &[FlagReport] {
        self.settings.status.flags()
    }

    fn set_backup(&self, report: BackupReport) {
        self.settings.status.set_backup(report);
    }
}
