//! Checks that a follower installs a Raft snapshot without dropping its clients.
//!
//! The follower is paused while the others write more than their logs retain. Its configuration file is
//! removed in the meantime, so a member that started over would fail.

use std::io;
use std::net::SocketAddr;

use anyhow::{Context, Result};

use kontiki_tests::harness::auth::{add_admin, call_auth, log_in};
use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::hang::Hang;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::proto::v3lockpb::{LockRequest, LockResponse};
use kontiki_tests::harness::requests::{del, get, range};
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Process;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::watch::{Watch, watch_key};

use crate::subject;

const LOCK: &str = "/v3lockpb.Lock/Lock";

/// Logged each time that the member has installed a snapshot and serves clients again.
const REOPENED: &str = "reopened the store";

/// Keeps the Raft log short, so that a follower that was paused needs a snapshot.
const SHORT_LOG: [&str; 2] = ["--kontiki-checkpoint-entries=20", "--snapshot-catchup-entries=5"];

/// Logged by the leader when it gives up its connection to a silent follower.
const DISCONNECTED: &str = "lost TCP streaming connection";

/// The index in a member's directory, which it opens again to install a snapshot.
const INDEX: &str = "data/member/index.db";

/// The size of the values that make the leader's WAL move on to new segments.
const FILLER_BYTES: usize = 64 << 10;

#[test]
fn watchers_and_lock_waiters_survive_on_one_thread() -> Result<()> {
    check_watchers_and_lock_waiters(1)
}

#[test]
fn watchers_and_lock_waiters_survive_on_frontend_threads() -> Result<()> {
    check_watchers_and_lock_waiters(3)
}

#[test]
fn tokens_survive_on_one_thread() -> Result<()> {
    check_tokens(1)
}

#[test]
fn tokens_survive_on_frontend_threads() -> Result<()> {
    check_tokens(3)
}

/// Starts three members with a short log and `flags`, and returns them with the leader and a follower.
fn start_cluster(scratch: &Scratch, flags: &[&str]) -> Result<(Cluster, usize, usize)> {
    let binary = subject::kontiki()?.with_flags(&SHORT_LOG).with_flags(flags);
    let cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), 3)?;
    let leader = cluster.wait_leader()?;
    Ok((cluster, leader, (leader + 1) % 3))
}

/// Connections, a watcher and a lock waiter survive a snapshot. After one that includes a compaction, the
/// watcher is canceled and the waiter leaves no key. The old stores must be unmapped at the end.
fn check_watchers_and_lock_waiters(threads: usize) -> Result<()> {
    let scratch = Scratch::new("reopen")?;
    let (mut cluster, leader, follower) =
        start_cluster(&scratch, &[&format!("--kontiki-threads={threads}")])?;
    cluster.stop(follower)?;
    let config_file = scratch.path().join("follower.yaml");
    cluster.launch_with_config_file(follower, &config_file, &[])?;
    cluster.wait_ready(follower)?;
    std::fs::remove_file(config_file)?;

    let reserved_kib = address_space_kib(&mut cluster, follower)?;
    let address = cluster.clients()[follower];
    let mut writer = Client::open(cluster.clients()[leader])?;
    let mut client = Client::open(address)?;
    let mut watch = open_watch(address)?;
    let contenders = [contender(&mut writer)?, contender(&mut writer)?, contender(&mut writer)?];

    // Without a compaction, the watcher gets every event, and the waiter gets the lock.
    let held: LockResponse = expect_ok(writer.call(LOCK, &contenders[0]))?;
    let waiter = client.start(LOCK, &contenders[1])?;
    wait_for_lock_keys(&mut client, 2)?;
    wait_for_watchers(address, 2)?;
    pause_until_disconnected(&mut cluster, follower, &mut writer)?;
    let revisions = write_past_the_log(&mut writer)?;
    expect_ok(writer.delete(&del(held.key.to_vec())))?;
    resume_until_logged(&mut cluster, follower, REOPENED, 1)?;
    expect_events(&mut watch, &revisions)?;
    expect_ok(client.finish::<LockResponse>(waiter))?;
    expect_events(&mut watch, &[put_watched(&mut client)?])?;
    wait_for_watchers(address, 1)?;

    // After a compaction, the watcher is canceled, and the waiter fails and removes its key.
    let waiter = client.start(LOCK, &contenders[2])?;
    wait_for_lock_keys(&mut client, 2)?;
    wait_for_watchers(address, 2)?;
    pause_until_disconnected(&mut cluster, follower, &mut writer)?;
    write_past_the_log(&mut writer)?;
    let compacted = put_watched(&mut writer)?;
    expect_ok(writer.compact(compacted, false))?;
    write_past_the_log(&mut writer)?;
    // The leader may have begun a snapshot before the compaction. A new leader begins another.
    cluster.move_leader(leader, (leader + 2) % 3)?;
    resume_until_logged(&mut cluster, follower, REOPENED, 2)?;
    let canceled = loop {
        let response = watch.recv(HANG_TIMEOUT)?.expect("the watcher should be canceled");
        if response.canceled {
            break response;
        }
    };
    assert_eq!(canceled.compact_revision, compacted, "unexpected cancellation: {canceled:?}");
    assert!(client.finish::<LockResponse>(waiter)?.is_err(), "two clients hold the lock");
    wait_for_lock_keys(&mut client, 1)?;
    assert_eq!(expect_ok(client.range(&get("watched")))?.count, 1, "the key is missing");

    // Most of the address space is the index, so a store that was kept would nearly double it.
    let is_released =
        |cluster: &mut Cluster| Ok(address_space_kib(cluster, follower)? < reserved_kib + reserved_kib / 4);
    assert_eventually("the old store is still mapped", || is_released(&mut cluster))?;
    Ok(cluster.stop(follower)?)
}

/// A token stays valid across a snapshot, but not if the snapshot contains the deletion of its user.
fn check_tokens(threads: usize) -> Result<()> {
    let scratch = Scratch::new("reopen")?;
    let flags = [&format!("--kontiki-threads={threads}"), "--bcrypt-cost=4"];
    let (mut cluster, leader, follower) = start_cluster(&scratch, &flags)?;
    let address = cluster.clients()[follower];
    let mut root = Client::open(cluster.clients()[leader])?;
    add_admin(&mut root, "root")?;
    add_admin(&mut root, "ann")?;
    call_auth(&mut root, "AuthEnable", &pb::AuthEnableRequest {})?;
    root = log_in(cluster.clients()[leader], "root")?;
    let (mut ann, mut anonymous) = (log_in(address, "ann")?, Client::open(address)?);
    let expect_denied = |client: &mut Client, text: &str| {
        let status = client.range(&get("watched"))?.expect_err("the read should be denied");
        assert!(status.message.contains(text), "expected the error {text:?}, but got {status:?}");
        Ok(())
    };

    pause_until_disconnected(&mut cluster, follower, &mut root)?;
    write_past_the_log(&mut root)?;
    resume_until_logged(&mut cluster, follower, REOPENED, 1)?;
    put_watched(&mut ann)?;
    expect_ok(ann.range(&get("watched")))?;
    expect_denied(&mut anonymous, "user name is empty")?;

    let installed = count_lines(process(&mut cluster, follower), REOPENED);
    pause_until_disconnected(&mut cluster, follower, &mut root)?;
    write_past_the_log(&mut root)?;
    call_auth(&mut root, "UserDelete", &pb::AuthUserDeleteRequest { name: "ann".into() })?;
    add_admin(&mut root, "bob")?;
    write_past_the_log(&mut root)?;
    resume_until_logged(&mut cluster, follower, REOPENED, installed + 1)?;
    // The follower may still need another snapshot, which fails the calls in progress.
    assert_eventually("the new user cannot read", || {
        Ok(log_in(address, "bob").and_then(|mut bob| expect_ok(bob.range(&get("watched")))).is_ok())
    })?;
    expect_denied(&mut ann, "invalid auth token")?;
    expect_denied(&mut anonymous, "user name is empty")
}

#[test]
#[ignore = "needs root"]
fn follower_sheds_its_clients_if_the_disk_hangs_during_the_installation() -> Result<()> {
    for threads in ["--kontiki-threads=1", "--kontiki-threads=3"] {
        let scratch = Scratch::new("reopen")?;
        let (mut cluster, leader, follower) = start_cluster(&scratch, &[threads])?;
        let address = cluster.clients()[follower];
        let (mut writer, watch) = (Client::open(cluster.clients()[leader])?, open_watch(address)?);
        let index = cluster.members()[follower].dir().join(INDEX);
        let hang = Hang::opening(process(&mut cluster, follower).id(), &index)?;
        pause_until_disconnected(&mut cluster, follower, &mut writer)?;
        write_past_the_log(&mut writer)?;
        cluster.pause(follower, false)?;
        let status = watch.end()?.status().context("the watch ended without a status")?;
        assert!(
            status.code == 14 && status.message.contains("writes to the disk do not complete"),
            "{status:?}"
        );
        assert!(http_get(address, "/livez")?.starts_with("HTTP/1.0 200"));
        drop(hang);
        assert_eventually("the follower does not serve again", || {
            Ok(Client::open(address).and_then(|mut client| put_watched(&mut client)).is_ok())
        })?;
    }
    Ok(())
}

/// Two stores do not fit under a limit on the address space, so the member must restart instead. It must do
/// so without its configuration file, as it does when it finds damage, and keep its process name.
#[test]
fn follower_restarts_if_its_address_space_is_limited() -> Result<()> {
    let scratch = Scratch::new("reopen")?;
    let (mut cluster, leader, follower) = start_cluster(&scratch, &[])?;
    cluster.stop(follower)?;
    let limited = ["sh", "-c", "ulimit -v 16000000 && exec \"$0\" \"$@\""].map(String::from);
    let config_file = scratch.path().join("follower.yaml");
    cluster.launch_with_config_file(follower, &config_file, &limited)?;
    cluster.wait_ready(follower)?;
    std::fs::remove_file(config_file)?;
    let name_file = format!("/proc/{}/comm", process(&mut cluster, follower).id());
    let name = std::fs::read_to_string(&name_file)?;
    let mut writer = Client::open(cluster.clients()[leader])?;
    pause_until_disconnected(&mut cluster, follower, &mut writer)?;
    write_past_the_log(&mut writer)?;
    resume_until_logged(&mut cluster, follower, "installed a Raft snapshot", 1)?;
    assert_eq!(std::fs::read_to_string(&name_file)?, name, "the restart has renamed the process");
    Ok(())
}

/// The reopened store counts from zero. Its metric must not stand still until it has reached the earlier total.
#[test]
fn metric_of_reads_keeps_rising_after_a_snapshot() -> Result<()> {
    let scratch = Scratch::new("reopen")?;
    let (mut cluster, leader, follower) = start_cluster(&scratch, &[])?;
    let address = cluster.clients()[follower];
    let mut writer = Client::open(cluster.clients()[leader])?;
    for read_count in [100, 1] {
        let installed = count_lines(process(&mut cluster, follower), REOPENED);
        pause_until_disconnected(&mut cluster, follower, &mut writer)?;
        let revisions = write_past_the_log(&mut writer)?;
        resume_until_logged(&mut cluster, follower, REOPENED, installed + 1)?;
        let bytes_before = store_read_bytes(address)?;
        for &revision in &revisions[..read_count] {
            let request = pb::RangeRequest { revision, ..get("filler") };
            assert_eventually("the follower does not serve again", || {
                Ok(Client::open(address).and_then(|mut client| expect_ok(client.range(&request))).is_ok())
            })?;
        }
        assert_eventually("the reads were not counted", || Ok(store_read_bytes(address)? > bytes_before))?;
    }
    Ok(())
}

/// Returns the bytes that the member has read from its history, for any purpose.
fn store_read_bytes(address: SocketAddr) -> Result<f64> {
    let metrics = http_get(address, "/metrics")?;
    let series = metrics.lines().filter(|line| line.starts_with("kontiki_store_read_bytes_total{"));
    Ok(series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum())
}

/// Returns a request for the lock with a new lease, which outlasts the test even on a slow machine.
fn contender(client: &mut Client) -> Result<LockRequest> {
    let grant = pb::LeaseGrantRequest { id: 0, ttl: 3600 };
    let lease: pb::LeaseGrantResponse = expect_ok(client.call("/etcdserverpb.Lease/LeaseGrant", &grant))?;
    Ok(LockRequest { name: "lock".into(), lease: lease.id })
}

fn open_watch(address: SocketAddr) -> Result<Watch> {
    let mut watch = Watch::open(address)?;
    watch.create(watch_key("watched"))?;
    let response = watch.recv(HANG_TIMEOUT)?;
    assert!(response.is_some_and(|response| response.created), "the watcher was not created");
    Ok(watch)
}

/// Writes the watched key and returns the new revision.
fn put_watched(client: &mut Client) -> io::Result<i64> {
    Ok(expect_ok(client.put(b"watched", b"value"))?.header.map_or(0, |header| header.revision))
}

/// Pauses `follower` until the leader, to which `writer` is connected, keeps no log for it and has closed their
/// connection. Entries that waited in the socket could otherwise make the snapshot unnecessary.
fn pause_until_disconnected(cluster: &mut Cluster, follower: usize, writer: &mut Client) -> Result<()> {
    // The leader waits much longer for a follower that was still catching up. A write without the third
    // member shows that this one has acknowledged everything.
    let (third, leader) = ((follower + 1) % 3, (follower + 2) % 3);
    cluster.pause(third, true)?;
    expect_ok(writer.put(b"filler", b""))?;
    cluster.pause(third, false)?;
    let peer = cluster.members()[follower].addrs.peer.to_string();
    let disconnections = |cluster: &mut Cluster| {
        let lines = process(cluster, leader).lines();
        lines.iter().filter(|line| line.contains(DISCONNECTED) && line.contains(&peer)).count()
    };
    let before = disconnections(cluster);
    cluster.pause(follower, true)?;
    assert_eventually("the leader has kept the connection", || Ok(disconnections(cluster) > before))
}

/// Writes more than the leader retains. Returns the revisions at which the watched key was written.
fn write_past_the_log(writer: &mut Client) -> io::Result<Vec<i64>> {
    let filler = vec![b'x'; FILLER_BYTES];
    let write = |_| expect_ok(writer.put(b"filler", &filler)).and_then(|_| put_watched(writer));
    (0..300).map(write).collect()
}

/// Lets the paused follower run, and waits until `count` lines of its log contain `text`.
fn resume_until_logged(cluster: &mut Cluster, follower: usize, text: &str, count: usize) -> Result<()> {
    cluster.pause(follower, false)?;
    let process = process(cluster, follower);
    wait_until(HANG_TIMEOUT, || !process.is_running() || count_lines(process, text) >= count);
    assert!(process.is_running(), "the follower exited; log: {:#?}", process.lines());
    assert!(count_lines(process, text) >= count, "no snapshot was installed; log: {:#?}", process.lines());
    Ok(())
}

fn count_lines(process: &Process, text: &str) -> usize {
    process.lines().iter().filter(|line| line.contains(text)).count()
}

fn expect_events(watch: &mut Watch, revisions: &[i64]) -> Result<()> {
    let mut seen = Vec::new();
    while seen.len() < revisions.len() {
        let response = watch.recv(HANG_TIMEOUT)?.expect("the watcher should get more events");
        assert!(!response.canceled, "the watcher was canceled: {response:?}");
        seen.extend(response.events.iter().flat_map(|event| &event.kv).map(|kv| kv.mod_revision));
    }
    assert_eq!(seen, revisions, "the watcher got other events");
    Ok(())
}

fn wait_for_lock_keys(client: &mut Client, count: i64) -> Result<()> {
    assert_eventually(&format!("the lock does not have {count} keys"), || {
        Ok(expect_ok(client.range(&range("lock/", "lock0")))?.count == count)
    })
}

/// Waits until the member has `count` watchers. A lock waiter has one.
fn wait_for_watchers(address: SocketAddr, count: usize) -> Result<()> {
    assert_eventually(&format!("the member does not have {count} watchers"), || {
        let metrics = http_get(address, "/metrics")?;
        Ok(metrics.contains(&format!("\netcd_debugging_mvcc_watcher_total {count}\n")))
    })
}

/// Polls `is_done`, and panics with the message `failure` if it does not return true in time.
fn assert_eventually(failure: &str, mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
    let mut result = Ok(false);
    wait_until(HANG_TIMEOUT, || {
        result = is_done();
        !matches!(result, Ok(false))
    });
    assert!(result?, "{failure}");
    Ok(())
}

fn address_space_kib(cluster: &mut Cluster, index: usize) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process(cluster, index).id()))?;
    let size = status.lines().find_map(|line| line.strip_prefix("VmSize:")?.split_whitespace().next());
    size.and_then(|size| size.parse().ok()).context("the process status has no VmSize")
}

fn process(cluster: &mut Cluster, index: usize) -> &mut Process {
    cluster.members()[index].process().expect("the member has been launched")
}
