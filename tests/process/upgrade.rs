//! Upgrades a cluster from an earlier release of Kontiki and rolls it back, member by member and under load.
//!
//! The procedure is that of `docs/guides/upgrade.md`. Each step is one of the [`rounds`](crate::rounds), so
//! none may lose an acknowledged write or an event, or leave members with different hashes.
//!
//! `KONTIKI_PREVIOUS_BIN` names the server of the earlier release. `tests/upgrade/run.sh` builds that server
//! and runs the test. Neither server needs the test-only flags.

use std::path::Path;
use std::{env, thread};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::workload::RetryPolicy;

use crate::backup::PROGRESS_TIMEOUT;
use crate::rounds::{BULK_PREFIX, Porcupine, QUIET_PERIOD, Rounds, make_leader, restart};
use crate::subject;

const MEMBERS: usize = 3;
/// The message that a member logs when the cluster version changes.
const VERSION_RAISED: &str = "raised the Kontiki cluster version";
/// The message that a member logs when it has received a Raft snapshot.
const SNAPSHOT_RECEIVED: &str = "received a Raft snapshot";
/// Flags with which a follower that has missed a checkpoint needs a Raft snapshot.
const FLAGS: [&str; 2] = ["--snapshot-catchup-entries=100", "--kontiki-catch-up-wal-bytes=0"];
/// The number and size of the values that such a follower misses. They make two checkpoints due.
const MISSED_VALUES: usize = 160;
const MISSED_VALUE_BYTES: usize = 1 << 20;

/// Upgrades a majority and rolls it back, and then does the same with all members. In between, each release sends a
/// Raft snapshot to the other. The second rollback is left out if the upgrade has raised the cluster version, which forbids it.
#[test]
#[ignore = "needs Go and the previous release, which tests/upgrade/run.sh builds"]
fn rolling_upgrade_and_rollback_lose_nothing() -> Result<()> {
    let hint = "run tests/upgrade/run.sh, which sets KONTIKI_PREVIOUS_BIN";
    let path = env::var_os("KONTIKI_PREVIOUS_BIN").context(hint)?;
    let new = subject::kontiki()?.with_flags(&FLAGS);
    let old = Binary { flags: new.flags.clone(), ..Binary::at("previous", Path::new(&path), hint)? };
    ensure!(old.is_kontiki()?, "{} is not Kontiki", old.path.display());

    let (porcupine, scratch) = (Porcupine::build()?, Scratch::new("upgrade")?);
    let cluster = Cluster::start(&old, Network::Loopback, scratch.path(), MEMBERS)?;
    let mut upgrade = Upgrade { rounds: Rounds::new(cluster, porcupine), seed: subject::seed()? << 32 };
    upgrade.run(&old, &new).expect("every step should pass");
    Ok(())
}

struct Upgrade {
    rounds: Rounds,
    /// The seed of the most recent load.
    seed: u64,
}

impl Upgrade {
    fn run(&mut self, old: &Binary, new: &Binary) -> Result<()> {
        let members = self.followers_first()?;
        let (followers, last) = (&members[..MEMBERS - 1], members[MEMBERS - 1]);
        self.step("upgrade of the followers", new, followers)?;
        self.send_snapshot("snapshot from the old release", last, followers[1], new)?;
        self.send_snapshot("snapshot from the new release", followers[0], last, old)?;
        // The member that was left on the old release now follows the new one.
        make_leader(&self.rounds.cluster, followers[0])?;
        self.step("restart of a follower in a mixed cluster", new, &followers[1..])?;
        self.step("rollback of two members", old, &[followers[1], followers[0]])?;

        let version = self.cluster_version();
        self.step("upgrade of all members", new, &self.followers_first()?)?;
        if self.cluster_version() == version {
            self.step("rollback of all members", old, &self.followers_first()?)?;
        }
        Ok(())
    }

    /// Restarts `members` one at a time with `binary` under load, and verifies the results.
    fn step(&mut self, name: &str, binary: &Binary, members: &[usize]) -> Result<()> {
        println!("{name}");
        self.seed += 1;
        self.rounds.cluster.use_binary(binary.clone());
        let watchers = self.rounds.watch();
        let record = self.rounds.under_load(&[RetryPolicy::Failover; 8], self.seed, |rounds, _| {
            members.iter().try_for_each(|&index| {
                restart(&mut rounds.cluster, index, &[])?;
                thread::sleep(QUIET_PERIOD);
                expect_program(&mut rounds.cluster, index, binary)
            })
        })?;
        self.rounds.verify(watchers, &record.calls)
    }

    /// Makes `follower`, which runs `binary`, miss so many writes that `leader` must send it a Raft snapshot.
    fn send_snapshot(&mut self, name: &str, leader: usize, follower: usize, binary: &Binary) -> Result<()> {
        println!("{name}");
        self.seed += 1;
        self.rounds.cluster.use_binary(binary.clone());
        let watchers = self.rounds.watch();
        let record = self.rounds.under_load(&[RetryPolicy::Failover; 8], self.seed, |rounds, _| {
            rounds.compact()?;
            let cluster = &mut rounds.cluster;
            make_leader(cluster, leader)?;
            cluster.stop(follower)?;
            let (mut client, value) =
                (Client::open(cluster.clients()[leader])?, vec![b'v'; MISSED_VALUE_BYTES]);
            for number in 0..MISSED_VALUES {
                expect_ok(client.put(format!("{BULK_PREFIX}{number}").as_bytes(), &value))?;
            }
            cluster.launch(follower)?;
            let process = cluster.members()[follower].process().expect("the member has been started");
            assert!(process.wait_for_line(SNAPSHOT_RECEIVED, PROGRESS_TIMEOUT), "no snapshot was received");
            cluster.wait_ready(follower)?;
            Ok(cluster.wait_applied(0)?)
        })?;
        self.rounds.verify(watchers, &record.calls)
    }

    /// Returns the indexes of all members, with the leader last.
    fn followers_first(&self) -> Result<Vec<usize>> {
        let leader = self.rounds.cluster.wait_leader()?;
        Ok((1..=MEMBERS).map(|offset| (leader + offset) % MEMBERS).collect())
    }

    /// Returns the highest cluster version that any member has logged.
    fn cluster_version(&mut self) -> Option<u64> {
        let lines = self.rounds.cluster.members().iter().flat_map(|member| member.log());
        let version = |line: String| serde_json::from_str::<serde_json::Value>(&line).ok()?["to"].as_u64();
        lines.filter(|line| line.contains(VERSION_RAISED)).filter_map(version).max()
    }
}

/// Checks that a member is still running, and that it runs `binary`.
fn expect_program(cluster: &mut Cluster, index: usize, binary: &Binary) -> Result<()> {
    let id = cluster.members()[index].process().expect("the member has been started").id();
    let program = std::fs::read_link(format!("/proc/{id}/exe")).ok();
    assert_eq!(program, Some(binary.path.canonicalize()?), "the program of member {index}");
    Ok(())
}
