//! Checks that a twin, which is a second process with the ID of a running member, cannot harm the cluster.
//!
//! The simulator covers the races. These tests cover the bootstrap, the sockets, TLS, the log and the metric.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::relay::Silencer;
use kontiki_tests::harness::scratch::{Scratch, free_ports};
use kontiki_tests::harness::server::{Binary, Process, READY};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use crate::links::{expect_writes, metric};
use crate::subject;

const MEMBERS: usize = 3;
const REFUSES: &str = "refused a second process with the ID of a running member";
const IS_REFUSED: &str = "remote peer has refused this process";

test_with!(copied_and_empty_twins_are_refused: one_thread, three_threads);

fn copied_and_empty_twins_are_refused(binary: &Binary) -> Result<()> {
    // A busy host must not cause an election, or make a member look unreachable.
    let (binary, scratch) = (binary.clone().with_flags(&["--election-timeout=3000"]), Scratch::new("twins")?);
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), MEMBERS)?;
    let dir = |name: &str, member: usize| scratch.path().join(format!("{name}{member}"));
    (0..MEMBERS).try_for_each(|member| copy(&mut cluster, member, &dir("copied", member)))?;
    expect_writes(&cluster);
    let term = write_through_all(&cluster)?;

    for name in ["copied", "empty"] {
        let twins =
            (0..MEMBERS).map(|member| start_twin(&binary, &mut cluster, member, &dir(name, member), &[]));
        for (member, twin) in twins.collect::<Result<Vec<_>>>()?.iter_mut().enumerate() {
            assert!(twin.wait_for_line(IS_REFUSED, HANG_TIMEOUT), "{:#?}", twin.lines());
            assert_eq!(write_through_all(&cluster)?, term);
            let (url, log) = (cluster.members()[member].addrs.peer, twin.lines().join("\n"));
            assert!(log.contains(&format!("{url}, and this process has connected from 127.")), "{log}");
            assert!(twin.is_running() && !log.contains(READY), "{log}");
        }
    }
    let counts =
        (0..MEMBERS).map(|at| metric(&cluster, at, "kontiki_network_duplicate_member_refusals_total"));
    assert!(counts.sum::<Result<f64>>()? >= 6.0);
    assert!(has_logged(&mut cluster, REFUSES));
    Ok(())
}

#[test]
fn refused_process_serves_once_the_other_has_gone_and_yields_when_that_returns() -> Result<()> {
    let (binary, scratch) = (subject::kontiki()?, Scratch::new("twins")?);
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), MEMBERS)?;
    let mut twin = start_twin(&binary, &mut cluster, 0, &scratch.path().join("empty"), &[])?;
    assert!(twin.wait_for_line(IS_REFUSED, HANG_TIMEOUT), "{:#?}", twin.lines());
    cluster.kill(0)?;
    twin.wait_ready(HANG_TIMEOUT)?;
    cluster.launch(0)?;
    cluster.wait_ready(0)?;
    expect_writes(&cluster);
    Ok(())
}

#[test]
fn member_that_restarts_behind_half_open_connections_is_no_twin() -> Result<()> {
    let (scratch, silencer) = (Scratch::new("twins")?, Silencer::default());
    let network = Network::Proxied(silencer.clone());
    let mut cluster = Cluster::start(&subject::kontiki()?, network, scratch.path(), MEMBERS)?;
    silencer.silence_connections();
    cluster.kill(0)?;
    cluster.launch(0)?;
    cluster.wait_ready(0)?;
    expect_writes(&cluster);
    assert!(!has_logged(&mut cluster, REFUSES));
    Ok(())
}

/// A copy on another host has a certificate that does not name its address. On loopback, the certificate differs
/// instead of the address.
#[test]
fn peer_tls_keeps_out_a_copy_at_another_address_while_the_member_is_down() -> Result<()> {
    let (binary, scratch) = (subject::kontiki()?, Scratch::new("twins")?);
    let mut cluster = Cluster::start_with_tls(&binary, Network::Loopback, scratch.path(), MEMBERS)?;
    let dir = scratch.path().join("copied");
    copy(&mut cluster, 0, &dir)?;
    cluster.kill(0)?;
    let issued = cluster.authority().context("no TLS")?.issue("m0", &["192.0.2.1"]);
    let flags = issued.write(scratch.path(), "twin")?.mutual_tls_flags(&scratch.path().join("ca.crt"));
    let twin = start_twin(&binary, &mut cluster, 0, &dir, &flags)?;
    let is_rejected = || has_logged(&mut cluster, "certificate is valid for 192.0.2.1, not 127.");
    assert!(wait_until(HANG_TIMEOUT, is_rejected).is_some(), "{:#?}", twin.lines());
    assert!(!twin.lines().iter().any(|line| line.contains(READY)));
    Ok(())
}

/// Copies of two members run in place of the real ones, and commit other entries than the third member has.
#[test]
fn member_whose_log_has_diverged_says_so_and_stays_stopped() -> Result<()> {
    let (binary, scratch) = (subject::kontiki()?, Scratch::new("twins")?);
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), MEMBERS)?;
    let dir = |member: usize| scratch.path().join(format!("copied{member}"));
    (1..MEMBERS).try_for_each(|member| copy(&mut cluster, member, &dir(member)))?;
    (0..10).for_each(|_| expect_writes(&cluster));
    let term = cluster.status(0).context("no status")?.raft_term;
    (0..MEMBERS).rev().try_for_each(|member| cluster.kill(member))?;
    for member in 1..MEMBERS {
        let data = cluster.members()[member].dir().join("data");
        std::fs::remove_dir_all(&data).and_then(|()| std::fs::rename(dir(member), &data))?;
        cluster.launch(member)?;
    }
    (1..MEMBERS).try_for_each(|member| cluster.wait_ready(member))?;
    while cluster.status(1).is_none_or(|status| status.raft_term <= term) {
        cluster.wait_leader().and_then(|leader| cluster.move_leader(leader, MEMBERS - leader))?;
    }
    // The second start has no leader that could reveal the conflict again.
    for _ in 0..2 {
        cluster.launch(0)?;
        let process = cluster.members()[0].process().context("no process")?;
        assert!(
            process.wait(HANG_TIMEOUT)?.is_some_and(|status| !status.success()),
            "{:#?}",
            process.lines()
        );
        let error = process.lines().join("\n");
        assert!(!error.contains(READY), "{error}");
        assert!(
            error.contains("conflicts with the leader's") && error.contains("snapshot export"),
            "{error}"
        );
        (1..MEMBERS).try_for_each(|member| cluster.kill(member))?;
    }
    let data = cluster.members()[0].dir().join("data");
    let verified = Command::new(&binary.path).args(["utl", "verify"]).arg(data).output()?;
    let text = String::from_utf8_lossy(&verified.stdout);
    assert!(!verified.status.success() && text.contains("The member does not start"), "{text}");
    Ok(())
}

/// Copies the data directory of the running `member` to `dir`, as a snapshot of its volume would.
fn copy(cluster: &mut Cluster, member: usize, dir: &Path) -> Result<()> {
    cluster.pause(member, true)?;
    let status =
        Command::new("cp").arg("-a").arg(cluster.members()[member].dir().join("data")).arg(dir).status()?;
    ensure!(status.success(), "cannot copy member {member}");
    Ok(cluster.pause(member, false)?)
}

/// Starts a process with the flags of `member` and then `extra`, but with other ports and the data directory `dir`.
fn start_twin(
    binary: &Binary,
    cluster: &mut Cluster,
    member: usize,
    dir: &Path,
    extra: &[String],
) -> Result<Process> {
    let [client, peer] = free_ports()?;
    let scheme = if cluster.authority().is_some() { "https" } else { "http" };
    let own = [
        format!("--data-dir={}", dir.display()),
        format!("--listen-client-urls={scheme}://127.0.0.1:{client}"),
        format!("--listen-peer-urls={scheme}://127.0.0.1:{peer}"),
    ];
    Ok(binary.spawn([&cluster.members()[member].flags(), &binary.flags, &own[..], extra].concat())?)
}

/// Sends puts through each member without retrying any, and returns the term of the last one.
fn write_through_all(cluster: &Cluster) -> Result<u64> {
    let mut term = 0;
    for address in cluster.clients().repeat(10) {
        term = expect_ok(Client::open(address)?.put(b"key", b"value"))?.header.unwrap_or_default().raft_term;
    }
    Ok(term)
}

fn has_logged(cluster: &mut Cluster, text: &str) -> bool {
    cluster.members().iter().any(|member| member.log().iter().any(|line| line.contains(text)))
}
