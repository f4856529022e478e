//! Executes etcd 3.7's `RangeStream`, which returns a range as several messages so that neither side has to
//! hold all of it.
//!
//! All messages show the same revision, regardless of concurrent writes and compactions. The number of keys
//! per message follows etcd (`server/etcdserver/v3_server.go`): it starts small, and is doubled or halved
//! until the messages are close to a target size. Each message is called a chunk here; these chunks are
//! unrelated to the chunks of the history.

use storage::pager::page::ReadPages;
use storage::sched::Budget;

use crate::error::ApiError;
use crate::mvcc::CacheMiss;
use crate::mvcc::range::{LIST_MAX, Progress, RangeTask};
use crate::mvcc::results::KvList;
use crate::mvcc::scan::KeyScan;
use crate::mvcc::view::View;
use crate::request::{Filter, Range};
use crate::types::Revision;

/// Number of keys in the first chunk.
const FIRST_CHUNK_KEYS: u64 = 10;

/// A `RangeStream` request in progress.
#[derive(Debug)]
pub struct RangeStream {
    /// A count-only range that runs before the first chunk, to determine how many keys will be sent.
    counting: RangeTask,
    scan: KeyScan,
    /// Maximum number of keys in all chunks together.
    limit: u64,
    keys_only: bool,
    /// Target size of a chunk, in bytes.
    target_len: u64,
    /// Maximum number of keys in the next chunk.
    chunk_keys: u64,
    /// The keys collected so far for the next chunk.
    next: KvList,
    /// Number of keys in `next`.
    next_keys: u64,
    stage: Stage,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// The keys are being counted.
    Counting,
    /// Chunks are being produced, and `remaining` keys have not been returned yet.
    Sending { remaining: u64, end: RangeSummary },
    /// The last chunk has been returned.
    Finished,
}

/// One message of a `RangeStream` response.
#[derive(Clone, Debug, PartialEq)]
pub struct RangeChunk {
    /// The key-value pairs in this message.
    pub kvs: KvList,
    /// The fields that describe the whole response. Only the last chunk has them.
    pub end: Option<RangeSummary>,
}

/// The fields of the last chunk that describe the whole response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeSummary {
    /// The store's revision when the request arrived, for the response header.
    pub revision: Revision,
    /// Whether the limit excluded any keys.
    pub more: bool,
    /// Number of keys in the range, regardless of the limit.
    pub count: i64,
}

impl RangeStream {
    /// Starts a stream over `range` whose chunks are about `target_len` bytes each.
    ///
    /// Keys are returned in ascending order. The request's sort options and filters are not applied.
    ///
    /// # Errors
    ///
    /// The outer error is a [`CacheMiss`], after which the caller retries. The inner error is
    /// [`ApiError::Compacted`] or [`ApiError::FutureRevision`] and is returned to the client.
    pub fn new<R: ReadPages>(
        view: &View<'_, R>,
        range: &Range<'_>,
        target_len: u64,
    ) -> Result<Result<RangeStream, ApiError>, CacheMiss> {
        let counting = match RangeTask::new(view, &Range { count_only: true, limit: 0, ..*range })? {
            Ok(counting) => counting,
            Err(error) => return Ok(Err(error)),
        };
        let at = view.at(counting.pinned())?;
        let limit = match u64::try_from(range.limit) {
            _ if range.count_only => 0,
            Ok(limit) if limit > 0 => limit,
            _ => u64::MAX,
        };
        Ok(Ok(RangeStream {
            counting,
            scan: KeyScan::new(range.keys, at, Filter::default()),
            limit,
            keys_only: range.keys_only,
            target_len,
            chunk_keys: FIRST_CHUNK_KEYS,
            next: KvList::for_range(range.keys_only),
            next_keys: 0,
            stage: Stage::Counting,
        }))
    }

    /// Returns the revision that the stream reads. The caller must keep it pinned until the last chunk has
    /// been sent.
    pub fn pinned(&self) -> Revision {
        self.scan.revision()
    }

    /// Returns the number of keys that later chunks will contain, or 0 while the keys are being counted.
    pub fn remaining(&self) -> u64 {
        if let Stage::Sending { remaining, .. } = self.stage { remaining } else { 0 }
    }

    /// Returns an estimate of the heap memory that the stream holds, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.counting.held_bytes() + self.scan.held_bytes() + self.next.held_bytes()
    }

    /// Works on the next chunk until it is complete or the budget is used up. After the last chunk, returns
    /// `Done(None)`.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if data must be loaded first. The stream resumes where it stopped.
    pub fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<Progress<Option<RangeChunk>>, CacheMiss> {
        if let Stage::Counting = self.stage {
            let Progress::Done(counted) = self.counting.advance(view, budget)? else {
                return Ok(Progress::More);
            };
            let remaining = self.limit.min(counted.count as u64);
            // A count-only request has a limit of 0 and never sets `more`.
            let more = remaining > 0 && remaining < counted.count as u64;
            let end = RangeSummary { revision: counted.revision, more, count: counted.count };
            self.stage = Stage::Sending { remaining, end };
        }
        let Stage::Sending { remaining, end } = self.stage else { return Ok(Progress::Done(None)) };
        if remaining > 0 && !self.gather(remaining.min(self.chunk_keys), view, budget)? {
            return Ok(Progress::More);
        }
        let kvs = std::mem::replace(&mut self.next, KvList::for_range(self.keys_only));
        let key_count = std::mem::take(&mut self.next_keys);
        assert!(key_count > 0 || remaining == 0, "the scan found {remaining} fewer keys than were counted");
        self.chunk_keys = self.next_size(kvs.encoded_len);
        self.stage = match remaining - key_count {
            0 => Stage::Finished,
            remaining => Stage::Sending { remaining, end },
        };
        let end = matches!(self.stage, Stage::Finished).then_some(end);
        Ok(Progress::Done(Some(RangeChunk { kvs, end })))
    }

    /// Adds keys to the next chunk until it has `key_count` of them. Returns `false` if the budget ran out
    /// first.
    ///
    /// A keys-only chunk is held in memory, so it ends early if its keys are much longer than expected.
    fn gather<R: ReadPages>(
        &mut self,
        key_count: u64,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<bool, CacheMiss> {
        self.scan.advance(view, budget, |key, found, _, _| {
            self.next.push_version(key, &found);
            self.next_keys += 1;
            let is_too_long = self.keys_only && self.next.encoded_len > 2 * self.target_len;
            Ok(self.next_keys < key_count && !is_too_long)
        })
    }

    /// Returns the number of keys for the next chunk. It is doubled or halved if the last chunk missed the
    /// target size by more than a factor of two.
    fn next_size(&self, last_len: u64) -> u64 {
        match last_len {
            _ if last_len < self.target_len / 2 => (self.chunk_keys * 2).min(LIST_MAX),
            _ if last_len > self.target_len * 2 => (self.chunk_keys / 2).max(1),
            _ => self.chunk_keys,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::tests::world::{World, decode_keys};
    use crate::mvcc::results::Pairs;
    use crate::request::{Compact, DeleteRange, KeyRange, Put, Write};

    const VALUE: &[u8] = &[b'v'; 100];

    fn put(world: &mut World, key: &str) {
        world.run(&Write::Put(Put { key: key.as_bytes(), value: VALUE, ..Put::default() })).unwrap();
    }

    /// Creates 200 keys at revisions 2 to 201.
    fn world() -> World {
        let mut world = World::in_memory();
        (0..200).for_each(|n| put(&mut world, &format!("k{n:03}")));
        world
    }

    fn all() -> Range<'static> {
        Range::of(KeyRange::new(b"k", b"l"))
    }

    /// Reads all chunks in steps of `budget`, writing to the store before each step.
    fn read(world: &mut World, range: &Range<'_>, budget: u32) -> Vec<RangeChunk> {
        let mut stream = RangeStream::new(&world.store.view(), range, 2000).unwrap().unwrap();
        let mut chunks = Vec::new();
        for n in 0.. {
            put(world, &format!("k{:03}-new", n % 100));
            match stream.advance(&world.store.view(), &mut Budget(budget)).unwrap() {
                Progress::Done(Some(chunk)) => chunks.push(chunk),
                Progress::Done(None) => break,
                Progress::More => {}
            }
        }
        chunks
    }

    fn sizes(chunks: &[RangeChunk]) -> Vec<usize> {
        chunks.iter().map(size).collect()
    }

    fn size(chunk: &RangeChunk) -> usize {
        match &chunk.kvs.pairs {
            Pairs::Records(seqs) => seqs.len(),
            Pairs::Keys(encoded) => decode_keys(encoded).len(),
        }
    }

    #[test]
    fn chunks_grow_to_the_target_size_and_show_one_revision() {
        for budget in [1, 7, 4096] {
            let mut world = world();
            let chunks = read(&mut world, &all(), budget);
            // A pair takes about 120 bytes, so 10 pairs exceed half of the 2,000-byte target and the size
            // stays.
            assert_eq!(sizes(&chunks), vec![10; 20], "{budget}");
            let end = RangeSummary { revision: Revision(201), more: false, count: 200 };
            let ends: Vec<_> = chunks.iter().filter_map(|chunk| chunk.end).collect();
            assert_eq!((ends, chunks[19].end), (vec![end], Some(end)));
            for (first, chunk) in (1..).step_by(10).zip(chunks) {
                assert_eq!(
                    chunk.kvs.pairs,
                    Pairs::Records((first..first + 10).map(crate::types::Seq).collect())
                );
            }
            let keys_only = read(&mut world, &Range { keys_only: true, limit: 100, ..all() }, budget);
            // Without values a pair takes 17 bytes, so the chunks grow, but only up to `LIST_MAX` keys.
            assert_eq!(sizes(&keys_only), [10, 20, 20, 20, 20, 10]);
        }
    }

    #[test]
    fn keys_only_chunk_ends_early_if_its_keys_are_long() {
        let mut world = World::in_memory();
        (0..5).for_each(|n| put(&mut world, &format!("k{n}{}", "-".repeat(2500))));
        assert_eq!(sizes(&read(&mut world, &Range { keys_only: true, ..all() }, 4096)), [2, 2, 1]);
    }

    #[test]
    fn last_chunk_reports_count_and_whether_the_limit_excluded_keys() {
        let mut world = world();
        let check = |world: &mut World, range: Range<'_>, expected: &[usize], more, count| {
            let chunks = read(world, &range, 4096);
            let end = chunks.last().and_then(|chunk| chunk.end).expect("the last chunk has the summary");
            assert_eq!((sizes(&chunks), end.more, end.count), (expected.to_vec(), more, count), "{range:?}");
        };
        let at = Range { revision: 201, ..all() };
        check(&mut world, Range { limit: 3, ..at }, &[3], true, 200);
        check(&mut world, Range { limit: 25, ..at }, &[10, 10, 5], true, 200);
        check(&mut world, Range { limit: 20, revision: 21, ..all() }, &[10, 10], false, 20);
        check(&mut world, Range { count_only: true, limit: 3, ..at }, &[0], false, 200);
        check(&mut world, Range { keys: KeyRange::new(b"x", b"y"), ..all() }, &[0], false, 0);
        check(&mut world, Range { keys: KeyRange::new(b"k007", b""), ..all() }, &[1], false, 1);
    }

    #[test]
    fn compaction_during_the_stream_does_not_affect_it() {
        let mut world = world();
        let mut stream = RangeStream::new(&world.store.view(), &all(), 2000).unwrap().unwrap();
        let mut seen = 0;
        loop {
            let Progress::Done(chunk) = stream.advance(&world.store.view(), &mut Budget(4096)).unwrap()
            else {
                continue;
            };
            let Some(chunk) = chunk else { break };
            seen += size(&chunk);
            let _ = world.run(&Write::DeleteRange(DeleteRange { keys: all().keys, prev_kv: false }));
            let revision = world.store.view().revision.0;
            let _ = world.run(&Write::Compact(Compact { revision, physical: false }));
        }
        assert_eq!(seen, 200);
    }

    #[test]
    fn future_revision_is_rejected() {
        let world = world();
        let result = RangeStream::new(&world.store.view(), &Range { revision: 1000, ..all() }, 1).unwrap();
        assert_eq!(result.err(), Some(ApiError::FutureRevision));
    }
}
