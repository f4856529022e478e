//! Generates a self-signed certificate for `--auto-tls` and `--peer-auto-tls`, like etcd's `SelfCert`.
//!
//! Such a certificate provides encryption but no authentication. The directory and file names are etcd's. The
//! key uses the curve P-256 instead of P-521, because it is much faster. As in etcd, the certificate is
//! generated once and is not renewed when it expires.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use jiff::{Span, Timestamp, Zoned, tz::TimeZone};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use storage::deletion::{self, Evidence};
use storage::disk::ownership;

use super::error::TlsError;
use crate::config::SelfSignedCert;
use crate::telemetry::logging::Logger;

/// Returns the paths of the certificate and of its key.
fn paths(settings: &SelfSignedCert) -> [PathBuf; 2] {
    ["cert.pem", "key.pem"].map(|name| settings.dir.join(name))
}

/// Returns whether the self-signed certificate and its key exist, so that loading them writes nothing.
pub fn is_generated(settings: &SelfSignedCert) -> bool {
    paths(settings).iter().all(|path| path.exists())
}

/// Generates the certificate and its key unless both files exist. Returns their paths, certificate first.
pub(super) fn ensure_exists(settings: &SelfSignedCert, log: &Logger) -> Result<(String, String), TlsError> {
    let [certificate, key] = paths(settings);
    if !is_generated(settings) {
        let now = Timestamp::now().to_zoned(TimeZone::UTC);
        let generated = issue(settings, &now)?;
        let not_after = generated.not_after.timestamp().to_string();
        log.warn(
            "automatically generate certificates",
            &[("certificate-validity-bound-not-after", &not_after)],
        );
        ownership::create_directories(&settings.member, &settings.dir)
            .map_err(|error| TlsError::CreateDir(settings.dir.clone(), error))?;
        write(&settings.member, &certificate, &generated.certificate, 0o644)?;
        log.info("created cert file", &[("path", &certificate.display().to_string())]);
        write(&settings.member, &key, &generated.key, 0o600)?;
        log.info("created key file", &[("path", &key.display().to_string())]);
    }
    Ok((certificate.display().to_string(), key.display().to_string()))
}

struct Generated {
    certificate: String,
    key: String,
    not_after: Zoned,
}

fn issue(settings: &SelfSignedCert, now: &Zoned) -> Result<Generated, rcgen::Error> {
    let days = i64::try_from(settings.years.saturating_mul(365)).unwrap_or(i64::MAX).min(VALIDITY_DAYS_MAX);
    let not_after = now.saturating_add(Span::new().days(days));
    // The URL of a Unix socket has an empty host.
    let hosts: Vec<String> = settings.hosts.iter().filter(|host| !host.is_empty()).cloned().collect();
    let mut params = CertificateParams::new(hosts)?;
    let midnight = |day: &Zoned| {
        date_time_ymd(i32::from(day.year()), day.month().unsigned_abs(), day.day().unsigned_abs())
    };
    // Backdate the certificate, so that a peer whose clock is behind accepts it.
    params.not_before = midnight(&now.saturating_sub(Span::new().days(1)));
    params.not_after = midnight(&not_after);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "etcd");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages =
        vec![KeyUsagePurpose::KeyEncipherment, KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::CrlSign];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key = KeyPair::generate()?;
    let certificate = params.self_signed(&key)?.pem();
    Ok(Generated { certificate, key: key.serialize_pem(), not_after })
}

/// The upper limit of the validity period, because dates in certificates end with the year 9999.
const VALIDITY_DAYS_MAX: i64 = 7000 * 365;

/// Writes a file for the owner of `member` atomically, so that a crash never leaves a partial file under the final name.
fn write(member: &Path, path: &Path, text: &str, mode: u32) -> Result<(), TlsError> {
    let new = path.with_extension("new");
    let write = || -> io::Result<()> {
        // A crash may have left this file. If it cannot be removed, the creation reports that.
        let _ = deletion::remove_file(&new, Evidence::NoUserData);
        let mut file = ownership::create_file(member, &new, mode)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&new, path)
    };
    write().map_err(|error| TlsError::Open(path.to_owned(), error))
}
