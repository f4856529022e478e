//! Counts obsolete records by scanning the records between the previous watermark and the new one.

use storage::pager::page::WritePages;
use storage::seeded;

use super::{Reclaim, ReclaimBudget};
use crate::mvcc::CacheMiss;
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
            None => *scan.last.insert(history.records().last_seq_at(scan.watermark)?),
        };
        let (summaries, resume_at) = if scan.next <= last {
            history.scan(scan.next, last, BATCH_RECORDS.min(budget.steps as usize))?
        } else {
            (Vec::new(), scan.next)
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
        // Two kinds of record are skipped. For records at the previous watermark, the previous scan has
        // counted `prev`. For a record that creates its key, `prev` is a tombstone, which is counted when the
        // scan reaches it.
        let superseded = record.prev.filter(|_| record.main > self.marked && !record.creates);
        if let Some(prev) = superseded {
            history.require_size(prev)?;
        }
        if let Some(key) = record.tombstone.as_ref().filter(|_| is_obsolete_tombstone(record.main, watermark))
        {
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
