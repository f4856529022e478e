//! Checks that a peer's IP address matches the subject alternative names (SANs) in its certificate. This
//! corresponds to etcd's `checkCertSAN` (`listener_tls.go`).
//!
//! The address matches if the certificate lists it, if one of the certificate's DNS names resolves to it, or
//! if a reverse lookup of the address returns one of those names. A wildcard name can match only through the
//! reverse lookup. A certificate without any SANs matches every address.
//!
//! etcd does the reverse lookup first. Kontiki does it last, because many networks have no reverse records
//! and their name servers are slow to say so. A match is cached even if the peer has given up waiting for the
//! lookup, so that its next attempt succeeds.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use domain::resolv::StubResolver;
use domain::resolv::lookup::lookup_addr;
use net::tls::names::CertNames;

use super::error::SanError;

/// How long a match is cached. It must expire, because a name may move to another address.
const CACHE_TTL: Duration = Duration::from_secs(3600);

/// The capacity of the cache, which is larger than any cluster. When it is full, an entry is evicted.
const CACHE_ENTRIES_MAX: usize = 64;

/// A forward DNS lookup, from a name to its addresses.
type ForwardLookup<'a> = &'a dyn Fn(&str) -> io::Result<Vec<IpAddr>>;

/// A reverse DNS lookup, from an address to its names.
type ReverseLookup<'a> = &'a dyn Fn(IpAddr) -> io::Result<Vec<String>>;

/// Checks `peer` against the certificate without using DNS. Returns `None` if the result depends on DNS
/// lookups.
pub(super) fn check_without_dns(names: &CertNames, peer: IpAddr) -> Option<Result<(), SanError>> {
    let (peer, CertNames { dns, addresses, .. }) = (peer.to_canonical(), names);
    if addresses.contains(&peer) || addresses.is_empty() && dns.is_empty() {
        return Some(Ok(()));
    }
    dns.is_empty().then(|| {
        let addresses: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
        Err(SanError::AddressMismatch { valid_for: addresses.join(", "), peer })
    })
}

/// A cache of successful DNS checks. It maps a peer's address and the DNS names in its certificate to the
/// time of the check.
#[derive(Default)]
pub(super) struct SanCache(Mutex<BTreeMap<(IpAddr, Vec<String>), Instant>>);

impl SanCache {
    /// Returns true if `peer` was recently found to match one of the names in `dns`.
    pub fn contains(&self, dns: &[String], peer: IpAddr) -> bool {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let found = known.get(&(peer.to_canonical(), dns.to_vec()));
        found.is_some_and(|since| since.elapsed() < CACHE_TTL)
    }

    /// Checks `peer` against the names in `dns`, and caches a match. Blocks for as long as the DNS lookups
    /// take.
    pub fn look_up(&self, dns: &[String], peer: IpAddr) -> Result<(), SanError> {
        // An earlier job in the queue may have checked the same peer.
        if self.contains(dns, peer) {
            return Ok(());
        }
        // The system resolver returns only one name, possibly from `/etc/hosts`. A direct PTR query returns
        // all the names that the name servers know.
        let system_lookup = |peer| Ok(vec![dns_lookup::lookup_addr(&peer)?]);
        let addresses_of = |name: &str| Ok((name, 0).to_socket_addrs()?.map(|found| found.ip()).collect());
        self.look_up_with(dns, peer.to_canonical(), &addresses_of, &[&system_lookup, &ptr_lookup])
    }

    fn look_up_with(
        &self,
        dns: &[String],
        peer: IpAddr,
        addresses_of: ForwardLookup<'_>,
        names_of: &[ReverseLookup<'_>],
    ) -> Result<(), SanError> {
        match_by_dns(dns, peer, addresses_of, names_of)?;
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= CACHE_ENTRIES_MAX {
            known.pop_first();
        }
        known.insert((peer, dns.to_vec()), Instant::now());
        Ok(())
    }
}

/// Matches `peer` to a name in `dns` by forward lookups, and then by each reverse lookup in turn.
fn match_by_dns(
    dns: &[String],
    peer: IpAddr,
    addresses_of: ForwardLookup<'_>,
    names_of: &[ReverseLookup<'_>],
) -> Result<(), SanError> {
    let mut lookup_error = None;
    for name in dns.iter().filter(|name| !name.starts_with("*.")) {
        match addresses_of(name) {
            Ok(found) if found.iter().any(|found| found.to_canonical() == peer) => return Ok(()),
            Ok(_) => {}
            Err(error) => lookup_error = Some(format!("lookup {name}: {error}")),
        }
    }
    for names_of in names_of {
        match names_of(peer) {
            Ok(names) if names.iter().any(|name| matches_any(dns, name)) => return Ok(()),
            Ok(_) => {}
            Err(error) => lookup_error = lookup_error.or_else(|| Some(error.to_string())),
        }
    }
    let detail = lookup_error.map_or_else(String::new, |lookup_error| format!(" ({lookup_error})"));
    let dns: Vec<String> = dns.iter().map(|name| format!("{name:?}")).collect();
    Err(SanError::NameMismatch { peer, names: dns.join(" "), detail })
}

fn matches_any(dns: &[String], name: &str) -> bool {
    let name = name.trim_end_matches('.');
    dns.iter().any(|known| match known.strip_prefix('*') {
        Some(domain) if domain.starts_with('.') => name.ends_with(domain),
        _ => known == name,
    })
}

/// Returns the names in all PTR records of `peer`.
fn ptr_lookup(peer: IpAddr) -> io::Result<Vec<String>> {
    let found = StubResolver::run(move |resolver| async move { lookup_addr(&resolver, peer).await })?;
    Ok(found.iter().map(|name| name.to_string()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| text.to_string()).collect()
    }

    fn addresses_of(name: &str) -> io::Result<Vec<IpAddr>> {
        match name {
            "a" => Ok(vec![PEER]),
            "c" => Ok(vec!["10.0.0.2".parse().unwrap()]),
            _ => Err(io::Error::other("no such host")),
        }
    }

    #[test]
    fn peer_address_must_match_a_subject_alternative_name() {
        let check = |dns: &[&str], addresses: &[&str], expected: Result<(), &str>| {
            let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
            let names = CertNames { common_name: String::new(), dns: texts(dns), addresses };
            let names_of = |_| Ok(texts(&["x.other.", "b.cluster."]));
            let checked = check_without_dns(&names, PEER).unwrap_or_else(|| {
                match_by_dns(&names.dns, PEER, &addresses_of, &[&|_| Ok(vec![]), &names_of])
            });
            assert_eq!(
                checked.map_err(|error| error.to_string()),
                expected.map_err(str::to_owned),
                "{names:?}"
            );
        };
        check(&[], &[], Ok(()));
        check(&[], &["10.0.0.9", "10.0.0.1"], Ok(()));
        check(&[], &["10.0.0.9"], Err("x509: certificate is valid for 10.0.0.9, not 10.0.0.1"));
        check(&["c", "a"], &["10.0.0.9"], Ok(()));
        check(&["*.cluster"], &[], Ok(()));
        check(&["b.cluster"], &[], Ok(()));
        check(&["c"], &[], Err("tls: \"10.0.0.1\" does not match any of DNSNames [\"c\"]"));
        let error =
            "tls: \"10.0.0.1\" does not match any of DNSNames [\"*.unknown\" \"d\"] (lookup d: no such host)";
        check(&["*.unknown", "d"], &[], Err(error));
    }

    /// This is a regression test. Peers used to time out while name servers took seconds to report that an
    /// address has no name.
    #[test]
    fn forward_match_skips_the_reverse_lookup_and_is_cached() {
        let (san_cache, dns) = (SanCache::default(), texts(&["d", "a"]));
        let never: ReverseLookup<'_> =
            &|_| panic!("the forward lookup matched, so no reverse lookup is needed");
        san_cache.look_up_with(&dns, PEER, &addresses_of, &[never]).unwrap();
        assert!(san_cache.contains(&dns, PEER));
        assert!(!san_cache.contains(&texts(&["a"]), PEER));
        assert!(!san_cache.contains(&dns, "10.0.0.2".parse().unwrap()));
    }
}
