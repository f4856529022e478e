//! Remembers the checksums of the rows that the last compaction has kept, so that the hash of the next one needs to
//! visit only what has changed.
//!
//! The hash of a compaction at R after one at C covers the rows up to C that are still the newest of their key at R,
//! followed by all rows in (C, R]. [`KeptRows`] holds the first kind in *runs* of consecutive rows, each with its
//! combined checksum. A [`KeptRowsUpdate`] removes the rows that the records in (C, R] have replaced, combines the
//! runs, and appends the new rows that have not been replaced themselves. Only a run that has lost a row is combined anew.
//!
//! The rows take about 16 bytes of memory per key, and are not persistent. The first compaction after a start
//! collects them with one scan of the index.

use std::collections::VecDeque;

use fixedbitset::FixedBitSet;
use storage::pager::page::ReadPages;
use storage::sched::Budget;

use crate::crc;
use crate::mvcc::CacheMiss;
use crate::mvcc::hash::parts::{self, HashPart, RecordPart};
use crate::mvcc::hash::rows;
use crate::mvcc::range::Progress;
use crate::mvcc::view::View;
use crate::types::{Revision, Seq};

/// The memory that one row takes on average, including unused capacity, in bytes.
const ROW_BYTES: u64 = 14;

/// The most rows in a run. A compaction visits every run, and every row of the runs that have changed.
const RUN_ROWS_MAX: usize = 32;

/// The steps of the budget for finding a row and removing it.
const REMOVAL_STEPS: u32 = 3;

/// The CRC-32C and the length in bytes of a row, or of several consecutive ones.
#[derive(Clone, Copy, Debug, Default)]
struct Checksum {
    crc: u32,
    len: u32,
}

/// Consecutive rows whose total length fits in a `u32`.
#[derive(Debug)]
struct Run {
    /// A position that is after all rows of the earlier runs, and not after any of this one.
    base: u64,
    /// The rows, each with the distance of its position from `base`.
    rows: Vec<(u32, Checksum)>,
    /// The total length of the rows, in bytes.
    len: u32,
    /// The CRC-32C of all rows, or `None` if one has been removed since it was computed.
    crc: Option<u32>,
}

impl Run {
    /// Returns whether `count` rows with the checksum `total`, whose last has the position `last`, can be appended.
    fn has_room(&self, count: usize, total: Checksum, last: u64) -> bool {
        self.rows.len() + count <= RUN_ROWS_MAX
            && self.len.checked_add(total.len).is_some()
            && u32::try_from(last - self.base).is_ok()
    }

    fn last_position(&self) -> u64 {
        self.base + self.rows.last().map_or(0, |(offset, _)| u64::from(*offset))
    }

    /// Returns the checksum of all rows, and charges `budget` if it has to be computed.
    fn total(&mut self, budget: &mut Budget) -> Checksum {
        let crc = *self.crc.get_or_insert_with(|| {
            budget.pay(self.rows.len() as u32);
            self.rows.iter().fold(0, |crc, (_, row)| crc::combine(crc, row.crc, row.len))
        });
        Checksum { crc, len: self.len }
    }

    /// Accounts for appended rows whose checksum is `total`.
    fn on_appended(&mut self, total: Checksum) {
        self.crc = self.crc.map(|crc| crc::combine(crc, total.crc, total.len));
        self.len += total.len;
    }
}

/// The checksums of the rows that a compaction has kept, except for tombstones, in the order of the history.
///
/// The *position* of a record's row is twice its sequence number, which leaves room for the
/// [bump row](crate::mvcc::hash::rows) between two records.
#[derive(Debug, Default)]
pub(super) struct KeptRows {
    runs: VecDeque<Run>,
    count: u64,
}

impl KeptRows {
    /// Returns an estimate of the heap memory that the rows hold, in bytes. A run stays until the next compaction
    /// even if it has lost all its rows.
    pub(super) fn held_bytes(&self) -> u64 {
        self.count * ROW_BYTES + (self.runs.capacity() * size_of::<Run>()) as u64
    }

    /// Appends the row of the record `seq`, or the bump row if that is `None`.
    pub(super) fn push(&mut self, seq: Option<Seq>, part: HashPart) {
        let position =
            seq.map_or_else(|| self.runs.back().map_or(0, Run::last_position) + 1, |seq| 2 * seq.0);
        let row = Checksum { crc: part.crc, len: part.row_len() };
        self.count += 1;
        match self.runs.back_mut() {
            Some(run) if run.has_room(1, row, position) => {
                run.rows.push(((position - run.base) as u32, row));
                run.on_appended(row);
            }
            _ => self.runs.push_back(Run {
                base: position,
                rows: vec![(0, row)],
                len: row.len,
                crc: Some(row.crc),
            }),
        }
    }

    /// Appends a run with the checksum `total`, and merges it with the previous one if they fit into one.
    fn push_run(&mut self, run: Run, total: Checksum) {
        self.count += run.rows.len() as u64;
        match self.runs.back_mut() {
            Some(last) if last.has_room(run.rows.len(), total, run.last_position()) => {
                let distance = (run.base - last.base) as u32;
                last.rows.reserve_exact(run.rows.len());
                last.rows.extend(run.rows.iter().map(|(offset, row)| (distance + offset, *row)));
                last.on_appended(total);
            }
            _ if run.rows.is_empty() => {}
            _ => self.runs.push_back(run),
        }
    }

    /// Removes the row of the record `seq`, if there is one.
    fn remove(&mut self, seq: Seq) {
        let position = 2 * seq.0;
        let after = self.runs.partition_point(|run| run.base <= position);
        let Some(run) = after.checked_sub(1).map(|at| &mut self.runs[at]) else { return };
        if let Ok(at) = run.rows.binary_search_by_key(&position, |(offset, _)| run.base + u64::from(*offset))
        {
            run.len -= run.rows.remove(at).1.len;
            run.crc = None;
            if run.rows.len() <= run.rows.capacity() / 2 {
                run.rows.shrink_to_fit();
            }
            self.count -= 1;
        }
    }
}

/// Turns the rows that one compaction has kept into those of a later one, and computes the hash of that one.
///
/// The reclaim watermark must not exceed [`KeptRowsUpdate::pin`] while it runs.
#[derive(Debug)]
pub(super) struct KeptRowsUpdate {
    from: Revision,
    /// The first and the last record after `from` that the new compaction covers.
    changes: (Seq, Seq),
    stage: Stage,
    /// The rows of the earlier compaction that have not been moved to `new` yet.
    old: KeptRows,
    new: KeptRows,
    /// The records among the changes that a later change has replaced, by their distance from the first.
    replaced: FixedBitSet,
    hash: u32,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// The predecessors of the records from this one on are being removed from the old rows, or added to `replaced`.
    Removing(Seq),
    /// The remaining old rows are being hashed.
    Combining,
    /// The records from this one on are being hashed, and added to the new rows.
    Appending(Seq),
}

impl KeptRowsUpdate {
    /// Starts to update `rows`, which the compaction at `from` has kept, for a later one. The rows are
    /// appended to the CRC-32C `hash`. `changes` are the first and the last record between the two compactions.
    pub(super) fn new(rows: KeptRows, from: Revision, changes: (Seq, Seq), hash: u32) -> KeptRowsUpdate {
        KeptRowsUpdate {
            from,
            changes,
            stage: Stage::Removing(changes.0),
            old: rows,
            new: KeptRows::default(),
            replaced: FixedBitSet::with_capacity((changes.1.0 + 1).saturating_sub(changes.0.0) as usize),
            hash,
        }
    }

    /// Returns the revision of the earlier compaction.
    pub(super) fn pin(&self) -> Revision {
        self.from
    }

    /// Returns an estimate of the heap memory that the update holds, in bytes.
    pub(super) fn held_bytes(&self) -> u64 {
        self.old.held_bytes() + self.new.held_bytes() + self.replaced.len() as u64 / 8
    }

    /// Continues until `budget` is used up. The result is the hash of the compaction, and the rows that it keeps.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if data must be loaded first. The update resumes where it stopped.
    pub(super) fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<Progress<(u32, KeptRows)>, CacheMiss> {
        let ((first, last), mut parts) = (self.changes, Vec::new());
        while budget.spend() {
            self.stage = match self.stage {
                Stage::Removing(next) if next > last => Stage::Combining,
                Stage::Removing(next) => {
                    let next = read_parts(view, (next, last), budget, &mut parts)?;
                    parts.iter().filter_map(|part| part.prev).for_each(|prev| self.remove(prev.seq, budget));
                    Stage::Removing(next)
                }
                Stage::Combining if let Some(mut run) = self.old.runs.pop_front() => {
                    let total = run.total(budget);
                    self.hash = crc::combine(self.hash, total.crc, total.len);
                    self.old.count -= run.rows.len() as u64;
                    self.new.push_run(run, total);
                    Stage::Combining
                }
                Stage::Combining => Stage::Appending(first),
                Stage::Appending(next) if next > last => {
                    return Ok(Progress::Done((self.hash, std::mem::take(&mut self.new))));
                }
                Stage::Appending(next) => {
                    let next = read_parts(view, (next, last), budget, &mut parts)?;
                    parts.iter().for_each(|part| self.append(part, budget));
                    Stage::Appending(next)
                }
            };
        }
        Ok(Progress::More)
    }

    /// Leaves the record `seq` out of the new rows.
    fn remove(&mut self, seq: Seq, budget: &mut Budget) {
        match seq.0.checked_sub(self.changes.0.0) {
            Some(distance) => self.replaced.insert(distance as usize),
            None => {
                budget.pay(REMOVAL_STEPS);
                self.old.remove(seq);
            }
        }
    }

    fn append(&mut self, &RecordPart { seq, part, .. }: &RecordPart, budget: &mut Budget) {
        self.hash = part.append_to(self.hash);
        if !part.is_tombstone && !self.replaced.contains((seq.0 - self.changes.0.0) as usize) {
            budget.pay(2);
            self.new.push(Some(seq), part);
        }
    }
}

/// Replaces the contents of `parts` with those of some of the records `first..=last`, and returns the record at which
/// to continue. It reads the records themselves only if their parts are not stored yet.
fn read_parts<R: ReadPages>(
    view: &View<'_, R>,
    (first, last): (Seq, Seq),
    budget: &mut Budget,
    parts: &mut Vec<RecordPart>,
) -> Result<Seq, CacheMiss> {
    if let Some(row_last) = parts::read_row(&view.index, first, parts)? {
        parts.retain(|part| (first..=last).contains(&part.seq));
        budget.pay(parts.len() as u32);
        return Ok(Seq(row_last.0 + 1));
    }
    parts.clear();
    let Some(run) = view.history.run(first)? else { return Ok(Seq(last.0 + 1)) };
    let end = run.end_seq;
    for record in run.through(last) {
        let record = record?;
        parts.push(rows::part_of(&record));
        budget.charge(record.wire().len());
        if !budget.spend() || parts.len() == RUN_ROWS_MAX {
            return Ok(Seq(record.seq().0 + 1));
        }
    }
    Ok(end)
}

// The tests of `hash` compare the results with a model of etcd.
