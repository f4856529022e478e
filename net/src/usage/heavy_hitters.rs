//! A table of fixed size that keeps the items with the most requests and the items with the most bytes.
//!
//! This is the summary of Misra and Gries ("Finding repeated elements", 1982), in the weighted form of Anderson
//! and others ("A high-performance algorithm for identifying frequent items in data streams", 2017). Each item has
//! one *score* for requests and one for bytes. When the table is full, all scores are lowered until at most
//! [`KEPT_MAX`] of each kind are positive, and the items without a positive score are removed.
//!
//! Lowering the scores by `d` removes at least `d * (KEPT_MAX + 1)` from their sum. An item's count is therefore
//! never too high, and too low by at most `total / (KEPT_MAX + 1)`.

use std::collections::HashMap;
use std::hash::Hash;

use foldhash::fast::FixedState;

/// Number of items that each of the two scores keeps in a full table.
const KEPT_MAX: usize = 64;
/// Number of items at which the table is full. A hash table of 256 buckets holds exactly this many.
const ITEMS_MAX: usize = 224;

/// An amount of gRPC traffic. Bytes are those of uncompressed protobuf messages, without framing or headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Number of request messages.
    pub requests: u64,
    /// Total length of the request messages.
    pub received_bytes: u64,
    /// Total length of the response messages.
    pub sent_bytes: u64,
}

impl Traffic {
    #[inline]
    pub(super) fn bytes(&self) -> u64 {
        self.received_bytes + self.sent_bytes
    }

    pub(super) fn add(&mut self, more: Traffic) {
        self.requests += more.requests;
        self.received_bytes += more.received_bytes;
        self.sent_bytes += more.sent_bytes;
    }
}

#[derive(Debug, Default)]
struct Entry {
    /// The traffic since the item was last inserted.
    traffic: Traffic,
    /// The scores for requests and for bytes.
    scores: [u64; 2],
}

/// The busiest items of type `T`. All memory is allocated at the start.
#[derive(Debug)]
pub(super) struct HeavyHitters<T> {
    /// Items that are chosen to collide can only turn a lookup into a scan of this small table, so the hash
    /// function needs no secret.
    entries: HashMap<T, Entry, FixedState>,
    /// Holds the entries while their scores are lowered, and is otherwise empty.
    scratch: Vec<(T, Entry)>,
}

impl<T: Hash + Eq> HeavyHitters<T> {
    pub(super) fn new() -> HeavyHitters<T> {
        HeavyHitters {
            entries: HashMap::with_capacity_and_hasher(ITEMS_MAX, FixedState::default()),
            scratch: Vec::with_capacity(ITEMS_MAX),
        }
    }

    pub(super) fn add(&mut self, item: T, traffic: Traffic) {
        if self.entries.len() == ITEMS_MAX {
            self.make_room();
        }
        let entry = self.entries.entry(item).or_default();
        entry.traffic.add(traffic);
        entry.scores[0] += traffic.requests;
        entry.scores[1] += traffic.bytes();
    }

    /// Removes and returns all items, in no particular order.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = (T, Traffic)> {
        self.entries.drain().map(|(item, entry)| (item, entry.traffic))
    }

    fn make_room(&mut self) {
        // Removing entries in place would leave markers behind, which eventually make the hash table grow.
        self.scratch.extend(self.entries.drain());
        for kind in 0..2 {
            let (_, (_, first_dropped), _) = self
                .scratch
                .select_nth_unstable_by_key(ITEMS_MAX - KEPT_MAX - 1, |(_, entry)| entry.scores[kind]);
            let decrement = first_dropped.scores[kind];
            for (_, entry) in &mut self.scratch {
                entry.scores[kind] = entry.scores[kind].saturating_sub(decrement);
            }
        }
        for (item, entry) in self.scratch.drain(..).filter(|(_, entry)| entry.scores != [0, 0]) {
            self.entries.insert(item, entry);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn counts_stay_within_the_error_bound_and_the_table_never_grows(
            stream in prop::collection::vec(
                (prop_oneof![1 => 0..4u32, 6 => 0..5000u32], 0..3u64, prop_oneof![50 => 0..100u64, 1 => 0..100_000u64]),
                0..3000,
            ),
        ) {
            let mut table = HeavyHitters::new();
            let capacity = (table.entries.capacity(), table.scratch.capacity());
            let (mut exact, mut total) = (HashMap::<u32, Traffic>::new(), Traffic::default());
            for (item, requests, sent_bytes) in stream {
                let traffic = Traffic { requests, received_bytes: 1, sent_bytes };
                table.add(item, traffic);
                exact.entry(item).or_default().add(traffic);
                total.add(traffic);
            }
            prop_assert_eq!((table.entries.capacity(), table.scratch.capacity()), capacity);
            let found: HashMap<_, _> = table.drain().collect();
            for (item, exact) in exact {
                let found = found.get(&item).copied().unwrap_or_default();
                for measure in [|traffic: &Traffic| traffic.requests, Traffic::bytes] {
                    prop_assert!(measure(&found) <= measure(&exact));
                    prop_assert!(measure(&exact) - measure(&found) <= measure(&total) / (KEPT_MAX as u64 + 1));
                }
            }
        }
    }

    #[test]
    fn steady_item_is_found_although_the_table_first_fills_with_larger_ones() {
        let requests = |requests| Traffic { requests, ..Traffic::default() };
        let mut table = HeavyHitters::new();
        (1..=ITEMS_MAX).for_each(|item| table.add(item, requests(50 + item as u64 % 7)));
        for item in 1000..21_000 {
            table.add(if item % 10 == 0 { 0 } else { item }, requests(1));
        }
        assert_eq!(table.drain().max_by_key(|(_, traffic)| traffic.requests), Some((0, requests(2000))));
    }
}
