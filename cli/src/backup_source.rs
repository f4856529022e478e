//! The flags and the output that the commands which read a continuous backup have in common.

use std::path::PathBuf;

use ::backup::{Identities, Rebuilt, RestorePoint, Target, Time};
use clap::Args;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use storage::shell;

use crate::output::Progress;

/// The flags with which a command reads an encrypted backup. The command must have the flag `--from`.
#[derive(Debug, Args)]
pub(crate) struct IdentityArgs {
    /// Decrypt the backup with the private keys in this file from age-keygen; may be repeated
    #[arg(long, value_name = "FILE", requires = "from")]
    identity: Vec<PathBuf>,
}

impl IdentityArgs {
    /// Opens the backup at `url` for reading.
    pub(crate) fn open(&self, url: &str) -> Result<Target, ::backup::Error> {
        Ok(Target::open(url)?.with_identities(Identities::load(&self.identity)?))
    }

    /// Returns these flags for a command that a message advises, each after a space.
    pub(crate) fn flags(&self) -> String {
        let flag = |path: &PathBuf| format!(" --identity {}", shell::path(path));
        self.identity.iter().map(flag).collect()
    }
}

/// Returns a function that shows the progress of one step after another.
pub(crate) fn show_progress() -> impl FnMut(&'static str, u64, u64) {
    let mut current: Option<(&str, Progress)> = None;
    move |step, done, total| {
        current.take_if(|(shown, _)| *shown != step);
        current.get_or_insert_with(|| (step, Progress::new(step))).1.update(done, total);
    }
}

/// The value of `--to-time` has not been reached yet.
#[derive(Debug, thiserror::Error)]
#[error("{0} is in the future. Check the time zone, or leave out --to-time to restore the newest state")]
pub(crate) struct FutureTime(Time);

/// Returns the point that the flags `--to-revision` and `--to-time` name.
pub(crate) fn restore_point(revision: Option<i64>, time: Option<Time>) -> Result<RestorePoint, FutureTime> {
    match (revision, time) {
        (Some(revision), _) => Ok(RestorePoint::Revision(revision)),
        (None, Some(time)) if time > Time::now() => Err(FutureTime(time)),
        (None, Some(time)) => Ok(RestorePoint::Time(time)),
        (None, None) => Ok(RestorePoint::Latest),
    }
}

/// Returns the sentence that says to which revision a point has led.
pub(crate) fn describe_choice(Rebuilt { chain, revision, time, .. }: &Rebuilt) -> String {
    format!("Chose revision {revision} of chain {chain}, which the backup received at {time}.")
}

/// The reason why a point in time cannot be parsed.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum TimeError {
    #[error(transparent)]
    Duration(#[from] humantime::DurationError),
    #[error("expected a time such as 2026-03-01T14:29:59Z, \"2026-03-01 15:29:59\" or \"5m ago\"")]
    Syntax,
    #[error("the local clock skipped or repeated this time; add the offset from UTC, such as +01:00")]
    Ambiguous,
}

/// Parses the value of `--to-time`.
pub(crate) fn parse_to_time(text: &str) -> Result<Time, TimeError> {
    parse_time(text, Time::now(), TimeZone::system())
}

/// Parses a time with an offset, a date and time in `zone`, or a duration before `now`. It rounds down.
fn parse_time(text: &str, now: Time, zone: TimeZone) -> Result<Time, TimeError> {
    if let Some(duration) = text.strip_suffix(" ago") {
        return Ok(now.minus(humantime::parse_duration(duration)?));
    }
    // `date --rfc-3339` and `date '+%F %T %z'` are accepted too.
    let timestamp = match text.parse().or_else(|_| Timestamp::strptime("%F %T %z", text)) {
        Ok(timestamp) => timestamp,
        Err(_) => {
            let local: DateTime = text.parse().map_err(|_| TimeError::Syntax)?;
            zone.to_ambiguous_timestamp(local).unambiguous().map_err(|_| TimeError::Ambiguous)?
        }
    };
    Ok(Time(timestamp.as_millisecond()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_parsed_in_each_format_and_ambiguous_ones_are_rejected() {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let expected = Time(1_772_375_399_000);
        let parse = |text| parse_time(text, Time(expected.0 + 300_000), zone.clone());
        for text in [
            "2026-03-01T14:29:59Z",
            "2026-03-01T14:29:59.0009Z",
            "2026-03-01 16:29:59+02:00",
            "2026-03-01 16:29:59 +0200",
            "2026-03-01 15:29:59",
            "5m ago",
        ] {
            assert_eq!(parse(text), Ok(expected), "{text}");
        }
        for text in ["", "yesterday", "5 ago", "2026-10-25 02:30:00", "2026-03-29 02:30:00"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
