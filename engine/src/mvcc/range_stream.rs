//! A range whose answer comes in parts, each a message of its own, so that neither side ever holds all of it:
//! `RangeStream` of etcd 3.7.
//!
//! All parts are of one revision, whatever is written or compacted meanwhile. How many keys a part has follows etcd
//! (`server/etcdserver/v3_server.go`): few at first, then as many as come near a wanted length.

use crate::error::ApiError;
use crate::mvcc::Cold;
use crate::mvcc::range::{LIST_MAX, Progress, RangeTask};
use crate::mvcc::scan::{Budget, Walk};
use crate::mvcc::view::View;
use crate::pager::page::ReadPages;
use crate::request::{Filter, Range};
use crate::response::KvList;
use crate::types::Revision;

/// Keys of the first part.
const FIRST: u64 = 10;

/// A range being answered in parts.
#[derive(Debug)]
pub struct Chunks {
    /// First of all, how many keys there are.
    counting: RangeTask,
    walk: Walk,
    /// Keys in the answer at most.
    limit: u64,
    keys_only: bool,
    /// A part should be about so many bytes long.
    wanted_len: u64,
    /// Keys of the next part at most.
    size: u64,
    /// What is known of the next part.
    next: KvList,
    stage: Stage,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// The keys are being counted.
    Counting,
    /// So many are still to come.
    Sending { left: u64, end: ChunkEnd },
    /// The last part was taken.
    Over,
}

/// A part of an answer.
#[derive(Clone, Debug, PartialEq)]
pub struct Chunk {
    /// Its keys.
    pub kvs: KvList,
    /// With the last part: what is true of the whole.
    pub end: Option<ChunkEnd>,
}

/// What the last part says of the whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkEnd {
    /// For the header: the store's revision when the request came.
    pub revision: Revision,
    /// A limit left keys out.
    pub more: bool,
    /// Keys in the range, those left out included.
    pub count: i64,
}

impl Chunks {
    /// A range in key order, without filters, seen from `view`; parts are to be about `wanted_len` bytes long.
    pub fn new<R: ReadPages>(
        view: &View<'_, R>,
        range: &Range<'_>,
        wanted_len: u64,
    ) -> Result<Result<Chunks, ApiError>, Cold> {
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
        Ok(Ok(Chunks {
            counting,
            walk: Walk::new(range.keys, at, Filter::default()),
            limit,
            keys_only: range.keys_only,
            wanted_len,
            size: FIRST,
            next: KvList::default(),
            stage: Stage::Counting,
        }))
    }

    /// The revision that it reads.
    pub fn pinned(&self) -> Revision {
        self.walk.revision()
    }

    /// The next part; none when the last one was taken.
    pub fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<Progress<Option<Chunk>>, Cold> {
        if let Stage::Counting = self.stage {
            let Progress::Done(counted) = self.counting.advance(view, budget)? else {
                return Ok(Progress::More);
            };
            let left = self.limit.min(counted.count as u64);
            // Who asks for the count alone is not told that there are keys.
            let more = left > 0 && left < counted.count as u64;
            let end = ChunkEnd { revision: counted.revision, more, count: counted.count };
            self.stage = Stage::Sending { left, end };
        }
        let Stage::Sending { left, end } = self.stage else { return Ok(Progress::Done(None)) };
        let wanted = left.min(self.size);
        if wanted > 0 && !self.gather(wanted, view, budget)? {
            return Ok(Progress::More);
        }
        let kvs = KvList { keys_only: self.keys_only, ..std::mem::take(&mut self.next) };
        assert_eq!(kvs.seqs.len() as u64, wanted, "fewer keys than were counted");
        self.size = self.next_size(kvs.encoded_len);
        self.stage = match left - wanted {
            0 => Stage::Over,
            left => Stage::Sending { left, end },
        };
        let end = matches!(self.stage, Stage::Over).then_some(end);
        Ok(Progress::Done(Some(Chunk { kvs, end })))
    }

    /// Adds keys to the next part until it has `wanted`; false if the budget was used up first.
    fn gather<R: ReadPages>(
        &mut self,
        wanted: u64,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<bool, Cold> {
        let (next, keys_only) = (&mut self.next, self.keys_only);
        self.walk.advance(view, budget, |found, _, _| {
            next.seqs.push(found.seq);
            next.encoded_len += found.encoded_len(keys_only);
            Ok((next.seqs.len() as u64) < wanted)
        })
    }

    /// Twice or half as many keys, if the last part was far from the wanted length.
    fn next_size(&self, last_len: u64) -> u64 {
        match last_len {
            _ if last_len < self.wanted_len / 2 => (self.size * 2).min(LIST_MAX),
            _ if last_len > self.wanted_len * 2 => (self.size / 2).max(1),
            _ => self.size,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::tests::world::World;
    use crate::request::{Compact, DeleteRange, KeyRange, Put, Write};

    const VALUE: &[u8] = &[b'v'; 100];

    fn put(world: &mut World, key: &str) {
        world.run(&Write::Put(Put { key: key.as_bytes(), value: VALUE, ..Put::default() })).unwrap();
    }

    /// 200 keys, one revision each from 2 on.
    fn world() -> World {
        let mut world = World::calm();
        (0..200).for_each(|n| put(&mut world, &format!("k{n:03}")));
        world
    }

    fn all() -> Range<'static> {
        Range::of(KeyRange::new(b"k", b"l"))
    }

    /// All parts, with a change of the store before each slice of `budget`.
    fn read(world: &mut World, range: &Range<'_>, budget: u32) -> Vec<Chunk> {
        let mut chunks = Chunks::new(&world.store.view(), range, 2000).unwrap().unwrap();
        let mut parts = Vec::new();
        for n in 0.. {
            put(world, &format!("k{:03}-new", n % 100));
            match chunks.advance(&world.store.view(), &mut Budget(budget)).unwrap() {
                Progress::Done(Some(part)) => parts.push(part),
                Progress::Done(None) => break,
                Progress::More => {}
            }
        }
        parts
    }

    fn sizes(parts: &[Chunk]) -> Vec<usize> {
        parts.iter().map(|part| part.kvs.seqs.len()).collect()
    }

    #[test]
    fn parts_grow_to_the_wanted_length_and_are_of_one_revision() {
        for budget in [1, 7, 4096] {
            let mut world = world();
            let parts = read(&mut world, &all(), budget);
            // A pair is about 120 bytes long: 10 of them are more than half of 2000.
            assert_eq!(sizes(&parts), vec![10; 20], "{budget}");
            let end = ChunkEnd { revision: Revision(201), more: false, count: 200 };
            let ends: Vec<_> = parts.iter().filter_map(|part| part.end).collect();
            assert_eq!((ends, parts[19].end), (vec![end], Some(end)));
            let seqs: Vec<u64> = parts.iter().flat_map(|part| &part.kvs.seqs).map(|seq| seq.0).collect();
            assert_eq!(seqs, (1..=200).collect::<Vec<_>>());
            let keys_only = read(&mut world, &Range { keys_only: true, limit: 100, ..all() }, budget);
            // These are 17 bytes long; but no part has more than LIST_MAX keys.
            assert_eq!(sizes(&keys_only), [10, 20, 20, 20, 20, 10]);
        }
    }

    #[test]
    fn a_limit_tells_what_it_left_out() {
        let mut world = world();
        let check = |world: &mut World, range: Range<'_>, expected: &[usize], more, count| {
            let parts = read(world, &range, 4096);
            let end = parts.last().and_then(|part| part.end).expect("the last one has the end");
            assert_eq!((sizes(&parts), end.more, end.count), (expected.to_vec(), more, count), "{range:?}");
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
    fn a_compaction_on_the_way_changes_nothing() {
        let mut world = world();
        let mut chunks = Chunks::new(&world.store.view(), &all(), 2000).unwrap().unwrap();
        let mut seen = 0;
        loop {
            let Progress::Done(part) = chunks.advance(&world.store.view(), &mut Budget(4096)).unwrap() else {
                continue;
            };
            let Some(part) = part else { break };
            seen += part.kvs.seqs.len();
            let _ = world.run(&Write::DeleteRange(DeleteRange { keys: all().keys, prev_kv: false }));
            let revision = world.store.view().revision.0;
            let _ = world.run(&Write::Compact(Compact { revision, physical: false }));
        }
        assert_eq!(seen, 200);
    }

    #[test]
    fn what_cannot_be_read_is_refused() {
        let world = world();
        let refused = Chunks::new(&world.store.view(), &Range { revision: 1000, ..all() }, 1).unwrap();
        assert_eq!(refused.err(), Some(ApiError::FutureRevision));
    }
}
