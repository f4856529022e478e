//! The wall clock.

use std::time::{Duration, Instant, SystemTime};

use service::WallClock;

/// Returns the current Unix time paired with the monotonic time. A time before 1970 is reported as 0.
pub(crate) fn wall_clock() -> WallClock {
    let (since_epoch, now) = (SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default(), Instant::now());
    // The reading is dated to the start of its second, so that the times derived from it do not lag.
    let at = now.checked_sub(Duration::from_nanos(since_epoch.subsec_nanos().into())).unwrap_or(now);
    WallClock { at, unix_seconds: since_epoch.as_secs() }
}
