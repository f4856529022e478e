//! Checks the warning of the log and of `status` about a cluster that is never compacted.

use anyhow::Result;

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::server::Server;
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use super::{Tools, without_fsync};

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

    for _ in 0..50 {
        expect_ok(client.put(b"k", &[b'v'; 100_000]))?;
    }
    assert!(server.wait_for_line("the history is not being compacted", HANG_TIMEOUT));
    let status = shell.kontiki("status")?.succeeds().mentions(FLAG);
    status.require(|status| status.stdout.lines().all(|line| line.len() <= 80), "fit 80 columns");

    // This compaction frees nothing, but it suggests that a client compacts regularly.
    expect_ok(client.compact(2, false))?;
    shell.kontiki_until("status", |status| status.has_succeeded() && !status.contains(FLAG))
}
