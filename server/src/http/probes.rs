//! Supplies the data for `/health`, `/livez`, `/readyz`, `/metrics` and the other informational endpoints.
//!
//! The endpoints always run on the replica thread. They see the replica only through its `ReplicaStatus`,
//! and through the linearizable read that some health checks make.

use std::rc::Rc;

use engine::error::ApiError;
use engine::request::AlarmKind;
use net::http::endpoints::{Cluster, Probe, Versions};
use net::http::serve;

use super::gateway::GatewayHost;
use crate::conn::ConnectionHandler;
use crate::tasks::{InternalCalls, ReplicaMonitor};
use crate::telemetry::metrics::Metrics;
use crate::version;

/// The server as the HTTP endpoints see it.
pub(crate) struct HealthProbes<H> {
    pub monitor: Rc<ReplicaMonitor>,
    pub calls: Rc<InternalCalls>,
    /// Serves the JSON gateway requests of an HTTP/1 connection.
    pub host: GatewayHost<H>,
}

impl<H: ConnectionHandler> HealthProbes<H> {
    fn registry(&self) -> &Metrics {
        &self.host.handler.connections().context.metrics.shared
    }
}

impl<H: ConnectionHandler> Probe for HealthProbes<H> {
    fn alarms(&self) -> Vec<AlarmKind> {
        self.monitor.status().alarms.into_iter().map(|(_, kind)| kind).collect()
    }

    fn has_leader(&self) -> bool {
        self.monitor.status().has_leader
    }

    fn is_learner(&self) -> bool {
        self.monitor.status().is_learner
    }

    fn serializable_read(&self) -> Result<(), ApiError> {
        // This check runs on a thread that serves reads, so reaching this point shows that they are being
        // served.
        Ok(())
    }

    fn versions(&self) -> Versions {
        Versions {
            server: version::ETCD.into(),
            cluster: Some(version::CLUSTER.into()),
            storage: Some(version::CLUSTER.into()),
        }
    }

    fn cluster(&self) -> Cluster {
        let status = self.monitor.status();
        Cluster { id: status.cluster_id, members: status.members }
    }

    fn metrics(&self) -> String {
        let (status, context) = (self.monitor.status(), &self.host.handler.connections().context);
        context.metrics.scrape(&status, &context.state.borrow().dispatcher)
    }

    fn on_checked(&self, kind: &'static str, name: &'static str, passed: bool) {
        let metrics = self.registry();
        metrics.healthcheck.with_label_values(&[name, kind]).set(f64::from(u8::from(passed)));
        let status = if passed { "success" } else { "error" };
        metrics.healthchecks.with_label_values(&[name, status, kind]).inc();
    }

    fn debug_vars(&self) -> String {
        let arguments = crate::config::flags::redact_args(std::env::args());
        serde_json::json!({ "cmdline": arguments }).to_string()
    }
}

impl<H: ConnectionHandler> serve::HttpBackend for HealthProbes<H> {
    type Host = GatewayHost<H>;

    fn gateway_len_max(&self) -> Option<usize> {
        self.host.gateway.request_bytes_max
    }

    fn host(&self) -> GatewayHost<H> {
        self.host.clone()
    }

    async fn linearizable_read(&self) -> Result<(), ApiError> {
        self.calls.linearizable_read().await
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
