//! The files that flags name: read at the start, and again when they change.
//!
//! etcd reads certificates, keys and revocation lists at every handshake, and authorities never again. Here all are
//! followed, by their state in the file system, which costs connections nothing. What cannot be used does not count:
//! the last good files stay in force, so that one who writes them in place, or one after the other, turns nobody away.

use std::fmt;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use net::tls::client::{Client, Trust};
use net::tls::crl::Revoked;
use net::tls::identity;
use net::tls::protocol::Protocol;
use net::tls::server::Server;
use net::tls::verifier::Admission;
use rustls::RootCertStore;

use super::self_signed;
use crate::config::Security;
use crate::config::flags::reason;
use crate::telemetry::logging::Logger;

/// Both sides of connections, by the files as they were.
#[derive(Clone, Debug)]
pub struct Ends {
    /// None if there is no certificate to show.
    pub server: Option<Server>,
    /// The dialler's.
    pub client: Client,
}

/// The files, and how they were last seen.
#[derive(Clone, Debug)]
pub struct Files {
    security: Security,
    protocol: Protocol,
    seen: Vec<State>,
    /// Looks since the files last could be used.
    failures: u32,
}

/// What a file system tells of a file that was replaced or written. None if there is nothing.
type State = Option<(u64, u64, u64, (i64, i64), (i64, i64))>;

/// Complaints wait for so many looks: a certificate and its key are not replaced in the same instant.
const FAILURES_FORGIVEN: u32 = 2;

impl Files {
    /// Reads what `security` names, after making the certificate that it wants made. The error is Go's, and names the
    /// file.
    pub fn open(security: &Security, protocol: &Protocol, log: &Logger) -> Result<(Files, Ends), String> {
        let mut security = security.clone();
        if let Some(own) = security.own.take() {
            // The others have made theirs too, and nobody vouches for them.
            security.skip_server_verification = true;
            let (certificate, key) = self_signed::make(&own, log)?;
            security.client_cert_file.clone_from(&certificate);
            security.client_key_file.clone_from(&key);
            (security.cert_file, security.key_file) = (certificate, key);
        }
        let mut files = Files { security, protocol: protocol.clone(), seen: Vec::new(), failures: 0 };
        files.seen = files.states();
        let ends = files.read()?;
        Ok((files, ends))
    }

    /// Whether a caller's address must fit its certificate.
    pub(super) fn checks_addresses(&self) -> bool {
        !self.security.skip_client_san_verification
    }

    /// What the files say now, if they have changed. An error is told once, and only if it stays.
    pub(super) fn look(&mut self) -> Option<Result<Ends, String>> {
        // First the states: what changes while it is read is read again.
        let seen = self.states();
        if seen == self.seen && self.failures == 0 {
            return None;
        }
        self.seen = seen;
        match self.read() {
            Ok(ends) => {
                self.failures = 0;
                Some(Ok(ends))
            }
            Err(error) => {
                self.failures = self.failures.saturating_add(1);
                (self.failures == FAILURES_FORGIVEN).then_some(Err(error))
            }
        }
    }

    fn states(&self) -> Vec<State> {
        let Security {
            cert_file,
            key_file,
            client_cert_file,
            client_key_file,
            trusted_ca_file,
            crl_file,
            ..
        } = &self.security;
        let files = [cert_file, key_file, client_cert_file, client_key_file, trusted_ca_file, crl_file];
        files.into_iter().map(|file| fs::metadata(file).ok().map(|metadata| state(&metadata))).collect()
    }

    fn read(&self) -> Result<Ends, String> {
        let Security { cert_file, key_file, client_cert_file, client_key_file, allowed, .. } = &self.security;
        let shown = self.identity(cert_file, key_file)?;
        let dialling = match client_cert_file.as_str() {
            "" => shown.clone(),
            _ => self.identity(client_cert_file, client_key_file)?,
        };
        let authorities = match self.security.trusted_ca_file.as_str() {
            "" => None,
            file => Some(identity::authorities(&read(file)?).map_err(|error| format!("{file}: {error}"))?),
        };
        let server = match shown {
            Some(shown) => Some(Server::new(&self.protocol, shown, self.admission(authorities.clone())?)?),
            None => None,
        };
        let trust = match authorities {
            _ if self.security.skip_server_verification => Trust::Anyone,
            Some(authorities) => Trust::Authorities(authorities),
            // Most who serve dial nobody, and images of containers often hold no authorities.
            None => of_the_system().map_or(Trust::Nobody, Trust::Authorities),
        };
        Ok(Ends { server, client: Client::new(&self.protocol, dialling, trust, allowed.clone())? })
    }

    fn identity(
        &self,
        certificate: &str,
        key: &str,
    ) -> Result<Option<Arc<rustls::sign::CertifiedKey>>, String> {
        if certificate.is_empty() {
            return Ok(None);
        }
        let read = identity::read(&read(certificate)?, &read(key)?, &self.protocol);
        read.map(Some).map_err(|error| format!("{certificate}, {key}: {error}"))
    }

    /// Who is let in, if that is asked.
    fn admission(&self, authorities: Option<Arc<RootCertStore>>) -> Result<Option<Admission>, String> {
        if !self.security.demands_certificate() {
            return Ok(None);
        }
        let authorities = authorities.map_or_else(of_the_system, Ok)?;
        let revoked = match self.security.crl_file.as_str() {
            "" => Revoked::default(),
            file => Revoked::read(&read(file)?).map_err(|error| format!("{file}: {error}"))?,
        };
        Admission::new(&self.protocol, authorities, self.security.allowed.clone(), revoked).map(Some)
    }
}

impl fmt::Display for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.security.fmt(f)
    }
}

fn state(file: &Metadata) -> (u64, u64, u64, (i64, i64), (i64, i64)) {
    let (changed, written) = ((file.ctime(), file.ctime_nsec()), (file.mtime(), file.mtime_nsec()));
    (file.dev(), file.ino(), file.size(), changed, written)
}

fn read(path: &str) -> Result<Vec<u8>, String> {
    fs::read(path).map_err(|error| format!("open {path}: {}", reason(&error)))
}

/// Those whom this host trusts, as in Go where no file names any.
fn of_the_system() -> Result<Arc<RootCertStore>, String> {
    let found = rustls_native_certs::load_native_certs();
    let mut authorities = RootCertStore::empty();
    authorities.add_parsable_certificates(found.certs);
    match authorities.is_empty() {
        true => Err("no file of trusted authorities is given, and this host has none".to_owned()),
        false => Ok(Arc::new(authorities)),
    }
}
