//! Reads and changes the NOSPACE alarm, which must survive a crash like any write, and checks
//! `--kontiki-auto-clear-nospace`.

use std::io;

use anyhow::Result;
use kontiki_tests::harness::auth::{add_admin, call_auth, log_in};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Binary, Server};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use pb::alarm_request::AlarmAction;

use crate::subject;

const NOSPACE: i32 = pb::AlarmType::Nospace as i32;

/// Returns whether NOSPACE is active.
pub(crate) fn is_active(client: &mut Client) -> io::Result<bool> {
    Ok(send(client, AlarmAction::Get)?.alarms.iter().any(|alarm| alarm.alarm == NOSPACE))
}

/// Activates or deactivates NOSPACE for the member that `client` is connected to.
pub(crate) fn set_active(client: &mut Client, is_active: bool) -> io::Result<()> {
    send(client, if is_active { AlarmAction::Activate } else { AlarmAction::Deactivate }).map(drop)
}

fn send(client: &mut Client, action: AlarmAction) -> io::Result<pb::AlarmResponse> {
    let member_id = expect_ok(client.status())?.header.unwrap_or_default().member_id;
    expect_ok(client.alarm(&pb::AlarmRequest { action: action as i32, member_id, alarm: NOSPACE }))
}

#[test]
fn compaction_clears_the_alarm_of_a_stopped_member_with_auth_enabled() -> Result<()> {
    let flags = ["--kontiki-auto-clear-nospace", "--quota-backend-bytes=4000000", "--bcrypt-cost=4"];
    let (binary, scratch) = (subject::frontend_thread()?.with_flags(&flags), Scratch::new("nospace")?);
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), 3)?;
    let leader = cluster.wait_leader()?;
    let follower = (leader + 1) % 3;
    let mut client = Client::open(cluster.clients()[leader])?;
    add_admin(&mut client, "root")?;
    call_auth(&mut client, "AuthEnable", &pb::AuthEnableRequest {})?;

    let (mut writer, value) = (log_in(cluster.clients()[follower], "root")?, vec![b'v'; 100_000]);
    let written = (0..100).map_while(|_| expect_ok(writer.put(b"k", &value)).ok());
    let revision = written.last().and_then(|put| put.header).unwrap_or_default().revision;
    let mut client = log_in(cluster.clients()[leader], "root")?;
    assert!(wait_until(HANG_TIMEOUT, || is_active(&mut client).unwrap()).is_some(), "no alarm was raised");
    cluster.kill(follower)?;

    expect_ok(client.compact(revision, false))?;
    assert!(wait_until(HANG_TIMEOUT, || !is_active(&mut client).unwrap()).is_some(), "the alarm stays");
    expect_ok(client.put(b"k", &value))?;
    Ok(())
}

#[test]
#[ignore = "waits for the delay twice"]
fn compaction_clears_an_alarm_that_was_imported_from_etcd() -> Result<()> {
    let (quota, value) = ("--quota-backend-bytes=8000000", vec![b'v'; 100_000]);
    let etcd = Server::start(&Binary::etcd()?, &[quota])?;
    let mut client = Client::open(etcd.client())?;
    // The import refuses a store that fills its quota, so this one stays just below that.
    let written = 73;
    (0..written).try_for_each(|_| expect_ok(client.put(b"k", &value)).map(drop))?;
    set_active(&mut client, true)?;
    drop(client);
    let flags = [quota, "--kontiki-auto-clear-nospace"];
    let server =
        Server::start_at(&subject::kontiki()?, etcd.terminate()?.1, &flags).map_err(|(error, _)| error)?;
    let mut client = Client::open(server.client())?;
    assert!(is_active(&mut client)?);
    expect_ok(client.compact(written, false))?;
    assert!(wait_until(HANG_TIMEOUT, || !is_active(&mut client).unwrap()).is_some(), "the alarm stays");
    Ok(())
}
