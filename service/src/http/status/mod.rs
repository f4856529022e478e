//! The status page and its endpoints, which etcd does not have. They are served only on client ports.
//!
//! | Request | Meaning | Needs the root role |
//! |---|---|---|
//! | `GET /status` | The page. Its files, in the directory `page`, contain no data. | No |
//! | `GET /status/data` | This member's [`StatusReport`]. | Yes |
//! | `GET /status/health` | This member's [`HealthSummary`]. | No |
//! | `GET /status/config` | This member's flags without secrets, as a list of [`FlagReport`]. | Yes |
//! | `POST /status/backup` | Stores a [`BackupReport`], and responds with 204. | Yes |
//! | `POST /status/login` | Works like `/v3/auth/authenticate`, even if the JSON gateway is disabled. | No |
//!
//! A caller is identified as in gRPC: by the token in the `Authorization` header, or else by the client
//! certificate. The check uses this member's own copy of the users, so it needs no quorum.
//!
//! A browser presents its client certificate on behalf of any site, and without authentication it needs no
//! credentials at all. These endpoints therefore reject requests from origins that `--cors` does not name,
//! and never send CORS headers, so that no other site can read a response. A `POST` must have the content
//! type `application/json`, which a browser sends to another site only with that site's CORS permission. Only
//! the files of the page are served to any origin, so that a link from another member's page works.

mod assets;
pub mod space;
#[cfg(test)]
pub(crate) mod tests;

use engine::error::ApiError;
use serde::Serialize;

pub use net::status::{
    AlarmReport, BackupReport, DataLoss, FlagReport, HealthSummary, HistogramReport, MemberReport,
    RaftReport, ReceivedBackup, ScrubReport, SnapshotReport, StatusReport, StoreReport, WatchReport,
};

use assets::{ASSETS, Asset};
use net::grpc::LocalCall;

use super::access::AccessPolicy;
use super::charge::RequestCall;
use super::endpoints::{Port, Request, Response};
use super::gateway::{self, GatewayResponse, Host};

/// The path of the [`StatusReport`].
pub const DATA_PATH: &str = "/status/data";
/// The path of the [`HealthSummary`].
pub const HEALTH_PATH: &str = "/status/health";
/// The path of the list of [`FlagReport`]s.
pub const CONFIG_PATH: &str = "/status/config";
/// The path to which a [`BackupReport`] is posted.
pub const BACKUP_PATH: &str = "/status/backup";
/// The path at which a name and a password are exchanged for a token.
pub const LOGIN_PATH: &str = "/status/login";

/// Returns whether `path` is that of the page or of one of its files.
pub fn is_page_file(path: &str) -> bool {
    ASSETS.iter().any(|asset| asset.path == path)
}

/// Returns whether a `GET` of `path` returns data about the member.
pub(super) fn is_data(path: &str) -> bool {
    matches!(path, DATA_PATH | HEALTH_PATH | CONFIG_PATH)
}

/// Maximum size of a request body, in bytes. A larger one gets a 413 response.
pub const BODY_BYTES_MAX: usize = 4 << 10;

/// The member behind the status endpoints.
pub trait StatusBackend {
    /// Checks that the caller has the root role, or that authentication is disabled. `token` is the caller's
    /// auth token. The implementation knows the client certificate of the connection.
    ///
    /// # Errors
    ///
    /// Returns the error with which an administrative gRPC call would be rejected.
    fn authorize_root(&self, token: Option<&[u8]>) -> impl Future<Output = Result<(), ApiError>>;

    /// Returns the current report, or `None` if the server is stopping.
    fn report(&self) -> impl Future<Output = Option<StatusReport>>;

    /// Returns the values of the server's flags, without secrets.
    fn flags(&self) -> &[FlagReport];

    /// Stores the report of a backup process.
    fn set_backup(&self, report: BackupReport);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Resource {
    Asset(&'static Asset),
    /// The page with a trailing slash, under which its relative URLs would not work.
    Directory,
    Data,
    Health,
    Config,
    Backup,
    Login,
}

/// A request for one of the status endpoints.
#[derive(Clone, Copy, Debug)]
pub(super) struct StatusRequest<'a> {
    request: Request<'a>,
    resource: Resource,
    access: &'a AccessPolicy,
}

impl<'a> StatusRequest<'a> {
    /// Returns `None` unless `port` is a client port and `request` names a status endpoint.
    pub(super) fn new(request: &Request<'a>, port: &'a Port) -> Option<StatusRequest<'a>> {
        let Port::Client(access, _) = port else { return None };
        let resource = match request.path {
            DATA_PATH => Resource::Data,
            HEALTH_PATH => Resource::Health,
            CONFIG_PATH => Resource::Config,
            BACKUP_PATH => Resource::Backup,
            LOGIN_PATH => Resource::Login,
            "/status/" => Resource::Directory,
            path => Resource::Asset(ASSETS.iter().find(|asset| asset.path == path)?),
        };
        Some(StatusRequest { request: *request, resource, access })
    }

    /// Produces the response. `header` looks up a request header by its lowercase name. `body` reads the
    /// request body, and returns `None` if it is longer than [`BODY_BYTES_MAX`] or cannot be read.
    pub(super) async fn respond<'h>(
        self,
        call: &RequestCall,
        header: impl Fn(&'static str) -> Option<&'h [u8]>,
        body: impl AsyncFnOnce() -> Option<Vec<u8>>,
        backend: &impl StatusBackend,
        host: &impl Host,
    ) -> Response {
        let response = self.try_respond(call, header, body, backend, host).await;
        response.unwrap_or_else(|rejection| rejection).with("cache-control", "no-store")
    }

    async fn try_respond<'h>(
        self,
        call: &RequestCall,
        header: impl Fn(&'static str) -> Option<&'h [u8]>,
        body: impl AsyncFnOnce() -> Option<Vec<u8>>,
        backend: &impl StatusBackend,
        host: &impl Host,
    ) -> Result<Response, Response> {
        self.access.check_host(self.request.host)?;
        if !matches!(self.resource, Resource::Asset(_) | Resource::Directory) {
            self.access.check_origin(&self.request)?;
        }
        let method = if matches!(self.resource, Resource::Backup | Resource::Login) { "POST" } else { "GET" };
        if self.request.method != method {
            return Err(Response::text(405, "Method Not Allowed").with("allow", method));
        }
        if method == "POST" && !header("content-type").is_some_and(is_json) {
            return Err(Response::text(415, "the content type must be application/json"));
        }
        let token = header("authorization").map(|value| value.strip_prefix(b"Bearer ").unwrap_or(value));
        let authorize = async || backend.authorize_root(token).await.map_err(rejection);
        let body = async || {
            let too_large = || format!("the request body must be at most {BODY_BYTES_MAX} bytes long");
            body().await.ok_or_else(|| Response::text(413, &too_large()))
        };
        let report = async || {
            call.admit_report().await.map_err(|status| gateway::call_error_response(&status))?;
            backend.report().await.ok_or_else(|| rejection(ApiError::Stopped))
        };
        match self.resource {
            Resource::Asset(asset) => Ok(asset.response()),
            Resource::Directory => Ok(Response::new(307, "").with("location", "../status")),
            Resource::Data => {
                authorize().await?;
                Ok(json(&report().await?))
            }
            Resource::Health => Ok(json(&HealthSummary::from(report().await?))),
            Resource::Config => authorize().await.map(|()| json(&backend.flags())),
            Resource::Backup => {
                authorize().await?;
                let report = serde_json::from_slice(&body().await?)
                    .map_err(|error| Response::text(400, &format!("invalid backup report: {error}")))?;
                backend.set_backup(report);
                Ok(Response::new(204, ""))
            }
            Resource::Login => Ok(login(body().await?, host).await),
        }
    }
}

/// Exchanges the name and the password in the JSON text `body` for a token.
async fn login(body: Vec<u8>, host: &impl Host) -> Response {
    let body = async |_: &LocalCall| Ok(body);
    match gateway::respond("POST", "auth/authenticate", |_| None, body, host).await {
        GatewayResponse::Complete(response)
        | GatewayResponse::Large(response, _)
        | GatewayResponse::Withheld(response) => response,
        GatewayResponse::Streamed(..) => unreachable!("Authenticate is a unary method"),
    }
}

/// Returns whether the value of a `Content-Type` header is `application/json`, with any parameters.
pub(super) fn is_json(content_type: &[u8]) -> bool {
    // A browser uses the last type of a comma-separated list, so the first one says nothing about the request.
    let media_type = content_type.split(|byte| *byte == b';').next().unwrap_or_default();
    media_type.trim_ascii().eq_ignore_ascii_case(b"application/json") && !content_type.contains(&b',')
}

fn json(document: &impl Serialize) -> Response {
    let text = serde_json::to_vec(document).expect("a report has no map with keys other than strings");
    Response::new(200, text)
        .with("content-type", "application/json")
        .with("x-content-type-options", "nosniff")
}

/// Builds the response to a request that failed with `error`. The body has etcd's text for that error.
fn rejection(error: ApiError) -> Response {
    match error {
        ApiError::UserEmpty | ApiError::InvalidAuthToken => {
            Response::text(401, error.text()).with("www-authenticate", "Bearer")
        }
        ApiError::PermissionDenied | ApiError::UserNotFound => Response::text(403, error.text()),
        _ => Response::text(503, error.text()),
    }
}
