//! Certificate revocation lists (CRLs), applied by etcd's rule (`checkCRL` in `listener_tls.go`).
//!
//! A certificate is rejected if its serial number is in the list, regardless of its issuer and of whether the
//! list has expired. The list is trusted because the operator configured it.

use std::collections::BTreeSet;
use std::fmt::{Display, Write};
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use x509_cert::Version;
use x509_cert::certificate::Raw;
use x509_cert::crl::CertificateList;
use x509_cert::der::{self, Any, Decode, Encode, Tag, Tagged};

use super::certificate::X509;
use super::{identifiers, pem};

/// The revocation lists of one file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Crl {
    /// The serial numbers of revoked certificates, without leading zero bytes.
    serials: BTreeSet<Vec<u8>>,
    next_update: Option<Duration>,
}

/// An error from parsing a CRL or checking a certificate against it. The texts follow Go and etcd.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CrlError {
    /// A list in the CRL file cannot be parsed.
    #[error("x509: malformed crl: {0}")]
    MalformedList(String),
    /// A certificate in the checked chain cannot be parsed.
    #[error("x509: malformed certificate: {0}")]
    MalformedCertificate(String),
    /// The certificate with this hexadecimal serial number is revoked.
    #[error("transport: certificate serial {0} revoked")]
    SerialRevoked(String),
}

impl Crl {
    /// Parses a CRL file. It may contain one list in DER, as etcd requires, or several lists in PEM, which is
    /// useful during a CA rotation.
    ///
    /// # Errors
    ///
    /// Returns [`CrlError::MalformedList`] if any list in the file cannot be parsed.
    pub fn read(file: &[u8]) -> Result<Crl, CrlError> {
        let malformed = |error: &dyn Display| CrlError::MalformedList(error.to_string());
        let sections = pem::revocation_lists(file).map_err(|error| malformed(&error))?;
        let lists =
            if sections.is_empty() { vec![file] } else { sections.iter().map(Vec::as_slice).collect() };
        let (mut serials, mut next_updates) = (BTreeSet::new(), Vec::new());
        for list in lists {
            let list = parse_list(list).map_err(|error| malformed(&error))?;
            next_updates.extend(list.tbs_cert_list.next_update.map(|time| time.to_unix_duration()));
            let revoked = list.tbs_cert_list.revoked_certificates.unwrap_or_default();
            serials.extend(revoked.iter().map(|entry| strip_leading_zeros(entry.serial_number.as_bytes())));
        }
        Ok(Crl { serials, next_update: next_updates.into_iter().min() })
    }

    /// Returns the time since the Unix epoch at which the first of the lists expires. It still applies afterwards.
    pub fn next_update(&self) -> Option<Duration> {
        self.next_update
    }

    /// Checks that no certificate in `chain` is revoked.
    ///
    /// # Errors
    ///
    /// Fails with etcd's error text if one is. A certificate that cannot be parsed also fails, because its serial
    /// number is unknown.
    pub fn check<'a>(&self, chain: impl IntoIterator<Item = &'a CertificateDer<'a>>) -> Result<(), CrlError> {
        self.check_serials(&ChainSerials::of(chain)?)
    }

    /// Checks that none of the serial numbers in `chain` is revoked.
    ///
    /// # Errors
    ///
    /// Returns [`CrlError::SerialRevoked`] for the first one that is.
    pub fn check_serials(&self, chain: &ChainSerials) -> Result<(), CrlError> {
        let revoked = chain.0.iter().find(|serial| self.serials.contains(*serial));
        revoked.map_or(Ok(()), |serial| Err(CrlError::SerialRevoked(hex(serial))))
    }
}

/// The serial numbers of a chain of certificates, which are all that a later list needs to check it.
#[derive(Clone, Debug)]
pub struct ChainSerials(Vec<Vec<u8>>);

impl ChainSerials {
    /// Extracts the serial numbers of `chain`.
    ///
    /// # Errors
    ///
    /// Returns [`CrlError::MalformedCertificate`] if a certificate cannot be parsed.
    pub fn of<'a>(chain: impl IntoIterator<Item = &'a CertificateDer<'a>>) -> Result<ChainSerials, CrlError> {
        let mut serials = Vec::new();
        for certificate in chain {
            let certificate = identifiers::decode::<X509>(certificate)
                .map_err(|error| CrlError::MalformedCertificate(error.to_string()))?;
            serials.push(strip_leading_zeros(certificate.tbs_certificate().serial_number().as_bytes()));
        }
        Ok(ChainSerials(serials))
    }
}

/// Parses one list of version 1 or 2.
///
/// A list of version 1 omits its version (RFC 5280, section 5.1.2.1), which the library requires, so that field is
/// inserted first. `openssl ca` writes such lists unless it has a `crlnumber` file, and etcd 3.5 accepts them.
fn parse_list(list: &[u8]) -> der::Result<CertificateList<Raw>> {
    let mut parts = Vec::<Any>::from_der(list)?;
    if let Some(signed) = parts.first_mut() {
        let mut fields: Vec<Any> = signed.decode_as()?;
        if fields.first().is_some_and(|field| field.tag() != Tag::Integer) {
            fields.insert(0, Any::encode_from(&Version::V1)?);
            *signed = Any::encode_from(&fields)?;
        }
    }
    identifiers::decode(&parts.to_der()?)
}

fn strip_leading_zeros(serial: &[u8]) -> Vec<u8> {
    serial.iter().copied().skip_while(|byte| *byte == 0).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

#[cfg(test)]
mod tests {
    use super::super::testing::TestCa;
    use super::*;

    #[test]
    fn revoked_serial_numbers_are_rejected() {
        let authority = TestCa::new("ca");
        let (good, bad) = (authority.issue("good", &["a"]), authority.issue("bad", &["a"]));
        let list = authority.revoke(&[&bad]);
        let serial = hex(&strip_leading_zeros(&bad.serial));
        for list in [list.der().to_vec(), list.pem().unwrap().into_bytes()] {
            let revoked = Crl::read(&list).unwrap();
            let [good, bad] = [good.der(), bad.der()];
            assert_eq!(revoked.check([&good]), Ok(()));
            let rejected = Err(format!("transport: certificate serial {serial} revoked"));
            assert_eq!(revoked.check([&bad]).map_err(|error| error.to_string()), rejected);
            assert_eq!(
                revoked.check([&good, &bad]).map_err(|error| error.to_string()),
                rejected,
                "every certificate in the chain must be checked"
            );
            assert!(revoked.check([&CertificateDer::from(vec![1, 2])]).is_err());
        }
        assert!(Crl::read(b"nonsense").unwrap_err().to_string().starts_with("x509: malformed crl: "));
    }

    #[test]
    fn every_list_in_a_pem_file_is_applied() {
        let authorities = [TestCa::new("old"), TestCa::new("new")];
        let bad = authorities.each_ref().map(|authority| authority.issue("bad", &["a"]));
        let lists =
            authorities.iter().zip(&bad).map(|(authority, bad)| authority.revoke(&[bad]).pem().unwrap());
        let revoked = Crl::read(lists.collect::<String>().as_bytes()).unwrap();
        assert!(bad.iter().all(|bad| revoked.check([&bad.der()]).is_err()));
        assert!(Crl::read(b"-----BEGIN X509 CRL-----\n!\n-----END X509 CRL-----\n").is_err());
    }

    #[test]
    fn list_of_version_1_is_applied() {
        let authority = TestCa::new("ca");
        let (good, bad) = (authority.issue("good", &["a"]), authority.issue("bad", &["a"]));
        for revoked in [&[&bad][..], &[]] {
            let list = authority.revoke(revoked);
            let mut parts = Vec::<Any>::from_der(list.der()).unwrap();
            let fields: Vec<Any> = parts[0].decode_as().unwrap();
            // The first field is the version, and the last one has the extensions.
            parts[0] = Any::encode_from(&fields[1..fields.len() - 1].to_vec()).unwrap();
            let old = Crl::read(&parts.to_der().unwrap()).unwrap();
            assert_eq!(old, Crl::read(list.der()).unwrap());
            assert_eq!(old.check([&good.der()]), Ok(()));
            assert_eq!(old.check([&bad.der()]).is_ok(), revoked.is_empty());
        }
    }
}
