//! A test store that runs commands and reads in slices of random size and can evict pages and records.

use std::collections::BTreeSet;

use bytes::Bytes;
use storage::disk::Disk;
use storage::disk::mem::MemDisk;
use storage::sched::Budget;

use super::resolved::{Kv, ResolvedResponse};
use crate::apply::ApplyTask;
use crate::apply::read_txn::ReadTxn;
use crate::auth::Principal;
use crate::command::{self, RequestId};
use crate::error::ApiError;
use crate::mvcc::CacheMiss;
use crate::mvcc::history::{History, HistoryConfig};
use crate::mvcc::index::tests::pages::{Random, TestPages};
use crate::mvcc::index::{Index, Root};
use crate::mvcc::range::{self, Progress, RangeTask};
use crate::mvcc::reclaim::Reclaim;
use crate::mvcc::store::{Store, StoreState};
use crate::mvcc::view::View;
use crate::request::{Range, Txn, Write};
use crate::response::{
    DeleteResponse, KvList, Kvs, OpResponse, Pairs, PutResponse, RangeResponse, Response, TxnResponse,
};
use crate::types::{LeaseId, Seq};

/// A store on an in-memory disk, with counters for interruptions and cache misses.
pub(crate) struct World {
    pub store: Store<TestPages>,
    pub disk: MemDisk,
    pub random: Random,
    /// The maximum budget of a slice.
    slice_max: usize,
    /// Each publication evicts one in this many pages. Zero disables eviction.
    evict_one_in: usize,
    /// The number of slices that ended before their task was done.
    pub interrupted_slices: u64,
    /// The number of cache misses on the history.
    pub history_misses: u64,
}

/// A command that has not been fully applied.
pub(crate) struct PendingCommand(pub ApplyTask);

/// A read in progress, which sees the version at which it began.
pub(crate) enum PendingRead {
    Range(Box<RangeTask>),
    Txn(Box<ReadTxn>),
}

impl World {
    /// Creates a store that evicts nothing and whose budgets are large enough to avoid slicing.
    pub(crate) fn in_memory() -> World {
        World::new(0, 1 << 20, 0, 1 << 30)
    }

    pub(crate) fn new(seed: u64, slice_max: usize, evict_one_in: usize, resident_bytes: usize) -> World {
        World::with_chunks(seed, slice_max, evict_one_in, resident_bytes, 256 << 10)
    }

    pub(crate) fn with_chunks(
        seed: u64,
        slice_max: usize,
        evict_one_in: usize,
        resident_bytes: usize,
        chunk_bytes: usize,
    ) -> World {
        let index = Index::new(TestPages::new(), Root::EMPTY);
        let history = History::new(HistoryConfig {
            segment_bytes: 4 * chunk_bytes as u64,
            chunk_bytes,
            cache_bytes: resident_bytes.min(chunk_bytes),
            mapped_bytes: resident_bytes,
            ..HistoryConfig::default()
        });
        let store = Store::new(index, history, StoreState::INITIAL, BTreeSet::new(), Reclaim::default());
        let (disk, random) = (MemDisk::default(), Random(seed));
        World { store, disk, random, slice_max, evict_one_in, interrupted_slices: 0, history_misses: 0 }
    }

    pub(crate) fn budget(&mut self) -> Budget {
        Budget(1 + self.random.below(self.slice_max) as u32)
    }

    /// Loads the page or history data that caused a cache miss.
    pub(crate) fn load(&mut self, miss: CacheMiss) {
        match miss {
            CacheMiss::Page(page) => self.store.pages_mut().load(page),
            CacheMiss::Corrupt(description) => panic!("{description}"),
            CacheMiss::Record(_)
            | CacheMiss::Listed(..)
            | CacheMiss::Table(_)
            | CacheMiss::Run(_)
            | CacheMiss::Chunk(_) => {
                self.history_misses += 1;
                self.store.history_mut().fetch(&miss);
                self.drive_history();
            }
        }
    }

    /// Performs all pending disk operations of the history.
    pub(crate) fn drive_history(&mut self) {
        while let Some((token, op)) = self.store.history_mut().poll_disk() {
            let outcome = self.disk.run(op);
            self.store.history_mut().on_completed(token, outcome).unwrap();
        }
    }

    /// Runs `read` on the published version, and retries it after each cache miss.
    pub(crate) fn read<T>(&mut self, read: impl Fn(&View<'_, TestPages>) -> Result<T, CacheMiss>) -> T {
        loop {
            match read(&self.store.view()) {
                Ok(done) => return done,
                Err(miss) => self.load(miss),
            }
        }
    }

    /// Returns the keys attached to a lease.
    pub(crate) fn lease_keys(&mut self, id: LeaseId) -> Vec<Vec<u8>> {
        self.read(|view| {
            let mut keys = Vec::new();
            let all = view.lease_keys(id, None, |key| {
                keys.push(key.to_vec());
                true
            })?;
            assert!(all);
            Ok(keys)
        })
    }

    pub(crate) fn begin(&mut self, write: &Write<'_>) -> PendingCommand {
        let mut entry = Vec::new();
        command::encode(&mut entry, RequestId(7), Principal::Anonymous, write);
        PendingCommand(ApplyTask::new(Bytes::from(entry)).unwrap())
    }

    /// Applies one slice of a command. Returns the result if the command is done.
    pub(crate) fn apply_slice(&mut self, pending: &mut PendingCommand) -> Option<Result<Response, ApiError>> {
        let mut budget = self.budget();
        match pending.0.advance(&mut self.store, &mut budget) {
            Ok(Progress::Done(response)) => return Some(response),
            Ok(Progress::More) => assert_eq!(budget.0, 0, "a slice ended early with budget left"),
            Err(miss) => self.load(miss),
        }
        self.interrupted_slices += 1;
        None
    }

    /// Applies a write to completion, publishes it, and returns its response.
    pub(crate) fn run(&mut self, write: &Write<'_>) -> Result<ResolvedResponse, ApiError> {
        let mut pending = self.begin(write);
        let response = loop {
            if let Some(response) = self.apply_slice(&mut pending) {
                break response;
            }
        };
        self.publish();
        Ok(self.resolve(response?))
    }

    pub(crate) fn publish(&mut self) {
        while let Err(miss) = self.store.publish() {
            self.load(miss);
        }
        self.after_publish();
    }

    /// Publishes the store together with all the state that a checkpoint needs.
    pub(crate) fn publish_for_checkpoint(&mut self) {
        while let Err(miss) = self.store.publish_for_checkpoint() {
            self.load(miss);
        }
        self.after_publish();
    }

    fn after_publish(&mut self) {
        self.store.pages_mut().publish();
        self.store.pages_mut().reclaim();
        if self.evict_one_in > 0 {
            self.store.pages_mut().evict(&mut self.random, self.evict_one_in);
        }
        self.drive_history();
    }

    pub(crate) fn begin_range(&mut self, range: &Range<'_>) -> Result<PendingRead, ApiError> {
        self.read(|view| RangeTask::new(view, range)).map(|task| PendingRead::Range(Box::new(task)))
    }

    pub(crate) fn begin_txn(&self, txn: &Txn<'_>) -> PendingRead {
        PendingRead::Txn(Box::new(ReadTxn::new(&self.store.view(), txn)))
    }

    /// Runs one slice of a read. Returns the result if the read is done.
    pub(crate) fn read_slice(&mut self, read: &mut PendingRead) -> Option<Result<Response, ApiError>> {
        let mut budget = self.budget();
        let view = self.store.view();
        let progress = match read {
            PendingRead::Range(task) => task
                .advance(&view, &mut budget)
                .map(|done| done.map(|response| Ok(Response::Range(response)))),
            PendingRead::Txn(task) => {
                task.advance(&view, &mut budget).map(|done| done.map(|response| response.map(Response::Txn)))
            }
        };
        match progress {
            Ok(Progress::Done(response)) => return Some(response),
            Ok(Progress::More) => assert_eq!(budget.0, 0, "a slice ended early with budget left"),
            Err(miss) => self.load(miss),
        }
        self.interrupted_slices += 1;
        None
    }

    /// Runs a range to completion.
    pub(crate) fn range(&mut self, range: &Range<'_>) -> Result<ResolvedResponse, ApiError> {
        if range::is_single(range) {
            let response = self.read(|view| range::read_one(view, range))?;
            return Ok(self.resolve(Response::Range(response)));
        }
        let mut read = self.begin_range(range)?;
        loop {
            if let Some(response) = self.read_slice(&mut read) {
                return Ok(self.resolve(response?));
            }
        }
    }

    /// Runs a read-only transaction to completion.
    pub(crate) fn read_txn(&mut self, txn: &Txn<'_>) -> Result<ResolvedResponse, ApiError> {
        let mut read = self.begin_txn(txn);
        loop {
            if let Some(response) = self.read_slice(&mut read) {
                return Ok(self.resolve(response?));
            }
        }
    }

    /// Reads the records that a response refers to, and checks the encoded lengths that it declares.
    pub(crate) fn resolve(&mut self, response: Response) -> ResolvedResponse {
        match response {
            Response::Range(response) => self.resolve_range(response),
            Response::Put(response) => self.resolve_put(response),
            Response::DeleteRange(response) => self.resolve_delete(response),
            Response::Txn(TxnResponse { revision, succeeded, ops }) => {
                let ops = ops.into_iter().map(|op| self.resolve_op(op)).collect();
                ResolvedResponse::Txn { revision: Some(revision.0), succeeded, ops }
            }
            Response::Compact { revision } => ResolvedResponse::Compact { revision: revision.0 },
            Response::Alarm { revision, alarms } => ResolvedResponse::Alarm { revision: revision.0, alarms },
            Response::LeaseGrant { revision, id, ttl } => {
                ResolvedResponse::LeaseGrant { revision: revision.0, id, ttl }
            }
            Response::LeaseRevoke { revision, .. } => ResolvedResponse::LeaseRevoke { revision: revision.0 },
            Response::LeaseCheckpoint { revision, .. } => {
                ResolvedResponse::LeaseCheckpoint { revision: revision.0 }
            }
            Response::Members { .. } => unreachable!("commands do not change the membership"),
            Response::Auth { response, .. } => unreachable!("unexpected auth response {response:?}"),
        }
    }

    fn resolve_op(&mut self, op: OpResponse) -> ResolvedResponse {
        match op {
            OpResponse::Range(response) => self.resolve_range(response),
            OpResponse::Put(response) => self.resolve_put(response),
            OpResponse::DeleteRange(response) => self.resolve_delete(response),
            OpResponse::Txn(TxnResponse { succeeded, ops, .. }) => {
                let ops = ops.into_iter().map(|op| self.resolve_op(op)).collect();
                ResolvedResponse::Txn { revision: None, succeeded, ops }
            }
        }
    }

    fn resolve_put(&mut self, PutResponse { revision, prev }: PutResponse) -> ResolvedResponse {
        ResolvedResponse::Put { revision: revision.0, prev: prev.map(|prev| self.kv(prev.seq).0) }
    }

    fn resolve_delete(
        &mut self,
        DeleteResponse { revision, deleted, prev }: DeleteResponse,
    ) -> ResolvedResponse {
        ResolvedResponse::Delete { revision: revision.0, deleted, prev: self.resolve_list(&prev) }
    }

    fn resolve_range(
        &mut self,
        RangeResponse { revision, kvs, more, count, .. }: RangeResponse,
    ) -> ResolvedResponse {
        let list = match kvs {
            Kvs::List(list) => list,
            Kvs::Scan(mut scan) => {
                let mut pairs = Pairs::for_range(scan.keys_only);
                while scan.remaining > 0 {
                    let (mut budget, bytes_max) = (self.budget(), 1 + self.random.below(72));
                    let batch = match scan.next(&self.store.view(), bytes_max, &mut budget) {
                        Ok(batch) => batch,
                        Err(miss) => {
                            self.load(miss);
                            continue;
                        }
                    };
                    assert!(budget.0 == 0 || batch.used_bytes() > 0, "{scan:?}");
                    match (&mut pairs, batch) {
                        (Pairs::Records(all), Pairs::Records(more)) => all.extend(more),
                        (Pairs::Keys(all), Pairs::Keys(more)) => all.extend(more),
                        (_, batch) => panic!("{batch:?} is not the form that {scan:?} produces"),
                    }
                }
                assert_eq!(
                    scan.next(&self.store.view(), 9, &mut Budget(9)),
                    Ok(Pairs::for_range(scan.keys_only))
                );
                KvList { pairs, encoded_len: scan.encoded_len }
            }
        };
        ResolvedResponse::Range { revision: revision.0, kvs: self.resolve_list(&list), more, count }
    }

    fn resolve_list(&mut self, list: &KvList) -> Vec<Kv> {
        let resolved: Vec<(Kv, u64)> = match &list.pairs {
            Pairs::Records(seqs) => seqs.iter().map(|&seq| self.kv(seq)).collect(),
            Pairs::Keys(encoded) => decode_keys(encoded).into_iter().map(decode_pair).collect(),
        };
        let encoded_len: u64 = resolved.iter().map(|(_, len)| len).sum();
        assert_eq!(list.encoded_len, encoded_len, "declared and actual length of {list:?}");
        resolved.into_iter().map(|(kv, _)| kv).collect()
    }

    /// Returns the key-value pair of a record and its encoded length in a response.
    fn kv(&mut self, seq: Seq) -> (Kv, u64) {
        loop {
            let miss = match self.store.history().records().record(seq) {
                Ok(record) => {
                    let record = record.expect("the response refers to a missing record");
                    assert!(!record.is_tombstone(), "the response refers to tombstone {seq}");
                    return decode_pair(record.wire());
                }
                Err(miss) => miss,
            };
            self.load(miss);
        }
    }
}

/// Splits the list of a keys-only range into its `KeyValue` messages.
pub(crate) fn decode_keys(mut encoded: &[u8]) -> Vec<&[u8]> {
    let mut messages = Vec::new();
    while let Some(rest) = encoded.strip_prefix(&[0x12]) {
        let (len, rest) = crate::wire::read_varint(rest).unwrap();
        let message;
        (message, encoded) = rest.split_at(len as usize);
        messages.push(message);
    }
    assert!(encoded.is_empty(), "the list ends with {encoded:?}");
    messages
}

/// Decodes a `KeyValue` message, and returns it with its size in a list, including its tag and length.
fn decode_pair(message: &[u8]) -> (Kv, u64) {
    let fields = crate::wire::KeyValue::parse(message).expect("the message is canonical");
    let kv = Kv {
        key: fields.key.to_vec(),
        value: fields.value.to_vec(),
        created: fields.create_revision,
        modified: fields.mod_revision,
        version: fields.version,
        lease: LeaseId(fields.lease),
    };
    (kv, (2 + message.len().ilog2() as usize / 7 + message.len()) as u64)
}
