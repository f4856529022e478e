//! Generates CAs, certificates and revocation lists for tests.

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertificateRevocationList,
    CertificateRevocationListParams, DnType, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SerialNumber, date_time_ymd,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::protocol::{Protocol, TlsOptions};

/// Returns the default TLS versions and cipher suites.
pub(crate) fn protocol() -> Protocol {
    Protocol::new(&TlsOptions::default()).unwrap().0
}

/// A self-signed certificate authority.
pub(crate) struct TestCa {
    certificate: Certificate,
    issuer: Issuer<'static, KeyPair>,
}

/// An issued certificate and its private key, both in PEM, with the certificate's serial number.
pub(crate) struct IssuedCert {
    pub(crate) certificate: String,
    pub(crate) key: String,
    pub(crate) serial: Vec<u8>,
}

impl IssuedCert {
    pub(crate) fn der(&self) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(self.certificate.as_bytes()).unwrap()
    }
}

impl TestCa {
    pub(crate) fn new(name: &str) -> TestCa {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        TestCa { certificate, issuer: Issuer::new(params, key) }
    }

    pub(crate) fn pem(&self) -> String {
        self.certificate.pem()
    }

    pub(crate) fn issue(&self, common_name: &str, names: &[&str]) -> IssuedCert {
        self.issue_until(common_name, names, 4096)
    }

    pub(crate) fn issue_expired(&self, common_name: &str) -> IssuedCert {
        self.issue_until(common_name, &["a"], 2000)
    }

    fn issue_until(&self, common_name: &str, names: &[&str], year: i32) -> IssuedCert {
        let names: Vec<String> = names.iter().map(|name| name.to_string()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.not_after = date_time_ymd(year, 1, 1);
        let key = KeyPair::generate().unwrap();
        let serial = key.public_key_raw()[1..17].to_vec();
        params.serial_number = Some(SerialNumber::from_slice(&serial));
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        IssuedCert { certificate: certificate.pem(), key: key.serialize_pem(), serial }
    }

    pub(crate) fn revoke(&self, revoked: &[&IssuedCert]) -> CertificateRevocationList {
        let revoked_certs = revoked.iter().map(|issued| RevokedCertParams {
            serial_number: SerialNumber::from_slice(&issued.serial),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        });
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked_certs.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.issuer).unwrap()
    }
}
