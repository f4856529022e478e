//! Checks backups of a member that has frontend threads, and of one behind a slow link.

use anyhow::Result;
use kontiki_tests::harness::relay::{self, Downlink};

use super::{Check, Variant};
use crate::subject;

#[test]
#[ignore = "slow"]
fn member_with_a_frontend_thread_is_backed_up_without_a_gap() -> Result<()> {
    let check = &mut Check::start(Variant::OneMember)?;
    check.cluster.use_binary(subject::frontend_thread()?);
    check.replace_the_store(None)?;
    check.expect_no_gap_after(Check::kill_the_backup)
}

/// The snapshot takes several times as long as the timeout of the calls that share its connection.
#[test]
#[ignore = "slow"]
fn snapshot_and_changes_pass_a_slow_link_from_the_member() -> Result<()> {
    let (check, link) = (&mut Check::start(Variant::OneMember)?, Downlink::default());
    for number in 0..12 {
        check.source.put(&format!("large/{number}"), &vec![number; 256 << 10])?;
    }
    link.limit(128 << 10);
    let endpoint = relay::open_with_downlink(check.cluster.clients()[0], link.clone(), false)?;
    let backup = check.start_backup_of(&[endpoint], &["--command-timeout=5s"])?;
    backup.wait_for_line("starting chain 1")?;
    let before = link.bytes();
    backup.wait("the start of the snapshot", || link.bytes() > before + (64 << 10))?;
    check.source.write(60)?;
    backup.wait_for_revision(check.source.revision)?;
    check.stop(backup)?;
    assert_eq!(check.ranges()?.len(), 1, "the backup has a gap");
    check.restore_and_compare(*check.source.samples.last().expect("there are samples"), &[]).map(drop)
}
