//! Scans: reads that may visit too many keys to finish in one event-loop iteration.
//!
//! Ranges over several keys, read-only transactions, `HashKV`, the sizing of a snapshot and the listing of a
//! lease's keys are queued as [`ScanTask`]s. In each iteration, [`Dispatcher::run_scans`] gives them one
//! bounded slice each, in round-robin order. After a cache miss, a task leaves the queue until the data has
//! been loaded. The result of a finished scan is sent by `response`.

use std::time::Instant;

use engine::apply::read_txn::ReadTxn;
use engine::mvcc::hash::HashTask;
use engine::mvcc::range::{Progress, RangeTask};
use engine::mvcc::scan::Budget;
use engine::replica::view::ReadStore;
use engine::replica::{CallId, Fatal};
use engine::response::Response;
use engine::types::Revision;

use super::dispatch::HandlerResult;
use super::handlers::lease::LeaseKeyScan;
use super::pins::Pin;
use super::{CallKey, Dispatcher, PendingCall};
use crate::api::maintenance;
use crate::api::snapshot::Snapshot;
use crate::grpc;

/// Maximum number of keys that one scan visits before the next scan runs.
const SLICE_KEYS: u32 = 1024;

/// Fixed cost of a slice, in keys. It is charged in addition to the keys visited.
const SLICE_OVERHEAD_KEYS: u32 = 16;

/// A scan in progress.
#[derive(Debug)]
pub struct ScanTask {
    pub call_key: CallKey,
    pub kind: ScanKind,
    /// Pins the revision that the scan reads. A streamed response has its own pin.
    pub _pin: Option<Pin>,
}

impl ScanTask {
    /// Creates a task without a pin, for work that needs no old revision or that is pinned elsewhere.
    pub fn unpinned(call_key: CallKey, kind: ScanKind) -> ScanTask {
        ScanTask { call_key, kind, _pin: None }
    }
}

/// The work that a [`ScanTask`] performs.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "the state of every variant is already boxed")]
pub enum ScanKind {
    /// A range over several keys.
    Range(Box<RangeTask>),
    /// A read-only transaction.
    Txn(Box<ReadTxn>),
    /// A `HashKV` computation over all keys.
    Hash(Box<HashTask>),
    /// Computing the size of a snapshot before it is sent.
    SnapshotSize(Box<Snapshot>),
    /// Listing the keys attached to a lease.
    LeaseKeys(Box<LeaseKeyScan>),
    /// Not a read: resumes a streamed response or a watch stream that used up its budget in an earlier
    /// iteration.
    Resume,
}

impl Dispatcher {
    /// Queues a scan and pins the revision that it reads. The first slice runs in the next call of
    /// [`Dispatcher::run_scans`].
    pub(super) fn start_scan(
        &mut self,
        call_key: CallKey,
        revision: Revision,
        kind: ScanKind,
    ) -> HandlerResult {
        let pin = Some(self.pins.pin(revision));
        self.scans.push_back(ScanTask { call_key, kind, _pin: pin });
        HandlerResult::Pending
    }

    /// Returns whether any scan or streamed response is in progress. Watch streams do not count, because
    /// delivering events is as urgent as serving writes.
    pub fn has_bulk_reads(&self) -> bool {
        !self.responses.is_empty() || self.scans.iter().any(|task| !matches!(task.kind, ScanKind::Resume))
    }

    /// Returns when [`Dispatcher::run_scans`] must be called again for snapshots that are waiting for the
    /// rate limit, or `None` if no such timer is needed.
    pub fn next_slice_at(&self) -> Option<Instant> {
        self.snapshot_throttle.next_slice_at().filter(|_| !self.throttled_scans.is_empty())
    }

    /// Runs at most one slice of each queued scan, in round-robin order, until `budget` (in keys) is used up.
    /// Also responds to the calls for which reclaim has finished.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a scan needs is corrupt.
    pub fn run_scans(
        &mut self,
        now: Instant,
        budget: Budget,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        if self.snapshot_throttle.begin_iteration(now, store.view().revision) {
            self.scans.extend(self.throttled_scans.drain(..));
        }
        self.respond_to_reclaim_waiters(store)?;
        let Budget(mut left) = budget;
        for _ in 0..self.scans.len() {
            if left == 0 {
                break;
            }
            let task = self.scans.pop_front().expect("the loop runs at most once per queued scan");
            let call_key = task.call_key;
            // If the call has ended, the closure does not run and the task is dropped.
            let mut slot = Some(task);
            let slice = left.min(SLICE_KEYS);
            let mut budget = Budget(slice);
            self.with_call(call_key, |dispatcher, server| {
                dispatcher.run_slice(
                    now,
                    slot.take().expect("the closure runs at most once"),
                    &mut budget,
                    server,
                    store,
                )
            })?;
            left = left.saturating_sub(slice - budget.0 + SLICE_OVERHEAD_KEYS);
        }
        Ok(())
    }

    /// Advances one scan, and then responds, requeues the task, or starts loading the data that it missed.
    fn run_slice(
        &mut self,
        now: Instant,
        mut task: ScanTask,
        budget: &mut Budget,
        server: &mut grpc::Server,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        let progress = match &mut task.kind {
            ScanKind::Range(range) => range
                .advance(&store.view(), budget)
                .map(|progress| progress.map(Response::Range).map(HandlerResult::Response)),
            ScanKind::Txn(txn) => txn.advance(&store.view(), budget).map(|progress| {
                progress.map(|response| {
                    response.map_or_else(HandlerResult::from, |response| {
                        HandlerResult::Response(Response::Txn(response))
                    })
                })
            }),
            ScanKind::LeaseKeys(listing) => listing.advance(store, *budget).map(|complete| match complete {
                true => Progress::Done(HandlerResult::Message(listing.encode_response(now, store.replica()))),
                false => Progress::More,
            }),
            ScanKind::Hash(task) => {
                let header = Dispatcher::header_ids(store).at(task.current());
                task.advance(&store.view(), budget).map(|progress| {
                    progress.map(|hash| HandlerResult::Message(maintenance::hash_kv(header, hash)))
                })
            }
            ScanKind::SnapshotSize(snapshot) => {
                match snapshot.compute_size(&store.view(), &mut self.snapshot_throttle.budget) {
                    Ok(Progress::Done(())) => {
                        let ScanKind::SnapshotSize(snapshot) = task.kind else {
                            unreachable!("the task was just matched as a snapshot")
                        };
                        return self.respond(task.call_key, HandlerResult::Snapshot(snapshot), server, store);
                    }
                    Ok(Progress::More) => {
                        self.wait_for_slice(task);
                        return Ok(());
                    }
                    Err(miss) => Err(miss),
                }
            }
            ScanKind::Resume => {
                server.want_writable(task.call_key.call);
                return Ok(());
            }
        };
        match progress {
            Ok(Progress::Done(result)) => {
                if let HandlerResult::Response(response) = &result {
                    self.operation_counts.count(response);
                }
                self.respond(task.call_key, result, server, store)
            }
            Ok(Progress::More) => {
                self.scans.push_back(task);
                Ok(())
            }
            Err(miss) => {
                let key = self.pending.insert(PendingCall::Scan(task));
                store.fetch(&miss, CallId(key.to_u64()))
            }
        }
    }

    /// Requeues a snapshot task that has used up its budget. The task waits if the rate limit is active.
    pub(super) fn wait_for_slice(&mut self, task: ScanTask) {
        match self.snapshot_throttle.next_slice_at() {
            Some(_) => self.throttled_scans.push_front(task),
            None => self.scans.push_back(task),
        }
    }
}
