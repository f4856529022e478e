//! One prefix fills the store, and keeps retrying, while quiet writers use other prefixes.
//!
//! The filler creates keys in the runs with an even seed, and rewrites a few keys in the others. It writes through all
//! members. A run has `ROUNDS` rounds, each of which ends with a compaction. In every five rounds, one member is
//! restarted, and one is cut off for so long that it may need a Raft snapshot. That is often the leader.
//!
//! - No write waits or is refused below the quota.
//! - Only the filler is refused, and no alarm is raised.
//! - No store passes the end of the quota's reserve by more than what was in flight, once reclaim has done its work.
//! - The members' data stays equal, and the filler can write again after its keys are deleted and compacted.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use engine::error::ApiError;
use engine::replica::{CallId, Event, QuotaCheck, Replica, reserve_end_bytes};
use engine::request::{Compact, DeleteRange, KeyRange, Put, Write};

use super::CONVERGENCE_TIME_MAX;
use super::site::Site;
use crate::outcome::Outcome;
use crate::trace::Trace;
use crate::world::RunError;

const ROUNDS: u64 = 50;

const QUOTA_BYTES: u64 = 1 << 20;

const LARGE_VALUE: &[u8] = &[b'l'; 3000];
const SMALL_VALUE: &[u8] = &[b's'; 100];

/// An upper bound of the bytes that one write adds, and of what the quota estimates for it.
const WRITE_BYTES_MAX: u64 = 4 << 10;

/// The number of calls that the filler has open at once.
const FILLER_CALLS: usize = 3;

/// The bytes by which a size may change between the admission of a write and its outcome.
const IN_FLIGHT_BYTES: u64 = (FILLER_CALLS as u64 + 1) * WRITE_BYTES_MAX;

/// The number of keys that the filler creates in one round, so that faults also occur while the store fills.
const CREATIONS_PER_ROUND: u64 = 15;

const QUIET_WRITES_PER_ROUND: u64 = 6;

/// A client gives up a call after this time, as it may have been lost with a process or a leader.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

const FILLER_PREFIX: &str = "/registry/example.io/reports/";
const FILLER_PREFIX_END: &str = "/registry/example.io/reports0";

/// The events that a successful run has covered.
#[derive(Clone, Copy, Debug, Default)]
pub struct Report {
    /// The number of the filler's writes that were refused.
    pub refusals: u64,
    /// The number of Raft snapshots that were installed.
    pub snapshots: u64,
    /// The number of compactions that were refused because an earlier call had already taken effect.
    pub repeated_compactions: u64,
    /// The last Raft term.
    pub terms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Request {
    /// Creates a key that stays.
    Resident,
    /// Writes a small value to one of a few keys.
    Quiet,
    Filler,
    /// Compacts at the member's current revision.
    Compaction,
    /// Deletes the keys of the filler.
    Deletion,
}

#[derive(Clone, Copy, Debug)]
struct Call {
    request: Request,
    host: usize,
    sent_at: Instant,
}

struct Run<'a> {
    site: &'a mut Site,
    is_rewriting: bool,
    /// The member that is cut off. Clients do not use it.
    isolated: Option<usize>,
    /// The open calls by their IDs.
    calls: BTreeMap<u64, Call>,
    call_count: u64,
    /// The number of calls that have succeeded, for each request.
    successes: BTreeMap<Request, u64>,
    refusals: u64,
    repeated_compactions: u64,
}

/// Runs the scenario for `seed`, and records it in `trace`.
///
/// # Errors
///
/// Returns the failure message if a check fails or the code panics.
pub fn run(seed: u64, trace: &mut Trace) -> Result<Report, String> {
    let mut site = Site::new(seed);
    site.config.quota_bytes = Some(QUOTA_BYTES);
    site.config.raft.kept_entries_max = 0;
    site.config.catch_up_wal_bytes = 0;
    site.config.reclaim_bytes_per_second = 64 << 20;
    site.client_events = Some(Vec::new());
    site.inherits = true;
    site.trace = std::mem::take(trace);
    let mut report = Report::default();
    let outcome = Outcome::run_strict(|| {
        report = Run::new(&mut site, seed % 2 == 1).run().map_err(RunError::Violation)?;
        Ok(())
    });
    *trace = site.trace;
    outcome.into_result().map(|_| report)
}

impl<'a> Run<'a> {
    fn new(site: &'a mut Site, is_rewriting: bool) -> Run<'a> {
        Run {
            site,
            is_rewriting,
            isolated: None,
            calls: BTreeMap::new(),
            call_count: 0,
            successes: BTreeMap::new(),
            refusals: 0,
            repeated_compactions: 0,
        }
    }

    fn run(&mut self) -> Result<Report, String> {
        self.site.require_convergence(None)?;
        let percent_min = if self.is_rewriting { 88 } else { 60 };
        let resident_bytes = QUOTA_BYTES * (percent_min + self.site.rng.below(97 - percent_min)) / 100;
        self.run_until("the residents", |run| {
            run.keep_open(Request::Resident, 1)?;
            Ok(run.replicas().any(|replica| replica.store().db_size() >= resident_bytes))
        })?;
        for round in 0..ROUNDS {
            self.site.trace.record(format_args!("--- round {round}\n"));
            match round % 5 {
                0 => self.restart(),
                2 => self.isolate(),
                4 => self.reunite()?,
                _ => {}
            }
            self.write()?;
            self.complete(Request::Compaction)?;
        }

        self.site.require_convergence(None)?;
        self.calls.clear();
        let refusals = self.refusals;
        for request in [Request::Deletion, Request::Compaction, Request::Filler] {
            self.complete(request)?;
            // The compaction must include the deletion, whichever member receives it.
            self.site.require_convergence(None)?;
        }
        if self.refusals > refusals {
            return Err("the filler is refused after its keys have been deleted and compacted".to_owned());
        }
        let terms = self.replicas().map(|replica| replica.raft().term().0).max().unwrap_or(0);
        let (snapshots, repeated_compactions) = (self.site.snapshot_count, self.repeated_compactions);
        Ok(Report { refusals, snapshots, repeated_compactions, terms })
    }

    fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.site.hosts.iter().filter_map(|host| host.replica())
    }

    fn success_count(&self, request: Request) -> u64 {
        self.successes.get(&request).copied().unwrap_or(0)
    }

    /// Ends a process with a kill, a power cut or a graceful shutdown. [`Run::step`] starts the next one.
    fn restart(&mut self) {
        let host = self.site.pick_member();
        match self.site.rng.below(3) {
            0 => self.site.stop(host),
            1 => {
                let operations = self.site.rng.below(12);
                self.site.hosts[host].schedule_power_cut(operations);
            }
            _ => self.site.hosts[host].replica_mut().into_iter().for_each(Replica::stop),
        }
    }

    fn isolate(&mut self) {
        let hosts = &self.site.hosts;
        let leader = hosts.iter().position(|host| host.replica().is_some_and(|one| one.raft().is_leader()));
        let host = leader.filter(|_| self.site.rng.one_in(2)).unwrap_or_else(|| self.site.pick_member());
        (0..self.site.hosts.len()).for_each(|peer| self.site.cut(host, peer));
        self.isolated = Some(host);
    }

    /// Ends the isolation when the leader has had the time to give up the entries that the isolated member lacks.
    fn reunite(&mut self) -> Result<(), String> {
        let until = self.site.now + Duration::from_secs(3);
        self.run_until("the pause", |run| Ok(run.site.now >= until))?;
        self.isolated = None;
        self.site.require_convergence(None).map(drop)
    }

    /// Runs the clients until the quiet writers have made their writes, and the filler is refused or has made its own.
    fn write(&mut self) -> Result<(), String> {
        let quiet_goal = self.success_count(Request::Quiet) + QUIET_WRITES_PER_ROUND;
        let filler_goal = self.success_count(Request::Filler) + CREATIONS_PER_ROUND;
        let refusal_goal = self.refusals + 2 * self.site.hosts.len() as u64;
        self.run_until("the writes of a round", |run| {
            let is_quiet_done = run.success_count(Request::Quiet) >= quiet_goal;
            let is_filler_done = run.refusals >= refusal_goal
                || !run.is_rewriting && run.success_count(Request::Filler) >= filler_goal;
            // Half of the quiet writes come when the store is at its fullest.
            let is_quiet_due =
                is_filler_done || run.success_count(Request::Quiet) + QUIET_WRITES_PER_ROUND / 2 < quiet_goal;
            run.keep_open(Request::Quiet, usize::from(is_quiet_due && !is_quiet_done))?;
            run.keep_open(Request::Filler, if is_filler_done { 0 } else { FILLER_CALLS })?;
            Ok(is_quiet_done && is_filler_done)
        })
    }

    /// Repeats `request` until it has succeeded.
    fn complete(&mut self, request: Request) -> Result<(), String> {
        let before = self.success_count(request);
        self.run_until(&format!("{request:?}"), |run| {
            let is_done = run.success_count(request) > before;
            run.keep_open(request, usize::from(!is_done))?;
            Ok(is_done)
        })
    }

    /// Takes steps until `drive`, which may send calls, returns that `goal` is reached.
    fn run_until(
        &mut self,
        goal: &str,
        mut drive: impl FnMut(&mut Self) -> Result<bool, String>,
    ) -> Result<(), String> {
        let until = self.site.now + CONVERGENCE_TIME_MAX;
        while !drive(self)? {
            if self.site.now >= until {
                return Err(format!("{goal} did not end: {}", self.site.describe()));
            }
            self.step()?;
        }
        Ok(())
    }

    /// Sends `request` to a random member, unless `count` such calls are open or that member does not serve.
    fn keep_open(&mut self, request: Request, count: usize) -> Result<(), String> {
        let host = self.site.pick_member();
        let open_count = self.calls.values().filter(|call| call.request == request).count();
        if open_count >= count
            || self.isolated == Some(host)
            || self.site.hosts[host].served_founding().is_none()
        {
            return Ok(());
        }
        self.call_count += 1;
        self.calls.insert(self.call_count, Call { request, host, sent_at: self.site.now });
        self.submit(self.call_count)
    }

    /// Does with the call `id` what the service layer does with a write that has arrived or has been resumed.
    fn submit(&mut self, id: u64) -> Result<(), String> {
        let (now, Some(&Call { request, host, .. })) = (self.site.now, self.calls.get(&id)) else {
            return Ok(());
        };
        let Some(replica) = self.site.hosts[host].replica_mut() else { return Ok(()) };
        let key = match request {
            Request::Resident => format!("/registry/pods/{id}"),
            Request::Quiet if id.is_multiple_of(8) => "compact_rev_key".to_owned(),
            Request::Quiet => format!("/registry/leases/{}", id % 8),
            _ => format!("{FILLER_PREFIX}{}", if self.is_rewriting { id % 4 } else { id }),
        };
        let put = |value: &'static [u8]| Write::Put(Put { key: key.as_bytes(), value, ..Put::default() });
        let write = match request {
            Request::Resident | Request::Filler => put(LARGE_VALUE),
            Request::Quiet => put(SMALL_VALUE),
            Request::Compaction => {
                Write::Compact(Compact { revision: replica.view().revision.0, physical: false })
            }
            Request::Deletion => Write::DeleteRange(DeleteRange {
                keys: KeyRange::new(FILLER_PREFIX.as_bytes(), FILLER_PREFIX_END.as_bytes()),
                prev_kv: false,
            }),
        };
        let size = replica.store().db_size();
        let checked = replica.space_mut().check_quota(now, &write);
        let admitted = match checked {
            Err(miss) => return replica.fetch(&miss, CallId(id)).map_err(|error| error.to_string()),
            Ok(Ok(QuotaCheck::MustWait(_))) if size + WRITE_BYTES_MAX < QUOTA_BYTES => {
                return Err(format!("{request:?} waits on host {host}, which has only {size} bytes"));
            }
            Ok(Ok(QuotaCheck::MustWait(demand))) => {
                replica.space_mut().wait_for_room(now, CallId(id), demand);
                Ok(())
            }
            Ok(Ok(QuotaCheck::Fits)) => replica.writes_mut().propose(now, CallId(id), &write, 1),
            Ok(Err(error)) => Err(error),
        };
        admitted.or_else(|error| self.finish(id, Err(error)))
    }

    /// Ends the call `id`, unless its client has given up.
    fn finish(&mut self, id: u64, result: Result<(), ApiError>) -> Result<(), String> {
        let Some(Call { request, host, .. }) = self.calls.remove(&id) else { return Ok(()) };
        let replica = self.site.hosts[host].replica();
        let size = replica.map(|replica| replica.store().db_size());
        let is_fully_compacted =
            replica.map(Replica::view).is_some_and(|view| view.compacted == view.revision);
        self.site.log(host, format_args!("answers {request:?} with {result:?} at {size:?} bytes"));
        let is_full = size.is_none_or(|size| size + IN_FLIGHT_BYTES >= QUOTA_BYTES);
        match result {
            Ok(()) => *self.successes.entry(request).or_default() += 1,
            // An earlier call has taken effect, but a fault has lost its response.
            Err(ApiError::Compacted) if request == Request::Compaction && is_fully_compacted => {
                self.repeated_compactions += 1;
                *self.successes.entry(request).or_default() += 1;
            }
            Err(ApiError::NoSpace) if request == Request::Filler && is_full => self.refusals += 1,
            Err(ApiError::NoSpace) => {
                return Err(format!("host {host} refuses {request:?} at {size:?} bytes"));
            }
            // The faults cause the other errors, and the client tries again.
            Err(_) => {}
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), String> {
        if self.site.rng.one_in(10) {
            (0..self.site.hosts.len()).try_for_each(|host| self.site.start(host))?;
        }
        self.site.step()?;
        for event in self.site.client_events.replace(Vec::new()).unwrap_or_default() {
            match event {
                Event::Applied { call, result, .. } => self.finish(call.0, result.map(drop))?,
                Event::Failed { call, error } => self.finish(call.0, Err(error))?,
                Event::Resume { call } => self.submit(call.0)?,
                Event::Lease { .. } => unreachable!("no client has a lease"),
            }
        }
        let now = self.site.now;
        self.calls.retain(|_, call| now < call.sent_at + CALL_TIMEOUT);
        self.replicas().try_for_each(check_store)
    }
}

fn check_store(replica: &Replica) -> Result<(), String> {
    let (member, store) = (replica.member(), replica.store());
    if let Some(alarm) = store.alarms().next() {
        return Err(format!("{member:?} has the alarm {alarm:?} at {} bytes", store.db_size()));
    }
    if !store.awaits_reclaim() && store.db_size() > reserve_end_bytes(QUOTA_BYTES) + IN_FLIGHT_BYTES {
        return Err(format!("{member:?} has passed the end of the reserve with {} bytes", store.db_size()));
    }
    Ok(())
}
