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
//! The list of a keys-only range is encoded by the engine, and is only copied here.
//!
//! Each record is copied once, from the store into the caller's buffer, and can be split between two calls at
//! any byte. Encoding pauses if a record is not in memory, or if a list that is produced by an index scan
//! needs its next batch. [`FillStatus`] reports which of these happened, and the caller resumes after
//! supplying what was missing.

use engine::mvcc::RangeChunk;
use engine::mvcc::range::LazyKvList;
use engine::response::{KvList, Pairs, Response};
use engine::types::Seq;
use net::pb::wire::{Fields, VARINT_LEN_MAX, len_tag, write_varint};

use super::header::HeaderIds;
use super::plan::{ResponsePlan, plan, plan_chunk};
use super::records::{RecordMiss, RecordRef, Records};

/// Produces the bytes of one response incrementally.
#[derive(Debug)]
pub struct Encoder {
    /// The encoded response without its records.
    skeleton: Vec<u8>,
    /// Bytes of the skeleton that have been written.
    skeleton_done: usize,
    /// Unfinished record lists in reverse order: the last element is written next.
    lists: Vec<RecordList>,
    /// Total length of the response in bytes.
    encoded_len: u64,
    /// Bytes of the response that have not been written yet.
    remaining: u64,
    /// The number of keys in the ranges that the response covers, regardless of their limits.
    pub range_keys: u64,
}

/// A list of records to be inserted at one position of the skeleton.
#[derive(Debug)]
pub(super) struct RecordList {
    /// The position of the list, as the number of skeleton bytes that follow it.
    bytes_after: usize,
    /// Protobuf field number under which each record is encoded.
    number: u32,
    /// The pairs, in response order. For a scanned list, this is only the current batch.
    pairs: Pairs,
    /// Number of the records in `pairs` that have been written, or of the bytes if the list is keys-only.
    done: usize,
    /// Number of the records in `pairs` that [`Encoder::prefetch`] has examined.
    prefetched: usize,
    /// Bytes of the current record that have been written.
    record_done: usize,
    /// Length of the current record's message, once a part of it has been written.
    wire_len: usize,
    /// The index scan that produces further batches, if the list was too long to collect in advance.
    scan: Option<Box<LazyKvList>>,
    /// Bytes of the list that have not been written yet.
    remaining: u64,
}

/// The reason why [`Encoder::fill`] returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FillStatus {
    /// The response is complete.
    Done,
    /// The byte budget has been used up.
    Full,
    /// The record with this sequence number must be loaded first.
    CacheMiss(Seq),
    /// The caller must advance [`Encoder::scan`] and pass the resulting batch to [`Encoder::feed`].
    NeedsBatch,
}

impl Encoder {
    /// Creates an encoder for a response.
    ///
    /// # Panics
    ///
    /// Panics for [`Response::LeaseCheckpoint`], which is never sent to a client.
    pub fn new(ids: HeaderIds, response: Response) -> Encoder {
        Encoder::from_plan(plan(ids, response))
    }

    /// Creates an encoder for one message of a `RangeStream` response.
    pub fn for_chunk(ids: HeaderIds, chunk: RangeChunk) -> Encoder {
        Encoder::from_plan(plan_chunk(ids, chunk))
    }

    fn from_plan(plan: ResponsePlan) -> Encoder {
        let ResponsePlan { skeleton, lists, encoded_len, range_keys } = plan;
        Encoder { skeleton, skeleton_done: 0, lists, encoded_len, remaining: encoded_len, range_keys }
    }

    /// Returns the exact length of the response in bytes.
    pub fn encoded_len(&self) -> u64 {
        self.encoded_len
    }

    /// Returns the number of key-value pairs in the response. Nothing may have been written yet.
    pub fn pair_count(&self) -> u64 {
        let count = |list: &RecordList| match (&list.scan, &list.pairs) {
            (Some(scan), _) => scan.remaining,
            (None, Pairs::Records(seqs)) => seqs.len() as u64,
            (None, Pairs::Keys(encoded)) => {
                let mut fields = Fields::new(encoded, "pairs");
                let skip = || fields.next_tag().ok()?.and_then(|tag| fields.skip(tag).ok());
                std::iter::from_fn(skip).count() as u64
            }
        };
        self.lists.iter().map(count).sum()
    }

    /// Returns an estimate of the memory that the encoder holds, in bytes. Records are not held, so their
    /// size does not matter.
    pub fn memory_bytes(&self) -> usize {
        let list_bytes = self.lists.iter().map(|record_list| {
            let scan = record_list.scan.as_ref().map_or(0, |list| list.scan.held_bytes());
            size_of::<RecordList>() + scan + record_list.pairs.held_bytes()
        });
        size_of::<Encoder>() + self.skeleton.capacity() + list_bytes.sum::<usize>()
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
    pub fn fill(
        &mut self,
        records: &(impl Records + ?Sized),
        out: &mut Vec<u8>,
        budget: usize,
    ) -> FillStatus {
        let end = out.len() + budget;
        loop {
            let before = out.len();
            let step = self.step(records, out, end);
            self.remaining -= (out.len() - before) as u64;
            if let Some(fill) = step {
                let left = self.remaining;
                assert!(
                    fill != FillStatus::Done || left == 0,
                    "the response is {left} bytes shorter than planned"
                );
                return fill;
            }
        }
    }

    /// Returns whether [`Encoder::memory_bytes`] can grow, because a scan may meet long keys.
    pub fn is_scanning(&self) -> bool {
        self.lists.last().is_some_and(|record_list| record_list.scan.is_some())
    }

    /// Offers the upcoming records of the current list to `add` after [`FillStatus::CacheMiss`], until it
    /// returns `false`. Does nothing while the records of an earlier call have not all been written.
    pub fn prefetch(&mut self, mut add: impl FnMut(Seq) -> bool) {
        if let Some(RecordList { pairs: Pairs::Records(seqs), done, prefetched, .. }) = self.lists.last_mut()
            && *prefetched <= *done
        {
            *prefetched = *done + seqs[*done..].iter().take_while(|seq| add(**seq)).count();
        }
    }

    /// Returns the index scan to advance after [`FillStatus::NeedsBatch`], or `None` if the current list has
    /// none.
    pub fn scan(&mut self) -> Option<&mut LazyKvList> {
        self.lists.last_mut()?.scan.as_deref_mut()
    }

    /// Supplies the next records of the current scanned list. After an empty batch, [`Encoder::fill`] returns
    /// [`FillStatus::NeedsBatch`] again.
    ///
    /// # Panics
    ///
    /// Panics if there is no current list or its previous batch has not been written completely. Call this
    /// only after [`FillStatus::NeedsBatch`].
    pub fn feed(&mut self, batch: Pairs) {
        let record_list =
            self.lists.last_mut().expect("a batch is supplied only after the encoder requested one");
        assert!(record_list.is_batch_written(), "the previous batch has not been written completely");
        record_list.pairs = batch;
        record_list.done = 0;
        record_list.prefetched = 0;
    }

    /// Writes the skeleton up to the next list and then its known records, until `out` is `end` bytes long.
    /// Returns `None` if encoding can continue.
    fn step(
        &mut self,
        records: &(impl Records + ?Sized),
        out: &mut Vec<u8>,
        end: usize,
    ) -> Option<FillStatus> {
        let skeleton_end =
            self.skeleton.len() - self.lists.last().map_or(0, |record_list| record_list.bytes_after);
        self.skeleton_done += copy(&[&self.skeleton[..skeleton_end]], self.skeleton_done, out, end);
        if self.skeleton_done < skeleton_end {
            return Some(FillStatus::Full);
        }
        let Some(record_list) = self.lists.last_mut() else { return Some(FillStatus::Done) };
        if record_list.remaining == 0 {
            assert!(record_list.is_batch_written(), "a record list is longer than the index reported");
            self.lists.pop();
            return None;
        }
        if record_list.is_batch_written() {
            assert!(
                record_list.scan.is_some(),
                "a record list is {} bytes shorter than the index reported",
                record_list.remaining
            );
            return Some(FillStatus::NeedsBatch);
        }
        let pairs = std::mem::take(&mut record_list.pairs);
        let status = match &pairs {
            Pairs::Records(seqs) => record_list.write_records(seqs, records, out, end),
            Pairs::Keys(encoded) => record_list.write_keys(encoded, out, end),
        };
        record_list.pairs = pairs;
        status
    }
}

impl RecordList {
    /// Creates a list whose records are encoded as field `number` and are followed by `bytes_after` bytes of
    /// the skeleton.
    pub(super) fn collected(bytes_after: usize, number: u32, list: KvList) -> RecordList {
        let KvList { pairs, encoded_len } = list;
        RecordList {
            bytes_after,
            number,
            pairs,
            done: 0,
            prefetched: 0,
            record_done: 0,
            wire_len: 0,
            scan: None,
            remaining: encoded_len,
        }
    }

    /// Creates a list whose records are produced in batches by an index scan.
    pub(super) fn scan(bytes_after: usize, number: u32, scan: Box<LazyKvList>) -> RecordList {
        let list = KvList { pairs: Pairs::default(), encoded_len: scan.encoded_len };
        RecordList { scan: Some(scan), ..RecordList::collected(bytes_after, number, list) }
    }

    fn is_batch_written(&self) -> bool {
        match &self.pairs {
            Pairs::Records(seqs) => self.done == seqs.len(),
            Pairs::Keys(encoded) => self.done == encoded.len(),
        }
    }

    /// Writes the rest of `encoded`, or as much of it as fits before `out` is `end` bytes long.
    fn write_keys(&mut self, encoded: &[u8], out: &mut Vec<u8>, end: usize) -> Option<FillStatus> {
        let copied = copy(&[encoded], self.done, out, end);
        assert!(copied as u64 <= self.remaining, "a list of keys is longer than the index reported");
        self.done += copied;
        self.remaining -= copied as u64;
        (self.done < encoded.len()).then_some(FillStatus::Full)
    }

    /// Writes the rest of the records `seqs`, or as much of them as fits before `out` is `end` bytes long.
    fn write_records(
        &mut self,
        seqs: &[Seq],
        records: &(impl Records + ?Sized),
        out: &mut Vec<u8>,
        end: usize,
    ) -> Option<FillStatus> {
        if let Some(record) = self.middle_part(records, seqs[self.done], end - out.len()) {
            return self.write_record(record, out, end);
        }
        records.batch(&seqs[self.done..]).find_map(|record| match record {
            Ok(record) => self.write_record(record, out, end),
            Err(RecordMiss(seq)) => Some(FillStatus::CacheMiss(seq)),
        })
    }

    /// Returns the current record, `seq`, without verifying it, if it has been started and will not end within
    /// the next `space` bytes. Verifying a large record for each of its parts would take quadratic time.
    fn middle_part<'a>(
        &self,
        records: &'a (impl Records + ?Sized),
        seq: Seq,
        space: usize,
    ) -> Option<RecordRef<'a>> {
        if self.record_done == 0 || self.record_done + space >= self.wire_len {
            return None;
        }
        records.unverified_wire(seq, self.wire_len).map(|wire| RecordRef { wire })
    }

    /// Writes the rest of the current record, or as much of it as fits before `out` is `end` bytes long.
    fn write_record(&mut self, record: RecordRef<'_>, out: &mut Vec<u8>, end: usize) -> Option<FillStatus> {
        let prefix = Prefix::new(self.number, record.wire.len() as u64);
        let slices = [prefix.bytes(), record.wire];
        let copied = copy(&slices, self.record_done, out, end);
        assert!(copied as u64 <= self.remaining, "a record is longer than the index reported");
        self.remaining -= copied as u64;
        self.record_done += copied;
        if self.record_done < slices.iter().map(|slice| slice.len()).sum() {
            self.wire_len = record.wire.len();
            return Some(FillStatus::Full);
        }
        self.record_done = 0;
        self.done += 1;
        None
    }
}

/// Appends the concatenation of `slices` to `out`, skipping the first `done` bytes and stopping when `out` is
/// `end` bytes long. Returns the number of bytes appended.
fn copy(slices: &[&[u8]], mut done: usize, out: &mut Vec<u8>, end: usize) -> usize {
    let start = out.len();
    for slice in slices {
        let rest = &slice[done.min(slice.len())..];
        done -= slice.len() - rest.len();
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::testing::{Draft, HEADER_IDS, Store, alarm_response, any_draft, any_kv};
    use engine::response::{Kvs, RangeResponse};
    use engine::types::Revision;
    use net::pb::mvccpb::KeyValue;
    use proptest::collection::vec;
    use proptest::prelude::*;

    /// Encodes a response with `budget` bytes per call. Loads records on a cache miss, and feeds scanned
    /// lists `batch` records at a time.
    fn encode(response: Response, store: &Store, budget: usize, batch: usize) -> Vec<u8> {
        let mut encoder = Encoder::new(HEADER_IDS, response);
        let len = encoder.encoded_len();
        let batches: Vec<Pairs> = match &store.scanned.pairs {
            Pairs::Records(seqs) => seqs.chunks(batch).map(|seqs| Pairs::Records(seqs.to_vec())).collect(),
            Pairs::Keys(bytes) => bytes.chunks(batch).map(|bytes| Pairs::Keys(bytes.to_vec())).collect(),
        };
        let mut batches = batches.into_iter();
        let mut out = Vec::new();
        loop {
            let before = out.len();
            let fill = encoder.fill(store, &mut out, budget);
            assert!(out.len() - before <= budget, "{} bytes for a budget of {budget}", out.len() - before);
            assert_eq!(encoder.remaining(), len - out.len() as u64);
            match fill {
                FillStatus::Done => break,
                FillStatus::Full => assert_eq!(out.len() - before, budget),
                FillStatus::CacheMiss(seq) => store.load(seq),
                FillStatus::NeedsBatch => {
                    assert!(encoder.scan().is_some());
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
            let (response, expected) = draft.build(&mut store);
            if cold {
                store.evict_all();
            }
            prop_assert_eq!(&encode(response.clone(), &store, budget, 1), &expected);
            prop_assert_eq!(&encode(response, &store, 1 << 20, 1), &expected);
        }

        #[test]
        fn scanned_lists_match_prost(
            kvs in vec(any_kv(), 0..20), keys_only: bool, batch in 1..8usize,
            budget in 1..500usize, cold: bool,
        ) {
            let mut store = Store::default();
            let draft = Draft::Range { kvs, keys_only, more: true, count: 1000, revision: 7 };
            let (response, expected) = draft.build(&mut store);
            let Response::Range(response) = response else { unreachable!("the draft is a range") };
            let RangeResponse { kvs: Kvs::List(list), .. } = response else {
                unreachable!("drafts produce collected lists")
            };
            store.scanned = list;
            let response = RangeResponse { kvs: store.scanned_list(), ..response };
            if cold {
                store.evict_all();
            }
            prop_assert_eq!(encode(Response::Range(response), &store, budget, batch), expected);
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
        let (response, _) = Draft::Txn { succeeded: true, ops, revision: 124 }.build(&mut store);
        let hex: String = encode(response, &store, 7, 1).iter().map(|byte| format!("{byte:02x}")).collect();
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
    fn large_record_is_verified_only_for_its_first_and_last_part() {
        struct Counting(Vec<u8>, std::cell::Cell<usize>);
        impl Records for Counting {
            fn record(&self, _: Seq) -> Result<RecordRef<'_>, RecordMiss> {
                self.1.update(|verified| verified + 1);
                Ok(RecordRef { wire: &self.0 })
            }

            fn unverified_wire(&self, _: Seq, len: usize) -> Option<&[u8]> {
                self.0.get(..len)
            }
        }
        let records = Counting((0..120).collect(), 0.into());
        let kvs = Kvs::List(KvList { pairs: Pairs::Records(vec![Seq(1)]), encoded_len: 122 });
        let revision = Revision(1);
        let response = RangeResponse { revision, read_at: revision, kvs, more: false, count: 0 };
        let (mut encoder, mut out) =
            (Encoder::new(HeaderIds::default(), Response::Range(response)), Vec::new());
        while encoder.fill(&records, &mut out, 10) == FillStatus::Full {}
        assert!(out.ends_with(&records.0));
        assert_eq!(records.1.get(), 2);
    }

    #[test]
    fn alarm_response_matches_prost() {
        let (response, expected) = alarm_response();
        assert_eq!(encode(response, &Store::default(), 3, 1), expected);
    }

    #[test]
    fn encoder_requests_another_batch_after_an_empty_one() {
        let mut store = Store::default();
        store.records.insert(1, b"\x0a\x01k".to_vec());
        store.scanned = KvList { pairs: Pairs::Records(vec![Seq(1)]), encoded_len: 5 };
        let kvs = store.scanned_list();
        let revision = Revision(1);
        let response =
            Response::Range(RangeResponse { revision, read_at: revision, kvs, more: false, count: 1 });
        let mut encoder = Encoder::new(HeaderIds::default(), response);
        let mut out = Vec::new();
        for _ in 0..2 {
            assert_eq!(encoder.fill(&store, &mut out, 100), FillStatus::NeedsBatch);
            encoder.feed(Pairs::default());
        }
        assert_eq!(encoder.fill(&store, &mut out, 100), FillStatus::NeedsBatch);
        encoder.feed(Pairs::Records(vec![Seq(1)]));
        assert_eq!(encoder.fill(&store, &mut out, 100), FillStatus::Done);
        assert_eq!(out, b"\x0a\x02\x18\x01\x12\x03\x0a\x01k\x20\x01");
    }

    #[test]
    #[should_panic(expected = "longer than the index reported")]
    fn record_longer_than_the_index_reported_panics() {
        let mut store = Store::default();
        store.records.insert(1, b"\x0a\x02kk".to_vec());
        let kvs = Kvs::List(KvList { pairs: Pairs::Records(vec![Seq(1)]), encoded_len: 5 });
        let revision = Revision(1);
        let response =
            Response::Range(RangeResponse { revision, read_at: revision, kvs, more: false, count: 1 });
        Encoder::new(HEADER_IDS, response).fill(&store, &mut Vec::new(), 100);
    }
}
