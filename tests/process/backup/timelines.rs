//! Checks what happens to a backup when its cluster is emptied or restored.

use anyhow::Result;
use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Server, Site};

use super::{Check, PROGRESS_TIMEOUT, Variant};

/// The empty member has the old cluster ID. While no backup runs, it passes the old revision and Raft index and
/// compacts, so that only its founding shows that it is another store.
#[test]
fn member_that_comes_back_empty_does_not_displace_the_backup() -> Result<()> {
    let check = &mut Check::start(Variant::OneMember)?;
    let backup = check.start_backup(&[])?;
    backup.wait_for_revision(1)?;
    check.stop(backup)?;
    let lost = *check.source.samples.last().expect("there are samples");
    check.replace_the_store(None)?;
    check.source.write(30)?;
    check.source.compact(check.source.revision)?;

    // A copy would look the same, and would have the cluster ID in its flags if the original has it there.
    let (before, cluster, store) = (check.chains()?, check.new_cluster_flag()?, check.new_store_flag()?);
    for flags in [&[][..], &[cluster.as_str()]] {
        let mut refused = check.start_backup(flags)?;
        let status = refused.process.wait(PROGRESS_TIMEOUT)?.and_then(|status| status.code());
        assert!(status == Some(1) && refused.count_lines(&store) == 1, "{:?}", refused.process.lines());
    }
    assert_eq!(check.chains()?, before, "a process for another store has written something");

    let backup = check.start_backup(&["--snapshot-interval=1s", "--retain=1s", &store])?;
    backup.wait_for_line("chain 1 is the last backup of a store")?;
    let is_expiry = |line: &String| line.contains("deleted ") && line.contains("/chain-000002/snapshot-");
    backup.wait("the expiry of a newer snapshot", || backup.process.lines().iter().any(is_expiry))?;
    assert_eq!((backup.metric("abandoned_chains"), check.abandoned()?), (Some(1.0), vec![1]));
    let scratch = Scratch::new("backup-file")?;
    let file = format!("--snapshot-file={}", scratch.path().join("restored.db").display());
    for flags in [&[&file[..]][..], &[&file, "--to-time=0s ago"]] {
        let (succeeded, output) = check.try_command("restore", flags)?;
        let has_asked = output.contains("--chain 1: cluster") && output.contains("--chain 2: cluster");
        assert!(!succeeded && has_asked, "a restore has not asked for the chain: {output}");
    }
    check.restore_and_compare(lost, &["--chain=1"])?;

    let (succeeded, output) = check.try_command("remove", &["--chain=2", "--yes"])?;
    assert!(!succeeded && output.contains("Stop the backup process"), "a chain in use was removed: {output}");
    let (succeeded, output) = check.try_command("remove", &["--chain=1"])?;
    assert!(!succeeded && output.contains("--yes"), "a chain was removed without confirmation: {output}");
    let advice = output.split('`').find_map(|text| text.strip_prefix("kontiki backup restore "));
    let kept = scratch.path().join("kept.db").display().to_string();
    let advice = advice.expect("a command saves the chain").replace("NEW_FILE", &kept);
    let args: Vec<_> = ["backup", "restore"].into_iter().chain(advice.split(' ')).collect();
    let saved = check.tool.run(&args, PROGRESS_TIMEOUT)?;
    assert!(saved.status.success(), "{saved:?}");
    assert!(check.command("remove", &["--chain=1", "--yes"])?.contains("/chain-000001/snapshot-"));
    let site = Site::new("backup-kept")?;
    let data_dir = site.data_dir().display().to_string();
    let restore = ["utl", "snapshot", "restore", &kept, "--data-dir", &data_dir, "--bump-revision=0"];
    check.tool.run(&restore, PROGRESS_TIMEOUT)?;
    let restored = Server::start_at(&check.tool, site, &[]).map_err(|(error, _)| error)?;
    let header = expect_ok(Client::open(restored.client())?.status())?.header.unwrap_or_default();
    assert!(header.revision >= lost.revision, "the saved file ends at revision {}", header.revision);
    backup.wait("the end of the alert", || backup.metric("abandoned_chains") == Some(0.0))?;
    check.stop(backup)?;
    check.command("restore", &[&file])?;
    let (succeeded, output) = check.try_command("remove", &["--chain=2", "--yes"])?;
    assert!(!succeeded && output.contains("the only backup"), "the only backup was removed: {output}");
    assert!(!output.contains("delete"), "the advice destroys the only backup: {output}");
    check.command("restore", &[&file, "--overwrite"])?;
    Ok(())
}

#[test]
fn backup_tells_an_emptied_member_that_its_revision_has_fallen() -> Result<()> {
    let check = &mut Check::start(Variant::OneMember)?;
    check.source.write(30)?;
    let backup = check.start_backup(&[])?;
    let address = check.cluster.clients()[0];
    let reports = |text: &str| http_get(address, "/status/data").is_ok_and(|report| report.contains(text));
    backup.wait("a report of the backup", || reports("\"abandoned_revision\":0"))?;
    assert!(reports("\"fallen_from_revision\":null"));
    check.stop(backup)?;
    let fallen = format!("\"fallen_from_revision\":{},", check.source.revision);

    check.replace_the_store(None)?;
    let store = check.new_store_flag()?;
    let backup = check.start_backup(&[&store])?;
    backup.wait("a report of the fallen revision", || reports(&fallen))?;
    check.command("remove", &["--chain=1", "--yes"])?;
    backup.wait("the end of that report", || reports("\"fallen_from_revision\":null"))
}

#[test]
fn other_cluster_takes_over_a_target_only_with_the_flag_that_its_restore_has_printed() -> Result<()> {
    let check = &mut Check::start(Variant::OneMember)?;
    let backup = check.start_backup(&[])?;
    backup.wait_for_line("saved a snapshot")?;
    check.stop(backup)?;
    let (restored, output) = check.restore(&["--initial-cluster-token=other"])?;
    let new =
        output.split(' ').find(|word| word.starts_with("--new-cluster-id=")).expect("a flag is printed");
    let old = check.new_cluster_flag()?;
    let expect_refusal = |endpoint, flags: &[&str], advice: &str| -> Result<()> {
        let (before, mut backup) = (check.chains()?, check.start_backup_of(&[endpoint], flags)?);
        let status = backup.process.wait(PROGRESS_TIMEOUT)?.and_then(|status| status.code());
        assert!(status == Some(1) && backup.count_lines(advice) == 1, "{:?}", backup.process.lines());
        assert_eq!(check.chains()?, before, "a process for another cluster has written something");
        Ok(())
    };
    expect_refusal(restored.client(), &[], new)?;
    expect_refusal(restored.client(), &[&old], new)?;
    let mut backup = check.start_backup_of(&[restored.client()], &[new])?;
    backup.wait_for_line("/chain-000002/snapshot-")?;
    assert!(backup.process.terminate()?.is_some_and(|status| status.success()));
    expect_refusal(check.cluster.clients()[0], &[], &old)
}

/// The Helm chart gives the flag to the backup of every restored cluster, also to that of a copy.
#[test]
#[ignore = "slow"]
fn copy_does_not_take_over_while_the_backup_of_the_original_restarts() -> Result<()> {
    let check = &mut Check::start(Variant::OneMember)?;
    let original = check.start_backup(&[])?;
    original.wait_for_revision(1)?;
    let (restored, output) = check.restore(&["--initial-cluster-token=copy"])?;
    let flag =
        output.split(' ').find(|word| word.starts_with("--new-cluster-id=")).expect("a flag is printed");
    let copy = check.start_backup_of(&[restored.client()], &[flag])?;
    copy.wait_for_line("another backup process is writing")?;
    check.stop(original)?;
    copy.wait_for_line("another cluster is still being backed up")?;
    assert_eq!(check.chains()?.len(), 1, "the copy has begun a chain");

    let original = check.start_backup(&[])?;
    original.wait_for_line("continuing chain 1")?;
    check.source.write(5)?;
    check.stop(original)?;
    check.restore_and_compare(*check.source.samples.last().expect("there are samples"), &[]).map(drop)
}

#[test]
fn second_restore_starts_above_the_first_even_after_its_chain_is_removed() -> Result<()> {
    let check = &mut Check::start(Variant::OneMember)?;
    let revision = |server: &Server| -> Result<i64> {
        Ok(expect_ok(Client::open(server.client())?.status())?.header.unwrap_or_default().revision)
    };
    let back_up = |check: &mut Check| -> Result<i64> {
        let cluster = check.new_cluster_flag()?;
        let backup = check.start_backup(&[&cluster])?;
        backup.wait_for_revision(check.source.revision)?;
        check.stop(backup).map(|()| check.source.revision)
    };
    check.source.put("/app/leader", b"")?;
    let first = back_up(check)?;
    let same_bump =
        ["--chain=1", "--bump-revision=1000000000", "--mark-compacted", "--initial-cluster-token=first"];
    check.replace_the_store(Some(&same_bump))?;
    let seen = back_up(check)?;

    for is_removed in [false, true] {
        if is_removed {
            check.command("remove", &["--chain=2", "--yes"])?;
        }
        let error = check.restore(&same_bump).map(drop).expect_err("the revision would fall");
        assert!(error.to_string().contains(&format!("may have seen revision {seen}")), "{error}");
        let (server, output) = check.restore(&["--chain=1"])?;
        assert!(revision(&server)? > seen, "the revision has fallen: {output}");
        let (_, flags) = output.split_once("on other members, use ").expect("the restore prints the flags");
        let flags: Vec<&str> =
            flags.lines().next().unwrap_or_default().trim_end_matches('.').split(' ').collect();
        assert_eq!(revision(&check.restore(&flags)?.0)?, revision(&server)?, "with {flags:?}");
    }
    for keep in ["--auto-bump-revision=false", "--bump-revision=0"] {
        assert_eq!(revision(&check.restore(&[keep])?.0)?, first, "with {keep}");
    }
    Ok(())
}
