//! Incremental encoding of responses of any size in bounded memory.
//!
//! gRPC sends the length of a message before the message, so a response is planned first (see `plan`).
//! Everything except the records (the stored key-value pairs) is encoded at once into a *skeleton*, and a
//! `RecordList` marks each position where records belong. The index knows the encoded length of each list, so
//! the plan yields the exact length of the response without reading any record. [`Encoder::fill`] then
//! produces the bytes incrementally, as the flow-control windows open:
//!
//! ```text
//! skeleton   header ─┐            ┌─ more, count, enclosing messages … ─┐           ┌─ …
//! lists              └ kv kv kv … ┘                                     └ prev kv … ┘
//! ```
//!
//! Each record is copied once, from the store into the caller's buffer, and can be split between two calls at
//! any byte. Encoding pauses if a record is not in memory, or if a list that is produced by an index scan
//! needs its next batch. [`FillStatus`] reports which of these happened, and the caller resumes after
//! supplying what was missing.

use engine::mvcc::range::LongList;
use engine::mvcc::range_stream::Chunk;
use engine::response::{KvList, Response};
use engine::types::Seq;

use super::header::Origin;
use super::plan::{Plan, plan, plan_chunk};
use super::records::{Cold, RecordRef, Records};
use crate::pb::wire::{VARINT_LEN_MAX, len_tag, write_varint};

/// Produces the bytes of one response incrementally.
#[derive(Debug)]
pub struct Encoder {
    /// The encoded response without its records.
    skeleton: Vec<u8>,
    /// Bytes of the skeleton that have been written.
    skeleton_done: usize,
    /// Unfinished record lists in reverse order: the last element is written next.
    cuts: Vec<Cut>,
    /// Total length of the response in bytes.
    encoded_len: u64,
    /// Bytes of the response that have not been written yet.
    remaining: u64,
}

/// A list of records to be inserted at one position of the skeleton.
#[derive(Debug)]
pub(super) struct Cut {
    /// The position of the list, as the number of skeleton bytes that follow it.
    behind: usize,
    /// Protobuf field number under which each record is encoded.
    number: u32,
    /// Sequence numbers of the records, in response order. For a scanned list, this is only the current
    /// batch.
    seqs: Vec<Seq>,
    /// Number of records in `seqs` that have been written.
    seqs_done: usize,
    /// Bytes of the current record that have been written.
    record_done: usize,
    keys_only: bool,
    /// The index scan that produces further batches, if the list was too long to collect in advance.
    walk: Option<Box<LongList>>,
    /// Bytes of the list that have not been written yet.
    remaining: u64,
}

/// The reason why [`Encoder::fill`] returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fill {
    /// The response is complete.
    Done,
    /// The byte budget has been used up.
    Full,
    /// The record with this sequence number must be loaded first.
    Cold(Seq),
    /// The caller must advance [`Encoder::scan`] and pass the resulting batch to [`Encoder::feed`].
    WalkBatch,
}

impl Encoder {
    /// Creates an encoder for a response.
    ///
    /// # Panics
    ///
    /// Panics for [`Response::LeaseCheckpoint`], which is never sent to a client.
    pub fn new(origin: Origin, answer: Response) -> Encoder {
        Encoder::of(plan(origin, answer))
    }

    /// Creates an encoder for one message of a `RangeStream` response.
    pub fn of_chunk(origin: Origin, chunk: Chunk) -> Encoder {
        Encoder::of(plan_chunk(origin, chunk))
    }

    fn of(plan: Plan) -> Encoder {
        let Plan { skeleton, cuts, encoded_len } = plan;
        Encoder { skeleton, skeleton_done: 0, cuts, encoded_len, remaining: encoded_len }
    }

    /// Returns the exact length of the response in bytes.
    pub fn encoded_len(&self) -> u64 {
        self.encoded_len
    }

    /// Returns an estimate of the memory that the encoder holds, in bytes. Records are not held, so their
    /// size does not matter.
    pub fn memory_bytes(&self) -> usize {
        let lists = self.cuts.iter().map(|cut| {
            let batch = if cut.walk.is_some() { WALK_COST_BYTES } else { 0 };
            size_of::<Cut>() + batch + cut.seqs.capacity() * size_of::<Seq>()
        });
        size_of::<Encoder>() + self.skeleton.capacity() + lists.sum::<usize>()
    }

    /// Returns the number of bytes that have not been written yet.
    pub fn remaining(&self) -> u64 {
        self.remaining
    }

    /// Appends at most `budget` bytes of the response to `out` and returns the reason for stopping.
    ///
    /// # Panics
    ///
    /// Panics if the records do not add up to the length that the index reported for their list.
    pub fn fill(&mut self, records: &(impl Records + ?Sized), out: &mut Vec<u8>, budget: usize) -> Fill {
        let end = out.len() + budget;
        loop {
            let before = out.len();
            let step = self.step(records, out, end);
            self.remaining -= (out.len() - before) as u64;
            if let Some(fill) = step {
                let left = self.remaining;
                assert!(fill != Fill::Done || left == 0, "the response is {left} bytes shorter than planned");
                return fill;
            }
        }
    }

    /// Returns the upcoming records of the current list, as far as they are known, so that they can be
    /// prefetched.
    pub fn upcoming(&self) -> &[Seq] {
        self.cuts.last().map_or(&[], |cut| &cut.seqs[cut.seqs_done..])
    }

    /// Returns the index scan to advance after [`FillStatus::NeedsBatch`], or `None` if the current list has
    /// none.
    pub fn walk(&mut self) -> Option<&mut LongList> {
        self.cuts.last_mut()?.walk.as_deref_mut()
    }

    /// Supplies the next records of the current scanned list. After an empty batch, [`Encoder::fill`] returns
    /// [`FillStatus::NeedsBatch`] again.
    ///
    /// # Panics
    ///
    /// Panics if there is no current list or its previous batch has not been written completely. Call this
    /// only after [`FillStatus::NeedsBatch`].
    pub fn feed(&mut self, batch: &[Seq]) {
        let cut = self.cuts.last_mut().expect("a batch is supplied only after the encoder requested one");
        assert_eq!(cut.seqs_done, cut.seqs.len(), "the previous batch has not been written completely");
        cut.seqs.clear();
        cut.seqs.extend_from_slice(batch);
        cut.seqs_done = 0;
    }

    /// Writes the skeleton up to the next list and then at most one record, until `out` is `end` bytes long.
    /// Returns `None` if encoding can continue.
    fn step(&mut self, records: &(impl Records + ?Sized), out: &mut Vec<u8>, end: usize) -> Option<Fill> {
        let skeleton_end = self.skeleton.len() - self.cuts.last().map_or(0, |cut| cut.behind);
        self.skeleton_done += copy(&[&self.skeleton[..skeleton_end]], self.skeleton_done, out, end);
        if self.skeleton_done < skeleton_end {
            return Some(Fill::Full);
        }
        let Some(cut) = self.cuts.last_mut() else { return Some(Fill::Done) };
        if cut.remaining == 0 {
            assert_eq!(cut.seqs_done, cut.seqs.len(), "a record list is longer than the index reported");
            self.cuts.pop();
            return None;
        }
        let Some(&seq) = cut.seqs.get(cut.seqs_done) else {
            assert!(
                cut.walk.is_some(),
                "a record list is {} bytes shorter than the index reported",
                cut.remaining
            );
            return Some(Fill::WalkBatch);
        };
        match records.record(seq) {
            Ok(record) => cut.put(record, out, end),
            Err(Cold(seq)) => Some(Fill::Cold(seq)),
        }
    }
}

impl Cut {
    /// Creates a list whose records are encoded as field `number` and are followed by `bytes_after` bytes of
    /// the skeleton.
    pub(super) fn list(behind: usize, number: u32, list: KvList) -> Cut {
        let KvList { seqs, encoded_len, keys_only } = list;
        Cut {
            behind,
            number,
            seqs,
            seqs_done: 0,
            record_done: 0,
            keys_only,
            walk: None,
            remaining: encoded_len,
        }
    }

    /// Creates a list whose records are produced in batches by an index scan.
    pub(super) fn walk(behind: usize, number: u32, walk: Box<LongList>) -> Cut {
        let LongList { encoded_len, keys_only, .. } = *walk;
        let cut = Cut::list(behind, number, KvList { seqs: Vec::new(), encoded_len, keys_only });
        Cut { walk: Some(walk), ..cut }
    }

    /// Writes the rest of the current record, or as much of it as fits before `out` is `end` bytes long.
    fn put(&mut self, record: RecordRef<'_>, out: &mut Vec<u8>, end: usize) -> Option<Fill> {
        let (before, after) = record.parts(self.keys_only);
        let prefix = Prefix::new(self.number, (before.len() + after.len()) as u64);
        let pieces = [prefix.bytes(), before, after];
        let copied = copy(&pieces, self.record_done, out, end);
        assert!(copied as u64 <= self.remaining, "a record is longer than the index reported");
        self.remaining -= copied as u64;
        self.record_done += copied;
        if self.record_done < pieces.iter().map(|piece| piece.len()).sum() {
            return Some(Fill::Full);
        }
        self.record_done = 0;
        self.seqs_done += 1;
        None
    }
}

/// Appends the concatenation of `slices` to `out`, skipping the first `done` bytes and stopping when `out` is
/// `end` bytes long. Returns the number of bytes appended.
fn copy(pieces: &[&[u8]], mut done: usize, out: &mut Vec<u8>, end: usize) -> usize {
    let start = out.len();
    for piece in pieces {
        let rest = &piece[done.min(piece.len())..];
        done -= piece.len() - rest.len();
        out.extend_from_slice(&rest[..rest.len().min(end - out.len())]);
    }
    out.len() - start
}

/// The protobuf tag and length that precede a record.
struct Prefix {
    bytes: [u8; 1 + VARINT_LEN_MAX],
    len: usize,
}

impl Prefix {
    fn new(number: u32, len: u64) -> Prefix {
        let mut bytes = [0; 1 + VARINT_LEN_MAX];
        bytes[0] = u8::try_from(len_tag(number)).expect("the field number of a record list is below 16");
        let len = 1 + write_varint(&mut bytes[1..], len);
        Prefix { bytes, len }
    }

    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// Upper bound on the memory of an index scan and one batch of its results.
const WALK_COST_BYTES: usize = 9 << 10;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::testing::{Draft, ORIGIN, Store, alarm_answer, any_draft, any_kv};
    use crate::pb::mvccpb::KeyValue;
    use engine::response::{Kvs, RangeAnswer};
    use engine::types::Revision;
    use proptest::collection::vec;
    use proptest::prelude::*;

    /// Encodes a response with `budget` bytes per call. Loads records on a cache miss, and feeds scanned
    /// lists `batch` records at a time.
    fn encode(answer: Response, store: &Store, budget: usize, batch: usize) -> Vec<u8> {
        let mut encoder = Encoder::new(ORIGIN, answer);
        let len = encoder.encoded_len();
        let mut batches = store.walk.seqs.chunks(batch);
        let mut out = Vec::new();
        loop {
            let before = out.len();
            let fill = encoder.fill(store, &mut out, budget);
            assert!(out.len() - before <= budget, "{} bytes for a budget of {budget}", out.len() - before);
            assert_eq!(encoder.remaining(), len - out.len() as u64);
            match fill {
                Fill::Done => break,
                Fill::Full => assert_eq!(out.len() - before, budget),
                Fill::Cold(seq) => store.bring_in(seq),
                Fill::WalkBatch => {
                    assert!(encoder.walk().is_some());
                    encoder
                        .feed(batches.next().expect("the encoder requested more records than the list has"));
                }
            }
        }
        assert_eq!(out.len() as u64, len);
        out
    }

    proptest! {
        #[test]
        fn every_response_matches_prost_at_every_budget(
            draft in any_draft(), budget in 1..64usize, cold: bool,
        ) {
            let mut store = Store::default();
            let (answer, expected) = draft.build(&mut store);
            if cold {
                store.chill_all();
            }
            prop_assert_eq!(&encode(answer.clone(), &store, budget, 1), &expected);
            prop_assert_eq!(&encode(answer, &store, 1 << 20, 1), &expected);
        }

        #[test]
        fn scanned_lists_match_prost(
            kvs in vec(any_kv(), 0..20), keys_only: bool, batch in 1..8usize,
            budget in 1..500usize, cold: bool,
        ) {
            let mut store = Store::default();
            let draft = Draft::Range { kvs, keys_only, more: true, count: 1000, revision: 7 };
            let (answer, expected) = draft.build(&mut store);
            let Response::Range(answer) = answer else { unreachable!("the draft is a range") };
            let RangeAnswer { kvs: Kvs::List(list), .. } = answer else {
                unreachable!("drafts produce collected lists")
            };
            store.walk = list;
            let answer = RangeAnswer { kvs: store.long_list(), ..answer };
            if cold {
                store.chill_all();
            }
            prop_assert_eq!(encode(Response::Range(answer), &store, budget, batch), expected);
        }
    }

    /// The expected bytes were recorded from etcd 3.6.16. The transaction contains a put with its previous
    /// value, a keys-only range, a nested transaction with a put and a range, and a delete. The outer header
    /// differs from ours and is not compared.
    #[test]
    fn transaction_response_matches_etcd_byte_for_byte() {
        let kv = |key: &'static str, create_revision, mod_revision, version, value: &'static str| KeyValue {
            key: key.into(),
            create_revision,
            mod_revision,
            version,
            value: value.into(),
            lease: 0,
        };
        let range = |kvs: Vec<KeyValue>, keys_only| {
            let count = kvs.len() as i64;
            Draft::Range { kvs, keys_only, more: false, count, revision: 124 }
        };
        let a = || kv("a", 120, 124, 3, "x");
        let b = || kv("b", 119, 123, 2, "two");
        let n = kv("n", 124, 124, 1, "new");
        let nested = vec![
            Draft::Put { prev: None, revision: 124 },
            range(vec![a(), b(), kv("e", 121, 121, 1, ""), n], false),
        ];
        let ops = vec![
            Draft::Put { prev: Some(kv("a", 120, 122, 2, "one")), revision: 124 },
            range(vec![a(), b()], true),
            Draft::Txn { succeeded: true, ops: nested, revision: 124 },
            Draft::Delete { prev: vec![b()], deleted: 1, revision: 124 },
        ];
        let mut store = Store::default();
        let (answer, _) = Draft::Txn { succeeded: true, ops, revision: 124 }.build(&mut store);
        let hex: String = encode(answer, &store, 7, 1).iter().map(|byte| format!("{byte:02x}")).collect();
        let recorded = [
            "1001",
            "1a1612140a02187c120e0a01611078187a20022a036f6e65",
            "1a1e0a1c0a02187c12090a01611078187c200312090a01621077187b20022002",
            "1a51224f0a0010011a0612040a02187c1a410a3f0a02187c120c0a01611078187c20032a0178",
            "120e0a01621077187b20022a0374776f12090a0165107918792001120e0a016e107c187c20012a036e65772004",
            "1a181a160a02187c10011a0e0a01621077187b20022a0374776f",
        ];
        assert!(hex.ends_with(&recorded.concat()), "{hex}");
    }

    #[test]
    fn alarm_response_matches_prost() {
        let (answer, expected) = alarm_answer();
        assert_eq!(encode(answer, &Store::default(), 3, 1), expected);
    }

    #[test]
    fn encoder_requests_another_batch_after_an_empty_one() {
        let mut store = Store::default();
        store.records.insert(1, b"\x0a\x01k".to_vec());
        store.walk = KvList { seqs: vec![Seq(1)], encoded_len: 5, keys_only: false };
        let kvs = store.long_list();
        let revision = Revision(1);
        let answer = Response::Range(RangeAnswer { revision, read_at: revision, kvs, more: false, count: 1 });
        let mut encoder = Encoder::new(Origin::default(), answer);
        let mut out = Vec::new();
        for _ in 0..2 {
            assert_eq!(encoder.fill(&store, &mut out, 100), Fill::WalkBatch);
            encoder.feed(&[]);
        }
        assert_eq!(encoder.fill(&store, &mut out, 100), Fill::WalkBatch);
        encoder.feed(&[Seq(1)]);
        assert_eq!(encoder.fill(&store, &mut out, 100), Fill::Done);
        assert_eq!(out, b"\x0a\x02\x18\x01\x12\x03\x0a\x01k\x20\x01");
    }

    #[test]
    #[should_panic(expected = "longer than the index reported")]
    fn record_longer_than_the_index_reported_panics() {
        let mut store = Store::default();
        store.records.insert(1, b"\x0a\x02kk".to_vec());
        let kvs = Kvs::List(KvList { seqs: vec![Seq(1)], encoded_len: 5, keys_only: false });
        let revision = Revision(1);
        let answer = Response::Range(RangeAnswer { revision, read_at: revision, kvs, more: false, count: 1 });
        Encoder::new(ORIGIN, answer).fill(&store, &mut Vec::new(), 100);
    }
}
