//! A certificate of our own making (`--auto-tls`, `--peer-auto-tls`): etcd's `SelfCert`.
//!
//! It hides what is said, and says nothing of who is there. Its place and names are etcd's; its key lies on the curve
//! P-256 instead of P-521, which ring does not know. It is made once, and stays when it has expired, as in etcd.

use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use jiff::{Span, Timestamp, Zoned, tz::TimeZone};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};

use crate::config::OwnCertificate;
use crate::config::flags::reason;
use crate::telemetry::logging::Logger;

/// Makes the certificate, unless it is there. Gives the paths of it and of its key.
pub(super) fn make(own: &OwnCertificate, log: &Logger) -> Result<(String, String), String> {
    let [certificate, key] = ["cert.pem", "key.pem"].map(|name| own.dir.join(name));
    if !certificate.exists() || !key.exists() {
        let now = Timestamp::now().to_zoned(TimeZone::UTC);
        let made = issue(own, &now).map_err(|error| format!("cannot make a certificate: {error}"))?;
        let until = made.until.timestamp().to_string();
        log.warn("automatically generate certificates", &[("certificate-validity-bound-not-after", &until)]);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&own.dir)
            .map_err(|error| format!("mkdir {}: {}", own.dir.display(), reason(&error)))?;
        write(&certificate, &made.certificate, 0o644)?;
        log.info("created cert file", &[("path", &certificate.display().to_string())]);
        write(&key, &made.key, 0o600)?;
        log.info("created key file", &[("path", &key.display().to_string())]);
    }
    Ok((certificate.display().to_string(), key.display().to_string()))
}

struct Made {
    certificate: String,
    key: String,
    until: Zoned,
}

fn issue(own: &OwnCertificate, now: &Zoned) -> Result<Made, rcgen::Error> {
    let days = i64::try_from(own.years.saturating_mul(365)).unwrap_or(i64::MAX).min(DAYS_MAX);
    let until = now.saturating_add(Span::new().days(days));
    // A name in the file system has no host.
    let hosts: Vec<String> = own.hosts.iter().filter(|host| !host.is_empty()).cloned().collect();
    let mut params = CertificateParams::new(hosts)?;
    let midnight = |day: &Zoned| {
        date_time_ymd(i32::from(day.year()), day.month().unsigned_abs(), day.day().unsigned_abs())
    };
    // A clock that is behind ours is no reason to refuse it.
    params.not_before = midnight(&now.saturating_sub(Span::new().days(1)));
    params.not_after = midnight(&until);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "etcd");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages =
        vec![KeyUsagePurpose::KeyEncipherment, KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::CrlSign];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key = KeyPair::generate()?;
    let certificate = params.self_signed(&key)?.pem();
    Ok(Made { certificate, key: key.serialize_pem(), until })
}

/// Dates in certificates end with the year 9999.
const DAYS_MAX: i64 = 7000 * 365;

/// A file that is there under its name is whole.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), String> {
    let new = path.with_extension("new");
    let write = || -> io::Result<()> {
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&new, path)
    };
    write().map_err(|error| format!("open {}: {}", path.display(), reason(&error)))
}
