//! Contacts every member at its peer URL, with Kontiki's own TLS client and this member's certificates.
//!
//! During the trial with one switched member, no two Kontiki members connect to each other. A certificate or
//! an address that only etcd can use would therefore be found only when the majority has been switched.

use std::io::ErrorKind;
use std::time::Duration;

use client::{Endpoint, HttpResponse};
use engine::types::Member;
use migration::import::{DatabaseSummary, ImportPreview};
use net::gocompat::url::Url;
use serde::Deserialize;
use service::http::peer::{FOUNDING_HEADER, SERVER};

use super::quorum::{self, Side};
use super::report::{CheckResult, ReportCheck};
use crate::config::Config;
use crate::lifecycle::startup::load_tls;
use crate::telemetry::logging::Logger;
use crate::tls::{self, TlsConfigs};

const SUBJECT: &str = "Member";

/// The time that a member has for each step of a request.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The releases of etcd whose data can be imported.
const SUPPORTED_RELEASES: [&str; 3] = ["3.5.", "3.6.", "3.7."];

/// The reason why a member cannot take part in the switch.
#[derive(Debug, thiserror::Error)]
enum MemberError {
    #[error("has no peer URL")]
    NoUrl,
    #[error("has an invalid peer URL: {0}")]
    InvalidUrl(net::gocompat::url::UrlError),
    #[error("cannot be reached at {0}: {1}")]
    Request(Url, Box<client::Error>),
    #[error("is not the server at {0}, whose response is not from this cluster")]
    OtherServer(Url),
    #[error("runs etcd {0}, but only 3.5 to 3.7 are supported")]
    Version(String),
}

impl MemberError {
    /// Returns whether no connection was made. A failed TLS handshake does not count.
    fn is_unreachable(&self) -> bool {
        let MemberError::Request(_, error) = self else { return false };
        match error.as_ref() {
            client::Error::Connect(error) => error.kind() != ErrorKind::InvalidData,
            error => matches!(error, client::Error::Timeout(_)),
        }
    }
}

#[derive(Deserialize)]
struct VersionJson {
    etcdserver: String,
}

/// Reports on each member of the cluster. Returns the responses to `/members` that arrived, with their URLs.
///
/// The quorum is checked only if there is a `summary`, which has the founding of the imported member.
pub(super) fn check(
    config: &Config,
    preview: &ImportPreview,
    summary: Option<DatabaseSummary>,
    log: &Logger,
    report: ReportCheck<'_>,
) -> Vec<(Url, HttpResponse)> {
    // Loading automatic TLS would generate a missing certificate. `dry_run` reports any other error.
    let can_load = config.peer_tls.self_signed.as_ref().is_none_or(tls::is_generated);
    let tls = can_load.then(|| load_tls(config, &config.peer_tls, "read the TLS files", log).ok()?).flatten();
    let mut client = MemberClient {
        tls: tls.map(|(_, configs)| configs),
        cluster_id: preview.cluster_id(),
        summary,
        responses: Vec::new(),
    };
    let mut sides = Vec::new();
    for member in preview.members() {
        let is_local = member.id == preview.member_id();
        let name =
            format!("{:x} ({})", member.id, if member.name.is_empty() { "unstarted" } else { &member.name });
        let found = client.find_server(member);
        let side = found.as_ref().map_or(Side::Unknown, |(side, _)| *side);
        sides.push((member, if is_local { Side::Kontiki } else { side }));
        report(match found {
            Ok((_, server)) => CheckResult::passed(SUBJECT, format!("{name} runs {server}")),
            // The local etcd may have been stopped already, and a learner is not needed for a quorum.
            Err(error) if error.is_unreachable() && (is_local || member.is_learner) => {
                CheckResult::warning(SUBJECT, format!("{name} {error}"))
            }
            // Two members need only one of the two directions, so the voter may work.
            Err(error) if error.is_unreachable() => CheckResult::unchecked(
                SUBJECT,
                format!(
                    "{name} {error}; if it is down, start it before the switch, and otherwise check that this \
                     command reaches this member from there"
                ),
            ),
            Err(error) => CheckResult::failed(SUBJECT, format!("{name} {error}")),
        });
    }
    match preview.members().find(|member| member.id == preview.member_id()) {
        None => report(CheckResult::failed(
            SUBJECT,
            "this member is not in its own member list; it has been removed, or has not caught up yet",
        )),
        Some(local) if !local.name.is_empty() && local.name != config.name => report(CheckResult::warning(
            SUBJECT,
            format!(
                "this member is called {}, but --name is {}; are these etcd's flags?",
                local.name, config.name
            ),
        )),
        Some(_) => {}
    }
    if client.summary.is_some() {
        report(quorum::check(&sides));
    }
    client.responses
}

struct MemberClient {
    tls: Option<TlsConfigs>,
    cluster_id: u64,
    summary: Option<DatabaseSummary>,
    responses: Vec<(Url, HttpResponse)>,
}

impl MemberClient {
    /// Describes the server at the first peer URL of `member` that works.
    fn find_server(&mut self, member: &Member) -> Result<(Side, String), MemberError> {
        let mut outcome = Err(MemberError::NoUrl);
        for url in &member.peer_urls {
            outcome =
                outcome.or_else(|_| self.describe_server(&Url::parse(url).map_err(MemberError::InvalidUrl)?));
        }
        outcome
    }

    fn describe_server(&mut self, url: &Url) -> Result<(Side, String), MemberError> {
        let response = self.get(url, "/members")?;
        let cluster_id = response.header("x-etcd-cluster-id").and_then(|id| u64::from_str_radix(id, 16).ok());
        let is_kontiki = response.header("server").is_some_and(|server| server.starts_with(SERVER));
        let side = Side::of_kontiki(response.header(FOUNDING_HEADER), self.summary.as_ref());
        self.responses.push((url.clone(), response));
        if cluster_id != Some(self.cluster_id) {
            return Err(MemberError::OtherServer(url.clone()));
        } else if is_kontiki {
            return Ok((side.unwrap_or(Side::Unknown), format!("Kontiki at {url}")));
        }
        let version = serde_json::from_slice::<VersionJson>(&self.get(url, "/version")?.body);
        let version = version.map_err(|_| MemberError::OtherServer(url.clone()))?.etcdserver;
        if !SUPPORTED_RELEASES.iter().any(|release| version.starts_with(release)) {
            return Err(MemberError::Version(version));
        }
        Ok((Side::Etcd, format!("etcd {version} at {url}")))
    }

    fn get(&self, url: &Url, path: &str) -> Result<HttpResponse, MemberError> {
        let tls = self.tls.as_ref().map(|configs| &configs.client);
        client::block_on(client::http_get(&Endpoint::from(url), tls, path, TIMEOUT))
            .map_err(|error| MemberError::Request(url.clone(), Box::new(error)))
    }
}
