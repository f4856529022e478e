//! Finds obsolete records by scanning the records between the previous watermark and the new one.
//!
//! The scan needs no values. Where [hash parts](crate::mvcc::hash::parts) are stored, it reads those, and of the records
//! only the tombstones, for their keys.

use storage::pager::page::WritePages;
use storage::seeded;

use super::{Reclaim, ReclaimBudget};
use crate::mvcc::CacheMiss;
use crate::mvcc::hash::parts::{self, RecordPart};
use crate::mvcc::history::{History, RecordSummary};
use crate::mvcc::index::Index;
use crate::types::{Revision, Seq};

/// Maximum number of records read from the history at a time.
const BATCH_RECORDS: usize = 64;

/// The position of a scan for obsolete records.
#[derive(Clone, Debug)]
pub(super) struct ObsoleteScan {
    watermark: Revision,
    next: Seq,
    /// The last record at or below the watermark, once it has been looked up.
    last: Option<Seq>,
}

impl ObsoleteScan {
    /// Starts a scan up to `watermark`, given that the previous scan went up to `marked`.
    ///
    /// The scan includes the records of revision `marked` itself, because the previous scan kept the
    /// tombstones of that revision.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if a chunk's record table must be loaded first.
    pub(super) fn begin(
        history: &History,
        marked: Revision,
        watermark: Revision,
    ) -> Result<ObsoleteScan, CacheMiss> {
        let before = history.records().last_seq_at(Revision(marked.0 - 1))?;
        Ok(ObsoleteScan { watermark, next: Seq(before.0 + 1), last: None })
    }

    /// Resumes a scan that a checkpoint saved at record `next`.
    pub(super) fn resumed(watermark: Revision, next: Seq) -> ObsoleteScan {
        ObsoleteScan { watermark, next, last: None }
    }

    /// Returns the last revision that the scan covers.
    pub(super) fn watermark(&self) -> Revision {
        self.watermark
    }

    /// Returns the next record to examine.
    pub(super) fn next(&self) -> Seq {
        self.next
    }
}

/// Returns whether a tombstone at revision `main` is obsolete. One exactly at the watermark is still needed
/// by watches.
pub(super) fn is_obsolete_tombstone(main: Revision, watermark: Revision) -> bool {
    seeded!(FreeTombstoneAtCompaction, return main <= watermark);
    main < watermark
}

/// Returns the last record that a scan up to `watermark` examines.
fn last_scanned(history: &History, watermark: Revision) -> Result<Seq, CacheMiss> {
    seeded!(MarkVisibleVersion, return history.records().last_seq_at(Revision(watermark.0 + 1)));
    history.records().last_seq_at(watermark)
}

/// Works like [`History::scan`] on one row of hash parts. Returns `None` if no part is stored for `next`, or if one of the
/// tombstones is not in memory. One load of their chunk is then cheaper than one for each of them.
fn scan_parts<W: WritePages>(
    index: &Index<W>,
    history: &History,
    next: Seq,
    last: Seq,
    count_max: usize,
) -> Result<Option<(Vec<RecordSummary>, Seq)>, CacheMiss> {
    let mut parts = Vec::new();
    let Some(row_last) = parts::read_row(&index.view(), next, &mut parts)? else { return Ok(None) };
    parts.retain(|part| (next..=last).contains(&part.seq));
    let resume_at = parts.get(count_max).map_or(Seq(row_last.min(last).0 + 1), |part| part.seq);
    let summarize = |&RecordPart { seq, main, prev, part }: &RecordPart| {
        let tombstone =
            if part.is_tombstone { Some(history.records().record(seq).ok()??.key().to_vec()) } else { None };
        let replaced = prev.filter(|prev| prev.is_live).map(|prev| prev.seq);
        Some(RecordSummary { seq, main, replaced, tombstone })
    };
    let summaries: Option<Vec<RecordSummary>> = parts.iter().take(count_max).map(summarize).collect();
    Ok(summaries.map(|summaries| (summaries, resume_at)))
}

impl Reclaim {
    /// Examines the next batch of records, and ends the scan if it reaches the watermark.
    pub(super) fn mark<W: WritePages>(
        &mut self,
        index: &mut Index<W>,
        history: &mut History,
        budget: &mut ReclaimBudget,
    ) -> Result<(), CacheMiss> {
        let scan = self.scan.as_mut().expect("a scan is in progress");
        let last = match scan.last {
            Some(last) => last,
            None => *scan.last.insert(last_scanned(history, scan.watermark)?),
        };
        let count_max = BATCH_RECORDS.min(budget.steps as usize);
        let (summaries, resume_at) = if scan.next > last {
            (Vec::new(), scan.next)
        } else if let Some(batch) = scan_parts(index, history, scan.next, last, count_max)? {
            batch
        } else {
            history.scan(scan.next, last, count_max)?
        };
        budget.steps -= (summaries.len() as u32).clamp(1, budget.steps);
        for record in summaries {
            self.mark_for_record(index, history, &record)?;
            self.scan.as_mut().expect("the scan is still in progress").next = Seq(record.seq.0 + 1);
        }
        let scan = self.scan.as_mut().expect("the scan is still in progress");
        scan.next = scan.next.max(resume_at);
        if scan.next > last {
            self.marked = scan.watermark;
            self.scan = None;
            self.exhausted_in = None;
        }
        Ok(())
    }

    /// Counts the records that `record` makes obsolete: the previous version of its key, and the record
    /// itself if it is a tombstone below the watermark.
    ///
    /// Whatever can have a cache miss comes before any counting, so that a retry counts nothing twice.
    fn mark_for_record<W: WritePages>(
        &mut self,
        index: &mut Index<W>,
        history: &mut History,
        record: &RecordSummary,
    ) -> Result<(), CacheMiss> {
        let watermark = self.watermark();
        // The previous scan has counted what the records at its watermark replace. A tombstone before a record is
        // counted when the scan reaches it.
        let superseded = record.replaced.filter(|_| record.main > self.marked);
        if let Some(prev) = superseded {
            history.require_size(prev)?;
        }
        if let Some(key) = record.tombstone.as_ref().filter(|_| is_obsolete_tombstone(record.main, watermark))
        {
            history.require_size(record.seq)?;
            if index.get(key)?.is_some_and(|entry| entry.seq == record.seq) {
                index.remove(key)?;
                self.stats.removed_keys += 1;
            }
            self.mark_obsolete(history, record.seq);
        }
        if let Some(prev) = superseded {
            self.mark_obsolete(history, prev);
        }
        Ok(())
    }

    fn mark_obsolete(&mut self, history: &mut History, seq: Seq) {
        self.stats.obsolete_records += 1;
        self.dirty.extend(history.mark_obsolete(seq));
    }
}
