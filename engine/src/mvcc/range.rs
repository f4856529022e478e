//! A range, from request to list of records, in etcd's order of steps (`server/etcdserver/txn/range.go`): resolve the
//! revision, fetch in key order, filter, sort, cut.
//!
//! The count ignores limit and filters. Where it is not cheap to know, the whole range is passed.

use crate::error::ApiError;
use crate::mvcc::Cold;
use crate::mvcc::count::Count;
use crate::mvcc::scan::{Budget, Walk};
use crate::mvcc::sorted::{SortKey, Sorted};
use crate::mvcc::store::State;
use crate::mvcc::view::{At, Found, View};
use crate::pager::page::ReadPages;
use crate::request::{Range, RangeEnd, SortOrder, SortTarget};
use crate::response::{KvList, Kvs, RangeAnswer};
use crate::types::{Revision, Seq};

/// An unsorted answer with more keys than this walks the index a second time instead of keeping a list. Few, where the
/// model tests should meet both.
pub const LIST_MAX: u64 = if cfg!(test) { 20 } else { 16 * 1024 };

/// A range being read.
#[derive(Debug)]
pub struct RangeTask {
    plan: Plan,
    /// What the header shows.
    header: Revision,
    count: Count,
    walk: Walk,
    /// The range was passed as far as the answer needs it.
    walked: bool,
    picks: Picks,
}

#[derive(Debug)]
struct Plan {
    limit: Option<u64>,
    order: SortOrder,
    target: SortTarget,
    keys_only: bool,
    count_only: bool,
    filtered: bool,
}

impl Plan {
    fn is_sorted(&self) -> bool {
        match (self.target, self.order) {
            (_, SortOrder::Descend) => true,
            (SortTarget::Key, _) => false,
            _ => true,
        }
    }

    /// Keys to fetch before sorting, if not all: etcd fetches one more than the limit, but only when it thinks
    /// that no later step could need the others.
    fn fetch_max(&self) -> Option<u64> {
        let plain = self.order == SortOrder::None && !self.filtered;
        self.limit.filter(|_| plain || !self.is_sorted()).map(|limit| limit + 1)
    }
}

/// The versions found so far.
#[derive(Debug, Default)]
struct Picks {
    seqs: Vec<Seq>,
    /// Those of a sorted answer, before they are listed.
    sorted: Option<Sorted>,
    kept: u64,
    encoded_len: u64,
    counted: i64,
}

/// How far a task came.
#[derive(Debug)]
pub enum Progress<T> {
    /// It is finished.
    Done(T),
    /// The budget is used up.
    More,
}

impl<T> Progress<T> {
    /// Changes what is done.
    pub fn map<U>(self, f: impl FnOnce(T) -> U) -> Progress<U> {
        match self {
            Progress::Done(done) => Progress::Done(f(done)),
            Progress::More => Progress::More,
        }
    }
}

/// Resolves the revision a range asks for.
pub fn resolve(asked: i64, current: Revision, compacted: Revision) -> Result<Revision, ApiError> {
    match asked {
        ..=0 => Ok(current),
        _ if asked > current.0 => Err(ApiError::FutureRevision),
        _ if asked < compacted.0 => Err(ApiError::Compacted),
        _ => Ok(Revision(asked)),
    }
}

/// Reads one key without keeping anything: the shape of most reads.
pub fn read_one<R: ReadPages>(
    view: &View<'_, R>,
    range: &Range<'_>,
) -> Result<Result<RangeAnswer, ApiError>, Cold> {
    let revision = match resolve(range.revision, view.revision, view.compacted) {
        Ok(revision) => revision,
        Err(error) => return Ok(Err(error)),
    };
    let key = range.keys.key;
    let found = match view.index.get(key)? {
        None => None,
        Some(entry) if entry.modified <= revision => {
            view.version_at(key, &entry, At { revision, last: entry.seq })?
        }
        Some(entry) => view.version_at(key, &entry, view.at(revision)?)?,
    };
    let mut list = KvList { keys_only: range.keys_only, ..KvList::default() };
    if let Some(found) = found
        && !range.count_only
        && range.filter.keeps(found.modified.0, found.created.0)
    {
        list.seqs.push(found.seq);
        list.encoded_len = found.encoded_len(range.keys_only);
    }
    let count = i64::from(found.is_some());
    Ok(Ok(RangeAnswer {
        revision: view.revision,
        read_at: revision,
        kvs: Kvs::List(list),
        more: false,
        count,
    }))
}

/// Whether [`read_one`] answers this range.
pub fn is_single(range: &Range<'_>) -> bool {
    range.keys.end == RangeEnd::Single
}

impl RangeTask {
    /// A range of any shape, seen from `view`.
    pub fn new<R: ReadPages>(
        view: &View<'_, R>,
        range: &Range<'_>,
    ) -> Result<Result<RangeTask, ApiError>, Cold> {
        RangeTask::seen_at(view, view.state(), range)
    }

    /// The same as it would have been when `seen` was published, which must be pinned since.
    pub fn seen_at<R: ReadPages>(
        view: &View<'_, R>,
        seen: State,
        range: &Range<'_>,
    ) -> Result<Result<RangeTask, ApiError>, Cold> {
        let revision = match resolve(range.revision, seen.revision, seen.compacted) {
            Ok(revision) => revision,
            Err(error) => return Ok(Err(error)),
        };
        let at = view.at(revision)?;
        let plan = Plan {
            limit: u64::try_from(range.limit).ok().filter(|limit| *limit > 0),
            order: range.order,
            target: range.target,
            keys_only: range.keys_only,
            count_only: range.count_only,
            filtered: !range.filter.is_off(),
        };
        let walk = Walk::new(range.keys, at, range.filter);
        let count = Count::new(view, range.keys, at)?;
        let sorted = plan.is_sorted().then(|| Sorted::new(plan.order == SortOrder::Descend, plan.limit));
        let picks = Picks { sorted, ..Picks::default() };
        Ok(Ok(RangeTask { plan, header: seen.revision, count, walk, walked: false, picks }))
    }

    /// The revision that it reads.
    pub fn pinned(&self) -> Revision {
        self.walk.revision()
    }

    /// Goes on until the answer is there or the budget is used up.
    pub fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<Progress<RangeAnswer>, Cold> {
        if !self.count.advance(view, self.walk.keys(), budget) {
            return Ok(Progress::More);
        }
        if !self.walked {
            self.walked = self.pass(view, budget)?;
        }
        if !self.walked || !self.picks.list_sorted(budget) {
            return Ok(Progress::More);
        }
        Ok(Progress::Done(self.finish()))
    }

    /// Passes as much of the range as the answer needs; false if the budget is used up first.
    fn pass<R: ReadPages>(&mut self, view: &View<'_, R>, budget: &mut Budget) -> Result<bool, Cold> {
        let (plan, picks, has_count) = (&self.plan, &mut self.picks, self.count.known().is_some());
        let wants_list = !plan.count_only;
        if !wants_list && has_count {
            return Ok(true);
        }
        let fetch_max = plan.fetch_max();
        self.walk.advance(view, budget, |found, kept, budget| {
            if wants_list && kept && fetch_max.is_none_or(|max| picks.kept < max) {
                picks.add(view, plan, &found, budget)?;
            }
            picks.counted += 1;
            // Without a count the rest must be passed too, to know it.
            Ok(!has_count || fetch_max.is_none_or(|max| picks.kept < max))
        })
    }

    fn finish(&mut self) -> RangeAnswer {
        let picks = std::mem::take(&mut self.picks);
        let plan = &self.plan;
        let count = self.count.known().unwrap_or(picks.counted);
        let more = plan.limit.is_some_and(|limit| picks.kept > limit);
        let pairs = plan.limit.map_or(picks.kept, |limit| picks.kept.min(limit));
        let kvs = if !plan.is_sorted() && pairs > LIST_MAX {
            Kvs::Walk(Box::new(LongList {
                walk: self.walk.rewound(),
                left: pairs,
                encoded_len: picks.encoded_len,
                keys_only: plan.keys_only,
            }))
        } else {
            let (seqs, encoded_len) = (picks.seqs, picks.encoded_len);
            Kvs::List(KvList { seqs, encoded_len, keys_only: plan.keys_only })
        };
        RangeAnswer { revision: self.header, read_at: self.pinned(), kvs, more, count }
    }
}

/// An answer too long to list: what to walk again, and how much will come.
#[derive(Clone, Debug, PartialEq)]
pub struct LongList {
    /// The scan, at its beginning.
    pub walk: Walk,
    /// Pairs still to come; a limit may end it before the keys do.
    pub left: u64,
    /// See [`KvList::encoded_len`].
    pub encoded_len: u64,
    /// See [`KvList::keys_only`].
    pub keys_only: bool,
}

impl LongList {
    /// The next records, at most `max`; fewer, or none, when the budget is used up first.
    pub fn next<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        max: usize,
        budget: &mut Budget,
    ) -> Result<Vec<Seq>, Cold> {
        let max = usize::try_from(self.left).map_or(max, |left| max.min(left));
        let mut seqs = Vec::new();
        if max == 0 {
            return Ok(seqs);
        }
        let walked = self.walk.advance(view, budget, |found, kept, _| {
            if kept {
                seqs.push(found.seq);
            }
            Ok(seqs.len() < max)
        });
        self.left -= seqs.len() as u64;
        match walked {
            Err(cold) if seqs.is_empty() => Err(cold),
            _ => Ok(seqs),
        }
    }
}

impl Picks {
    fn add<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        plan: &Plan,
        found: &Found,
        budget: &mut Budget,
    ) -> Result<(), Cold> {
        let encoded_len = found.encoded_len(plan.keys_only);
        if let Some(sorted) = &mut self.sorted {
            let key = sort_key(view, plan.target, self.kept, found, budget)?;
            sorted.add(key, found.seq, encoded_len, budget);
        } else if plan.limit.is_none_or(|limit| self.kept < limit) {
            // The one beyond the limit only tells that there is more.
            self.encoded_len += encoded_len;
            if self.seqs.len() as u64 <= LIST_MAX {
                self.seqs.push(found.seq);
            }
        }
        self.kept += 1;
        Ok(())
    }

    /// Lists what was sorted, if anything; false if the budget is used up first.
    fn list_sorted(&mut self, budget: &mut Budget) -> bool {
        let Picks { sorted, seqs, encoded_len, .. } = self;
        sorted.as_mut().is_none_or(|sorted| {
            sorted.drain(budget, |seq, len| {
                seqs.push(seq);
                *encoded_len += len;
            })
        })
    }
}

/// What the `nth` version found is sorted by.
fn sort_key<R: ReadPages>(
    view: &View<'_, R>,
    target: SortTarget,
    nth: u64,
    found: &Found,
    budget: &mut Budget,
) -> Result<SortKey, Cold> {
    Ok(SortKey::Number(match target {
        // In key order they are found.
        SortTarget::Key | SortTarget::Unknown(_) => nth as i64,
        SortTarget::Version => found.version,
        SortTarget::Create => found.created.0,
        SortTarget::Mod => found.modified.0,
        SortTarget::Value => {
            let record = view.history.record(found.seq)?.expect("a version that exists has its record");
            let value = record.fields().value;
            budget.charge(value.len());
            return Ok(SortKey::Value(value.to_vec()));
        }
    }))
}

// How ranges answer is tested with `apply`, against a model; here is what no answer shows.
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_are_resolved_between_compaction_and_now() {
        let check = |asked, compacted, expected: Result<i64, ApiError>| {
            let resolved = resolve(asked, Revision(9), Revision(compacted));
            assert_eq!(resolved, expected.map(Revision), "{asked} of {compacted}..=9");
        };
        check(0, -1, Ok(9));
        check(-3, 5, Ok(9));
        check(i64::MIN, 5, Ok(9));
        check(1, -1, Ok(1));
        check(5, 5, Ok(5));
        check(4, 5, Err(ApiError::Compacted));
        check(9, 9, Ok(9));
        check(10, -1, Err(ApiError::FutureRevision));
        check(i64::MAX, 9, Err(ApiError::FutureRevision));
    }
}
