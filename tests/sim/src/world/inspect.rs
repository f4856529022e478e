//! Inspects a member: reads its whole store through the running replica and has the checkers verify it.
//!
//! An inspection verifies the calls since the previous one, the users and roles, and the watchers. It then
//! compares full range reads and `HashKV` results at several revisions with the model.
//!
//! Applied changes are *published* when they become visible to readers, as a new version of the store.

use std::time::Duration;

use engine::mvcc::CacheMiss;
use engine::mvcc::hash::{HashTask, KvHash};
use engine::mvcc::index::{self, IndexView, Root};
use engine::mvcc::range::{Progress, RangeTask};
use engine::mvcc::scan::Budget;
use engine::pager;
use engine::replica::ReadStart;
use engine::request::KeyRange;
use engine::response::Response;

use super::{Node, Process, RunError, World};
use crate::call::{Keys, Range, Reply};
use crate::dump::{Dump, DumpError, DumpReader};
use crate::hash;
use crate::serve::{self, INSPECTION_CALL};

/// The simulated time within which reclaim must have freed all obsolete data.
const RECLAIM_TIME_MAX: Duration = Duration::from_secs(30);

/// The simulated time within which watchers must receive all events when there are no faults.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(30);

impl World {
    /// Loads the data for a cache miss and waits until it is in memory.
    fn fetch(&mut self, miss: &CacheMiss) -> Result<(), RunError> {
        let Process { replica, calls, .. } = self.process();
        calls.inspection_resumed = false;
        replica.fetch(miss, INSPECTION_CALL)?;
        self.wait_for_inspection_call()
    }

    fn wait_for_inspection_call(&mut self) -> Result<(), RunError> {
        self.run_once()?;
        while !self.process().calls.inspection_resumed && !self.process().calls.inspection_failed {
            if !self.step_and_reselect()? {
                return Err(RunError::Violation(
                    "the event queue is empty, but a load or read index is still pending".into(),
                ));
            }
        }
        Ok(())
    }

    /// Waits for a read index, so that the selected node's state is current. Returns `false` if the request
    /// failed and must be retried.
    fn wait_for_read_index(&mut self) -> Result<bool, RunError> {
        // A read that starts while there is no leader would only fail with a leader change.
        while self.replica().raft().leader().is_none() {
            self.step_and_reselect()?;
        }
        let now = self.now();
        let Process { replica, calls, .. } = self.process();
        (calls.inspection_resumed, calls.inspection_failed) = (false, false);
        if replica.read_index(now, INSPECTION_CALL) == ReadStart::Waiting {
            self.wait_for_inspection_call()?;
        }
        Ok(!self.process().calls.inspection_failed)
    }

    /// Processes the next event on any node, and then selects the current node again.
    fn step_and_reselect(&mut self) -> Result<bool, RunError> {
        let node = self.selected;
        let stepped = self.step();
        self.select_node(node);
        if !self.is_running() || self.is_quarantined(node) {
            return Err(RunError::Violation(format!(
                "the process on node {node} exited during its inspection"
            )));
        }
        stepped
    }

    /// Waits for all calls to end and then inspects the member of a single-node world.
    ///
    /// # Errors
    ///
    /// Returns a violation if a check fails, or the replica's error if it exits.
    ///
    /// # Panics
    ///
    /// Panics if no process is running.
    pub fn inspect(&mut self) -> Result<(), RunError> {
        self.run_until_idle()?;
        self.inspect_node()
    }

    /// Inspects the selected node. In a cluster, each member must store everything that the members inspected
    /// before it did, plus any later revisions.
    pub(super) fn inspect_node(&mut self) -> Result<(), RunError> {
        while !self.wait_for_read_index()? {
            // A removal that was requested during the fault phase has only now taken effect.
            if self.replica().is_removed() {
                return Ok(());
            }
        }
        // The frontend thread may still be delayed by the fault phase. Wait for it before the dump, because a
        // lease could expire during the wait and make the dump outdated.
        self.drain_watchers()?;
        let model = self.checker.model().clone();
        let mut reader = DumpReader::new(&model);
        loop {
            match reader.advance(self.replica()) {
                Ok(()) => break,
                Err(DumpError::CacheMiss(miss)) => self.fetch(&miss)?,
                Err(DumpError::Violation(message)) => return Err(RunError::Violation(message)),
            }
        }
        self.drain_watchers()?;
        self.checker.stats.reclaimed_records += reader.missing();
        let mut dump = reader.into_dump();
        self.remove_disk_full_alarms(&mut dump.alarms);
        self.checker.verify(&dump).map_err(RunError::Violation)?;
        let auth = self.replica().auth().clone();
        self.checker.auth.verify(&auth).map_err(RunError::Violation)?;
        let watch_clients = &mut self.nodes[self.selected].watch_clients;
        watch_clients.verify(self.checker.model(), dump.compacted, true).map_err(RunError::Violation)?;
        self.trace.record(format_args!("revision {} compacted {}\n", dump.revision, dump.compacted));
        let oldest = dump.compacted.max(1);
        let mut revisions = vec![0, oldest, dump.revision];
        revisions.extend((0..2).map(|_| oldest + self.rng.below((dump.revision - oldest + 1) as u64) as i64));
        for revision in revisions {
            let range = Range::new(Keys::all(), revision);
            let reply = self.read(&range)?;
            self.checker.check_range(&range, &reply).map_err(RunError::Violation)?;
        }
        self.check_hashes(&dump)
    }

    /// Compares the hash of the last compaction and the hashes at three revisions with those of the model.
    fn check_hashes(&mut self, dump: &Dump) -> Result<(), RunError> {
        let oldest = dump.compacted.max(1);
        let between = oldest + self.rng.below((dump.revision - oldest + 1) as u64) as i64;
        let compaction_hash = self.replica().compaction_hash(dump.compacted);
        let mut found: Vec<_> = compaction_hash.into_iter().map(|hash| (hash, true)).collect();
        for revision in [oldest, between, dump.revision] {
            found.push((self.hash(revision)?, false));
        }
        for (reported, for_compaction) in found {
            let KvHash { hash, compacted, revision } = reported;
            let expected = hash::hash(self.checker.model(), compacted.0, revision.0, for_compaction);
            if hash != expected {
                return Err(RunError::Violation(format!(
                    "the replica computed {reported:?} (compaction hash: {for_compaction}), but \
                     the model expects {expected}"
                )));
            }
        }
        Ok(())
    }

    /// Processes events until every watcher has received all its events.
    fn drain_watchers(&mut self) -> Result<(), RunError> {
        let until = self.now + DRAIN_TIME_MAX;
        loop {
            let now = self.now();
            let drained = match self.drain_frontend_watchers()? {
                Some(drained) => drained,
                None => {
                    let Node { watch_clients, process, .. } = &mut self.nodes[self.selected];
                    let Process { watches, replica, .. } = process.as_mut().expect("the process runs");
                    let watches = watches
                        .as_mut()
                        .expect("without a frontend thread, the replica thread serves watchers");
                    watch_clients.drain(now, watches, replica)?.map_err(RunError::Violation)?
                }
            };
            if drained {
                return Ok(());
            }
            self.run_once()?;
            if self.now > until || !self.step_and_reselect()? {
                return Err(RunError::Violation("watchers did not receive all their events in time".into()));
            }
        }
    }

    /// Computes the `HashKV` result at `revision`, waiting for data to be loaded where necessary.
    fn hash(&mut self, revision: i64) -> Result<KvHash, RunError> {
        let task = HashTask::new(&self.replica().view(), revision);
        let mut task = task.map_err(|error| {
            RunError::Violation(format!("cannot compute the hash at revision {revision}: {error:?}"))
        })?;
        loop {
            match task.advance(&self.replica().view(), &mut Budget(u32::MAX)) {
                Ok(Progress::Done(hash)) => return Ok(hash),
                Ok(Progress::More) => {}
                Err(miss) => self.fetch(&miss)?,
            }
        }
    }

    /// Waits until all data that compaction made obsolete has been freed, including its files. Watch clients
    /// keep reading meanwhile, because undelivered events cannot be reclaimed.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::step`], or a violation if this takes more than 30 simulated seconds.
    pub fn wait_for_reclaim(&mut self) -> Result<(), RunError> {
        self.run_until_idle()?;
        let until = self.now + RECLAIM_TIME_MAX;
        loop {
            let compacted = self.replica().store().published().1.compacted;
            if compacted.0 <= self.checker.model().revision() && self.replica().is_reclaimed(compacted) {
                return Ok(());
            }
            self.drain_watchers()?;
            if self.now > until || !self.step_and_reselect()? {
                let reclaimed = self.replica().store().reclaim_state();
                return Err(RunError::Violation(format!(
                    "reclaim up to revision {compacted} did not finish: {reclaimed:?}"
                )));
            }
        }
    }

    /// Executes a range read, waiting for data to be loaded where necessary.
    fn read(&mut self, range: &Range) -> Result<Reply, RunError> {
        let mut task: Option<RangeTask> = None;
        let mut response = None;
        loop {
            let replica = self.replica();
            let mut step = || -> Result<Option<Reply>, CacheMiss> {
                if task.is_none() {
                    match RangeTask::new(&replica.view(), &range.to_engine())? {
                        Ok(new_task) => task = Some(new_task),
                        Err(error) => return Ok(Some(Reply::Error(error))),
                    }
                }
                let task = task.as_mut().expect("the task was just created");
                if response.is_none() {
                    match task.advance(&replica.view(), &mut Budget(u32::MAX))? {
                        Progress::Done(done) => response = Some(Response::Range(done)),
                        Progress::More => return Ok(None),
                    }
                }
                serve::copy(response.as_ref().expect("the read has completed"), replica).map(Some)
            };
            match step() {
                Ok(Some(reply)) => return Ok(reply),
                Ok(None) => {}
                Err(miss) => self.fetch(&miss)?,
            }
        }
    }

    /// Pins the current version of the index, processes `events` events, and checks that the pinned version
    /// has not changed.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::step`], or a violation if the version changed.
    pub fn check_pinned_version(&mut self, events: u64) -> Result<(), RunError> {
        let reader = self.replica().store().pages().reader();
        let guard = reader.pin();
        let before = pinned_keys(&guard);
        for _ in 0..events {
            self.step_and_reselect()?;
        }
        let after = pinned_keys(&guard);
        if let (Ok(before), Ok(after)) = (&before, &after)
            && before == after
        {
            return Ok(());
        }
        match before {
            // Part of this version is not in memory, so it cannot be compared.
            Err(index::Error::Miss(_)) => Ok(()),
            _ => Err(RunError::Violation(format!(
                "a pinned version of the index contained {before:?} and now contains {after:?}"
            ))),
        }
    }
}

/// Returns all keys in a pinned version of the index, each with the sequence number of its newest record.
fn pinned_keys(guard: &pager::VersionGuard<'_>) -> Result<Vec<(Vec<u8>, u64)>, index::Error> {
    let version = guard.version();
    let Some(page) = version.root.filter(|_| version.tag[0] > 0) else { return Ok(Vec::new()) };
    let [height, live, entries, ..] = version.tag;
    let view = IndexView::new(guard, Root { page, height: height as u32, live, entries });
    let mut scan = view.scan(KeyRange::new(b"\0", b"\0"));
    let mut keys = Vec::new();
    while let Some((key, entry)) = scan.next()? {
        keys.push((key.to_vec(), entry.seq.0));
    }
    Ok(keys)
}
