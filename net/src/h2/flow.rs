//! Flow-control windows (RFC 9113 §5.2 and §6.9).
//!
//! A send window can become negative, because the peer may lower SETTINGS_INITIAL_WINDOW_SIZE after data has
//! been sent.
//!
//! Credit for a receive window is normally returned as soon as half of it has been consumed. The window also
//! doubles each time, up to a maximum, so that it soon stops limiting the speed of an upload. The connection
//! withholds the credit of a stream while its client must be slowed down (see `connection::credit`), and a
//! receive window can then become negative too.

use super::settings::WINDOW_MAX;

/// The number of bytes that the peer currently allows this side to send.
#[derive(Clone, Copy, Debug)]
pub struct SendWindow(i64);

impl SendWindow {
    /// Creates a window of `size` bytes.
    pub fn new(size: u32) -> SendWindow {
        SendWindow(i64::from(size))
    }

    /// Returns the number of bytes that may be sent now, which is 0 if the window is negative.
    pub fn available(self) -> usize {
        self.0.max(0) as usize
    }

    /// Records that `bytes` bytes were sent. `bytes` must not exceed [`Self::available`].
    pub fn take(&mut self, bytes: usize) {
        debug_assert!(bytes <= self.available(), "{bytes} sent into a window of {}", self.0);
        self.0 -= bytes as i64;
    }

    /// Applies a WINDOW_UPDATE increment or a (possibly negative) change of the initial window size.
    ///
    /// Returns `false` if the window now exceeds 2^31-1 bytes, which is a flow-control error.
    #[must_use]
    pub fn adjust(&mut self, bytes: i64) -> bool {
        self.0 += bytes;
        self.0 <= i64::from(WINDOW_MAX)
    }
}

/// The number of bytes that this side currently allows the peer to send.
#[derive(Clone, Copy, Debug)]
pub struct RecvWindow {
    available: i64,
    /// Bytes received since credit was last returned. `available + consumed == size`, unless [`Self::ensure`]
    /// has granted extra credit.
    consumed: u32,
    size: u32,
    size_max: u32,
}

impl RecvWindow {
    /// Creates a window of `size` bytes that may grow to `size_max` bytes. `size` must not exceed `size_max`.
    pub fn new(size: u32, size_max: u32) -> RecvWindow {
        RecvWindow { available: size.into(), consumed: 0, size, size_max }
    }

    /// Records that `bytes` bytes were received. Returns `false` if the peer exceeded the window by more than
    /// `slack` bytes, which is the size of a reduction that it may not have seen yet.
    #[must_use]
    pub fn take(&mut self, bytes: usize, slack: u32) -> bool {
        if bytes > 0 && bytes as i64 > self.available + i64::from(slack) {
            return false;
        }
        self.available -= bytes as i64;
        self.consumed = self.consumed.saturating_add(bytes as u32).min(self.size_max);
        true
    }

    /// Applies a change of SETTINGS_INITIAL_WINDOW_SIZE by `bytes`.
    pub fn shift(&mut self, bytes: i64) {
        self.available += bytes;
    }

    /// Returns whether the peer may send at least `bytes` bytes.
    pub fn allows(&self, bytes: usize) -> bool {
        self.available >= bytes as i64
    }

    /// Keeps the window from growing beyond `size_max` bytes, or beyond its current size if that is more.
    pub fn limit_growth(&mut self, size_max: u32) {
        self.size_max = self.size_max.min(size_max).max(self.size);
    }

    /// Returns the WINDOW_UPDATE increment to send, if at least half of the window has been consumed. The
    /// increment includes the growth of the window.
    pub fn refill(&mut self) -> Option<u32> {
        if self.consumed < self.size / 2 {
            return None;
        }
        let growth = self.size.min(self.size_max - self.size);
        self.size += growth;
        let increment = self.consumed + growth;
        self.consumed = 0;
        self.available += i64::from(increment);
        Some(increment)
    }

    /// Opens the window to at least `bytes` (capped at about 1 GiB), for a message whose length is already
    /// known.
    ///
    /// Returns the WINDOW_UPDATE increment to send, or `None` if the window is already large enough.
    pub fn ensure(&mut self, bytes: usize) -> Option<u32> {
        let bytes = bytes.min(WINDOW_MAX as usize / 2) as i64;
        let increment = u32::try_from(bytes - self.available).ok().filter(|missing| *missing > 0)?;
        self.consumed = self.consumed.saturating_sub(increment);
        self.available = bytes;
        Some(increment)
    }
}

/// Size in bytes to which the receive window of a connection may grow.
pub const CONNECTION_WINDOW_MAX: u32 = 16 << 20;
/// Size in bytes to which the receive window of a stream may grow.
pub const STREAM_WINDOW_MAX: u32 = 4 << 20;

#[cfg(test)]
mod tests {
    use super::super::settings::WINDOW_DEFAULT;
    use super::*;

    #[test]
    fn send_window_can_go_negative_and_recover() {
        let mut window = SendWindow::new(100);
        window.take(80);
        assert!(window.adjust(-100));
        assert_eq!(window.available(), 0);
        assert!(window.adjust(90));
        assert_eq!(window.available(), 10);
        assert!(!window.adjust(i64::from(WINDOW_MAX)));
    }

    #[test]
    fn receive_window_refills_at_half_and_grows() {
        let mut window = RecvWindow::new(WINDOW_DEFAULT, 200_000);
        assert!(window.take(30_000, 0));
        assert_eq!(window.refill(), None);
        assert!(window.take(10_000, 0));
        assert_eq!(window.refill(), Some(40_000 + 65_535));
        assert!(window.take(131_070, 0));
        assert_eq!(window.refill(), Some(131_070 + 200_000 - 131_070));
        assert!(window.take(200_000, 0));
        assert!(!window.take(1, 0));
    }

    #[test]
    fn known_message_length_opens_the_window_in_one_update() {
        let mut window = RecvWindow::new(WINDOW_DEFAULT, STREAM_WINDOW_MAX);
        assert_eq!(window.ensure(1000), None);
        assert_eq!(window.ensure(1_000_000), Some(1_000_000 - 65_535));
        assert!(window.take(1_000_000, 0));
        assert!(!window.take(1, 0));
    }

    proptest::proptest! {
        #[test]
        fn windows_never_overflow(steps in proptest::collection::vec((0usize..3, 0usize..3_000_000), 0..200)) {
            let mut window = RecvWindow::new(WINDOW_DEFAULT, CONNECTION_WINDOW_MAX);
            for (kind, bytes) in steps {
                match kind {
                    0 => { let _ = window.take(bytes, 0); }
                    1 => { window.refill(); }
                    _ => { window.ensure(bytes); }
                }
                assert!(window.available <= WINDOW_MAX.into());
            }
        }
    }
}
