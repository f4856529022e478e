//! Fetches the status page and its reports from the members, for `kontiki status --web`.
//!
//! The page needs only HTTP, so an endpoint may also be one of `--listen-client-http-urls`. The password is
//! sent only when a member asks for credentials, which is also how an expired token is renewed.

use std::cell::RefCell;
use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use client::{Client, Credentials, Endpoint, HttpResponse};
use engine::error::ApiError;
use futures_util::future::join_all;
use net::pb::etcdserverpb::Member;
use serde::Deserialize;
use serde_json::json;
use service::http::status::{DATA_PATH, LOGIN_PATH};
use tokio::time::timeout;

use crate::cluster::{
    CommandError, RequestError, advertised_endpoints, http_failure, member_status, own_health,
};
use crate::output::printable;

/// The time for which a request waits for the given endpoints that have never responded. It must leave most of the page's
/// own time limit to the member that the request is for.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a member has not provided a resource.
#[derive(Debug, thiserror::Error)]
pub(super) enum UpstreamError {
    #[error("{0}")]
    Request(RequestError),
    /// The member serves gRPC at the endpoint, but has failed an HTTP request there.
    #[error("{}: {}", .0, printable(http_failure(.1).as_bytes()))]
    OnlyGrpc(Endpoint, client::Error),
    #[error("this member has no client URL that the command can use; add one to --endpoints")]
    NoEndpoint,
    #[error("{0} leads to another member from here; add a URL that leads to this one to --endpoints")]
    OtherMember(Endpoint),
    #[error(
        "{0}: the status page needs the root role; give such a user with --user, or with --cert and --key"
    )]
    NotRoot(Endpoint),
    #[error("{0}: cannot log in: {1}")]
    Login(Endpoint, String),
    #[error(
        "{0}: cannot log in: {1}\nLogging in needs a quorum, which the cluster may have lost. To see the \
         page without a quorum, authenticate with --cert and --key."
    )]
    LoginStalled(Endpoint, String),
    #[error(
        "{0}: {DATA_PATH} responded with status {1} and no report. Only Kontiki has a status page, and a member that has \
         not caught up may withhold it. Run `kontiki status` for the reason."
    )]
    NoReport(Endpoint, u16),
}

impl UpstreamError {
    /// Returns the word from which the page chooses its headline.
    pub(super) fn cause(&self) -> &'static str {
        match self {
            UpstreamError::Request(_) => "unreachable",
            UpstreamError::OnlyGrpc(..) | UpstreamError::NoEndpoint | UpstreamError::OtherMember(_) => {
                "address"
            }
            UpstreamError::NotRoot(_) | UpstreamError::Login(..) => "denied",
            UpstreamError::LoginStalled(..) | UpstreamError::NoReport(..) => "unable",
        }
    }

    /// Returns the error for a login that `endpoint` has rejected with the response `body`.
    fn from_rejected_login(endpoint: &Endpoint, body: &[u8]) -> UpstreamError {
        #[derive(Deserialize)]
        struct Rejection {
            message: String,
        }
        let message = match serde_json::from_slice::<Rejection>(body) {
            Ok(rejection) => printable(rejection.message.as_bytes()),
            Err(_) => printable(body.trim_ascii()),
        };
        let stalls = [ApiError::NoLeader, ApiError::Timeout, ApiError::Starting];
        if stalls.iter().any(|error| message.starts_with(error.text())) {
            UpstreamError::LoginStalled(endpoint.clone(), message)
        } else {
            UpstreamError::Login(endpoint.clone(), message)
        }
    }

    /// Explains the failure of a login request. The member has just responded to a request that needs no
    /// quorum, so a timeout points to the quorum.
    fn during_login(self) -> UpstreamError {
        match self {
            UpstreamError::Request(RequestError {
                endpoint,
                error: error @ client::Error::Timeout(_),
                ..
            }) => UpstreamError::LoginStalled(endpoint, error.to_string()),
            other => other,
        }
    }
}

/// The parts of a status report that say where the members are. The rest may differ between releases.
#[derive(Deserialize)]
struct Directory {
    member_id: String,
    members: Vec<DirectoryEntry>,
}

#[derive(Deserialize)]
struct DirectoryEntry {
    id: String,
    client_urls: Vec<String>,
    #[serde(default)]
    http_url: Option<String>,
}

/// The members of a cluster, which are identified by their hexadecimal IDs.
pub(super) struct Upstream {
    client: Client,
    token: RefCell<Option<String>>,
    /// The given endpoints that have responded. They are preferred, because an advertised URL may not work
    /// from this host.
    given: RefCell<HashMap<u64, Endpoint>>,
    /// The advertised endpoints in the latest report.
    advertised: RefCell<HashMap<u64, Vec<Endpoint>>>,
}

/// Parses a member ID as the reports write it.
pub(super) fn parse_id(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}

impl Upstream {
    pub(super) fn new(client: Client) -> Upstream {
        let token = RefCell::new(client.token.clone().map(|token| token.0));
        Upstream { client, token, given: RefCell::default(), advertised: RefCell::default() }
    }

    /// Asks all given endpoints for a report, and returns the ID of the first member that provides one.
    pub(super) async fn discover(&self) -> Result<u64, CommandError> {
        let identify = async |endpoint: &Endpoint| {
            let response = self.get_from(endpoint, DATA_PATH).await?;
            let id = self.read_directory(&response);
            Ok((
                id.ok_or_else(|| UpstreamError::NoReport(endpoint.clone(), response.status))?,
                endpoint.clone(),
            ))
        };
        let results: Vec<Result<_, UpstreamError>> =
            join_all(self.client.endpoints.iter().map(identify)).await;
        self.given.borrow_mut().extend(results.iter().flatten().cloned());
        let first = results.iter().flatten().next().map(|(id, _)| *id);
        let reasons = results.iter().filter_map(|result| result.as_ref().err());
        first.ok_or_else(|| CommandError::NoStatusPage(reasons.map(ToString::to_string).collect()))
    }

    /// Sends `GET path` to the member `id`, at the first of its endpoints that works. The error is that of the first.
    pub(super) async fn get(&self, id: u64, path: &str) -> Result<HttpResponse, UpstreamError> {
        if let Some(endpoint) = self.find_given(id).await {
            return self
                .get_from(&endpoint, path)
                .await
                .inspect(|response| _ = self.read_directory(response));
        }
        let endpoints = self.advertised.borrow().get(&id).cloned().unwrap_or_default();
        let mut first_error = None;
        for endpoint in endpoints {
            let error = match self.get_from(&endpoint, path).await {
                Ok(response) if self.read_directory(&response).is_none_or(|found| found == id) => {
                    return Ok(response);
                }
                Ok(_) => UpstreamError::OtherMember(endpoint),
                Err(error) => error,
            };
            first_error.get_or_insert(error);
        }
        Err(first_error.unwrap_or(UpstreamError::NoEndpoint))
    }

    /// Returns the given endpoint of the member `id`. If none is known, those that have never responded are asked again,
    /// because the member may have been down.
    async fn find_given(&self, id: u64) -> Option<Endpoint> {
        if let Some(known) = self.given.borrow().get(&id) {
            return Some(known.clone());
        }
        let is_unknown = |endpoint: &&Endpoint| !self.given.borrow().values().any(|known| known == *endpoint);
        let identify = async |endpoint: &Endpoint| {
            let summary = timeout(IDENTIFY_TIMEOUT, own_health(&self.client, endpoint)).await.ok()??;
            Some((parse_id(&summary.member_id)?, endpoint.clone()))
        };
        let found = join_all(self.client.endpoints.iter().filter(is_unknown).map(identify)).await;
        let mut given = self.given.borrow_mut();
        for (id, endpoint) in found.into_iter().flatten() {
            given.entry(id).or_insert(endpoint);
        }
        given.get(&id).cloned()
    }

    /// If `response` is a report, remembers the endpoints in it and returns the ID of its member.
    fn read_directory(&self, response: &HttpResponse) -> Option<u64> {
        let directory: Directory = serde_json::from_slice(&response.body).ok()?;
        let members =
            directory.members.into_iter().filter_map(|DirectoryEntry { id, mut client_urls, http_url }| {
                if let Some(url) = http_url.filter(|url| !client_urls.contains(url)) {
                    client_urls.insert(0, url);
                }
                let member = Member { client_ur_ls: client_urls, ..Member::default() };
                Some((parse_id(&id)?, advertised_endpoints(&self.client, &member).ok()?))
            });
        self.advertised.replace(members.collect());
        parse_id(&directory.member_id)
    }

    async fn get_from(&self, endpoint: &Endpoint, path: &str) -> Result<HttpResponse, UpstreamError> {
        let is_denied = |response: &HttpResponse| matches!(response.status, 401 | 403);
        let token = self.token.borrow().clone();
        let mut response = self.send(endpoint, path, token.as_deref(), None).await?;
        if is_denied(&response)
            && let Some(credentials) = &self.client.credentials
        {
            let token = self.log_in(endpoint, credentials).await?;
            self.token.replace(Some(token.clone()));
            response = self.send(endpoint, path, Some(&token), None).await?;
        }
        if is_denied(&response) { Err(UpstreamError::NotRoot(endpoint.clone())) } else { Ok(response) }
    }

    /// Returns a new token. A learner or a member without a leader issues none, so the given endpoints are
    /// tried after `first`. The error is that of `first`.
    async fn log_in(&self, first: &Endpoint, credentials: &Credentials) -> Result<String, UpstreamError> {
        #[derive(Deserialize)]
        struct Issued {
            token: String,
        }
        let body =
            Bytes::from(json!({ "name": credentials.user, "password": credentials.password }).to_string());
        let log_in_at = async |endpoint: &Endpoint| {
            let response = self.send(endpoint, LOGIN_PATH, None, Some(body.clone())).await;
            let response = response.map_err(UpstreamError::during_login)?;
            let issued = serde_json::from_slice::<Issued>(&response.body);
            let rejected = |_| UpstreamError::from_rejected_login(endpoint, &response.body);
            issued.map(|issued| issued.token).map_err(rejected)
        };
        let mut result = log_in_at(first).await;
        let others: Vec<_> =
            self.given.borrow().values().filter(|endpoint| *endpoint != first).cloned().collect();
        for endpoint in &others {
            if result.is_err() {
                result = log_in_at(endpoint).await.or(result);
            }
        }
        result
    }

    async fn send(
        &self,
        endpoint: &Endpoint,
        path: &str,
        token: Option<&str>,
        json: Option<Bytes>,
    ) -> Result<HttpResponse, UpstreamError> {
        match self.client.http(endpoint, path, token, json).await {
            Ok(response) => Ok(response),
            Err(error @ client::Error::Http(_)) if self.serves_grpc(endpoint).await => {
                Err(UpstreamError::OnlyGrpc(endpoint.clone(), error))
            }
            Err(error) => Err(UpstreamError::Request(RequestError::new(endpoint, error))),
        }
    }

    /// Returns whether a member responds to gRPC at `endpoint`. A port that serves only gRPC closes an HTTP
    /// connection just as a port with other TLS settings does, and this tells the two apart.
    async fn serves_grpc(&self, endpoint: &Endpoint) -> bool {
        let anonymous = Client { credentials: None, token: None, ..self.client.clone() };
        let Ok(mut connection) = anonymous.connect(endpoint).await else { return false };
        member_status(&mut connection).await.err().is_none_or(|error| error.is_from_server())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint() -> Endpoint {
        Endpoint::parse("a:1", false)
    }

    #[test]
    fn rejected_login_shows_only_the_message() {
        for body in [r#"{"code":3,"message":"wrong password"}"#, "wrong password\n"] {
            let error = UpstreamError::from_rejected_login(&endpoint(), body.as_bytes());
            assert_eq!(error.to_string(), "http://a:1: cannot log in: wrong password");
        }
    }

    #[test]
    fn login_without_a_quorum_suggests_a_certificate() {
        let timeout = RequestError::new(&endpoint(), client::Error::Timeout(Duration::from_secs(5)));
        for error in [
            UpstreamError::Request(timeout).during_login(),
            UpstreamError::from_rejected_login(&endpoint(), br#"{"message":"etcdserver: no leader"}"#),
            UpstreamError::from_rejected_login(
                &endpoint(),
                br#"{"message":"etcdserver: request timed out"}"#,
            ),
        ] {
            let text = error.to_string();
            assert!(text.contains("needs a quorum") && text.contains("--cert"), "{text}");
            assert!(!text.contains("--command-timeout"), "{text}");
        }
    }

    #[test]
    fn port_that_serves_only_grpc_gets_no_advice_about_tls() {
        let text = UpstreamError::OnlyGrpc(endpoint(), client::Error::Http("closed".into())).to_string();
        assert!(text.contains("--listen-client-http-urls") && !text.contains("TLS"), "{text}");
    }
}
