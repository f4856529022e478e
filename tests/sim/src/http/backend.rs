//! The server behind the HTTP endpoints of a simulated member.
//!
//! The gateway calls the thread's real dispatcher. The figures of the health, metrics and status endpoints
//! come from the `server` crate, which is not simulated, so those endpoints respond as they do while a member
//! stops.

use std::net::SocketAddr;
use std::rc::Rc;

use engine::error::ApiError;
use engine::request::AlarmKind;
use net::grpc::{LocalCall, Metadata, Status};
use service::LocalCaller;
use service::http::endpoints::{Cluster, Probe, Versions};
use service::http::gateway::Host;
use service::http::serve::{HttpBackend, ProbeError};
use service::http::status::{BackupReport, FlagReport, StatusBackend, StatusReport};

use crate::settings::REQUEST_BYTES_MAX;
use crate::tasks::TaskHost;

/// The backend of one connection.
#[derive(Clone)]
pub(super) struct Backend {
    pub host: Rc<TaskHost>,
    pub remote: SocketAddr,
}

impl Host for Backend {
    type Thread = ();

    fn call_local(&self, path: &str, metadata: Metadata) -> Result<LocalCall, Status> {
        self.host.call_local(path, LocalCaller::Client(metadata, Some(self.remote)))
    }

    fn open_request(&self) -> LocalCall {
        self.host.dispatcher().connections_mut().open_http_request(Some(self.remote))
    }

    async fn wait_for_thread(&self, _: &LocalCall) {}

    async fn run_on<T: Send + 'static>(&self, (): (), work: impl FnOnce() -> T + Send + 'static) -> T {
        work()
    }
}

impl HttpBackend for Backend {
    type Host = Backend;

    async fn probe(&self, _: &str) -> Result<impl Probe, ProbeError> {
        Err::<NoProbe, _>(ProbeError::Stopped)
    }

    async fn linearizable_read(&self) -> Result<(), ApiError> {
        Err(ApiError::Stopped)
    }

    fn gateway_len_max(&self) -> Option<usize> {
        Some(2 * REQUEST_BYTES_MAX)
    }

    fn host(&self) -> Backend {
        self.clone()
    }

    fn status(&self) -> &impl StatusBackend {
        self
    }
}

impl StatusBackend for Backend {
    async fn authorize_root(&self, _: Option<&[u8]>) -> Result<(), ApiError> {
        Err(ApiError::Stopped)
    }

    async fn report(&self) -> Option<StatusReport> {
        None
    }

    fn flags(&self) -> &[FlagReport] {
        &[]
    }

    fn set_backup(&self, _: BackupReport) {}
}

/// The type of the probe that is never returned.
enum NoProbe {}

impl Probe for NoProbe {
    fn alarms(&self) -> Vec<AlarmKind> {
        match *self {}
    }

    fn has_leader(&self) -> bool {
        match *self {}
    }

    fn is_learner(&self) -> bool {
        match *self {}
    }

    fn serializable_read(&self) -> Result<(), ApiError> {
        match *self {}
    }

    fn versions(&self) -> Versions {
        match *self {}
    }

    fn cluster(&self) -> Cluster {
        match *self {}
    }

    fn metrics(&self) -> Box<dyn FnOnce() -> String + Send> {
        match *self {}
    }

    fn debug_vars(&self) -> String {
        match *self {}
    }
}
