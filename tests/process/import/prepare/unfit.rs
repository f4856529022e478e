//! Checks that a preparation which does not fit etcd's directory is never used.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use kontiki_tests::harness::client::expect_ok;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::server::{Binary, Site};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use super::{Import, Voter, flush, folder, try_run};
use crate::file_tree::read_tree;
use crate::import::rollback::assert_exit;
use crate::import::{as_strs, etcd_tool, rewind_database, run_tool, save_snapshot};
use crate::subject;

/// The reason for a preparation of another log.
const DISCONTINUED: &str = "etcd's WAL does not continue the prepared store";

/// Calls `spoil` twice, each time for a new member with the additional `flags`. It must leave a preparation that does
/// not fit, for `reason`. The switch must then import in full, and another run must build a store that is used.
fn check_unfit(flags: &[&str], reason: &str, spoil: impl Fn(&Binary, Voter) -> Result<Voter>) -> Result<()> {
    let etcd = Binary::etcd()?;
    let spoiled = || spoil(&etcd, Voter::start_at(&etcd, Site::new("prepare")?, flags)?);
    let voter = spoiled()?.switch(Import::Fallback)?;
    let log = voter.server.log();
    assert!(log.iter().any(|line| line.contains(reason)), "{log:#?}");
    assert!(!voter.verify_files()?.folder().exists());

    let voter = spoiled()?;
    flush(voter.address())?;
    assert_exit(&try_run(&voter.all_flags(), &[])?, 0, reason);
    voter.switch(Import::Prepared)?.verify_files().map(drop)
}

/// Checks a preparation in which `edit` has changed the largest file whose path begins with `name`.
fn check_edited(name: &str, reason: &str, edit: fn(&mut Vec<u8>)) -> Result<()> {
    check_unfit(&[], reason, |_, voter| {
        voter.prepare()?;
        let files = read_tree(&voter.folder())?.into_iter().filter(|(path, _)| path.starts_with(name));
        let (path, mut bytes) = files.max_by_key(|(_, bytes)| bytes.len()).context("no such file")?;
        edit(&mut bytes);
        fs::write(voter.folder().join(path), bytes)?;
        Ok(voter)
    })
}

/// Changes one byte in every KiB, because parts of the files are unused.
fn damage(bytes: &mut [u8]) {
    bytes.iter_mut().skip(40).step_by(1024).for_each(|byte| *byte ^= 1);
}

#[test]
#[ignore = "starts many servers"]
fn preparation_with_a_damaged_record_is_not_used() -> Result<()> {
    check_edited("record", "is damaged", |bytes| damage(bytes))?;
    check_edited("record", "is damaged", Vec::clear)
}

#[test]
#[ignore = "starts many servers"]
fn preparation_with_a_damaged_index_is_not_used() -> Result<()> {
    check_edited("index.db", "is unusable", Vec::clear)?;
    check_edited("index.db", "is unusable", |bytes| damage(bytes))
}

#[test]
#[ignore = "starts many servers"]
fn preparation_with_a_damaged_history_is_not_used() -> Result<()> {
    check_edited("history/", "is unusable", Vec::clear)?;
    check_edited("history/", "is unusable", |bytes| damage(bytes))
}

#[test]
#[ignore = "starts many servers"]
fn preparation_of_another_release_is_not_used() -> Result<()> {
    check_edited("record", "Kontiki 0.0.1 has prepared the store", |bytes| {
        let line = bytes.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let mut record: serde_json::Value = serde_json::from_slice(line).expect("the first line is JSON");
        record["release"] = "0.0.1".into();
        let line = record.to_string();
        *bytes = format!("{line}\n{:08x}\n", crc32c::crc32c(line.as_bytes())).into_bytes();
    })
}

#[test]
#[ignore = "starts many servers"]
fn preparation_of_another_member_is_not_used() -> Result<()> {
    check_unfit(&[], DISCONTINUED, |etcd, voter| {
        let other = Voter::start(etcd)?;
        other.prepare()?;
        fs::rename(other.folder(), voter.folder())?;
        Ok(voter)
    })
}

#[test]
#[ignore = "starts many servers"]
fn preparation_with_other_settings_is_not_used() -> Result<()> {
    check_unfit(&[], "another --election-timeout", |_, voter| {
        flush(voter.address())?;
        assert_exit(&try_run(&voter.all_flags(), &["--election-timeout=5000"])?, 0, "no difference");
        Ok(voter)
    })
}

#[test]
#[ignore = "writes 300 MiB"]
fn preparation_whose_part_of_the_wal_was_purged_is_not_used() -> Result<()> {
    check_unfit(&["--snapshot-count=10", "--max-wals=1"], DISCONTINUED, |etcd, voter| {
        voter.prepare()?;
        let mut client = voter.client()?;
        (0..150).try_for_each(|_| expect_ok(client.put(b"large", &vec![1; 1 << 20])).map(drop))?;
        // A store that had these versions would not be used after the next compaction either.
        let revision = expect_ok(client.status())?.header.unwrap_or_default().revision;
        expect_ok(client.compact(revision, true))?;
        // etcd purges its WAL when it starts, and otherwise only every 30 seconds.
        let voter = voter.restart(etcd, |_| Ok(()))?;
        let first = voter.server.site().member_dir().join("wal/0000000000000000-0000000000000000.wal");
        wait_until(HANG_TIMEOUT, || !first.exists()).context("etcd has not purged its WAL")?;
        Ok(voter)
    })
}

/// etcd is restored twice from one snapshot, so its IDs, terms and indexes repeat. Only one value differs.
#[test]
#[ignore = "starts many servers"]
fn preparation_from_before_a_restore_is_not_used() -> Result<()> {
    check_unfit(&[], DISCONTINUED, |etcd, mut voter| {
        let snapshot = voter.server.site().data_dir().with_file_name("snapshot.db");
        save_snapshot(etcd, voter.address(), &snapshot)?;
        for value in [b"old", b"new"] {
            voter = voter.restart(etcd, |site| restore(etcd, site, &snapshot))?;
            expect_ok(voter.client()?.put(b"restored", value))?;
            flush(voter.address())?;
            if value == b"old" {
                voter.prepare()?;
            }
        }
        Ok(voter)
    })
}

/// The restored member has the same IDs as the old directory, and at first a lower index.
#[test]
#[ignore = "waits for the directory to catch up"]
fn directory_that_a_restore_has_left_behind_fails_the_check_and_the_rehearsal() -> Result<()> {
    let etcd = Binary::etcd()?;
    let voter = Voter::start(&etcd)?;
    let [snapshot, old] =
        ["snapshot.db", "abandoned"].map(|name| voter.server.site().data_dir().with_file_name(name));
    flush(voter.address())?;
    save_snapshot(&etcd, voter.address(), &snapshot)?;
    let mut voter = voter.restart(&etcd, |site| {
        anyhow::ensure!(Command::new("cp").arg("-a").args([&site.data_dir(), &old]).status()?.success());
        restore(&etcd, site, &snapshot)
    })?;
    let (flags, old) = (voter.all_flags(), format!("--data-dir={}", old.display()));
    for _ in 0..2 {
        voter.prepare()?;
        for command in ["check", "prepare"] {
            let args = [&["migrate", command], &as_strs(&flags)[..], &[&old]].concat();
            assert_exit(&subject::kontiki()?.run(&args, HANG_TIMEOUT)?, 1, "etcd does not use");
        }
        (0..3).try_for_each(|_| voter.write())?;
    }
    Ok(())
}

/// Replaces etcd's files with those of a restored `snapshot`, and keeps a preparation.
fn restore(etcd: &Binary, site: &Site, snapshot: &Path) -> Result<()> {
    let old = snapshot.with_file_name("old");
    fs::rename(site.data_dir(), &old)?;
    let mut args = vec!["snapshot".into(), "restore".into(), snapshot.display().to_string()];
    args.extend(site.flags().into_iter().filter(|flag| !flag.contains("client") && !flag.contains("listen")));
    run_tool(&etcd_tool(etcd, "etcdutl")?, &args, 0)?;
    if old.join("member/prepared").exists() {
        fs::rename(old.join("member/prepared"), folder(site))?;
    }
    Ok(fs::remove_dir_all(old)?)
}

#[test]
#[ignore = "is too slow for CI"]
fn preparation_that_is_ahead_of_the_database_is_not_used() -> Result<()> {
    let etcd = Binary::etcd()?;
    let mut voter = Voter::start(&etcd)?;
    let snapshot = voter.server.site().data_dir().with_file_name("snapshot.db");
    save_snapshot(&etcd, voter.address(), &snapshot)?;
    voter.write()?;
    voter.prepare()?;
    let voter = voter.replace(&subject::kontiki()?, |site| rewind_database(&site.data_dir(), &snapshot))?;
    Import::Fallback.assert_logged(&voter.server.log());
    Ok(())
}

/// The preparation outlives the switch, because its command holds the lock.
#[test]
#[ignore = "waits for the lock of a stopped process"]
fn preparation_from_before_a_rollback_is_not_used() -> Result<()> {
    check_unfit(&[], DISCONTINUED, |etcd, voter| {
        let mut following = voter.follow()?;
        following.0.pause()?;
        let voter = voter.switch(Import::Fallback)?;
        following.0.kill()?;
        voter.roll_back(etcd)
    })
}

/// With a longer election timeout than etcd's, the command raises the TTL of a short lease further than etcd does.
#[test]
fn difference_disqualifies_the_preparation_until_it_is_removed() -> Result<()> {
    let etcd = Binary::etcd()?;
    let voter = Voter::start(&etcd)?;
    let flags = voter.all_flags();
    flush(voter.address())?;
    assert_exit(&try_run(&flags, &["--election-timeout=50000"])?, 0, "no difference");
    // The lease outlives the timeout of the command, but is shorter than the minimum of 75 s.
    let grant = pb::LeaseGrantRequest { id: 1 << 40, ttl: 70 };
    expect_ok::<()>(voter.client()?.call("/etcdserverpb.Lease/LeaseGrant", &grant))?;
    flush(voter.address())?;
    assert_exit(&try_run(&flags, &["--election-timeout=50000"])?, 1, "differs");
    let revoke = pb::LeaseRevokeRequest { id: grant.id };
    expect_ok::<()>(voter.client()?.call("/etcdserverpb.Lease/LeaseRevoke", &revoke))?;

    // Neither the end of the lease nor etcd's own flags make the command forget the difference.
    let before = read_tree(&voter.folder())?;
    assert!(before.contains_key("difference"), "{:?}", before.keys());
    flush(voter.address())?;
    assert_exit(&try_run(&flags, &[])?, 1, "That run had another --election-timeout");
    let check = [&["migrate", "check"], &as_strs(&flags)[..]].concat();
    assert_exit(&subject::kontiki()?.run(&check, HANG_TIMEOUT)?, 1, "FAILED   Rehearsal");
    let voter = voter.switch(Import::Fallback)?;
    let mut after = read_tree(&voter.folder())?;
    after.remove("stop");
    assert!(after == before, "the files have changed: {:?}", after.keys());
    assert_exit(&try_run(&flags, &["--remove"])?, 0, "");
    assert!(!voter.verify_files()?.folder().exists());
    Ok(())
}
