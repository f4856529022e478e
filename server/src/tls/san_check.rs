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
//!
//! Members often share a certificate that lists all of them. Its names are therefore looked up at the same
//! time, so that the name of a lost member does not delay the others.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs};
use std::rc::Rc;
use std::time::{Duration, Instant};

use net::tls::names::CertNames;
use tokio::sync::mpsc;

use super::error::SanError;
use crate::runtime::{BlockingPool, JobKind, NameServers, Runtime};

/// How long a match is cached. It must expire, because a name may move to another address.
const CACHE_TTL: Duration = Duration::from_secs(3600);

/// The capacity of the cache, which is larger than any cluster. When it is full, an entry is evicted.
const CACHE_ENTRIES_MAX: usize = 64;

/// Time for which the forward lookups may stay unanswered before the reverse lookups start beside them.
const REVERSE_LOOKUP_DELAY: Duration = Duration::from_secs(1);

/// A question to the name servers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Query {
    /// The addresses of a name.
    Forward(String),
    /// The name of an address according to the system resolver, which returns only one, possibly from
    /// `/etc/hosts`.
    Reverse(IpAddr),
    /// All names of an address that the name servers know.
    Ptr(IpAddr),
}

/// The pairs of a name and an address that a [`Query`] has found, or the text of its error.
type Answer = Result<Vec<(String, IpAddr)>, String>;

/// Receives the answers for one check.
type AnswerSender = mpsc::UnboundedSender<(Query, Answer)>;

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

/// Checks addresses against DNS names, and remembers the matches.
pub(super) struct SanChecker {
    runtime: Runtime,
    /// The blocking function that answers a query.
    resolve: fn(&Query) -> Answer,
    /// The time of each successful check, by the peer's address and the DNS names in its certificate.
    matches: RefCell<BTreeMap<(IpAddr, Vec<String>), Instant>>,
    /// The queries in flight, each with the checks that wait for it.
    in_flight: RefCell<BTreeMap<Query, Vec<AnswerSender>>>,
}

impl SanChecker {
    pub(super) fn new(runtime: Runtime) -> Rc<SanChecker> {
        SanChecker::with_resolver(runtime, resolve_with_system)
    }

    fn with_resolver(runtime: Runtime, resolve: fn(&Query) -> Answer) -> Rc<SanChecker> {
        Rc::new(SanChecker { runtime, resolve, matches: RefCell::default(), in_flight: RefCell::default() })
    }

    /// Checks `peer` against the names in `dns`. Completes at the first match, or after the last lookup.
    pub(super) async fn check(self: &Rc<Self>, dns: &[String], peer: IpAddr) -> Result<(), SanError> {
        let key = (peer.to_canonical(), dns.to_vec());
        if self.matches.borrow().get(&key).is_some_and(|since| since.elapsed() < CACHE_TTL) {
            return Ok(());
        }
        self.match_by_dns(dns, key.0).await?;
        let mut matches = self.matches.borrow_mut();
        if matches.len() >= CACHE_ENTRIES_MAX && !matches.contains_key(&key) {
            matches.pop_first();
        }
        matches.insert(key, Instant::now());
        Ok(())
    }

    async fn match_by_dns(self: &Rc<Self>, dns: &[String], peer: IpAddr) -> Result<(), SanError> {
        let forward = dns.iter().filter(|name| !name.starts_with("*.")).cloned().map(Query::Forward);
        let mut reverse = [Query::Reverse(peer), Query::Ptr(peer)].into_iter();
        let ((sender, mut answers), mut errors) = (mpsc::unbounded_channel(), BTreeMap::new());
        let mut pending = 0;
        for query in forward {
            self.ask(query, &sender);
            pending += 1;
        }
        loop {
            let answer = match pending {
                0 => None,
                _ => self.runtime.timeout(REVERSE_LOOKUP_DELAY, answers.recv()).await.flatten(),
            };
            if let Some((query, answer)) = answer {
                pending -= 1;
                let is_match = |(name, address): &(String, IpAddr)| {
                    address.to_canonical() == peer && (dns.contains(name) || matches_any(dns, name))
                };
                match answer {
                    Ok(found) if found.iter().any(is_match) => return Ok(()),
                    Ok(_) => {}
                    Err(error) => drop(errors.insert(query, error)),
                }
            } else if let Some(query) = reverse.next() {
                self.ask(query, &sender);
                pending += 1;
            } else if pending == 0 {
                break;
            }
        }
        let detail = errors.values().next().map_or_else(String::new, |error| format!(" ({error})"));
        let dns: Vec<String> = dns.iter().map(|name| format!("{name:?}")).collect();
        Err(SanError::NameMismatch { peer, names: dns.join(" "), detail })
    }

    /// Arranges for the answer to `query` to be sent to `sender`. Starts a lookup unless one is in flight.
    fn ask(self: &Rc<Self>, query: Query, sender: &AnswerSender) {
        let mut in_flight = self.in_flight.borrow_mut();
        let senders = in_flight.entry(query.clone()).or_insert_with(|| {
            self.runtime.spawn_local(Rc::clone(self).look_up(query));
            Vec::new()
        });
        senders.retain(|sender| !sender.is_closed());
        senders.push(sender.clone());
    }

    async fn look_up(self: Rc<Self>, query: Query) {
        let (resolve, asked) = (self.resolve, query.clone());
        let answer =
            BlockingPool::look_up(self.runtime, JobKind::CertificateLookup, move || resolve(&asked)).await;
        for sender in self.in_flight.borrow_mut().remove(&query).unwrap_or_default() {
            // The check may have ended with the answer to another query.
            let _ = sender.send((query.clone(), answer.clone()));
        }
    }
}

fn resolve_with_system(query: &Query) -> Answer {
    let (peer, names) = match query {
        Query::Forward(name) => {
            let found =
                (name.as_str(), 0).to_socket_addrs().map_err(|error| format!("lookup {name}: {error}"))?;
            return Ok(found.map(|address| (name.clone(), address.ip())).collect());
        }
        Query::Reverse(peer) => (*peer, dns_lookup::lookup_addr(peer).map(|name| vec![name])),
        Query::Ptr(peer) => (*peer, NameServers::of_host().look_up_ptr(*peer)),
    };
    Ok(names.map_err(|error| error.to_string())?.into_iter().map(|name| (name, peer)).collect())
}

fn matches_any(dns: &[String], name: &str) -> bool {
    let name = name.trim_end_matches('.');
    dns.iter().any(|known| match known.strip_prefix('*') {
        Some(domain) if domain.starts_with('.') => name.ends_with(domain),
        _ => known == name,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::RwLock;

    use super::*;

    const PEER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| text.to_string()).collect()
    }

    /// Answers for the names `a` and `c`, and says that the peer's address has two other names.
    fn resolve(query: &Query) -> Answer {
        match query {
            Query::Forward(name) if name == "a" => Ok(vec![(name.clone(), PEER)]),
            Query::Forward(name) if name == "c" => Ok(vec![(name.clone(), "10.0.0.2".parse().unwrap())]),
            Query::Forward(name) => Err(format!("lookup {name}: no such host")),
            Query::Reverse(_) => Ok(Vec::new()),
            Query::Ptr(peer) => Ok(["x.other.", "b.cluster."].map(|name| (name.to_owned(), *peer)).into()),
        }
    }

    fn with_checker(resolve: fn(&Query) -> Answer, test: impl AsyncFnOnce(Rc<SanChecker>)) {
        Runtime::Epoll.run_frontend(test(SanChecker::with_resolver(Runtime::Epoll, resolve))).unwrap();
    }

    #[test]
    fn peer_address_must_match_a_subject_alternative_name() {
        let check = |dns: &[&str], addresses: &[&str], expected: Result<(), &str>| {
            let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
            let names = CertNames { common_name: String::new(), dns: texts(dns), addresses };
            let checked = check_without_dns(&names, PEER).unwrap_or_else(|| {
                let checker = SanChecker::with_resolver(Runtime::Epoll, resolve);
                Runtime::Epoll.run_frontend(checker.check(&names.dns, PEER)).unwrap()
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

    /// Regression test: a peer had to wait for the reverse lookup of its address, and for the lookup of a
    /// lost member's name that came first in a shared certificate.
    #[test]
    fn match_waits_for_no_other_lookup_and_is_cached() {
        static STALLED: RwLock<()> = RwLock::new(());
        let stalling = |query: &Query| {
            if matches!(query, Query::Forward(name) if name.starts_with("lost"))
                || *query == Query::Reverse(PEER)
            {
                drop(STALLED.read());
            }
            resolve(query)
        };
        let stall = STALLED.write();
        with_checker(stalling, async move |checker| {
            for last in ["a", "*.cluster"] {
                let dns = texts(&["lost0", "lost1", "lost2", last]);
                let checked =
                    Runtime::Epoll.timeout(Duration::from_secs(600), checker.check(&dns, PEER)).await;
                assert!(matches!(checked, Some(Ok(()))), "{last}: {checked:?}");
                assert!(checker.matches.borrow().contains_key(&(PEER, dns)));
            }
            drop(stall);
        });
    }

    #[test]
    fn cached_match_holds_only_for_its_address_and_names() {
        with_checker(resolve, async |checker| {
            checker.check(&texts(&["d", "a"]), PEER).await.unwrap();
            checker.check(&texts(&["d"]), PEER).await.unwrap_err();
            checker.check(&texts(&["d", "a"]), "10.0.0.2".parse().unwrap()).await.unwrap_err();
        });
    }
}
