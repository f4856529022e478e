//! Who was turned away lately: a source speaks in the log once a minute, however often it knocks.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use crate::telemetry::rate_limit::COMPLAINT_INTERVAL;

/// Sources remembered at once; while so many have spoken, others are counted and not logged.
const SOURCES_MAX: usize = 256;

/// Sources that have spoken within the interval.
#[derive(Debug, Default)]
pub(super) struct Rejections {
    /// When they did, and how many times they were silent since. None stands for all without an address.
    sources: BTreeMap<Option<IpAddr>, (Instant, u64)>,
}

impl Rejections {
    /// A connection of `source` was turned away. If that is to be logged: how often it was not, since the last line.
    pub(super) fn note(&mut self, now: Instant, source: Option<IpAddr>) -> Option<u64> {
        let is_recent = |since: Instant| now < since + COMPLAINT_INTERVAL;
        let silent = match self.sources.get_mut(&source) {
            Some((since, silent)) if is_recent(*since) => {
                *silent += 1;
                return None;
            }
            known => known.map_or(0, |(_, silent)| *silent),
        };
        if self.sources.len() >= SOURCES_MAX {
            self.sources.retain(|_, (since, _)| is_recent(*since));
        }
        (self.sources.len() < SOURCES_MAX).then(|| {
            self.sources.insert(source, (now, 0));
            silent
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_source_speaks_once_a_minute() {
        let (start, mut rejections) = (Instant::now(), Rejections::default());
        // (seconds, source) -> the count that goes with a line, if there is one.
        let mut check = |seconds: u64, source: u8, expected: Option<u64>| {
            let noted =
                rejections.note(start + Duration::from_secs(seconds), Some([10, 0, 0, source].into()));
            assert_eq!(noted, expected, "{seconds} {source}");
        };
        check(0, 1, Some(0));
        check(1, 1, None);
        check(1, 2, Some(0));
        check(59, 1, None);
        check(60, 1, Some(2));
        check(61, 1, None);
    }

    #[test]
    fn a_crowd_is_not_remembered_for_ever() {
        let (start, mut rejections) = (Instant::now(), Rejections::default());
        let spoke = |rejections: &mut Rejections, now| {
            (0..1000u32)
                .filter(|source| rejections.note(now, Some(source.to_be_bytes().into())).is_some())
                .count()
        };
        assert_eq!(spoke(&mut rejections, start), SOURCES_MAX);
        assert_eq!(spoke(&mut rejections, start + COMPLAINT_INTERVAL), SOURCES_MAX);
    }
}
