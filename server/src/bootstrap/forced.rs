//! Asks the members that `--force-new-cluster` would remove whether they still form a working cluster.
//!
//! The flag is easily left in a member's settings, and would then remove a healthy majority at the next restart.
//! A peer's own opinion of the leader is not enough, because it may name the member that has just stopped, or a
//! leader that has just lost its quorum. Each peer is therefore asked for a linearizable read.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{io, iter, slice, thread};

use engine::types::{Member, MemberId};
use net::gocompat::url::Url;

use super::addresses::{Resolve, resolve_with_system, same_addresses};
use super::error::PeerRequestError;
use super::remote::{PeerClient, RemoteCluster, http_get};
use crate::config::Config;
use crate::telemetry::logging::Logger;
use crate::tls::TlsConfigs;

/// How long the peers have to confirm a leader. They may be starting too, or be in an election.
const TIMEOUT: Duration = Duration::from_secs(5);

/// How long the peers have if all of them refuse every connection. A peer that starts together with this member listens
/// by then. Recovery scripts stop a forced member after a few seconds, so it must not wait longer than necessary.
const REFUSED_TIMEOUT: Duration = Duration::from_millis(2500);

/// The delay before a peer that has confirmed no leader is asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The result of asking one peer.
#[derive(Debug)]
enum Finding {
    /// The peer at this URL is part of a working cluster with this member.
    Working(Url),
    /// The peer has refused every connection for [`REFUSED_TIMEOUT`]. It is still asked, because it may yet start and
    /// form a quorum with a peer that runs.
    Absent,
}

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
        let (sender, receiver) = mpsc::channel();
        let started_at = Instant::now();
        let urls: Vec<Url> = peers.iter().flat_map(|url| Url::parse(url)).collect();
        let url_count = urls.len();
        for url in urls {
            log.info(
                "asking a member before --force-new-cluster removes it",
                &[("address", &url.to_string())],
            );
            let (local, tls, sender) = (self.clone(), tls.cloned(), sender.clone());
            let resolve = |host: &str| resolve_with_system(host, Instant::now());
            // A thread that outlasts this call is left to end by itself.
            thread::Builder::new().name("ask-peer".to_owned()).spawn(move || {
                let remote =
                    wait_for_leader(&url, tls.as_ref(), started_at, || _ = sender.send(Finding::Absent));
                if remote.is_some_and(|remote| local.is_listed_by(&remote, &resolve)) {
                    _ = sender.send(Finding::Working(url));
                }
            })?;
        }
        drop(sender);
        let next_finding = || receiver.recv_timeout(TIMEOUT.saturating_sub(started_at.elapsed())).ok();
        Ok(first_working(iter::from_fn(next_finding), url_count))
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

/// Returns the first working peer in `findings`. It stops waiting for one when all `url_count` peers are absent.
fn first_working(mut findings: impl Iterator<Item = Finding>, url_count: usize) -> Option<Url> {
    let mut absent_count = 0;
    while absent_count < url_count {
        match findings.next()? {
            Finding::Working(url) => return Some(url),
            Finding::Absent => absent_count += 1,
        }
    }
    None
}

/// Returns the cluster of the peer at `url` as soon as it has a leader, or `None` if it has none within [`TIMEOUT`].
/// Calls `on_absent` once if the peer turns out to be [absent](Finding::Absent).
fn wait_for_leader(
    url: &Url,
    tls: Option<&TlsConfigs>,
    started_at: Instant,
    on_absent: impl Fn(),
) -> Option<RemoteCluster> {
    let may_report_absence = Cell::new(true);
    let http_get = |url: &Url, path: &str, timeout| {
        let response = http_get(url, path, timeout, tls);
        if !response.as_ref().is_err_and(is_refusal) {
            may_report_absence.set(false);
        }
        response
    };
    loop {
        let timeout = TIMEOUT.checked_sub(started_at.elapsed())?;
        let client = PeerClient { http_get: &http_get, timeout, log: None };
        if let Some(remote) = client.cluster_with_leader(url) {
            return Some(remote);
        }
        if may_report_absence.get() && started_at.elapsed() >= REFUSED_TIMEOUT {
            may_report_absence.set(false);
            on_absent();
        }
        thread::sleep(RETRY_INTERVAL);
    }
}

/// Returns whether `error` proves that nothing listens at a peer's address. A Unix socket may then have no file.
fn is_refusal(error: &PeerRequestError) -> bool {
    let PeerRequestError::Request(client::Error::Connect(error)) = error else { return false };
    // The error of a failed lookup does not come from a system call.
    error.raw_os_error().is_some()
        && matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound)
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, TcpListener};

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

    #[test]
    fn wait_ends_early_only_if_all_peers_are_absent() {
        let url = Url::parse("http://10.0.0.1:2380").unwrap();
        let findings = || [Finding::Absent, Finding::Absent, Finding::Working(url.clone())].into_iter();
        assert_eq!(first_working(findings(), 2), None);
        assert_eq!(first_working(findings(), 3), Some(url.clone()));
        assert_eq!(first_working(findings().take(2), 3), None);
    }

    #[test]
    fn only_an_address_without_a_listener_refuses() {
        let refuses = |url: &str, timeout| {
            is_refusal(&http_get(&Url::parse(url).unwrap(), "/", timeout, None).err().unwrap())
        };
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(!refuses(&format!("http://{}", silent.local_addr().unwrap()), RETRY_INTERVAL));
        assert!(refuses("http://127.0.0.1:0", TIMEOUT));
        assert!(refuses("unix://missing:0", TIMEOUT));
    }
}
