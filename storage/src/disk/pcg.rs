//! A seeded random number generator for fault injection in tests and the simulator.
//!
//! The algorithm is PCG-XSH-RR 64/32 (O'Neill, 2014). Failures are reproduced from their seeds, so the
//! sequence that a seed produces must never change.

use rand_pcg::Pcg32;
use rand_pcg::rand_core::Rng as _;

/// The default stream of the PCG reference implementation. `Pcg32` uses `2 * STREAM + 1` as its increment.
const STREAM: u64 = 1_442_695_040_888_963_407 >> 1;

/// A deterministic random number generator. It is not suitable for cryptography.
#[derive(Clone, Debug)]
pub struct Pcg(Pcg32);

impl Pcg {
    /// Creates a generator whose entire sequence is determined by `seed`.
    pub fn new(seed: u64) -> Pcg {
        Pcg(Pcg32::new(seed, STREAM))
    }

    /// Returns 32 random bits.
    pub fn next_u32(&mut self) -> u32 {
        self.0.next_u32()
    }

    /// Returns 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        // The first draw is the high half. `RngCore::next_u64` uses the opposite order, which would change
        // the sequence of every recorded seed.
        u64::from(self.next_u32()) << 32 | u64::from(self.next_u32())
    }

    /// Returns a number in `0..bound`. For bounds up to 2^32, the modulo bias is at most 2^-32.
    ///
    /// # Panics
    ///
    /// Panics if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "the bound must be greater than 0");
        self.next_u64() % bound
    }

    /// Returns `true` with probability `1 / n`.
    ///
    /// # Panics
    ///
    /// Panics if `n` is 0.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_seeds_give_equal_values_and_different_seeds_differ() {
        let draw = |seed| (0..8).map(|_| Pcg::new(seed).next_u64()).collect::<Vec<_>>();
        assert_eq!(draw(1), draw(1));
        assert_ne!(draw(1), draw(2));
        let mut rng = Pcg::new(3);
        assert!((0..1000).all(|_| rng.below(7) < 7));
    }

    /// The expected values come from an independent implementation of the algorithm. If this test fails,
    /// recorded simulator seeds no longer reproduce their runs.
    #[test]
    fn seeds_produce_the_recorded_sequences() {
        for (seed, expected) in [
            (0, (0xe823_a24e, 0x7a7e_cbd9, 0x89fd_6c06_ae64_6aa8, 27)),
            (1, (0x5435_2d7f, 0x6ac2_0236, 0x0768_dd4c_7556_0a43, 352)),
            (42, (0xc2f5_7bd6, 0x6b07_c4a9, 0x72b7_b29b_4421_5383, 218)),
            (u64::MAX, (0xd931_3036, 0xcd4b_6992, 0x7b8e_c69e_999d_d010, 569)),
        ] {
            let mut rng = Pcg::new(seed);
            let drawn = (rng.next_u32(), rng.next_u32(), rng.next_u64(), rng.below(1000));
            assert_eq!(drawn, expected, "seed {seed}");
        }
    }
}
