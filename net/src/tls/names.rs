//! Extracts the common name and the subject alternative names from an X.509 certificate.

use core::net::IpAddr;

use rustls::pki_types::ServerName;
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::oid::db::rfc5280::ID_CE_SUBJECT_ALT_NAME;
use x509_cert::der::{self, Tag, Tagged};
use x509_cert::ext::pkix::name::GeneralName;

use super::certificate::{X509, alternative_names};
use super::rejection::Rejection;
use super::{identifiers, simplified};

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
        let common_name = simplified::subject(certificate).and_then(common_name).unwrap_or_default();
        let Ok(certificate) = identifiers::decode::<X509>(certificate) else { return CertNames::default() };
        let mut names = CertNames { common_name, ..CertNames::default() };
        let mut extensions = certificate.tbs_certificate().extensions().into_iter().flatten();
        let extension = extensions.find(|extension| extension.extn_id == ID_CE_SUBJECT_ALT_NAME);
        let alternatives =
            extension.and_then(|extension| alternative_names(extension.extn_value.as_bytes()).ok());
        for name in alternatives.unwrap_or_default() {
            match name {
                GeneralName::DnsName(name) => names.dns.push(name.to_string()),
                GeneralName::IpAddress(octets) => names.addresses.extend(address(octets.as_bytes())),
                _ => {}
            }
        }
        names
    }

    /// Returns whether one of the alternative names matches `host`, like Go's `Certificate.VerifyHostname`.
    ///
    /// `host` is an IP address, with or without brackets, or any other text. A wildcard in the certificate stands for
    /// exactly one label of a valid host name. Any other text, such as a wildcard itself, must be equal to a name apart
    /// from its case. The common name is ignored.
    pub fn is_valid_for(&self, host: &str) -> bool {
        let unbracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        match unbracketed.parse::<IpAddr>() {
            Ok(address) => self.addresses.iter().any(|known| known.to_canonical() == address.to_canonical()),
            Err(_) => self.dns.iter().any(|pattern| matches(pattern, host)),
        }
    }

    /// Checks that the certificate [is valid for](CertNames::is_valid_for) `host`.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::Host`] if no name matches.
    pub fn check_host(&self, host: &ServerName<'_>) -> Result<(), Rejection> {
        if self.is_valid_for(&host.to_str()) {
            return Ok(());
        }
        let names = self.dns.iter().cloned().chain(self.addresses.iter().map(IpAddr::to_string));
        let valid_for = names.reduce(|all, name| all + ", " + &name).unwrap_or_else(|| "no names".to_owned());
        Err(Rejection::Host { valid_for, host: host.to_str().into_owned() })
    }
}

fn matches(pattern: &str, host: &str) -> bool {
    let (name, domain) = (host.strip_suffix('.').unwrap_or(host), pattern.strip_prefix("*."));
    if !is_host_name(name) || !is_host_name(domain.unwrap_or(pattern)) {
        return !["", "."].contains(&host) && pattern.eq_ignore_ascii_case(host);
    }
    match domain {
        Some(domain) => name.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain)),
        None => pattern.eq_ignore_ascii_case(name),
    }
}

/// Returns whether Go regards `text` as a host name. It allows underscores, and does not limit any length.
fn is_host_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    text.split('.').all(|label| !label.is_empty() && !label.starts_with('-') && label.bytes().all(is_allowed))
}

/// Selects the common name as Go does, so that a certificate identifies the same user in Kontiki as in etcd.
///
/// The attributes are read in their encoded order, because the decoder of `x509_cert` sorts those of one set.
/// If the last common name is not text, the result is empty. An earlier name never takes its place.
fn common_name(subject: AnyRef<'_>) -> der::Result<String> {
    let mut last = None;
    for set in subject.decode_as::<Vec<AnyRef<'_>>>()? {
        for attribute in AnyRef::new(Tag::Sequence, set.value())?.decode_as::<Vec<Vec<AnyRef<'_>>>>()? {
            if attribute.first().is_some_and(|id| id.value() == COMMON_NAME.as_bytes()) {
                last = attribute.get(1).copied();
            }
        }
    }
    Ok(last.and_then(text).unwrap_or_default())
}

/// Decodes the string types that Go allows in a name.
fn text(value: AnyRef<'_>) -> Option<String> {
    let bytes = value.value();
    match value.tag() {
        Tag::Utf8String => String::from_utf8(bytes.to_vec()).ok(),
        Tag::PrintableString | Tag::Ia5String | Tag::NumericString if !bytes.is_ascii() => None,
        // Go reads a TeletexString as Latin-1, of which ASCII is a subset.
        Tag::PrintableString | Tag::Ia5String | Tag::NumericString | Tag::TeletexString => {
            Some(bytes.iter().copied().map(char::from).collect())
        }
        Tag::BmpString => {
            let (units, []) = bytes.as_chunks::<2>() else { return None };
            let units = units.strip_suffix(&[[0, 0]]).unwrap_or(units);
            units.iter().map(|unit| char::from_u32(u16::from_be_bytes(*unit).into())).collect()
        }
        _ => None,
    }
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

    /// The verdicts are those of Go 1.26.
    #[test]
    fn any_text_is_compared_with_the_names_as_in_go() {
        for (name, matching, others) in [
            ("*.a.b", "*.a.b *.A.B x.a.b x_-.a.b. 1.a.b", "*.a.b. *.b * *x.a.b -x.a.b .a.b x.a.b.."),
            ("x.a.b", "X.a.b.", "*.a.b *"),
            ("*", "*", "a a."),
            ("x*.a", "X*.a", "xy.a"),
            ("*.*.a", "*.*.a", "x.y.a x.*.a"),
            ("a.b.", "A.b.", "a.b"),
            ("*.a.", "*.a.", "x.a x.a."),
            ("a.1", "a.1 a.1.", "a.2"),
            ("a:1", "a:1", "a"),
            (".", "", "."),
            ("10.0.0.1", "10.0.0.1 [10.0.0.1] ::ffff:10.0.0.1", "10.0.0.1. 010.0.0.1 10.0.0.1:1"),
            ("::1", "::1 [::1] 0:0::1", "[::1 [::2] ::1%lo"),
        ] {
            let names = CertNames::of(&TestCa::new("ca").issue("kube", &[name]).der());
            for (hosts, expected) in [(matching, true), (others, false)] {
                for host in hosts.split_whitespace() {
                    assert_eq!(names.is_valid_for(host), expected, "{host} in a certificate for {name}");
                }
            }
        }
    }

    /// Returns the common name of a subject that has the given sets of common names.
    fn common_name_of(sets: &[&[(Tag, &[u8])]]) -> String {
        let encode = |tag, value: &[u8]| der::Encode::to_der(&AnyRef::new(tag, value).unwrap()).unwrap();
        let attribute = |(tag, value): &(Tag, &[u8])| {
            let parts = [encode(Tag::ObjectIdentifier, COMMON_NAME.as_bytes()), encode(*tag, value)];
            encode(Tag::Sequence, &parts.concat())
        };
        let set =
            |set: &&[(Tag, &[u8])]| encode(Tag::Set, &set.iter().flat_map(attribute).collect::<Vec<_>>());
        let subject: Vec<u8> = sets.iter().flat_map(set).collect();
        common_name(AnyRef::new(Tag::Sequence, &subject).unwrap()).unwrap()
    }

    #[test]
    fn last_common_name_is_used_whatever_its_string_type_and_position() {
        let first = (Tag::Utf8String, &b"the first name"[..]);
        for (tag, value, expected) in [
            (Tag::Ia5String, &b"alice"[..], "alice"),
            (Tag::NumericString, b"1", "1"),
            (Tag::PrintableString, b"*.a.b", "*.a.b"),
            (Tag::TeletexString, b"Zo\xeb", "Zo\u{eb}"),
            (Tag::BmpString, b"\0b\0o\0b", "bob"),
            (Tag::BmpString, b"\0b\0", ""),
            (Tag::Ia5String, b"\xff", ""),
            (Tag::OctetString, b"bob", ""),
        ] {
            assert_eq!(common_name_of(&[&[(tag, value)]]), expected);
            assert_eq!(common_name_of(&[&[first], &[(tag, value)]]), expected);
            assert_eq!(common_name_of(&[&[first, (tag, value)]]), expected);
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
