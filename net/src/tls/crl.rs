//! Certificates that are taken back: a revocation list by etcd's rule (`listener_tls.go`, `checkCRL`).
//!
//! A serial number in the list is refused whoever issued the certificate, and whether or not the list has expired: the
//! operator named the file, so nobody else's word is taken for less.

use std::collections::BTreeSet;
use std::fmt::{Display, Write};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_cert::Certificate;
use x509_cert::crl::CertificateList;
use x509_cert::der::Decode;

/// Serial numbers, without leading zeros.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revoked(BTreeSet<Vec<u8>>);

impl Revoked {
    /// Reads a list in DER, as etcd wants it, or any number of them in PEM, as there are while authorities change.
    pub fn read(file: &[u8]) -> Result<Revoked, String> {
        let malformed = |error: &dyn Display| format!("x509: malformed crl: {error}");
        let sections = CertificateRevocationListDer::pem_slice_iter(file).collect::<Result<Vec<_>, _>>();
        let sections = sections.map_err(|error| malformed(&error))?;
        let lists =
            if sections.is_empty() { vec![file] } else { sections.iter().map(AsRef::as_ref).collect() };
        let mut serials = BTreeSet::new();
        for list in lists {
            let list: CertificateList = CertificateList::from_der(list).map_err(|error| malformed(&error))?;
            let revoked = list.tbs_cert_list.revoked_certificates.unwrap_or_default();
            serials.extend(revoked.iter().map(|entry| without_zeros(entry.serial_number.as_bytes())));
        }
        Ok(Revoked(serials))
    }

    /// Refuses a chain that holds a certificate of the list, with etcd's sentence. One that cannot be read could be any.
    pub(super) fn check<'a>(
        &self,
        chain: impl IntoIterator<Item = &'a CertificateDer<'a>>,
    ) -> Result<(), String> {
        for certificate in chain {
            let certificate = Certificate::from_der(certificate)
                .map_err(|error| format!("x509: malformed certificate: {error}"))?;
            let serial = without_zeros(certificate.tbs_certificate().serial_number().as_bytes());
            if self.0.contains(&serial) {
                return Err(format!("transport: certificate serial {} revoked", hex(&serial)));
            }
        }
        Ok(())
    }
}

fn without_zeros(serial: &[u8]) -> Vec<u8> {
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
    use super::super::testing::Authority;
    use super::*;

    #[test]
    fn serial_numbers_of_the_list_are_refused() {
        let authority = Authority::new("ca");
        let (good, bad) = (authority.issue("good", &["a"]), authority.issue("bad", &["a"]));
        let list = authority.revoke(&[&bad]);
        let serial = hex(&without_zeros(&bad.serial));
        for list in [list.der().to_vec(), list.pem().unwrap().into_bytes()] {
            let revoked = Revoked::read(&list).unwrap();
            let [good, bad] = [good.der(), bad.der()];
            assert_eq!(revoked.check([&good]), Ok(()));
            let refused = Err(format!("transport: certificate serial {serial} revoked"));
            assert_eq!(revoked.check([&bad]), refused);
            assert_eq!(revoked.check([&good, &bad]), refused, "anywhere in the chain");
            assert!(revoked.check([&CertificateDer::from(vec![1, 2])]).is_err());
        }
        assert!(Revoked::read(b"nonsense").unwrap_err().starts_with("x509: malformed crl: "));
    }

    /// Found by review: only the first list of a file counted.
    #[test]
    fn lists_of_several_authorities_all_count() {
        let authorities = [Authority::new("old"), Authority::new("new")];
        let bad = authorities.each_ref().map(|authority| authority.issue("bad", &["a"]));
        let lists =
            authorities.iter().zip(&bad).map(|(authority, bad)| authority.revoke(&[bad]).pem().unwrap());
        let revoked = Revoked::read(lists.collect::<String>().as_bytes()).unwrap();
        assert!(bad.iter().all(|bad| revoked.check([&bad.der()]).is_err()));
        assert!(Revoked::read(b"-----BEGIN X509 CRL-----\n!\n-----END X509 CRL-----\n").is_err());
    }
}
