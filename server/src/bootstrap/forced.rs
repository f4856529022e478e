//! Asks the members that `--force-new-cluster` would remove whether they still form a working cluster.
//!
//! The flag is easily left in a member's settings, and would then remove a healthy majority at the next restart.
//! A peer's own opinion of the leader is not enough, because it may name the member that has just stopped, or a
//! leader that has just lost its quorum. Each peer is therefore asked for a linearizable read.

use std::collections::BTreeSet;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{io, slice, thread};

use engine::types::{Member, MemberId};
use net::gocompat::url::Url;

use super::addresses::{Resolve, resolve_with_system, same_addresses};
use super::remote::{PeerClient, RemoteCluster, http_get};
use crate::config::Config;
use crate::telemetry::logging::Logger;
use crate::tls::TlsConfigs;

/// How long the peers have to confirm a leader. They may be starting too, or be in an election.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before a peer that has confirmed no leader is asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A member that is about to force a new cluster.
#[derive(Clone, Debug)]
pub(crate) struct ForcedMember {
    cluster_id: u64,
    member_id: MemberId,
    /// The peer URLs that this process advertises or listens on. A restart does not require the former to be set.
    urls: Vec<Url>,
}

impl ForcedMember {
    /// Describes the member with these IDs, as a process with `config` would run it.
    pub(crate) fn new(config: &Config, cluster_id: u64, member_id: MemberId) -> ForcedMember {
        let urls = [&config.initial_advertise_peer_urls[..], &config.listen_peer_urls[..]].concat();
        ForcedMember { cluster_id, member_id, urls }
    }

    /// Returns one of `peers` whose cluster has a leader and lists a URL of this process, if there is one. The peers
    /// are asked in parallel, and the call blocks for at most [`TIMEOUT`].
    ///
    /// # Errors
    ///
    /// Fails if a thread cannot be started.
    pub(crate) fn find_working_peer(
        &self,
        peers: &BTreeSet<String>,
        tls: Option<&TlsConfigs>,
        log: &Logger,
    ) -> io::Result<Option<Url>> {
        let ((sender, receiver), deadline) = (mpsc::channel(), Instant::now() + TIMEOUT);
        for url in peers.iter().flat_map(|url| Url::parse(url)) {
            log.info(
                "asking a member before --force-new-cluster removes it",
                &[("address", &url.to_string())],
            );
            let (local, tls, sender) = (self.clone(), tls.cloned(), sender.clone());
            let resolve = |host: &str| resolve_with_system(host, Instant::now());
            // A thread that outlasts the deadline is left to end by itself.
            thread::Builder::new().name("ask-peer".to_owned()).spawn(move || {
                let remote = wait_for_leader(&url, tls.as_ref(), deadline);
                if remote.is_some_and(|remote| local.is_listed_by(&remote, &resolve)) {
                    _ = sender.send(url);
                }
            })?;
        }
        drop(sender);
        Ok(receiver.recv_timeout(TIMEOUT).ok())
    }

    /// Returns whether `remote` is this member's cluster, and expects a member at a URL of this process.
    fn is_listed_by(&self, remote: &RemoteCluster, resolve: Resolve<'_>) -> bool {
        let has_local_url = |member: &Member| {
            // Only this member's names are looked up, because a lost member's would take long.
            let is_alias = |listed: &Url, own| {
                member.id == self.member_id
                    && same_addresses(slice::from_ref(listed), slice::from_ref(own), resolve).is_ok()
            };
            let mut listed = member.peer_urls.iter().flat_map(|url| Url::parse(url));
            listed.any(|url| self.urls.contains(&url) || self.urls.iter().any(|own| is_alias(&url, own)))
        };
        remote.id == self.cluster_id && remote.members.iter().any(has_local_url)
    }
}

/// Returns the cluster of the peer at `url` as soon as it has a leader, or `None` if it has none before `deadline`.
fn wait_for_leader(url: &Url, tls: Option<&TlsConfigs>, deadline: Instant) -> Option<RemoteCluster> {
    let http_get = |url: &Url, path: &str, timeout| http_get(url, path, timeout, tls);
    loop {
        let timeout = deadline.checked_duration_since(Instant::now())?;
        match (PeerClient { http_get: &http_get, timeout, log: None }).cluster_with_leader(url) {
            Some(remote) => return Some(remote),
            None => thread::sleep(RETRY_INTERVAL),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    #[test]
    fn member_is_listed_only_by_its_own_cluster_and_at_its_own_address() {
        let own = Url::parse("http://10.0.0.1:2380").unwrap();
        let local = ForcedMember { cluster_id: 7, member_id: MemberId(1), urls: vec![own.clone()] };
        let resolve =
            |host: &str| Ok(vec![IpAddr::from([10, 0, 0, if host == "a.example" { 1 } else { 2 }])]);
        for (cluster_id, member_id, url, is_listed) in [
            (7, 1, "http://10.0.0.1:2380", true),
            (7, 1, "http://a.example:2380", true),
            // The member has been removed and added again.
            (7, 4, "http://10.0.0.1:2380", true),
            // The process runs on a copy of the member's directory.
            (7, 1, "http://10.0.0.1:2390", false),
            (7, 1, "http://b.example:2380", false),
            // The member has been removed.
            (7, 2, "http://10.0.0.2:2380", false),
            (8, 1, "http://10.0.0.1:2380", false),
        ] {
            let members =
                vec![Member { id: MemberId(member_id), peer_urls: vec![url.into()], ..Member::default() }];
            let remote =
                RemoteCluster { id: cluster_id, members, reported_by: own.clone(), is_kontiki: true };
            assert_eq!(local.is_listed_by(&remote, &resolve), is_listed, "{remote:?}");
        }
    }
}
