//! The *markers*: small files whose existence records a state of the member across restarts.
//!
//! `docs/reference/data-directory.md` says what each of them means. The functions of this module block on the
//! disk, and are for a member that is not running. While it runs, its replica compares the markers that should
//! exist with those that do, and derives one operation at a time from the difference.
//!
//! An operation that fails may still have taken effect, so the state of its file is then unknown. The file is
//! left alone until the next retry, and the other markers are not held up. The only failure that stops the
//! member is that of closing the rollback, because it cannot take part in the cluster before that.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use storage::deletion::{self, Evidence};
use storage::disk::{Disk, DiskError, FileName, Op, Outcome, Owner, Token};

use super::{Fatal, Notice};
use crate::membership::attributes::{Founding, FoundingId, Origin};
use crate::types::Revision;

/// How long a member must run without damage until its earlier repairs are forgotten.
const REPAIR_RECORD_LIFETIME: Duration = Duration::from_secs(3600);

/// The time between two retries of a failed operation.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The number of consecutive failures on one file at which the operator is told.
const FAILURES_UNTIL_NOTICE: u32 = 3;

/// Durably creates the markers of a member that has just been imported from etcd. It can be given back to
/// etcd until it votes or follows a leader, and serves no clients until it has verified its store.
///
/// # Errors
///
/// Returns an error if a file cannot be created, or already exists.
pub fn mark_imported(disk: &mut dyn Disk) -> Result<(), DiskError> {
    for file in [FileName::RollbackOpen, FileName::UnverifiedImport] {
        disk.run(Op::Create { file, len: 0 })?;
    }
    Ok(())
}

/// Returns whether the marker `file` exists.
pub(super) fn exists(disk: &mut dyn Disk, file: FileName) -> Result<bool, DiskError> {
    Ok(disk.list()?.iter().any(|(name, _)| *name == file))
}

/// Lets a member start again whose log differs from its cluster's, because an operator has chosen to keep that log.
pub(super) fn allow_start(disk: &mut dyn Disk) -> Result<(), DiskError> {
    for file in [FileName::Refounded, FileName::Diverged] {
        if exists(disk, file)? {
            disk.run(deletion::remove(file, Evidence::NoUserData))?;
        }
    }
    Ok(())
}

/// The state of the member that the markers must reflect.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MarkedState {
    /// The founding, if the member knows it.
    pub founding: Option<Founding>,
    pub is_import_unverified: bool,
    pub is_repair_unverified: bool,
    pub is_recovering: bool,
    pub is_quarantined: bool,
}

/// A marker that should exist, or that may exist and should not.
#[derive(Debug)]
struct Marker {
    file: FileName,
    is_wanted: bool,
    /// Whether the file is known to exist durably. Otherwise it may or may not exist.
    is_durable: bool,
    /// The number of operations on the file that have failed since the last one succeeded.
    failures: u32,
    /// Whether the last operation has failed, and the time for a retry has not come yet.
    is_paused: bool,
    /// Whether the last failure was a full disk.
    has_found_disk_full: bool,
}

impl Marker {
    fn new(file: FileName, is_durable: bool) -> Marker {
        Marker {
            file,
            is_wanted: true,
            is_durable,
            failures: 0,
            is_paused: false,
            has_found_disk_full: false,
        }
    }

    fn is_founding(&self) -> bool {
        matches!(self.file, FileName::Founding { .. })
    }

    /// Returns the compaction revision if this is the marker of a purge.
    fn purge(&self) -> Option<Revision> {
        let FileName::Purge(revision) = self.file else { return None };
        Some(Revision(i64::try_from(revision).unwrap_or(i64::MAX)))
    }

    fn is_missing(&self) -> bool {
        self.is_wanted && !self.is_durable
    }
}

/// Keeps the markers of a running member up to date.
#[derive(Debug)]
pub(super) struct Markers {
    markers: Vec<Marker>,
    in_flight: Option<Op>,
    last_token_id: u64,
    retry_at: Instant,
    repairs_expire_at: Instant,
    /// The notices for the driver. A file causes another one only after an operation on it has succeeded.
    notices: VecDeque<Notice>,
}

impl Markers {
    /// Creates the component from the listing of the data directory.
    pub(super) fn new(files: &[(FileName, u64)], now: Instant) -> Markers {
        let is_marker = |file: &FileName| {
            matches!(
                file,
                FileName::Founding { .. }
                    | FileName::Purge(_)
                    | FileName::Refounded
                    | FileName::Repaired(_)
                    | FileName::RollbackOpen
                    | FileName::UnverifiedImport
                    | FileName::UnverifiedRepair
                    | FileName::WalManifestCopy(_)
            )
        };
        let files = files.iter().map(|(file, _)| *file).filter(is_marker);
        Markers {
            markers: files.map(|file| Marker::new(file, true)).collect(),
            in_flight: None,
            last_token_id: 0,
            retry_at: now + RETRY_INTERVAL,
            repairs_expire_at: now + REPAIR_RECORD_LIFETIME,
            notices: VecDeque::new(),
        }
    }

    /// Returns the recorded founding. The file does not tell a bootstrap from `--force-new-cluster`, so the
    /// origin of both is given as a forced one, which never stops a member.
    pub(super) fn founding(&self) -> Option<Founding> {
        let marker = self.markers.iter().find(|marker| marker.is_wanted && marker.is_founding())?;
        let FileName::Founding { id, is_restored } = marker.file else { return None };
        let origin = if is_restored {
            Origin::Restore { settled_index: 0 }
        } else {
            Origin::Forced { replaced: None }
        };
        Some(Founding { id: FoundingId::decode(id)?, origin })
    }

    /// Returns whether `file` exists durably and is not about to be removed.
    pub(super) fn has(&self, file: FileName) -> bool {
        self.find(file).is_some_and(|marker| marker.is_wanted && marker.is_durable)
    }

    /// Returns whether [`FileName::RollbackOpen`] may still exist, although the member
    /// [has participated](raft::Raft::has_participated) in the cluster. No message and no WAL write may then
    /// leave the replica. etcd's files know nothing of them, so a return to those files would break Raft's
    /// promises.
    pub(super) fn is_closing_rollback(&self, has_participated: bool) -> bool {
        has_participated && self.find(FileName::RollbackOpen).is_some()
    }

    /// Returns whether the process may exit: no operation is in flight, no obsolete marker is waiting for its
    /// removal, and a member that must stay stopped has recorded that. The next start repeats what has failed.
    pub(super) fn may_stop(&self) -> bool {
        let is_idle = self.in_flight.is_none() && self.next_removal().is_none();
        is_idle && !self.find(FileName::Refounded).is_some_and(Marker::is_missing)
    }

    /// Returns whether a full disk keeps a marker from being created. A single failure does not count.
    pub(super) fn needs_space(&self) -> bool {
        self.markers
            .iter()
            .any(|marker| marker.is_missing() && marker.has_found_disk_full && marker.failures > 1)
    }

    /// Records that the member has founded a second cluster by accident. It learns that only when a member of
    /// its old cluster connects, so without the marker it would serve its unrelated data after every restart.
    pub(super) fn mark_refounded(&mut self) {
        self.want(FileName::Refounded);
    }

    /// Returns the compaction revision up to which a purge has been requested and not completed.
    pub(super) fn purge(&self) -> Option<Revision> {
        self.markers.iter().filter(|marker| marker.is_wanted).filter_map(Marker::purge).max()
    }

    /// Returns whether the request for a purge would not survive a crash yet, unless recording it has failed.
    pub(super) fn is_recording_purge(&self) -> bool {
        self.markers
            .iter()
            .any(|marker| marker.purge().is_some() && marker.is_missing() && marker.failures == 0)
    }

    /// Records the compaction revision of the `requested` purge, or that none is left. The marker of an earlier request
    /// stays until that of the new one is durable.
    pub(super) fn update_purge(&mut self, requested: Option<Revision>) {
        let file = requested.map(|revision| FileName::Purge(revision.0.cast_unsigned()));
        let is_replaced = file.is_none_or(|file| self.has(file));
        for marker in self.markers.iter_mut().filter(|marker| marker.purge().is_some()) {
            marker.is_wanted &= marker.is_durable && !is_replaced;
        }
        if let Some(file) = file {
            self.want(file);
        }
    }

    /// Decides from `state` which markers should exist, and allows the retries that are due.
    pub(super) fn update(&mut self, now: Instant, state: MarkedState) {
        let founding = state.founding.map(Founding::file_name);
        let have_repairs_expired = now >= self.repairs_expire_at && !state.is_quarantined;
        for marker in &mut self.markers {
            marker.is_wanted &= match marker.file {
                FileName::Founding { .. } => founding.is_none_or(|file| file == marker.file),
                FileName::Repaired(_) => !have_repairs_expired,
                FileName::UnverifiedImport => state.is_import_unverified,
                FileName::UnverifiedRepair => state.is_repair_unverified,
                FileName::WalManifestCopy(_) => state.is_recovering,
                _ => true,
            };
        }
        if let Some(file) = founding {
            self.want(file);
        }
        if state.is_repair_unverified {
            self.want(FileName::UnverifiedRepair);
        }
        if now >= self.retry_at {
            self.retry_at = now + RETRY_INTERVAL;
            self.markers.iter_mut().for_each(|marker| marker.is_paused = false);
        }
    }

    /// Returns the next operation, unless one is in flight. The rollback is closed as soon as the member
    /// `has_participated` in the cluster.
    pub(super) fn poll_disk(&mut self, has_participated: bool) -> Option<(Token, Op)> {
        if self.in_flight.is_some() {
            return None;
        }
        if has_participated && let Some(marker) = self.find_mut(FileName::RollbackOpen) {
            marker.is_wanted = false;
        }
        let op = self.next_creation().or_else(|| self.next_removal())?;
        if let Some(marker) = self.find_mut(op.file()) {
            marker.is_durable = false;
        }
        self.in_flight = Some(op.clone());
        self.last_token_id += 1;
        Some((Token { owner: Owner::Marker, id: self.last_token_id }, op))
    }

    /// Returns the operation for the first missing marker. A founding is replaced by a rename, so that a crash
    /// leaves exactly one.
    fn next_creation(&self) -> Option<Op> {
        let missing = self.markers.iter().find(|marker| marker.is_missing() && !marker.is_paused)?;
        let replaced = self.markers.iter().find(|old| old.is_founding() && !old.is_wanted);
        Some(match replaced.filter(|_| missing.is_founding()) {
            Some(old) => Op::Rename { from: old.file, to: missing.file },
            None => Op::Create { file: missing.file, len: 0 },
        })
    }

    /// Returns the operation for the first obsolete marker. An old founding stays until it has been replaced.
    fn next_removal(&self) -> Option<Op> {
        let is_replaced = || !self.markers.iter().any(|new| new.is_founding() && new.is_missing());
        let mut obsolete = self.markers.iter().filter(|marker| !marker.is_wanted && !marker.is_paused);
        let marker = obsolete.find(|marker| !marker.is_founding() || is_replaced())?;
        Some(deletion::remove(marker.file, Evidence::NoUserData))
    }

    /// Handles the outcome of the operation in flight.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal::Rollback`] if the rollback could not be closed.
    pub(super) fn on_disk(&mut self, outcome: Outcome) -> Result<(), Fatal> {
        let op = self.in_flight.take().expect("an operation on a marker is in flight");
        let error = outcome.err();
        // These two errors show that an earlier attempt has taken effect, which is now durable.
        let is_present = error.as_ref().is_some_and(|error| error.kind == ErrorKind::AlreadyExists);
        let is_absent = error.as_ref().is_some_and(DiskError::is_missing);
        match (op, error) {
            (Op::Create { file, .. }, None) => self.on_created(file),
            (Op::Rename { from, to }, None) => {
                self.on_removed(from);
                self.on_created(to);
            }
            (op, None) => self.on_removed(op.file()),
            (Op::Create { file, .. } | Op::Rename { to: file, .. }, _) if is_present => self.on_created(file),
            (Op::Create { file, .. }, Some(error)) => self.on_failed(file, &error),
            (op, _) if is_absent => self.on_removed(op.file()),
            (Op::Rename { to, .. }, Some(error)) => self.on_failed(to, &error),
            (op, Some(error)) if op.file() == FileName::RollbackOpen => return Err(Fatal::Rollback(error)),
            (op, Some(error)) => self.on_failed(op.file(), &error),
        }
        Ok(())
    }

    fn on_created(&mut self, file: FileName) {
        if let Some(marker) = self.find_mut(file) {
            marker.is_durable = true;
            marker.failures = 0;
        }
    }

    fn on_removed(&mut self, file: FileName) {
        if file == FileName::RollbackOpen {
            self.notices.push_back(Notice::RollbackClosed);
        }
        // The marker may have become wanted again while the operation was in flight.
        self.markers.retain(|marker| marker.file != file || marker.is_wanted);
    }

    fn on_failed(&mut self, file: FileName, error: &DiskError) {
        let Some(marker) = self.find_mut(file) else { return };
        marker.is_paused = true;
        marker.has_found_disk_full = error.is_full();
        marker.failures = marker.failures.saturating_add(1);
        if marker.failures == FAILURES_UNTIL_NOTICE {
            self.notices.push_back(Notice::MarkerFailed { reason: error.to_string() });
        }
    }

    pub(super) fn poll_notice(&mut self) -> Option<Notice> {
        self.notices.pop_front()
    }

    fn want(&mut self, file: FileName) {
        match self.find_mut(file) {
            Some(marker) => marker.is_wanted = true,
            None => self.markers.push(Marker::new(file, false)),
        }
    }

    fn find(&self, file: FileName) -> Option<&Marker> {
        self.markers.iter().find(|marker| marker.file == file)
    }

    fn find_mut(&mut self, file: FileName) -> Option<&mut Marker> {
        self.markers.iter_mut().find(|marker| marker.file == file)
    }
}

#[cfg(test)]
mod tests {
    use storage::disk::mem::MemDisk;

    use super::*;
    use crate::replica::tests::fixtures::Clock;

    const REPAIR: FileName = FileName::UnverifiedRepair;

    /// The fate of an operation.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Fate {
        Succeeds,
        Fails,
        /// The operation takes effect, and then the sync of the directory fails.
        FailsHalfway,
    }

    struct Fixture {
        clock: Clock,
        disk: MemDisk,
        markers: Markers,
    }

    impl Fixture {
        fn new(files: &[FileName]) -> Fixture {
            let clock = Clock::new();
            let mut disk = MemDisk::new();
            files.iter().for_each(|file| disk.put(*file, Vec::new()));
            let markers = Markers::new(&disk.list().unwrap(), clock.at(0));
            Fixture { clock, disk, markers }
        }

        /// Updates the markers at the time `millis`, and runs and returns the resulting operations.
        fn run(&mut self, millis: u64, state: MarkedState, mut fate: impl FnMut(&Op) -> Fate) -> Vec<Op> {
            self.markers.update(self.clock.at(millis), state);
            let mut ops = Vec::new();
            while let Some((_, op)) = self.markers.poll_disk(false) {
                let outcome = match fate(&op) {
                    Fate::Succeeds => self.disk.run(op.clone()),
                    Fate::Fails => disk_full(),
                    Fate::FailsHalfway => self.disk.run(op.clone()).and(disk_full()),
                };
                self.markers.on_disk(outcome).unwrap();
                ops.push(op);
            }
            ops
        }

        fn update(&mut self, millis: u64, state: MarkedState) -> Vec<Op> {
            self.run(millis, state, |_| Fate::Succeeds)
        }

        fn files(&mut self) -> Vec<FileName> {
            self.disk.list().unwrap().into_iter().map(|(file, _)| file).collect()
        }
    }

    fn disk_full() -> Outcome {
        Err(DiskError::new("change a marker", &ErrorKind::StorageFull.into()))
    }

    fn repairing() -> MarkedState {
        MarkedState { is_repair_unverified: true, ..MarkedState::default() }
    }

    fn forced(id: u64) -> Founding {
        Founding { id: FoundingId::new(id), origin: Origin::Forced { replaced: None } }
    }

    #[test]
    fn records_of_repairs_are_deleted_after_an_hour() {
        let file = FileName::Repaired(1);
        let mut fixture = Fixture::new(&[file]);
        let ops = [3_599_999, 3_600_000, 3_600_001].map(|at| fixture.update(at, MarkedState::default()));
        assert_eq!(ops, [vec![], vec![Op::Remove { file }], vec![]]);
    }

    #[test]
    fn marker_of_a_purge_stays_until_that_of_a_later_one_is_durable() {
        let mut fixture = Fixture::new(&[FileName::Purge(5)]);
        assert_eq!(fixture.markers.purge(), Some(Revision(5)));
        fixture.markers.update_purge(Some(Revision(9)));
        assert!(fixture.markers.is_recording_purge());
        fixture.run(0, MarkedState::default(), |_| Fate::Fails);
        assert!(!fixture.markers.is_recording_purge(), "a failing disk must not hold up `Defragment`");
        for (millis, requested, left) in
            [(0, Some(9), &[5][..]), (1000, Some(9), &[5, 9]), (1000, Some(9), &[9]), (1000, None, &[])]
        {
            fixture.markers.update_purge(requested.map(Revision));
            fixture.update(millis, MarkedState::default());
            assert_eq!(fixture.files(), left.iter().copied().map(FileName::Purge).collect::<Vec<_>>());
        }
    }

    #[test]
    fn founding_is_replaced_atomically_and_outlives_the_store() {
        let from = FileName::Founding { id: 7, is_restored: true };
        let mut fixture = Fixture::new(&[from]);
        assert_eq!(fixture.update(0, MarkedState::default()), []);
        assert_eq!(
            fixture.markers.founding(),
            Some(Founding { id: FoundingId::new(7), origin: Origin::Restore { settled_index: 0 } })
        );
        let founding = Some(forced(8));
        let ops = fixture.update(0, MarkedState { founding, ..MarkedState::default() });
        assert_eq!(ops, [Op::Rename { from, to: FileName::Founding { id: 8, is_restored: false } }]);
        assert_eq!(fixture.markers.founding(), founding);
    }

    #[test]
    fn failed_first_write_is_retried_after_a_pause() {
        for fate in [Fate::Fails, Fate::FailsHalfway] {
            let mut fixture = Fixture::new(&[]);
            let create = [Op::Create { file: REPAIR, len: 0 }];
            assert_eq!(fixture.run(0, repairing(), |_| fate), create);
            assert_eq!(fixture.update(999, repairing()), []);
            assert!(!fixture.markers.has(REPAIR), "{fate:?}");
            assert_eq!(fixture.update(1000, repairing()), create);
            assert!(fixture.markers.has(REPAIR), "{fate:?}");
            assert_eq!(fixture.files(), [REPAIR]);
            assert_eq!(fixture.markers.poll_notice(), None);
        }
    }

    #[test]
    fn lasting_failure_is_reported_once_and_holds_up_no_other_marker() {
        let mut fixture = Fixture::new(&[FileName::WalManifestCopy(2)]);
        let fate = |op: &Op| if op.file() == REPAIR { Fate::Fails } else { Fate::Succeeds };
        let attempts: usize = (0..100).map(|tick| fixture.run(tick * 100, repairing(), fate).len()).sum();
        assert_eq!(attempts, 10 + 1);
        assert_eq!(fixture.files(), []);
        assert!(matches!(fixture.markers.poll_notice(), Some(Notice::MarkerFailed { .. })));
        assert_eq!(fixture.markers.poll_notice(), None);
    }

    #[test]
    fn markers_converge_after_any_failures_and_never_lose_the_founding() {
        let fates = [Fate::Succeeds, Fate::Fails, Fate::FailsHalfway];
        for case in 0..fates.len().pow(7) {
            let mut fixture = Fixture::new(&[forced(1).file_name()]);
            let mut remaining = case;
            let mut fate = |_: &Op| {
                let fate = fates[remaining % fates.len()];
                remaining /= fates.len();
                fate
            };
            for second in 0..12 {
                let founding = Some(forced(2 + second.min(2)));
                let state =
                    MarkedState { founding, is_repair_unverified: second != 1, ..MarkedState::default() };
                fixture.run(second * 1000, state, &mut fate);
                let files = fixture.files();
                assert_eq!(files.iter().filter(|file| **file != REPAIR).count(), 1, "case {case}: {files:?}");
                assert!(!fixture.markers.has(REPAIR) || files.contains(&REPAIR), "case {case}");
            }
            assert_eq!(fixture.files(), [REPAIR, forced(4).file_name()], "case {case}");
        }
    }

    #[test]
    fn rollback_is_closed_only_once_the_member_has_participated() {
        let mut markers = Fixture::new(&[FileName::RollbackOpen]).markers;
        assert!(markers.poll_disk(false).is_none() && !markers.is_closing_rollback(false));
        assert_eq!(markers.poll_disk(true).unwrap().1, Op::Remove { file: FileName::RollbackOpen });
        assert!(matches!(markers.on_disk(disk_full()), Err(Fatal::Rollback(_))));
        assert!(markers.is_closing_rollback(true));
    }

    #[test]
    fn refounded_member_may_stop_only_when_its_marker_is_durable() {
        let mut fixture = Fixture::new(&[]);
        fixture.markers.mark_refounded();
        fixture.run(0, MarkedState::default(), |_| Fate::FailsHalfway);
        assert!(!fixture.markers.may_stop());
        fixture.update(1000, MarkedState::default());
        assert!(fixture.markers.may_stop());
        assert_eq!(fixture.files(), [FileName::Refounded]);
    }
}
