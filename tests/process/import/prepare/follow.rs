//! Runs `kontiki migrate prepare --follow` beside a sole voter, and ends it in each possible way.

use std::fs::{self, File};
use std::process::Command;

use anyhow::Result;
use kontiki_tests::harness::client::expect_ok;
use kontiki_tests::harness::disk::Disk;
use kontiki_tests::harness::model::verify_inserted;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::rollback::minor_version;
use kontiki_tests::harness::server::{Binary, Site};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::workload::{ClientOptions, RetryPolicy, Workload, current_revision};
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use rustix::process::Signal;

use super::{Import, Voter, start, try_run};
use crate::file_tree::read_tree;
use crate::import::random::wait_for_cluster_version;
use crate::import::rollback::assert_exit;
use crate::import::state;
use crate::subject;

test_each_release!(load_restarts_and_defragmentation_are_followed);

/// The load includes compactions. The switch happens under load as well, and ends the command.
fn load_restarts_and_defragmentation_are_followed(etcd: &Binary) -> Result<()> {
    let mut voter = Voter::start(etcd)?;
    let mut following = voter.follow()?;
    state::enable_auth(&mut voter.client()?)?;
    let clients = [ClientOptions { policy: RetryPolicy::Sticky, user: Some("root") }; 2];
    let workload = Workload::start(&[voter.address()], state::MIX, clients, subject::seed()? + 1);
    workload.wait_for_more_writes(50)?;
    expect_ok::<()>(voter.client()?.call("/etcdserverpb.Maintenance/Defragment", &()))?;
    following.catch_up(voter.address())?;
    voter = voter.restart(etcd, |_| Ok(()))?;
    workload.wait_for_more_writes(50)?;
    voter.server = start(etcd, voter.server.terminate()?.1, &voter.flags)?;
    workload.wait_for_more_writes(50)?;
    following.catch_up(voter.address())?;

    let voter = voter.restart(&subject::kontiki()?, |_| Ok(()))?;
    Import::Prepared.assert_logged(&voter.server.log());
    following.expect_exit(0, "")?;
    following.assert_rebuilds(0);
    workload.wait_for_more_writes(50)?;
    verify_inserted(&mut voter.client()?, &workload.stop()?.calls)?;
    assert!(!voter.verify_files()?.folder().exists());
    Ok(())
}

#[test]
#[ignore = "needs etcd 3.5 and 3.6"]
fn upgrades_of_etcd_are_followed() -> Result<()> {
    let mut voter = Voter::start(&Binary::etcd_3_5()?)?;
    let mut following = voter.follow()?;
    state::enable_auth(&mut voter.client()?)?;
    for etcd in [Binary::etcd_3_6()?, Binary::etcd()?] {
        voter.server = start(&etcd, voter.server.terminate()?.1, &voter.flags)?;
        wait_for_cluster_version(voter.address(), &minor_version(&etcd)?)?;
        voter.write()?;
        following.catch_up(voter.address())?;
    }
    following.assert_rebuilds(0);
    voter.switch(Import::Prepared).map(drop)
}

/// etcd starts new segments of its WAL meanwhile.
#[test]
#[ignore = "writes 200 MiB"]
fn compaction_shrinks_the_files() -> Result<()> {
    const WRITTEN_MIB: u64 = 200;
    let voter = Voter::start(&Binary::etcd()?)?;
    let mut following = voter.follow()?;
    let (mut client, mut random) = (voter.client()?, Random::new(subject::seed()?));
    let value: Vec<u8> = (0..1 << 17).flat_map(|_| random.bits().to_le_bytes()).collect();
    (0..WRITTEN_MIB).try_for_each(|_| expect_ok(client.put(b"large", &value)).map(drop))?;
    following.catch_up(voter.address())?;
    let size_mib = || {
        let files = fs::read_dir(voter.folder().join("history")).expect("the store has a history");
        files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum::<u64>() >> 20
    };
    assert!(wait_until(HANG_TIMEOUT, || size_mib() >= WRITTEN_MIB * 9 / 10).is_some(), "{} MiB", size_mib());
    let revision = current_revision(&mut client)?;
    expect_ok(client.compact(revision, true))?;
    following.catch_up(voter.address())?;
    assert!(wait_until(HANG_TIMEOUT, || size_mib() < WRITTEN_MIB / 2).is_some(), "{} MiB", size_mib());
    following.assert_rebuilds(0);
    voter.switch(Import::Prepared)?.verify_files().map(drop)
}

#[test]
#[ignore = "is too slow for CI"]
fn signal_keeps_the_preparation_and_remove_deletes_it() -> Result<()> {
    let voter = Voter::start(&Binary::etcd()?)?;
    let flags = voter.all_flags();
    assert_exit(&try_run(&flags, &["--remove"])?, 0, "");
    let mut following = voter.follow()?;
    assert_exit(&try_run(&flags, &[])?, 1, "is in use");
    following.0.signal(Signal::TERM)?;
    following.expect_exit(0, "with no difference")?;
    assert!(!voter.prepare()?.has_built);

    let mut following = voter.follow()?;
    assert_exit(&try_run(&flags, &["--remove"])?, 0, "");
    following.expect_exit(0, "")?;
    assert!(!voter.folder().exists());
    voter.switch(Import::Unprepared).map(drop)
}

/// A copy takes the place of the directory, as after a failed `kubeadm upgrade`.
#[test]
#[ignore = "is too slow for CI"]
fn command_exits_if_the_directory_moves() -> Result<()> {
    let etcd = Binary::etcd()?;
    let mut voter = Voter::start(&etcd)?;
    for is_replaced in [false, true] {
        let mut following = voter.follow()?;
        voter = voter.replace(&etcd, |site| {
            let (data, moved) = (site.data_dir(), site.data_dir().with_file_name("moved"));
            following.0.pause()?;
            fs::rename(&data, &moved)?;
            if is_replaced {
                assert!(Command::new("cp").arg("-a").args([&moved, &data]).status()?.success());
            }
            let before = read_tree(&data).ok();
            following.0.signal(Signal::CONT)?;
            following.expect_exit(1, "moved")?;
            assert!(read_tree(&data).ok() == before, "the command has written to the former path");
            if !is_replaced {
                fs::rename(moved, data)?;
            }
            Ok(())
        })?;
    }
    voter.prepare()?;
    voter.switch(Import::Prepared).map(drop)
}

#[test]
#[ignore = "waits for the lock of a stopped process"]
fn switch_leaves_the_files_of_a_stopped_command_alone() -> Result<()> {
    let voter = Voter::start(&Binary::etcd()?)?;
    let mut following = voter.follow()?;
    following.0.pause()?;
    let before = read_tree(&voter.folder())?;
    let voter = voter.switch(Import::Fallback)?;
    let mut after = read_tree(&voter.folder())?;
    after.remove("stop");
    assert!(after == before, "the files have changed: {:?}", after.keys());
    following.0.signal(Signal::CONT)?;
    following.expect_exit(0, "")?;
    assert!(!voter.verify_files()?.folder().exists());
    Ok(())
}

#[test]
#[ignore = "needs root for a loop device"]
fn command_gives_up_its_files_before_the_disk_is_full() -> Result<()> {
    const FREE_BYTES: u64 = 200 << 20;
    let site = Site::new("prepare")?;
    let disk = Disk::mount(&site.data_dir())?;
    let filler = File::create(site.data_dir().join("filler"))?;
    let fill = || -> Result<()> {
        let space = fstatvfs(&filler)?;
        Ok(fallocate(&filler, FallocateFlags::empty(), 0, space.f_bavail * space.f_frsize - FREE_BYTES)?)
    };
    let mut voter = Voter::start_at(&Binary::etcd()?, site, &[])?;
    let mut following = voter.follow()?;
    fill()?;
    voter.write()?;
    following.expect_exit(1, "MiB are free")?;
    assert!(!voter.folder().exists());
    assert_exit(&try_run(&voter.all_flags(), &[])?, 1, "MiB are free");
    assert!(!voter.folder().exists());

    // The switch needs less space than the command keeps free.
    filler.set_len(0)?;
    voter.prepare()?;
    fill()?;
    // The disk must be unmounted before the site is removed.
    let _site = voter.switch(Import::Prepared)?.server.kill()?;
    drop(disk);
    Ok(())
}
