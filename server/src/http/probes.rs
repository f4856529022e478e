//! Supplies the data for `/health`, `/livez`, `/readyz`, `/metrics` and the other informational endpoints.
//!
//! The endpoints run on the thread that accepted the connection. They see the replica only through
//! one `ReplicaStatus` for each request (see [`ReplicaQueries`]), and through the local call with which some
//! health checks make a linearizable read.

use std::sync::Arc;
use std::time::Instant;

use engine::error::ApiError;
use engine::replica::view::StoreHandle;
use engine::request::AlarmKind;
use service::RootCheck;
use service::http::endpoints::{Cluster, Probe, Versions};
use service::http::serve;
use service::http::status::{BackupReport, FlagReport, StatusBackend, StatusReport};

use super::gateway::GatewayHost;
use super::status::StatusSource;
use crate::conn::ConnectionHandler;
use crate::context::LoopState;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::status::ReplicaStatus;
use crate::version;

/// The queries that the HTTP endpoints of a thread make to the replica thread.
pub(crate) trait ReplicaQueries {
    /// Returns the current status of the replica, or `None` if the replica thread has stopped. With
    /// `update_metrics`, the replica thread also brings its part of the metrics registry up to date.
    async fn status(&self, update_metrics: bool) -> Option<ReplicaStatus>;
}

/// The server as the HTTP endpoints see it.
pub(crate) struct HealthProbes<H> {
    /// Opens the local calls of the requests, and runs their background work.
    pub host: GatewayHost<H>,
    pub status: Arc<StatusSource>,
}

impl<H: ConnectionHandler> HealthProbes<H> {
    fn registry(&self) -> &Metrics {
        &self.host.handler.connections().context.metrics.shared
    }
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
        Cluster { id: self.status.cluster_id, members: self.status.members.clone() }
    }

    fn metrics(&self) -> Box<dyn FnOnce() -> String + Send> {
        let context = &self.server.host.handler.connections().context;
        context.metrics.shared.set_slowed_clients(&context.usage.member_report(Instant::now()));
        if let Some(audit) = context.log.audit() {
            context.metrics.shared.set_audit_dropped_lines(audit.dropped_lines());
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
        let arguments = crate::config::flags::redact_args(std::env::args());
        serde_json::json!({ "cmdline": arguments }).to_string()
    }
}

impl<H: ConnectionHandler + ReplicaQueries> serve::HttpBackend for HealthProbes<H> {
    type Host = GatewayHost<H>;

    fn gateway_len_max(&self) -> Option<usize> {
        self.host.gateway.request_bytes_max
    }

    fn host(&self) -> GatewayHost<H> {
        self.host.clone()
    }

    fn status(&self) -> &impl StatusBackend {
        self
    }

    async fn probe(&self, path: &str) -> Option<impl Probe> {
        let status = self.host.handler.status(path == "/metrics").await?;
        Some(StatusProbe { server: self, status })
    }

    async fn linearizable_read(&self) -> Result<(), ApiError> {
        self.host.handler.connections().context.linearizable_read().await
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
        let status = self.host.handler.status(true).await?;
        let usage = self.host.handler.connections().context.usage.member_report(Instant::now());
        Some(self.status.report(&status, self.registry(), usage))
    }

    fn flags(&self) -> &[FlagReport] {
        self.status.flags()
    }

    fn set_backup(&self, report: BackupReport) {
        self.status.set_backup(report);
    }
}
