//! The server behind the HTTP endpoints of a [`Member`]: a healthy one, whose metrics have a fixed size.

use engine::error::ApiError;
use engine::request::AlarmKind;
use net::grpc::HttpRequest;
use net::grpc::local::LOCAL_CALL_ID;
use service::http::access::AccessPolicy;
use service::http::endpoints::{Cluster, Port, Probe, Traffic, Versions};
use service::http::serve::{HttpBackend, ProbeError};
use service::http::status::{BackupReport, FlagReport, StatusBackend, StatusReport};

use super::node::Member;

/// The length of the text of `/metrics`.
pub(crate) const METRICS_BYTES: usize = 256 << 10;

/// Returns a client port with the default access policy.
pub(crate) fn client_port() -> Port {
    Port::Client(AccessPolicy::default(), Traffic::Both)
}

/// Returns a `GET` request as it arrives over HTTP/2.
pub(crate) fn http2_request(target: &str, token: Option<&str>) -> HttpRequest {
    HttpRequest {
        call: LOCAL_CALL_ID,
        method: "GET".into(),
        target: target.into(),
        host: "localhost".into(),
        origin: None,
        fetch_site: None,
        accept_encoding: String::new(),
        forwarded_headers: token.into_iter().map(|token| ("authorization", token.into())).collect(),
        body: Vec::new(),
    }
}

impl HttpBackend for Member {
    type Host = Member;

    async fn probe(&self, _: &str) -> Result<impl Probe, ProbeError> {
        Ok(self.clone())
    }

    async fn linearizable_read(&self) -> Result<(), ApiError> {
        Ok(())
    }

    fn gateway_len_max(&self) -> Option<usize> {
        Some(4 << 20)
    }

    fn status(&self) -> &impl StatusBackend {
        self
    }

    fn host(&self) -> Member {
        self.clone()
    }
}

impl Probe for Member {
    fn alarms(&self) -> Vec<AlarmKind> {
        Vec::new()
    }

    fn has_leader(&self) -> bool {
        true
    }

    fn is_learner(&self) -> bool {
        false
    }

    fn serializable_read(&self) -> Result<(), ApiError> {
        Ok(())
    }

    fn versions(&self) -> Versions {
        Versions { server: "3.7.5".into(), cluster: None, storage: None, kontiki: "1.2.3" }
    }

    fn cluster(&self) -> Cluster {
        Cluster { id: 1, members: Vec::new(), founding: None }
    }

    fn metrics(&self) -> Box<dyn FnOnce() -> String + Send> {
        Box::new(|| "#".repeat(METRICS_BYTES))
    }

    fn debug_vars(&self) -> String {
        "{}".into()
    }
}

impl StatusBackend for Member {
    async fn authorize_root(&self, _: Option<&[u8]>) -> Result<(), ApiError> {
        Ok(())
    }

    async fn report(&self) -> Option<StatusReport> {
        Some(StatusReport::default())
    }

    fn flags(&self) -> &[FlagReport] {
        &[]
    }

    fn set_backup(&self, _: BackupReport) {}
}
