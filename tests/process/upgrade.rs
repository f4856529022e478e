//! Upgrades a cluster from an earlier release of Kontiki and rolls it back, member by member and under load.
//!
//! The procedure is that of `docs/guides/upgrade.md`. The clients, watchers and checkers are those of the
//! parent module, so no step may lose an acknowledged write or an event, or leave members with different
//! hashes.

use std::path::Path;
use std::thread;

use crate::{CheckResult, Failure, ensure, require_kontiki};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;

use super::faults::{Fault, FaultTools, make_leader, restart};
use super::load::Load;
use super::watchers::Watchers;
use super::{Check, FLAGS, LOAD_AFTER_FAULT, LOAD_BEFORE_FAULT, MEMBERS, add_context, collect_calls};

/// The message that a member logs when the cluster version changes.
const VERSION_RAISED: &str = "raised the Kontiki cluster version";

/// Upgrades a majority from the server at `from` to `subject` and rolls it back, and then does the same with
/// all members. The second rollback is left out if the upgrade has raised the cluster version, which forbids
/// it.
pub fn run(subject: &Binary, from: &Path, seed: u64) -> CheckResult {
    let mut new = subject.clone();
    new.flags.extend(FLAGS.map(str::to_owned));
    let old =
        Binary { flags: new.flags.clone(), ..Binary::at("previous", from, "check the value of --from")? };
    require_kontiki(&old, "upgrade")?;

    let mut scratch = Scratch::new("upgrade")?;
    let cluster = Cluster::start(&old, Network::Loopback, scratch.path(), MEMBERS)?;
    let check = Check::new(cluster, FaultTools { disk: None, clocks: None })?;
    let mut upgrade = Upgrade { check, seed: seed << 32 };
    let result = upgrade.run(&old, &new);
    if result.is_err() {
        upgrade.check.keep_logs("upgrade", &mut scratch)?;
    }
    result
}

struct Upgrade {
    check: Check,
    /// The seed of the most recent load.
    seed: u64,
}

impl Upgrade {
    fn run(&mut self, old: &Binary, new: &Binary) -> CheckResult {
        let followers = &self.followers_first()?[..MEMBERS - 1];
        self.step("upgrade of the followers", new, followers)?;
        // The member that was left on the old release now follows the new one.
        make_leader(&self.check.cluster, followers[0])?;
        self.step("restart of a follower in a mixed cluster", new, &followers[1..])?;
        self.step("rollback of two members", old, &[followers[1], followers[0]])?;

        let version = self.cluster_version();
        self.step("upgrade of all members", new, &self.followers_first()?)?;
        let outcome = if self.cluster_version() == version {
            self.step("rollback of all members", old, &self.followers_first()?)?;
            "two rollbacks"
        } else {
            "one rollback before the cluster version was raised"
        };
        let Check { stats, events, resumed, .. } = &self.check;
        Ok(format!(
            "two upgrades and {outcome}; {} completed calls, all linearizable; {events} events on every \
             watcher, {resumed} streams resumed; equal hashes after each step",
            stats.completed
        ))
    }

    /// Restarts `members` one at a time with `binary` under load, and verifies the results.
    fn step(&mut self, name: &str, binary: &Binary, members: &[usize]) -> Result<()> {
        self.seed += 1;
        let cluster = &mut self.check.cluster;
        let watchers = Watchers::start(&cluster.clients(), self.check.checker.revision);
        let load = Load::start(cluster.clients(), &Fault::RollingRestart.retry_policies(), self.seed);
        thread::sleep(LOAD_BEFORE_FAULT);
        cluster.use_binary(binary.clone());
        let restarted = members.iter().try_for_each(|&index| {
            restart(cluster, index, &[])?;
            thread::sleep(LOAD_AFTER_FAULT);
            expect_program(cluster, index, binary)
        });
        let records = load.stop();
        restarted
            .and_then(|()| self.check.verify(watchers, collect_calls(records, false)?))
            .map_err(|failure| add_context(failure, name))?;
        println!("upgrade: passed the {name} at revision {}", self.check.checker.revision);
        Ok(())
    }

    /// Returns the indexes of all members, with the leader last.
    fn followers_first(&self) -> Result<Vec<usize>> {
        let leader = self.check.cluster.wait_leader()?;
        Ok((1..=MEMBERS).map(|offset| (leader + offset) % MEMBERS).collect())
    }

    /// Returns the highest cluster version that any member has logged.
    fn cluster_version(&mut self) -> Option<u64> {
        let lines = self.check.cluster.members().iter().flat_map(|member| member.log());
        let version = |line: String| serde_json::from_str::<serde_json::Value>(&line).ok()?["to"].as_u64();
        lines.filter(|line| line.contains(VERSION_RAISED)).filter_map(version).max()
    }
}

/// Checks that a member is still running, and that it runs `binary`.
fn expect_program(cluster: &mut Cluster, index: usize, binary: &Binary) -> Result<()> {
    let id = cluster.members()[index].process().expect("the member has been started").id();
    let program = std::fs::read_link(format!("/proc/{id}/exe")).ok();
    assert!(
        program == Some(binary.path.canonicalize()?),
        "member {index} runs {program:?} instead of {}",
        binary.path.display()
    );
    Ok(())
}
