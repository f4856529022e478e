//! Inspects a member: reads its whole store through the running replica and has the checkers verify it.
//!
//! An inspection verifies the calls since the previous one, the users and roles, and the watchers. It then
//! compares full range reads and `HashKV` results at several revisions with the model.

use std::time::Duration;

use engine::mvcc::Cold;
use engine::mvcc::hash::{HashTask, KvHash};
use engine::mvcc::index::{self, IndexView, Root};
use engine::mvcc::range::{Progress, RangeTask};
use engine::mvcc::scan::Budget;
use engine::pager;
use engine::replica::ReadStart;
use engine::request::KeyRange;
use engine::response::Response;

use super::{Member, Node, Stop, World};
use crate::call::{Keys, Range, Reply};
use crate::dump::{Dump, Pause, Reader};
use crate::hash;
use crate::serve::{self, PROBE};

/// The simulated time within which reclaim must have freed all obsolete data.
const RECLAIM_TIME_MAX: Duration = Duration::from_secs(30);

/// The simulated time within which watchers must receive all events when there are no faults.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(30);

impl World {
    /// Loads the data for a cache miss and waits until it is in memory.
    fn fetch(&mut self, cold: &Cold) -> Result<(), Stop> {
        let Member { replica, serving, .. } = self.member();
        serving.probe_may_go = false;
        replica.fetch(cold, PROBE)?;
        self.wait_for_probe()
    }

    fn wait_for_probe(&mut self) -> Result<(), Stop> {
        self.pump()?;
        while !self.member().serving.probe_may_go && !self.member().serving.probe_refused {
            if !self.step_aside()? {
                return Err(Stop::Violation(
                    "the event queue is empty, but a load or read index is still pending".into(),
                ));
            }
        }
        Ok(())
    }

    /// Waits for a read index, so that the selected node's state is current. Returns `false` if the request
    /// failed and must be retried.
    fn confirm(&mut self) -> Result<bool, Stop> {
        // A read that starts while there is no leader would only fail with a leader change.
        while self.replica().raft().leader().is_none() {
            self.step_aside()?;
        }
        let now = self.now();
        let Member { replica, serving, .. } = self.member();
        (serving.probe_may_go, serving.probe_refused) = (false, false);
        if replica.read_index(now, PROBE) == ReadStart::Waiting {
            self.wait_for_probe()?;
        }
        Ok(!self.member().serving.probe_refused)
    }

    /// Processes the next event on any node, and then selects the current node again.
    fn step_aside(&mut self) -> Result<bool, Stop> {
        let at = self.at;
        let stepped = self.step();
        self.stand_at(at);
        if !self.is_running() {
            return Err(Stop::Violation(format!("the process on node {at} exited during its inspection")));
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
    pub fn inspect(&mut self) -> Result<(), Stop> {
        self.run_until_quiet()?;
        self.inspect_node()
    }

    /// Inspects the selected node. In a cluster, each member must store everything that the members inspected
    /// before it did, plus any later revisions.
    pub(super) fn inspect_node(&mut self) -> Result<(), Stop> {
        while !self.confirm()? {
            // A removal that was requested during the fault phase has only now taken effect.
            if self.replica().is_removed() {
                return Ok(());
            }
        }
        // The frontend thread may still be delayed by the fault phase. Wait for it before the dump, because a
        // lease could expire during the wait and make the dump outdated.
        self.drain_watchers()?;
        let model = self.judge.model().clone();
        let mut reader = Reader::new(&model);
        loop {
            match reader.advance(self.replica()) {
                Ok(()) => break,
                Err(Pause::Cold(cold)) => self.fetch(&cold)?,
                Err(Pause::Wrong(what)) => return Err(Stop::Violation(what)),
            }
        }
        self.drain_watchers()?;
        self.judge.tally.reclaimed += reader.missing();
        let mut dump = reader.into_dump();
        self.leave_out_raised(&mut dump.alarms);
        self.judge.settle(&dump).map_err(Stop::Violation)?;
        let auth = self.replica().auth().clone();
        self.judge.rights.settle(&auth).map_err(Stop::Violation)?;
        let watching = &mut self.nodes[self.at].watching;
        watching.settle(self.judge.model(), dump.compacted, true).map_err(Stop::Violation)?;
        self.trace.note(format_args!("revision {} compacted {}\n", dump.revision, dump.compacted));
        let oldest = dump.compacted.max(1);
        let mut revisions = vec![0, oldest, dump.revision];
        revisions.extend((0..2).map(|_| oldest + self.pcg.below((dump.revision - oldest + 1) as u64) as i64));
        for revision in revisions {
            let range = Range::of(Keys::all(), revision);
            let reply = self.read(&range)?;
            self.judge.check_range(&range, &reply).map_err(Stop::Violation)?;
        }
        self.check_hashes(&dump)
    }

    /// Compares the hash of the last compaction and the hashes at three revisions with those of the model.
    fn check_hashes(&mut self, dump: &Dump) -> Result<(), Stop> {
        let oldest = dump.compacted.max(1);
        let between = oldest + self.pcg.below((dump.revision - oldest + 1) as u64) as i64;
        let left = self.replica().compaction_hash(dump.compacted);
        let mut found: Vec<_> = left.into_iter().map(|hash| (hash, true)).collect();
        for revision in [oldest, between, dump.revision] {
            found.push((self.hash(revision)?, false));
        }
        for (told, of_compaction) in found {
            let KvHash { hash, compacted, revision } = told;
            let right = hash::hash(self.judge.model(), compacted.0, revision.0, of_compaction);
            if hash != right {
                return Err(Stop::Violation(format!(
                    "the replica computed {told:?} (compaction hash: {of_compaction}), but \
                     the model expects {right}"
                )));
            }
        }
        Ok(())
    }

    /// Processes events until every watcher has received all its events.
    fn drain_watchers(&mut self) -> Result<(), Stop> {
        let until = self.now + DRAIN_TIME_MAX;
        loop {
            let now = self.now();
            let drained = match self.drain_elsewhere()? {
                Some(drained) => drained,
                None => {
                    let Node { watching, member, .. } = &mut self.nodes[self.at];
                    let Member { watches, replica, .. } = member.as_mut().expect("the process runs");
                    let watches = watches
                        .as_mut()
                        .expect("without a frontend thread, the replica thread serves watchers");
                    watching.drain(now, watches, replica)?.map_err(Stop::Violation)?
                }
            };
            if drained {
                return Ok(());
            }
            self.pump()?;
            if self.now > until || !self.step_aside()? {
                return Err(Stop::Violation("watchers did not receive all their events in time".into()));
            }
        }
    }

    /// Computes the `HashKV` result at `revision`, waiting for data to be loaded where necessary.
    fn hash(&mut self, revision: i64) -> Result<KvHash, Stop> {
        let task = HashTask::new(&self.replica().view(), revision);
        let mut task = task.map_err(|error| {
            Stop::Violation(format!("cannot compute the hash at revision {revision}: {error:?}"))
        })?;
        loop {
            match task.advance(&self.replica().view(), &mut Budget(u32::MAX)) {
                Ok(Progress::Done(hash)) => return Ok(hash),
                Ok(Progress::More) => {}
                Err(cold) => self.fetch(&cold)?,
            }
        }
    }

    /// Waits until all data that compaction made obsolete has been freed, including its files. Watch clients
    /// keep reading meanwhile, because undelivered events cannot be reclaimed.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::step`], or a violation if this takes more than 30 simulated seconds.
    pub fn wait_for_reclaim(&mut self) -> Result<(), Stop> {
        self.run_until_quiet()?;
        let until = self.now + RECLAIM_TIME_MAX;
        loop {
            let compacted = self.replica().store().published().1.compacted;
            if compacted.0 <= self.judge.model().revision() && self.replica().is_reclaimed(compacted) {
                return Ok(());
            }
            self.drain_watchers()?;
            if self.now > until || !self.step_aside()? {
                let reclaimed = self.replica().store().reclaimed();
                return Err(Stop::Violation(format!(
                    "reclaim up to revision {compacted} did not finish: {reclaimed:?}"
                )));
            }
        }
    }

    /// Executes a range read, waiting for data to be loaded where necessary.
    fn read(&mut self, range: &Range) -> Result<Reply, Stop> {
        let mut task: Option<RangeTask> = None;
        let mut answer = None;
        loop {
            let replica = self.replica();
            let mut step = || -> Result<Option<Reply>, Cold> {
                if task.is_none() {
                    match RangeTask::new(&replica.view(), &range.as_engine())? {
                        Ok(begun) => task = Some(begun),
                        Err(error) => return Ok(Some(Reply::Refused(error))),
                    }
                }
                let task = task.as_mut().expect("the task was just created");
                if answer.is_none() {
                    match task.advance(&replica.view(), &mut Budget(u32::MAX))? {
                        Progress::Done(done) => answer = Some(Response::Range(done)),
                        Progress::More => return Ok(None),
                    }
                }
                serve::copy(answer.as_ref().expect("the read has completed"), replica).map(Some)
            };
            match step() {
                Ok(Some(reply)) => return Ok(reply),
                Ok(None) => {}
                Err(cold) => self.fetch(&cold)?,
            }
        }
    }

    /// Pins the current version of the index, processes `events` events, and checks that the pinned version
    /// has not changed.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::step`], or a violation if the version changed.
    pub fn hold_version(&mut self, events: u64) -> Result<(), Stop> {
        let reader = self.replica().store().pages().reader();
        let guard = reader.pin();
        let before = pinned_keys(&guard);
        for _ in 0..events {
            self.step_aside()?;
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
            _ => Err(Stop::Violation(format!(
                "a pinned version of the index contained {before:?} and now contains {after:?}"
            ))),
        }
    }
}

/// Returns all keys in a pinned version of the index, each with the sequence number of its newest record.
fn pinned_keys(guard: &pager::Guard<'_>) -> Result<Vec<(Vec<u8>, u64)>, index::Error> {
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
