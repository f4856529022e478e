//! The markers in operator runs: failures of their writes, and checks of what they promise.

use std::collections::BTreeSet;
use std::io::ErrorKind;

use engine::replica::Replica;
use engine::replica::message::Message;
use raft::Payload;
use storage::disk::mem::MemDisk;
use storage::disk::{Disk, DiskError, FileName, Op, Outcome};

/// The markers whose first write fails if [`FailedWrites::is_enabled`] is set.
const FAILING_MARKERS: [FileName; 3] =
    [FileName::UnverifiedRepair, FileName::UnverifiedImport, FileName::Refounded];

/// How often a run has exercised the markers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MarkerCoverage {
    /// The starts at which `unverified` kept a member from serving.
    pub unverified_starts: u64,
    /// The starts at which a member could still be given back to etcd.
    pub starts_with_open_rollback: u64,
    /// The starts that `refounded` has prevented.
    pub refounded_starts: u64,
    /// The writes of markers that were made to fail.
    pub failed_writes: usize,
}

impl MarkerCoverage {
    /// Checks and counts the start of `replica` from `disk`.
    pub(super) fn on_started(&mut self, disk: &MemDisk, replica: &Replica) -> Result<(), &'static str> {
        let is_unverified = disk.content(FileName::UnverifiedImport).is_some();
        self.unverified_starts += u64::from(is_unverified);
        self.starts_with_open_rollback += u64::from(disk.content(FileName::RollbackOpen).is_some());
        if disk.content(FileName::Refounded).is_some() {
            return Err("it has founded a second cluster");
        }
        if is_unverified && replica.status().rejection().is_none() {
            Err("it serves an imported store that is not verified")
        } else {
            Ok(())
        }
    }
}

/// Returns whether `message` makes a promise that a return to etcd's files would break, although `disk` still
/// allows that return.
pub(super) fn breaks_rollback(disk: &MemDisk, message: &Message) -> bool {
    let Message::Raft(raft::Message { payload, .. }) = message else { return false };
    let is_promise = matches!(
        payload,
        Payload::Vote { .. }
            | Payload::VoteReply { granted: true, .. }
            | Payload::Append { .. }
            | Payload::AppendReply { outcome: raft::AppendOutcome::Matched { .. }, .. }
    );
    is_promise && disk.content(FileName::RollbackOpen).is_some()
}

/// Makes the first operation of a host on each of the [`FAILING_MARKERS`] fail.
#[derive(Debug, Default)]
pub(crate) struct FailedWrites {
    pub is_enabled: bool,
    /// Whether the operation takes effect before it fails, as when the sync of the directory fails.
    pub is_halfway: bool,
    pub files: BTreeSet<FileName>,
}

impl FailedWrites {
    /// Runs `op` of a running replica on `disk`, or makes it fail.
    pub(super) fn run(&mut self, disk: &mut MemDisk, op: Op) -> Outcome {
        if !(self.is_enabled && FAILING_MARKERS.contains(&op.file()) && self.files.insert(op.file())) {
            return disk.run(op);
        }
        let error = DiskError::new(op.to_string(), &ErrorKind::StorageFull.into());
        if self.is_halfway {
            disk.run(op)?;
        }
        Err(error)
    }
}
