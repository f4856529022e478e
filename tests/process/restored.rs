//! Checks what happens when an operator restores only some members of a cluster, or uses different snapshots.

use std::path::{Path, PathBuf};

use anyhow::Result;

use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use crate::lost_member::{OTHER_FOUNDING, assert_kept, assert_logs, count, has_key, move_away, put, wipe};
use crate::subject;

/// Logged by an empty member that has met a restored one.
const STARTED_EMPTY: &str = "this member started empty, but another was restored";

#[test]
fn empty_member_beside_two_restored_ones_gets_their_data() -> Result<()> {
    let (binary, scratch) = (&subject::kontiki()?, Scratch::new("restored")?);
    let (mut cluster, [snapshot, _]) = wiped_cluster_with_snapshots(binary, scratch.path())?;
    // The empty member starts first, so that its election timeout is the first to expire.
    cluster.launch(0)?;
    assert_logs(&mut cluster, 0, "serving peer traffic");
    (1..3).try_for_each(|index| restore(binary, &mut cluster, index, &snapshot))?;
    (1..3).try_for_each(|index| cluster.launch(index))?;
    assert_logs(&mut cluster, 0, STARTED_EMPTY);
    assert_all_have(&mut cluster, "first")
}

#[test]
fn two_empty_members_wait_beside_a_restored_one_until_another_is_restored() -> Result<()> {
    let (binary, scratch) = (&subject::kontiki()?, Scratch::new("restored")?);
    let (mut cluster, [snapshot, _]) = wiped_cluster_with_snapshots(binary, scratch.path())?;
    restore(binary, &mut cluster, 0, &snapshot)?;
    cluster.launch(0)?;
    for index in 1..3 {
        cluster.launch(index)?;
        assert_logs(&mut cluster, index, STARTED_EMPTY);
    }
    assert!((0..3).all(|index| count(&mut cluster, index, "elected leader") == 0));

    // These are the steps that the message gives.
    wipe(&mut cluster, 1)?;
    restore(binary, &mut cluster, 1, &snapshot)?;
    cluster.launch(1)?;
    assert_all_have(&mut cluster, "first")
}

#[test]
fn member_restored_from_another_snapshot_keeps_its_data_until_it_is_emptied() -> Result<()> {
    let (binary, scratch) = (&subject::kontiki()?, Scratch::new("restored")?);
    let (mut cluster, [older, newer]) = wiped_cluster_with_snapshots(binary, scratch.path())?;
    for (index, snapshot) in [&older, &older, &newer].into_iter().enumerate() {
        restore(binary, &mut cluster, index, snapshot)?;
        cluster.launch(index)?;
    }
    cluster.wait_ready(0)?;
    put(cluster.clients()[0], "later")?;
    for index in 0..3 {
        assert_logs(&mut cluster, index, OTHER_FOUNDING);
        // Start scripts delete the data when they see one of these texts.
        assert_eq!(count(&mut cluster, index, "ID mismatch") + count(&mut cluster, index, "fatal"), 0);
    }
    cluster.stop(2)?;
    let report = export(binary, &mut cluster, 2, &scratch.path().join("kept.db"))?;
    assert!(report.contains("Exported revision 3 "), "{report}");
    assert!(!has_key(cluster.clients()[0], "second")?, "the stores were merged");

    // These are the steps that the message gives.
    wipe(&mut cluster, 2)?;
    cluster.launch(2)?;
    assert_all_have(&mut cluster, "later")
}

#[test]
fn member_left_from_an_earlier_restore_of_the_same_snapshot_is_kept_apart() -> Result<()> {
    let (binary, scratch) = (&subject::kontiki()?, Scratch::new("restored")?);
    let (mut cluster, [snapshot, _]) = wiped_cluster_with_snapshots(binary, scratch.path())?;
    for (count, key) in [(3, "earlier"), (2, "later")] {
        for index in 0..count {
            restore(binary, &mut cluster, index, &snapshot)?;
            cluster.launch(index)?;
        }
        (0..count).try_for_each(|index| cluster.wait_ready(index))?;
        put(cluster.clients()[count - 1], key)?;
        if count == 3 {
            (0..3).try_for_each(|index| cluster.stop(index))?;
            (0..2).try_for_each(|index| wipe(&mut cluster, index))?;
        }
    }
    cluster.launch(2)?;
    (0..3).for_each(|index| assert_logs(&mut cluster, index, OTHER_FOUNDING));
    assert!(has_key(cluster.clients()[0], "later")? && !has_key(cluster.clients()[0], "earlier")?);
    cluster.stop(2)?;
    let report = export(binary, &mut cluster, 2, &scratch.path().join("kept.db"))?;
    assert!(report.contains("Exported revision 3 "), "{report}");
    Ok(())
}

/// The restore gives the cluster other IDs than the flags of its members do.
#[test]
fn emptied_members_of_a_cluster_with_another_token_wait_or_are_repaired() -> Result<()> {
    let (binary, scratch) = (&subject::kontiki()?, Scratch::new("restored")?);
    let (mut cluster, [snapshot, _]) = wiped_cluster_with_snapshots(binary, scratch.path())?;
    for index in 0..3 {
        restore_with(binary, &mut cluster, index, &snapshot, &["--initial-cluster-token=restore-1"])?;
        cluster.launch(index)?;
    }
    assert_all_have(&mut cluster, "first")?;

    // One member starts empty while the others are down, so only a handshake can tell it its IDs.
    (1..3).try_for_each(|index| cluster.kill(index))?;
    wipe(&mut cluster, 0)?;
    cluster.launch(0)?;
    assert_logs(&mut cluster, 0, "serving peer traffic");
    (1..3).try_for_each(|index| cluster.launch(index))?;
    assert_logs(&mut cluster, 0, "lists its peer URL under other IDs");
    assert_logs(&mut cluster, 0, "stop all members of the old one, and move every data directory away");
    assert_all_have(&mut cluster, "first")?;

    // Two members start empty while the third is running.
    (0..2).try_for_each(|index| wipe(&mut cluster, index))?;
    for index in 0..2 {
        cluster.launch(index)?;
        assert_logs(&mut cluster, index, "stop its members and move their data directories away");
        assert_logs(&mut cluster, index, "repair from peers started");
    }
    assert_eq!(count(&mut cluster, 2, "ID mismatch"), 0, "start scripts delete the data after this text");

    // These are the steps that the message gives. The member with the data is kept apart when it returns.
    (0..3).try_for_each(|index| cluster.kill(index))?;
    (0..2).try_for_each(|index| move_away(&mut cluster, index).map(drop))?;
    (0..2).try_for_each(|index| cluster.launch(index))?;
    (0..2).try_for_each(|index| cluster.wait_ready(index))?;
    assert!(!has_key(cluster.clients()[0], "first")?);
    cluster.launch(2)?;
    assert_logs(&mut cluster, 2, OTHER_FOUNDING);
    assert_eq!(count(&mut cluster, 2, "ID mismatch"), 0, "start scripts delete the data after this text");

    // When its directory is moved away too, it joins the new cluster, and the old data can still be saved.
    cluster.kill(2)?;
    let kept = move_away(&mut cluster, 2)?;
    cluster.launch(2)?;
    cluster.wait_ready(2)?;
    assert_kept(binary, &kept, "first")
}

/// Returns three stopped members with empty data directories, a snapshot with the key `first`, and another
/// that also has the key `second`.
fn wiped_cluster_with_snapshots(binary: &Binary, dir: &Path) -> Result<(Cluster, [PathBuf; 2])> {
    let mut cluster = Cluster::start(binary, Network::Loopback, dir, 3)?;
    let files = ["first", "second"].map(|key| dir.join(key));
    for (index, key) in ["first", "second"].into_iter().enumerate() {
        put(cluster.clients()[index], key)?;
        // A graceful stop hands the leadership over, so that the next write does not wait for an election.
        cluster.stop(index)?;
        export(binary, &mut cluster, index, &files[index])?;
    }
    (0..3).try_for_each(|index| wipe(&mut cluster, index))?;
    Ok((cluster, files))
}

/// Exports the data of a stopped member, and returns the report.
fn export(binary: &Binary, cluster: &mut Cluster, index: usize, file: &Path) -> Result<String> {
    let (data_dir, file) = (cluster.members()[index].dir().join("data"), file.display().to_string());
    let exit =
        binary.run(&["utl", "snapshot", "export", &data_dir.display().to_string(), &file], HANG_TIMEOUT)?;
    assert!(exit.status.success(), "{exit:?}");
    Ok(exit.output.join("\n"))
}

fn restore(binary: &Binary, cluster: &mut Cluster, index: usize, file: &Path) -> Result<()> {
    restore_with(binary, cluster, index, file, &[])
}

fn restore_with(
    binary: &Binary,
    cluster: &mut Cluster,
    index: usize,
    file: &Path,
    flags: &[&str],
) -> Result<()> {
    let members = cluster.members();
    let initial: Vec<_> =
        members.iter().map(|member| format!("{}=http://{}", member.name, member.addrs.peer)).collect();
    let member = &members[index];
    let args = [
        file.display().to_string(),
        format!("--name={}", member.name),
        format!("--data-dir={}", member.dir().join("data").display()),
        format!("--initial-cluster={}", initial.join(",")),
        format!("--initial-advertise-peer-urls=http://{}", member.addrs.peer),
    ];
    let args =
        [&["utl", "snapshot", "restore", "--bump-revision=0"], flags, &args.each_ref().map(String::as_str)]
            .concat();
    let exit = binary.run(&args, HANG_TIMEOUT)?;
    assert!(exit.status.success(), "{exit:?}");
    Ok(())
}

fn assert_all_have(cluster: &mut Cluster, key: &str) -> Result<()> {
    for index in 0..3 {
        cluster.wait_ready(index)?;
        assert!(has_key(cluster.clients()[index], key)?, "member {index} lacks the key {key:?}");
    }
    Ok(())
}
