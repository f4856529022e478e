//! Executes a range request, producing the list of the key-value pairs to return.
//!
//! The steps follow etcd's order (`server/etcdserver/txn/range.go`): resolve the revision, fetch in key
//! order, filter, sort, and apply the limit. The response encoder later copies the records themselves from
//! the history. A keys-only range is answered from the index, and reads a record only for an older version of
//! a key or to sort by value.
//!
//! As in etcd, the response's `count` ignores the limit and the filters. If the count cannot be computed
//! cheaply, the index entries of the whole range are scanned even when the limit has been reached.

use storage::pager::page::ReadPages;
use storage::sched::Budget;

use crate::error::ApiError;
use crate::mvcc::CacheMiss;
use crate::mvcc::count::Count;
use crate::mvcc::results::{KvList, Kvs, Pairs, RangeResponse};
use crate::mvcc::scan::{KeyScan, RangeSize};
use crate::mvcc::sorted::{SortKey, SortedRecord, Sorter};
use crate::mvcc::store::StoreState;
use crate::mvcc::view::{KeyVersion, ReadPoint, View};
use crate::request::{Range, RangeEnd, SortOrder, SortTarget};
use crate::types::{Revision, Seq};

/// Maximum number of keys for which an unsorted response keeps a list of records.
///
/// A larger response scans the index a second time while it is sent ([`LazyKvList`]). Tests use a small value
/// so that they cover both cases.
pub const LIST_MAX: u64 = if cfg!(test) { 20 } else { 16 * 1024 };

/// The bytes that a keys-only range may list for each of the [`LIST_MAX`] records of another range.
const LISTED_KEY_BYTES: usize = 64;

/// A range request in progress. [`RangeTask::advance`] runs it in bounded steps.
#[derive(Debug)]
pub struct RangeTask {
    plan: Plan,
    /// The revision for the response header.
    header_revision: Revision,
    count: Count,
    scan: KeyScan,
    /// Whether the scan has covered as much of the range as the response needs.
    is_scanned: bool,
    matches: Matches,
}

/// The options of a range request that remain relevant after the scan has been set up.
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
    /// Returns whether the response order differs from ascending key order.
    fn is_sorted(&self) -> bool {
        match (self.target, self.order) {
            (_, SortOrder::Descend) => true,
            (SortTarget::Key, _) => false,
            _ => true,
        }
    }

    /// Returns the number of keys to fetch before sorting, or `None` to fetch all of them.
    ///
    /// etcd fetches only `limit + 1` keys if the request has no sort order and no filter, even when a sort
    /// target then reorders them. The same bound is safe whenever the response is in key order.
    fn fetch_max(&self) -> Option<u64> {
        let plain = self.order == SortOrder::None && !self.filtered;
        self.limit.filter(|_| plain || !self.is_sorted()).map(|limit| limit + 1)
    }
}

/// The versions that the scan has found so far.
#[derive(Debug, Default)]
struct Matches {
    /// The versions to return. Beyond [`LIST_MAX`], those of an unsorted response only add to `size`.
    list: KvList,
    /// Collects the versions of a sorted response until they are moved to `list`.
    sorted: Option<Sorter>,
    /// The keys so far. Its encoded length covers only the versions that did not fit in `list`.
    size: RangeSize,
}

/// The result of one step of an incremental task.
#[derive(Debug)]
pub enum Progress<T> {
    /// The task has finished with this result.
    Done(T),
    /// The task is unfinished and must be advanced again, usually because the budget is used up.
    More,
}

impl<T> Progress<T> {
    /// Applies `f` to the result of a finished task.
    pub fn map<U>(self, f: impl FnOnce(T) -> U) -> Progress<U> {
        match self {
            Progress::Done(done) => Progress::Done(f(done)),
            Progress::More => Progress::More,
        }
    }
}

/// Returns the revision that a range request reads. A `requested` revision of 0 or less means the current
/// one.
///
/// # Errors
///
/// Returns [`ApiError::FutureRevision`] if `requested` is above `current`, and [`ApiError::Compacted`] if it
/// is below `compacted`.
pub fn resolve(requested: i64, current: Revision, compacted: Revision) -> Result<Revision, ApiError> {
    match requested {
        ..=0 => Ok(current),
        _ if requested > current.0 => Err(ApiError::FutureRevision),
        _ if requested < compacted.0 => Err(ApiError::Compacted),
        _ => Ok(Revision(requested)),
    }
}

/// Executes a request for a single key in one step. This is the fast path for the most common kind of read.
///
/// # Errors
///
/// The outer error is a [`CacheMiss`], after which the caller retries. The inner error comes from [`resolve`]
/// and is returned to the client.
pub fn read_one<R: ReadPages>(
    view: &View<'_, R>,
    range: &Range<'_>,
) -> Result<Result<RangeResponse, ApiError>, CacheMiss> {
    let revision = match resolve(range.revision, view.revision, view.compacted) {
        Ok(revision) => revision,
        Err(error) => return Ok(Err(error)),
    };
    let key = range.keys.key;
    let found = match view.index.get(key)? {
        None => None,
        Some(entry) if entry.modified <= revision => {
            view.version_at(key, &entry, ReadPoint { revision, last: entry.seq })?
        }
        Some(entry) => view.version_at(key, &entry, view.at(revision)?)?,
    };
    let mut list = KvList::for_range(range.keys_only);
    if let Some(found) = found
        && !range.count_only
        && range.filter.matches(found.modified.0, found.created.0)
    {
        list.push_version(key, &found);
    }
    let count = i64::from(found.is_some());
    Ok(Ok(RangeResponse {
        revision: view.revision,
        read_at: revision,
        kvs: Kvs::List(list),
        more: false,
        count,
    }))
}

/// Returns whether the request names a single key, so that [`read_one`] can execute it.
pub fn is_single(range: &Range<'_>) -> bool {
    range.keys.end == RangeEnd::Single
}

impl RangeTask {
    /// Starts any kind of range request against `view`.
    ///
    /// # Errors
    ///
    /// The outer error is a [`CacheMiss`], after which the caller retries. The inner error comes from
    /// [`resolve`] and is returned to the client.
    pub fn new<R: ReadPages>(
        view: &View<'_, R>,
        range: &Range<'_>,
    ) -> Result<Result<RangeTask, ApiError>, CacheMiss> {
        RangeTask::with_state(view, view.state(), range)
    }

    /// Starts a range request as if it had arrived when the store's revisions were `state`.
    ///
    /// The caller must have kept the revision to be read pinned since then, so that reclaim has not freed its
    /// records.
    ///
    /// # Errors
    ///
    /// The outer error is a [`CacheMiss`], after which the caller retries. The inner error comes from
    /// [`resolve`] and is returned to the client.
    ///
    /// # Panics
    ///
    /// Panics if the revision to be read is newer than `view`.
    pub fn with_state<R: ReadPages>(
        view: &View<'_, R>,
        state: StoreState,
        range: &Range<'_>,
    ) -> Result<Result<RangeTask, ApiError>, CacheMiss> {
        let revision = match resolve(range.revision, state.revision, state.compacted) {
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
            filtered: !range.filter.is_disabled(),
        };
        let scan = KeyScan::new(range.keys, at, range.filter);
        let count = Count::new(view, range.keys, at)?;
        let sorted = plan.is_sorted().then(|| Sorter::new(plan.order == SortOrder::Descend, plan.limit));
        let matches = Matches { list: KvList::for_range(range.keys_only), sorted, ..Matches::default() };
        Ok(Ok(RangeTask { plan, header_revision: state.revision, count, scan, is_scanned: false, matches }))
    }

    /// Returns the revision that the task reads. The caller must keep it pinned until the response has been
    /// sent.
    pub fn pinned(&self) -> Revision {
        self.scan.revision()
    }

    /// Returns an estimate of the memory that the task holds, in bytes.
    ///
    /// An unsorted range lists at most about [`LIST_MAX`] records. A sorted range holds as many as its limit
    /// allows, and a copy of their values if it sorts by value. The caller must bound this memory.
    pub fn held_bytes(&self) -> usize {
        let Matches { list, sorted, .. } = &self.matches;
        let sorted = sorted.as_ref().map_or(0, Sorter::held_bytes);
        size_of::<RangeTask>() + self.count.held_bytes() + self.scan.held_bytes() + list.held_bytes() + sorted
    }

    /// Continues the request until the response is complete or the budget is used up.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if data must be loaded first. The task resumes where it stopped.
    pub fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<Progress<RangeResponse>, CacheMiss> {
        if !self.is_scanned {
            self.is_scanned = self.scan_range(view, budget).or_else(|miss| match miss {
                // A scan at an old revision, or one that sorts by value, may need a record for each of its keys.
                CacheMiss::Record(seq) => Err(CacheMiss::Listed(seq, view.index.count(self.scan.keys())?)),
                miss => Err(miss),
            })?;
        }
        if !self.is_scanned || !self.matches.list_sorted(budget) {
            return Ok(Progress::More);
        }
        let response = self.finish();
        if response.more && response.read_at < view.revision {
            view.history.recent_counts.insert(self.scan.keys(), self.scan.read_point().last, response.count);
        }
        Ok(Progress::Done(response))
    }

    /// Counts the range, and scans as much of it as the response needs. Returns `false` if the budget ran out first.
    fn scan_range<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<bool, CacheMiss> {
        if !self.count.advance(view, self.scan.keys(), budget)? {
            return Ok(false);
        }
        let (plan, matches) = (&self.plan, &mut self.matches);
        let fetch_max = if plan.count_only { Some(0) } else { plan.fetch_max() };
        let wants_more = |matches: &Matches| fetch_max.is_none_or(|max| matches.size.kept < max);
        let needs_only_size = |matches: &Matches| fetch_max.is_none() && matches.is_list_incomplete();
        let needs_keys = |matches: &Matches| wants_more(matches) && !needs_only_size(matches);
        if needs_keys(matches) {
            let has_stopped = self.scan.advance(view, budget, |key, found, kept, budget| {
                if kept {
                    matches.add(view, plan, key, &found, budget)?;
                }
                matches.size.existing += 1;
                Ok(needs_keys(matches))
            })?;
            if needs_keys(matches) {
                return Ok(has_stopped);
            }
        }
        if needs_only_size(matches) {
            return self.scan.measure(view, budget, plan.keys_only, &mut matches.size);
        }
        match &mut self.count {
            Count::Unknown(existence) => self.scan.count(view, budget, existence, &mut matches.size.existing),
            _ => Ok(true),
        }
    }

    fn finish(&mut self) -> RangeResponse {
        let matches = std::mem::take(&mut self.matches);
        let plan = &self.plan;
        let count = self.count.known().unwrap_or(matches.size.existing);
        let more = plan.limit.is_some_and(|limit| matches.size.kept > limit);
        let pairs = plan.limit.map_or(matches.size.kept, |limit| matches.size.kept.min(limit));
        let kvs = if matches.is_list_incomplete() {
            Kvs::Scan(Box::new(LazyKvList {
                scan: self.scan.rewound(),
                remaining: pairs,
                encoded_len: matches.list.encoded_len + matches.size.encoded_len,
                keys_only: plan.keys_only,
            }))
        } else {
            Kvs::List(matches.list)
        };
        RangeResponse { revision: self.header_revision, read_at: self.pinned(), kvs, more, count }
    }
}

/// The contents of an unsorted response that is too long to list; see [`LIST_MAX`].
///
/// The records are not listed in memory. The range is scanned again, in batches, while the response is sent.
#[derive(Clone, Debug, PartialEq)]
pub struct LazyKvList {
    /// The scan that produces the records. It starts at the beginning of the range.
    pub scan: KeyScan,
    /// Number of key-value pairs still to be produced. With a limit, this reaches 0 before the scan ends.
    pub remaining: u64,
    /// Encoded size of all pairs, in bytes; see [`KvList::encoded_len`].
    pub encoded_len: u64,
    /// Whether the pairs are sent without their values.
    pub keys_only: bool,
}

impl LazyKvList {
    /// Returns the next pairs, up to the first one with which [`Pairs::used_bytes`] reaches `bytes_max`.
    ///
    /// The result is shorter, and may be empty, if the budget runs out or a cache miss interrupts the scan.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] only if it occurs before any pair was found.
    pub fn next<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        bytes_max: usize,
        budget: &mut Budget,
    ) -> Result<Pairs, CacheMiss> {
        let mut pairs = Pairs::for_range(self.keys_only);
        if self.remaining == 0 {
            return Ok(pairs);
        }
        let result = self.scan.advance(view, budget, |key, found, kept, _| {
            if kept {
                pairs.push(key, &found);
                self.remaining -= 1;
            }
            Ok(self.remaining > 0 && pairs.used_bytes() < bytes_max)
        });
        match result {
            Err(miss) if pairs.used_bytes() == 0 => Err(miss),
            _ => Ok(pairs),
        }
    }
}

impl Matches {
    /// Returns whether `list` lacks some of the versions to return.
    fn is_list_incomplete(&self) -> bool {
        self.size.encoded_len > 0
    }

    fn add<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        plan: &Plan,
        key: &[u8],
        found: &KeyVersion,
        budget: &mut Budget,
    ) -> Result<(), CacheMiss> {
        let pair_bytes = if plan.keys_only { LISTED_KEY_BYTES } else { size_of::<Seq>() };
        if let Some(sorted) = &mut self.sorted {
            let sort_key = sort_key(view, plan.target, self.size.kept, found, budget)?;
            let key = if plan.keys_only { key.into() } else { Box::default() };
            sorted.add(sort_key, SortedRecord { key, version: *found }, budget);
        } else if plan.limit.is_some_and(|limit| self.size.kept >= limit) {
            // One key beyond the limit is fetched only to set `more`, so it is not listed.
        } else if self.list.pairs.used_bytes() < LIST_MAX as usize * pair_bytes {
            self.list.push_version(key, found);
        } else {
            self.size.encoded_len += found.listed_len(key.len(), plan.keys_only);
        }
        self.size.kept += 1;
        Ok(())
    }

    /// Moves the sorted versions, if there are any, to `list`. Returns `false` if the budget ran out first.
    fn list_sorted(&mut self, budget: &mut Budget) -> bool {
        let Matches { sorted, list, .. } = self;
        sorted.as_mut().is_none_or(|sorted| {
            sorted.drain(budget, |record| list.push_version(&record.key, &record.version))
        })
    }
}

/// Returns the sort key of `found`, which is the `nth` version that the scan fetched.
fn sort_key<R: ReadPages>(
    view: &View<'_, R>,
    target: SortTarget,
    nth: u64,
    found: &KeyVersion,
    budget: &mut Budget,
) -> Result<SortKey, CacheMiss> {
    Ok(SortKey::Number(match target {
        // Versions are found in key order, so the position can stand in for the key.
        SortTarget::Key | SortTarget::Unknown(_) => nth as i64,
        SortTarget::Version => found.version,
        SortTarget::Create => found.created.0,
        SortTarget::Mod => found.modified.0,
        SortTarget::Value => {
            let record = view.history.record(found.seq)?.expect("a version that the scan found has a record");
            let value = record.fields().value;
            budget.charge(value.len());
            return Ok(SortKey::Value(value.to_vec()));
        }
    }))
}

// The tests in `apply` check range responses against a model. The test here covers only revision resolution.
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_must_be_between_compaction_and_current() {
        let check = |requested, compacted, expected: Result<i64, ApiError>| {
            let resolved = resolve(requested, Revision(9), Revision(compacted));
            assert_eq!(resolved, expected.map(Revision), "{requested} of {compacted}..=9");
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
