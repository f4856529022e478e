//! Scans: reads that may visit too many keys to finish in one event-loop iteration.
//!
//! Ranges over several keys, read-only transactions, `HashKV`, the sizing of a snapshot and the listing of a
//! lease's keys are queued as [`Scan`]s. In each iteration, they get
//! slices in round-robin order, as far as the scheduler allows. After a cache miss, a task leaves the queue until the data has
//! been loaded. The result of a finished scan is sent by `response`.
//!
//! The memory that a scan holds between slices is charged to its connection, and so counts towards the limit
//! in `memory`.
//!
//! The queue holds only call keys; the scans themselves are in the call table.

use std::time::Instant;

use engine::apply::read_txn::ReadTxn;
use engine::mvcc::hash::HashTask;
use engine::mvcc::range::{Progress, RangeTask};
use engine::mvcc::scan::Budget;
use engine::replica::view::ReadStore;
use engine::replica::{CallId, Fatal};
use engine::response::Response;
use engine::sched::{BYTES_PER_UNIT, QUANTUM, Task};
use engine::snapshot::bbolt::leases::LeaseCopy;
use engine::types::Revision;

use super::dispatch::HandlerResult;
use super::handlers::lease::{LeaseKeyScan, LeaseListScan};
use super::pins::Pin;
use super::transport::Transport;
use super::turns::{SYSTEM_CALL_BYTES, TURN_UNITS};
use super::{CallKey, CallState, Dispatcher, PendingCall};
use crate::api::maintenance;
use crate::api::snapshot::Snapshot;

/// A scan in progress.
#[derive(Debug)]
pub struct Scan {
    kind: ScanKind,
    /// Pins the revision that the scan reads. A streamed response has its own pin.
    _pin: Option<Pin>,
}

/// The work that a [`Scan`] performs.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "the state of every variant is already boxed")]
pub enum ScanKind {
    /// A range over several keys.
    Range(Box<RangeTask>),
    /// A read-only transaction.
    Txn(Box<ReadTxn>),
    /// A `HashKV` computation over all keys.
    Hash(Box<HashTask>),
    /// Copying the leases for a snapshot.
    SnapshotLeases(Box<LeaseCopy>),
    /// Computing the size of a snapshot before it is sent.
    SnapshotSize(Box<Snapshot>),
    /// Listing the keys attached to a lease.
    LeaseKeys(Box<LeaseKeyScan>),
    /// Listing all leases.
    Leases(Box<LeaseListScan>),
}

impl Scan {
    /// Returns an estimate of the memory that the scan holds, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.kind.held_bytes()
    }
}

impl ScanKind {
    /// Returns an estimate of the memory that the scan has collected for its response, in bytes.
    fn held_bytes(&self) -> usize {
        match self {
            ScanKind::Range(range) => range.held_bytes(),
            ScanKind::Txn(txn) => txn.held_bytes(),
            ScanKind::Hash(task) => task.held_bytes(),
            ScanKind::SnapshotLeases(copy) => copy.held_bytes(),
            ScanKind::SnapshotSize(snapshot) => snapshot.held_bytes(),
            ScanKind::LeaseKeys(listing) => listing.held_bytes(),
            ScanKind::Leases(listing) => listing.held_bytes(),
        }
    }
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
        self.queue_scan(call_key, Scan { kind, _pin: pin })
    }

    /// Queues a scan that needs no old revision.
    pub(super) fn start_unpinned_scan(&mut self, call_key: CallKey, kind: ScanKind) -> HandlerResult {
        self.queue_scan(call_key, Scan { kind, _pin: None })
    }

    fn queue_scan(&mut self, call_key: CallKey, scan: Scan) -> HandlerResult {
        self.calls.insert(call_key, CallState::Scanning(Box::new(scan)));
        self.scans.push_back(call_key);
        HandlerResult::Pending
    }

    /// Runs slices of the queued scans, in round-robin order, until the grant is used up.
    /// Also responds to the calls for which reclaim has finished.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a scan needs is corrupt.
    pub(super) fn run_scans(&mut self, now: Instant, store: &mut impl ReadStore) -> Result<(), Fatal> {
        self.respond_to_reclaim_waiters(store)?;
        if let Some(revision) = store.status().urgent_compaction {
            self.set_urgent_compaction(now, revision);
        }
        while let Budget(left @ 1..) = store.scheduler().grant(Task::Scan)
            && let Some(call_key) = self.scans.pop_front()
        {
            let slice = left.min(QUANTUM);
            let mut budget = Budget(slice);
            self.with_call(call_key, |dispatcher, server| {
                dispatcher.run_slice(now, call_key, &mut budget, server, store)
            })?;
            store.scheduler().charge(Task::Scan, slice - budget.0);
            store.scheduler().charge_bytes(Task::Scan, TURN_UNITS as usize * BYTES_PER_UNIT);
        }
        Ok(())
    }

    /// Advances one scan, and then responds, requeues the task, or starts loading the data that it missed.
    fn run_slice(
        &mut self,
        now: Instant,
        call_key: CallKey,
        budget: &mut Budget,
        server: &mut Transport,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        let Some(CallState::Scanning(scan)) = self.calls.get_mut(call_key) else { return Ok(()) };
        let progress = match &mut scan.kind {
            ScanKind::SnapshotLeases(copy) => match copy.advance(store.replica().store(), budget) {
                Ok(Progress::Done(leases)) => {
                    self.release_call(call_key);
                    self.start_snapshot(call_key, leases, store.replica());
                    self.charge_call(call_key, server);
                    return Ok(());
                }
                Ok(Progress::More) => Ok(Progress::More),
                Err(miss) => Err(miss),
            },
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
            ScanKind::LeaseKeys(listing) => listing.advance(now, store.replica(), budget),
            ScanKind::Leases(listing) => listing.advance(store.replica(), budget),
            ScanKind::Hash(task) => {
                let header = Dispatcher::header_ids(store).at(task.current());
                task.advance(&store.view(), budget).map(|progress| {
                    progress.map(|hash| HandlerResult::Message(maintenance::hash_kv(header, hash)))
                })
            }
            ScanKind::SnapshotSize(snapshot) => {
                // Only sending counts as maintenance, because the client sees no progress before that.
                match snapshot.compute_size(&store.view(), budget) {
                    Ok(Progress::Done(())) => {
                        let Some(CallState::Scanning(scan)) = self.calls.take(call_key) else {
                            unreachable!("the call was just matched as a scan")
                        };
                        let ScanKind::SnapshotSize(snapshot) = scan.kind else {
                            unreachable!("the scan was just matched as a snapshot")
                        };
                        return self.respond(call_key, HandlerResult::Snapshot(snapshot), server, store);
                    }
                    Ok(Progress::More) => Ok(Progress::More),
                    Err(miss) => Err(miss),
                }
            }
        };
        let is_done = matches!(progress, Ok(Progress::Done(_)));
        server.charge_working_memory(call_key.call, if is_done { 0 } else { scan.kind.held_bytes() });
        match progress {
            Ok(Progress::Done(result)) => {
                if let HandlerResult::Response(response) = &result {
                    self.operation_counts.count(response);
                }
                self.release_call(call_key);
                self.respond(call_key, result, server, store)
            }
            Ok(Progress::More) => {
                self.scans.push_back(call_key);
                Ok(())
            }
            Err(miss) => {
                // The task that waits for a load pays for it. `run_scans` charges the budget.
                budget.pay((SYSTEM_CALL_BYTES / BYTES_PER_UNIT) as u32);
                let key = self.pending.insert(PendingCall::Scan(call_key));
                store.fetch(&miss, CallId(key.to_u64()))
            }
        }
    }
}
