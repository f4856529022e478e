//! One try: a new cluster, the clients, one fault and its repair.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::disk::Disk;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::outage::{Fault, Injection};
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;

use super::program::{self, RunningProgram};
use super::row::{Client, Figures, LIGHT_INTERVAL, NEVER, Row, parse_numbers};
use super::streams::StreamLosses;
use super::table::GAP_MAX;
use super::watches::{GROUP_SIZE, WatchCounts, WatchFailure};

const MEMBERS: usize = 3;
/// The port at which each member serves `/readyz` without TLS, as under kubeadm.
const METRICS_PORT: u16 = 2381;
/// The time for which a client may try to write after the end of the fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The time from the start of a short fault for which the streams are observed. A member that ends them because of the
/// fault may do so seconds after the repair.
const SHORT_OBSERVATION: Duration = Duration::from_secs(10);
/// The time before the end of a short fault at which its effect is verified, so that this does not prolong it.
const VERIFICATION_TIME: Duration = Duration::from_millis(500);

/// The load that the clients send during a try.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    /// The time between two writes, and between two reads, of the client with all endpoints.
    pub(super) interval: Duration,
    /// The time after the start of the fault for which the clients start requests.
    pub(super) duration: Duration,
    pub(super) value_bytes: u32,
}

/// Everything that one try yields.
#[derive(Debug)]
pub(super) struct Outcome {
    /// The losses of the client that never reopens a stream.
    pub(super) streams: StreamLosses,
    /// The figures of each of [`Client::ALL`], or none if the fault is short.
    pub(super) clients: Vec<Figures>,
    /// The counts for each of [`WatchFailure::ALL`], or none if the fault is short.
    pub(super) watches: Vec<WatchCounts>,
}

impl Outcome {
    /// Prints the outcome for the parent process.
    pub(super) fn print(&self) {
        println!("{}", self.streams.map(|loss| loss.to_string()).join(" "));
        for counts in &self.watches {
            println!("{}", counts.map(|count| count.to_string()).join(" "));
        }
        for figures in &self.clients {
            println!("{}", figures.0.map(|value| value.to_string()).join(" "));
        }
    }

    /// Parses the output of [`Outcome::print`].
    pub(super) fn parse(text: &str) -> Result<Outcome> {
        let mut lines = text.lines();
        let streams = parse_numbers(lines.next().unwrap_or_default())?;
        let watches =
            lines.by_ref().take(WatchFailure::ALL.len()).map(parse_numbers).collect::<Result<_>>()?;
        let clients = lines.map(|line| parse_numbers(line).map(Figures)).collect::<Result<_>>()?;
        Ok(Outcome { streams, clients, watches })
    }
}

/// Measures `row` once. The calling thread stays in new namespaces. The logs of the clients and the members go to the
/// standard error.
pub(super) fn run(binary: &Binary, row: Row, load: Load) -> Result<Outcome> {
    let network = Network::bridge()?;
    let scratch = Scratch::new("outage")?;
    let disks = (0..MEMBERS).map(|number| Disk::mount(&scratch.path().join(format!("m{number}"))));
    let disks = disks.collect::<Result<Vec<_>, _>>()?;
    let mut binary = binary.clone();
    binary.flags.push(format!("--listen-metrics-urls=http://0.0.0.0:{METRICS_PORT}"));
    if binary.is_kontiki()? {
        binary.flags.insert(0, "--kontiki-threads=3".to_owned());
    }
    let mut cluster = Cluster::start_with_tls(&binary, network, scratch.path(), MEMBERS)?;
    let outcome = measure(&mut cluster, &disks, scratch.path(), row, load);
    for member in cluster.members() {
        eprintln!("The log of {}:\n{}", member.name, member.log().join("\n"));
    }
    outcome
}

fn measure(
    cluster: &mut Cluster,
    disks: &[Disk],
    certificates: &Path,
    row: Row,
    load: Load,
) -> Result<Outcome> {
    cluster.wait_applied(0)?;
    let leader = cluster.wait_leader()?;
    let victim = if row.is_on_leader { leader } else { (leader + 1) % MEMBERS };
    eprintln!("The leader is m{leader}, and the fault is on m{victim}.");
    let mut injection = Injection::prepare(row.fault, cluster, victim)?;

    let mut endpoints: Vec<_> = cluster.clients().iter().map(ToString::to_string).collect();
    endpoints.rotate_left(victim);
    let stream_flags =
        [format!("-recovery-timeout={RECOVERY_TIMEOUT:?}"), format!("-value-bytes={}", load.value_bytes)];
    let mut streams = RunningProgram::start(program::STREAMS, &endpoints, certificates, &stream_flags)?;
    streams.read_line()?;
    if let Some(seconds) = row.short_seconds {
        ensure!(cluster.leader() == Some(leader), "the leader has changed before the fault");
        run_short_fault(injection, cluster, &disks[victim], Duration::from_secs(seconds))?;
        streams.advance()?;
        return Ok(Outcome { streams: read_losses(streams)?, clients: Vec::new(), watches: Vec::new() });
    }

    let flags = [
        format!("-metrics-port={METRICS_PORT}"),
        format!("-interval={:?}", load.interval),
        format!("-light-interval={LIGHT_INTERVAL:?}"),
        format!("-duration={:?}", load.duration),
        format!("-recovery-timeout={RECOVERY_TIMEOUT:?}"),
        format!("-value-bytes={}", load.value_bytes),
    ];
    let mut client = RunningProgram::start(program::REQUESTS, &endpoints, certificates, &flags)?;
    // The watches are opened during the warm-up of the other clients.
    let mut watchers = start_watchers(&endpoints, certificates)?;
    client.read_line()?;
    ensure!(cluster.leader() == Some(leader), "the leader has changed before the fault");
    let witness = (victim + 1) % MEMBERS;
    let term_before = term_of(cluster, witness)?;
    client.advance()?;
    injection.start(cluster, &disks[victim])?;
    let result = client.read_line()?;
    let silent = next_watch_counts(&mut watchers)?;
    injection.verify(cluster).context("the fault did not take effect")?;

    let [events, passes_after, fails_after, serves] = parse_numbers(&result)?;
    ensure!(row.fault != Fault::FullDisk || serves == 0, "the member with the full disk still serves");
    let is_ready = serves == 1 && !row.fault.breaks_disk();
    let truthful_after = or_never(if is_ready { passes_after } else { fails_after }, load.duration);
    let elections = term_of(cluster, witness)? - term_before;

    if row.fault.breaks_disk() || row.fault.breaks_link() {
        injection.repair(&disks[victim])?;
    } else if row.fault == Fault::Pause {
        cluster.pause(victim, false)?;
    }
    // A member that has exited is restarted without the delay that a service manager would add.
    if cluster.members()[victim].process().is_some_and(|process| !process.is_running()) {
        cluster.launch(victim)?;
    }
    client.advance()?;
    streams.advance()?;
    let mut figures = Vec::new();
    for _ in Client::ALL {
        let line = client.read_line()?;
        let [writes, reads, failed, lost_leases, recovery] = parse_numbers(&line)?;
        let recovery = or_never(recovery, RECOVERY_TIMEOUT);
        figures.push(Figures([
            writes,
            reads,
            events,
            failed,
            lost_leases,
            recovery,
            truthful_after,
            elections,
        ]));
    }
    client.wait()?;
    let ended = next_watch_counts(&mut watchers)?;
    watchers.into_iter().try_for_each(RunningProgram::wait)?;
    Ok(Outcome { streams: read_losses(streams)?, clients: figures, watches: vec![ended, silent] })
}

/// Starts the fault, repairs it after `duration`, and waits for the rest of [`SHORT_OBSERVATION`].
fn run_short_fault(
    mut injection: Injection,
    cluster: &mut Cluster,
    disk: &Disk,
    duration: Duration,
) -> Result<()> {
    injection.start(cluster, disk)?;
    let started = Instant::now();
    let sleep_until = |time: Duration| thread::sleep(time.saturating_sub(started.elapsed()));
    sleep_until(duration - VERIFICATION_TIME);
    injection.verify(cluster).context("the fault did not take effect")?;
    sleep_until(duration);
    injection.repair(disk)?;
    eprintln!("The fault has lasted {:.2?}.", started.elapsed());
    sleep_until(SHORT_OBSERVATION);
    Ok(())
}

/// Waits for the result of the client that never reopens a stream, which must know that the fault is over.
fn read_losses(mut streams: RunningProgram) -> Result<StreamLosses> {
    let losses = parse_numbers(&streams.read_line()?)?;
    streams.wait()?;
    Ok(losses)
}

/// Starts the programs that count watches, and waits until their watches are open.
fn start_watchers(endpoints: &[String], certificates: &Path) -> Result<Vec<RunningProgram>> {
    let flags = [format!("-group-size={GROUP_SIZE}"), format!("-delay-max={GAP_MAX:?}")];
    let mut watchers = Vec::new();
    for program in program::WATCHES {
        watchers.push(RunningProgram::start(program, endpoints, certificates, &flags)?);
    }
    for watcher in &mut watchers {
        watcher.read_line()?;
    }
    Ok(watchers)
}

/// Returns the numbers of silent watches on the first call, and of those that have ended for good on the second.
fn next_watch_counts(watchers: &mut [RunningProgram]) -> Result<WatchCounts> {
    let mut lines = Vec::new();
    for watcher in watchers {
        watcher.advance()?;
        lines.push(watcher.read_line()?);
    }
    parse_numbers(&lines.join(" "))
}

/// Returns `micros`, or [`NEVER`] if that is the whole time of the observation.
fn or_never(micros: u64, observed: Duration) -> u64 {
    if Duration::from_micros(micros) < observed { micros } else { NEVER }
}

fn term_of(cluster: &Cluster, member: usize) -> Result<u64> {
    Ok(cluster.status(member).context("a healthy member does not report its status")?.raft_term)
}
