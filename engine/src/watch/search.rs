//! Reads the events of one watcher from the history.
//!
//! The events of a single key are found by following the key's version chain, so the cost does not depend on
//! how much was written to other keys. The events of a range are found by examining every record. Both searches go
//! from one event to the next and keep no state except a position.
//!
//! A search runs twice for an unsynced watcher: once to decide what a response contains, and again
//! through [`Events`] when the response is encoded. For a range, the first search is [shared](super::passes), and the
//! second one skips the long runs of records in which the first found nothing.

use std::ops::Range;
use std::sync::Arc;

use storage::pager::page::ReadPages;
use storage::sched::Budget;
use storage::seeded;

use super::Filter;
use super::keys::Keys;
use crate::mvcc::CacheMiss;
use crate::mvcc::history::Records;
use crate::mvcc::history::record::Record;
use crate::mvcc::view::View;
use crate::types::{Revision, Seq};

/// The result of searching for a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SearchResult<'a> {
    /// The next matching record.
    Found(Record<'a>),
    /// The search paused, and no record before this sequence number matches. The budget ran out or the next
    /// chunk is cold.
    Stopped(Seq),
    /// There is no matching record.
    End,
    /// A record that should exist has been reclaimed, so events may be missing.
    Gap,
}

/// How a search treats a record that has been reclaimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GapPolicy {
    /// Skip it. It was already reclaimed before the watcher could have had a claim to it.
    Skip,
    /// Report [`SearchResult::Gap`]. The record may have been part of a response that is already being sent.
    Fail,
}

/// Finds the first record in `at..=limit` that `keys` covers and that passes `filter`.
///
/// # Errors
///
/// Returns a [`CacheMiss`] if an index page or part of the history must be loaded first.
pub(super) fn next<'a, R: ReadPages>(
    view: &View<'a, R>,
    keys: &Keys,
    filter: Filter,
    (at, limit): (Seq, Seq),
    gaps: GapPolicy,
    budget: &mut Budget,
) -> Result<SearchResult<'a>, CacheMiss> {
    let (start, mut at) = (at, at);
    while at <= limit {
        let result = match keys {
            Keys::One(key) => next_of_key(view, key, at, gaps, budget),
            Keys::Range(..) => {
                find_record(view.history, (at, limit), gaps, budget, |record, _| keys.contains(record.key()))
            }
        };
        let found = match result {
            Ok(SearchResult::Found(record)) if record.seq() > limit => return Ok(SearchResult::End),
            Ok(SearchResult::Found(record)) => record,
            // Report the filtered records first. A retry that had to pass them again would never finish if they
            // do not all fit in the cache.
            Err(_) if at > start => return Ok(SearchResult::Stopped(at)),
            other => return other,
        };
        if filter.keeps(&found) {
            return Ok(SearchResult::Found(found));
        }
        at = Seq(found.seq().0 + 1);
        if !budget.spend() {
            return Ok(SearchResult::Stopped(at));
        }
    }
    Ok(SearchResult::End)
}

/// Finds the oldest version of `key` with a sequence number of at least `at`.
///
/// The search follows the version chain back from the nearest version that an earlier search has passed, and takes a
/// jump pointer whenever it does not lead before `at`. The target of a jump can be reclaimed even though the watcher needs the
/// versions after it: if the compaction revision both put and deleted the key, only the tombstone is kept.
/// The search then follows `prev` instead.
fn next_of_key<'a, R: ReadPages>(
    view: &View<'a, R>,
    key: &[u8],
    at: Seq,
    gaps: GapPolicy,
    budget: &mut Budget,
) -> Result<SearchResult<'a>, CacheMiss> {
    let missing = match gaps {
        GapPolicy::Skip => SearchResult::End,
        GapPolicy::Fail => SearchResult::Gap,
    };
    // If the key was deleted, reclaim may have removed its tombstone from the index, along with all its
    // versions.
    let Some(newest) = view.index.get(key)? else { return Ok(missing) };
    if newest.seq < at {
        return Ok(SearchResult::End);
    }
    let (history, known) = (view.history, view.history.known_versions(key));
    let mut found = loop {
        let start = known.first_from(at).map_or(newest.seq, |known| known.min(newest.seq));
        match history.record(start)? {
            Some(record) if record.key() == key => break record,
            _ if start == newest.seq => return Ok(missing),
            _ => known.remove(start),
        }
    };
    loop {
        budget.spend();
        let mut older = [found.jump(), found.prev()].into_iter().flatten().filter(|older| *older >= at);
        found = loop {
            let Some(older) = older.next() else { return Ok(SearchResult::Found(found)) };
            // After a cache miss, the next search continues here, even if the newer records have been evicted.
            known.insert(older);
            match history.record(older)? {
                Some(record) => break record,
                None if gaps == GapPolicy::Fail => return Ok(SearchResult::Gap),
                None => {}
            }
        };
    }
}

/// Calls `is_wanted` once for each record in `at..=limit`, until it returns `true`.
///
/// The history is read a chunk at a time, because each cache miss costs a disk read and, on a frontend
/// thread, also a request to the replica thread.
///
/// # Errors
///
/// Returns a [`CacheMiss`] if part of the history must be loaded before any record can be examined.
pub(super) fn find_record<'a>(
    history: &'a Records,
    (at, limit): (Seq, Seq),
    gaps: GapPolicy,
    budget: &mut Budget,
    mut is_wanted: impl FnMut(&Record<'a>, &mut Budget) -> bool,
) -> Result<SearchResult<'a>, CacheMiss> {
    let mut next = at;
    while next <= limit {
        let run = match history.run(next) {
            Ok(Some(run)) => run,
            Ok(None) => break,
            // Report the progress first, so that the retry after the cache miss does not examine the same
            // records again.
            Err(_) if next > at => return Ok(SearchResult::Stopped(next)),
            Err(miss) => return Err(miss),
        };
        let end = run.end_seq.min(Seq(limit.0 + 1));
        let is_mapped = run.is_mapped;
        for record in run.through(limit) {
            let record = match record {
                Ok(record) => record,
                Err(_) if next > at => return Ok(SearchResult::Stopped(next)),
                Err(miss) => return Err(miss),
            };
            if gaps == GapPolicy::Fail && record.seq() > next {
                return Ok(SearchResult::Gap);
            }
            if !budget.spend() {
                return Ok(SearchResult::Stopped(record.seq()));
            }
            if is_wanted(&record, budget) {
                return Ok(SearchResult::Found(record));
            }
            if is_mapped {
                budget.charge(record.bytes().len());
            }
            next = Seq(record.seq().0 + 1);
        }
        if gaps == GapPolicy::Fail && next < end {
            return Ok(SearchResult::Gap);
        }
        next = end;
    }
    Ok(SearchResult::End)
}

/// One watch event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event<'a> {
    /// The put or delete.
    pub record: Record<'a>,
    /// The key's version before the event's revision. It is `None` unless the watcher set `prev_kv`, the key
    /// existed, and the event is not at the compaction revision.
    pub prev: Option<Record<'a>>,
}

/// The result of [`Events::next`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next<'a> {
    /// The next event.
    Event(Event<'a>),
    /// The search paused, usually because the budget is used up. Call again to continue.
    More,
    /// All events have been returned.
    End,
    /// Some of the events have been reclaimed because the client was too slow. The response cannot be
    /// completed.
    Lost,
}

/// A cursor over the events of one response. It identifies the events in the history and does not hold their
/// data.
///
/// Reading a clone returns exactly the same events again, or [`Next::Lost`]. A large response relies on this,
/// because it is measured in one pass and sent in another. Equal values identify equal events, so they can
/// share one encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Events {
    /// The keys to search for, or `None` if the response consists of the single record `last`.
    pub(super) keys: Option<Keys>,
    pub(super) filter: Filter,
    pub(super) prev_kv: bool,
    /// The next record to examine.
    pub(super) at: Seq,
    /// The record of the last event.
    pub(super) last: Seq,
    /// Runs of records that hold no event, in ascending order.
    pub(super) skips: Option<Arc<[Range<Seq>]>>,
    /// The compaction revision when the response was built. As in etcd, its events have no previous values.
    pub(super) compacted: Revision,
    /// Whether the events start at or after `compacted`.
    ///
    /// If so, and there has been no further compaction, any record that is missing between the events was
    /// already missing when the response was built. It is a version that was replaced within the compaction
    /// revision itself.
    pub(super) starts_uncompacted: bool,
}

impl Events {
    /// Reads the next event.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if data must be loaded first. The position is unchanged in that case.
    pub fn next<'a, R: ReadPages>(
        &mut self,
        view: &View<'a, R>,
        budget: &mut Budget,
    ) -> Result<Next<'a>, CacheMiss> {
        if self.at > self.last {
            return Ok(Next::End);
        }
        let record = match &self.keys {
            None => match view.history.record(self.at)? {
                None => return Ok(Next::Lost),
                Some(record) => record,
            },
            Some(keys) => {
                match search(view, keys, self.filter, (self.at, self.last), self.gap_policy(view), budget)? {
                    SearchResult::Found(record) => record,
                    // The last event existed when the response was built, so a search that does not reach it
                    // has lost it.
                    SearchResult::End | SearchResult::Gap => return Ok(Next::Lost),
                    SearchResult::Stopped(at) => {
                        self.at = at;
                        return Ok(Next::More);
                    }
                }
            }
        };
        let before =
            if self.prev_kv { previous(view.history, &record, self.compacted)? } else { SearchResult::End };
        let prev = match before {
            SearchResult::Found(prev) => Some(prev),
            // Without its previous value, the event would differ from the one that the response was measured
            // with.
            SearchResult::Gap => return Ok(Next::Lost),
            SearchResult::End | SearchResult::Stopped(_) => None,
        };
        self.at = self.after(record.seq());
        Ok(Next::Event(Event { record, prev }))
    }

    /// Returns the first record after the event `seq` that may be another event.
    pub(super) fn after(&self, seq: Seq) -> Seq {
        let (next, skips) = (Seq(seq.0 + 1), self.skips.as_deref().unwrap_or_default());
        skips.binary_search_by_key(&next, |skip| skip.start).map_or(next, |found| skips[found].end)
    }

    /// Returns whether a missing record can be skipped or means that events are lost.
    fn gap_policy<R: ReadPages>(&self, view: &View<'_, R>) -> GapPolicy {
        if self.starts_uncompacted && view.compacted == self.compacted {
            GapPolicy::Skip
        } else {
            GapPolicy::Fail
        }
    }

    /// Returns the next record that the cursor examines.
    pub fn position(&self) -> Seq {
        self.at
    }

    /// Returns a cheap hash for choosing a cache slot. Different events usually, but not always, have
    /// different values.
    pub fn cache_hash(&self) -> u64 {
        self.last.0
    }
}

use next as search;

/// Returns whether `record` is a put of a key that was created in the record's own revision.
pub(super) fn creates_key(record: &Record<'_>) -> bool {
    !record.is_tombstone() && record.fields().create_revision == record.main().0
}

/// Finds the version that the key of `record` had before that record's revision.
///
/// Returns `End` if the record creates the key, or belongs to the compaction revision `compacted`. Any other
/// previous version has been kept for the watcher, even below that revision. The result is `Gap` if it has been
/// reclaimed since the response was built.
fn previous<'a>(
    history: &'a Records,
    record: &Record<'a>,
    compacted: Revision,
) -> Result<SearchResult<'a>, CacheMiss> {
    let main = record.main();
    let mut is_creation = creates_key(record);
    seeded!(TombstoneAsPrevKv, is_creation = false);
    if is_creation || main == compacted {
        return Ok(SearchResult::End);
    }
    // The transaction may have changed the key more than once, so follow the chain until it leaves this
    // revision.
    let first = Seq(record.seq().0 - u64::from(record.sub()));
    let mut newer = *record;
    while let Some(seq) = newer.prev() {
        match history.record(seq)? {
            Some(prev) if prev.main() < main => {
                let mut existed = !prev.is_tombstone();
                seeded!(TombstoneAsPrevKv, existed = true);
                return Ok(if existed { SearchResult::Found(prev) } else { SearchResult::End });
            }
            Some(prev) => newer = prev,
            // The predecessor of a creation is a tombstone of an earlier revision, which may have been
            // reclaimed long ago.
            None if creates_key(&newer) && seq < first => return Ok(SearchResult::End),
            None => return Ok(SearchResult::Gap),
        }
    }
    Ok(SearchResult::End)
}
