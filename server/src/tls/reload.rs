//! Loads certificates, keys, CAs and revocation lists at startup, and reloads them when they change.
//!
//! etcd reads certificates, keys and revocation lists on every handshake, and reads CAs only at startup.
//! Kontiki polls the metadata of all these files instead, which adds no cost to a connection. If the changed
//! files are unusable, the last valid configuration stays in effect. Overwriting the files in place, or one
//! at a time, therefore does not cause connections to be rejected.
//!
//! As in etcd, a member also starts if it has no means of verifying certificates: its CA file is empty, the
//! host has no CAs, or its revocation list is unusable. It then trusts no certificate until that is
//! corrected.
//!
//! A member also starts with a damaged block among its certificates, and warns about it. A reload accepts only the
//! damaged blocks that were there at the start, because a new one usually means that the file is still being written.

use std::fmt;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use net::tls::client::{Client, Trust};
use net::tls::crl::Crl;
use net::tls::expiry::CertificateExpiry;
use net::tls::identity::{self, CaBundleError};
use net::tls::pem::{self, DamagedBlock};
use net::tls::protocol::Protocol;
use net::tls::server::Server;
use net::tls::trust::TrustStore;
use net::tls::verifier::ClientVerifier;

use super::error::TlsError;
use super::self_signed;
use crate::config::TlsInfo;
use crate::telemetry::logging::Logger;

/// The server-side and client-side TLS configurations that were built from one version of the files.
#[derive(Clone, Debug)]
pub struct TlsConfigs {
    /// The configuration for accepted connections, or `None` if no server certificate is configured.
    pub server: Option<Server>,
    /// The configuration for outgoing connections.
    pub client: Client,
    /// The revocation list that applies to the other side of every connection, if one is configured.
    pub revoked: Option<Arc<Crl>>,
    /// The expiry of each certificate file that the configurations were built from.
    pub expiries: Vec<CertificateExpiry>,
}

/// The TLS files of one kind of connection, and the metadata that they had when they were last read.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    tls_info: TlsInfo,
    protocol: Protocol,
    stamps: Vec<FileStamp>,
    /// The fingerprints of the damaged blocks that the files had at startup.
    known_damage: Vec<u64>,
    /// The number of consecutive polls at which the files were unusable.
    failures: u32,
    /// The error of the last poll, once it has persisted.
    error: Option<String>,
}

/// The device, inode, size, ctime and mtime of a file, or `None` if the file does not exist. Replacing or
/// writing the file changes at least one of them.
type FileStamp = Option<(u64, u64, u64, (i64, i64), (i64, i64))>;

/// Handles an error that leaves the member unable to verify certificates. It returns either an empty trust
/// store, which rejects every certificate, or the error.
type TrustFallback<'a> = &'a dyn Fn(TlsError) -> Result<Arc<TrustStore>, TlsError>;

/// Handles a damaged block in the file with the given path. The block is skipped unless this returns an error.
type DamageHandler<'a> = &'a mut dyn FnMut(&str, DamagedBlock) -> Result<(), TlsError>;

/// A reload error is reported after this many consecutive failed polls. A single failure is normal, because a
/// certificate and its key are not replaced at the same instant.
const FAILURES_BEFORE_REPORT: u32 = 2;

impl TlsFiles {
    /// Reads the files that `security` names, after generating a self-signed certificate if it asks for one.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read, written or parsed, or if the files do not make a usable configuration.
    pub fn open(
        tls_info: &TlsInfo,
        protocol: &Protocol,
        log: &Logger,
    ) -> Result<(TlsFiles, TlsConfigs), TlsError> {
        let mut tls_info = tls_info.clone();
        if let Some(settings) = tls_info.self_signed.take() {
            // The other members also use self-signed certificates, so no CA can verify them.
            tls_info.skip_server_verification = true;
            let (certificate, key) = self_signed::ensure_exists(&settings, log)?;
            tls_info.client_cert_file.clone_from(&certificate);
            tls_info.client_key_file.clone_from(&key);
            tls_info.cert_file = certificate;
            tls_info.key_file = key;
        }
        let mut files = TlsFiles {
            tls_info,
            protocol: protocol.clone(),
            stamps: Vec::new(),
            known_damage: Vec::new(),
            failures: 0,
            error: None,
        };
        files.stamps = files.read_stamps();
        let fallback = |error: TlsError| {
            log.warn(
                "cannot verify certificates, so every certificate is rejected until this is corrected",
                &[("error", &error.to_string())],
            );
            Ok(Arc::default())
        };
        let mut known_damage = Vec::new();
        let configs = files.read(&fallback, &mut |file, block| {
            log.warn(
                "skipping a damaged block of a TLS file, as etcd does; restore the block or remove it",
                &[("file", &file), ("error", &block.to_string())],
            );
            known_damage.push(block.fingerprint);
            Ok(())
        })?;
        files.known_damage = known_damage;
        Ok((files, configs))
    }

    /// Returns true if the address of an incoming connection must match its certificate.
    pub(super) fn checks_addresses(&self) -> bool {
        !self.tls_info.skip_client_san_verification
    }

    /// Returns why the files on disk cannot be reloaded, if that has persisted.
    pub(super) fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Reloads the files if they have changed, or if the last reload failed.
    ///
    /// Returns `None` if there is nothing to report. An error is returned only once, and only if it persists.
    pub(crate) fn reload_if_changed(&mut self) -> Option<Result<TlsConfigs, TlsError>> {
        // The metadata is read first, so a file that changes during the reload is read again next time.
        let stamps = self.read_stamps();
        if stamps == self.stamps && self.failures == 0 {
            return None;
        }
        self.stamps = stamps;
        let mut reject_new_damage = |file: &str, block: DamagedBlock| {
            if self.known_damage.contains(&block.fingerprint) { Ok(()) } else { Err(invalid(file)(block)) }
        };
        match self.read(&Err, &mut reject_new_damage) {
            Ok(configs) => {
                self.failures = 0;
                self.error = None;
                Some(Ok(configs))
            }
            Err(error) => {
                self.failures = self.failures.saturating_add(1);
                self.error = (self.failures >= FAILURES_BEFORE_REPORT).then(|| error.to_string());
                (self.failures == FAILURES_BEFORE_REPORT).then_some(Err(error))
            }
        }
    }

    fn read_stamps(&self) -> Vec<FileStamp> {
        let TlsInfo {
            cert_file, key_file, client_cert_file, client_key_file, trusted_ca_file, crl_file, ..
        } = &self.tls_info;
        let files = [cert_file, key_file, client_cert_file, client_key_file, trusted_ca_file, crl_file];
        files.into_iter().map(|file| fs::metadata(file).ok().map(|metadata| stamp(&metadata))).collect()
    }

    /// Builds the configurations from the current files.
    fn read(
        &self,
        fallback: TrustFallback<'_>,
        on_damage: DamageHandler<'_>,
    ) -> Result<TlsConfigs, TlsError> {
        let TlsInfo { cert_file, key_file, client_cert_file, client_key_file, allowed, .. } = &self.tls_info;
        let mut expiries = Vec::new();
        let mut read_pem = |file: &str| -> Result<Vec<u8>, TlsError> {
            let contents = read(file)?;
            pem::damaged_blocks(&contents).into_iter().try_for_each(|block| on_damage(file, block))?;
            Ok(contents)
        };
        let mut key_pair = |certificate: &str, key: &str| {
            if certificate.is_empty() {
                return Ok(None);
            }
            let chain = read_pem(certificate)?;
            expiries.extend(CertificateExpiry::of(certificate, &chain, true));
            let pair = identity::parse_key_pair(&chain, &read_pem(key)?, &self.protocol);
            pair.map(Some).map_err(invalid(&format!("{certificate}, {key}")))
        };
        let server_cert = key_pair(cert_file, key_file)?;
        let client_cert = match client_cert_file.as_str() {
            "" => server_cert.clone(),
            _ => key_pair(client_cert_file, client_key_file)?,
        };
        let cas = match self.tls_info.trusted_ca_file.as_str() {
            "" => None,
            file => {
                let bundle = read_pem(file)?;
                expiries.extend(CertificateExpiry::of(file, &bundle, false));
                Some(match identity::read_ca_bundle(&bundle) {
                    Err(error @ CaBundleError::Empty) => fallback(invalid(file)(error))?,
                    bundle => bundle.map_err(invalid(file))?,
                })
            }
        };
        let listener_trust = match server_cert {
            Some(_) => self.listener_trust(cas.clone(), fallback)?,
            None => None,
        };
        let server = match server_cert {
            Some(server_cert) => {
                let verifier = listener_trust
                    .clone()
                    .map(|(cas, revoked)| ClientVerifier::new(cas, allowed.clone(), revoked));
                Some(
                    Server::new(&self.protocol, server_cert, verifier)
                        .map_err(|error| TlsError::Config(error.to_string()))?,
                )
            }
            None => None,
        };
        let revoked = listener_trust.as_ref().filter(|_| !self.tls_info.crl_file.is_empty());
        let revoked = revoked.map(|(_, revoked)| Arc::new(revoked.clone()));
        let checks_host = !self.tls_info.skip_server_verification;
        let trust = match (listener_trust, cas) {
            (Some((roots, revoked)), _) => Trust::Peers { roots, revoked, checks_host },
            _ if self.tls_info.skip_server_verification => Trust::Any,
            (None, Some(cas)) => Trust::Roots(cas),
            // A missing system CA store is not an error here. Most configurations make no outgoing
            // connections, and container images often have no CA certificates.
            (None, None) => system_cas().map_or(Trust::NoRoots, Trust::Roots),
        };
        let client = Client::new(&self.protocol, client_cert, trust, allowed.clone())
            .map_err(|error| TlsError::Config(error.to_string()))?;
        if self.tls_info.skip_server_verification {
            // The certificate of automatic TLS is not verified, so it keeps working after it has expired.
            expiries.retain(|expiry| !expiry.is_leaf);
        }
        Ok(TlsConfigs { server, client, revoked, expiries })
    }

    /// Returns the CAs and the revocation list for client certificates, or `None` if listeners do not require one.
    fn listener_trust(
        &self,
        cas: Option<Arc<TrustStore>>,
        fallback: TrustFallback<'_>,
    ) -> Result<Option<(Arc<TrustStore>, Crl)>, TlsError> {
        if !self.tls_info.requires_client_cert() {
            return Ok(None);
        }
        let revoked = match self.tls_info.crl_file.as_str() {
            "" => Ok(Crl::default()),
            file => read(file).and_then(|list| Crl::read(&list).map_err(invalid(file))),
        };
        let (cas, revoked) = match (cas.map_or_else(system_cas, Ok), revoked) {
            (Ok(cas), Ok(revoked)) => (cas, revoked),
            (Err(error), _) | (_, Err(error)) => (fallback(error)?, Crl::default()),
        };
        Ok(Some((cas, revoked)))
    }
}

impl fmt::Display for TlsFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.tls_info.fmt(f)
    }
}

fn stamp(file: &Metadata) -> (u64, u64, u64, (i64, i64), (i64, i64)) {
    let (changed, written) = ((file.ctime(), file.ctime_nsec()), (file.mtime(), file.mtime_nsec()));
    (file.dev(), file.ino(), file.size(), changed, written)
}

fn read(path: &str) -> Result<Vec<u8>, TlsError> {
    fs::read(path).map_err(|error| TlsError::Open(path.into(), error))
}

/// Returns a function that attaches the names of `files` to a parse error.
fn invalid<E: fmt::Display>(files: &str) -> impl FnOnce(E) -> TlsError {
    move |error| TlsError::InvalidFile { files: files.to_owned(), reason: error.to_string() }
}

/// Loads the system's CA certificates, which Go also uses when no CA file is configured.
///
/// # Errors
///
/// Returns [`TlsError::NoTrustedCa`] if the system has none.
pub fn system_cas() -> Result<Arc<TrustStore>, TlsError> {
    let found = rustls_native_certs::load_native_certs();
    let mut cas = TrustStore::default();
    for certificate in found.certs {
        // Like Go, skip a system certificate that cannot be parsed.
        let _ = cas.add(&certificate);
    }
    if cas.is_empty() { Err(TlsError::NoTrustedCa) } else { Ok(Arc::new(cas)) }
}
