//! Jump pointers, which find an old version of a key in O(log versions) steps.
//!
//! The records of a key form a skew-binary list (Myers, "An applicative random-access stack", 1983). They are
//! grouped into perfect binary trees of sizes 1, 3, 7 and so on. If the two newest trees have the same size,
//! a new record joins them and becomes their root. Otherwise it starts a tree of size 1. In both cases its
//! jump pointer leads to the root of the next older tree.
//!
//! Computing the next pointer needs only the roots, of which there are at most 2 log n. [`JumpTable`] keeps
//! them in memory for frequently written keys. The table is bounded and is lost on restart. A key without an
//! entry starts a new list, and its older records remain reachable one by one through `prev`. The table
//! therefore affects only the speed of reads, never their results.

use crate::types::Seq;

/// The number of recent records for which the table has a slot. A key that is written less often than that has
/// a short chain compared with the whole history.
const SLOTS: u64 = 64 * 1024;

/// The version from which a key gets an entry. Most Kubernetes objects never reach it.
const VERSION_MIN: i64 = 4;

/// The trees of one key, oldest first. Each element holds the number of records in the tree and its root.
type Stack = Vec<(u64, Seq)>;

/// The tree roots of frequently written keys, in a ring with one slot for each recent record.
///
/// The slot of a key's newest record holds its roots, the last of which is that record. Records are numbered
/// consecutively, so the ring is written in order and needs no hashing.
#[derive(Debug, Default)]
pub struct JumpTable {
    /// The slots, which are allocated when they are first used.
    ring: Vec<Stack>,
}

impl JumpTable {
    /// Registers record `seq` as the successor of `prev` and returns its jump pointer.
    ///
    /// `version` is the key's version in the new record, or 0 for a tombstone.
    pub fn push(&mut self, prev: Option<Seq>, seq: Seq, version: i64) -> Option<Seq> {
        let prev = prev?;
        if seq.0 - prev.0 > SLOTS {
            return None;
        }
        let slot = self.ring.get_mut((prev.0 % SLOTS) as usize);
        let mut stack = match slot.filter(|stack| stack.last().is_some_and(|(_, root)| *root == prev)) {
            Some(stack) => std::mem::take(stack),
            // Skip keys with few versions. Version 1 with a predecessor is not skipped: that key was deleted
            // and created again, which lock keys do indefinitely.
            None if version != 1 && version < VERSION_MIN => return None,
            None => vec![(1, prev)],
        };
        match stack[..] {
            [.., (a, _), (b, _)] if a == b => {
                stack.truncate(stack.len() - 2);
                stack.push((a + b + 1, seq));
            }
            _ => stack.push((1, seq)),
        }
        let jump = stack.len().checked_sub(2).map(|below| stack[below].1);
        let slot = (seq.0 % SLOTS) as usize;
        if slot >= self.ring.len() {
            self.ring.resize_with(slot + 1, Stack::new);
        }
        self.ring[slot] = stack;
        jump
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the steps from the newest record to record `target`, using the same rule as `Records::seq_at`.
    fn hops(jumps: &[Option<Seq>], target: u64) -> usize {
        let (mut at, mut hops) = (jumps.len() as u64, 0);
        while at > target {
            at = match jumps[at as usize - 1] {
                Some(jump) if jump.0 > target => jump.0,
                _ => at - 1,
            };
            hops += 1;
        }
        hops
    }

    fn chain(len: u64) -> Vec<Option<Seq>> {
        let mut table = JumpTable::default();
        (1..=len).map(|n| table.push((n > 1).then(|| Seq(n - 1)), Seq(n), n as i64)).collect()
    }

    /// Without jump pointers, reclaim would visit every record of a lock key, for example all of an hour's
    /// acquisitions.
    #[test]
    fn repeatedly_recreated_key_gets_jump_pointers() {
        let mut table = JumpTable::default();
        let version = |n: u64| (n % 2) as i64;
        let jumps: Vec<_> =
            (1..=100_000).map(|n| table.push((n > 1).then(|| Seq(n - 1)), Seq(n), version(n))).collect();
        assert!((1..=100_000).all(|target| hops(&jumps, target) < 100));
    }

    #[test]
    fn any_of_100_000_versions_is_reached_in_at_most_42_hops() {
        let jumps = chain(100_000);
        let worst = (1..=100_000).map(|target| hops(&jumps, target)).max().unwrap();
        assert!(worst <= 42, "{worst} hops");
    }

    #[test]
    fn jump_pointers_lead_only_to_older_records() {
        for (i, jump) in chain(5_000).into_iter().enumerate() {
            assert!(jump.is_none_or(|j| j.0 < i as u64 + 1), "record {} jumps to {jump:?}", i + 1);
        }
    }

    #[test]
    fn key_without_an_entry_starts_a_new_list() {
        let mut table = JumpTable::default();
        assert_eq!(table.push(None, Seq(1), 1), None);
        assert_eq!(table.push(Some(Seq(900)), Seq(901), 800), Some(Seq(900)));
        assert_eq!(table.push(Some(Seq(901)), Seq(902), 801), None);
        assert_eq!(table.push(Some(Seq(902)), Seq(903), 802), Some(Seq(902)));
    }

    #[test]
    fn table_is_bounded_and_keeps_a_frequently_written_key() {
        let (mut table, mut longest_jump) = (JumpTable::default(), 0);
        for n in 1..3 * SLOTS {
            // Every other record belongs to one key.
            let jump = table.push(Some(Seq(2 * n - 1)), Seq(2 * n + 1), 10);
            longest_jump = longest_jump.max(jump.map_or(0, |jump| 2 * n + 1 - jump.0));
            assert!(table.ring.len() as u64 <= SLOTS);
        }
        assert!(longest_jump > SLOTS, "{longest_jump}");
    }

    #[test]
    fn roots_of_an_older_record_in_the_same_slot_are_not_used() {
        let mut table = JumpTable::default();
        assert_eq!(table.push(Some(Seq(5)), Seq(6), 10), Some(Seq(5)));
        assert_eq!(table.push(Some(Seq(SLOTS + 6)), Seq(SLOTS + 7), 10), Some(Seq(SLOTS + 6)));
    }
}
