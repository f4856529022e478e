//! Checks `status`, `watch` and `put` while the members of a cluster fail one after the other, and `status`
//! while a member is stuck.

use std::net::SocketAddr;

use anyhow::Result;

use kontiki_tests::harness::client::{Client, http_get};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::disk::Disk;
use kontiki_tests::harness::network::{self, Network};
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use super::security::{enable_auth, reader_token};
use super::{Outcome, Tools, without_fsync};

test_against_each_server!(commands_fail_over_and_explain_a_lost_quorum);

fn commands_fail_over_and_explain_a_lost_quorum(tools: &Tools, binary: &Binary) -> Result<()> {
    let binary = binary.clone().with_flags(&["--bcrypt-cost=4"]);
    let scratch = Scratch::new("commands-cluster")?;
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), 3)?;
    let leader = cluster.wait_leader()?;
    // The followers fail first, so that no election is needed.
    let order = [(leader + 1) % 3, (leader + 2) % 3, leader];
    let [first, second, last] = order.map(|index| cluster.clients()[index]);
    let one = tools.with(format!("--endpoints {last}"));
    let all = tools.with(format!("--endpoints {first},{second},{last}"));

    // A member's client URLs reach the others some time after it has started.
    one.kontiki_until("status", Outcome::has_succeeded)?;
    let members = one.kontiki("status -w json")?.succeeds().json()?;
    let is_kontiki = binary.path == tools.kontiki.path;
    for index in 0..3 {
        assert_eq!(members[index]["Name"], format!("m{index}"));
        assert_eq!(members[index]["KontikiVersion"].is_string(), is_kontiki, "{members}");
        assert_eq!(members[index]["FailureTolerance"], 1, "{members}");
    }

    let mut watch = all.spawn("watch k --rev 1")?;
    all.kontiki("put k before")?.succeeds();
    watch.wait_for_line("before", HANG_TIMEOUT);
    cluster.kill(order[0])?;
    all.kontiki("put k after")?.prints("Wrote 1 key at revision 3\n");
    watch.wait_for_line("after", HANG_TIMEOUT);
    watch.kill()?;
    let mut lines = watch.lines();
    lines.retain(|line| !line.contains("http://"));
    assert_eq!(lines.join(","), "PUT,k,before,PUT,k,after");
    one.kontiki("status")?.fails_with(&format!("Member m{} is unreachable", order[0]));

    enable_auth(&one)?;
    let with_token =
        tools.with(format!("--endpoints {first},{last} --auth-jwt-token {}", reader_token(last)?));
    cluster.kill(order[1])?;
    with_token.kontiki_until("status", |status| {
        status.has_failed_with("has no leader") && status.contains("A quorum needs 2 of the 3")
    })?;
    with_token.kontiki("get k --consistency s")?.prints("k\nafter\n");
    // These two wait for a timeout. It is short, so on a slow machine an earlier request may run into it.
    all.kontiki_until("status --user root:pw --command-timeout 500ms", |status| {
        status.has_failed_with("lost its quorum") && status.contains(&format!("{last} is running"))
    })?;
    with_token
        .kontiki_until("put k lost --command-timeout 500ms", |put| put.has_failed_with("may or may not"))
}

#[test]
#[ignore = "needs root and a loop device"]
fn status_names_a_stuck_member_and_its_cause_to_any_user() -> Result<()> {
    const STUCK: &str = "Member m0 is stuck: the disk is full";
    network::enter()?;
    let (tools, scratch) = (Tools::find()?, Scratch::new("commands-stuck")?);
    let disk = Disk::mount(&scratch.path().join("m0"))?;
    let binary = without_fsync(tools.kontiki.clone()).with_flags(&["--bcrypt-cost=4"]);
    let cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), 3)?;
    let (full, other) = (cluster.clients()[0], cluster.clients()[1]);
    let [at_full, at_other] = [full, other].map(|address| tools.with(format!("--endpoints {address}")));
    at_other.kontiki_until("status", Outcome::has_succeeded)?;

    fill_until_reported(&disk, Client::open(other)?, other)?;
    at_full.kontiki_until("status", |status| status.has_failed_with("its disk is full"))?;
    at_other.kontiki_until("status", |status| {
        status.has_failed_with(STUCK) && status.contains("0 more members: 2 of 3")
    })?;

    enable_auth(&at_other)?;
    for endpoints in [format!("{other}"), format!("{full},{other}")] {
        let reader = tools.with(format!("--endpoints {endpoints} --user reader:pw"));
        reader.kontiki_until("status", |status| status.has_failed_with(STUCK))?;
        let members = reader.kontiki("status -w json")?.fails_with(STUCK).json()?;
        assert_eq!(members[0]["Stuck"]["cause"], "disk_full", "{members}");
        assert_eq!(members[0]["FailureTolerance"], 0, "{members}");
        reader.kontiki("get k --keys-only")?.succeeds();
    }

    disk.free()?;
    at_full.kontiki_until("status --user reader:pw", |status| {
        status.has_succeeded() && status.contains("can lose 1 more member")
    })?;
    Ok(())
}

/// Fills the disk of the member m0, and writes until the member at `peer` has long reported that.
fn fill_until_reported(disk: &Disk, mut writer: Client, peer: SocketAddr) -> Result<()> {
    // The member first recovers for a while, by deleting its reserve file. It cannot store this many more values.
    const BACKLOG_PUTS: u32 = 100;
    disk.fill()?;
    let (value, mut reported_puts) = (vec![b'v'; 1 << 20], 0);
    let is_reported = || {
        // A write may fail while the leader changes.
        let _ = writer.put(b"k", &value);
        let metrics = http_get(peer, "/metrics").unwrap_or_default();
        let mut series =
            metrics.lines().filter(|line| line.starts_with(r#"kontiki_member_stuck{cause="disk_full""#));
        let is_stuck = series.any(|line| line.ends_with(r#"member_name="m0"} 1"#));
        reported_puts = if is_stuck { reported_puts + 1 } else { 0 };
        reported_puts == BACKLOG_PUTS
    };
    assert!(wait_until(2 * HANG_TIMEOUT, is_reported).is_some(), "no peer reports the full disk");
    Ok(())
}
