//! Switches small etcd clusters whose members have applied different parts of the log.
//!
//! The tests in `switch` cover the procedure and linearizability. These scenarios cover what the unapplied
//! entries may hold: writes, membership changes, and requests that need authorization.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use kontiki_tests::harness::auth::log_in;
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::model::verify_inserted;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::workload::{Call, ClientOptions, Mix, RetryPolicy, Session, Workload};

use super::{MISMATCH, WAITING, rewind_database, save_snapshot, state};
use crate::subject;

/// Flags for both servers that shorten the hashing of passwords and the wait before a membership change.
const FLAGS: [&str; 2] = ["--bcrypt-cost=4", "--strict-reconfig-check=false"];

test_each_release!(members_killed_at_different_points_agree);

fn members_killed_at_different_points_agree(etcd: &Binary) -> Result<()> {
    run(etcd, Switch::after_kills)
}

test_each_release!(unapplied_membership_changes_take_effect);

fn unapplied_membership_changes_take_effect(etcd: &Binary) -> Result<()> {
    run(etcd, Switch::with_membership_changes)
}

test_each_release!(authentication_holds_across_a_switch_under_load);

fn authentication_holds_across_a_switch_under_load(etcd: &Binary) -> Result<()> {
    run(etcd, Switch::with_auth)
}

test_each_release!(forced_start_beside_a_working_etcd_cluster_imports_nothing);

fn forced_start_beside_a_working_etcd_cluster_imports_nothing(etcd: &Binary) -> Result<()> {
    run(etcd, |Switch { cluster, etcd, subject }| {
        let follower = (cluster.wait_leader()? + 1) % 3;
        cluster.kill(follower)?;
        cluster.use_binary(subject.clone().with_flags(&["--force-new-cluster"]));
        cluster.launch(follower)?;
        let process = cluster.members()[follower].process().context("the member was just launched")?;
        assert!(
            process.wait_for_line("the members of a working cluster", HANG_TIMEOUT),
            "{:?}",
            process.lines()
        );
        process.wait(HANG_TIMEOUT)?;
        cluster.use_binary(etcd.clone());
        cluster.launch(follower)?;
        Ok(cluster.wait_ready(follower)?)
    })
}

/// Runs `scenario` on a new cluster of three etcd members. The data and logs of a failure are kept.
pub(super) fn run(etcd: &Binary, scenario: fn(&mut Switch) -> Result<()>) -> Result<()> {
    let (etcd, subject) = (etcd.clone().with_flags(&FLAGS), subject::kontiki()?.with_flags(&FLAGS));
    let scratch = Scratch::new("import-cluster")?;
    let cluster = Cluster::start(&etcd, Network::Loopback, scratch.path(), 3)?;
    scenario(&mut Switch { cluster, etcd, subject }).expect("the switch should succeed");
    Ok(())
}

pub(super) struct Switch {
    pub(super) cluster: Cluster,
    pub(super) etcd: Binary,
    pub(super) subject: Binary,
}

impl Switch {
    /// Kills the members at different points of their log, and starts Kontiki on all three.
    fn after_kills(&mut self) -> Result<()> {
        let leader = self.cluster.wait_leader()?;
        let mut client = self.connect(leader)?;
        let (mut session, mut calls) = (Session::new(state::MIX, 1), Vec::new());
        for index in [(leader + 1) % 3, leader] {
            calls.extend(session.run(&mut client, 80)?);
            self.cluster.kill(index)?;
        }
        self.cluster.kill((leader + 2) % 3)?;
        self.start_subject(&[0, 1, 2])?;
        self.check_members_agree(&[0, 1, 2], &calls)
    }

    /// Adds and promotes a learner, removes a voter, and adds a learner that stays one. Two voters are
    /// imported with all four changes unapplied, so their checkpoints do not know the new members.
    fn with_membership_changes(&mut self) -> Result<()> {
        let mut session = Session::new(state::MIX, 1);
        let mut calls = session.run(&mut self.connect(0)?, 20)?;
        [0, 1].into_iter().try_for_each(|index| self.save_database(index))?;
        let promoted = self.cluster.add_without_waiting(None, true)?;
        self.cluster.wait_ready(promoted)?;
        self.cluster.promote(promoted)?;
        self.cluster.remove(2)?;
        // The removal has moved the promoted member to index 2.
        let learner = self.cluster.add_without_waiting(None, true)?;
        self.cluster.wait_ready(learner)?;
        let mut client = self.connect(0)?;
        calls.extend(session.run(&mut client, 20)?);
        let expected = state::describe_members(&mut client)?;
        (0..=learner).try_for_each(|index| self.cluster.kill(index))?;
        [0, 1].into_iter().try_for_each(|index| self.rewind_database(index))?;

        // These two are a quorum only if member 0 counts the promoted member and not the removed one.
        self.start_subject(&[0, 2])?;
        calls.extend(state::insert(&mut self.connect(0)?, 2)?);
        self.start_subject(&[1, learner])?;
        for index in 0..learner {
            let found = state::describe_members(&mut self.connect(index)?)?;
            assert_eq!(found, expected, "the member list of member {index} differs from etcd's");
        }
        self.cluster.promote(learner)?;
        let is_voter = || self.cluster.status(learner).is_some_and(|status| !status.is_learner);
        assert!(wait_until(HANG_TIMEOUT, is_voter).is_some(), "the learner was not promoted");
        self.check_members_agree(&[0, 1, 2, learner], &calls)
    }

    /// Follows the recommended procedure while `root` and a user with changing permissions write to every
    /// member. One member is imported with everything unapplied, including the enabling of authentication.
    fn with_auth(&mut self) -> Result<()> {
        self.save_database(1)?;
        state::enable_auth(&mut self.connect(0)?)?;
        // The clients are assigned to the members round robin, so each member gets both users.
        let clients = ["root", "root", "root", state::LIMITED, state::LIMITED, state::LIMITED]
            .map(|user| ClientOptions { policy: RetryPolicy::Sticky, user: Some(user) });
        let mix = Mix { interval: Duration::from_millis(4), ..state::MIX };
        let workload = Workload::start(&self.cluster.clients(), mix, clients, 1);
        self.switch_under_load(&workload)?;
        let calls = workload.stop()?.calls;
        for address in self.cluster.clients() {
            // The load grants at most the keys from "a" to "z".
            for (mut client, expected) in [
                (Client::open(address)?, "etcdserver: user name is empty"),
                (log_in(address, state::LIMITED)?, "etcdserver: permission denied"),
            ] {
                let response = client.put(b"zz", b"")?;
                assert!(
                    response.as_ref().is_err_and(|status| status.message == expected),
                    "expected {expected:?} from {address}, got {response:?}"
                );
            }
        }
        self.check_members_agree(&[0, 1, 2], &calls)
    }

    /// Switches member 0 and then the others, and waits for writes in each phase.
    fn switch_under_load(&mut self, workload: &Workload) -> Result<()> {
        let wait_for_writes = |phase: &'static str| workload.wait_for_more_writes(50).context(phase);
        wait_for_writes("before the switch")?;
        self.cluster.kill(0)?;
        self.cluster.use_binary(self.subject.clone());
        self.cluster.launch(0)?;
        let process = self.cluster.members()[0].process();
        assert!(
            process.is_some_and(|process| process.wait_for_line(WAITING, HANG_TIMEOUT)),
            "the first member did not log that it is waiting"
        );
        wait_for_writes("during the trial")?;
        [1, 2].into_iter().try_for_each(|index| self.cluster.kill(index))?;
        self.rewind_database(1)?;
        self.start_subject(&[1, 2])?;
        self.cluster.wait_ready(0)?;
        wait_for_writes("after the switch")
    }

    pub(super) fn connect(&self, index: usize) -> Result<Client> {
        state::connect(self.cluster.clients()[index])
    }

    fn path(&mut self, index: usize, name: &str) -> PathBuf {
        self.cluster.members()[index].dir().join(name)
    }

    fn save_database(&mut self, index: usize) -> Result<()> {
        let path = self.path(index, "snapshot.db");
        save_snapshot(&self.etcd, self.cluster.clients()[index], &path)
    }

    fn rewind_database(&mut self, index: usize) -> Result<()> {
        rewind_database(&self.path(index, "data"), &self.path(index, "snapshot.db"))
    }

    /// Starts Kontiki on the members `indexes`, and waits until they are ready.
    pub(super) fn start_subject(&mut self, indexes: &[usize]) -> Result<()> {
        self.cluster.use_binary(self.subject.clone());
        indexes.iter().try_for_each(|&index| self.cluster.launch(index))?;
        Ok(indexes.iter().try_for_each(|&index| self.cluster.wait_ready(index))?)
    }

    /// Checks that the members `indexes` have every acknowledged write and the same state, and that none of
    /// them had to be repaired for that.
    pub(super) fn check_members_agree(&mut self, indexes: &[usize], calls: &[Call]) -> Result<()> {
        let mut states = Vec::new();
        for &index in indexes {
            let mut client = self.connect(index)?;
            verify_inserted(&mut client, calls)?;
            states.push(state::describe_replicated_state(&mut client)?);
            let log = self.cluster.members()[index].log();
            let mismatch = log.iter().find(|line| line.contains(MISMATCH));
            assert!(mismatch.is_none(), "member {index} was repaired: {mismatch:?}");
        }
        assert!(states.iter().all(|state| *state == states[0]), "the members differ: {states:#?}");
        Ok(())
    }
}
