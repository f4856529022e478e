//! Checks that a backup which is asked to stop either saves everything, or says what is missing.

use anyhow::Result;

use super::{Backup, Check, Variant};

fn start() -> Result<(Check, Backup)> {
    let check = Check::start(Variant::OneMember)?;
    let backup = check.start_backup(&[])?;
    backup.wait_for_revision(1)?;
    Ok((check, backup))
}

/// The signal arrives before the process has had a response from the cluster.
#[test]
fn backup_that_is_stopped_while_it_starts_catches_up() -> Result<()> {
    let (mut check, backup) = start()?;
    check.stop(backup)?;
    check.source.write(200)?;
    check.cluster.pause(0, true)?;
    let mut backup = check.start_backup(&[])?;
    backup.wait("the metrics", || backup.metric("revision").is_some())?;
    backup.process.signal(rustix::process::Signal::TERM)?;
    check.cluster.pause(0, false)?;
    let status = backup.process.wait(super::PROGRESS_TIMEOUT)?;
    assert!(status.is_some_and(|status| status.success()), "{status:?}: {:?}", backup.process.lines());
    assert_eq!(check.ranges()?, [[1, check.source.revision]]);
    Ok(())
}

#[test]
#[ignore = "waits for a timeout"]
fn backup_of_a_dead_or_frozen_cluster_says_that_revisions_may_be_missing() -> Result<()> {
    for is_dead in [true, false] {
        let (mut check, mut backup) = start()?;
        if is_dead {
            check.cluster.kill(0)?
        } else {
            check.cluster.pause(0, true)?
        }
        backup.expect_partial_stop("ends at revision 1, and the cluster may have later ones")?;
    }
    Ok(())
}

#[test]
#[ignore = "waits for a timeout"]
fn backup_that_cannot_write_names_the_revisions_that_it_lacks() -> Result<()> {
    let (mut check, mut backup) = start()?;
    check.storage.set_reachable(false)?;
    check.source.write(50)?;
    let revision = check.source.revision;
    backup.expect_partial_stop(&format!("ends at revision 1, and the cluster is at revision {revision}."))
}
