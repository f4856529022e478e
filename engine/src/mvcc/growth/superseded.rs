//! Counts the bytes of old versions by the compaction that frees them.

use crate::types::Revision;

/// The maximum number of buckets. Beyond it, the two smallest neighbours are merged.
pub(super) const BUCKETS_MAX: usize = 16;

/// A bucket takes new bytes until it holds this fraction of all bytes. After a compaction, the count is too high by at
/// most one bucket.
const BUCKET_SHARE_DIVISOR: u64 = 8;

/// Versions that a compaction at `revision` frees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Bucket {
    pub revision: Revision,
    pub bytes: u64,
}

/// The bytes of versions that have been overwritten or deleted, but not freed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SupersededBytes {
    /// The buckets, oldest first.
    buckets: Vec<Bucket>,
    total: u64,
}

impl SupersededBytes {
    pub(super) fn total(&self) -> u64 {
        self.total
    }

    pub(super) fn buckets(&self) -> &[Bucket] {
        &self.buckets
    }

    /// Adds a version of `bytes` that the transaction of `revision` has superseded.
    pub(super) fn add(&mut self, revision: Revision, bytes: u64) {
        match self.buckets.last_mut() {
            _ if bytes == 0 => {}
            Some(last) if last.bytes < self.total / BUCKET_SHARE_DIVISOR => {
                *last = Bucket { revision, bytes: last.bytes + bytes };
                self.total += bytes;
            }
            _ => self.push(Bucket { revision, bytes }),
        }
    }

    /// Adds `bucket` as the newest one.
    pub(super) fn push(&mut self, bucket: Bucket) {
        if self.buckets.len() == BUCKETS_MAX {
            let pair_bytes = |&first: &usize| self.buckets[first].bytes + self.buckets[first + 1].bytes;
            let first = (0..BUCKETS_MAX - 1).min_by_key(pair_bytes).expect("there are several buckets");
            let merged = self.buckets.remove(first);
            self.buckets[first].bytes += merged.bytes;
        }
        self.buckets.push(bucket);
        self.total += bucket.bytes;
    }

    /// Forgets the versions that a compaction at `compacted` has freed.
    pub(super) fn expire(&mut self, compacted: Revision) {
        self.buckets.retain(|bucket| bucket.revision > compacted);
        self.total = self.buckets.iter().map(|bucket| bucket.bytes).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_after_any_compaction_is_never_too_low_and_at_most_a_sixth_too_high() {
        const LAST: i64 = 3000;
        let bytes_of = |revision: i64| (revision as u64).pow(2) % 997;
        let mut superseded = SupersededBytes::default();
        (1..=LAST).for_each(|revision| superseded.add(Revision(revision), bytes_of(revision)));
        assert_eq!(superseded.buckets().len(), BUCKETS_MAX);
        let error_max = superseded.total() / 6;
        for compacted in 0..=LAST {
            superseded.expire(Revision(compacted));
            let left: u64 = (compacted + 1..=LAST).map(bytes_of).sum();
            assert!(
                (left..=left + error_max).contains(&superseded.total()),
                "at {compacted}: {superseded:?}"
            );
        }
        assert_eq!(superseded.total(), 0);
    }
}
