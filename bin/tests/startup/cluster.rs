//! Starts three members, kills the leader under load, and checks the data.
//!
//! This is the shortest of the tests of a real cluster, and needs no other program. The tests in
//! `tests/process` use the same workload and checker with many more faults.

use std::collections::BTreeSet;
use std::error::Error;
use std::path::Path;

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::model::Checker;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::watcher::Watcher;
use kontiki_tests::harness::workload::{Mix, RetryPolicy, Workload, current_revision};

use crate::process::kontiki;

/// The number of writes that must be acknowledged before the kill, after it, and after the restart.
const WRITES_PER_PHASE: u64 = 100;

/// The other two members continue to serve, and the old leader catches up after its restart. All three then
/// have the same history and hash, every watcher has received that history, and all calls are linearizable.
#[test]
fn three_members_lose_nothing_when_the_leader_is_killed() -> Result<(), Box<dyn Error>> {
    let binary = Binary::at("kontiki", Path::new(&kontiki()), "run `cargo build`")?;
    let scratch = Scratch::new("leader-kill")?;
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), 3)?;
    let (members, mut checker) = (cluster.clients(), Checker::default());
    let watchers = Watcher::on_each(&members, checker.revision());
    let policies = [[RetryPolicy::Sticky; 3], [RetryPolicy::FastFailover; 3]].concat();
    let workload = Workload::start(&members, Mix::CONTENDED, policies, 1);

    workload.wait_for_more_writes(WRITES_PER_PHASE)?;
    let leader = cluster.wait_leader()?;
    cluster.kill(leader)?;
    workload.wait_for_more_writes(WRITES_PER_PHASE).expect("the other members should serve");
    cluster.launch(leader)?;
    cluster.wait_ready(leader)?;
    workload.wait_for_more_writes(WRITES_PER_PHASE)?;

    let calls = workload.stop()?.calls;
    let newest = current_revision(&mut Client::open(members[leader])?)?;
    checker
        .verify_round(&cluster, watchers, &calls, newest, &BTreeSet::new())
        .expect("no data should be lost");
    Ok(())
}
