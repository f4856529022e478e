//! Checks clusters whose peer links are distant or silent, and members that return after an absence.
//!
//! The simulator covers the decisions behind this behaviour. These tests cover the sockets, TLS and files.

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

use crate::subject;

const MEMBERS: usize = 3;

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
fn expect_writes(cluster: &Cluster) {
    for address in cluster.clients() {
        let put = || expect_ok(Client::open(address)?.put(b"key", b"value"));
        assert!(wait_until(HANG_TIMEOUT, || put().is_ok()).is_some(), "no put succeeded: {:?}", put());
    }
}

fn metric(cluster: &Cluster, member: usize, name: &str) -> Result<f64> {
    let metrics = http_get(cluster.clients()[member], "/metrics")?;
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("there is no metric {name}"))?.parse()?)
}
