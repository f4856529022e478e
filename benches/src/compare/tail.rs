//! The `tail` part: the latency of three members at a moderate, fixed rate, during each kind of maintenance.
//!
//! One member receives updates by compare-and-swap and linearizable gets, and serves a watch of the updates. Latency
//! counts from the time at which a request was due. The clients of this load have real-time priority if that is
//! allowed, and those of the maintenance have the lowest, because in production they would run on other hosts.
//!
//! A low latency is worth little if the maintenance never ends. Two further setups therefore measure only how long it
//! takes, on an idle cluster and on a saturated one.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::harness::bulk;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::remote_clients::{use_idle_priority, with_realtime_priority};
use kontiki_tests::harness::requests::{op, put, range};
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::wire::{Conn, Request};
use load::{LoadMode, Method, Plan, Target, Workload, key_bytes, random_value, run_with_callback};
use prost::Message;

use crate::streams::{Pace, UpdatePlan, Updates};

use super::cluster;
use super::contender::Contender;
use super::node_leases::LEASE_LEN;
use super::results::{Results, Sample};
use super::scenario::{OVERLOADED, Options, UNLIMITED, measure_usage};

/// Updates per second, and gets per second.
const RATE: f64 = 500.0;
const PREFIX: &str = "/registry/leases/";
const PREFIX_END: &str = "/registry/leases0";
/// The most objects that are updated. Their keys are spread evenly among the others, which are written in bulk.
const UPDATED_OBJECTS_MAX: u64 = 50_000;
/// The pause after the store has been filled, in which the members finish the work that they do when idle.
const SETTLE_TIME: Duration = Duration::from_secs(8);
const COMPACTIONS: u32 = 3;
const COMPACTION_INTERVAL: Duration = Duration::from_secs(6);
const PAGE_KEYS: i64 = 10_000;
/// The timeout for the Snapshot, Compact and Defragment calls.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(600);
/// A phase is left out if the hypervisor has taken more than this fraction of the CPU time.
const STEAL_MAX: f64 = 0.1;

/// The names of the phases' updates in reports, for a client of the leader with the default settings.
const QUIET: &str = "updates, quiet";
const COMPACTING: &str = "updates, a compaction every 6 s";
const SAVING: &str = "updates, snapshot save";
const LISTING: &str = "updates, paginated list";
const DEFRAGMENTING: &str = "updates, compaction and defragmentation";
const REPLACING: &str = "updates, replacing a member";

/// The ways in which the cluster is set up and called.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    Leader,
    Follower,
    /// The leader, with the settings of a pod on a large host.
    Production,
    /// The leader, without any load.
    Idle,
    /// The leader, with as many updates as it can serve.
    Saturated,
}

impl Setup {
    fn measures_only_duration(self) -> bool {
        matches!(self, Setup::Idle | Setup::Saturated)
    }
}

/// The name of each setup for `--only`, and the text that it adds to the names of the phases.
const SETUPS: [(Setup, &str, &str); 5] = [
    (Setup::Leader, "tail latency on the leader", ""),
    (Setup::Follower, "tail latency on a follower", ", on a follower"),
    (Setup::Production, "tail latency with mutual TLS", ", with mutual TLS, epoll and frontend threads"),
    (Setup::Idle, "duration of maintenance when idle", ", idle"),
    (Setup::Saturated, "duration of maintenance when saturated", ", saturated"),
];

/// Runs one round of all phases in each selected setup.
pub(super) fn run_tail(
    contender: &Contender,
    options: &Options,
    _round: usize,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    for (setup, _, suffix) in SETUPS.into_iter().filter(|(_, name, _)| options.is_selected(name)) {
        let scratch = Scratch::new(&contender.binary.name)?;
        let (cluster, target) = start(contender, &scratch, setup)?;
        let objects = options.keys.min(UPDATED_OBJECTS_MAX);
        write_other_objects(target.address, options)?;
        let plan = UpdatePlan {
            prefix: PREFIX,
            objects: u32::try_from(objects)?,
            value_len: LEASE_LEN,
            connections: 1,
            streams: 1_000,
            // The watch expects only the updates of the load.
            watch: !setup.measures_only_duration(),
            compaction_interval: None,
        };
        let updates = Updates::open(&target, &plan)?;
        // etcd keeps working on a compaction for many seconds, which must not count as quiet.
        compact_and_defragment(target.address, revision(target.address)?)?;
        rustix::fs::sync();
        thread::sleep(SETTLE_TIME);
        match (Phases { cluster, target, updates, options, setup, suffix, results }).run() {
            // A failure of another store is recorded in the report and does not abort the remaining rounds.
            Err(error) if !contender.is_kontiki() => {
                results.add_outcome("the remaining phases", Err(&error.to_string()))
            }
            outcome => outcome?,
        }
    }
    Ok(())
}

/// Writes all objects that the load does not update.
fn write_other_objects(address: SocketAddr, options: &Options) -> Result<(), Box<dyn Error>> {
    let key = |number| [PREFIX.as_bytes(), &key_bytes(number)].concat();
    let others = (UPDATED_OBJECTS_MAX..options.keys).map(|n| op(put(key(n), random_value(n, LEASE_LEN))));
    bulk::apply(address, others)?;
    Ok(())
}

fn start(
    contender: &Contender,
    scratch: &Scratch,
    setup: Setup,
) -> Result<(Cluster, Target), Box<dyn Error>> {
    if setup == Setup::Production {
        let mut contender = contender.clone();
        if contender.is_kontiki() {
            contender.binary =
                contender.binary.with_flags(&["--kontiki-io-backend=epoll", "--kontiki-threads=3"]);
        }
        return cluster::start_with_tls(&contender, scratch, 3);
    }
    let cluster = cluster::start(contender, scratch, 3)?;
    let target =
        cluster.clients()[(cluster.wait_leader()? + usize::from(setup == Setup::Follower)) % 3].into();
    Ok((cluster, target))
}

/// A filled cluster, and the load that runs beside each phase.
struct Phases<'a> {
    cluster: Cluster,
    target: Target,
    updates: Updates,
    options: &'a Options,
    setup: Setup,
    suffix: &'a str,
    results: &'a mut Results,
}

impl Phases<'_> {
    fn run(mut self) -> Result<(), Box<dyn Error>> {
        let (address, &Options { sustain, duration, .. }) = (self.target.address, self.options);
        if self.setup.measures_only_duration() {
            self.measure(SAVING, |_| download_snapshot(address))?;
            // The compaction must have something to free.
            write_other_objects(address, self.options)?;
        } else {
            self.measure(QUIET, |_| {
                thread::sleep(sustain);
                Ok(())
            })?;
            self.measure(COMPACTING, |_| {
                (0..COMPACTIONS)
                    .try_for_each(|_| compact(address).map(|()| thread::sleep(COMPACTION_INTERVAL)))
            })?;
            self.measure(SAVING, |_| remotely(|| download_snapshot(address)))?;
            self.measure(LISTING, |_| remotely(|| list_for(address, duration)))?;
        }
        self.measure(DEFRAGMENTING, |_| compact_and_defragment(address, revision(address)?))?;

        let (leader, clients) = (self.cluster.wait_leader()?, self.cluster.clients());
        let bystander = (0..3).find(|index| *index != leader && clients[*index] != address);
        let removed =
            self.cluster.remove(bystander.expect("the third member neither leads nor has clients"))?;
        self.measure(REPLACING, |cluster| cluster.add(Some(removed)).map_err(io::Error::other))
    }

    /// Runs `task` beside the load of the setup, and records the results.
    fn measure(
        &mut self,
        name: &str,
        task: impl FnOnce(&mut Cluster) -> io::Result<()>,
    ) -> Result<(), Box<dyn Error>> {
        match self.setup.measures_only_duration() {
            true => self.measure_duration(name, task),
            false => self.measure_latency(name, task),
        }
    }

    /// Records the duration of `task`, and the rate of updates if the setup has any.
    fn measure_duration(
        &mut self,
        name: &str,
        task: impl FnOnce(&mut Cluster) -> io::Result<()>,
    ) -> Result<(), Box<dyn Error>> {
        let Phases { cluster, updates, setup, suffix, results, .. } = self;
        let (name, processes) = (format!("{name}{suffix}"), cluster::processes(cluster));
        let (done, started) = (AtomicBool::new(false), Instant::now());
        let update = || updates.run_until(Pace::Saturate, UNLIMITED, || done.load(Ordering::Relaxed));
        let (took, updates) = thread::scope(|scope| {
            let updates = (*setup == Setup::Saturated)
                .then(|| scope.spawn(|| measure_usage(&processes, &name, update)));
            let took = task(cluster).map(|()| started.elapsed());
            done.store(true, Ordering::Relaxed);
            (took, updates.map(|updates| updates.join().expect("the load does not panic")))
        });
        results.add_value(&name.replacen("updates", "duration", 1), "s", took?.as_secs_f64());
        if let Some(updates) = updates {
            results.add(&name, updates??);
        }
        Ok(())
    }

    /// Runs the fixed load for as long as `task` takes, and records the latencies and the duration.
    fn measure_latency(
        &mut self,
        name: &str,
        task: impl FnOnce(&mut Cluster) -> io::Result<()>,
    ) -> Result<(), Box<dyn Error>> {
        let Phases { cluster, target, updates, options, suffix, results, .. } = self;
        let (name, processes) = (format!("{name}{suffix}"), cluster::processes(cluster));
        let workload = Workload { method: Method::Get, prefix: PREFIX, keys: options.keys, value_len: 0 };
        let mode = LoadMode::OpenLoop { rate: RATE };
        let plan = Plan { workload, connections: 1, mode, duration: UNLIMITED, requests: None, seed: 1 };
        let (done, started) = (AtomicBool::new(false), Instant::now());
        let is_done = || done.load(Ordering::Relaxed);
        let update = || updates.run_until(Pace::Fixed { rate: RATE, p99_max: UNLIMITED }, UNLIMITED, is_done);
        let get = || {
            let mut until_done =
                |_| if is_done() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
            run_with_callback(target, &plan, &mut until_done)
        };
        let (outcome, updates, gets) = thread::scope(|scope| {
            let updates = scope.spawn(|| with_realtime_priority(|| measure_usage(&processes, &name, update)));
            let gets = scope.spawn(|| with_realtime_priority(get));
            let outcome = task(cluster).map(|()| started.elapsed());
            done.store(true, Ordering::Relaxed);
            (
                outcome,
                updates.join().expect("the load does not panic"),
                gets.join().expect("the load does not panic"),
            )
        });
        let (took, updates, gets) = (outcome?, updates??, gets?);
        if updates.steal > STEAL_MAX {
            results.add_outcome(&name, Err("the host has stalled"));
            return Ok(());
        }
        results.add(&name, updates);
        let gets = (gets.kept_up && gets.failures == 0).then(|| Sample::default().with_timing(&gets));
        results.add_outcome(&name.replacen("updates", "gets", 1), gets.ok_or(OVERLOADED));
        results.add_value(&name.replacen("updates", "duration", 1), "s", took.as_secs_f64());
        Ok(())
    }
}

/// Runs `task` on a thread of the lowest priority.
fn remotely(task: impl FnOnce() -> io::Result<()> + Send) -> io::Result<()> {
    let run = || {
        use_idle_priority();
        task()
    };
    thread::scope(|scope| scope.spawn(run).join()).expect("the task does not panic")
}

fn revision(address: SocketAddr) -> io::Result<i64> {
    Ok(expect_ok(Client::open(address)?.status())?.header.unwrap_or_default().revision)
}

fn compact(address: SocketAddr) -> io::Result<()> {
    expect_ok(Client::open(address)?.compact(revision(address)?, false)).map(drop)
}

/// Lists the objects in pages for `duration`, and discards the responses.
fn list_for(address: SocketAddr, duration: Duration) -> io::Result<()> {
    let (mut client, end) = (Client::open(address)?, Instant::now() + duration);
    // The keys are random, so each page starts at another fortieth of them without knowing where the last one ended.
    for first in
        (0..40u8).cycle().map(|page| format!("{PREFIX}{:02x}", page * 6)).take_while(|_| Instant::now() < end)
    {
        let page = pb::RangeRequest { limit: PAGE_KEYS, ..range(first, PREFIX_END) };
        let stream = client.conn().start(&Request::grpc("/etcdserverpb.KV/Range", &page.encode_to_vec()))?;
        while client.conn().take_body(stream)?.is_some() {}
        let status = client.conn().finish(stream)?.status();
        if status.as_ref().is_none_or(|status| status.code != 0) {
            return Err(io::Error::other(format!("a page of the list failed: {status:?}")));
        }
    }
    Ok(())
}

/// Downloads a snapshot and discards it, because in production the file would be written on another machine.
fn download_snapshot(address: SocketAddr) -> io::Result<()> {
    use_idle_priority();
    let mut conn = Conn::open(address)?;
    conn.set_read_timeout(MAINTENANCE_TIMEOUT)?;
    let stream = conn.start(&Request::grpc("/etcdserverpb.Maintenance/Snapshot", &[]))?;
    while conn.take_body(stream)?.is_some() {}
    match conn.finish(stream)?.status() {
        Some(status) if status.code == 0 => Ok(()),
        status => Err(io::Error::other(format!("the Snapshot call failed: {status:?}"))),
    }
}

/// Compacts at `revision` and defragments. Returns when the disk space has been reclaimed.
fn compact_and_defragment(address: SocketAddr, revision: i64) -> io::Result<()> {
    let mut client = Client::open(address)?;
    client.conn().set_read_timeout(MAINTENANCE_TIMEOUT)?;
    let failed = |status| io::Error::other(format!("compaction or defragmentation failed: {status:?}"));
    client.compact(revision, true)?.map_err(failed)?;
    let defragment = "/etcdserverpb.Maintenance/Defragment";
    client
        .call::<_, pb::DefragmentResponse>(defragment, &pb::DefragmentRequest::default())?
        .map_err(failed)?;
    Ok(())
}
