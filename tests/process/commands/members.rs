//! Checks `status`, `watch` and `put` while the members of a cluster fail one after the other.

use anyhow::Result;

use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use super::security::{enable_auth, reader_token};
use super::{Outcome, Tools};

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
