//! What HTTP checks ask of the state core.

use std::io;
use std::os::unix::net::UnixStream;
use std::rc::Rc;

use engine::error::ApiError;
use engine::request::AlarmKind;
use net::dial::Dialled;
use net::http::endpoints::{Cluster, Probe, Versions};
use net::http::gateway::Host;
use net::http::serve;
use net::service::Wanted;

use crate::conn;
use crate::runtime::Stream;
use crate::telemetry::metrics::{self, Snapshot};
use crate::telemetry::rate_limit::TOO_MANY_CONNECTIONS;
use crate::threads::event_loop::Core;
use crate::threads::replica::Node;
use crate::version;

/// Now, as a header has it.
pub fn date() -> String {
    jiff::fmt::strtime::format("%a, %d %b %Y %H:%M:%S GMT", jiff::Timestamp::now())
        .expect("the format is made of fields that an instant has")
}

/// A connection of this process to its own gRPC. Its ends count like two of clients.
pub fn connect<C: Core>(core: &Rc<C>, wanted: Wanted) -> io::Result<Stream> {
    let places = core.guests.pair();
    let places = places.ok_or_else(|| io::Error::other(TOO_MANY_CONNECTIONS))?;
    let (near, far) = UnixStream::pair()?;
    let served = conn::serve_own(Rc::clone(core), near, wanted);
    core.runtime.spawn_local(async move {
        // Errors are the caller's, who hears of them.
        let _ = served.await;
        drop(places);
    });
    core.runtime.dial(Dialled::from_unix(far)?)
}

/// What the JSON gateway runs in.
pub struct Inside<C>(pub Rc<C>);

impl<C> Clone for Inside<C> {
    fn clone(&self) -> Self {
        Inside(Rc::clone(&self.0))
    }
}

impl<C: Core> Host for Inside<C> {
    type Connection = Stream;

    fn connect(&self) -> io::Result<Stream> {
        connect(&self.0, Wanted::Calls)
    }

    async fn in_background<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        self.0.conversions.run(self.0.runtime, work).await
    }
}

/// The node as health checks and metrics see it.
pub struct Checks {
    /// The node.
    pub node: Rc<Node>,
}

impl Probe for Checks {
    fn alarms(&self) -> Vec<AlarmKind> {
        self.node.cores.borrow().replica.store().alarms().map(|(_, kind)| kind).collect()
    }

    fn has_leader(&self) -> bool {
        self.node.cores.borrow().replica.raft().leader().is_some()
    }

    fn is_learner(&self) -> bool {
        self.node.cores.borrow().replica.is_learner()
    }

    fn serializable_read(&self) -> Result<(), ApiError> {
        // Reads are served by the executor that runs this.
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
        let cores = self.node.cores.borrow();
        let members = cores.replica.roster().members().cloned().collect();
        Cluster { id: cores.replica.cluster(), members }
    }

    fn metrics(&self) -> String {
        self.node.update_gauges();
        // This one.
        self.node.metrics.scrapes_in_flight.set(1.0);
        let mut page: Snapshot = self.node.metrics.snapshot();
        page.merge(metrics::process());
        self.node.branches.count(&mut page);
        page.render()
    }

    fn on_checked(&self, kind: &'static str, name: &'static str, passed: bool) {
        let metrics = &self.node.metrics;
        metrics.healthcheck.row(&[name, kind]).set(f64::from(u8::from(passed)));
        let status = if passed { "success" } else { "error" };
        metrics.healthchecks.row(&[name, status, kind]).inc();
    }

    fn debug_vars(&self) -> String {
        let arguments: Vec<String> = std::env::args().collect();
        serde_json::json!({ "cmdline": arguments }).to_string()
    }
}

impl serve::Node for Checks {
    type Host = Inside<Node>;

    fn gateway_len_max(&self) -> Option<usize> {
        self.node.gateway_len_max
    }

    fn host(&self) -> Inside<Node> {
        Inside(Rc::clone(&self.node))
    }

    async fn linearizable_read(&self) -> Result<(), ApiError> {
        self.node.read_outside().await
    }

    fn on_answered(&self, path: &str, status: u16) {
        let metrics = &self.node.metrics;
        match (path, status) {
            ("/health", 200) => metrics.health_success.inc(),
            ("/health", 503) => metrics.health_failures.inc(),
            ("/metrics", status) => metrics.scrapes.row(&[&status.to_string()]).inc(),
            _ => {}
        }
    }
}
