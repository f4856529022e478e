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
use engine::replica::view::Backend;
use engine::replica::{CallId, Fatal};
use engine::response::Response;
use engine::types::Revision;

use super::dispatch::Served;
use super::handlers::lease::Listing;
use super::pins::Pin;
use super::{Front, Place, Waiting};
use crate::api::maintenance;
use crate::api::snapshot::Snapshot;
use crate::grpc;

/// Maximum number of keys that one scan visits before the next scan runs.
const SLICE: u32 = 1024;

/// Fixed cost of a slice, in keys. It is charged in addition to the keys visited.
const SLICE_COST: u32 = 16;

/// A scan in progress.
#[derive(Debug)]
pub struct Task {
    pub place: Place,
    pub work: Work,
    /// Pins the revision that the scan reads. A streamed response has its own pin.
    pub _pin: Option<Pin>,
}

impl Task {
    /// Creates a task without a pin, for work that needs no old revision or that is pinned elsewhere.
    pub fn of_now(place: Place, work: Work) -> Task {
        Task { place, work, _pin: None }
    }
}

/// The work that a [`ScanTask`] performs.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "the state of every variant is already boxed")]
pub enum Work {
    /// A range over several keys.
    Range(Box<RangeTask>),
    /// A read-only transaction.
    Txn(Box<ReadTxn>),
    /// A `HashKV` computation over all keys.
    Hash(Box<HashTask>),
    /// Computing the size of a snapshot before it is sent.
    Count(Box<Snapshot>),
    /// Listing the keys attached to a lease.
    Lease(Box<Listing>),
    /// Not a read: resumes a streamed response or a watch stream that used up its budget in an earlier
    /// iteration.
    Resume,
}

impl Front {
    /// Queues a scan and pins the revision that it reads. The first slice runs in the next call of
    /// [`Dispatcher::run_scans`].
    pub(super) fn begin(&mut self, place: Place, revision: Revision, work: Work) -> Served {
        let pin = Some(self.pins.pin(revision));
        self.tasks.push_back(Task { place, work, _pin: pin });
        Served::Later
    }

    /// Returns whether any scan or streamed response is in progress. Watch streams do not count, because
    /// delivering events is as urgent as serving writes.
    pub fn has_long_reads(&self) -> bool {
        !self.answers.is_empty() || self.tasks.iter().any(|task| !matches!(task.work, Work::Resume))
    }

    /// Returns when [`Dispatcher::run_scans`] must be called again for snapshots that are waiting for the
    /// rate limit, or `None` if no such timer is needed.
    pub fn next_slice_at(&self) -> Option<Instant> {
        self.throttle.next_slice_at().filter(|_| !self.throttled.is_empty())
    }

    /// Runs at most one slice of each queued scan, in round-robin order, until `budget` (in keys) is used up.
    /// Also responds to the calls for which reclaim has finished.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a scan needs is corrupt.
    pub fn run_slices(
        &mut self,
        now: Instant,
        budget: Budget,
        backend: &mut impl Backend,
    ) -> Result<(), Fatal> {
        if self.throttle.begin_turn(now, backend.view().revision) {
            self.tasks.extend(self.throttled.drain(..));
        }
        self.answer_finished(backend)?;
        let Budget(mut left) = budget;
        for _ in 0..self.tasks.len() {
            if left == 0 {
                break;
            }
            let task = self.tasks.pop_front().expect("the loop runs at most once per queued scan");
            let place = task.place;
            // If the call has ended, the closure does not run and the task is dropped.
            let mut slot = Some(task);
            let slice = left.min(SLICE);
            let mut budget = Budget(slice);
            self.with(place, |front, server| {
                front.run_slice(
                    now,
                    slot.take().expect("the closure runs at most once"),
                    &mut budget,
                    server,
                    backend,
                )
            })?;
            left = left.saturating_sub(slice - budget.0 + SLICE_COST);
        }
        Ok(())
    }

    /// Advances one scan, and then responds, requeues the task, or starts loading the data that it missed.
    fn run_slice(
        &mut self,
        now: Instant,
        mut task: Task,
        budget: &mut Budget,
        server: &mut grpc::Server,
        backend: &mut impl Backend,
    ) -> Result<(), Fatal> {
        let progress = match &mut task.work {
            Work::Range(range) => range
                .advance(&backend.view(), budget)
                .map(|progress| progress.map(Response::Range).map(Served::Answer)),
            Work::Txn(txn) => txn.advance(&backend.view(), budget).map(|progress| {
                progress.map(|answer| {
                    answer.map_or_else(Served::from, |answer| Served::Answer(Response::Txn(answer)))
                })
            }),
            Work::Lease(listing) => listing.advance(backend, *budget).map(|complete| match complete {
                true => Progress::Done(Served::Message(listing.answer(now, backend.replica()))),
                false => Progress::More,
            }),
            Work::Hash(task) => {
                let header = Front::origin(backend).at(task.current());
                task.advance(&backend.view(), budget)
                    .map(|progress| progress.map(|hash| Served::Message(maintenance::hash_kv(header, hash))))
            }
            Work::Count(snapshot) => match snapshot.count(&backend.view(), &mut self.throttle.budget) {
                Ok(Progress::Done(())) => {
                    let Work::Count(snapshot) = task.work else {
                        unreachable!("the task was just matched as a snapshot")
                    };
                    return self.settle(task.place, Served::Snapshot(snapshot), server, backend);
                }
                Ok(Progress::More) => {
                    self.wait_for_slice(task);
                    return Ok(());
                }
                Err(cold) => Err(cold),
            },
            Work::Resume => {
                server.want_writable(task.place.call);
                return Ok(());
            }
        };
        match progress {
            Ok(Progress::Done(served)) => {
                if let Served::Answer(answer) = &served {
                    self.operations.count(answer);
                }
                self.settle(task.place, served, server, backend)
            }
            Ok(Progress::More) => {
                self.tasks.push_back(task);
                Ok(())
            }
            Err(cold) => {
                let key = self.waiting.insert(Waiting::Slice(task));
                backend.fetch(&cold, CallId(key.to_u64()))
            }
        }
    }

    /// Requeues a snapshot task that has used up its budget. The task waits if the rate limit is active.
    pub(super) fn wait_for_slice(&mut self, task: Task) {
        match self.throttle.next_slice_at() {
            Some(_) => self.throttled.push_front(task),
            None => self.tasks.push_back(task),
        }
    }
}
