//! One try: a new cluster, the Go client, and one fault.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::disk::Disk;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::outage::Injection;
use kontiki_tests::harness::scratch::{Scratch, workspace};
use kontiki_tests::harness::server::Binary;

use super::row::{Figures, NEVER, Row, parse_numbers};

const MEMBERS: usize = 3;
/// The port at which each member serves `/readyz` without TLS, as under kubeadm.
const METRICS_PORT: u16 = 2381;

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

/// Measures `row` once, with a write and a read in every `interval`, for `duration`. The calling thread stays in new
/// namespaces. The logs of the client and the members go to the standard error.
pub(super) fn run(binary: &Binary, row: Row, [interval, duration]: [Duration; 2]) -> Result<Figures> {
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
    let figures = measure(&mut cluster, &disks, scratch.path(), row, [interval, duration]);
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
    [interval, duration]: [Duration; 2],
) -> Result<Figures> {
    cluster.wait_applied(0)?;
    let leader = cluster.wait_leader()?;
    let victim = if row.is_on_leader { leader } else { (leader + 1) % MEMBERS };
    eprintln!("The leader is m{leader}, and the fault is on m{victim}.");
    let mut injection = Injection::prepare(row.fault, cluster, victim)?;

    let urls: Vec<_> = cluster.clients().iter().map(|address| format!("https://{address}")).collect();
    let metrics = SocketAddr::new(cluster.clients()[victim].ip(), METRICS_PORT);
    // The client exits by itself after the measurement, or as soon as its input is closed without a fault.
    let mut client = Command::new(client_path())
        .args(["-endpoints", &urls.join(","), "-victim", &urls[victim]])
        .args(["-readyz", &format!("http://{metrics}/readyz")])
        .args(["-interval", &format!("{interval:?}"), "-duration", &format!("{duration:?}")])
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
    client.wait()?;
    injection.verify(cluster).context("the fault did not take effect")?;

    let [writes, reads, events, failed, passes_after, fails_after, serves] = parse_numbers(&result)?;
    let is_ready = serves == 1 && !row.fault.breaks_disk();
    let truthful_after = if is_ready { passes_after } else { fails_after };
    let truthful_after =
        if Duration::from_micros(truthful_after) < duration { truthful_after } else { NEVER };
    let elections = term_of(cluster, witness)? - term_before;
    Ok(Figures([writes, reads, events, failed, truthful_after, elections]))
}

fn term_of(cluster: &Cluster, member: usize) -> Result<u64> {
    Ok(cluster.status(member).context("a healthy member does not report its status")?.raft_term)
}
