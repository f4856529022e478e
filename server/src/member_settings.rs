//! The settings that members tell each other in the peer handshake, for the status page.
//!
//! They are not in the Raft log, so a member knows only those of the peers that it has dialled since it started. Nothing but
//! reports may depend on them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use engine::types::MemberId;
use net::gocompat::url::{Scheme, Url};
use peer::MemberSettings;

use crate::config::Config;

/// The settings of this member and of its peers. All threads share them.
#[derive(Debug)]
pub(crate) struct KnownSettings {
    own: MemberSettings,
    peers: Mutex<BTreeMap<MemberId, MemberSettings>>,
}

impl KnownSettings {
    pub(crate) fn new(config: &Config, quota_bytes: Option<u64>) -> KnownSettings {
        let url = http_url(
            &config.advertise_client_urls,
            &config.listen_client_urls,
            &config.listen_client_http_urls,
        );
        let own = MemberSettings { quota_bytes: quota_bytes.unwrap_or(0), http_url: url.unwrap_or_default() };
        KnownSettings { own, peers: Mutex::default() }
    }

    pub(crate) fn own(&self) -> &MemberSettings {
        &self.own
    }

    pub(crate) fn of_peer(&self, peer: MemberId) -> Option<MemberSettings> {
        self.peers().get(&peer).cloned()
    }

    /// Records what `peer` has said in a handshake. A member of Kontiki 0.3 says nothing.
    pub(crate) fn set_peer(&self, peer: MemberId, settings: Option<MemberSettings>) {
        match settings {
            Some(settings) => self.peers().insert(peer, settings),
            None => self.peers().remove(&peer),
        };
    }

    /// Forgets the members for which `is_peer` does not hold.
    pub(crate) fn retain_peers(&self, is_peer: impl Fn(&MemberId) -> bool) {
        self.peers().retain(|id, _| is_peer(id));
    }

    fn peers(&self) -> MutexGuard<'_, BTreeMap<MemberId, MemberSettings>> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the URL at which those who can reach the `advertised` client URLs find the member's HTTP endpoints.
///
/// etcd has no flag that advertises the `http` listeners. One that shares its address with the `grpc` listeners, or listens
/// on all addresses, gets the advertised host, which is the name in the member's certificate.
fn http_url(advertised: &[Url], grpc: &[Url], http: &[Url]) -> Option<String> {
    let is_tcp = |url: &&Url| matches!(url.scheme(), Scheme::Http | Scheme::Https) && url.port() != "0";
    let public = advertised.iter().filter(is_tcp).min_by_key(|url| url.is_local())?;
    let format = |host: &str, url: &Url| {
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        format!("{}://{host}:{}", url.scheme().name(), url.port())
    };
    if http.is_empty() {
        return Some(format(public.host(), public));
    }
    // From another host, a loopback address would lead to that host's own member.
    let is_reachable = |url: &&Url| public.is_local() || !url.is_local();
    let listener = http.iter().filter(is_tcp).find(is_reachable)?;
    let is_at_public_host = listener.host().parse().is_ok_and(|address: IpAddr| address.is_unspecified())
        || grpc.iter().filter(is_reachable).all(|url| url.host() == listener.host());
    Some(format(if is_at_public_host { public.host() } else { listener.host() }, listener))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_url_leads_to_the_http_port_from_other_hosts() {
        let parse =
            |list: &str| list.split_terminator(',').map(|url| Url::parse(url).unwrap()).collect::<Vec<_>>();
        for (advertised, grpc, http, expected) in [
            ("https://user:secret@a:1", "https://0.0.0.0:1", "", Some("https://a:1")),
            ("http://localhost:1,http://a:1", "http://0.0.0.0:1", "", Some("http://a:1")),
            ("unix://a:1", "unix://a:1", "", None),
            ("https://a:1", "https://0.0.0.0:1", "http://0.0.0.0:2", Some("http://a:2")),
            ("https://[fd00::1]:1", "https://[::]:1", "https://[::]:2", Some("https://[fd00::1]:2")),
            (
                "https://a:1",
                "https://127.0.0.1:1,https://10.0.0.1:1",
                "https://10.0.0.1:2",
                Some("https://a:2"),
            ),
            ("https://a:1", "https://10.0.0.1:1", "https://10.9.9.9:2", Some("https://10.9.9.9:2")),
            ("https://a:1", "https://10.0.0.1:1", "https://127.0.0.1:2", None),
            ("http://127.0.0.1:1", "http://127.0.0.1:1", "http://127.0.0.1:2", Some("http://127.0.0.1:2")),
        ] {
            let found = http_url(&parse(advertised), &parse(grpc), &parse(http));
            assert_eq!(found.as_deref(), expected, "{advertised} {grpc} {http}");
        }
    }
}
