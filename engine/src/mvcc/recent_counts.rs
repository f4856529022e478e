//! Remembers the counts of the last pages that were read at an old revision.
//!
//! Each page of a list reports the number of keys from its own start to the end of the range. If every page counted
//! those anew, reading the whole list would take quadratic time. The keys of a past revision never change, so a page
//! can instead take the count of an earlier page, and subtract the keys between the two starts. That need not be the
//! page just before it, because a client may spread its requests over the members.
//!
//! Each thread has its own table. It affects only the work of a read, and never its result.

use std::cell::RefCell;
use std::collections::VecDeque;

use crate::request::KeyRange;
use crate::types::Seq;

/// The maximum number of counts, which is the number of lists that can be read at a time. The oldest one is dropped first.
const COUNTS_MAX: usize = 256;

/// The maximum length of the bounds of all counts together, in bytes.
const BOUNDS_BYTES_MAX: usize = 1 << 20;

/// The number of keys that a range had when the record `last` was the newest.
#[derive(Debug)]
struct PageCount {
    last: Seq,
    key: Box<[u8]>,
    range_end: Box<[u8]>,
    count: i64,
}

/// The count of the latest page of each list that has recently been read, oldest first.
#[derive(Debug, Default)]
pub(crate) struct RecentCounts(RefCell<VecDeque<PageCount>>);

impl RecentCounts {
    /// Returns the first key and the count of the smallest known range that ends like `keys` and includes them.
    /// `last` is the last record that the read sees.
    pub(crate) fn enclosing(&self, keys: KeyRange<'_>, last: Seq) -> Option<(Box<[u8]>, i64)> {
        let counts = self.0.borrow();
        let found = &counts[find_enclosing(&counts, keys, last)?];
        Some((found.key.clone(), found.count))
    }

    /// Remembers that there were `count` of `keys` at the record `last`. The count replaces that of the previous page.
    pub(crate) fn insert(&self, keys: KeyRange<'_>, last: Seq, count: i64) {
        // The range from an empty key up to the key `\0` could not be expressed, because that end means no end.
        if keys.key.is_empty() {
            return;
        }
        let counts = &mut *self.0.borrow_mut();
        if let Some(previous) = find_enclosing(counts, keys, last) {
            counts.remove(previous);
        }
        counts.push_back(PageCount { last, key: keys.key.into(), range_end: keys.range_end().into(), count });
        let bytes_of = |page: &PageCount| page.key.len() + page.range_end.len();
        let mut bytes: usize = counts.iter().map(bytes_of).sum();
        while counts.len() > COUNTS_MAX || bytes > BOUNDS_BYTES_MAX {
            bytes -= counts.pop_front().as_ref().map_or(0, bytes_of);
        }
    }
}

/// Returns the position of the count that [`RecentCounts::enclosing`] describes.
fn find_enclosing(counts: &VecDeque<PageCount>, keys: KeyRange<'_>, last: Seq) -> Option<usize> {
    let encloses = |page: &PageCount| {
        page.last == last
            && *page.range_end == *keys.range_end()
            && KeyRange::new(&page.key, &page.range_end).contains(keys.key)
    };
    (0..counts.len()).filter(|&at| encloses(&counts[at])).max_by_key(|&at| &counts[at].key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_range_with_the_same_end_and_revision_and_no_later_start_is_found() {
        let counts = RecentCounts::default();
        counts.insert(KeyRange::new(b"f", b"m"), Seq(7), 10);
        counts.insert(KeyRange::new(b"c", b"m"), Seq(7), 20);
        let found = |key: &[u8], end: &[u8], last| {
            counts.enclosing(KeyRange::new(key, end), Seq(last)).map(|(_, count)| count)
        };
        let starts = [b"b", b"c", b"e", b"f", b"l", b"m", b"x"].map(|key| found(key, b"m", 7));
        assert_eq!(starts, [None, Some(20), Some(20), Some(10), Some(10), None, None]);
        assert_eq!([found(b"f", b"m", 8), found(b"f", b"l", 7), found(b"f", b"", 7)], [None; 3]);
    }

    #[test]
    fn table_is_bounded_and_one_list_does_not_displace_another() {
        let counts = RecentCounts::default();
        counts.insert(KeyRange::new(b"a", b"b"), Seq(1), 5);
        (0..1000u32).for_each(|n| counts.insert(KeyRange::new(&n.to_be_bytes(), b"z"), Seq(1), 9));
        assert_eq!(counts.0.borrow().len(), 2);
        (2..1000).for_each(|last| counts.insert(KeyRange::new(b"a", b"b"), Seq(last), 5));
        assert_eq!(counts.0.borrow().len(), COUNTS_MAX);
        let long = vec![b'a'; BOUNDS_BYTES_MAX / 4];
        (1..10).for_each(|last| counts.insert(KeyRange::new(&long, b"c"), Seq(last), 5));
        assert_eq!(counts.0.borrow().len(), 3);
    }
}
