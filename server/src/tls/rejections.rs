//! Limits log messages about rejected TLS connections to one per minute for each source address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use crate::telemetry::rate_limit::COMPLAINT_INTERVAL;

/// The maximum number of sources that are tracked. While this many were logged within the interval,
/// rejections from other sources are not logged.
const SOURCES_MAX: usize = 256;

/// Tracks the sources whose rejections were logged recently.
#[derive(Debug, Default)]
pub(super) struct RejectionLogLimiter {
    /// For each source, the time of its last log message and the number of messages suppressed since then.
    /// The key `None` stands for all connections without an IP address.
    sources: BTreeMap<Option<IpAddr>, (Instant, u64)>,
}

impl RejectionLogLimiter {
    /// Records a rejected connection from `source`.
    ///
    /// Returns `None` if the log message should be suppressed. Otherwise returns the number of messages that
    /// were suppressed for this source since its last one.
    pub(super) fn record(&mut self, now: Instant, source: Option<IpAddr>) -> Option<u64> {
        let is_recent = |since: Instant| now < since + COMPLAINT_INTERVAL;
        let suppressed = match self.sources.get_mut(&source) {
            Some((since, suppressed)) if is_recent(*since) => {
                *suppressed += 1;
                return None;
            }
            known => known.map_or(0, |(_, suppressed)| *suppressed),
        };
        if self.sources.len() >= SOURCES_MAX {
            self.sources.retain(|_, (since, _)| is_recent(*since));
        }
        (self.sources.len() < SOURCES_MAX).then(|| {
            self.sources.insert(source, (now, 0));
            suppressed
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn each_source_is_logged_once_a_minute() {
        let (start, mut rejections) = (Instant::now(), RejectionLogLimiter::default());
        // `expected` is the suppressed count to log, or `None` if nothing should be logged.
        let mut check = |seconds: u64, source: u8, expected: Option<u64>| {
            let result =
                rejections.record(start + Duration::from_secs(seconds), Some([10, 0, 0, source].into()));
            assert_eq!(result, expected, "{seconds} {source}");
        };
        check(0, 1, Some(0));
        check(1, 1, None);
        check(1, 2, Some(0));
        check(59, 1, None);
        check(60, 1, Some(2));
        check(61, 1, None);
    }

    #[test]
    fn tracked_sources_are_bounded_and_expire() {
        let (start, mut rejections) = (Instant::now(), RejectionLogLimiter::default());
        let count_logged = |rejections: &mut RejectionLogLimiter, now| {
            (0..1000u32)
                .filter(|source| rejections.record(now, Some(source.to_be_bytes().into())).is_some())
                .count()
        };
        assert_eq!(count_logged(&mut rejections, start), SOURCES_MAX);
        assert_eq!(count_logged(&mut rejections, start + COMPLAINT_INTERVAL), SOURCES_MAX);
    }
}
