//! The kernel's random number generator, which names stamps and gives each WAL its nonce.

use rustix::rand::{GetRandomFlags, getrandom};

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
