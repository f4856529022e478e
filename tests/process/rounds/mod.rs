//! Runs a cluster through rounds of load, for the tests of faults, upgrades and the switch from etcd.
//!
//! In each round, clients and watchers use all members while the test disturbs the cluster. Afterwards, all
//! members must report the same history and hash, every watcher must have received exactly that history, and
//! the calls must be linearizable. Two independent checkers verify linearizability: the harness's [`Checker`]
//! uses the revisions in the responses, and [`Porcupine`] searches for a valid order without them.

mod porcupine;

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::model::Checker;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::{del_range, op, range, txn};
use kontiki_tests::harness::wait::HANG_TIMEOUT;
use kontiki_tests::harness::watcher::Watcher;
use kontiki_tests::harness::workload::{Call, ClientOptions, Mix, Record, RetryPolicy, Workload};

pub(crate) use porcupine::Porcupine;

/// Flags that keep Kontiki's Raft log short, so that a follower that was down needs a Raft snapshot to catch
/// up.
pub(crate) const SHORT_LOG: [&str; 2] =
    ["--kontiki-checkpoint-entries=500", "--snapshot-catchup-entries=100"];
/// The prefix of the keys that a test may write besides the workload. Each may be written once in a round.
pub(crate) const BULK_PREFIX: &str = "bulk/";
/// The minimum duration of the load before and after a disturbance.
pub(crate) const QUIET_PERIOD: Duration = Duration::from_millis(500);
/// The minimum number of writes in that period, which shows that the cluster serves its clients.
const QUIET_WRITES_MIN: u64 = 20;

/// A cluster, and the state of its verification.
pub(crate) struct Rounds {
    pub cluster: Cluster,
    /// The operations of the load. The default is [`Mix::CONTENDED`].
    pub mix: Mix,
    /// The user as which the clients of the load log in, if any.
    pub user: Option<&'static str>,
    checker: Checker,
    porcupine: Porcupine,
}

impl Rounds {
    pub(crate) fn new(cluster: Cluster, porcupine: Porcupine) -> Rounds {
        Rounds { cluster, mix: Mix::CONTENDED, user: None, checker: Checker::default(), porcupine }
    }

    /// Starts a watcher on each member. The watchers of a round must start before its load.
    pub(crate) fn watch(&self) -> Vec<Watcher> {
        Watcher::on_each(&self.cluster.clients(), self.checker.revision())
    }

    /// Runs `disturb` under the load of one client for each of `policies`. Each load needs its own `seed`.
    pub(crate) fn under_load(
        &mut self,
        policies: &[RetryPolicy],
        seed: u64,
        disturb: impl FnOnce(&mut Rounds, &Workload) -> Result<()>,
    ) -> Result<Record> {
        let clients = policies.iter().map(|&policy| ClientOptions { policy, user: self.user });
        let workload = Workload::start(&self.cluster.clients(), self.mix, clients, seed);
        thread::sleep(QUIET_PERIOD);
        workload.wait_for_writes(QUIET_WRITES_MIN)?;
        disturb(self, &workload)?;
        let writes = workload.acknowledged_writes();
        thread::sleep(QUIET_PERIOD);
        // An unexpected error stops a client, and then explains a stall better than the timeout does.
        let waited = workload.wait_for_writes(writes + QUIET_WRITES_MIN);
        let record = workload.stop()?;
        waited.map(|()| record)
    }

    /// Returns the newest revision that has been verified.
    pub(crate) fn verified_revision(&self) -> i64 {
        self.checker.revision()
    }

    /// Compacts the revisions of the earlier rounds. They have been verified, so the outcome does not matter.
    pub(crate) fn compact(&self) -> Result<()> {
        if self.checker.revision() > 1 {
            let _ = self.connect_to_leader()?.compact(self.checker.revision(), false)?;
        }
        Ok(())
    }

    /// Ends a round: waits until the members agree, and verifies the calls and events against their history.
    pub(crate) fn verify(&mut self, watchers: Vec<Watcher>, calls: &[Call]) -> Result<()> {
        let (newest, bulk_revisions) = clear_bulk(&mut self.connect_to_leader()?)?;
        self.verify_up_to(newest, &bulk_revisions, watchers, calls)
    }

    /// Works like [`Rounds::verify`] for the revisions up to `newest`. Of these, `others` have changed only keys
    /// outside the workload.
    pub(crate) fn verify_up_to(
        &mut self,
        newest: i64,
        others: &BTreeSet<i64>,
        watchers: Vec<Watcher>,
        calls: &[Call],
    ) -> Result<()> {
        let state = self.checker.state().clone();
        let history = self.checker.verify_round(&self.cluster, watchers, calls, newest, others)?;
        self.porcupine.verify(&state, &history, calls)
    }

    fn connect_to_leader(&self) -> Result<Client> {
        Ok(Client::open(self.cluster.clients()[self.cluster.wait_leader()?])?)
    }
}

/// Deletes the values with [`BULK_PREFIX`]. Returns the current revision, and the revisions that
/// wrote or deleted those values.
fn clear_bulk(client: &mut Client) -> Result<(i64, BTreeSet<i64>)> {
    let end = [&BULK_PREFIX.as_bytes()[..BULK_PREFIX.len() - 1], b"0"].concat();
    let list = pb::RangeRequest { keys_only: true, ..range(BULK_PREFIX, end.clone()) };
    let request = txn([], [op(list), op(del_range(BULK_PREFIX, end))], []);
    let reply = expect_ok(client.txn(&request))?;
    let newest = reply.header.map_or(0, |header| header.revision);
    let listed = reply.responses.into_iter().find_map(|response| match response.response {
        Some(pb::response_op::Response::ResponseRange(range)) => Some(range.kvs),
        _ => None,
    });
    let mut revisions: BTreeSet<i64> = listed.iter().flatten().map(|kv| kv.mod_revision).collect();
    if !revisions.is_empty() {
        revisions.insert(newest);
    }
    Ok((newest, revisions))
}

/// Stops a member with SIGTERM, starts it through `launcher`, and waits until it has caught up.
pub(crate) fn restart(cluster: &mut Cluster, index: usize, launcher: &[String]) -> Result<()> {
    cluster.stop(index)?;
    cluster.launch_with_wrapper(index, launcher)?;
    cluster.wait_ready(index)?;
    Ok(cluster.wait_applied(0)?)
}

/// Transfers leadership to the member with the given index.
pub(crate) fn make_leader(cluster: &Cluster, index: usize) -> Result<()> {
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        let leader = cluster.wait_leader()?;
        if leader == index {
            return Ok(());
        }
        assert!(Instant::now() < deadline, "the leader transfer did not succeed");
        cluster.move_leader(leader, index)?;
    }
}
