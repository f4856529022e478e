//! Checks what `status` says about members that have lost their data.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, Result};

use kontiki_tests::harness::client::http_get;
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;

use super::security::enable_auth;
use super::split::at;
use super::{Tools, without_fsync};
use crate::lost_member::{assert_kept, assert_logs, has_key, move_away, put, put_back};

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

/// Lets two members without their volumes found a cluster while the third is down, and then starts the third. Then follows
/// the advice, for the earlier data if that `has_auth`, and for both sides in turn otherwise.
fn check_empty_founding(has_auth: bool) -> Result<()> {
    let (tools, scratch) = (Tools::find()?, Scratch::new("commands-empty-founding")?);
    let binary = without_fsync(tools.kontiki.clone()).with_flags(&["--bcrypt-cost=4"]);
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), 3)?;
    let clients = cluster.clients();
    let all = at(&tools, &clients);
    put(clients[2], "older")?;
    put(clients[2], "old")?;
    if has_auth {
        enable_auth(&at(&tools, &clients[2..]))?;
    }
    let volumes = start_two_without_volumes(&mut cluster)?;

    let separate = "Member m2 runs, but belongs to another founding";
    let from_all = if has_auth { separate } else { "The revision has fallen from 3 to 2" };
    for (shell, text) in [(&at(&tools, &clients[..1]), separate), (&all, from_all)] {
        shell.kontiki_until("status", |status| {
            status.has_failed_with(text)
                && !status.contains(RECOVER)
                && status.contains("etcdctl member remove")
                && !status.contains("Repair a member")
        })?;
    }
    let metrics = http_get(clients[0], "/metrics")?;
    let is_flagged =
        |line: &&str| line.starts_with("kontiki_network_peer_of_other_founding") && line.ends_with(" 1");
    assert_eq!(metrics.lines().filter(is_flagged).count(), 1, "{metrics}");
    for (path, status) in
        [("/health", 503), ("/readyz", 503), ("/health?serializable=true", 200), ("/livez", 200)]
    {
        let response = http_get(clients[0], path)?;
        assert_eq!(response.split(' ').nth(1), Some(status.to_string().as_str()), "{path}: {response}");
    }
    assert!(http_get(clients[0], "/status/data")?.contains("etcdctl member remove"));

    // These are the steps for the earlier data.
    let new_side = at(&tools, &clients[..1]);
    let saved = scratch.path().join("new.db").display().to_string();
    new_side.etcdctl(&advised(clients[0], "snapshot save")?.replace("NEW_FILE", &saved))?.succeeds();
    (0..2).try_for_each(|index| cluster.stop(index))?;
    (0..2).try_for_each(|index| put_back(&mut cluster, index, &volumes[index]))?;
    (0..2).try_for_each(|index| cluster.launch(index))?;
    (0..3).try_for_each(|index| cluster.wait_ready(index))?;
    if has_auth {
        assert!(
            has_key(clients[0], "old").is_err_and(|error| error.to_string().contains("user name is empty"))
        );
        return Ok(());
    }
    assert!(has_key(clients[0], "old")?);

    // These are the steps for the new cluster, whose refusal outlasts the third member and a restart.
    start_two_without_volumes(&mut cluster)?;
    cluster.stop(2)?;
    cluster.stop(0)?;
    cluster.launch(0)?;
    cluster.wait_ready(0)?;
    new_side.etcdctl(&advised(clients[0], "member remove")?)?.succeeds();
    put(clients[0], "after the removal")?;
    assert!(has_key(clients[1], "new")? && !has_key(clients[1], "old")?);
    assert_kept(&binary, &move_away(&mut cluster, 2)?, "old")
}

/// Stops three members, lets the first two found a cluster that takes a write, and starts the third. Returns the original
/// data directories of the two once they refuse requests.
fn start_two_without_volumes(cluster: &mut Cluster) -> Result<[PathBuf; 2]> {
    (0..3).try_for_each(|index| cluster.stop(index))?;
    let volumes = [move_away(cluster, 0)?, move_away(cluster, 1)?];
    (0..2).try_for_each(|index| cluster.launch(index))?;
    (0..2).try_for_each(|index| cluster.wait_ready(index))?;
    put(cluster.clients()[0], "new")?;
    cluster.launch(2)?;
    (0..2).for_each(|index| assert_logs(cluster, index, "refusing requests for keys"));
    Ok(volumes)
}

/// Returns the arguments of the `etcdctl` command that begins with `words` in the error of a read at `address`.
fn advised(address: SocketAddr, words: &str) -> Result<String> {
    let error = has_key(address, "old").err().context("the member serves keys")?.to_string();
    let mut commands = error.split('`').filter_map(|text| text.strip_prefix("etcdctl "));
    Ok(commands.find(|command| command.starts_with(words)).context(error.clone())?.to_owned())
}
