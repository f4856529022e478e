//! Faults and checks for the reads with which a leader fetches entries from its WAL for a lagging follower.
//!
//! A failed read only causes a snapshot, so no other check would notice a leader that cannot read its own
//! intact WAL. The simulator therefore counts the reads that it damages, and allows no more failures than that.

use std::io::ErrorKind;

use storage::disk::{DiskError, Outcome, Output};
use storage::wal::layout::{HEADER_BYTES, Header};

use super::{RunError, World};
use crate::coverage::CoveragePoint;

impl World {
    /// Returns the outcome that the selected node's replica gets for a read of its WAL. If the settings call
    /// for it, the read sometimes fails, or has a flipped bit in the frames of its first block.
    pub(super) fn deliver_wal_read(&mut self, outcome: Outcome) -> Outcome {
        self.record_coverage(CoveragePoint::WalRead);
        let one_in = self.settings.wal_read_fault_one_in;
        let data = match outcome {
            Ok(Output::Data(data)) if one_in > 0 && self.rng.one_in(one_in) => data,
            Err(error) if error.kind == ErrorKind::Other => return self.fail_wal_read(error),
            outcome => return outcome,
        };
        let Some((header, _)) = Header::decode(&data).ok().filter(|_| !self.rng.one_in(3)) else {
            return self.fail_wal_read(DiskError::new("read the WAL", &ErrorKind::InvalidData.into()));
        };
        let mut data = data.to_vec();
        data[HEADER_BYTES + self.rng.below(header.body_length.into()) as usize] ^= 1 << self.rng.below(8);
        self.count_damaged_wal_read();
        Ok(Output::Data(data.into()))
    }

    fn fail_wal_read(&mut self, error: DiskError) -> Outcome {
        self.count_damaged_wal_read();
        Err(error)
    }

    fn count_damaged_wal_read(&mut self) {
        self.record_coverage(CoveragePoint::WalReadDamaged);
        self.process().damaged_wal_reads += 1;
    }

    /// Checks that an injected fault explains every read of the WAL that has failed on the selected node.
    pub(super) fn check_wal_reads(&mut self) -> Result<(), RunError> {
        let process = self.process();
        if process.replica.stats().catch_up.failed_reads <= process.damaged_wal_reads {
            return Ok(());
        }
        Err(RunError::Violation(format!("node {} cannot read entries from its intact WAL", self.selected)))
    }
}
