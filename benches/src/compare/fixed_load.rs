//! A load at a fixed rate on a filled cluster, which the parts `rates`, `stalls` and `tail` share.
//!
//! One member receives updates by compare-and-swap and equally many linearizable gets. Latency counts from the time at
//! which a request was due. The clients have real-time priority if that is allowed, because in production they would
//! run on other hosts. A [`PlainWriter`] runs beside them, and the report shows it beside each stall.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::harness::bulk;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::remote_clients::with_realtime_priority;
use kontiki_tests::harness::requests::{op, put};
use load::{LoadMode, Method, Plan, Summary, Target, Workload, key_bytes, random_value, run_with_callback};

use crate::streams::{Pace, Stall, UpdatePlan, Updates};

use super::counters::Counters;
use super::node_leases::LEASE_LEN;
use super::plain_writer::{PlainWriter, Syncs};
use super::results::{Results, Sample};
use super::scenario::UNLIMITED;

/// The prefix of all objects.
pub(super) const PREFIX: &str = "/registry/leases/";
/// The most objects that are updated. Their keys are spread evenly among the others, which are written in bulk.
const UPDATED_OBJECTS_MAX: u64 = 10_000;
/// The median latency from which a server counts as overloaded.
pub(super) const OVERLOADED_MEDIAN: Duration = Duration::from_millis(20);
/// The timeout for the Snapshot, Compact and Defragment calls.
pub(super) const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(600);

/// The clients of one member whose store has been filled.
pub(super) struct FixedLoad {
    target: Target,
    keys: u64,
    pub updates: Updates,
    writer: PlainWriter,
}

/// The outcome of one [`FixedLoad::run`].
pub(super) struct Phase {
    pub updates: Summary,
    gets: Summary,
    stalls: Vec<Stall>,
    pub syncs: Syncs,
    /// The resources that all members used for one update and one get.
    usage: Sample,
}

impl FixedLoad {
    /// Stores `keys` objects. With `watch`, one watcher follows the updates, and nothing else may write any more.
    pub(super) fn open(target: Target, keys: u64, watch: bool) -> Result<FixedLoad, Box<dyn Error>> {
        write_other_objects(target.address, keys)?;
        let plan = UpdatePlan {
            prefix: PREFIX,
            objects: u32::try_from(keys.min(UPDATED_OBJECTS_MAX))?,
            value_len: LEASE_LEN,
            connections: 1,
            streams: 1_000,
            watch,
            compaction_interval: None,
        };
        let updates = Updates::open(&target, &plan)?;
        // etcd keeps working on a compaction for many seconds, which must not count as quiet.
        compact_and_defragment(target.address)?;
        Ok(FixedLoad { target, keys, updates, writer: PlainWriter::create()? })
    }

    /// Sends `rate` updates and `rate` gets per second for as long as `task` takes, and then waits for all responses.
    /// `processes` are the IDs of the members.
    pub(super) fn run(
        &mut self,
        processes: &[u32],
        rate: f64,
        task: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<Phase> {
        let FixedLoad { target, keys, updates, writer } = self;
        let workload = Workload { method: Method::Get, prefix: PREFIX, keys: *keys, value_len: 0 };
        let mode = LoadMode::OpenLoop { rate };
        let plan = Plan { workload, connections: 1, mode, duration: UNLIMITED, requests: None, seed: 1 };
        let (done, before) = (AtomicBool::new(false), Counters::read(processes)?);
        let is_done = || done.load(Ordering::Relaxed);
        let update = || updates.run_until(Pace::Fixed { rate, p99_max: UNLIMITED }, UNLIMITED, is_done);
        let get = || {
            let mut until_done =
                |_| if is_done() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
            run_with_callback(target, &plan, &mut until_done)
        };
        let (updates, gets, syncs) = thread::scope(|scope| {
            let syncs = scope.spawn(|| writer.run_until(is_done));
            let updates = scope.spawn(|| with_realtime_priority(update));
            let gets = scope.spawn(|| with_realtime_priority(get));
            let outcome = task();
            done.store(true, Ordering::Relaxed);
            let [updates, gets] = [updates, gets].map(|load| load.join().expect("the load does not panic"));
            let syncs = syncs.join().expect("the writer does not panic");
            outcome.and_then(|()| Ok((updates?, gets?, syncs?)))
        })?;
        let mut usage = Counters::read(processes)?.since(&before);
        // The counters are those of the whole host, so they include the writer.
        let (flushes, written) = syncs.cost();
        usage.flushes = usage.flushes.saturating_sub(flushes);
        usage.written = usage.written.saturating_sub(written);
        let usage = usage.per_operation(updates.operations);
        Ok(Phase { updates, gets, stalls: self.updates.stalls().to_vec(), syncs, usage })
    }
}

impl Phase {
    /// Records the phase as the scenarios `updates{suffix}` and `gets{suffix}`. No result is left out because of the host.
    pub(super) fn record(&self, suffix: &str, results: &mut Results) {
        let Phase { updates, gets, stalls, syncs, usage } = self;
        let scenario = format!("updates{suffix}");
        results.add(&scenario, usage.with_timing(updates));
        // The latency of an overloaded server is no stall.
        for stall in stalls.iter().filter(|_| updates.latencies.quantile(0.5) < OVERLOADED_MEDIAN) {
            results.add_stall(&scenario, stall.longest, syncs.longest_during(&stall.period));
        }
        // The gets end early if they fall behind. Their rate then refers to the whole phase, and they have no latencies.
        let gets = if gets.kept_up && gets.failures == 0 {
            Sample::default().with_timing(gets)
        } else {
            Sample { rate: gets.completed as f64 / updates.elapsed.as_secs_f64(), ..Sample::default() }
        };
        results.add(&format!("gets{suffix}"), gets);
    }
}

/// Writes all objects that the load does not update.
pub(super) fn write_other_objects(address: SocketAddr, keys: u64) -> Result<(), Box<dyn Error>> {
    let key = |number| [PREFIX.as_bytes(), &key_bytes(number)].concat();
    bulk::apply(address, (UPDATED_OBJECTS_MAX..keys).map(|n| op(put(key(n), random_value(n, LEASE_LEN)))))?;
    Ok(())
}

/// Starts a compaction at the current revision, and then waits for `duration`.
pub(super) fn compact_and_wait(address: SocketAddr, duration: Duration) -> io::Result<()> {
    let end = Instant::now() + duration;
    let mut client = Client::open(address)?;
    let revision = revision(&mut client)?;
    expect_ok(client.compact(revision, false))?;
    thread::sleep(end.saturating_duration_since(Instant::now()));
    Ok(())
}

/// Compacts at the current revision and defragments. Returns when the disk space has been reclaimed.
pub(super) fn compact_and_defragment(address: SocketAddr) -> io::Result<()> {
    let mut client = Client::open(address)?;
    client.conn().set_read_timeout(MAINTENANCE_TIMEOUT)?;
    let revision = revision(&mut client)?;
    expect_ok(client.compact(revision, true))?;
    let defragment = client.call("/etcdserverpb.Maintenance/Defragment", &pb::DefragmentRequest::default());
    expect_ok::<pb::DefragmentResponse>(defragment).map(drop)
}

fn revision(client: &mut Client) -> io::Result<i64> {
    Ok(expect_ok(client.status())?.header.unwrap_or_default().revision)
}
