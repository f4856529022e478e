//! Checks what happens when a member is started with an empty data directory although it has run before.
//!
//! A member that can name its peers must be repaired by the leader. A member whose `--initial-cluster` names
//! only itself founds a new cluster, and must stop when it meets the old one.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Result;

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Binary, Process, Server, Site};
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use crate::subject;

/// Logged by a member that has learnt that it has run before.
const HAS_RUN_BEFORE: &str = "this member has run before but its data is gone";

/// Logged by a member that has founded a second cluster, when it stops and at every later start.
const REFOUNDED: &str = "lost its data and founded a new cluster";

/// Logged by a member whose peer belongs to an unrelated cluster with the same ID.
pub(crate) const OTHER_FOUNDING: &str = "belongs to another founding of the cluster";

/// Empties a follower and then the leader, whose successor needs the vote of the repaired follower.
#[test]
fn wiped_follower_and_wiped_leader_are_repaired() -> Result<()> {
    let binary = &subject::kontiki()?;
    let scratch = Scratch::new("lost-member")?;
    let mut cluster = Cluster::start(binary, Network::Loopback, scratch.path(), 3)?;
    for index in 0..3 {
        assert_eq!(count(&mut cluster, index, HAS_RUN_BEFORE), 0, "a first start counted as data loss");
    }
    for (role, distance, state) in [("follower", 1, "new"), ("leader", 0, "existing")] {
        let index = (cluster.wait_leader()? + distance) % 3;
        put(cluster.clients()[index], role)?;
        wipe(&mut cluster, index)?;
        cluster.set_initial_cluster(index, state);
        cluster.launch(index)?;
        expect_repair(&mut cluster, index, role)?;
    }
    Ok(())
}

/// Checks that a member that starts empty while its peers are down learns of its loss when they return.
#[test]
fn wiped_member_that_starts_before_its_peers_is_repaired() -> Result<()> {
    let scratch = Scratch::new("lost-member")?;
    let mut cluster = Cluster::start(&subject::kontiki()?, Network::Loopback, scratch.path(), 3)?;
    put(cluster.clients()[0], "peers down")?;
    (0..3).try_for_each(|index| cluster.kill(index))?;
    wipe(&mut cluster, 0)?;
    cluster.set_initial_cluster(0, "new");
    cluster.launch(0)?;
    assert_logs(&mut cluster, 0, "serving peer traffic");
    // The restart shows that the directory does not pass for a used one once it has been initialized.
    cluster.kill(0)?;
    cluster.launch(0)?;
    cluster.launch(1)?;
    assert_logs(&mut cluster, 0, HAS_RUN_BEFORE);
    cluster.launch(2)?;
    expect_repair(&mut cluster, 0, "peers down")?;

    // The repaired member counts toward the quorum again.
    cluster.wait_ready(1)?;
    cluster.kill(2)?;
    cluster
        .retry_on_leader("two members cannot commit", |client| client.put(b"two", b"members").ok()?.ok())?;
    Ok(())
}

/// Builds a cluster as kubeadm does, and empties the first member.
#[test]
fn refounded_first_member_stops() -> Result<()> {
    let binary = &subject::kontiki()?;
    let scratch = Scratch::new("lost-member")?;
    let mut cluster = Cluster::start(binary, Network::Loopback, scratch.path(), 1)?;
    (0..2).try_for_each(|_| cluster.add(None))?;
    let clients = cluster.clients();
    put(clients[0], "old")?;
    wipe(&mut cluster, 0)?;

    // The new cluster accepts a write and is restarted before it meets the old one.
    (1..3).try_for_each(|index| cluster.kill(index))?;
    cluster.launch(0)?;
    cluster.wait_ready(0)?;
    put(clients[0], "new")?;
    cluster.kill(0)?;
    (0..3).try_for_each(|index| cluster.launch(index))?;
    expect_refounded_exit(&mut cluster, 0)?;
    (1..3).try_for_each(|index| cluster.wait_ready(index))?;
    assert!(has_key(clients[1], "old")? && !has_key(clients[1], "new")?, "the logs were merged");

    // The member stays stopped even if no peer reaches it.
    (1..3).try_for_each(|index| cluster.pause(index, true))?;
    cluster.launch(0)?;
    expect_refounded_exit(&mut cluster, 0)?;
    (1..3).try_for_each(|index| cluster.pause(index, false))?;

    let data_dir = cluster.members()[0].dir().join("data").display().to_string();
    let exit = binary.run(&["utl", "verify", &data_dir], HANG_TIMEOUT)?;
    assert!(
        !exit.status.success() && exit.output.iter().any(|line| line.contains(REFOUNDED)),
        "utl verify did not report the new cluster: {:?}",
        exit.output
    );

    // These are the steps that its message gives.
    wipe(&mut cluster, 0)?;
    cluster.set_initial_cluster(0, "existing");
    cluster.launch(0)?;
    expect_repair(&mut cluster, 0, "old")
}

/// Empties a member that has joined, and starts it with the flags that `kubeadm upgrade` leaves behind. They
/// give its new cluster another ID than the old one.
#[test]
fn refounded_joined_member_stops_unless_it_is_forced() -> Result<()> {
    let (binary, scratch) = (&subject::kontiki()?, Scratch::new("lost-member")?);
    let mut cluster = Cluster::start(binary, Network::Loopback, scratch.path(), 1)?;
    (0..2).try_for_each(|_| cluster.add(None))?;
    put(cluster.clients()[0], "old")?;
    let alone = format!("--initial-cluster=m1=http://{}", cluster.members()[1].addrs.peer);
    let upgraded = binary.clone().with_flags(&[&alone, "--initial-cluster-state=new"]);
    wipe(&mut cluster, 1)?;
    launch_with(&mut cluster, 1, &upgraded)?;
    expect_refounded_exit(&mut cluster, 1)?;
    assert_eq!(
        count(&mut cluster, 0, "cluster ID mismatch"),
        0,
        "start scripts delete the data after this text"
    );

    // Its message gives two ways out. The first is to keep the new cluster.
    launch_with(&mut cluster, 1, &upgraded.clone().with_flags(&["--force-new-cluster"]))?;
    cluster.wait_ready(1)?;
    assert_logs(&mut cluster, 0, "cluster ID mismatch");
    put(cluster.clients()[1], "new")?;

    wipe(&mut cluster, 1)?;
    cluster.set_initial_cluster(1, "existing");
    launch_with(&mut cluster, 1, binary)?;
    expect_repair(&mut cluster, 1, "old")
}

/// With one of three members emptied and another gone, no membership change can be committed.
#[test]
#[ignore = "waits for a reminder in the log"]
fn advice_for_an_emptied_member_without_a_quorum_works() -> Result<()> {
    let (binary, scratch) = (&subject::kontiki()?, Scratch::new("lost-member")?);
    let mut cluster = Cluster::start(binary, Network::Loopback, scratch.path(), 3)?;
    put(cluster.clients()[0], "old")?;
    // The intact member is the leader, and stays in office if the emptied one responds soon enough.
    for _ in 0..20 {
        let leader = cluster.wait_leader()?;
        if leader != 0 {
            cluster.stop(leader)?;
            cluster.launch(leader)?;
            cluster.wait_ready(leader)?;
        }
    }
    (1..3).try_for_each(|index| wipe(&mut cluster, index))?;
    cluster.launch(1)?;
    assert_logs(&mut cluster, 1, "or is gone for good, follow");
    assert_eq!(count(&mut cluster, 1, "member remove"), 0);

    cluster.stop(0)?;
    launch_with(&mut cluster, 0, &binary.clone().with_flags(&["--force-new-cluster"]))?;
    cluster.wait_ready(0)?;
    cluster.use_binary(binary.clone());
    std::fs::create_dir(cluster.members()[2].dir().join("data"))?;
    cluster.kill(1)?;
    for member in [cluster.remove(2)?, cluster.remove(1)?] {
        cluster.add(Some(member))?;
    }
    assert!(has_key(cluster.clients()[2], "old")?);
    Ok(())
}

/// A repaired member does not overwrite a peer that is behind, if the only member that could confirm its data
/// is gone.
#[test]
#[ignore = "waits for a reminder in the log"]
fn advice_for_a_repaired_member_that_cannot_be_verified_works() -> Result<()> {
    let binary = &subject::kontiki()?.with_flags(&["--snapshot-count=10", "--snapshot-catchup-entries=5"]);
    let scratch = Scratch::new("lost-member")?;
    let mut cluster = Cluster::start(binary, Network::Loopback, scratch.path(), 3)?;
    cluster.stop(2)?;
    cluster.wait_leader()?;
    (0..30).try_for_each(|key| put(cluster.clients()[0], &key.to_string()))?;
    (0..2).try_for_each(|index| cluster.stop(index))?;
    std::fs::write(cluster.members()[0].dir().join("data/member/repair.unverified"), [])?;
    [0, 2].into_iter().try_for_each(|index| cluster.launch(index))?;
    assert_logs(&mut cluster, 0, "repair from peers started");
    assert_logs(&mut cluster, 0, "elected leader");
    let advice = "The comparison needs a quorum of members that are up to date";
    assert!(process(&mut cluster, 0).wait_for_line(advice, 2 * HANG_TIMEOUT));

    cluster.stop(0)?;
    launch_with(&mut cluster, 0, &binary.clone().with_flags(&["--force-new-cluster"]))?;
    cluster.wait_ready(0)?;
    assert!(has_key(cluster.clients()[0], "29")?);
    Ok(())
}

/// With one of five members emptied and another gone, the repair completes when that one is removed.
#[test]
#[ignore = "waits for a reminder in the log"]
fn advice_for_an_emptied_member_with_a_leader_works() -> Result<()> {
    let scratch = Scratch::new("lost-member")?;
    let mut cluster = Cluster::start(&subject::kontiki()?, Network::Loopback, scratch.path(), 5)?;
    put(cluster.clients()[0], "old")?;
    cluster.kill(4)?;
    wipe(&mut cluster, 3)?;
    cluster.launch(3)?;
    assert_logs(&mut cluster, 3, "`etcdctl member remove`");

    cluster.remove(4)?;
    expect_repair(&mut cluster, 3, "old")?;
    cluster.kill(2)?;
    cluster.retry_on_leader("three members cannot commit", |client| client.put(b"new", b"").ok()?.ok())?;
    Ok(())
}

/// Starts an emptied member on a file system that has room for its WAL, but not for the leader's snapshot.
#[test]
#[ignore = "needs user namespaces"]
fn snapshot_that_does_not_fit_is_reported_and_arrives_when_space_is_freed() -> Result<()> {
    let binary = &subject::kontiki()?.with_flags(&["--snapshot-count=10", "--snapshot-catchup-entries=5"]);
    let scratch = Scratch::new("lost-member")?;
    let mut cluster = Cluster::start(binary, Network::Loopback, scratch.path(), 3)?;
    let mut client = Client::open(cluster.clients()[0])?;
    for key in 0..100u8 {
        expect_ok(client.put(&[key], &[key; 1 << 20]))?;
    }
    // The restart writes a checkpoint, after which the log is no longer available.
    (0..3).try_for_each(|index| cluster.stop(index))?;
    (0..2).try_for_each(|index| cluster.launch(index))?;
    let leader = cluster.wait_leader()?;
    let dir = cluster.members()[2].dir().display().to_string();
    let script = r#"mount -t tmpfs -o size=400m none "$0" && fallocate -l 290m "$0/filler" && exec "$@""#;
    let wrapper = ["unshare", "--map-root-user", "--mount", "sh", "-c", script, &dir].map(str::to_owned);
    cluster.launch_with_wrapper(2, &wrapper)?;
    assert_logs(&mut cluster, 2, "the leader's snapshot does not fit on this disk");
    assert_logs(&mut cluster, 2, "cannot catch up. Free space on the disk, or enlarge it\"");
    assert_logs(&mut cluster, leader, "a snapshot does not fit on the disk of a member");

    std::fs::remove_file(format!("/proc/{}/root{dir}/filler", process(&mut cluster, 2).id()))?;
    expect_repair(&mut cluster, 2, "a")
}

/// Bootstraps all members again, and then gives one its old data directory back.
#[test]
fn stale_member_does_not_stop_or_join_a_new_cluster() -> Result<()> {
    let binary = &subject::kontiki()?;
    let scratch = Scratch::new("lost-member")?;
    let mut cluster = Cluster::start(binary, Network::Loopback, scratch.path(), 3)?;
    let clients = cluster.clients();
    put(clients[2], "old")?;
    cluster.stop(2)?;
    let stale = move_away(&mut cluster, 2)?;
    (0..2).try_for_each(|index| wipe(&mut cluster, index))?;
    (0..3).try_for_each(|index| cluster.launch(index))?;
    (0..3).try_for_each(|index| cluster.wait_ready(index))?;
    cluster.stop(2)?;
    put_back(&mut cluster, 2, &stale)?;
    cluster.launch(2)?;
    (0..3).for_each(|index| assert_logs(&mut cluster, index, OTHER_FOUNDING));
    put(clients[0], "new")?;
    assert!(!has_key(clients[1], "old")?, "the logs were merged");
    assert!(
        cluster.members().iter_mut().all(|member| member.process().is_some_and(Process::is_running)),
        "a member exited"
    );
    Ok(())
}

#[test]
fn advice_for_a_removed_member_keeps_its_data() -> Result<()> {
    let (binary, scratch) = (&subject::kontiki()?, Scratch::new("lost-member")?);
    let mut cluster = Cluster::start(binary, Network::Loopback, scratch.path(), 3)?;
    put(cluster.clients()[2], "old")?;
    cluster.stop(2)?;
    // The removal deletes the directory that it finds.
    let (detached, data) = (move_away(&mut cluster, 2)?, cluster.members()[2].dir().join("data"));
    std::fs::create_dir(&data)?;
    let member = cluster.remove(2)?;
    std::fs::rename(&detached, &data)?;
    let flags = member.flags();
    let exit = binary.run(&flags.iter().map(String::as_str).collect::<Vec<_>>(), HANG_TIMEOUT)?;
    assert!(exit.output.concat().contains("to bring it back, move its data directory away"), "{exit:?}");

    std::fs::rename(&data, &detached)?;
    cluster.add(Some(member))?;
    assert!(has_key(cluster.clients()[2], "old")?);
    assert_kept(binary, &detached, "old")
}

/// Moves the data directory of a stopped member away, and returns its new path.
pub(crate) fn move_away(cluster: &mut Cluster, index: usize) -> Result<PathBuf> {
    let [data, kept] = ["data", "kept"].map(|name| cluster.members()[index].dir().join(name));
    std::fs::rename(data, &kept)?;
    Ok(kept)
}

/// Replaces the data directory of a stopped member with the one that [`move_away`] has returned as `kept`.
pub(crate) fn put_back(cluster: &mut Cluster, index: usize, kept: &Path) -> Result<()> {
    let data = cluster.members()[index].dir().join("data");
    std::fs::remove_dir_all(&data)?;
    Ok(std::fs::rename(kept, data)?)
}

/// Checks that a server which is restored from an export of the data directory `kept` has `key`.
pub(crate) fn assert_kept(binary: &Binary, kept: &Path, key: &str) -> Result<()> {
    let site = Site::new("kept")?;
    let [kept, file, data] =
        [kept, &kept.with_extension("db"), &site.data_dir()].map(|path| path.display().to_string());
    for args in [&["export", &kept, &file][..], &["restore", &file, "--data-dir", &data, "--bump-revision=0"]]
    {
        let exit = binary.run(&[&["utl", "snapshot"], args].concat(), HANG_TIMEOUT)?;
        assert!(exit.status.success(), "{exit:?}");
    }
    let server = Server::start_at(binary, site, &[]).map_err(|(error, _)| error)?;
    assert!(has_key(server.client(), key)?, "{kept} lacks the key {key:?}");
    Ok(())
}

/// Kills a member and deletes its data directory.
pub(crate) fn wipe(cluster: &mut Cluster, index: usize) -> Result<()> {
    cluster.kill(index)?;
    Ok(std::fs::remove_dir_all(cluster.members()[index].dir().join("data"))?)
}

fn launch_with(cluster: &mut Cluster, index: usize, binary: &Binary) -> Result<()> {
    cluster.use_binary(binary.clone());
    Ok(cluster.launch(index)?)
}

fn process(cluster: &mut Cluster, index: usize) -> &mut Process {
    cluster.members()[index].process().expect("the member has been launched")
}

/// Counts the log lines of the member's current process that contain `text`.
pub(crate) fn count(cluster: &mut Cluster, index: usize, text: &str) -> usize {
    process(cluster, index).lines().iter().filter(|line| line.contains(text)).count()
}

#[track_caller]
pub(crate) fn assert_logs(cluster: &mut Cluster, index: usize, text: &str) {
    let process = process(cluster, index);
    assert!(
        process.wait_for_line(text, HANG_TIMEOUT),
        "member {index} did not log {text:?}; log: {:#?}",
        process.lines()
    );
}

/// Checks that a member notices its loss, becomes ready and has `key` again.
fn expect_repair(cluster: &mut Cluster, index: usize, key: &str) -> Result<()> {
    assert_logs(cluster, index, HAS_RUN_BEFORE);
    cluster.wait_ready(index)?;
    assert!(has_key(cluster.clients()[index], key)?, "the repaired member lacks the key {key:?}");
    Ok(())
}

fn expect_refounded_exit(cluster: &mut Cluster, index: usize) -> Result<()> {
    assert_logs(cluster, index, REFOUNDED);
    let status = process(cluster, index).wait(HANG_TIMEOUT)?;
    assert!(status.is_some_and(|status| !status.success()), "the exit status is {status:?}");
    Ok(())
}

pub(crate) fn put(address: SocketAddr, key: &str) -> Result<()> {
    expect_ok(Client::open(address)?.put(key.as_bytes(), b"value"))?;
    Ok(())
}

pub(crate) fn has_key(address: SocketAddr, key: &str) -> Result<bool> {
    Ok(!expect_ok(Client::open(address)?.range(&get(key)))?.kvs.is_empty())
}
