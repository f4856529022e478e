//! Switches running etcd clusters to the server under test, member by member and under load.
//!
//! Each switch is one of the [`rounds`](crate::rounds), so it must lose no acknowledged write, stay
//! linearizable, and let every watcher resume without a gap. The members are switched in random order.

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb::RangeRequest;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::rollback::roll_back;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::workload::RetryPolicy;

use super::{MISMATCH, WAITING};
use crate::rounds::{BULK_PREFIX, Porcupine, Rounds};
use crate::subject;

/// The default election timeout, which is the same as etcd's.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// A value that is written before the switch, and the one that replaces it in one member's file.
const VALUES: [&[u8]; 2] = [b"the value before the switch", b"a value that differs from it"];

/// The variant of one switch.
#[derive(Clone, Copy, Debug)]
struct Plan {
    voters: usize,
    has_learner: bool,
    /// Whether the members after the minority are stopped together instead of one at a time.
    switches_rest_together: bool,
    /// Whether etcd gets SIGKILL instead of SIGTERM, and each imported member is killed once as well.
    kills: bool,
    /// Whether the first member goes back to etcd before it is switched again.
    rolls_back: bool,
    /// Whether the last member's data differs from that of the others.
    diverges: bool,
}

impl Plan {
    /// Returns a switch of one member at a time, with kills, a rollback and a member whose data differs.
    fn with_every_mishap(voters: usize, has_learner: bool) -> Plan {
        Plan {
            voters,
            has_learner,
            switches_rest_together: false,
            kills: true,
            rolls_back: true,
            diverges: true,
        }
    }
}

#[test]
#[ignore = "is slow, and needs Go"]
fn three_voters_are_switched_despite_kills_a_rollback_and_a_mismatch() -> Result<()> {
    switch(Plan::with_every_mishap(3, false), &mut Random::new(subject::seed()?))
}

#[test]
#[ignore = "is slow, and needs Go"]
fn five_voters_and_a_learner_are_switched_despite_kills_a_rollback_and_a_mismatch() -> Result<()> {
    switch(Plan::with_every_mishap(5, true), &mut Random::new(subject::seed()?))
}

#[test]
#[ignore = "is slow, and needs Go"]
fn three_voters_are_switched_in_random_ways() -> Result<()> {
    switch_in_random_ways(3, subject::size(4, 49))
}

#[test]
#[ignore = "is slow, and needs Go"]
fn five_voters_are_switched_in_random_ways() -> Result<()> {
    switch_in_random_ways(5, subject::size(1, 9))
}

/// Switches `count` clusters. The two procedures alternate, and the rest of each plan is random.
fn switch_in_random_ways(voters: usize, count: u64) -> Result<()> {
    let mut random = Random::new(subject::seed()?);
    (0..count).try_for_each(|number| {
        let [has_learner, kills, rolls_back, diverges] =
            [25, 50, 30, 30].map(|percent| random.percent(percent));
        let switches_rest_together = number % 2 == 0;
        switch(Plan { voters, has_learner, switches_rest_together, kills, rolls_back, diverges }, &mut random)
    })
}

fn switch(plan: Plan, random: &mut Random) -> Result<()> {
    println!("{plan:?}");
    // A waiting member that obeyed this flag would vote for itself, and so lose the use of etcd's own files.
    let (etcd, subject) = (Binary::etcd()?, subject::kontiki()?.with_flags(&["--pre-vote=false"]));
    let (porcupine, scratch) = (Porcupine::build()?, Scratch::new("switch")?);
    let cluster = Cluster::start(&etcd, Network::Loopback, scratch.path(), plan.voters)?;
    let mut rounds = Rounds::new(cluster, porcupine);
    switch_under_load(&mut rounds, &etcd, &subject, plan, random).expect("the switch should succeed");
    Ok(())
}

fn switch_under_load(
    rounds: &mut Rounds,
    etcd: &Binary,
    subject: &Binary,
    plan: Plan,
    random: &mut Random,
) -> Result<()> {
    let key = format!("{BULK_PREFIX}value");
    expect_ok(Client::open(rounds.cluster.clients()[0])?.put(key.as_bytes(), VALUES[0]))?;
    let watchers = rounds.watch();
    let policies = [[RetryPolicy::Sticky; 3], [RetryPolicy::FastFailover; 3]].concat();
    let record = rounds.under_load(&policies, random.below(1 << 32), |Rounds { cluster, .. }, _| {
        // The learner is added only now, so that it is not among the endpoints of the clients and watchers.
        if plan.has_learner {
            let learner = cluster.add_without_waiting(None, true)?;
            cluster.wait_ready(learner)?;
        }
        Switch { cluster, etcd, subject, plan, random }.switch_all()
    })?;
    if plan.has_learner {
        // A learner serves neither watches nor hashes, which the verification needs.
        rounds.cluster.promote(plan.voters)?;
        rounds.cluster.wait_applied(0)?;
        let is_voter = || rounds.cluster.status(plan.voters).is_some_and(|status| !status.is_learner);
        assert!(wait_until(HANG_TIMEOUT, is_voter).is_some(), "the learner was not promoted");
    }
    rounds.verify(watchers, &record.calls)?;
    let mut log = rounds.cluster.members().iter().flat_map(|member| member.log());
    assert!(plan.diverges || !log.any(|line| line.contains(MISMATCH)), "equal members found a mismatch");
    Ok(())
}

/// The steps of one switch.
struct Switch<'a> {
    cluster: &'a mut Cluster,
    etcd: &'a Binary,
    subject: &'a Binary,
    plan: Plan,
    random: &'a mut Random,
}

impl Switch<'_> {
    fn switch_all(&mut self) -> Result<()> {
        let plan = self.plan;
        let mut order: Vec<usize> = (0..plan.voters).collect();
        for last in 1..order.len() {
            order.swap(last, self.random.below(last as u64 + 1) as usize);
        }
        let (minority, rest) = order.split_at(plan.voters / 2);
        let (mut trial, last) = (minority.to_vec(), order[plan.voters - 1]);
        trial.extend(plan.has_learner.then_some(plan.voters));
        for &index in &trial {
            self.stop_etcd(index)?;
            self.launch_subject(index)?;
            self.expect_waiting(index)?;
        }
        if plan.rolls_back {
            // Every waiting member has now been through an election timeout.
            thread::sleep(2 * ELECTION_TIMEOUT);
            self.cluster.kill(trial[0])?;
            roll_back(self.subject, self.etcd, &self.cluster.members()[trial[0]].flags())?;
            self.cluster.use_binary(self.etcd.clone());
            self.cluster.launch(trial[0])?;
            self.cluster.wait_ready(trial[0])?;
            self.stop_etcd(trial[0])?;
            self.launch_subject(trial[0])?;
            self.expect_waiting(trial[0])?;
        }
        self.expect_linearizable_read(rest)?;

        for group in rest.chunks(if plan.switches_rest_together { rest.len() } else { 1 }) {
            group.iter().try_for_each(|&index| self.stop_etcd(index))?;
            if plan.diverges && group.contains(&last) {
                self.change_stored_value(last)?;
            }
            group.iter().try_for_each(|&index| self.launch_subject(index))?;
            group.iter().chain(&trial).try_for_each(|&index| self.cluster.wait_ready(index))?;
        }
        for index in 0..self.cluster.members().len() {
            let member = self.data_dir(index).join("member");
            let is_done = || ["rollback-open", "unverified"].iter().all(|name| !member.join(name).exists());
            assert!(wait_until(HANG_TIMEOUT, is_done).is_some(), "member {index} kept a marker");
        }
        Ok(())
    }

    fn data_dir(&mut self, index: usize) -> PathBuf {
        self.cluster.members()[index].dir().join("data")
    }

    fn stop_etcd(&mut self, index: usize) -> Result<()> {
        let cluster = &mut *self.cluster;
        Ok(if self.plan.kills { cluster.kill(index) } else { cluster.stop(index) }?)
    }

    /// Starts the server under test. A kill may interrupt its import, its wait or its verification.
    fn launch_subject(&mut self, index: usize) -> Result<()> {
        let cluster = &mut *self.cluster;
        cluster.use_binary(self.subject.clone());
        if self.plan.kills {
            cluster.launch(index)?;
            thread::sleep(Duration::from_millis(self.random.below(1000)));
            cluster.kill(index)?;
        }
        Ok(cluster.launch(index)?)
    }

    /// Checks that a member without a quorum says so, is live but not ready, and serves no client.
    fn expect_waiting(&mut self, index: usize) -> Result<()> {
        let cluster = &mut *self.cluster;
        let has_logged =
            cluster.members()[index].process().is_some_and(|it| it.wait_for_line(WAITING, HANG_TIMEOUT));
        assert!(has_logged, "member {index} did not log that it is waiting");
        for (path, status) in [("/livez", " 200 "), ("/readyz", " 503 ")] {
            let response = http_get(cluster.clients()[index], path)?;
            assert!(response.contains(status), "{path} of a waiting member returned {response}");
        }
        let read = RangeRequest { serializable: true, ..get("k") };
        assert!(
            Client::open(cluster.clients()[index])?.range(&read)?.is_err(),
            "waiting member {index} served a key"
        );
        Ok(())
    }

    /// Checks that the etcd members `indexes` still have a quorum.
    fn expect_linearizable_read(&self, indexes: &[usize]) -> Result<()> {
        let clients = self.cluster.clients();
        let is_ready =
            |index: &usize| http_get(clients[*index], "/readyz").is_ok_and(|text| text.contains(" 200 "));
        assert!(
            wait_until(HANG_TIMEOUT, || indexes.iter().all(is_ready)).is_some(),
            "the etcd members are not ready beside the waiting ones"
        );
        Ok(())
    }

    /// Changes a value in the bbolt file of a stopped etcd member, which has no checksums.
    fn change_stored_value(&mut self, index: usize) -> Result<()> {
        let path = self.data_dir(index).join("member/snap/db");
        let (mut bytes, len) = (std::fs::read(&path)?, VALUES[0].len());
        for at in 0..bytes.len().saturating_sub(len) {
            if bytes[at] == VALUES[0][0] && bytes[at..].starts_with(VALUES[0]) {
                bytes[at..at + len].copy_from_slice(&VALUES[1][..len]);
            }
        }
        Ok(std::fs::write(path, bytes)?)
    }
}
