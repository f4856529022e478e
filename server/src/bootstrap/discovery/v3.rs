//! `--discovery-token` and `--discovery-endpoints`: the members of a new cluster meet at an etcd that runs already (etcd's
//! `etcdserver/api/v3discovery`).
//!
//! Somebody wrote how many they will be. Each member writes its name and URLs down, and waits for the others; whoever comes
//! too late is told that the cluster is full.
//!
//! ```text
//! /_etcd/registry/TOKEN/_config/size          3
//! /_etcd/registry/TOKEN/members/MEMBER-ID     name=url,name=url
//! ```
//! etcd watches for the others, and this asks again and again, which is less to go wrong.

use std::time::Duration;

use net::pb::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use net::tls::protocol::{Protocol, Wishes};

use crate::bootstrap::initial::InitialCluster;
use crate::bootstrap::kv::Kv;
use crate::config::Registry;
use crate::telemetry::logging::Logger;
use crate::tls::Files;

/// Between two looks at who is there.
const LOOK_PAUSE: Duration = Duration::from_secs(1);

/// After failures the pauses are 2, 4, ... seconds, with so many doublings at most, as in etcd.
const DOUBLINGS_MAX: u32 = 8;

/// Whoever registered: its key, and `name=url,name=url`. The first come are the members.
type Registered = (String, String);

/// Registers member `id`, whose URLs are `own`, and waits until all are there. Gives them in the form of
/// `--initial-cluster`.
///
/// Blocks for as long as the others take. Errors are etcd's sentences.
pub fn join(registry: &Registry, id: u64, own: &InitialCluster, log: &Logger) -> Result<String, String> {
    // Versions and suites that flags name are about this member's own ports.
    let (protocol, _) = Protocol::new(&Wishes::default())?;
    let (_, ends) = Files::open(&registry.security, &protocol, log)?;
    let kv = Kv { registry, tls: ends.client };
    let key = format!("{}/{id:x}", members_key(registry));
    look(&kv, &key, log)?;
    let request =
        PutRequest { key: key.clone().into(), value: own.to_string().into(), ..PutRequest::default() };
    patiently("register member itself", log, || kv.put(&request));
    loop {
        let (size, found) = look(&kv, &key, log)?;
        if found.len() >= size {
            let members: Vec<String> = found.into_iter().take(size).map(|(_, urls)| urls).collect();
            let cluster = members.join(",");
            let parsed = InitialCluster::parse(&cluster);
            return parsed.map(|_| cluster).map_err(|_| "discovery: invalid peer URL".to_owned());
        }
        log.info(
            "waiting for peers from discovery service",
            &[("clusterSize", &size), ("found-peers", &found.len())],
        );
        std::thread::sleep(LOOK_PAUSE);
    }
}

fn members_key(registry: &Registry) -> String {
    format!("/_etcd/registry/{}/members", registry.token)
}

/// How many there shall be, and who is there. Fails if there is no room for the member of `key`.
fn look(kv: &Kv<'_>, key: &str, log: &Logger) -> Result<(usize, Vec<Registered>), String> {
    const STEP: &str = "cluster status check";
    let size_key = format!("/_etcd/registry/{}/_config/size", kv.registry.token);
    let size = RangeRequest { key: size_key.into(), ..RangeRequest::default() };
    let size = size_of(&patiently(STEP, log, || kv.range(&size)))?;
    let prefix = members_key(kv.registry);
    // Behind all keys that begin so.
    let end = format!("{}t", prefix.trim_end_matches('s'));
    let members = RangeRequest { key: prefix.into(), range_end: end.into(), ..RangeRequest::default() };
    let found = registered(patiently(STEP, log, || kv.range(&members)));
    match found.iter().take(size).any(|(other, _)| other == key) || found.len() < size {
        true => Ok((size, found)),
        false => Err("discovery: cluster is full".to_owned()),
    }
}

fn size_of(answer: &RangeResponse) -> Result<usize, String> {
    let pair = answer.kvs.first().ok_or("discovery: size key not found")?;
    let size = std::str::from_utf8(&pair.value).ok().and_then(|size| size.parse().ok());
    size.filter(|size| *size > 0).ok_or_else(|| "discovery: size key is bad".to_owned())
}

/// In the order in which they came.
fn registered(mut answer: RangeResponse) -> Vec<Registered> {
    answer.kvs.sort_by_key(|pair| pair.create_revision);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    let all = answer.kvs.iter().map(|pair| (text(&pair.key), text(&pair.value)));
    all.filter(|(_, urls)| urls.contains('=')).collect()
}

/// Asks until there is an answer.
fn patiently<T>(step: &str, log: &Logger, ask: impl Fn() -> Result<T, String>) -> T {
    let mut tries = 0;
    loop {
        let error = match ask() {
            Ok(answer) => return answer,
            Err(error) => error,
        };
        tries = (tries + 1).min(DOUBLINGS_MAX);
        let pause = Duration::from_secs(1 << tries);
        log.warn(
            "retry connecting to discovery service",
            &[("reason", &step), ("backoff", &pause), ("error", &error)],
        );
        std::thread::sleep(pause);
    }
}

#[cfg(test)]
mod tests {
    use net::pb::mvccpb::KeyValue;

    use super::*;

    fn answer(pairs: &[(&str, &str, i64)]) -> RangeResponse {
        let pair = |&(key, value, create_revision): &(&str, &str, i64)| KeyValue {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            create_revision,
            ..KeyValue::default()
        };
        RangeResponse { kvs: pairs.iter().map(pair).collect(), ..RangeResponse::default() }
    }

    #[test]
    fn sizes_are_numbers_above_nothing() {
        assert_eq!(size_of(&answer(&[("size", "3", 1)])), Ok(3));
        assert_eq!(size_of(&answer(&[])), Err("discovery: size key not found".into()));
        for bad in ["0", "-1", "three", ""] {
            assert_eq!(
                size_of(&answer(&[("size", bad, 1)])),
                Err("discovery: size key is bad".into()),
                "{bad}"
            );
        }
    }

    #[test]
    fn whoever_came_first_is_first() {
        let found =
            registered(answer(&[("m/1", "a=http://a:1", 9), ("m/2", " b=http://b:1 ", 7), ("m/3", "?", 8)]));
        assert_eq!(found, [("m/2".into(), "b=http://b:1".into()), ("m/1".into(), "a=http://a:1".into())]);
    }
}
