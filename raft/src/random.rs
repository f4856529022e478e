//! The seeded random number generator for election timeouts: PCG-XSH-RR 64/32 (O'Neill 2014).
//!
//! Each [`Raft`](crate::Raft) owns one generator and seeds it from its configuration, so a run can be
//! replayed exactly. Recorded simulator seeds and scenario traces depend on the exact sequence. The generator
//! is not cryptographically secure.

use rand_pcg::Pcg32;
use rand_pcg::rand_core::Rng as _;

/// A deterministic source of bounded random numbers.
#[derive(Clone, Debug)]
pub(crate) struct Pcg(Pcg32);

impl Pcg {
    /// Creates a generator. Different values of `stream` give different sequences for the same `seed`.
    pub(crate) fn new(seed: u64, stream: u64) -> Self {
        Self(Pcg32::new(seed, stream))
    }

    /// Returns a value in `[0, bound)` from exactly one draw. The bias is less than `bound / 2^32`.
    pub(crate) fn below(&mut self, bound: u32) -> u32 {
        ((u64::from(self.0.next_u32()) * u64::from(bound)) >> 32) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_the_reference_sequence() {
        // These are the first outputs of the reference implementation's demo, with seed 42 and stream 54.
        let mut rng = Pcg::new(42, 54);
        let drawn: Vec<u32> = (0..3).map(|_| rng.0.next_u32()).collect();
        assert_eq!(drawn, [0xa15c_02b7, 0x7b47_f409, 0xba1d_3330]);
    }

    #[test]
    fn below_returns_every_value_under_the_bound_and_no_other() {
        let mut rng = Pcg::new(7, 1);
        let mut seen = [false; 10];
        for _ in 0..1_000 {
            seen[rng.below(10) as usize] = true;
        }
        assert_eq!(seen, [true; 10]);
    }
}
