//! Finds the certificate of a file that expires first, and decides when its renewal is overdue.
//!
//! The log, the metrics, `kontiki status` and `kontiki check-config` all use this one rule. Times are seconds since
//! the Unix epoch.

use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use serde::{Deserialize, Serialize};
use x509_cert::der::DateTime;

use super::certificate::X509;

const HOUR_SECONDS: u64 = 60 * 60;
const DAY_SECONDS: u64 = 24 * HOUR_SECONDS;

/// The longest time before its expiry for which a certificate counts as expiring.
const WARNING_SECONDS_MAX: u64 = 30 * DAY_SECONDS;

/// A short-lived certificate counts as expiring only in this last fraction of its lifetime. cert-manager renews a
/// certificate when a third is left, so a working renewal causes no warning.
const WARNING_LIFETIME_DIVISOR: u64 = 5;

/// How close a certificate is to its expiry, in ascending order of urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExpiryState {
    /// The certificate needs no attention yet.
    Valid,
    /// At most 30 days are left, and at most a fifth of the certificate's lifetime.
    Expiring,
    /// The certificate is no longer accepted.
    Expired,
}

/// The validity of the certificate that expires first among those of one file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateExpiry {
    /// The path of the file, as it was configured.
    pub file: String,
    /// The subject, such as `CN=etcd-ca`.
    pub subject: String,
    /// Whether the member presents the certificate as its own. Any other one belongs to a CA, and may be unused.
    pub is_leaf: bool,
    /// The first second in which the certificate is valid.
    pub not_before_unix_seconds: u64,
    /// The last second in which the certificate is valid.
    pub not_after_unix_seconds: u64,
}

impl CertificateExpiry {
    /// Examines `pem`, the contents of `file`, and returns `None` if it has no well-formed certificate.
    /// `starts_with_leaf` is true for the chain of a key pair, and false for a bundle of CAs.
    ///
    /// A CA is ignored if the file also has its renewal, which is a later certificate with the same subject and key.
    pub fn of(file: &str, pem: &[u8], starts_with_leaf: bool) -> Option<CertificateExpiry> {
        CertificateExpiry::of_chain(file, &super::pem::certificates(pem), starts_with_leaf)
    }

    /// Works like [`CertificateExpiry::of`], with the certificates in DER form.
    pub(super) fn of_chain(
        file: &str,
        encoded: &[CertificateDer<'_>],
        starts_with_leaf: bool,
    ) -> Option<CertificateExpiry> {
        let all: Vec<X509> = encoded.iter().filter_map(|der| super::identifiers::decode(der).ok()).collect();
        let end = |certificate: &X509| certificate.tbs_certificate().validity().not_after.to_unix_duration();
        let renews = |new: &X509, old: &X509| {
            let (a, b) = (new.tbs_certificate(), old.tbs_certificate());
            end(new) > end(old)
                && a.subject() == b.subject()
                && a.subject_public_key_info() == b.subject_public_key_info()
        };
        let (is_leaf, first) = all
            .iter()
            .enumerate()
            .map(|(index, certificate)| (starts_with_leaf && index == 0, certificate))
            .filter(|(is_leaf, old)| *is_leaf || !all.iter().any(|new| renews(new, old)))
            .min_by_key(|(_, certificate)| end(certificate))?;
        let fields = first.tbs_certificate();
        Some(CertificateExpiry {
            file: file.to_owned(),
            subject: fields.subject().to_string(),
            is_leaf,
            not_before_unix_seconds: fields.validity().not_before.to_unix_duration().as_secs(),
            not_after_unix_seconds: end(first).as_secs(),
        })
    }

    /// Returns the state at the time `now`.
    pub fn state(&self, now: u64) -> ExpiryState {
        let lifetime = self.not_after_unix_seconds.saturating_sub(self.not_before_unix_seconds);
        match self.not_after_unix_seconds.checked_sub(now) {
            None => ExpiryState::Expired,
            Some(left) if left > WARNING_SECONDS_MAX.min(lifetime / WARNING_LIFETIME_DIVISOR) => {
                ExpiryState::Valid
            }
            Some(_) => ExpiryState::Expiring,
        }
    }

    /// Returns a phrase such as `ca.crt (CN=ca) expires in 12 days, at 2027-01-10T08:00:00Z`.
    pub fn describe(&self, now: u64) -> String {
        let when = match self.not_after_unix_seconds.checked_sub(now) {
            None => "expired".to_owned(),
            Some(left) if left >= 2 * DAY_SECONDS => format!("expires in {} days,", left / DAY_SECONDS),
            Some(left) if left >= 2 * HOUR_SECONDS => format!("expires in {} hours,", left / HOUR_SECONDS),
            Some(_) => "expires within two hours,".to_owned(),
        };
        let end = date(&UnixTime::since_unix_epoch(Duration::from_secs(self.not_after_unix_seconds)));
        let subject = if self.subject.is_empty() { String::new() } else { format!(" ({})", self.subject) };
        format!("{}{subject} {when} at {end}", self.file)
    }
}

/// Formats `time` as in RFC 3339, in UTC.
pub(crate) fn date(time: &UnixTime) -> String {
    let since_1970 = Duration::from_secs(time.as_secs());
    DateTime::from_unix_duration(since_1970)
        .map_or_else(|_| "(date out of range)".to_owned(), |date| date.to_string())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    fn pem(key: &KeyPair, end_year: i32) -> String {
        let mut params = CertificateParams::default();
        params.not_after = date_time_ymd(end_year, 1, 1);
        params.self_signed(key).unwrap().pem()
    }

    #[test]
    fn earliest_certificate_counts_unless_it_is_a_renewed_ca() {
        let (key, other) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
        for (contents, starts_with_leaf, year, is_leaf) in [
            (pem(&key, 2040) + &pem(&other, 2030), true, 2030, false),
            (pem(&key, 2030) + &pem(&key, 2040), true, 2030, true),
            (pem(&key, 2030) + &pem(&key, 2040), false, 2040, false),
            (pem(&key, 2030) + &pem(&other, 2040), false, 2030, false),
        ] {
            let expiry = CertificateExpiry::of("f", contents.as_bytes(), starts_with_leaf).unwrap();
            assert!(expiry.describe(u64::MAX).ends_with(&format!("expired at {year}-01-01T00:00:00Z")));
            assert_eq!(expiry.is_leaf, is_leaf);
        }
        assert_eq!(CertificateExpiry::of("f", b"", false), None);
    }

    #[test]
    fn warning_period_shrinks_with_the_lifetime() {
        use ExpiryState::{Expired, Expiring, Valid};
        for (lifetime_days, warning_days) in [(365, 30), (90, 18), (5, 1)] {
            let (end, start) = (lifetime_days * DAY_SECONDS, (lifetime_days - warning_days) * DAY_SECONDS);
            let expiry = CertificateExpiry { not_after_unix_seconds: end, ..Default::default() };
            let states = [start - 1, start, end, end + 1].map(|now| expiry.state(now));
            assert_eq!(states, [Valid, Expiring, Expiring, Expired]);
        }
    }
}
