//! Issues certificates for TLS tests, both as PEM files for servers and as rustls configurations for clients.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer,
    KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber, date_time_ymd,
};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::PrivateKeyDer;
use rustls::{ClientConfig, RootCertStore};

/// A self-signed certificate authority (CA).
#[derive(Debug)]
pub struct CertificateAuthority {
    certificate: Certificate,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate issued by a [`CertificateAuthority`], together with its private key.
pub struct IssuedCert {
    certificate: Certificate,
    key: KeyPair,
    serial: SerialNumber,
}

/// The paths of a certificate and its private key on disk.
#[derive(Clone, Debug)]
pub struct CertFiles {
    /// The certificate file, in PEM format.
    pub certificate: PathBuf,
    /// The private key file, in PEM format.
    pub key: PathBuf,
}

impl CertFiles {
    /// Returns the flags with which a server presents this certificate to clients and peers, and requires theirs to
    /// come from the authority in the file `ca`.
    pub fn mutual_tls_flags(&self, ca: &Path) -> Vec<String> {
        let flags = ["", "peer-"].map(|side| {
            [
                format!("--{side}cert-file={}", self.certificate.display()),
                format!("--{side}key-file={}", self.key.display()),
                format!("--{side}trusted-ca-file={}", ca.display()),
                format!("--{side}client-cert-auth=true"),
            ]
        });
        flags.concat()
    }
}

impl CertificateAuthority {
    /// Creates a CA with a new key and the common name `name`.
    pub fn new(name: &str) -> CertificateAuthority {
        let mut params = params(name, &[]);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().expect("key generation should succeed");
        let certificate = params.self_signed(&key).expect("self-signing with a new key should succeed");
        CertificateAuthority { certificate, issuer: Issuer::new(params, key) }
    }

    /// Returns the CA's own certificate in PEM format.
    pub fn pem(&self) -> String {
        self.certificate.pem()
    }

    /// Issues a certificate for `common_name`. `names` lists its subject alternative names, which may be DNS
    /// names or IP addresses.
    ///
    /// # Panics
    ///
    /// Panics if one of `names` is not a valid subject alternative name.
    pub fn issue(&self, common_name: &str, names: &[&str]) -> IssuedCert {
        self.issue_until(common_name, names, 4000)
    }

    /// Issues a certificate for `common_name` that expired on 1 January 2000.
    pub fn issue_expired(&self, common_name: &str) -> IssuedCert {
        self.issue_until(common_name, &[], 2000)
    }

    fn issue_until(&self, common_name: &str, names: &[&str], year: i32) -> IssuedCert {
        let key = KeyPair::generate().expect("key generation should succeed");
        // Bytes of the new public key are random enough to serve as a unique serial number.
        let serial = SerialNumber::from_slice(&key.public_key_raw()[1..16]);
        let mut params = params(common_name, names);
        params.not_after = date_time_ymd(year, 1, 1);
        params.serial_number = Some(serial.clone());
        let certificate =
            params.signed_by(&key, &self.issuer).expect("signing with the CA key should succeed");
        IssuedCert { certificate, key, serial }
    }

    /// Returns a certificate revocation list (CRL) that names `revoked`, in the DER format that etcd expects.
    pub fn revoke(&self, revoked: &[&IssuedCert]) -> Vec<u8> {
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
        list.signed_by(&self.issuer).expect("signing with the CA key should succeed").der().to_vec()
    }
}

fn params(common_name: &str, names: &[&str]) -> CertificateParams {
    let names: Vec<String> = names.iter().map(|name| name.to_string()).collect();
    let mut params = CertificateParams::new(names).expect("subject alternative names should be valid");
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}

impl IssuedCert {
    /// Writes the certificate to `dir/NAME.crt` and the key to `dir/NAME.key`, replacing existing files.
    ///
    /// # Errors
    ///
    /// Fails if either file cannot be written.
    pub fn write(&self, dir: &Path, name: &str) -> io::Result<CertFiles> {
        let files =
            CertFiles { certificate: dir.join(format!("{name}.crt")), key: dir.join(format!("{name}.key")) };
        fs::write(&files.certificate, self.certificate.pem())?;
        fs::write(&files.key, self.key.serialize_pem())?;
        Ok(files)
    }
}

/// Returns a client configuration that trusts `authority`, presents `identity` as its client certificate if
/// one is given, and offers `protocols` through ALPN.
pub fn client(
    authority: &CertificateAuthority,
    identity: Option<&IssuedCert>,
    protocols: &[&str],
) -> Arc<ClientConfig> {
    let mut trusted = RootCertStore::empty();
    trusted.add(authority.certificate.der().clone()).expect("the CA certificate should be valid");
    let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("the provider should support the default TLS versions")
        .with_root_certificates(trusted);
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some(issued) => {
            let key = PrivateKeyDer::try_from(issued.key.serialize_der())
                .expect("the private key should be valid DER");
            builder
                .with_client_auth_cert(vec![issued.certificate.der().clone()], key)
                .expect("the key should match the certificate")
        }
    };
    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    Arc::new(config)
}
