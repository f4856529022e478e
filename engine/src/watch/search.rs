//! The events of one watcher, read from the history.
//!
//! A single key's events lie on the chain of its versions, so that nothing else is looked at, however much was written
//! meanwhile; those of a range are found by looking at every record. Both go from one event to the next and keep
//! nothing.

use super::Filter;
use super::keys::Keys;
use crate::mvcc::Cold;
use crate::mvcc::history::Records;
use crate::mvcc::history::record::Record;
use crate::mvcc::scan::Budget;
use crate::mvcc::view::View;
use crate::pager::page::ReadPages;
use crate::seeded::{self, Bug};
use crate::types::{Revision, Seq};

/// What a search came to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Search<'a> {
    /// The next record that concerns the watcher.
    Found(Record<'a>),
    /// There is none before this one; the budget is used up.
    Stopped(Seq),
    /// There is none.
    End,
    /// A record that must be there is not.
    Gap,
}

/// What it means that a record is not there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gaps {
    /// It was reclaimed before anybody waited who may still be told of it.
    Passed,
    /// All of these were there when they were named: something is lost.
    Lost,
}

/// Looks for the first record of `keys` that `filter` keeps, from `at` on, up to `limit`.
pub fn next<'a, R: ReadPages>(
    view: &View<'a, R>,
    keys: &Keys,
    filter: Filter,
    (at, limit): (Seq, Seq),
    gaps: Gaps,
    budget: &mut Budget,
) -> Result<Search<'a>, Cold> {
    let mut at = at;
    while at <= limit {
        let found = match keys {
            Keys::One(key) => match next_of_key(view, key, at, gaps, budget)? {
                Search::Found(record) if record.seq() > limit => return Ok(Search::End),
                Search::Found(record) => record,
                other => return Ok(other),
            },
            Keys::Range(..) => match next_in_range(view.history, keys, (at, limit), gaps, budget)? {
                Search::Found(record) => record,
                other => return Ok(other),
            },
        };
        if filter.keeps(&found) {
            return Ok(Search::Found(found));
        }
        at = Seq(found.seq().0 + 1);
        if !budget.spend() {
            return Ok(Search::Stopped(at));
        }
    }
    Ok(Search::End)
}

/// The first version of a key from `at` on: down the chain from its newest, with jumps as far as they lead there.
///
/// What a jump leads to may be reclaimed although newer versions are not: a revision that put a key and deleted it, and is
/// the compaction's own, keeps the deletion alone. Then the way is step by step.
fn next_of_key<'a, R: ReadPages>(
    view: &View<'a, R>,
    key: &[u8],
    at: Seq,
    gaps: Gaps,
    budget: &mut Budget,
) -> Result<Search<'a>, Cold> {
    let missing = match gaps {
        Gaps::Passed => Search::End,
        Gaps::Lost => Search::Gap,
    };
    // Of a deleted key reclaim may have taken the tombstone, and then all of its versions.
    let Some(newest) = view.index.get(key)? else { return Ok(missing) };
    if newest.seq < at {
        return Ok(Search::End);
    }
    let Some(mut found) = view.history.record(newest.seq)? else { return Ok(missing) };
    loop {
        budget.spend();
        let mut older = [found.jump(), found.prev()].into_iter().flatten().filter(|older| *older >= at);
        found = loop {
            let Some(older) = older.next() else { return Ok(Search::Found(found)) };
            match view.history.record(older)? {
                Some(record) => break record,
                None if gaps == Gaps::Lost => return Ok(Search::Gap),
                None => {}
            }
        };
    }
}

/// Looks at every record, a chunk at a time: what is cold costs a read, and on another core than the replica's a question as
/// well.
fn next_in_range<'a>(
    history: &'a Records,
    keys: &Keys,
    (at, limit): (Seq, Seq),
    gaps: Gaps,
    budget: &mut Budget,
) -> Result<Search<'a>, Cold> {
    let mut next = at;
    while next <= limit {
        let run = match history.run(next) {
            Ok(Some(run)) => run,
            Ok(None) => break,
            // What was passed need not be passed again.
            Err(_) if next > at => return Ok(Search::Stopped(next)),
            Err(cold) => return Err(cold),
        };
        let end = run.behind.min(Seq(limit.0 + 1));
        for record in run.take_while(|record| record.seq() < end) {
            if gaps == Gaps::Lost && record.seq() > next {
                return Ok(Search::Gap);
            }
            if !budget.spend() {
                return Ok(Search::Stopped(record.seq()));
            }
            if keys.contain(record.key()) {
                return Ok(Search::Found(record));
            }
            next = Seq(record.seq().0 + 1);
        }
        if gaps == Gaps::Lost && next < end {
            return Ok(Search::Gap);
        }
        next = end;
    }
    Ok(Search::End)
}

/// One change, with the version before its revision if that was asked for and is there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event<'a> {
    /// The change.
    pub record: Record<'a>,
    /// The value before.
    pub prev: Option<Record<'a>>,
}

/// What comes next of [`Events`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next<'a> {
    /// An event.
    Event(Event<'a>),
    /// The budget is used up.
    More,
    /// All were told.
    End,
    /// The history no longer has them; whoever was this slow has lost its place.
    Lost,
}

/// Events to be sent together, by name: reading them again gives the same ones, to the byte, or [`Next::Lost`]. Equal values
/// name equal events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Events {
    /// Of these keys; `None` if first and last are the only one.
    pub(super) keys: Option<Keys>,
    pub(super) filter: Filter,
    pub(super) prev_kv: bool,
    /// The next record to look at.
    pub(super) at: Seq,
    /// The last event.
    pub(super) last: Seq,
    /// Values before this revision are not told.
    pub(super) compacted: Revision,
    /// They begin at that revision or later. Until there is another compaction, what is missing between them was missing
    /// before: in the revision itself, what it replaced again.
    pub(super) is_whole: bool,
}

impl Events {
    /// Reads the next event.
    pub fn next<'a, R: ReadPages>(
        &mut self,
        view: &View<'a, R>,
        budget: &mut Budget,
    ) -> Result<Next<'a>, Cold> {
        if self.at > self.last {
            return Ok(Next::End);
        }
        let record = match &self.keys {
            None => match view.history.record(self.at)? {
                None => return Ok(Next::Lost),
                Some(record) => record,
            },
            Some(keys) => {
                match search(view, keys, self.filter, (self.at, self.last), self.gaps(view), budget)? {
                    Search::Found(record) => record,
                    // The last event was there when it was named.
                    Search::End | Search::Gap => return Ok(Next::Lost),
                    Search::Stopped(at) => {
                        self.at = at;
                        return Ok(Next::More);
                    }
                }
            }
        };
        let before =
            if self.prev_kv { previous(view.history, &record, self.compacted)? } else { Search::End };
        let prev = match before {
            Search::Found(prev) => Some(prev),
            // Without it the event would be another one than the one that was counted.
            Search::Gap => return Ok(Next::Lost),
            Search::End | Search::Stopped(_) => None,
        };
        self.at = Seq(record.seq().0 + 1);
        Ok(Next::Event(Event { record, prev }))
    }

    /// What a missing record means.
    fn gaps<R: ReadPages>(&self, view: &View<'_, R>) -> Gaps {
        if self.is_whole && view.compacted == self.compacted { Gaps::Passed } else { Gaps::Lost }
    }

    /// A number that is often another one for other events.
    pub fn number(&self) -> u64 {
        self.last.0
    }
}

use next as search;

/// The version that a key had before the revision of `record`: none for a creation, or if it was compacted when the events
/// were named. Any other was there then, and is a gap if it is not now.
fn previous<'a>(history: &'a Records, record: &Record<'a>, compacted: Revision) -> Result<Search<'a>, Cold> {
    let main = record.main();
    let creates = |record: &Record<'_>| !record.is_tombstone() && record.fields().create_revision == main.0;
    if (creates(record) && !seeded::is(Bug::PrevOfCreation)) || main.0 - 1 < compacted.0 {
        return Ok(Search::End);
    }
    let first = Seq(record.seq().0 - u64::from(record.sub()));
    let mut newer = *record;
    while let Some(seq) = newer.prev() {
        match history.record(seq)? {
            Some(prev) if prev.main() < main => {
                let existed = !prev.is_tombstone() || seeded::is(Bug::PrevOfCreation);
                return Ok(if existed { Search::Found(prev) } else { Search::End });
            }
            Some(prev) => newer = prev,
            // A tombstone of an earlier revision, which may have been reclaimed long ago.
            None if creates(&newer) && seq < first => return Ok(Search::End),
            None => return Ok(Search::Gap),
        }
    }
    Ok(Search::End)
}
