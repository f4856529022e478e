//! One try: a new cluster, the clients, one fault and its repair.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::disk::Disk;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::outage::{Fault, Injection};
use kontiki_tests::harness::scratch::{Scratch, workspace};
use kontiki_tests::harness::server::Binary;

use super::row::{Client, Figures, LIGHT_INTERVAL, NEVER, Row, parse_numbers};

const MEMBERS: usize = 3;
/// The port at which each member serves `/readyz` without TLS, as under kubeadm.
const METRICS_PORT: u16 = 2381;
/// The time for which a client may try to write after the end of the fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The load that the clients send during a try.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    /// The time between two writes, and between two reads, of the client with all endpoints.
    pub(super) interval: Duration,
    /// The time after the start of the fault for which the clients start requests.
    pub(super) duration: Duration,
    pub(super) value_bytes: u32,
}

/// Builds the Go client. Go caches the build, so repeated calls are cheap.
pub(super) fn build_client() -> Result<()> {
    let mut command = Command::new("go");
    command.current_dir(workspace().join("tests/clients/go")).env("CGO_ENABLED", "0");
    command.args(["build", "-trimpath", "-o"]).arg(client_path()).arg("./outage");
    let status = command.status().context("cannot run Go (see https://go.dev/dl)")?;
    ensure!(status.success(), "cannot build the Go client");
    Ok(())
}

fn client_path() -> PathBuf {
    workspace().join("target/clients/outage")
}

/// Measures `row` once, and returns the figures of each of [`Client::ALL`]. The calling thread stays in new
/// namespaces. The logs of the client and the members go to the standard error.
pub(super) fn run(binary: &Binary, row: Row, load: Load) -> Result<Vec<Figures>> {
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
    let figures = measure(&mut cluster, &disks, scratch.path(), row, load);
    for member in cluster.members() {
        eprintln!("The log of {}:\n{}", member.name, member.log().join("\n"));
    }
    figures
}

fn measure(
    cluster: &mut Cluster,
    disks: &[Disk],
    certificates: &Path,
    row: Row,
    load: Load,
) -> Result<Vec<Figures>> {
    cluster.wait_applied(0)?;
    let leader = cluster.wait_leader()?;
    let victim = if row.is_on_leader { leader } else { (leader + 1) % MEMBERS };
    eprintln!("The leader is m{leader}, and the fault is on m{victim}.");
    let mut injection = Injection::prepare(row.fault, cluster, victim)?;

    let mut endpoints: Vec<_> = cluster.clients().iter().map(ToString::to_string).collect();
    endpoints.rotate_left(victim);
    // The client exits by itself after the measurement, or when it finds its input closed.
    let mut client = Command::new(client_path())
        .args([format!("-endpoints={}", endpoints.join(",")), format!("-metrics-port={METRICS_PORT}")])
        .args([format!("-interval={:?}", load.interval), format!("-light-interval={LIGHT_INTERVAL:?}")])
        .args([format!("-duration={:?}", load.duration), format!("-recovery-timeout={RECOVERY_TIMEOUT:?}")])
        .arg(format!("-value-bytes={}", load.value_bytes))
        .arg("-certificates")
        .arg(certificates)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start the Go client")?;
    let mut lines = BufReader::new(client.stdout.take().expect("stdout is piped")).lines();
    lines.next().context("the Go client has failed before the fault")??;
    ensure!(cluster.leader() == Some(leader), "the leader has changed before the fault");
    let witness = (victim + 1) % MEMBERS;
    let term_before = term_of(cluster, witness)?;
    writeln!(client.stdin.as_mut().expect("stdin is piped"))?;
    injection.start(cluster, &disks[victim])?;
    let result = lines.next().context("the Go client has failed during the fault")??;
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
    writeln!(client.stdin.as_mut().expect("stdin is piped"))?;
    let mut figures = Vec::new();
    for _ in Client::ALL {
        let line = lines.next().context("the Go client has failed after the fault")??;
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
    Ok(figures)
}

/// Returns `micros`, or [`NEVER`] if that is the whole time of the observation.
fn or_never(micros: u64, observed: Duration) -> u64 {
    if Duration::from_micros(micros) < observed { micros } else { NEVER }
}

fn term_of(cluster: &Cluster, member: usize) -> Result<u64> {
    Ok(cluster.status(member).context("a healthy member does not report its status")?.raft_term)
}
