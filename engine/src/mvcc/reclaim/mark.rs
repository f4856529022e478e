//! Counts obsolete records by scanning the records between the previous watermark and the new one.

use super::{Reclaim, Spend};
use crate::mvcc::Cold;
use crate::mvcc::history::{History, Seen};
use crate::mvcc::index::Index;
use crate::pager::page::WritePages;
use crate::seeded::{self, Bug};
use crate::types::{Revision, Seq};

/// Maximum number of records read from the history at a time.
const BATCH: usize = 64;

/// The position of a scan for obsolete records.
#[derive(Clone, Debug)]
pub struct Scan {
    floor: Revision,
    next: Seq,
    /// The last record at or below the watermark, once it has been looked up.
    last: Option<Seq>,
}

impl Scan {
    /// Starts a scan up to `watermark`, given that the previous scan went up to `marked`.
    ///
    /// The scan includes the records of revision `marked` itself, because the previous scan kept the
    /// tombstones of that revision.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if a chunk's record table must be loaded first.
    pub fn begin(history: &History, marked: Revision, floor: Revision) -> Result<Scan, Cold> {
        let before = history.records().last_seq_at(Revision(marked.0 - 1))?;
        Ok(Scan { floor, next: Seq(before.0 + 1), last: None })
    }

    /// Resumes a scan that a checkpoint saved at record `next`.
    pub fn resumed(floor: Revision, next: Seq) -> Scan {
        Scan { floor, next, last: None }
    }

    /// Returns the last revision that the scan covers.
    pub fn floor(&self) -> Revision {
        self.floor
    }

    /// Returns the next record to examine.
    pub fn next(&self) -> Seq {
        self.next
    }
}

/// Returns whether a tombstone at revision `main` is obsolete. One exactly at the watermark is still needed
/// by watches.
pub fn is_dead_tombstone(main: Revision, floor: Revision) -> bool {
    main < floor || (main == floor && seeded::is(Bug::FreeTombstoneAtFloor))
}

impl Reclaim {
    /// Examines the next batch of records, and ends the scan if it reaches the watermark.
    pub(super) fn mark<W: WritePages>(
        &mut self,
        index: &mut Index<W>,
        history: &mut History,
        spend: &mut Spend,
    ) -> Result<(), Cold> {
        let scan = self.scan.as_mut().expect("a scan is in progress");
        let last = match scan.last {
            Some(last) => last,
            None => *scan.last.insert(history.records().last_seq_at(scan.floor)?),
        };
        let (seen, on) = match scan.next <= last {
            true => history.scan(scan.next, last, BATCH.min(spend.steps as usize))?,
            false => (Vec::new(), scan.next),
        };
        spend.steps -= (seen.len() as u32).clamp(1, spend.steps);
        for record in seen {
            self.mark_by(index, history, &record)?;
            self.scan.as_mut().expect("the scan is still in progress").next = Seq(record.seq.0 + 1);
        }
        let scan = self.scan.as_mut().expect("the scan is still in progress");
        scan.next = scan.next.max(on);
        if scan.next > last {
            self.marked = scan.floor;
            self.scan = None;
            self.settled = false;
        }
        Ok(())
    }

    /// Counts the records that `record` makes obsolete: the previous version of its key, and the record
    /// itself if it is a tombstone below the watermark.
    ///
    /// The index access, which can have a cache miss, comes before any counting so that a retry counts
    /// nothing twice.
    fn mark_by<W: WritePages>(
        &mut self,
        index: &mut Index<W>,
        history: &mut History,
        record: &Seen,
    ) -> Result<(), Cold> {
        let floor = self.floor();
        if let Some(key) = record.tombstone.as_ref().filter(|_| is_dead_tombstone(record.main, floor)) {
            if index.get(key)?.is_some_and(|entry| entry.seq == record.seq) {
                index.remove(key)?;
                self.tally.forgotten += 1;
            }
            self.mark_dead(history, record.seq);
        }
        // Two kinds of record are skipped. For records at the previous watermark, the previous scan has
        // counted `prev`. For a record that creates its key, `prev` is a tombstone, which is counted when the
        // scan reaches it.
        if record.main > self.marked
            && !record.creates
            && let Some(prev) = record.prev
        {
            self.mark_dead(history, prev);
        }
        Ok(())
    }

    fn mark_dead(&mut self, history: &mut History, seq: Seq) {
        self.tally.dead += 1;
        self.dirty.extend(history.mark_dead(seq));
    }
}
