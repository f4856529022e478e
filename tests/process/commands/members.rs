//! Checks `status`, `watch` and `put` while the members of a cluster fail one after the other.

use crate::{Failure, HANG_TIMEOUT};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;

use super::security::{enable_auth, reader_token};
use super::{Tools, ensure_equal, eventually};

pub(super) fn run(tools: &Tools, binary: &Binary) -> Result<()> {
    let mut binary = binary.clone();
    binary.flags.push("--bcrypt-cost=4".into());
    let scratch = Scratch::new("commands-cluster")?;
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), 3)?;
    let leader = cluster.wait_leader()?;
    // The followers fail first, so that no election is needed.
    let order = [(leader + 1) % 3, (leader + 2) % 3, leader];
    let [first, second, last] = order.map(|index| cluster.clients()[index]);
    let one = tools.with(format!("--endpoints {last}"));
    let all = tools.with(format!("--endpoints {first},{second},{last}"));

    // A member's client URLs reach the others some time after it has started.
    eventually(|| one.kontiki("status")?.succeeds())?;
    let members = one.kontiki("status -w json")?.succeeds()?.json()?;
    let is_kontiki = binary.path == tools.kontiki.path;
    for index in 0..3 {
        ensure_equal("the name", members[index]["Name"].as_str(), Some(&format!("m{index}")))?;
        ensure_equal("whether it is Kontiki", members[index]["KontikiVersion"].is_string(), is_kontiki)?;
    }

    let mut watch = all.spawn("watch k --rev 1")?;
    all.kontiki("put k before")?.succeeds()?;
    watch.wait_for_line("before", HANG_TIMEOUT);
    cluster.kill(order[0])?;
    all.kontiki("put k after")?.prints("Wrote 1 key at revision 3\n")?;
    watch.wait_for_line("after", HANG_TIMEOUT);
    watch.kill()?;
    let mut lines = watch.lines();
    lines.retain(|line| !line.contains("http://"));
    ensure_equal("the output of watch", lines.join(",").as_str(), "PUT,k,before,PUT,k,after")?;
    one.kontiki("status")?.fails_with(&format!("Member m{} is unreachable", order[0]))?;

    enable_auth(&one)?;
    let with_token =
        tools.with(format!("--endpoints {first},{last} --auth-jwt-token {}", reader_token(last)?));
    cluster.kill(order[1])?;
    eventually(|| {
        with_token.kontiki("status")?.fails_with("has no leader")?.mentions("A quorum needs 2 of the 3")
    })?;
    with_token.kontiki("get k --consistency s")?.prints("k\nafter\n")?;
    // These two wait for a timeout. It is short, so on a slow machine an earlier request may run into it.
    eventually(|| {
        let outcome = all.kontiki("status --user root:pw --command-timeout 500ms")?;
        outcome.fails_with("lost its quorum")?.mentions(&format!("{last} is running"))
    })?;
    eventually(|| with_token.kontiki("put k lost --command-timeout 500ms")?.fails_with("may or may not"))
}
