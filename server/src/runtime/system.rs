//! The wall clock and the kernel's random number generator.

use std::time::{Duration, Instant, SystemTime};

use rustix::rand::{GetRandomFlags, getrandom};
use service::WallClock;

/// Returns the current Unix time paired with the monotonic time. A time before 1970 is reported as 0.
pub(crate) fn wall_clock() -> WallClock {
    let (since_epoch, now) = (SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default(), Instant::now());
    // The reading is dated to the start of its second, so that the times derived from it do not lag.
    let at = now.checked_sub(Duration::from_nanos(since_epoch.subsec_nanos().into())).unwrap_or(now);
    WallClock { at, unix_seconds: since_epoch.as_secs() }
}

/// Returns `LEN` cryptographically secure random bytes. `LEN` should be at most 256.
///
/// # Panics
///
/// Panics if `getrandom(2)` fails or returns fewer bytes, which it may do for more than 256 bytes.
pub fn random<const LEN: usize>() -> [u8; LEN] {
    let mut bytes = [0; LEN];
    let filled = getrandom(&mut bytes[..], GetRandomFlags::empty()).expect("getrandom failed");
    assert_eq!(filled, LEN, "getrandom returned fewer bytes than requested");
    bytes
}
