//! What members that run already say of their cluster, to one that starts: etcd's `etcdserver/cluster_util.go`.

use std::fmt;
use std::time::Duration;

use engine::types::Member;
use net::http::peer::SERVER;
use serde::Deserialize;

use super::fetch::{Connect, Page};
use crate::telemetry::logging::Logger;
use crate::version;
use net::gocompat::url::Url;

/// A cluster as one of its members describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remote {
    /// Its id.
    pub id: u64,
    /// Who belongs to it, in ascending order of id.
    pub members: Vec<Member>,
    /// Who said so.
    pub told_by: Url,
    /// Whether that is a server of our kind. An etcd answers alike.
    pub is_ours: bool,
}

/// A member as etcd writes it.
#[derive(Deserialize)]
struct Row {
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

impl From<Row> for Member {
    fn from(row: Row) -> Member {
        let Row { id, peer_urls, is_learner, name, client_urls } = row;
        Member { id, name, peer_urls, client_urls, is_learner }
    }
}

#[derive(Deserialize)]
struct Versions {
    etcdcluster: String,
}

/// How members are asked.
#[derive(Clone, Copy)]
pub struct Asking<'a> {
    /// How to reach them.
    pub connect: Connect<'a>,
    /// How long one may take.
    pub timeout: Duration,
    /// Who hears of those that do not answer.
    pub log: Option<&'a Logger>,
}

impl Asking<'_> {
    /// The cluster, as the first of `urls` says that says anything.
    pub fn cluster(&self, urls: &[Url]) -> Result<Remote, String> {
        let remote = urls.iter().find_map(|url| match self.members(url) {
            Ok(remote) => Some(remote),
            Err(error) => {
                let address = format!("{url}/members");
                self.warn("failed to get cluster response", &address, None, &error);
                None
            }
        });
        match remote {
            Some(remote) if remote.members.is_empty() => {
                Err("failed to get raft cluster member(s) from the given URLs".to_owned())
            }
            Some(remote) => Ok(remote),
            None => Err("could not retrieve cluster information from the given URLs".to_owned()),
        }
    }

    fn members(&self, url: &Url) -> Result<Remote, String> {
        let page =
            Page::get(self.connect, url, "/members", self.timeout).map_err(|error| error.to_string())?;
        let rows: Vec<Row> = serde_json::from_slice(&page.body).map_err(|error| error.to_string())?;
        let id = page.header("x-etcd-cluster-id").unwrap_or_default();
        let id = u64::from_str_radix(id, 16).map_err(|error| format!("cluster id {id:?}: {error}"))?;
        let mut members: Vec<Member> = rows.into_iter().map(Member::from).collect();
        members.sort_by_key(|member| member.id);
        let is_ours = page.header("server").is_some_and(|server| server.starts_with(SERVER));
        Ok(Remote { id, members, told_by: url.clone(), is_ours })
    }

    /// Whether a member of this version may join: somebody runs a cluster version it knows, and nobody another.
    pub fn is_compatible(&self, others: &[Member]) -> bool {
        let mut is_known = false;
        for member in others {
            let Some(text) = self.cluster_version(member) else { continue };
            let newest = parse(version::CLUSTER).expect("a version of our own");
            match parse(&text) {
                Some(version) if version < OLDEST || version > newest => {
                    let id = format!("{:x}", member.id);
                    if let Some(log) = self.log {
                        let msg = "cluster version of remote member is not compatible";
                        log.warn(msg, &[("remote-member-id", &id), ("remote-member-cluster-version", &text)]);
                    }
                    return false;
                }
                Some(_) => is_known = true,
                // Not decided yet.
                None => {}
            }
        }
        is_known
    }

    fn cluster_version(&self, member: &Member) -> Option<String> {
        member.peer_urls.iter().find_map(|url| {
            let versions = Url::parse(url).and_then(|url| {
                let page = Page::get(self.connect, &url, "/version", self.timeout);
                let page = page.map_err(|error| error.to_string())?;
                serde_json::from_slice::<Versions>(&page.body).map_err(|error| error.to_string())
            });
            match versions {
                Ok(versions) => Some(versions.etcdcluster),
                Err(error) => {
                    let address = format!("{url}/version");
                    self.warn("failed to reach the peer URL", &address, Some(member.id), &error);
                    None
                }
            }
        })
    }

    fn warn(&self, msg: &str, address: &str, member: Option<u64>, error: &str) {
        let Some(log) = self.log else { return };
        match member.map(|id| format!("{id:x}")) {
            Some(id) => log.warn(msg, &[("address", &address), ("remote-member-id", &id), ("error", &error)]),
            None => log.warn(msg, &[("address", &address), ("error", &error)]),
        }
    }
}

/// The least cluster version that etcd 3.6 works with.
const OLDEST: (u64, u64, u64) = (3, 0, 0);

fn parse(version: &str) -> Option<(u64, u64, u64)> {
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    let version = (numbers.next()??, numbers.next()??, numbers.next()??);
    numbers.next().is_none().then_some(version)
}

/// As Go prints the cluster in etcd's error.
impl fmt::Display for Remote {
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
    fn versions_are_read() {
        assert_eq!(parse("3.6.0"), Some((3, 6, 0)));
        for other in ["not_decided", "3.6", "3.6.0.1", ""] {
            assert_eq!(parse(other), None, "{other}");
        }
    }
}
