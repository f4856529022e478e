//! Certificates for servers and clients under test, as files and as rustls wants them.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer,
    KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber, date_time_ymd,
};
use rustls::crypto::ring;
use rustls::pki_types::PrivateKeyDer;
use rustls::{ClientConfig, RootCertStore};

/// Who issues certificates.
pub struct Authority {
    certificate: Certificate,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate and its key.
pub struct Issued {
    certificate: Certificate,
    key: KeyPair,
    serial: SerialNumber,
}

/// A certificate and its key as files.
#[derive(Clone, Debug)]
pub struct Files {
    /// The certificate.
    pub certificate: PathBuf,
    /// Its key.
    pub key: PathBuf,
}

impl Authority {
    /// A new one.
    pub fn new(name: &str) -> Authority {
        let mut params = params(name, &[]);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().expect("there are random bytes");
        let certificate = params.self_signed(&key).expect("the key is made for this");
        Authority { certificate, issuer: Issuer::new(params, key) }
    }

    /// Its own certificate.
    pub fn pem(&self) -> String {
        self.certificate.pem()
    }

    /// A certificate for `common` with these names and addresses.
    pub fn issue(&self, common: &str, names: &[&str]) -> Issued {
        self.issue_until(common, names, 4000)
    }

    /// The same, expired since the year 2000.
    pub fn issue_expired(&self, common: &str) -> Issued {
        self.issue_until(common, &[], 2000)
    }

    fn issue_until(&self, common: &str, names: &[&str], year: i32) -> Issued {
        let key = KeyPair::generate().expect("there are random bytes");
        // Part of the key: as good as random.
        let serial = SerialNumber::from_slice(&key.public_key_raw()[1..16]);
        let mut params = params(common, names);
        params.not_after = date_time_ymd(year, 1, 1);
        params.serial_number = Some(serial.clone());
        let certificate = params.signed_by(&key, &self.issuer).expect("the key is made for this");
        Issued { certificate, key, serial }
    }

    /// A revocation list in DER, as etcd wants it.
    pub fn revoke(&self, revoked: &[&Issued]) -> Vec<u8> {
        let revoked_certs = revoked.iter().map(|issued| RevokedCertParams {
            serial_number: issued.serial.clone(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(4000, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked_certs.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).expect("the key is made for this").der().to_vec()
    }
}

fn params(common: &str, names: &[&str]) -> CertificateParams {
    let names: Vec<String> = names.iter().map(|name| name.to_string()).collect();
    let mut params = CertificateParams::new(names).expect("names of tests are sound");
    params.distinguished_name.push(DnType::CommonName, common);
    params
}

impl Issued {
    /// Writes both into `dir`, or over what is there under that name.
    pub fn write(&self, dir: &Path, name: &str) -> io::Result<Files> {
        let files =
            Files { certificate: dir.join(format!("{name}.crt")), key: dir.join(format!("{name}.key")) };
        fs::write(&files.certificate, self.certificate.pem())?;
        fs::write(&files.key, self.key.serialize_pem())?;
        Ok(files)
    }
}

/// A client that trusts `authority`, shows `identity` if there is one, and offers `protocols`.
pub fn client(authority: &Authority, identity: Option<&Issued>, protocols: &[&str]) -> Arc<ClientConfig> {
    let mut trusted = RootCertStore::empty();
    trusted.add(authority.certificate.der().clone()).expect("it is a certificate");
    #[expect(deprecated, reason = "the server under test has no other")]
    let provider = Arc::new(ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the defaults fit each other")
        .with_root_certificates(trusted);
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some(issued) => {
            let key = PrivateKeyDer::try_from(issued.key.serialize_der()).expect("it is a key");
            builder
                .with_client_auth_cert(vec![issued.certificate.der().clone()], key)
                .expect("the key belongs to the certificate")
        }
    };
    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    Arc::new(config)
}
