//! The wall clock and the kernel's random number generator.

use std::time::{Instant, SystemTime};

use rustix::rand::{GetRandomFlags, getrandom};
use service::WallClock;

/// Returns the current Unix time paired with the monotonic time. A time before 1970 is reported as 0.
pub(crate) fn wall_clock() -> WallClock {
    let unix_seconds = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
    WallClock { at: Instant::now(), unix_seconds }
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
