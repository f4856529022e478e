//! Checks that a restore has the state that a watch does not reveal: compactions, alarms and users.

use anyhow::Result;
use kontiki_tests::harness::auth::{add_admin, call_auth};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::scratch::Scratch;
use pb::alarm_request::AlarmAction;

use super::{Check, PROGRESS_TIMEOUT, Variant};

fn alarm(client: &mut Client, action: AlarmAction) -> Result<pb::AlarmResponse> {
    let request =
        pb::AlarmRequest { action: action as i32, member_id: 1, alarm: pb::AlarmType::Nospace as i32 };
    Ok(expect_ok(client.alarm(&request))?)
}

fn users(client: &mut Client) -> Result<Vec<String>> {
    let response = client.call("/etcdserverpb.Auth/UserList", &pb::AuthUserListRequest {});
    Ok(expect_ok::<pb::AuthUserListResponse>(response)?.users)
}

/// The only snapshot has an alarm and no compaction, and no write follows the last compaction.
#[test]
fn restore_has_the_last_compaction_and_no_cleared_alarm() -> Result<()> {
    let check = &mut Check::start(Variant::OneMember)?;
    alarm(&mut check.source.client, AlarmAction::Activate)?;
    let mut backup = check.start_backup(&[])?;
    backup.wait_for_revision(1)?;
    alarm(&mut check.source.client, AlarmAction::Deactivate)?;
    check.source.write(40)?;
    backup.wait_for_revision(check.source.revision)?;
    check.source.compact(check.source.revision - 3)?;
    backup.process.terminate()?;

    let hash =
        |client: &mut Client| expect_ok(client.hash_kv(0)).map(|found| (found.hash, found.compact_revision));
    let expected = hash(&mut check.source.client)?;
    for point in
        ["--chain=1".into(), format!("--to-revision={}", check.source.revision), "--to-time=0s ago".into()]
    {
        let (server, _) = check.restore(&[&point, "--bump-revision=0"])?;
        let mut client = Client::open(server.client())?;
        assert_eq!(hash(&mut client)?, expected, "the hash and the compaction with {point}");
        assert_eq!(alarm(&mut client, AlarmAction::Get)?.alarms, [], "the alarms with {point}");
    }
    Ok(())
}

#[test]
fn deleted_user_does_not_come_back_silently() -> Result<()> {
    let check = &mut Check::start(Variant::OneMember)?;
    let delete = |check: &mut Check, name: &str| -> Result<String> {
        call_auth(&mut check.source.client, "UserDelete", &pb::AuthUserDeleteRequest { name: name.into() })?;
        check.source.put("after", name.as_bytes())?;
        Ok(format!("--to-revision={}", check.source.revision))
    };
    let restore = |check: &Check, point: &str| -> Result<(Vec<String>, bool)> {
        let (server, output) = check.restore(&[point, "--allow-older-users"])?;
        Ok((users(&mut Client::open(server.client())?)?, output.contains("A deleted user")))
    };
    ["ann", "bob"].into_iter().try_for_each(|name| add_admin(&mut check.source.client, name))?;
    let backup = check.start_backup(&[])?;
    backup.wait_for_revision(1)?;
    delete(check, "ann")?;
    check.stop(backup)?;
    assert_eq!(restore(check, "--chain=1")?, (vec!["bob".into()], false), "after SIGTERM");

    let point = delete(check, "bob")?;
    let backup = check.start_backup(&[])?;
    backup.wait_for_line("saved a snapshot")?;
    check.stop(backup)?;
    assert_eq!(restore(check, &point)?, (Vec::new(), false), "with {point}");

    let snapshots = check.listed("snapshots")?;
    let newest =
        snapshots.last().and_then(|snapshot| snapshot["path"].as_str()).expect("there are snapshots");
    std::fs::remove_file(format!("{}/{newest}", check.storage.url()))?;
    assert_eq!(restore(check, "--chain=1")?, (vec!["bob".into()], true), "without the last snapshot");
    let (scratch, url) = (Scratch::new("backup-file")?, check.storage.url());
    let file = format!("--snapshot-file={}", scratch.path().join("restored.db").display());
    let result = check.tool.run(&["backup", "restore", "--from", &url, &file], PROGRESS_TIMEOUT)?;
    let output = result.output.join("\n");
    assert!(result.status.code() == Some(3) && output.contains("With --allow-older-users"), "{output}");
    Ok(())
}
