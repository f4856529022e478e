//! Switches running etcd clusters to the server under test, member by member and under load.
//!
//! The clients, watchers and checkers are those of the parent module, so a switch must lose no acknowledged
//! write, stay linearizable, and let every watcher resume without a gap.

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use crate::bootstrap::http_get;
use crate::{CheckResult, Failure, HANG_TIMEOUT, ensure, expect_ok, wait_until};
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;

use super::faults::{BULK_PREFIX, FaultTools};
use super::load::{Load, RetryPolicy};
use super::watchers::Watchers;
use super::{Check, ELECTION_TIMEOUT, LOAD_AFTER_FAULT, LOAD_BEFORE_FAULT, add_context, collect_calls};

/// A value that is written before the switch, and the one that replaces it in one member's file.
const VALUES: [&[u8]; 2] = [b"the value before the switch", b"a value that differs from it"];
/// Part of the message that an imported member logs while it has no quorum.
pub(in crate::process) const WAITING: &str = "waiting for more members to be switched";
/// Part of the message that an imported member logs if its store differs from a verified one.
pub(in crate::process) const MISMATCH: &str = "the data imported from etcd differs";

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
    /// Returns the plan of switch `number`. The first switch of each size is fixed.
    fn new(voters: usize, number: u64, random: &mut Random) -> Plan {
        let mut choose = |percent| number == 0 || random.percent(percent);
        Plan {
            voters,
            has_learner: choose(25) && (voters, number) != (3, 0),
            switches_rest_together: number % 2 == 1,
            kills: choose(50),
            rolls_back: choose(30),
            diverges: choose(30),
        }
    }
}

/// Runs `count` switches of three voters, and a fifth as many of five voters.
pub fn run(binary: &Binary, count: u64, seed: u64) -> CheckResult {
    let (etcd, mut subject) = (Binary::etcd()?, binary.clone());
    // Rollback would close without a quorum if a waiting member obeyed this flag.
    subject.flags.push("--pre-vote=false".to_owned());
    let mut random = Random::new(seed);
    let (mut calls, mut events, mut rollbacks, mut repairs) = (0, 0, 0, 0);
    for (voters, number) in (0..count).map(|n| (3, n)).chain((0..count / 5).map(|n| (5, n))) {
        let plan = Plan::new(voters, number, &mut random);
        let mut scratch = Scratch::new("switch")?;
        let cluster = Cluster::start(&etcd, Network::Loopback, scratch.path(), voters)?;
        let check = Check::new(cluster, FaultTools { disk: None, clocks: None })?;
        let mut switch = Switch { check, etcd: &etcd, subject: &subject, plan, random: &mut random };
        let result = switch.run();
        if let Err(failure) = result {
            switch.check.keep_logs("switch", &mut scratch)?;
            return Err(add_context(failure, &format!("{plan:?}")));
        }
        let Check { cluster, stats, events: switch_events, .. } = &mut switch.check;
        println!("switch: passed {plan:?}");
        let was_repaired = |log: &Vec<String>| log.iter().any(|line| line.contains(MISMATCH));
        let repaired = cluster.members().iter().map(|member| member.log()).filter(was_repaired).count();
        assert!(plan.diverges || repaired == 0, "{plan:?}: equal members found a mismatch");
        (calls, events) = (calls + stats.completed, events + *switch_events);
        (rollbacks, repairs) = (rollbacks + u64::from(plan.rolls_back), repairs + repaired);
    }
    Ok(format!(
        "{count} switches of three voters and {} of five, {rollbacks} rollbacks, {repairs} repairs after a \
         mismatch; {calls} completed calls, all linearizable; {events} events on every watcher",
        count / 5
    ))
}

struct Switch<'a> {
    check: Check,
    etcd: &'a Binary,
    subject: &'a Binary,
    plan: Plan,
    random: &'a mut Random,
}

impl Switch<'_> {
    fn run(&mut self) -> Result<()> {
        let (plan, voters) = (self.plan, self.check.cluster.clients());
        if plan.has_learner {
            let learner = self.check.cluster.add_without_waiting(None, true)?;
            self.check.cluster.wait_ready(learner)?;
        }
        let key = format!("{BULK_PREFIX}value");
        expect_ok(Client::open(voters[0])?.put(key.as_bytes(), VALUES[0]))?;
        let watchers = Watchers::start(&voters, self.check.checker.revision);
        let policies = [[RetryPolicy::Sticky; 3], [RetryPolicy::FastFailover; 3]].concat();
        let load = Load::start(voters, &policies, self.random.below(1 << 32));
        thread::sleep(LOAD_BEFORE_FAULT);
        let outcome = self.switch_all().inspect(|()| thread::sleep(LOAD_AFTER_FAULT));
        let records = load.stop();
        outcome?;
        if plan.has_learner {
            // A learner serves neither watches nor hashes, which the verification needs.
            self.check.cluster.promote(plan.voters)?;
            self.check.cluster.wait_applied(0)?;
            let is_voter = || self.check.cluster.status(plan.voters).is_some_and(|status| !status.is_learner);
            assert!(wait_until(HANG_TIMEOUT, is_voter).is_some(), "the learner was not promoted");
        }
        self.check.verify(watchers, collect_calls(records, false)?)?;
        self.check.cluster.kill(0)?;
        assert!(!self.roll_back(0)?, "rollback succeeded on a member that has served");
        Ok(())
    }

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
            self.check.cluster.kill(trial[0])?;
            assert!(self.roll_back(trial[0])?, "rollback failed on a member that has only waited");
            self.check.cluster.use_binary(self.etcd.clone());
            self.check.cluster.launch(trial[0])?;
            self.check.cluster.wait_ready(trial[0])?;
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
            group.iter().chain(&trial).try_for_each(|&index| self.check.cluster.wait_ready(index))?;
        }
        for index in 0..self.check.cluster.members().len() {
            let member = self.data_dir(index).join("member");
            let is_done = || ["rollback-open", "unverified"].iter().all(|name| !member.join(name).exists());
            assert!(wait_until(HANG_TIMEOUT, is_done).is_some(), "member {index} kept a marker");
        }
        Ok(())
    }

    fn data_dir(&mut self, index: usize) -> PathBuf {
        self.check.cluster.members()[index].dir().join("data")
    }

    fn stop_etcd(&mut self, index: usize) -> Result<()> {
        let cluster = &mut self.check.cluster;
        Ok(if self.plan.kills { cluster.kill(index) } else { cluster.stop(index) }?)
    }

    /// Starts the server under test. A kill may interrupt its import, its wait or its verification.
    fn launch_subject(&mut self, index: usize) -> Result<()> {
        let cluster = &mut self.check.cluster;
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
        let cluster = &mut self.check.cluster;
        let has_logged =
            cluster.members()[index].process().is_some_and(|it| it.wait_for_line(WAITING, HANG_TIMEOUT));
        assert!(has_logged, "member {index} did not log that it is waiting");
        for (path, status) in [("/livez", " 200 "), ("/readyz", " 503 ")] {
            let response = http_get(cluster.clients()[index], path)?;
            assert!(response.contains(status), "{path} of a waiting member returned {response}");
        }
        assert!(cluster.status(index).is_none(), "waiting member {index} served a client");
        Ok(())
    }

    /// Checks that the etcd members `indexes` still have a quorum.
    fn expect_linearizable_read(&self, indexes: &[usize]) -> Result<()> {
        let clients = self.check.cluster.clients();
        let is_ready =
            |index: &usize| http_get(clients[*index], "/readyz").is_ok_and(|text| text.contains(" 200 "));
        assert!(
            wait_until(HANG_TIMEOUT, || indexes.iter().all(is_ready)).is_some(),
            "the etcd members are not ready beside the waiting ones"
        );
        Ok(())
    }

    /// Runs `kontiki utl rollback` on a stopped member, and returns whether it succeeded.
    fn roll_back(&mut self, index: usize) -> Result<bool> {
        let dir = self.data_dir(index).display().to_string();
        Ok(self.subject.run(&["utl", "rollback", &dir], HANG_TIMEOUT)?.status.success())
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
