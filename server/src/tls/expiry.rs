//! Warns in the log about certificates that expire soon or have expired.

use net::tls::expiry::{CertificateExpiry, ExpiryState};

use crate::telemetry::logging::Logger;

/// The time after which an unchanged warning is repeated, in seconds.
const REPEAT_SECONDS: u64 = 24 * 60 * 60;

/// Logs each warning when it first applies, and then daily.
#[derive(Default)]
pub(crate) struct ExpiryLog {
    /// The warnings of the last day, each with its time.
    logged: Vec<(CertificateExpiry, ExpiryState, u64)>,
}

impl ExpiryLog {
    /// Logs the warnings that are due at `now`, which is in seconds since the Unix epoch.
    pub(crate) fn observe(&mut self, now: u64, expiries: &[CertificateExpiry], log: &Logger) {
        for expiry in expiries.iter().filter(|expiry| self.take_warning(now, expiry)) {
            let message = match expiry.state(now) {
                ExpiryState::Expired => "a certificate has expired; replace it in its file",
                _ => "a certificate expires soon; replace it in its file",
            };
            log.warn(message, &[("certificate", &expiry.describe(now))]);
        }
    }

    /// Returns whether a warning about `expiry` is due, and counts it as logged if so.
    fn take_warning(&mut self, now: u64, expiry: &CertificateExpiry) -> bool {
        self.logged.retain(|(.., at)| now.abs_diff(*at) < REPEAT_SECONDS);
        let state = expiry.state(now);
        let is_logged = self.logged.iter().any(|logged| (&logged.0, logged.1) == (expiry, state));
        let is_due = state != ExpiryState::Valid && !is_logged;
        if is_due {
            self.logged.push((expiry.clone(), state, now));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_is_repeated_daily_and_when_the_certificate_expires() {
        let expiry = CertificateExpiry { not_after_unix_seconds: 200 * 3600, ..Default::default() };
        let mut log = ExpiryLog::default();
        let hours: Vec<u64> = (0..240).filter(|hour| log.take_warning(hour * 3600, &expiry)).collect();
        assert_eq!(hours, [160, 184, 201, 225]);
    }
}
