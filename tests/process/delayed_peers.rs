//! Checks leader changes in a cluster of three whose peer messages are delayed by 0.5 ms in each direction.

use std::time::Duration;

use anyhow::Result;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use crate::subject;

const MEMBERS: usize = 3;
const NETWORK: Network = Network::Delayed(Duration::from_micros(500));

#[test]
#[ignore = "a transfer must finish within an election timeout"]
fn leadership_moves_to_the_requested_member() -> Result<()> {
    let scratch = Scratch::new("delayed-peers")?;
    let cluster = Cluster::start(&subject::default()?, NETWORK, scratch.path(), MEMBERS)?;
    let first = cluster.wait_leader()?;
    for (leader, next) in (first..first + MEMBERS).map(|index| (index % MEMBERS, (index + 1) % MEMBERS)) {
        expect_ok(Client::open(cluster.clients()[leader])?.put(b"key", b"value"))?;
        cluster.move_leader(leader, next)?;
        assert_eq!(cluster.wait_leader()?, next);
    }
    Ok(())
}

#[test]
#[ignore = "waits for real election timeouts"]
fn writes_resume_after_the_leader_is_killed() -> Result<()> {
    let scratch = Scratch::new("delayed-peers")?;
    let mut cluster = Cluster::start(&subject::default()?, NETWORK, scratch.path(), MEMBERS)?;
    for _ in 0..2 {
        let leader = cluster.wait_leader()?;
        cluster.kill(leader)?;
        let follower = cluster.clients()[(leader + 1) % MEMBERS];
        let put = || expect_ok(Client::open(follower)?.put(b"key", b"value"));
        assert!(wait_until(HANG_TIMEOUT, || put().is_ok()).is_some(), "no put succeeded: {:?}", put());
        cluster.launch(leader)?;
        cluster.wait_ready(leader)?;
    }
    Ok(())
}
