//! Asks a running etcd member how far its log has come, to show which directory it uses.
//!
//! The figures are taken from `/metrics`. Unlike the `Status` call, that needs no login, and kubeadm serves it on a port
//! without TLS.

use std::time::Duration;

use client::{Endpoint, TlsConfig};
use engine::types::{Member, MemberId};
use migration::rehearsal::MemberReport;
use net::gocompat::url::Url;

use crate::config::Config;
use crate::lifecycle::startup::load_tls;
use crate::telemetry::logging::{Logger, Options};
use crate::tls;

/// The time that the member has for each step of a request.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The means to reach the etcd member that runs with a configuration.
pub struct EtcdProbe {
    /// The listeners that the flags name for HTTP. They have no default, so whatever answers there is the process that runs
    /// with these flags.
    own_urls: Vec<Url>,
    tls: Option<TlsConfig>,
}

impl EtcdProbe {
    /// Reads the client TLS files of `config`. If that fails, only URLs without TLS are asked.
    pub fn new(config: &Config) -> EtcdProbe {
        // Loading automatic TLS would generate a missing certificate.
        let can_load = config.client_tls.self_signed.as_ref().is_none_or(tls::is_generated);
        let load = || {
            let silent = Logger::open(&Options { outputs: Vec::new(), ..Options::default() }).ok()?;
            let (_, configs) = load_tls(config, &config.client_tls, "read the TLS files", &silent).ok()??;
            Some(configs.client)
        };
        let own_urls = [&config.listen_metrics_urls[..], &config.listen_client_http_urls[..]].concat();
        EtcdProbe { own_urls, tls: can_load.then(load).flatten() }
    }

    /// Returns the first report from the listeners in the flags, or from the client URLs that `member` has registered.
    /// The call blocks.
    pub fn ask(&self, member: &Member) -> Option<MemberReport> {
        let ask_at = |url: &Url| {
            let endpoint = Endpoint::from(url);
            let response =
                client::block_on(client::http_get(&endpoint, self.tls.as_ref(), "/metrics", TIMEOUT));
            parse_report(str::from_utf8(&response.ok()?.body).ok()?, member.id)
        };
        // A registered URL may lead to another member, for example through a load balancer.
        let ask_registered = |url: &String| {
            ask_at(&Url::parse(url).ok()?).filter(|report| matches!(report, MemberReport::Committed(_)))
        };
        self.own_urls.iter().find_map(ask_at).or_else(|| member.client_urls.iter().find_map(ask_registered))
    }
}

/// Reads etcd's `metrics`, which are expected to be those of `member`.
fn parse_report(metrics: &str, member: MemberId) -> Option<MemberReport> {
    let after = |prefix: &str| metrics.lines().find_map(|line| line.strip_prefix(prefix));
    let (id, _) = after("etcd_server_id{server_id=\"")?.split_once('"')?;
    let id = MemberId(u64::from_str_radix(id, 16).ok()?);
    if id != member {
        return Some(MemberReport::OtherMember(id));
    }
    // After a restart, the index is 0 or behind the database until the member has heard from a leader.
    let committed = after("etcd_server_proposals_committed_total ")?.parse::<f64>().ok()? as u64;
    (after("etcd_server_has_leader ")? == "1" && committed > 0).then_some(MemberReport::Committed(committed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_counts_only_from_the_member_itself_while_it_has_a_leader() {
        let report = |id: &str, has_leader: u8, committed: &str| {
            let metrics = format!(
                "# TYPE etcd_server_has_leader gauge\netcd_server_has_leader {has_leader}\n\
                 etcd_server_id{{server_id=\"{id}\"}} 1\netcd_server_proposals_committed_total {committed}\n"
            );
            parse_report(&metrics, MemberId(0xab))
        };
        assert_eq!(report("ab", 1, "1.23456789e+08"), Some(MemberReport::Committed(123_456_789)));
        assert_eq!(report("cd", 1, "5"), Some(MemberReport::OtherMember(MemberId(0xcd))));
        assert_eq!([report("ab", 0, "5"), report("ab", 1, "0"), report("", 1, "5")], [None; 3]);
        assert_eq!(parse_report("404 page not found", MemberId(0xab)), None);
    }
}
