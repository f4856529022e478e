//! Reads everything that a replica stores into a [`Dump`], and checks its structure on the way.
//!
//! The following checks need no knowledge of the clients' calls:
//!
//! - Sequence numbers and revisions have no gaps, and transactions are complete.
//! - Each record links to the previous version of its key.
//! - The index points to the newest record of each key, and the counts in the tree match its contents.
//! - Each hash part equals that of its record.
//! - The stored leases and members match the replica's state in memory.
//!
//! Records that have been reclaimed cannot be read. Each of them must have appeared in an earlier dump and
//! must be obsolete at the compaction revision. The reader then takes its contents from the [`Model`].

use std::collections::BTreeMap;

use bytes::Bytes;
use engine::membership::{ClusterMembers, MemberRow};
use engine::mvcc::hash::{HashPart, Predecessor, RecordPart, read_row};
use engine::mvcc::history::record::Record;
use engine::mvcc::index::Table;
use engine::mvcc::{BucketRow, CacheMiss};
use engine::replica::Replica;
use engine::request::AlarmKind;
use engine::types::{LeaseId, Seq};

use crate::checker::to_kv;
use crate::model::{Change, Model};

/// The complete contents of a store.
#[derive(Clone, Debug, Default)]
pub struct Dump {
    /// The current revision.
    pub revision: i64,
    /// The compaction revision, or -1 if there has been no compaction.
    pub compacted: i64,
    /// The active alarms, each with its member ID.
    pub alarms: Vec<(u64, AlarmKind)>,
    /// The changes of each revision, in the order in which they were made.
    pub changes: BTreeMap<i64, Vec<Change>>,
}

/// Builds a [`Dump`] record by record. Reading can be suspended at a cache miss and resumed later.
#[derive(Debug)]
pub struct DumpReader<'a> {
    dump: Dump,
    /// The history that earlier dumps contained.
    model: &'a Model,
    /// The changes in `model` with their revisions, indexed by sequence number minus 1.
    known: Vec<(i64, &'a Change)>,
    /// The number of reclaimed records so far.
    missing: u64,
    /// The key of each record so far, indexed by sequence number minus 1.
    keys: Vec<Bytes>,
    /// For each key, the sequence number of its newest record, whether that record is live (not a tombstone),
    /// and its revision.
    newest: BTreeMap<Bytes, (Seq, bool, i64)>,
    /// The number of keys in `newest` whose index entry has been checked.
    compared: usize,
    /// The hash part and the predecessor of each record so far that has not been reclaimed.
    parts: BTreeMap<Seq, (HashPart, Option<Predecessor>)>,
}

/// The reason why [`DumpReader::advance`] returned before the dump was complete.
#[derive(Debug)]
pub enum DumpError {
    /// Some data is not in memory. The caller must load it and call `advance` again.
    CacheMiss(CacheMiss),
    /// The stored data violates an invariant.
    Violation(String),
}

impl From<CacheMiss> for DumpError {
    fn from(miss: CacheMiss) -> DumpError {
        DumpError::CacheMiss(miss)
    }
}

impl<'a> DumpReader<'a> {
    /// Creates a reader. `model` holds the history that earlier dumps contained.
    pub fn new(model: &'a Model) -> DumpReader<'a> {
        let changes = |revision| model.changes(revision).iter().map(move |change| (revision, change));
        let known = (2..=model.revision()).flat_map(changes).collect();
        let (dump, keys, newest) = (Dump::default(), Vec::new(), BTreeMap::new());
        DumpReader { dump, model, known, missing: 0, keys, newest, compared: 0, parts: BTreeMap::new() }
    }

    /// Returns the number of records that were absent because they had been reclaimed.
    pub fn missing(&self) -> u64 {
        self.missing
    }

    /// Returns the dump. It is complete only after [`DumpReader::advance`] has returned `Ok`.
    pub fn into_dump(self) -> Dump {
        self.dump
    }

    /// Continues reading, and returns `Ok` when the dump is complete. The replica must not apply writes
    /// between calls.
    ///
    /// # Errors
    ///
    /// Returns [`DumpError::CacheMiss`] if data must be loaded first, or [`DumpError::Violation`] if a check
    /// fails.
    pub fn advance(&mut self, replica: &Replica) -> Result<(), DumpError> {
        let view = replica.view();
        self.dump.revision = view.revision.0;
        self.dump.compacted = view.compacted.0;
        self.dump.alarms = replica.store().alarms().map(|(member, kind)| (member.0, kind)).collect();
        let last = view.now()?.last;
        while (self.keys.len() as u64) < last.0 {
            let seq = Seq(self.keys.len() as u64 + 1);
            match view.history.record(seq)? {
                Some(record) => {
                    self.add_record(seq, &record).map_err(DumpError::Violation)?;
                    self.parts.insert(seq, (BucketRow::of(&record).hash_part(), Predecessor::of(&record)));
                }
                None => self.add_reclaimed(seq).map_err(DumpError::Violation)?,
            }
        }
        while let Some((key, (seq, live, main))) = self.newest.iter().nth(self.compared) {
            let entry = view.index.get(key).map_err(CacheMiss::from)?;
            let is_reclaimed = entry.is_none() && !live && *main < self.dump.compacted;
            if !is_reclaimed && entry.is_none_or(|entry| entry.seq != *seq) {
                return Err(DumpError::Violation(format!(
                    "the index entry of {key:?} is {entry:?}, but the key's newest record is {seq}"
                )));
            }
            self.compared += 1;
        }
        let attached = self.check_leases(replica)?;
        let members = check_members(replica)?;
        let part_rows = self.check_hash_parts(replica)?;
        let report = view.index.check().map_err(CacheMiss::from)?;
        let rows = report.entries.saturating_sub(self.newest.len() as u64);
        let live = self.newest.values().filter(|(_, live, _)| *live).count() as u64;
        if report.live != live {
            return Err(DumpError::Violation(format!(
                "the tree counts {} live keys, but the history has {live}",
                report.live
            )));
        }
        // The metadata tables have four fixed rows (the format, the Raft configuration, the reclaim state and
        // the end of the hash parts). They also have rows for members, alarms, users, roles, leases and the keys
        // attached to leases, and one row for each finished history chunk.
        let leases = replica.leases().lessor().ids_by_expiry().len() as u64 + attached;
        let others = self.dump.alarms.len() + replica.auth().rows().len() + view.history.chunks().count();
        let expected = 4 + members + leases + part_rows + others as u64;
        let is_idle = replica.store().is_published() && replica.store().is_reclaimed(view.compacted);
        if rows > expected && is_idle {
            return Err(DumpError::Violation(format!(
                "the metadata tables have {rows} rows; expected at most {expected}"
            )));
        }
        Ok(())
    }

    /// Checks that each stored hash part belongs to a record and equals that record's. Returns the number of
    /// rows.
    fn check_hash_parts(&self, replica: &Replica) -> Result<u64, DumpError> {
        let (mut rows, mut from, mut row) = (0, Seq(1), Vec::new());
        while let Some(last) = read_row(&replica.view().index, from, &mut row)? {
            // The parts of reclaimed records stay visible until the next version is published.
            let is_wrong = |stored: &&RecordPart| match self.parts.get(&stored.seq) {
                Some(part) => *part != (stored.part, stored.prev),
                None => replica.store().is_published(),
            };
            if let Some(wrong) = row.iter().find(is_wrong) {
                let expected = self.parts.get(&wrong.seq);
                return Err(DumpError::Violation(format!("{wrong:?} is stored, but {expected:?} is right")));
            }
            rows += 1;
            from = Seq(last.0 + 1);
        }
        Ok(rows)
    }

    /// Checks that every lease is stored, and that its key list holds exactly the keys attached to it.
    /// Returns the number of attached keys.
    fn check_leases(&self, replica: &Replica) -> Result<u64, DumpError> {
        let view = replica.view();
        let mut listed = BTreeMap::new();
        for id in replica.leases().lessor().ids_by_expiry() {
            if view.lease(id)?.is_none() {
                return Err(DumpError::Violation(format!(
                    "lease {} exists in memory but is not stored",
                    id.0
                )));
            }
            view.lease_keys(id, None, |key| listed.insert(Bytes::copy_from_slice(key), id).is_none())?;
        }
        let mut attached = BTreeMap::new();
        for key in self.newest.keys() {
            let entry = view.index.get(key).map_err(CacheMiss::from)?;
            attached.extend(entry.filter(|e| e.lease != LeaseId::NONE).map(|e| (key.clone(), e.lease)));
        }
        if listed != attached {
            return Err(DumpError::Violation(format!(
                "the lease key lists contain {listed:?}, but the attached keys are {attached:?}"
            )));
        }
        Ok(attached.len() as u64)
    }

    /// Checks one record against the records before it and adds it to the dump.
    fn add_record(&mut self, seq: Seq, record: &Record<'_>) -> Result<(), String> {
        let fields = record.fields();
        let kv = to_kv(&fields);
        let main = record.main().0;
        let violation =
            |message: &str| Err(format!("record {seq} at revision {main}: {message} ({record:?})"));
        if record.seq() != seq {
            return violation("the record has a different sequence number");
        }
        let changes = self.dump.changes.entry(main).or_default();
        if record.sub() as usize != changes.len() || record.is_first() != changes.is_empty() {
            return violation("the record is at the wrong position in its transaction");
        }
        if kv.modified != main {
            return violation("the mod revision of the key-value pair differs from the record's revision");
        }
        let before = self.newest.get(&kv.key);
        let is_reclaimed = before.is_some_and(|(_, live, main)| !live && *main < self.dump.compacted);
        if record.prev() != before.map(|(seq, ..)| *seq) && !(is_reclaimed && record.prev().is_none()) {
            return violation("the record does not link to the previous version of its key");
        }
        let is_bad_jump = |jump: Seq| jump >= seq || self.keys[jump.0 as usize - 1] != kv.key;
        if record.jump().is_some_and(is_bad_jump) {
            return violation("the jump pointer does not lead to an earlier version of the same key");
        }
        let key = kv.key.clone();
        self.add_change(seq, main, Change { key, kv: (!record.is_tombstone()).then_some(kv) });
        let before = self.dump.changes.range(..main).next_back();
        if before.is_some_and(|(before, _)| *before != main - 1) {
            return violation("there is a gap in the revisions before the record");
        }
        Ok(())
    }

    /// Checks that an absent record was allowed to be reclaimed, and adds the model's copy of it to the dump.
    fn add_reclaimed(&mut self, seq: Seq) -> Result<(), String> {
        let Some(&(main, change)) = self.known.get(seq.0 as usize - 1) else {
            return Err(format!("record {seq} is missing, but no earlier dump contained it"));
        };
        let watermark = self.dump.compacted.min(self.model.revision());
        if !self.model.is_obsolete(change, main, watermark) {
            return Err(format!(
                "record {seq} at revision {main} is missing, but it is not obsolete at \
                 revision {watermark}: {change:?}"
            ));
        }
        self.missing += 1;
        self.add_change(seq, main, change.clone());
        Ok(())
    }

    fn add_change(&mut self, seq: Seq, main: i64, change: Change) {
        self.newest.insert(change.key.clone(), (seq, change.kv.is_some(), main));
        self.keys.push(change.key.clone());
        self.dump.changes.entry(main).or_default().push(change);
    }
}

/// Checks that the stored membership equals the replica's membership in memory. Returns the number of rows in
/// the member table.
fn check_members(replica: &Replica) -> Result<u64, DumpError> {
    let view = replica.view();
    let mut rows = Vec::new();
    let mut found = view.index.rows(Table::Member, &[]);
    while let Some((key, value)) = found.next().map_err(CacheMiss::from)? {
        let row = MemberRow::parse(key, &value);
        rows.push(row.ok_or_else(|| {
            DumpError::Violation(format!("the member row with key {key:?} is malformed: {value:?}"))
        })?);
    }
    let count = rows.len() as u64;
    let stored = ClusterMembers::from_rows(rows);
    if replica.store().is_published() && stored != *replica.members() {
        return Err(DumpError::Violation(format!(
            "the stored membership is {stored:?}, but the replica has {:?}",
            replica.members()
        )));
    }
    Ok(count)
}
