//! `--discovery-srv`: the members of a new cluster, as DNS SRV records name them (etcd's `client/pkg/srv`).
//!
//! Members behind TLS are those of `_etcd-server-ssl._tcp.DOMAIN`, the others those of `_etcd-server._tcp.DOMAIN`; both
//! may be there. The records have no names: this member knows itself by its address, the others are numbered.

use std::net::SocketAddr;

use domain::base::iana::Rtype;
use domain::base::name::{Name, ParsedName};
use domain::rdata::Srv;
use domain::resolv::StubResolver;

use crate::bootstrap::addresses::{Resolve, address_of};
use crate::config::SrvDiscovery;
use crate::telemetry::logging::Logger;
use net::gocompat::url::Url;

/// Host and port of a record.
pub type Target = (String, u16);

/// Looks SRV records up: `_etcd-server._tcp.example.com` to its targets, or why there are none.
pub type LookUp<'a> = &'a dyn Fn(&str) -> Result<Vec<Target>, String>;

/// What there is of a service, and how its members are reached.
const SERVICES: [(&str, &str); 2] = [("https", "etcd-server-ssl"), ("http", "etcd-server")];

/// Where this member is, and whom it asks.
pub struct Search<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its peer URLs.
    pub advertised: &'a [Url],
    /// Looks records up.
    pub look_up: LookUp<'a>,
    /// Looks their hosts up.
    pub resolve: Resolve<'a>,
    /// Hears what was found.
    pub log: &'a Logger,
}

impl Search<'_> {
    /// The cluster in the form of `--initial-cluster`.
    pub fn run(&self, discovery: &SrvDiscovery) -> Result<String, String> {
        let mut own = Vec::new();
        for url in self.advertised {
            own.push((address_of(url.host(), url.port(), self.resolve)?, url));
        }
        let (mut pairs, mut errors) = (Vec::new(), Vec::new());
        for (scheme, service) in SERVICES {
            let suffix = discovery.service.as_ref().map_or(String::new(), |suffix| format!("-{suffix}"));
            let service = format!("{service}{suffix}");
            let found = pairs.len();
            let error = self.add(&mut pairs, scheme, &format!("_{service}._tcp.{}", discovery.domain), &own);
            let error = error.filter(|_| pairs.len() == found);
            self.log.info(
                &format!("get cluster for {service} SRV"),
                &[
                    ("discovery-srv", &discovery.domain),
                    ("found-cluster", &pairs[found..].join(",")),
                    ("error", &error.clone().unwrap_or_default()),
                ],
            );
            errors.extend(error.map(|why| format!("error querying DNS SRV records for _{service} {why}")));
        }
        if pairs.is_empty() { Err(errors.join("\n")) } else { Ok(pairs.join(",")) }
    }

    /// Adds the members of one name; says what went wrong last.
    fn add(
        &self,
        pairs: &mut Vec<String>,
        scheme: &str,
        records: &str,
        own: &[(SocketAddr, &Url)],
    ) -> Option<String> {
        let targets = match (self.look_up)(records) {
            Ok(targets) => targets,
            Err(error) => return Some(error),
        };
        let mut last = None;
        for (host, port) in targets {
            let host = host.trim_end_matches('.');
            let address = match address_of(host, &port.to_string(), self.resolve) {
                Ok(address) => address,
                Err(error) => {
                    last = Some(error);
                    continue;
                }
            };
            let url = format!("{scheme}://{host}:{port}");
            match own.iter().find(|(own, _)| *own == address) {
                Some((_, own)) if !own.as_str().starts_with(&format!("{scheme}:")) => {
                    last = Some(format!(
                        "bootstrap at {url} from DNS for {records} has scheme mismatch with expected peer {own}"
                    ));
                }
                Some(_) => pairs.push(format!("{}={url}", self.name)),
                None => pairs.push(format!("{}={url}", pairs.len())),
            }
        }
        last
    }
}

/// A [`LookUp`] that asks the name servers of the system. Blocks for as long as they take.
pub fn look_up_by_system(records: &str) -> Result<Vec<Target>, String> {
    let told = |error: &dyn std::fmt::Display| format!("lookup {records}: {error}");
    let name: Name<Vec<u8>> = records.parse().map_err(|error| told(&error))?;
    let answer = StubResolver::run(|resolver| async move { resolver.query((name, Rtype::SRV)).await });
    let answer = answer.map_err(|error| told(&error))?;
    let found = answer.answer().map_err(|error| told(&error))?;
    let mut targets: Vec<(u16, Target)> = found
        .limit_to::<Srv<ParsedName<_>>>()
        .filter_map(Result::ok)
        .map(|record| (record.data().priority(), (record.data().target().to_string(), record.data().port())))
        .collect();
    targets.sort();
    match targets.is_empty() {
        true => Err(told(&"no such host")),
        false => Ok(targets.into_iter().map(|(_, target)| target).collect()),
    }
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
            _ => Err(format!("lookup {records}: no such host")),
        };
        let resolve = |host: &str| match host {
            "a.example.com" => Ok(vec![IpAddr::from([10, 0, 0, 1])]),
            "b.example.com" => Ok(vec![IpAddr::from([10, 0, 0, 2])]),
            _ => Err(format!("lookup {host}: no such host")),
        };
        let log = Logger::open(&Options { outputs: Vec::new(), ..Options::default() }).unwrap();
        let advertised = [Url::parse(advertised).unwrap()];
        let search =
            Search { name: "b", advertised: &advertised, look_up: &look_up, resolve: &resolve, log: &log };
        search.run(&SrvDiscovery { domain: "example.com".into(), service: service.map(str::to_owned) })
    }

    #[test]
    fn records_are_members_and_one_is_this() {
        let found = "0=http://a.example.com:2380,b=http://b.example.com:2380";
        assert_eq!(search("http://10.0.0.2:2380", None), Ok(found.into()));
        assert_eq!(
            search("https://b.example.com:2380", Some("eu")),
            Ok("b=https://b.example.com:2380".into())
        );
        let error = search("http://10.0.0.2:2380", Some("eu")).unwrap_err();
        assert!(error.contains("has scheme mismatch with expected peer http://10.0.0.2:2380"), "{error}");
        let error = search("http://10.0.0.2:2380", Some("us")).unwrap_err();
        assert!(error.starts_with("error querying DNS SRV records for _etcd-server-ssl-us lookup _etcd-server-ssl-us._tcp.example.com: no such host\n"), "{error}");
    }
}
