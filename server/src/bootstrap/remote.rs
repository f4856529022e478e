//! Queries running members over their peer URLs for the membership and the cluster version. This corresponds
//! to etcd's `etcdserver/cluster_util.go`.

use std::fmt;
use std::time::Duration;

use client::{Endpoint, HttpResponse};
use engine::types::{Member, MemberId};
use net::gocompat::url::Url;
use serde::Deserialize;
use service::http::peer::SERVER;

use super::addresses::check_resolves;
use super::error::{ClusterInfoError, InvalidUrl, PeerRequestError};
use crate::telemetry::logging::Logger;
use crate::tls::{TlsConfigs, TlsError};
use crate::version::EtcdVersion;

/// The least time that a request to another member allows for the lookup of its name. The system resolver
/// repeats a lost query after five seconds.
const LOOKUP_TIMEOUT_MIN: Duration = Duration::from_secs(6);

/// A function that sends a GET request for a path to a peer URL, with a timeout, and blocks for the response.
pub(super) type HttpGet<'a> = &'a dyn Fn(&Url, &str, Duration) -> Result<HttpResponse, PeerRequestError>;

/// Implements [`HttpGet`] on the network. `tls` is used for a URL with a secure scheme.
pub(super) fn http_get(
    url: &Url,
    path: &str,
    timeout: Duration,
    tls: Option<&TlsConfigs>,
) -> Result<HttpResponse, PeerRequestError> {
    http_request(url, path, None, timeout, tls)
}

/// Works like [`http_get`], but posts `json` if that is given.
pub(super) fn http_request(
    url: &Url,
    path: &str,
    json: Option<Vec<u8>>,
    timeout: Duration,
    tls: Option<&TlsConfigs>,
) -> Result<HttpResponse, PeerRequestError> {
    let (endpoint, tls) = (Endpoint::from(url), tls.map(|configs| &configs.client));
    if !endpoint.is_unix {
        // The name of a lost member must not keep this one from asking the others.
        check_resolves(&endpoint.address, timeout.max(LOOKUP_TIMEOUT_MIN)).map_err(client::Error::Connect)?;
    }
    let request = client::http_request(&endpoint, tls, path, json.map(Into::into), timeout);
    client::block_on(request).map_err(|error| match error {
        client::Error::TlsNotConfigured => PeerRequestError::Tls(TlsError::PeerCaMissing),
        error => PeerRequestError::Request(error),
    })
}

/// A running cluster, as reported by one of its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RemoteCluster {
    /// The cluster ID.
    pub id: u64,
    /// The members in ascending order of ID.
    pub members: Vec<Member>,
    /// The peer URL that responded.
    pub reported_by: Url,
    /// Whether the response came from Kontiki. etcd's response differs only in the `Server` header.
    pub is_kontiki: bool,
}

/// One element of the JSON array at `/members`.
#[derive(Deserialize)]
struct MemberJson {
    id: u64,
    #[serde(rename = "peerURLs", default)]
    peer_urls: Vec<String>,
    #[serde(rename = "isLearner", default)]
    is_learner: bool,
    #[serde(default)]
    name: String,
    #[serde(rename = "clientURLs", default)]
    client_urls: Vec<String>,
}

impl From<MemberJson> for Member {
    fn from(json: MemberJson) -> Member {
        let MemberJson { id, peer_urls, is_learner, name, client_urls } = json;
        Member { id: MemberId(id), name, peer_urls, client_urls, is_learner }
    }
}

#[derive(Deserialize)]
struct Versions {
    etcdcluster: String,
}

/// Sends HTTP requests to the peer URLs of other members.
#[derive(Clone, Copy)]
pub(super) struct PeerClient<'a> {
    /// The function that performs the requests.
    pub http_get: HttpGet<'a>,
    /// The timeout of each request.
    pub timeout: Duration,
    /// The logger for warnings about unreachable members, or `None` to suppress them.
    pub log: Option<&'a Logger>,
}

impl PeerClient<'_> {
    /// Returns the cluster as reported by the first of `urls` that knows the members.
    pub(super) fn cluster(&self, urls: &[Url]) -> Result<RemoteCluster, ClusterInfoError> {
        let mut failure = ClusterInfoError::NoResponse;
        for url in urls {
            match self.members(url) {
                // The peer is itself joining or being repaired.
                Ok(remote) if remote.members.is_empty() => failure = ClusterInfoError::NoMembers,
                Ok(remote) => return Ok(remote),
                Err(error) => {
                    self.warn("failed to get cluster response", &format!("{url}/members"), None, &error)
                }
            }
        }
        Err(failure)
    }

    /// Returns the cluster as reported by `url`, if a quorum has just confirmed its leader. Both Kontiki and etcd
    /// make a linearizable read before they respond at `/downgrade/enabled`.
    pub(super) fn cluster_with_leader(&self, url: &Url) -> Option<RemoteCluster> {
        (self.http_get)(url, "/downgrade/enabled", self.timeout).ok().filter(|read| read.status == 200)?;
        self.members(url).ok()
    }

    /// Returns the cluster as reported by `url`.
    pub(super) fn members(&self, url: &Url) -> Result<RemoteCluster, PeerRequestError> {
        let response = (self.http_get)(url, "/members", self.timeout)?;
        let list: Vec<MemberJson> = serde_json::from_slice(&response.body)?;
        let id = response.header("x-etcd-cluster-id").unwrap_or_default();
        let id = u64::from_str_radix(id, 16)
            .map_err(|error| PeerRequestError::InvalidClusterId { id: id.to_owned(), error })?;
        let mut members: Vec<Member> = list.into_iter().map(Member::from).collect();
        members.sort_by_key(|member| member.id);
        let is_kontiki = response.header("server").is_some_and(|server| server.starts_with(SERVER));
        Ok(RemoteCluster { id, members, reported_by: url.clone(), is_kontiki })
    }

    /// Returns true if this server can join the cluster: at least one of `others` reports a supported cluster
    /// version, and none reports an unsupported one.
    pub(super) fn is_compatible(&self, others: &[Member]) -> bool {
        let mut found_compatible = false;
        for member in others {
            let Some(text) = self.cluster_version(member) else { continue };
            // Members may present different etcd versions, so the one that this member presents is irrelevant.
            let newest =
                parse_version(EtcdVersion::NEWEST.cluster()).expect("our own cluster version is well formed");
            match parse_version(&text) {
                Some(version) if version < CLUSTER_VERSION_MIN || version > newest => {
                    let id = format!("{:x}", member.id);
                    if let Some(log) = self.log {
                        let msg = "cluster version of remote member is not compatible";
                        log.warn(msg, &[("remote-member-id", &id), ("remote-member-cluster-version", &text)]);
                    }
                    return false;
                }
                Some(_) => found_compatible = true,
                // The member reports `not_decided`, because the cluster has not chosen a version yet.
                None => {}
            }
        }
        found_compatible
    }

    fn cluster_version(&self, member: &Member) -> Option<String> {
        member.peer_urls.iter().find_map(|url| match self.versions(url) {
            Ok(versions) => Some(versions.etcdcluster),
            Err(error) => {
                let address = format!("{url}/version");
                self.warn("failed to reach the peer URL", &address, Some(member.id), &error);
                None
            }
        })
    }

    fn versions(&self, url: &str) -> Result<Versions, PeerRequestError> {
        let url = Url::parse(url).map_err(InvalidUrl::new)?;
        let response = (self.http_get)(&url, "/version", self.timeout)?;
        Ok(serde_json::from_slice(&response.body)?)
    }

    fn warn(&self, msg: &str, address: &str, member: Option<MemberId>, error: &PeerRequestError) {
        let Some(log) = self.log else { return };
        let error = error.to_string();
        match member.map(|id| format!("{id:x}")) {
            Some(id) => log.warn(msg, &[("address", &address), ("remote-member-id", &id), ("error", &error)]),
            None => log.warn(msg, &[("address", &address), ("error", &error)]),
        }
    }
}

/// The oldest cluster version that etcd 3.6 can join.
const CLUSTER_VERSION_MIN: (u64, u64, u64) = (3, 0, 0);

fn parse_version(version: &str) -> Option<(u64, u64, u64)> {
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    let version = (numbers.next()??, numbers.next()??, numbers.next()??);
    numbers.next().is_none().then_some(version)
}

/// Formats the cluster as it appears in etcd's error message.
impl fmt::Display for RemoteCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let members: Vec<String> = self
            .members
            .iter()
            .map(|member| {
                let Member { id, name, peer_urls, client_urls, is_learner } = member;
                let (peer_urls, client_urls) = (peer_urls.join(" "), client_urls.join(" "));
                format!(
                    "&{{ID:{id:x} RaftAttributes:{{PeerURLs:[{peer_urls}] IsLearner:{is_learner}}} \
                     Attributes:{{Name:{name} ClientURLs:[{client_urls}]}}}}"
                )
            })
            .collect();
        write!(f, "{{ClusterID:{:x} Members:[{}] RemovedMemberIDs:[]}}", self.id, members.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_three_part_versions_are_parsed() {
        assert_eq!(parse_version("3.6.0"), Some((3, 6, 0)));
        for other in ["not_decided", "3.6", "3.6.0.1", ""] {
            assert_eq!(parse_version(other), None, "{other}");
        }
    }
}
