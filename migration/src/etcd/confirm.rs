//! Repeats a read of the files of a running etcd.
//!
//! The files change while they are read, so a read can fail without any fault. An error therefore counts only if it is
//! the same several times in a row.

use std::path::Path;
use std::time::Duration;

use crate::error::ImportError;

/// The number of times that the files are read before the check gives up, and the pause after each.
const ATTEMPTS_MAX: usize = 60;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(250);

/// The number of consecutive attempts that must fail in the same way before the error is reported.
const CONFIRMATIONS: usize = 3;

/// Repeats `read` until it succeeds or has failed [`CONFIRMATIONS`] times in a row with the same message. The
/// message of a torn read of the WAL has the offset of the newest write, and so does not repeat.
pub(crate) fn confirm<T>(
    path: &Path,
    read: impl FnMut() -> Result<T, ImportError>,
) -> Result<T, ImportError> {
    confirm_with_pause(path, ATTEMPT_PAUSE, read)
}

fn confirm_with_pause<T>(
    path: &Path,
    pause: Duration,
    mut read: impl FnMut() -> Result<T, ImportError>,
) -> Result<T, ImportError> {
    let (mut last_message, mut count) = (String::new(), 0);
    for _ in 0..ATTEMPTS_MAX {
        let error = match read() {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        let message = error.to_string();
        count = if message == last_message { count + 1 } else { 1 };
        if count >= CONFIRMATIONS && !matches!(error, ImportError::Changing(_)) {
            return Err(error);
        }
        last_message = message;
        std::thread::sleep(pause);
    }
    Err(ImportError::Changing(path.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the outcome of reads that fail at the `offsets` in turn, and then succeed. An offset of 0
    /// stands for a read that is known to be inconsistent.
    fn confirm_reads(offsets: impl IntoIterator<Item = usize>) -> Result<(), ImportError> {
        let mut offsets = offsets.into_iter();
        confirm_with_pause(Path::new("wal"), Duration::ZERO, || match offsets.next() {
            None => Ok(()),
            Some(0) => Err(ImportError::Changing("wal".into())),
            Some(offset) => Err(ImportError::Damaged("wal".into(), format!("offset {offset}"))),
        })
    }

    #[test]
    fn damage_is_reported_only_if_it_repeats() {
        assert!(confirm_reads([8, 16, 16, 24, 24, 0, 24, 0, 0, 0, 0]).is_ok());
        assert!(matches!(confirm_reads([8, 16, 16, 16]), Err(ImportError::Damaged(..))));
        assert!(matches!(confirm_reads(1..), Err(ImportError::Changing(_))));
        assert!(matches!(confirm_reads(std::iter::repeat(0)), Err(ImportError::Changing(_))));
    }
}
