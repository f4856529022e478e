//! The [`Budget`] that bounds one slice of incremental work.

/// The amount of work that a task may still do before it must yield, measured in keys scanned.
///
/// Scanning one key in memory takes 20 to 50 ns, so a few thousand keys take about 0.1 ms. Work is counted
/// rather than timed so that simulator runs are deterministic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Budget(pub u32);

impl Budget {
    /// The budget of one request in one event-loop iteration.
    pub const SLICE: Budget = Budget(4096);

    /// The units that it takes to find an older version of a key. The search reads and verifies records at
    /// random places in the history, which takes 1 to 2 µs.
    pub const OLD_VERSION_UNITS: u32 = 16;

    /// Spends one unit. Returns `false` if the budget was already used up.
    #[inline]
    pub fn spend(&mut self) -> bool {
        let left = self.0 > 0;
        self.0 = self.0.saturating_sub(1);
        left
    }

    /// Charges for processing `bytes` bytes, at one unit per full KiB.
    #[inline]
    pub fn charge(&mut self, bytes: usize) {
        self.pay(u32::try_from(bytes >> 10).unwrap_or(u32::MAX));
    }

    /// Spends `keys` units, or the rest of the budget if that is less.
    #[inline]
    pub fn pay(&mut self, keys: u32) {
        self.0 = self.0.saturating_sub(keys);
    }
}
