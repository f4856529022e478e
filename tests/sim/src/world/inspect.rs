//! Inspects a member: reads its whole store through the running replica and has the checkers verify it.
//!
//! An inspection verifies the calls since the previous one, the users and roles, and the watchers. It then
//! compares full range reads and `HashKV` results at several revisions with the model. Finally all clients
//! disconnect, and the member must release everything that it held for them.

use std::time::Duration;

use engine::mvcc::CacheMiss;
use engine::mvcc::hash::{HashTask, KvHash};
use engine::mvcc::index::{self, IndexView, Root};
use engine::mvcc::range::Progress;
use engine::replica::{CallId, Event, ReadStart};
use engine::request::KeyRange;
use storage::pager;
use storage::sched::Budget;

use super::{Node, Process, RunError, World};
use crate::call::{Keys, Op, Range, Reply, Request};
use crate::connection::{EndedCall, Reading, SimulatedConnection};
use crate::dump::{Dump, DumpError, DumpReader};
use crate::service_thread::ClientId;
use crate::watch_clients::serves_watchers;
use crate::{hash, memory_checker, wire};

/// The call ID under which an inspection loads data and waits for a read index.
const INSPECTION_CALL: CallId = CallId(u64::MAX >> 1);

/// The simulated time within which reclaim must have freed all obsolete data.
const RECLAIM_TIME_MAX: Duration = Duration::from_secs(30);

/// The simulated time within which watchers that are behind must receive an event, and the calls of disconnected clients
/// must end, when there are no faults.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(30);

/// The simulated time within which a load or a read index must complete when there are no faults.
const CALL_TIME_MAX: Duration = Duration::from_secs(60);

/// The flow-control window of the inspector's reads, in bytes.
const READ_WINDOW: u32 = 64_000;

/// The results that the inspection of a process waits for.
#[derive(Debug, Default)]
pub(super) struct Inspection {
    /// Whether the [`INSPECTION_CALL`] has succeeded, or `None` while it is waiting. It fails if a delayed
    /// message causes a leader change, for example.
    has_succeeded: Option<bool>,
    /// Whether the replica has been reopened since the inspection began to wait for its call. No dispatcher
    /// knows that call, so nothing repeats it.
    pub is_call_lost: bool,
    /// The outcome of the inspector's range read.
    pub response: Option<EndedCall>,
}

impl Inspection {
    /// Handles `event` if it belongs to the inspection, and returns whether it does.
    pub(super) fn on_event(&mut self, event: &Event) -> bool {
        match event {
            Event::Resume { call: INSPECTION_CALL } => self.has_succeeded = Some(true),
            Event::Failed { call: INSPECTION_CALL, .. } => self.has_succeeded = Some(false),
            _ => return false,
        }
        true
    }
}

impl World {
    /// Loads the data for a cache miss and waits until it is in memory.
    pub(super) fn fetch(&mut self, miss: &CacheMiss) -> Result<(), RunError> {
        let Process { replica, inspection, .. } = self.process();
        inspection.has_succeeded = None;
        replica.fetch(miss, INSPECTION_CALL)?;
        self.wait_for_inspection_call()
    }

    fn wait_for_inspection_call(&mut self) -> Result<(), RunError> {
        self.run_once()?;
        let until = self.now + CALL_TIME_MAX;
        self.process().inspection.is_call_lost = false;
        while self.process().inspection.has_succeeded.is_none() {
            if self.process().inspection.is_call_lost {
                self.is_inspection_interrupted = true;
                return Err(RunError::Violation("the replica was reopened during its inspection".into()));
            }
            if self.now > until {
                let (node, raft) = (self.selected, self.replica().raft());
                let state =
                    (raft.role(), raft.term(), raft.commit_index(), raft.applied_index(), raft.last_index());
                return Err(RunError::Violation(format!(
                    "a load or read index on node {node} is pending after {CALL_TIME_MAX:?}: {state:?}"
                )));
            }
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
        let Process { replica, inspection, .. } = self.process();
        inspection.has_succeeded = None;
        if replica.read_index(now, INSPECTION_CALL) == ReadStart::Waiting {
            self.wait_for_inspection_call()?;
        }
        Ok(self.process().inspection.has_succeeded != Some(false))
    }

    /// Processes the next event on any node, and then selects the current node again.
    pub(super) fn step_and_reselect(&mut self) -> Result<bool, RunError> {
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
        let dump = loop {
            let dump = self.verify_dump()?;
            // A lease may expire while the watchers and the reads take their time. That needs another dump.
            if self.verify_watchers(&dump)? && self.verify_reads(&dump)? {
                break dump;
            }
        };
        self.check_hashes(&dump)?;
        self.disconnect_clients()
    }

    /// Reads the whole store, and verifies the calls since the previous dump and the users and roles.
    fn verify_dump(&mut self) -> Result<Dump, RunError> {
        let model = self.checker.model().clone();
        let mut reader = DumpReader::new(&model);
        loop {
            match reader.advance(self.replica()) {
                Ok(()) => break,
                Err(DumpError::CacheMiss(miss)) => self.fetch(&miss)?,
                Err(DumpError::Violation(message)) => return Err(RunError::Violation(message)),
            }
        }
        self.checker.stats.reclaimed_records += reader.missing();
        let mut dump = reader.into_dump();
        self.remove_disk_full_alarms(&mut dump.alarms);
        self.checker.verify(&dump).map_err(RunError::Violation)?;
        let auth = self.replica().auth().clone();
        self.checker.auth.verify(&auth).map_err(RunError::Violation)?;
        self.trace.record(format_args!("revision {} compacted {}\n", dump.revision, dump.compacted));
        Ok(dump)
    }

    /// Returns whether the selected node has published a revision that is not in `dump`.
    fn is_outdated(&self, dump: &Dump) -> bool {
        self.replica().store().published_revision().0 != dump.revision
    }

    /// Processes events until the watchers have received everything in `dump`, and verifies them. Returns
    /// `false` if the dump becomes outdated first.
    fn verify_watchers(&mut self, dump: &Dump) -> Result<bool, RunError> {
        let mut until = self.now + DRAIN_TIME_MAX;
        let mut received_count = self.nodes[self.selected].watch_clients.received_count();
        self.nodes[self.selected].watch_clients.is_draining = true;
        self.run_once()?;
        while !self.is_outdated(dump) {
            let Node { watch_clients, process, .. } = &mut self.nodes[self.selected];
            let Process { threads, replica, .. } = process.as_mut().expect("the process runs");
            // The clients grant little credit at a time, so a backlog of megabytes takes long to drain.
            if self.now > until && watch_clients.received_count() > received_count {
                until = self.now + DRAIN_TIME_MAX;
                received_count = watch_clients.received_count();
            }
            let is_quiet = threads.iter_mut().all(|thread| {
                let counts = thread.dispatcher.stats().watches;
                counts.unsynced == 0 && counts.queued == 0 && !thread.has_input()
            });
            if is_quiet || self.now > until {
                // Events may still be waiting for a disk read, so a failure is final only at the time limit.
                let mut verified = watch_clients.clone();
                match verified.verify(
                    self.checker.model(),
                    &self.checker.requested_compactions,
                    serves_watchers(replica),
                ) {
                    Ok(()) if is_quiet => {
                        *watch_clients = verified;
                        return Ok(true);
                    }
                    result if self.now > until => {
                        let late = "watchers did not receive all their events in time";
                        return Err(RunError::Violation(result.err().unwrap_or(late.into())));
                    }
                    _ => {}
                }
            }
            self.step_and_reselect()?;
        }
        Ok(false)
    }

    /// Compares reads of all keys at five revisions with the model. Returns `false` if `dump` becomes
    /// outdated first.
    fn verify_reads(&mut self, dump: &Dump) -> Result<bool, RunError> {
        let oldest = dump.compacted.max(1);
        let mut revisions = vec![0, oldest, dump.revision];
        revisions.extend((0..2).map(|_| oldest + self.rng.below((dump.revision - oldest + 1) as u64) as i64));
        for revision in revisions {
            let range = Range { serializable: true, ..Range::new(Keys::all(), revision) };
            let reply = self.read(&range)?;
            if self.is_outdated(dump) {
                return Ok(false);
            }
            self.checker.check_range(&range, &reply).map_err(RunError::Violation)?;
        }
        Ok(true)
    }

    /// Closes all connections to the selected node, and checks that it then holds nothing for its clients.
    /// The watch clients reconnect afterwards.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::step`], or a violation that says what is still held.
    pub fn disconnect_clients(&mut self) -> Result<(), RunError> {
        let until = self.now + DRAIN_TIME_MAX;
        self.dismiss_clients(self.selected);
        (0..self.settings.frontends).for_each(|index| self.wake_frontend(index));
        self.run_once()?;
        while let Err(message) = memory_checker::check_released(&self.process().threads) {
            if self.now > until || !self.step_and_reselect()? {
                return Err(RunError::Violation(message));
            }
        }
        self.nodes[self.selected].watch_clients.resume_activity();
        Ok(())
    }

    /// Compares the hash of the last compaction and the hashes at three revisions with those of the model.
    fn check_hashes(&mut self, dump: &Dump) -> Result<(), RunError> {
        let oldest = dump.compacted.max(1);
        let between = oldest + self.rng.below((dump.revision - oldest + 1) as u64) as i64;
        let compaction_hash = self.replica().integrity().compaction_hash(dump.compacted);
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
        self.nodes[self.selected].watch_clients.is_draining = true;
        loop {
            let compacted = self.replica().store().published_state().compacted;
            if compacted.0 <= self.checker.model().revision()
                && self.replica().store().is_reclaimed(compacted)
            {
                return self.disconnect_clients();
            }
            if self.now > until || !self.step_and_reselect()? {
                let reclaimed = self.replica().store().reclaim_state();
                return Err(RunError::Violation(format!(
                    "reclaim up to revision {compacted} did not finish: {reclaimed:?}"
                )));
            }
        }
    }

    /// Sends a range request to the replica thread, and processes events until the response has arrived.
    fn read(&mut self, range: &Range) -> Result<Reply, RunError> {
        let (now, until) = (self.now(), self.now + DRAIN_TIME_MAX);
        let request = Request::Op(Op::Range(range.clone()));
        let (path, message) = wire::encode(&request);
        self.process().threads[0]
            .connection(now, ClientId::Inspector, || SimulatedConnection::new(Reading::Eager, READ_WINDOW))
            .call(path, 0, &message);
        self.run_once()?;
        loop {
            if let Some(ended) = self.process().inspection.response.take() {
                return self.reply_to(&request, ended, false);
            }
            if self.now > until || !self.step_and_reselect()? {
                return Err(RunError::Violation(format!("{range:?} got no response")));
            }
        }
    }

    /// Checks that a linearizable read would have to wait if the selected node has committed entries that it has
    /// not published. Serving it early has a visible effect only in a short period after a restart, which the
    /// clients rarely hit.
    ///
    /// # Errors
    ///
    /// Returns a violation if the read could start.
    pub fn check_read_index(&mut self) -> Result<(), RunError> {
        let (now, replica) = (self.now(), &mut self.process().replica);
        let (published, committed) = (replica.published().index, replica.raft().commit_index().0);
        if published < committed && replica.read_index(now, CallId::DETACHED) == ReadStart::Ready {
            let message =
                format!("stale reply: a read may start at index {published}, but {committed} is committed");
            return Err(RunError::Violation(message));
        }
        Ok(())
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
