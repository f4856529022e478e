//! Checks `/readyz` of `kontiki backup run`, which is the readiness probe of the chart's backup pod.

use anyhow::Result;
use kontiki_tests::harness::client::http_get;

use super::{Backup, Check, Variant};

fn wait_for_status(backup: &Backup, status: &str) -> Result<()> {
    let has_status = |response: String| response.split(' ').nth(1) == Some(status);
    backup.wait(&format!("the status {status}"), || http_get(backup.metrics, "/readyz").is_ok_and(has_status))
}

#[test]
fn backup_is_ready_only_while_it_can_write() -> Result<()> {
    let mut check = Check::start(Variant::OneMember)?;
    check.cluster.pause(0, true)?;
    let backup = check.start_backup(&[])?;
    wait_for_status(&backup, "503")?;
    check.cluster.pause(0, false)?;
    wait_for_status(&backup, "200")?;
    backup.wait_for_revision(1)?;

    check.storage.set_reachable(false)?;
    check.source.write(10)?;
    wait_for_status(&backup, "503")?;
    check.storage.set_reachable(true)?;
    wait_for_status(&backup, "200")
}
