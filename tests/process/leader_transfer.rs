//! Checks that leaders that stop one after the other each hand over to a running member.
//!
//! The second leader must not choose the first, which has exited so recently that it still counts as active.

use anyhow::{Context, Result};

use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use crate::subject;

/// The number of times that two leaders are stopped and restarted.
const ROUNDS: usize = 3;

/// Stops the leader of five members twice in a row, and repeats this several times.
#[test]
fn stopping_leaders_hand_over_to_running_members() -> Result<()> {
    let binary = &subject::default()?;
    let scratch = Scratch::new("leader-transfer")?;
    let mut cluster = Cluster::start(binary, Network::Loopback, scratch.path(), 5)?;
    for _ in 0..ROUNDS {
        let mut stopped = Vec::new();
        for _ in 0..2 {
            stopped.push(stop_leader(&mut cluster, &stopped)?);
        }
        for (index, _) in stopped {
            cluster.launch(index)?;
            cluster.wait_ready(index)?;
        }
    }
    Ok(())
}

/// Stops the leader and returns its index and member ID. `stopped` lists the members that are not running.
fn stop_leader(cluster: &mut Cluster, stopped: &[(usize, u64)]) -> Result<(usize, u64)> {
    let leader = cluster.wait_leader()?;
    let header = cluster.status(leader).and_then(|status| status.header);
    let id = header.context("the leader did not report its status")?.member_id;
    cluster.stop(leader)?;
    let process = cluster.members()[leader].process().expect("the leader was running");
    assert!(process.wait_for_line("closed etcd server", HANG_TIMEOUT), "no clean shutdown");
    let mut lines = process.lines();
    lines.retain(|line| line.contains("leadership transfer"));
    let names_stopped = |line: &String| stopped.iter().any(|(_, id)| line.contains(&format!("\"{id:x}\"")));
    assert!(!lines.iter().any(names_stopped), "the leader chose a stopped member: {lines:?}");
    assert!(
        lines.iter().any(|line| line.contains("leadership transfer finished")),
        "the leader exited without a successor: {lines:?}"
    );
    Ok((leader, id))
}
