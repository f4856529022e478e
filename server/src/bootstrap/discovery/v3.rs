//! v3 discovery (`--discovery-token` and `--discovery-endpoints`): the members of a new cluster find each
//! other through an existing etcd cluster, like etcd's `etcdserver/api/v3discovery`.
//!
//! The operator first stores the size of the new cluster. Each member then registers its name and peer URLs,
//! and waits until that many members have registered. A member that registers too late fails with
//! `cluster is full`.
//!
//! ```text
//! /_etcd/registry/TOKEN/_config/size          3
//! /_etcd/registry/TOKEN/members/MEMBER-ID     name=url,name=url
//! ```
//! etcd waits for the other members with a watch. Kontiki polls, which has fewer failure modes.

use std::time::Duration;

use client::{Client, block_on};
use engine::types::MemberId;
use net::pb::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use net::tls::protocol::{Protocol, TlsOptions};

use crate::bootstrap::error::DiscoveryError;
use crate::bootstrap::initial::InitialCluster;
use crate::config::V3Discovery;
use crate::telemetry::logging::Logger;
use crate::tls::{TlsError, TlsFiles};

/// The interval between two reads of the member list.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The delay after a failed request is 2, 4, 8, ... seconds, up to 2 to the power of this value, as in etcd.
const BACKOFF_EXPONENT_MAX: u32 = 8;

/// A registration: its key, and a value of the form `name=url,name=url`.
type Registration = (String, String);

/// Registers the member `id` with the name and URLs in `local`, and blocks until the cluster is complete.
/// Returns the members in the syntax of `--initial-cluster`.
///
/// Failed requests are retried indefinitely. An error is returned if the TLS files are unusable, the size key
/// is missing or invalid, the cluster is full, or a registered URL is invalid.
pub(crate) fn join(
    discovery: &V3Discovery,
    id: MemberId,
    local: &InitialCluster,
    log: &Logger,
) -> Result<String, DiscoveryError> {
    // The flags for TLS versions and cipher suites apply only to this member's own ports.
    let (protocol, _) =
        Protocol::new(&TlsOptions::default()).map_err(|error| TlsError::Config(error.to_string()))?;
    let (_, tls_configs) = TlsFiles::open(&discovery.tls_info, &protocol, log)?;
    let client = Client {
        tls: Some(tls_configs.client),
        credentials: discovery.credentials.clone(),
        request_timeout: discovery.timeout,
        ..Client::new(discovery.endpoints.clone())
    };
    let key = format!("{}/{id:x}", members_key(discovery));
    read_status(&client, discovery, &key, log)?;
    let request =
        PutRequest { key: key.clone().into(), value: local.to_string().into(), ..PutRequest::default() };
    retry("register member itself", log, || block_on(client.put(&request)));
    loop {
        let (size, registered) = read_status(&client, discovery, &key, log)?;
        if registered.len() >= size {
            let members: Vec<String> = registered.into_iter().take(size).map(|(_, urls)| urls).collect();
            let cluster = members.join(",");
            let parsed = InitialCluster::parse(&cluster);
            return parsed.map(|_| cluster).map_err(|_| DiscoveryError::InvalidPeerUrl);
        }
        log.info(
            "waiting for peers from discovery service",
            &[("clusterSize", &size), ("found-peers", &registered.len())],
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn members_key(discovery: &V3Discovery) -> String {
    format!("/_etcd/registry/{}/members", discovery.token)
}

/// Returns the expected cluster size and the registrations. Fails if the cluster is complete without the
/// member whose key is `key`.
fn read_status(
    client: &Client,
    discovery: &V3Discovery,
    key: &str,
    log: &Logger,
) -> Result<(usize, Vec<Registration>), DiscoveryError> {
    const STEP: &str = "cluster status check";
    let size_key = format!("/_etcd/registry/{}/_config/size", discovery.token);
    let size = RangeRequest { key: size_key.into(), ..RangeRequest::default() };
    let size = parse_size(&retry(STEP, log, || block_on(client.range(&size))))?;
    let prefix = members_key(discovery);
    // The prefix ends in `s`, so replacing that with `t` gives the end of its key range.
    let end = format!("{}t", prefix.trim_end_matches('s'));
    let members = RangeRequest { key: prefix.into(), range_end: end.into(), ..RangeRequest::default() };
    let registered = registrations(retry(STEP, log, || block_on(client.range(&members))));
    if registered.iter().take(size).any(|(other, _)| other == key) || registered.len() < size {
        Ok((size, registered))
    } else {
        Err(DiscoveryError::ClusterFull)
    }
}

fn parse_size(response: &RangeResponse) -> Result<usize, DiscoveryError> {
    let pair = response.kvs.first().ok_or(DiscoveryError::SizeNotFound)?;
    let size = std::str::from_utf8(&pair.value).ok().and_then(|size| size.parse().ok());
    size.filter(|size| *size > 0).ok_or(DiscoveryError::InvalidSize)
}

/// Returns the well-formed registrations in the order in which they were created.
fn registrations(mut response: RangeResponse) -> Vec<Registration> {
    response.kvs.sort_by_key(|pair| pair.create_revision);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    let all = response.kvs.iter().map(|pair| (text(&pair.key), text(&pair.value)));
    all.filter(|(_, urls)| urls.contains('=')).collect()
}

/// Repeats `request` with exponential backoff until it succeeds.
fn retry<T>(step: &str, log: &Logger, request: impl Fn() -> Result<T, client::Error>) -> T {
    let mut exponent = 0;
    loop {
        let error = match request() {
            Ok(response) => return response,
            Err(error) => error.to_string(),
        };
        exponent = (exponent + 1).min(BACKOFF_EXPONENT_MAX);
        let backoff = Duration::from_secs(1 << exponent);
        log.warn(
            "retry connecting to discovery service",
            &[("reason", &step), ("backoff", &backoff), ("error", &error)],
        );
        std::thread::sleep(backoff);
    }
}

#[cfg(test)]
mod tests {
    use net::pb::mvccpb::KeyValue;

    use super::*;

    fn response(pairs: &[(&str, &str, i64)]) -> RangeResponse {
        let pair = |&(key, value, create_revision): &(&str, &str, i64)| KeyValue {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            create_revision,
            ..KeyValue::default()
        };
        RangeResponse { kvs: pairs.iter().map(pair).collect(), ..RangeResponse::default() }
    }

    #[test]
    fn cluster_size_must_be_a_positive_integer() {
        let parse =
            |pairs: &[(&str, &str, i64)]| parse_size(&response(pairs)).map_err(|error| error.to_string());
        assert_eq!(parse(&[("size", "3", 1)]), Ok(3));
        assert_eq!(parse(&[]), Err("discovery: size key not found".into()));
        for bad in ["0", "-1", "three", ""] {
            assert_eq!(parse(&[("size", bad, 1)]), Err("discovery: size key is bad".into()), "{bad}");
        }
    }

    #[test]
    fn registrations_are_ordered_by_creation() {
        let registered = registrations(response(&[
            ("m/1", "a=http://a:1", 9),
            ("m/2", " b=http://b:1 ", 7),
            ("m/3", "?", 8),
        ]));
        assert_eq!(
            registered,
            [("m/2".into(), "b=http://b:1".into()), ("m/1".into(), "a=http://a:1".into())]
        );
    }
}
