//! The `tail` part: the latency of three members at a moderate, fixed rate, during each kind of maintenance.
//!
//! The load is that of [`FixedLoad`]. The clients of the maintenance have the lowest priority, because in production they
//! would run on other hosts.
//!
//! A low latency is worth little if the maintenance never ends. Two further setups therefore measure only how long it
//! takes, on an idle cluster and on a saturated one.
//!
//! `--only` selects among the [`SETUPS`]. The quiet phase includes a checkpoint if it has its default duration. 500 updates
//! per second nearly saturate etcd on a small host, so check with the part `rates` that it has room to spare before you compare
//! latencies. To measure under a CPU limit, pass a script as `--subject` that enters a cgroup and then executes the server.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::remote_clients::use_idle_priority;
use kontiki_tests::harness::requests::range;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::wire::{Conn, Request};
use load::Target;
use prost::Message;

use crate::streams::Pace;

use super::cluster;
use super::contender::Contender;
use super::fixed_load::{
    FixedLoad, MAINTENANCE_TIMEOUT, PREFIX, compact_and_defragment, compact_and_wait, write_other_objects,
};
use super::results::Results;
use super::scenario::{Options, UNLIMITED, measure_usage};

/// Updates per second, and gets per second.
const RATE: f64 = 500.0;
const PREFIX_END: &str = "/registry/leases0";
/// The pause after the store has been filled, in which the members finish the work that they do when idle.
const SETTLE_TIME: Duration = Duration::from_secs(8);
const COMPACTIONS: u32 = 3;
const COMPACTION_INTERVAL: Duration = Duration::from_secs(6);
const PAGE_KEYS: i64 = 10_000;

/// The names of the phases in reports.
const QUIET: &str = "quiet";
const COMPACTING: &str = "a compaction every 6 s";
const SAVING: &str = "snapshot save";
const LISTING: &str = "paginated list";
const DEFRAGMENTING: &str = "compaction and defragmentation";
const REPLACING: &str = "replacing a member";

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
        let address = target.address;
        // The watch expects only the updates of the load.
        let load = FixedLoad::open(target, options.keys, !setup.measures_only_duration())?;
        thread::sleep(SETTLE_TIME);
        match (Phases { cluster, address, load, options, setup, suffix, results }).run() {
            // A failure of another store is recorded in the report and does not abort the remaining rounds.
            Err(error) if !contender.is_kontiki() => {
                results.add_outcome("the remaining phases", Err(&error.to_string()))
            }
            outcome => outcome?,
        }
    }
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
        return cluster::start_with_tls(&contender, scratch.path(), 3);
    }
    let cluster = cluster::start(contender, scratch, 3)?;
    let target =
        cluster.clients()[(cluster.wait_leader()? + usize::from(setup == Setup::Follower)) % 3].into();
    Ok((cluster, target))
}

/// A filled cluster, and the load that runs beside each phase.
struct Phases<'a> {
    cluster: Cluster,
    address: SocketAddr,
    load: FixedLoad,
    options: &'a Options,
    setup: Setup,
    suffix: &'a str,
    results: &'a mut Results,
}

impl Phases<'_> {
    fn run(mut self) -> Result<(), Box<dyn Error>> {
        let (address, &Options { sustain, duration, .. }) = (self.address, self.options);
        if self.setup.measures_only_duration() {
            self.measure(SAVING, |_| download_snapshot(address))?;
            // The compaction must have something to free.
            write_other_objects(address, self.options.keys)?;
        } else {
            self.measure(QUIET, |_| {
                thread::sleep(sustain);
                Ok(())
            })?;
            self.measure(COMPACTING, |_| {
                (0..COMPACTIONS).try_for_each(|_| compact_and_wait(address, COMPACTION_INTERVAL))
            })?;
            self.measure(SAVING, |_| remotely(|| download_snapshot(address)))?;
            self.measure(LISTING, |_| remotely(|| list_for(address, duration)))?;
        }
        self.measure(DEFRAGMENTING, |_| compact_and_defragment(address))?;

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
        if self.setup.measures_only_duration() {
            self.measure_duration(name, task)
        } else {
            self.measure_latency(name, task)
        }
    }

    /// Records the duration of `task`, and the rate of updates if the setup has any.
    fn measure_duration(
        &mut self,
        name: &str,
        task: impl FnOnce(&mut Cluster) -> io::Result<()>,
    ) -> Result<(), Box<dyn Error>> {
        let Phases { cluster, load, setup, suffix, results, .. } = self;
        let (name, processes) = (format!("updates, {name}{suffix}"), cluster::processes(cluster));
        let (done, started) = (AtomicBool::new(false), Instant::now());
        let update = || load.updates.run_until(Pace::Saturate, UNLIMITED, || done.load(Ordering::Relaxed));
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
        let Phases { cluster, load, suffix, results, .. } = self;
        let (processes, started) = (cluster::processes(cluster), Instant::now());
        let mut took = Duration::ZERO;
        let phase = load.run(&processes, RATE, || task(cluster).inspect(|()| took = started.elapsed()))?;
        phase.record(&format!(", {name}{suffix}"), results);
        results.add_value(&format!("duration, {name}{suffix}"), "s", took.as_secs_f64());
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
