//! Checks the warning about a cluster that is never compacted, and that the advice for a full quota or disk keeps
//! the keys that were deleted by mistake.

use std::path::Path;

use anyhow::{Context, Result};

use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::disk::Disk;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Server, Site};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use super::{Shell, Tools, without_fsync};

const FLAG: &str = "--auto-compaction-retention";
const QUOTA: &str = "--quota-backend-bytes=8000000";

#[test]
fn history_that_fills_half_of_the_quota_is_reported_until_it_is_compacted() -> Result<()> {
    fill_and_compact(&[QUOTA])
}

/// Without `--auto-compaction-mode=revision`, the number is one of hours.
#[test]
fn retention_that_was_meant_in_revisions_does_not_silence_the_warning() -> Result<()> {
    fill_and_compact(&[QUOTA, "--auto-compaction-retention=1000"])
}

/// Fills half of the quota of a server with `flags`, and expects the warning until the history is compacted.
fn fill_and_compact(flags: &[&str]) -> Result<()> {
    let tools = Tools::find()?;
    let server = Server::start(&without_fsync(tools.kontiki.clone()), flags)?;
    let shell = tools.with(format!("--endpoints {}", server.client()));
    let mut client = Client::open(server.client())?;
    shell.kontiki("status")?.succeeds().require(|status| !status.contains(FLAG), "not warn");
    delete_by_mistake(&shell)?;

    for _ in 0..50 {
        expect_ok(client.put(b"k", &[b'v'; 100_000]))?;
    }
    assert!(server.wait_for_line("the history is not being compacted", HANG_TIMEOUT));
    let status = shell.kontiki("status")?.succeeds().mentions(FLAG);
    let status =
        status.require(|status| status.stdout.lines().all(|line| line.len() <= 80), "fit 80 columns").stdout;

    let sentence = sentence_before_compaction(&status)?;
    assert!(server.wait_for_line(&sentence, HANG_TIMEOUT), "the log lacks {sentence:?}");
    let script = http_get(server.client(), "/status/report.js")?;
    assert!(script.contains(&sentence.replace('`', "\"")), "the status page lacks {sentence:?}");
    let file = server.site().data_dir().with_file_name("saved.db");
    run_commands_of(&status, &shell, &file)?;

    // This compaction frees nothing, but it suggests that a client compacts regularly.
    expect_ok(client.compact(2, false))?;
    shell.kontiki_until("status", |status| status.has_succeeded() && !status.contains(FLAG))?;

    // The shorter retention leads to this one.
    expect_ok(client.compact(shell.revision()?, false))?;
    undo_the_mistake(&shell, &file)
}

#[test]
fn advice_for_a_full_quota_saves_deleted_keys_before_it_compacts() -> Result<()> {
    let (tools, scratch) = (Tools::find()?, Scratch::new("full-quota")?);
    let server = Server::start(&without_fsync(tools.kontiki.clone()), &[QUOTA])?;
    let shell = tools.with(format!("--endpoints {}", server.client()));
    delete_by_mistake(&shell)?;
    let mut client = Client::open(server.client())?;
    assert!(
        (0..200).any(|_| expect_ok(client.put(b"k", &[b'v'; 100_000])).is_err()),
        "the quota is not reached"
    );
    shell.kontiki_until("status", |status| status.has_failed_with("has raised the NOSPACE alarm"))?;

    let file = scratch.path().join("saved.db");
    run_commands_of(&shell.kontiki("status")?.stderr, &shell, &file)?;
    shell.kontiki("get lost --rev 2")?.fails_with("compacted");
    undo_the_mistake(&shell, &file)
}

#[test]
#[ignore = "needs root and a loop device"]
fn advice_for_a_full_disk_keeps_the_history() -> Result<()> {
    let (tools, site) = (Tools::find()?, Site::new("full-disk")?);
    let disk = Disk::mount(&site.data_dir())?;
    let mut server = Server::start_at(&tools.kontiki, site, &[]).map_err(|(error, _)| error)?;
    let shell = tools.with(format!("--endpoints {}", server.client()));
    delete_by_mistake(&shell)?;
    let reserve = server.site().member_dir().join("reserve");
    assert!(wait_until(HANG_TIMEOUT, || reserve.exists()).is_some(), "no reserve file was created");
    let site = server.terminate()?.1;
    disk.fill()?;
    server = Server::start_at(&tools.kontiki, site, &[]).map_err(|(error, _)| error)?;
    assert!(
        server.wait_for_line("the server can start. Free space on the disk, or enlarge it", HANG_TIMEOUT)
    );

    let mut client = Client::open(server.client())?;
    assert!(
        (0..1000).any(|_| expect_ok(client.put(b"k", &[b'v'; 1 << 20])).is_err()),
        "the disk is not full"
    );
    let error =
        expect_ok::<()>(client.call("/etcdserverpb.Maintenance/Defragment", &())).unwrap_err().to_string();
    assert!(
        error.contains("delete files outside the data directory") && !error.contains("compact"),
        "{error}"
    );

    disk.free()?;
    // The member raises the alarm again until it has noticed the free space.
    let accepts_writes =
        || shell.etcdctl("alarm disarm").is_ok() && expect_ok(client.put(b"k", b"v")).is_ok();
    assert!(wait_until(HANG_TIMEOUT, accepts_writes).is_some(), "the alarm stays");
    shell.kontiki("get lost --rev 2")?.prints("lost\nnewest\n");
    // The disk must be unmounted before the site is removed.
    let _site = server.kill()?;
    drop(disk);
    Ok(())
}

/// Writes the key `lost` at revision 2 of a new store, and deletes it at revision 3.
fn delete_by_mistake(shell: &Shell<'_>) -> Result<()> {
    shell.kontiki("put lost newest")?.succeeds();
    shell.kontiki("del lost")?.succeeds();
    Ok(())
}

fn undo_the_mistake(shell: &Shell<'_>, file: &Path) -> Result<()> {
    let file = file.display();
    shell.kontiki(&format!("undo --exact-key lost --deleted-at 3 --yes --from {file}"))?.succeeds();
    shell.kontiki("get lost")?.prints("lost\nnewest\n");
    Ok(())
}

/// Returns the sentence of the wrapped text `advice` that says what a compaction loses.
fn sentence_before_compaction(advice: &str) -> Result<String> {
    let advice = advice.split_whitespace().collect::<Vec<_>>().join(" ");
    let sentence = advice.split(". ").find(|sentence| sentence.starts_with("A compaction discards"));
    sentence.map(str::to_owned).with_context(|| format!("the loss is not mentioned in: {advice}"))
}

/// Runs the commands that `advice` quotes, in their order. `file` stands in for `NEW_FILE`.
fn run_commands_of(advice: &str, shell: &Shell<'_>, file: &Path) -> Result<()> {
    for command in advice.split('`').skip(1).step_by(2) {
        let line = command.strip_prefix("etcdctl").with_context(|| format!("unknown command {command}"))?;
        let line = line.replace("REVISION", &shell.revision()?.to_string());
        shell.etcdctl(&line.replace("NEW_FILE", &file.to_string_lossy()))?;
    }
    Ok(())
}
