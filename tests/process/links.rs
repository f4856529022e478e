//! Checks clusters whose peer links are distant, silent or can be dialled only one way, and members that return
//! after an absence.
//!
//! The simulator covers the decisions behind this behaviour. These tests cover the sockets, TLS and files.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::relay::Silencer;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use crate::lost_member::wipe;
use crate::subject;

const MEMBERS: usize = 3;

/// The member that the others cannot dial in the tests of one-way links.
const HIDDEN: usize = 2;

const CANNOT_DIAL: &str = "cannot dial remote peer";

/// Regression test: the members relied on TCP acknowledgements, which a proxy sends for a peer that is gone.
#[test]
fn silent_connections_are_replaced() -> Result<()> {
    let (scratch, silencer) = (Scratch::new("links")?, Silencer::default());
    let network = Network::Proxied(silencer.clone());
    let cluster = Cluster::start(&subject::kontiki()?, network, scratch.path(), MEMBERS)?;
    expect_writes(&cluster);
    silencer.silence_connections();
    expect_writes(&cluster);
    Ok(())
}

/// Regression test: the limit for the handshake was fixed, and shorter than its three round trips.
#[test]
#[ignore = "waits for real election timeouts"]
fn members_with_tls_connect_at_a_round_trip_of_more_than_a_second() -> Result<()> {
    let flags = ["--peer-auto-tls", "--heartbeat-interval=500", "--election-timeout=5000"];
    let (binary, scratch) = (subject::kontiki()?.with_flags(&flags), Scratch::new("links")?);
    let network = Network::Delayed(Duration::from_millis(600));
    expect_writes(&Cluster::start(&binary, network, scratch.path(), MEMBERS)?);
    Ok(())
}

test_with!(members_serve_although_only_one_end_can_dial: io_uring, epoll);

fn members_serve_although_only_one_end_can_dial(binary: &Binary) -> Result<()> {
    let scratch = Scratch::new("links")?;
    let mut cluster = Cluster::start(binary, Network::OneWay(HIDDEN), scratch.path(), MEMBERS)?;
    expect_large_writes_under_both_leaders(&cluster);
    let warnings = |cluster: &mut Cluster| {
        let members = cluster.members().iter();
        Vec::from_iter(
            members.map(|member| member.log().iter().filter(|line| line.contains(CANNOT_DIAL)).count()),
        )
    };
    wait_until(HANG_TIMEOUT, || !warnings(&mut cluster)[..HIDDEN].contains(&0));
    assert_eq!(warnings(&mut cluster), [1, 1, 0]);
    Ok(())
}

#[test]
fn members_with_mutual_tls_serve_although_only_one_end_can_dial() -> Result<()> {
    let (binary, scratch) = (subject::kontiki()?, Scratch::new("links")?);
    let cluster = Cluster::start_with_tls(&binary, Network::OneWay(HIDDEN), scratch.path(), MEMBERS)?;
    expect_large_writes_under_both_leaders(&cluster);
    Ok(())
}

/// Writes through all members at once, first under a leader that cannot dial one follower, and then under a
/// leader that no follower can dial. Proposals and appends then cross on one socket.
fn expect_large_writes_under_both_leaders(cluster: &Cluster) {
    for leader in [0, HIDDEN] {
        make_leader(cluster, leader);
        expect_writes(cluster);
        std::thread::scope(|scope| {
            for address in cluster.clients() {
                scope.spawn(move || (0..4).for_each(|_| expect_write(address, &vec![7; 1 << 20])));
            }
        });
    }
}

#[test]
fn snapshot_arrives_whichever_end_can_dial() -> Result<()> {
    let flags = ["--kontiki-checkpoint-entries=20", "--snapshot-catchup-entries=5"];
    let (binary, scratch) = (subject::kontiki()?.with_flags(&flags), Scratch::new("links")?);
    let mut cluster = Cluster::start(&binary, Network::OneWay(HIDDEN), scratch.path(), MEMBERS)?;
    for (leader, follower) in [(0, HIDDEN), (HIDDEN, 0)] {
        make_leader(&cluster, leader);
        (0..100).for_each(|_| expect_write(cluster.clients()[leader], b"value"));
        // The follower loses its log, and the restart leaves the others only the entries after a checkpoint.
        (0..MEMBERS).try_for_each(|member| cluster.stop(member))?;
        wipe(&mut cluster, follower)?;
        (0..MEMBERS).filter(|member| *member != follower).try_for_each(|member| cluster.launch(member))?;
        make_leader(&cluster, leader);
        cluster.launch(follower)?;
        cluster.wait_ready(follower)?;
        expect_writes(&cluster);
        let metrics = http_get(cluster.clients()[follower], "/metrics")?;
        let is_snapshot = |line: &str| line.starts_with("etcd_network_snapshot_receive_success{");
        assert!(metrics.lines().any(is_snapshot), "member {follower} has received no snapshot");
    }
    Ok(())
}

#[test]
fn member_that_cannot_be_dialled_joins() -> Result<()> {
    let (binary, scratch) = (subject::kontiki()?, Scratch::new("links")?);
    let mut cluster = Cluster::start(&binary, Network::OneWay(1), scratch.path(), 1)?;
    cluster.add(None)?;
    expect_writes(&cluster);
    Ok(())
}

test_with!(returning_member_is_served_from_the_wal: io_uring, epoll);

/// Writes three times as much as a member keeps in memory while a follower is down.
fn returning_member_is_served_from_the_wal(binary: &Binary) -> Result<()> {
    // An election would make the other member serve the follower.
    let (binary, scratch) = (binary.clone().with_flags(&["--election-timeout=2000"]), Scratch::new("links")?);
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), MEMBERS)?;
    let leader = cluster.wait_leader()?;
    let follower = (leader + 1) % MEMBERS;
    cluster.kill(follower)?;
    let mut client = Client::open(cluster.clients()[leader])?;
    let entries = || (0..24_u8).map(|number| ([b'a' + number], vec![number; 256 << 10]));
    for (key, value) in entries() {
        expect_ok(client.put(&key, &value))?;
    }
    assert!(metric(&cluster, leader, "kontiki_raft_log_memory_bytes")? < f64::from(3 << 20));

    cluster.launch(follower)?;
    cluster.wait_ready(follower)?;
    let mut client = Client::open(cluster.clients()[follower])?;
    for (key, value) in entries() {
        assert!(expect_ok(client.range(&get(key)))?.kvs[0].value == value, "the value of {key:?} differs");
    }
    assert!(metric(&cluster, leader, "kontiki_catch_up_read_bytes_total")? > f64::from(3 << 20));
    assert_eq!(metric(&cluster, leader, "kontiki_catch_up_read_failures_total")?, 0.0);
    Ok(())
}

/// Waits until a put has succeeded through each member.
pub(crate) fn expect_writes(cluster: &Cluster) {
    cluster.clients().into_iter().for_each(|address| expect_write(address, b"value"));
}

/// Waits until a put of `value` has succeeded through the member at `address`.
fn expect_write(address: SocketAddr, value: &[u8]) {
    let put = || expect_ok(Client::open(address)?.put(b"key", value));
    assert!(wait_until(HANG_TIMEOUT, || put().is_ok()).is_some(), "no put succeeded: {:?}", put());
}

/// Transfers the leadership until `member` has it.
fn make_leader(cluster: &Cluster, member: usize) {
    let has_moved = wait_until(HANG_TIMEOUT, || {
        let leader = cluster.leader();
        if let Some(leader) = leader.filter(|leader| *leader != member) {
            // A transfer that fails is repeated.
            let _ = cluster.move_leader(leader, member);
        }
        leader == Some(member)
    });
    assert!(has_moved.is_some(), "member {member} has not become the leader");
}

pub(crate) fn metric(cluster: &Cluster, member: usize, name: &str) -> Result<f64> {
    let metrics = http_get(cluster.clients()[member], "/metrics")?;
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("there is no metric {name}"))?.parse()?)
}
