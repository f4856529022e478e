//! Requests purges while the clients run, as `Defragment` does, and checks the files that a purge leaves.
//!
//! The other checkers show that a purge loses nothing, whatever faults it meets.

use std::time::Duration;

use engine::mvcc::history::record::{ALIGN, Record};
use engine::types::Revision;
use storage::disk::pcg::Pcg;
use storage::disk::{Disk, FileName};

use super::{RunError, World};

/// On average, one purge is requested per this many client calls.
const REQUEST_ONE_IN: u64 = 15;

/// The simulated time within which a purge must complete on an idle member.
const PURGE_TIME_MAX: Duration = Duration::from_secs(60);

/// Returns the generator that decides when to request a purge, for the one in four seeds that have purges. It is
/// separate, so that it does not shift the other random draws.
pub(super) fn generator(seed: u64) -> Option<Pcg> {
    let mut rng = Pcg::new(seed ^ 0x9a26e);
    rng.one_in(4).then_some(rng)
}

impl World {
    /// Occasionally requests a purge on the selected node.
    pub(super) fn maybe_request_purge(&mut self) {
        if self.purge_rng.as_mut().is_some_and(|rng| rng.one_in(REQUEST_ONE_IN))
            && !self.process().is_closed()
        {
            self.request_purge();
        }
    }

    fn request_purge(&mut self) -> Revision {
        let compacted = self.replica().store().published_state().compacted;
        self.trace.record(format_args!("{} purge {compacted}\n", self.now.as_micros()));
        self.process().replica.retention_mut().request_purge(compacted);
        compacted
    }

    /// If the run has purges, waits for one more, and checks that the history's files then hold only needed records.
    /// Call it after [`World::wait_for_reclaim`].
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::step`], or a violation if the purge does not end or leaves an obsolete record.
    pub fn check_purge(&mut self) -> Result<(), RunError> {
        if self.purge_rng.is_none() {
            return Ok(());
        }
        let (compacted, until) = (self.request_purge(), self.now + PURGE_TIME_MAX);
        self.run_once()?;
        while self.replica().store().purge().requested().is_some() {
            if self.now > until || !self.step_and_reselect()? {
                let state = self.replica().store().reclaim_state();
                return Err(RunError::Violation(format!(
                    "the purge at {compacted} did not finish: {state:?}"
                )));
            }
        }
        let files = self.disk_mut().list().expect("a simulated disk can be listed");
        let segments = files.into_iter().filter(|(file, _)| matches!(file, FileName::History(_)));
        let contents: Vec<_> =
            segments.filter_map(|(file, _)| Some((file, self.disk().content(file)?.to_vec()))).collect();
        for (file, bytes) in &contents {
            // The search ignores the chunks, so that it also finds records to which nothing refers.
            let starts =
                (0..bytes.len()).step_by(ALIGN).filter(|at| Record::claimed_len(&bytes[*at..]).is_some());
            for record in starts.filter_map(|at| Record::parse(&bytes[at..]).ok()) {
                if !self.is_record_needed(&record, compacted)? {
                    let seq = record.seq();
                    return Err(RunError::Violation(format!(
                        "the purge at {compacted} left record {seq} in {file}"
                    )));
                }
            }
        }
        Ok(())
    }

    fn is_record_needed(&mut self, record: &Record<'_>, compacted: Revision) -> Result<bool, RunError> {
        loop {
            let store = self.replica().store();
            let last_seq = store.history().records().last_seq_at(compacted);
            match last_seq.and_then(|last_seq| store.is_record_needed(record, compacted, last_seq)) {
                Ok(is_needed) => return Ok(is_needed),
                Err(miss) => self.fetch(&miss)?,
            }
        }
    }
}
