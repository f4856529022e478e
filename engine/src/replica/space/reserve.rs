//! The reserve file, which holds disk space for recovering from a full disk.
//!
//! The file contains no data, and is deleted when the disk fills up. The freed space is enough for deletes, a
//! compaction, the checkpoint that makes the compaction durable, and rewritten history chunks until their old
//! files are deleted. The file is created again when the NOSPACE alarm is disarmed, or by a `Defragment` call that
//! must find out whether the disk has room.
//!
//! In between, space is *scarce*: reclaim frees history files one at a time, each with its own checkpoints,
//! before it rewrites anything more.

use std::time::{Duration, Instant};

use storage::deletion::{self, Evidence};
use storage::disk::{DiskError, FileName, Op, Outcome, Owner, Token};

use crate::mvcc::history::HistoryError;
use crate::replica::Fatal;

/// Minimum time from deleting the file, or failing to create it, to the next attempt to create it.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Number of checkpoints to write after the reserve is deleted. A WAL or history file is freed only when the
/// two newest checkpoints do not need it.
const CHECKPOINTS_TO_FREE_FILES: u8 = 2;

/// The state machine that creates and deletes the reserve file.
#[derive(Debug)]
pub(super) struct DiskReserve {
    state: FileState,
    size_bytes: u64,
    last_token_id: u64,
    /// Whether the file was deleted to free space and has not been created again.
    is_space_scarce: bool,
    /// Number of checkpoints still to be written in order to free WAL segments.
    checkpoints_due: u8,
    /// When [`DiskReserve::probe`] last scheduled the creation of the file.
    probed_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileState {
    /// The file does not exist, and is not created before the given time.
    Absent(Option<Instant>),
    ToCreate,
    Creating,
    Present,
    ToDelete,
    Deleting,
}

impl DiskReserve {
    /// Creates the state for a reserve of `size_bytes`, where zero disables the reserve. If the file is not
    /// present although the member has a checkpoint, the disk was full before the restart.
    pub(super) fn new(size_bytes: u64, is_present: bool, has_checkpoint: bool) -> DiskReserve {
        let is_space_scarce = size_bytes > 0 && !is_present && has_checkpoint;
        DiskReserve {
            state: if is_present { FileState::Present } else { FileState::Absent(None) },
            size_bytes,
            last_token_id: 0,
            is_space_scarce,
            checkpoints_due: if is_space_scarce { CHECKPOINTS_TO_FREE_FILES } else { 0 },
            probed_at: None,
        }
    }

    /// Returns whether the space that the file occupied may be all that is free.
    pub(super) fn is_space_scarce(&self) -> bool {
        self.is_space_scarce
    }

    /// Returns whether the file should exist but does not.
    pub(super) fn is_missing(&self) -> bool {
        self.size_bytes > 0 && self.state != FileState::Present
    }

    /// Returns whether the file is absent because the disk had no room for it, as opposed to not having been tried.
    pub(super) fn lacks_room(&self) -> bool {
        matches!(self.state, FileState::Absent(Some(_)))
    }

    /// Returns whether a checkpoint is due in order to free WAL segments.
    pub(super) fn needs_checkpoint(&self) -> bool {
        self.checkpoints_due > 0
    }

    pub(super) fn on_checkpoint_durable(&mut self) {
        self.checkpoints_due = self.checkpoints_due.saturating_sub(1);
    }

    /// Schedules the creation of the file if it is absent and the retry interval has passed.
    pub(super) fn restore(&mut self, now: Instant) {
        if let FileState::Absent(retry_at) = self.state
            && self.size_bytes > 0
            && retry_at.is_none_or(|at| now >= at)
        {
            self.state = FileState::ToCreate;
        }
    }

    /// Schedules the creation of the absent file at once, unless that has been tried at or after `since`. Returns false
    /// if it has, and the disk had no room.
    pub(super) fn probe(&mut self, now: Instant, since: Instant) -> bool {
        if matches!(self.state, FileState::Absent(_)) && self.probed_at.is_none_or(|at| at < since) {
            self.state = FileState::ToCreate;
            self.probed_at = Some(now.max(since));
        }
        !matches!(self.state, FileState::Absent(_))
    }

    /// Schedules the deletion of the file. Returns true once the file is absent, so that blocked writes can
    /// be retried.
    pub(super) fn release(&mut self, now: Instant) -> bool {
        match self.state {
            FileState::Present => self.state = FileState::ToDelete,
            FileState::ToCreate => self.state = FileState::Absent(Some(now + RETRY_INTERVAL)),
            _ => {}
        }
        matches!(self.state, FileState::Absent(_))
    }

    /// Returns the scheduled creation or deletion, if there is one.
    pub(super) fn poll_disk(&mut self) -> Option<(Token, Op)> {
        let file = FileName::Reserve;
        let (state, op) = match self.state {
            FileState::ToCreate => (FileState::Creating, Op::Create { file, len: self.size_bytes }),
            FileState::ToDelete => (FileState::Deleting, deletion::remove(file, Evidence::NoUserData)),
            _ => return None,
        };
        self.state = state;
        self.last_token_id += 1;
        Some((Token { owner: Owner::Reserve, id: self.last_token_id }, op))
    }

    /// Handles the completion of the creation or deletion.
    pub(super) fn on_disk(&mut self, now: Instant, outcome: Outcome) -> Result<(), Fatal> {
        assert!(
            matches!(self.state, FileState::Creating | FileState::Deleting),
            "an operation on the reserve file completed in state {:?}",
            self.state
        );
        self.state = match (self.state, outcome) {
            (FileState::Creating, Ok(_)) => {
                self.is_space_scarce = false;
                FileState::Present
            }
            (FileState::Creating, Err(error)) if error.is_full() => {
                FileState::Absent(Some(now + RETRY_INTERVAL))
            }
            (FileState::Deleting, Err(error)) if error.is_full() => FileState::Present,
            // An operator may already have deleted the file to free space.
            (FileState::Deleting, outcome) if outcome.as_ref().err().is_none_or(DiskError::is_missing) => {
                self.is_space_scarce = true;
                self.checkpoints_due = CHECKPOINTS_TO_FREE_FILES;
                FileState::Absent(Some(now + RETRY_INTERVAL))
            }
            (_, Err(error)) => return Err(Fatal::History(HistoryError::Disk(error))),
            (state, Ok(_)) => unreachable!("an operation on the reserve file completed in state {state:?}"),
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use storage::disk::Output;

    use super::*;
    use crate::replica::tests::fixtures::Clock;

    #[test]
    fn space_is_scarce_from_deleting_the_reserve_until_it_is_created_again() {
        let (clock, mut reserve) = (Clock::new(), DiskReserve::new(4096, true, true));
        assert!(!reserve.release(clock.at(0)), "writes must not be retried before the file is deleted");
        assert!(matches!(reserve.poll_disk(), Some((_, Op::Remove { .. }))));
        reserve.on_disk(clock.at(0), Ok(Output::Done)).unwrap();
        assert!(reserve.release(clock.at(0)) && reserve.is_space_scarce() && reserve.needs_checkpoint());

        reserve.restore(clock.at(9999));
        assert!(reserve.poll_disk().is_none());
        reserve.restore(clock.at(10_000));
        assert!(matches!(reserve.poll_disk(), Some((_, Op::Create { len: 4096, .. }))));
        reserve.on_disk(clock.at(10_000), Ok(Output::Done)).unwrap();
        assert!(!reserve.is_space_scarce());
    }

    #[test]
    fn deletion_that_finds_the_disk_full_is_repeated() {
        let (now, mut reserve) = (Clock::new().at(0), DiskReserve::new(4096, true, true));
        for outcome in
            [Err(DiskError::new("remove", &std::io::ErrorKind::StorageFull.into())), Ok(Output::Done)]
        {
            assert!(!reserve.release(now));
            assert!(matches!(reserve.poll_disk(), Some((_, Op::Remove { .. }))));
            reserve.on_disk(now, outcome).unwrap();
        }
        assert!(reserve.release(now));
    }
}
