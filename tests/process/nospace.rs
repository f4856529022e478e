//! Reads and changes the NOSPACE alarm, which must survive a crash like any write.

use std::io;

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;

use pb::alarm_request::AlarmAction;

const NOSPACE: i32 = pb::AlarmType::Nospace as i32;

/// Returns whether NOSPACE is active.
pub fn is_active(client: &mut Client) -> io::Result<bool> {
    Ok(send(client, AlarmAction::Get)?.alarms.iter().any(|alarm| alarm.alarm == NOSPACE))
}

/// Activates or deactivates NOSPACE for the member that `client` is connected to.
pub fn set_active(client: &mut Client, is_active: bool) -> io::Result<()> {
    send(client, if is_active { AlarmAction::Activate } else { AlarmAction::Deactivate }).map(drop)
}

fn send(client: &mut Client, action: AlarmAction) -> io::Result<pb::AlarmResponse> {
    let member_id = expect_ok(client.status())?.header.unwrap_or_default().member_id;
    expect_ok(client.alarm(&pb::AlarmRequest { action: action as i32, member_id, alarm: NOSPACE }))
}
