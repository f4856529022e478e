//! Switches small etcd clusters whose members have applied different parts of the log.
//!
//! The `switch` check covers the procedure and linearizability. These scenarios cover what the unapplied
//! entries may hold: writes, membership changes, and requests that need authorization.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use crate::cluster::switch::{MISMATCH, WAITING};
use crate::{Failure, HANG_TIMEOUT, ensure, expect_ok, wait_until};
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;

use super::{load, rewind_database, save_snapshot};

/// Flags for both servers that shorten the hashing of passwords and the wait before a membership change.
const FLAGS: [&str; 2] = ["--bcrypt-cost=4", "--strict-reconfig-check=false"];

/// The delay before a writer connects again.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(20);

/// Runs each scenario on a new cluster of three etcd members. The data and logs of a failure are kept.
pub fn run(binary: &Binary, etcd: &Binary) -> Result<()> {
    let [subject, etcd] = [binary, etcd].map(|binary| Binary {
        flags: [&binary.flags[..], &FLAGS.map(String::from)].concat(),
        ..binary.clone()
    });
    for scenario in [Switch::after_kills, Switch::with_membership_changes, Switch::with_auth] {
        let mut scratch = Scratch::new("import-cluster")?;
        let cluster = Cluster::start(&etcd, Network::Loopback, scratch.path(), 3)?;
        let mut switch = Switch { cluster, etcd: etcd.clone(), subject: subject.clone() };
        if let Err(failure) = scenario(&mut switch) {
            for member in switch.cluster.members() {
                std::fs::write(member.dir().join("log"), member.log().join("\n"))?;
            }
            println!("import: data and logs kept in {}", scratch.keep().display());
            return Err(failure);
        }
    }
    Ok(())
}

struct Switch {
    cluster: Cluster,
    etcd: Binary,
    subject: Binary,
}

impl Switch {
    /// Kills the members at different points of their log, and starts Kontiki on all three.
    fn after_kills(&mut self) -> Result<()> {
        let leader = self.cluster.wait_leader()?;
        let mut client = self.connect(leader)?;
        let mut acknowledged = Vec::new();
        for (seed, index) in [(1, (leader + 1) % 3), (2, leader)] {
            acknowledged.extend(load::run(&mut client, seed, 40, &AtomicU64::new(0)));
            self.cluster.kill(index)?;
        }
        self.cluster.kill((leader + 2) % 3)?;
        self.start_subject(&[0, 1, 2])?;
        self.check_members_agree(&[0, 1, 2], &acknowledged)
    }

    /// Adds and promotes a learner, removes a voter, and adds a learner that stays one. Two voters are imported
    /// with all four changes unapplied, so their checkpoints do not know the new members.
    fn with_membership_changes(&mut self) -> Result<()> {
        let mut acknowledged = load::run(&mut self.connect(0)?, 1, 10, &AtomicU64::new(0));
        [0, 1].into_iter().try_for_each(|index| self.save_database(index))?;
        let promoted = self.cluster.add_without_waiting(None, true)?;
        self.cluster.wait_ready(promoted)?;
        self.cluster.promote(promoted)?;
        self.cluster.remove(2)?;
        // The removal has moved the promoted member to index 2.
        let learner = self.cluster.add_without_waiting(None, true)?;
        self.cluster.wait_ready(learner)?;
        let mut client = self.connect(0)?;
        acknowledged.extend(load::run(&mut client, 2, 10, &AtomicU64::new(0)));
        let expected = load::describe_members(&mut client)?;
        (0..=learner).try_for_each(|index| self.cluster.kill(index))?;
        [0, 1].into_iter().try_for_each(|index| self.rewind_database(index))?;

        // These two are a quorum only if member 0 counts the promoted member and not the removed one.
        self.start_subject(&[0, 2])?;
        acknowledged.push(expect_ok(load::put_recorded(&mut self.connect(0)?, "with two voters"))?);
        self.start_subject(&[1, learner])?;
        for index in 0..learner {
            let found = load::describe_members(&mut self.connect(index)?)?;
            assert!(found == expected, "member {index} has {found:#?}, but etcd had {expected:#?}");
        }
        self.cluster.promote(learner)?;
        let is_voter = || self.cluster.status(learner).is_some_and(|status| !status.is_learner);
        assert!(wait_until(HANG_TIMEOUT, is_voter).is_some(), "the learner was not promoted");
        self.check_members_agree(&[0, 1, 2, learner], &acknowledged)
    }

    /// Follows the recommended procedure while `root` and a user with changing permissions write to every
    /// member. One member is imported with everything unapplied, including the enabling of authentication.
    fn with_auth(&mut self) -> Result<()> {
        self.save_database(1)?;
        load::enable_auth(&mut self.connect(0)?)?;
        let (acknowledged, is_done) = (Mutex::new(Vec::new()), AtomicBool::new(false));
        thread::scope(|scope| {
            let writers = self.cluster.clients().into_iter().flat_map(|at| [(at, "root"), (at, "limited")]);
            for (number, (address, user)) in (0..).zip(writers) {
                let (acknowledged, is_done) = (&acknowledged, &is_done);
                scope.spawn(move || write_until(is_done, address, user, number << 32, acknowledged));
            }
            let result = self.switch_under_load(|| acknowledged.lock().expect("no writer panics").len());
            is_done.store(true, Ordering::Relaxed);
            result
        })?;
        for address in self.cluster.clients() {
            // The load grants at most the keys from "a" to "z".
            for (mut client, expected) in [
                (Client::open(address)?, "etcdserver: user name is empty"),
                (load::connect(address, "limited")?, "etcdserver: permission denied"),
            ] {
                let response = client.put(b"zz", b"")?;
                assert!(
                    response.as_ref().is_err_and(|status| status.message == expected),
                    "expected {expected:?} from {address}, got {response:?}"
                );
            }
        }
        self.check_members_agree(&[0, 1, 2], &acknowledged.into_inner().expect("no writer panics"))
    }

    /// Switches member 0 and then the others, and waits for `write_count` to grow in each phase.
    fn switch_under_load(&mut self, write_count: impl Fn() -> usize) -> Result<()> {
        let wait_for_writes = |phase: &str| {
            let target = write_count() + 50;
            let waited = wait_until(HANG_TIMEOUT, || write_count() >= target);
            assert!(waited.is_some(), "the cluster accepted no writes {phase}");
            Ok(())
        };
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

    fn connect(&self, index: usize) -> std::io::Result<Client> {
        load::connect(self.cluster.clients()[index], "root")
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
    fn start_subject(&mut self, indexes: &[usize]) -> Result<()> {
        self.cluster.use_binary(self.subject.clone());
        indexes.iter().try_for_each(|&index| self.cluster.launch(index))?;
        Ok(indexes.iter().try_for_each(|&index| self.cluster.wait_ready(index))?)
    }

    /// Checks that the members `indexes` have every acknowledged write and the same state, and that none of them
    /// had to be repaired for that.
    fn check_members_agree(&mut self, indexes: &[usize], acknowledged: &[String]) -> Result<()> {
        let mut states = Vec::new();
        for &index in indexes {
            let mut client = self.connect(index)?;
            load::check_acknowledged(&mut client, acknowledged)?;
            states.push(load::describe_replicated_state(&mut client)?);
            let log = self.cluster.members()[index].log();
            let mismatch = log.iter().find(|line| line.contains(MISMATCH));
            assert!(mismatch.is_none(), "member {index} was repaired: {mismatch:?}");
        }
        assert!(states.iter().all(|state| *state == states[0]), "the members differ: {states:#?}");
        Ok(())
    }
}

/// Sends the mixed load to one member until `is_done` is set, with seeds that count up from `first_seed`.
fn write_until(
    is_done: &AtomicBool,
    address: SocketAddr,
    user: &str,
    first_seed: u64,
    acknowledged: &Mutex<Vec<String>>,
) {
    for seed in (first_seed..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
        if let Ok(mut client) = load::connect(address, user) {
            let keys = load::run(&mut client, seed, 5, &AtomicU64::new(0));
            acknowledged.lock().expect("no writer panics").extend(keys);
        }
        thread::sleep(RECONNECT_INTERVAL);
    }
}
