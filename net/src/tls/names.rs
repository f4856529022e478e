//! Extracts the common name and the subject alternative names from an X.509 certificate.

use core::net::IpAddr;

use rustls::pki_types::ServerName;
use x509_cert::der::Decode;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::{DirectoryString, GeneralName};
use x509_cert::name::Name;

use super::certificate::X509;
use super::rejection::Rejection;

/// The names that identify the subject of a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertNames {
    /// The subject's common name, which etcd uses as the user name. It is the last one if there are several,
    /// and empty if there is none.
    pub common_name: String,
    /// The DNS subject alternative names, which may include wildcards.
    pub dns: Vec<String>,
    /// The IP subject alternative names.
    pub addresses: Vec<IpAddr>,
}

impl CertNames {
    /// Extracts the names from a DER-encoded certificate without verifying it. Names that cannot be parsed
    /// are omitted.
    pub fn of(certificate: &[u8]) -> CertNames {
        let Ok(certificate) = X509::from_der(certificate) else { return CertNames::default() };
        let certificate = certificate.tbs_certificate();
        let mut names = CertNames { common_name: common_name(certificate.subject()), ..CertNames::default() };
        let alternatives = certificate.get_extension::<SubjectAltName>().ok().flatten();
        for name in alternatives.map(|(_, names)| names.0).unwrap_or_default() {
            match name {
                GeneralName::DnsName(name) => names.dns.push(name.to_string()),
                GeneralName::IpAddress(octets) => names.addresses.extend(address(octets.as_bytes())),
                _ => {}
            }
        }
        names
    }

    /// Checks that one of the alternative names matches `host`, like Go's `Certificate.VerifyHostname`. A
    /// wildcard stands for exactly one label, and the common name is ignored.
    pub(super) fn check_host(&self, host: &ServerName<'_>) -> Result<(), Rejection> {
        let is_valid = match host {
            ServerName::IpAddress(address) => self.addresses.contains(&IpAddr::from(*address)),
            ServerName::DnsName(name) => self.dns.iter().any(|pattern| matches(pattern, name.as_ref())),
            _ => false,
        };
        if is_valid {
            return Ok(());
        }
        let names = self.dns.iter().cloned().chain(self.addresses.iter().map(IpAddr::to_string));
        let valid_for = names.reduce(|all, name| all + ", " + &name).unwrap_or_else(|| "no names".to_owned());
        Err(Rejection::Host { valid_for, host: host.to_str().into_owned() })
    }
}

fn matches(pattern: &str, host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    match pattern.strip_prefix("*.") {
        Some(domain) => host.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain)),
        None => pattern.eq_ignore_ascii_case(host),
    }
}

/// Selects the common name as Go does, so that a certificate identifies the same user in Kontiki as in etcd.
fn common_name(subject: &Name) -> String {
    let commons = subject.iter().filter(|attribute| attribute.oid == COMMON_NAME);
    let texts = commons.filter_map(|attribute| DirectoryString::try_from(&attribute.value).ok());
    texts.last().map(String::from).unwrap_or_default()
}

fn address(octets: &[u8]) -> Option<IpAddr> {
    match octets.len() {
        4 => octets.first_chunk::<4>().map(|octets| (*octets).into()),
        16 => octets.first_chunk::<16>().map(|octets| (*octets).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};

    use super::super::testing::TestCa;
    use super::*;

    #[test]
    fn common_name_and_alternative_names_are_extracted() {
        let issued = TestCa::new("ca").issue("kube", &["a.b", "*.c", "127.0.0.1", "::1"]);
        let names = CertNames::of(&issued.der());
        assert_eq!(
            (names.common_name.as_str(), names.dns),
            ("kube", vec!["a.b".to_owned(), "*.c".to_owned()])
        );
        let addresses: [IpAddr; 2] = ["127.0.0.1".parse().unwrap(), "::1".parse().unwrap()];
        assert_eq!(names.addresses, addresses);
        assert_eq!(CertNames::of(b"nonsense"), CertNames::default());
    }

    #[test]
    fn host_must_match_an_alternative_name() {
        let names = CertNames::of(&TestCa::new("ca").issue("kube", &["a.b", "*.c", "127.0.0.1"]).der());
        let check = |host: &str| names.check_host(&ServerName::try_from(host).unwrap());
        for host in ["a.b", "A.B.", "x.c", "127.0.0.1"] {
            assert_eq!(check(host), Ok(()));
        }
        for host in ["kube", "b", "x.a.b", "c", "xc", "x.y.c", "x.c.d", "127.0.0.2", "::1"] {
            let expected = format!("certificate is valid for a.b, *.c, 127.0.0.1, not {host}");
            assert_eq!(check(host).unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn last_of_several_common_names_is_used() {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "first");
        params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 3]), "last");
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        assert_eq!(CertNames::of(certificate.der()).common_name, "last");
    }
}
