//! Finds out whether keys that have been deleted and created again existed at an old revision.
//!
//! The index knows only the newest generation of a key. Searching the version chain of one key reads three records at
//! random places, with their values. That is right for a few keys, but after a prefix has been deleted and written again,
//! it is much cheaper to go through all changes since the revision in order: a change belongs to a key that existed then
//! if its predecessor was live then, or is such a change itself. The [hash parts](crate::mvcc::hash::parts) name the
//! predecessors, so no value is read.
//!
//! A count does not know in advance how many new or recreated keys it will meet. It therefore searches their chains, and follows
//! the changes in proportion to those searches, until it needs no more of them.

use storage::pager::page::ReadPages;
use storage::sched::Budget;

use crate::mvcc::CacheMiss;
use crate::mvcc::hash::parts;
use crate::mvcc::view::View;
use crate::types::Seq;

/// The number of searches after which more changes are followed.
const SEARCHES_PER_STEP: u32 = 16;

/// The work of one such step, which follows about as many changes as it has units.
const STEP: Budget = Budget(1024);

/// The number of changes for each key of the range above which following all of them is slower than any searches.
const CHANGES_PER_KEY_MAX: u64 = 8;

/// For each of the first changes after a point in the history, whether its key existed at that point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Existence {
    /// The first record after the point.
    first: Seq,
    /// The first record that has not been followed.
    next: Seq,
    /// The last record to follow.
    last: Seq,
    /// One bit for each record from `first` on. Missing bits are clear.
    bits: Vec<u64>,
    /// The number of searches since the last step.
    searches: u32,
}

impl Existence {
    /// Prepares to follow the records after `point` up to `newest`, for a range that now has `key_count` keys.
    pub(super) fn new(point: Seq, newest: Seq, key_count: u64) -> Existence {
        let last = if newest.0 - point.0 <= key_count * CHANGES_PER_KEY_MAX { newest } else { point };
        let first = Seq(point.0 + 1);
        Existence { first, next: first, last, bits: Vec::new(), searches: 0 }
    }

    /// Returns whether the key of the record `seq` existed at the point, or `None` if that record has not been followed.
    #[inline]
    pub(super) fn of(&self, seq: Seq) -> Option<bool> {
        (self.first..self.next).contains(&seq).then(|| is_set(&self.bits, seq.0 - self.first.0))
    }

    /// Counts the search for a key that was created after the point, and follows more changes if that is due.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first. No progress is lost.
    pub(super) fn on_search<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<(), CacheMiss> {
        self.searches += 1;
        if self.searches < SEARCHES_PER_STEP {
            return Ok(());
        }
        self.searches = 0;
        let (first, bits, mut step) = (self.first, &mut self.bits, STEP);
        let result = parts::visit_predecessors(view, &mut self.next, self.last, &mut step, |seq, prev| {
            if prev.seq.0.checked_sub(first.0).map_or(prev.is_live, |bit| is_set(bits, bit)) {
                set(bits, seq.0 - first.0);
            }
        });
        budget.pay(STEP.0 - step.0);
        match result {
            // The searches read less from the disk than loading whole chunks would.
            Err(CacheMiss::Run(_)) => Ok(()),
            result => result,
        }
    }

    /// Returns the heap memory that the bits hold, in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        self.bits.capacity() * size_of::<u64>()
    }
}

#[inline]
fn is_set(bits: &[u64], bit: u64) -> bool {
    bits.get((bit / 64) as usize).is_some_and(|word| word >> (bit % 64) & 1 == 1)
}

#[inline]
fn set(bits: &mut Vec<u64>, bit: u64) {
    let word = (bit / 64) as usize;
    if word >= bits.len() {
        bits.resize(word + 1, 0);
    }
    bits[word] |= 1 << (bit % 64);
}

// The tests of `count` compare the results with a model, and count the work.
