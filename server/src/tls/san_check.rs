//! Whether a member's address fits its certificate: etcd's `checkCertSAN` (`listener_tls.go`).
//!
//! A certificate with addresses must name the caller's. One with DNS names must have one that leads to the caller's
//! address, or that its address leads to; wildcards can only be matched that way.
//!
//! etcd asks first which names an address has. Here that comes last: many networks know none, and their name servers take
//! long to say so. Who fits is remembered even if it has not waited for the answer, for it will call again.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use domain::resolv::StubResolver;
use domain::resolv::lookup::lookup_addr;
use net::tls::names::Names;

/// Afterwards name servers are asked again: a name may have moved to another address.
const REMEMBERED_FOR: Duration = Duration::from_secs(3600);

/// More callers than there are members. Beyond, some are forgotten.
const REMEMBERED_MAX: usize = 64;

/// Looks up a name.
type AddressesOf<'a> = &'a dyn Fn(&str) -> io::Result<Vec<IpAddr>>;

/// Looks up an address.
type NamesOf<'a> = &'a dyn Fn(IpAddr) -> io::Result<Vec<String>>;

/// What can be said of a caller without name servers: that its address fits its certificate, or does not.
pub(super) fn judge(names: &Names, caller: IpAddr) -> Option<Result<(), String>> {
    let (caller, Names { dns, addresses, .. }) = (caller.to_canonical(), names);
    if addresses.contains(&caller) || addresses.is_empty() && dns.is_empty() {
        return Some(Ok(()));
    }
    dns.is_empty().then(|| {
        let addresses: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
        Err(format!("x509: certificate is valid for {}, not {caller}", addresses.join(", ")))
    })
}

/// Callers with the DNS names of their certificates, that fitted when they were last looked up.
#[derive(Default)]
pub(super) struct Fitting(Mutex<BTreeMap<(IpAddr, Vec<String>), Instant>>);

impl Fitting {
    /// Whether a caller is known to fit `dns`.
    pub fn has(&self, dns: &[String], caller: IpAddr) -> bool {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let found = known.get(&(caller.to_canonical(), dns.to_vec()));
        found.is_some_and(|since| since.elapsed() < REMEMBERED_FOR)
    }

    /// Asks name servers about a caller that is not known, and blocks for as long as they take.
    pub fn look_up(&self, dns: &[String], caller: IpAddr) -> Result<(), String> {
        // The same caller may have been before it in the queue.
        if self.has(dns, caller) {
            return Ok(());
        }
        // The system tells one name, perhaps of its file of hosts; name servers tell all of theirs.
        let one = |caller| Ok(vec![dns_lookup::lookup_addr(&caller)?]);
        let addresses_of = |name: &str| Ok((name, 0).to_socket_addrs()?.map(|found| found.ip()).collect());
        self.look_up_by(dns, caller.to_canonical(), &addresses_of, &[&one, &pointers])
    }

    fn look_up_by(
        &self,
        dns: &[String],
        caller: IpAddr,
        addresses_of: AddressesOf<'_>,
        names_of: &[NamesOf<'_>],
    ) -> Result<(), String> {
        fits(dns, caller, addresses_of, names_of)?;
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= REMEMBERED_MAX {
            known.pop_first();
        }
        known.insert((caller, dns.to_vec()), Instant::now());
        Ok(())
    }
}

fn fits(
    dns: &[String],
    caller: IpAddr,
    addresses_of: AddressesOf<'_>,
    names_of: &[NamesOf<'_>],
) -> Result<(), String> {
    let mut why = None;
    for name in dns.iter().filter(|name| !name.starts_with("*.")) {
        match addresses_of(name) {
            Ok(found) if found.iter().any(|found| found.to_canonical() == caller) => return Ok(()),
            Ok(_) => {}
            Err(error) => why = Some(format!("lookup {name}: {error}")),
        }
    }
    for names_of in names_of {
        match names_of(caller) {
            Ok(names) if names.iter().any(|name| is_among(dns, name)) => return Ok(()),
            Ok(_) => {}
            Err(error) => why = why.or_else(|| Some(error.to_string())),
        }
    }
    let why = why.map_or_else(String::new, |why| format!(" ({why})"));
    let dns: Vec<String> = dns.iter().map(|name| format!("{name:?}")).collect();
    Err(format!("tls: \"{caller}\" does not match any of DNSNames [{}]{why}", dns.join(" ")))
}

fn is_among(dns: &[String], name: &str) -> bool {
    let name = name.trim_end_matches('.');
    dns.iter().any(|known| match known.strip_prefix('*') {
        Some(domain) if domain.starts_with('.') => name.ends_with(domain),
        _ => known == name,
    })
}

/// All names that name servers have for an address.
fn pointers(caller: IpAddr) -> io::Result<Vec<String>> {
    let found = StubResolver::run(move |resolver| async move { lookup_addr(&resolver, caller).await })?;
    Ok(found.iter().map(|name| name.to_string()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CALLER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| text.to_string()).collect()
    }

    fn addresses_of(name: &str) -> io::Result<Vec<IpAddr>> {
        match name {
            "a" => Ok(vec![CALLER]),
            "c" => Ok(vec!["10.0.0.2".parse().unwrap()]),
            _ => Err(io::Error::other("no such host")),
        }
    }

    #[test]
    fn a_callers_address_is_among_its_names() {
        let check = |dns: &[&str], addresses: &[&str], expected: Result<(), &str>| {
            let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
            let names = Names { common: String::new(), dns: texts(dns), addresses };
            let names_of = |_| Ok(texts(&["x.other.", "b.cluster."]));
            let checked = judge(&names, CALLER)
                .unwrap_or_else(|| fits(&names.dns, CALLER, &addresses_of, &[&|_| Ok(vec![]), &names_of]));
            assert_eq!(checked, expected.map_err(str::to_owned), "{names:?}");
        };
        check(&[], &[], Ok(()));
        check(&[], &["10.0.0.9", "10.0.0.1"], Ok(()));
        check(&[], &["10.0.0.9"], Err("x509: certificate is valid for 10.0.0.9, not 10.0.0.1"));
        check(&["c", "a"], &["10.0.0.9"], Ok(()));
        check(&["*.cluster"], &[], Ok(()));
        check(&["b.cluster"], &[], Ok(()));
        check(&["c"], &[], Err("tls: \"10.0.0.1\" does not match any of DNSNames [\"c\"]"));
        let error =
            "tls: \"10.0.0.1\" does not match any of DNSNames [\"*.nobody\" \"d\"] (lookup d: no such host)";
        check(&["*.nobody", "d"], &[], Err(error));
    }

    /// Members did not wait for name servers that take seconds to say that an address has no name.
    #[test]
    fn the_names_of_an_address_are_asked_for_last_and_who_fits_is_remembered() {
        let (fitting, dns) = (Fitting::default(), texts(&["d", "a"]));
        let never: NamesOf<'_> = &|_| panic!("a name of the certificate has led there");
        fitting.look_up_by(&dns, CALLER, &addresses_of, &[never]).unwrap();
        assert!(fitting.has(&dns, CALLER));
        assert!(!fitting.has(&texts(&["a"]), CALLER));
        assert!(!fitting.has(&dns, "10.0.0.2".parse().unwrap()));
    }
}
