//! Checks what `status` says about members that have lost their data.

use anyhow::Result;

use kontiki_tests::harness::client::http_get;
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;

use super::security::enable_auth;
use super::split::at;
use super::{Tools, without_fsync};
use crate::lost_member::{put, wipe};

const RECOVER: &str = "`kontiki recover --help`";

fn members_without_their_wal_are_named_and_reveal_nothing_else(binary: &Binary) -> Result<()> {
    let (tools, scratch) = (Tools::find()?, Scratch::new("commands-lost-wal")?);
    let binary = without_fsync(binary.clone());
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), 3)?;
    let clients = cluster.clients();
    let all = at(&tools, &clients);
    (0..3).try_for_each(|index| cluster.stop(index))?;
    for index in 0..2 {
        for entry in std::fs::read_dir(cluster.members()[index].dir().join("data/member/log"))? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "walseg") {
                std::fs::remove_file(path)?;
            }
        }
        cluster.launch(index)?;
    }
    let expect_both_named = |texts: [&str; 2]| {
        all.kontiki_until("status", |status| {
            let is_named = |name| status.has_failed_with(&format!("Member {name} has lost its WAL"));
            let has_texts = texts.into_iter().chain(["ROLE", RECOVER]).all(|text| status.contains(text));
            is_named("m0") && is_named("m1") && has_texts
        })
    };
    expect_both_named(["All members that respond wait for a repair", "only those in --endpoints"])?;
    assert!(http_get(clients[0], "/status/data")?.contains(" 503 "));

    cluster.launch(2)?;
    expect_both_named(["The cluster cannot recover by itself", "Member m2 has no leader"])?;
    let json = all.kontiki("status -w json")?.json()?;
    assert!(json[0]["DataLoss"] == "wal" && json[2]["DataLoss"].is_null(), "{json}");
    Ok(())
}
test_with!(members_without_their_wal_are_named_and_reveal_nothing_else:
    frontend_thread,
    #[ignore = "waits for four election timeouts"] one_thread,
);

#[test]
fn empty_founding_is_not_taken_for_the_cluster() -> Result<()> {
    check_empty_founding(false)
}

#[test]
#[ignore = "waits for four election timeouts"]
fn empty_founding_is_reported_although_the_survivor_needs_a_login() -> Result<()> {
    check_empty_founding(true)
}

/// Lets two emptied members found a cluster while the third is down, and then starts the third.
fn check_empty_founding(has_auth: bool) -> Result<()> {
    let (tools, scratch) = (Tools::find()?, Scratch::new("commands-empty-founding")?);
    let binary = without_fsync(tools.kontiki.clone()).with_flags(&["--bcrypt-cost=4"]);
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), 3)?;
    let clients = cluster.clients();
    let all = at(&tools, &clients);
    put(clients[2], "old")?;
    if has_auth {
        enable_auth(&at(&tools, &clients[2..]))?;
    }
    cluster.stop(2)?;
    (0..2).try_for_each(|index| wipe(&mut cluster, index))?;
    (0..2).try_for_each(|index| cluster.launch(index))?;
    (0..2).try_for_each(|index| cluster.wait_ready(index))?;
    cluster.launch(2)?;

    let separate = "Member m2 runs, but belongs to another founding";
    let from_all = if has_auth { separate } else { "The revision has fallen from 2 to 1" };
    for (shell, text) in [(&at(&tools, &clients[..1]), separate), (&all, from_all)] {
        shell.kontiki_until("status", |status| {
            status.has_failed_with(text) && status.contains(RECOVER) && !status.contains("Repair a member")
        })?;
    }
    let metrics = http_get(clients[0], "/metrics")?;
    let is_flagged =
        |line: &&str| line.starts_with("kontiki_network_peer_of_other_founding") && line.ends_with(" 1");
    assert_eq!(metrics.lines().filter(is_flagged).count(), 1, "{metrics}");
    Ok(())
}
