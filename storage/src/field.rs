//! Reads and writes the little-endian integer fields of on-disk formats, at byte offsets.
//!
//! Each function panics if the field does not fit in the slice, so callers must check the length first.

/// Reads the `u16` at byte offset `at`.
///
/// # Panics
///
/// Panics if the field extends beyond `bytes`.
#[inline]
pub fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(bytes[at..at + 2].try_into().expect("two bytes"))
}

/// Reads the `u32` at byte offset `at`.
///
/// # Panics
///
/// Panics if the field extends beyond `bytes`.
#[inline]
pub fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

/// Reads the `u64` at byte offset `at`.
///
/// # Panics
///
/// Panics if the field extends beyond `bytes`.
#[inline]
pub fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

/// Writes `value` at byte offset `at`.
#[inline]
pub(crate) fn put_u32(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

/// Writes `value` at byte offset `at`.
#[inline]
pub(crate) fn put_u64(bytes: &mut [u8], at: usize, value: u64) {
    bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
}
