//! A growable set of page numbers, stored as one bit per page.
//!
//! [`Bitmap`] adds to [`FixedBitSet`] what the pager needs: a count in constant time, searches that start in
//! the middle of the set, and access to the 64-bit words that bitmap pages store on disk.

use fixedbitset::{Block, FixedBitSet};

// The blocks of the bit set are used directly as the words of the file format.
const _: () = assert!(Block::BITS == u64::BITS, "the pager requires a 64-bit target");

/// A set of page numbers that grows as numbers are inserted.
#[derive(Clone, Debug, Default)]
pub struct Bitmap {
    /// The length is always a multiple of 64, so that every word can be read and written as a whole.
    bits: FixedBitSet,
    /// The number of set bits.
    count: u32,
}

impl Bitmap {
    /// Returns the number of elements in the set.
    #[inline]
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Returns whether `no` is in the set.
    #[inline]
    pub fn get(&self, no: u32) -> bool {
        self.bits.contains(no as usize)
    }

    /// Inserts `no` and returns whether it was absent before.
    pub fn set(&mut self, no: u32) -> bool {
        self.bits.grow((no as usize + 1).next_multiple_of(64));
        let added = !self.bits.put(no as usize);
        self.count += u32::from(added);
        added
    }

    /// Removes `no` and returns whether it was present before.
    pub fn clear(&mut self, no: u32) -> bool {
        let present = self.get(no);
        if present {
            self.bits.remove(no as usize);
            self.count -= 1;
        }
        present
    }

    /// Iterates over the elements in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        self.bits.ones().map(|no| no as u32)
    }

    /// Iterates over the elements that are at least `from`, in ascending order.
    pub fn iter_from(&self, from: u32) -> impl Iterator<Item = u32> + '_ {
        let mut next = from;
        std::iter::from_fn(move || {
            let no = self.next_from(next)?;
            next = no + 1;
            Some(no)
        })
    }

    /// Returns the smallest element that is at least `from`.
    pub fn next_from(&self, from: u32) -> Option<u32> {
        self.find_bit(from, self.bits.len(), |word| word)
    }

    /// Returns the smallest number in `from..end` that is not in the set.
    pub fn next_absent(&self, from: u32, end: u32) -> Option<u32> {
        self.find_bit(from, end as usize, |word| !word)
    }

    /// Returns the bits of the 64 numbers that start at `64 * index`. The lowest bit is the first number.
    pub fn word(&self, index: usize) -> u64 {
        self.bits.as_slice().get(index).map_or(0, |&block| block as u64)
    }

    /// Replaces the bits of the 64 numbers that start at `64 * index`. The lowest bit is the first number.
    pub fn set_word(&mut self, index: usize, word: u64) {
        let old = self.word(index);
        if word != old {
            self.bits.grow((index + 1) * 64);
            self.bits.as_mut_slice()[index] = word as Block;
            self.count = self.count - old.count_ones() + word.count_ones();
        }
    }

    /// Returns the first position in `from..end` whose bit is set after `transform` is applied to its word.
    ///
    /// The iterators of [`FixedBitSet`] always start at bit 0, which would make each search linear in the
    /// size of the file.
    fn find_bit(&self, from: u32, end: usize, transform: impl Fn(u64) -> u64) -> Option<u32> {
        let mut index = from as usize / 64;
        let mut word = transform(self.word(index)) & (u64::MAX << (from % 64));
        while word == 0 {
            index += 1;
            if index * 64 >= end {
                return None;
            }
            word = transform(self.word(index));
        }
        let no = index * 64 + word.trailing_zeros() as usize;
        (no < end).then_some(no as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(if cfg!(miri) { 4 } else { 128 }))]
        #[test]
        fn bitmap_matches_a_btree_set(
            steps in prop::collection::vec((any::<bool>(), 0u32..300), 0..200),
            from in 0u32..400,
        ) {
            let mut bits = Bitmap::default();
            let mut set = BTreeSet::new();
            for (add, no) in steps {
                if add {
                    prop_assert_eq!(bits.set(no), set.insert(no));
                } else {
                    prop_assert_eq!(bits.clear(no), set.remove(&no));
                }
                prop_assert_eq!(bits.count() as usize, set.len());
            }
            prop_assert_eq!(bits.iter().collect::<Vec<_>>(), set.iter().copied().collect::<Vec<_>>());
            prop_assert_eq!(bits.next_from(from), set.range(from..).next().copied());
            prop_assert_eq!(bits.next_absent(from, 350), (from..350).find(|no| !set.contains(no)));
        }
    }

    /// Bitmap pages store these words, so their bit order is part of the file format.
    #[test]
    fn words_hold_the_lowest_number_in_the_lowest_bit() {
        let mut bits = Bitmap::default();
        for no in [0, 63, 65] {
            bits.set(no);
        }
        assert_eq!([bits.word(0), bits.word(1), bits.word(2)], [(1 << 63) | 1, 0b10, 0]);
        bits.set_word(1, 1 << 63);
        bits.set_word(4, 0b100);
        assert_eq!((bits.iter().collect::<Vec<_>>(), bits.count()), (vec![0, 63, 127, 258], 4));
    }
}
