//! A seeded random number generator for workloads.
//!
//! It uses SplitMix64 (Steele, Lea and Flood, 2014). A seed produces the same sequence on every machine, so a
//! failed run can be repeated.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};

/// A deterministic random number generator. It is not suitable for cryptography.
#[derive(Clone, Debug)]
pub struct Random(SplitMix64);

impl Random {
    /// Creates a generator whose initial state is `seed`.
    pub fn new(seed: u64) -> Random {
        Random(SplitMix64::from_seed(seed.to_le_bytes()))
    }

    /// Returns 64 random bits.
    pub fn bits(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns `len` random bytes, which do not compress.
    pub fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.0.fill_bytes(&mut bytes);
        bytes
    }

    /// Returns a number in `0..bound`.
    ///
    /// The number is the high half of a 128-bit product. For bounds below 2^32, its bias is less than 2^-32.
    ///
    /// # Panics
    ///
    /// Panics if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        assert_ne!(bound, 0);
        ((u128::from(self.bits()) * u128::from(bound)) >> 64) as u64
    }

    /// Returns a number in `low..=high`.
    ///
    /// # Panics
    ///
    /// Panics if `low` is greater than `high`.
    pub fn between(&mut self, low: i64, high: i64) -> i64 {
        assert!(low <= high, "{low} > {high}");
        low + self.below((high - low) as u64 + 1) as i64
    }

    /// Returns true with a probability of `percent` / 100.
    pub fn percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// Returns a random element of `choices`.
    ///
    /// # Panics
    ///
    /// Panics if `choices` is empty.
    pub fn pick<'a, T>(&mut self, choices: &'a [T]) -> &'a T {
        &choices[self.below(choices.len() as u64) as usize]
    }

    /// Returns an index into `weights`, with a probability proportional to the weight at that index.
    ///
    /// # Panics
    ///
    /// Panics if the weights add up to 0.
    pub fn weighted(&mut self, weights: impl IntoIterator<Item = u64, IntoIter: Clone>) -> usize {
        let weights = weights.into_iter();
        let mut remaining = self.below(weights.clone().sum());
        for (index, weight) in weights.enumerate() {
            match remaining.checked_sub(weight) {
                Some(rest) => remaining = rest,
                None => return index,
            }
        }
        unreachable!("the drawn number exceeds the sum of the weights by {remaining}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Recorded seeds are only useful while these sequences stay the same.
    #[test]
    fn seeds_produce_the_reference_splitmix64_sequence() {
        let first_three = |seed| {
            let mut random = Random::new(seed);
            [random.bits(), random.bits(), random.bits()]
        };
        assert_eq!(first_three(0), [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4, 0x06c4_5d18_8009_454f]);
        assert_eq!(
            first_three(1_234_567),
            [0x599e_d017_fb08_fc85, 0x2c73_f084_5854_0fa5, 0x883e_bce5_a3f2_7c77]
        );
    }

    #[test]
    fn same_seed_repeats_and_covers_the_whole_range() {
        let draw = || {
            let mut random = Random::new(7);
            (0..200).map(|_| random.between(-2, 2)).collect::<Vec<_>>()
        };
        assert_eq!(draw(), draw());
        for value in -2..=2 {
            assert!(draw().contains(&value), "{value} never drawn");
        }
    }

    #[test]
    fn weighted_choice_follows_the_weights() {
        let mut random = Random::new(1);
        let mut counts = [0; 3];
        for _ in 0..10_000 {
            counts[random.weighted([0, 25, 75])] += 1;
        }
        assert_eq!(counts[0], 0);
        assert!((2_300..2_700).contains(&counts[1]), "{counts:?}");
    }
}
