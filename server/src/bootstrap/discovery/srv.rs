//! DNS discovery (`--discovery-srv`): finds the members of a new cluster in SRV records, like etcd's
//! `client/pkg/srv`.
//!
//! Members with peer TLS are listed under `_etcd-server-ssl._tcp.DOMAIN` and the others under
//! `_etcd-server._tcp.DOMAIN`; both sets may exist. SRV records carry no member names. The local member
//! recognizes its own record by address, and gives the other members numbers as placeholder names.

use std::net::SocketAddr;

use net::gocompat::url::Url;

use crate::bootstrap::addresses::{Resolve, address_of};
use crate::bootstrap::error::{LookupError, SrvError};
use crate::config::SrvDiscovery;
use crate::runtime::NameServers;
use crate::telemetry::logging::Logger;

/// The host and port of an SRV record.
pub(crate) type Target = (String, u16);

/// A function that returns the targets of the SRV records for a name such as `_etcd-server._tcp.example.com`.
pub(crate) type SrvLookup<'a> = &'a dyn Fn(&str) -> Result<Vec<Target>, LookupError>;

/// The URL scheme and the SRV service name, with and without TLS.
const SERVICES: [(&str, &str); 2] = [("https", "etcd-server-ssl"), ("http", "etcd-server")];

/// The inputs of a DNS discovery.
pub(crate) struct SrvSearch<'a> {
    /// The name of the local member.
    pub name: &'a str,
    /// The advertised peer URLs of the local member.
    pub advertised: &'a [Url],
    /// The function that looks up SRV records.
    pub look_up: SrvLookup<'a>,
    /// The function that resolves the host names in the records.
    pub resolve: Resolve<'a>,
    /// The logger for the result of each query.
    pub log: &'a Logger,
}

impl SrvSearch<'_> {
    /// Returns the discovered members in the syntax of `--initial-cluster`. Fails if none was found.
    pub(crate) fn run(&self, discovery: &SrvDiscovery) -> Result<String, SrvError> {
        let mut local = Vec::new();
        for url in self.advertised {
            local.push((address_of(url.host(), url.port(), self.resolve)?, url));
        }
        let (mut pairs, mut errors) = (Vec::new(), Vec::new());
        for (scheme, service) in SERVICES {
            let suffix = discovery.service.as_ref().map_or(String::new(), |suffix| format!("-{suffix}"));
            let service = format!("{service}{suffix}");
            let found = pairs.len();
            let error =
                self.add(&mut pairs, scheme, &format!("_{service}._tcp.{}", discovery.domain), &local);
            let error = error.filter(|_| pairs.len() == found).map(|error| error.to_string());
            self.log.info(
                &format!("get cluster for {service} SRV"),
                &[
                    ("discovery-srv", &discovery.domain),
                    ("found-cluster", &pairs[found..].join(",")),
                    ("error", &error.clone().unwrap_or_default()),
                ],
            );
            errors.extend(
                error.map(|reason| format!("error querying DNS SRV records for _{service} {reason}")),
            );
        }
        if pairs.is_empty() { Err(SrvError::NoRecords(errors)) } else { Ok(pairs.join(",")) }
    }

    /// Appends a `name=url` pair to `pairs` for each usable SRV record of the name `records`. Unusable
    /// records are skipped, and the last error is returned.
    fn add(
        &self,
        pairs: &mut Vec<String>,
        scheme: &str,
        records: &str,
        local: &[(SocketAddr, &Url)],
    ) -> Option<SrvError> {
        let targets = match (self.look_up)(records) {
            Ok(targets) => targets,
            Err(error) => return Some(error.into()),
        };
        let mut last_error = None;
        for (host, port) in targets {
            let host = host.trim_end_matches('.');
            let address = match address_of(host, &port.to_string(), self.resolve) {
                Ok(address) => address,
                Err(error) => {
                    last_error = Some(error.into());
                    continue;
                }
            };
            let url = format!("{scheme}://{host}:{port}");
            match local.iter().find(|(local, _)| *local == address) {
                Some((_, local)) if !local.as_str().starts_with(&format!("{scheme}:")) => {
                    last_error = Some(SrvError::SchemeMismatch {
                        url,
                        records: records.to_owned(),
                        expected: local.to_string(),
                    });
                }
                Some(_) => pairs.push(format!("{}={url}", self.name)),
                None => pairs.push(format!("{}={url}", pairs.len())),
            }
        }
        last_error
    }
}

/// Looks up SRV records at the system's name servers, and returns the targets in order of priority. Blocks
/// until the query completes.
pub(crate) fn look_up_with_system(records: &str) -> Result<Vec<Target>, LookupError> {
    NameServers::of_host().look_up_srv(records).map_err(|error| LookupError::new(records, error))
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;
    use crate::telemetry::logging::Options;

    fn search(advertised: &str, service: Option<&str>) -> Result<String, String> {
        let look_up = |records: &str| match records {
            "_etcd-server._tcp.example.com" => Ok(vec![
                ("a.example.com.".into(), 2380),
                ("b.example.com.".into(), 2380),
                ("gone.".into(), 1),
            ]),
            "_etcd-server-ssl-eu._tcp.example.com" => Ok(vec![("b.example.com.".into(), 2380)]),
            _ => Err(LookupError::new(records, "no such host")),
        };
        let resolve = |host: &str| match host {
            "a.example.com" => Ok(vec![IpAddr::from([10, 0, 0, 1])]),
            "b.example.com" => Ok(vec![IpAddr::from([10, 0, 0, 2])]),
            _ => Err(LookupError::new(host, "no such host")),
        };
        let log = Logger::open(&Options { outputs: Vec::new(), ..Options::default() }).unwrap();
        let advertised = [Url::parse(advertised).unwrap()];
        let search =
            SrvSearch { name: "b", advertised: &advertised, look_up: &look_up, resolve: &resolve, log: &log };
        search
            .run(&SrvDiscovery { domain: "example.com".into(), service: service.map(str::to_owned) })
            .map_err(|error| error.to_string())
    }

    #[test]
    fn srv_records_become_members_and_the_local_member_gets_its_name() {
        let found = "0=http://a.example.com:2380,b=http://b.example.com:2380";
        assert_eq!(search("http://10.0.0.2:2380", None), Ok(found.into()));
        assert_eq!(
            search("https://b.example.com:2380", Some("eu")),
            Ok("b=https://b.example.com:2380".into())
        );
        let error = search("http://10.0.0.2:2380", Some("eu")).unwrap_err();
        assert!(error.contains("has scheme mismatch with expected peer http://10.0.0.2:2380"), "{error}");
        let error = search("http://10.0.0.2:2380", Some("us")).unwrap_err();
        let expected = "error querying DNS SRV records for _etcd-server-ssl-us \
                        lookup _etcd-server-ssl-us._tcp.example.com: no such host\n";
        assert!(error.starts_with(expected), "{error}");
    }
}
