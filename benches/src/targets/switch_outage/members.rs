//! Follows the operator's steps of a switch and of a rollback on three members, and times them.

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use kontiki_tests::harness::background::on_threads;
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::rollback::roll_back;
use kontiki_tests::harness::server::{Binary, Process};
use kontiki_tests::harness::wait::wait_until;
use kontiki_tests::harness::watcher::Watcher;
use rustix::process::Signal;

use crate::targets::filled_etcd::{STEP_TIMEOUT, fill_wal, launch_all, member_dir};
use crate::targets::preparation::Preparation;
use crate::targets::write_gap::{Writer, longest_gap};

/// The log message of a switched member that has no quorum of switched members yet.
const KONTIKI_WAITING: &str = "waiting for more members to be switched";
/// The log message of an etcd member that has opened its files and its peer port.
const ETCD_WAITING: &str = "serving peer traffic";
/// The log messages of a member that has used its preparation, and of one that has not.
const PREPARATION_USED: &str = "imported the prepared store";
const PREPARATION_UNUSED: &str = "cannot use the prepared store";
/// The log message of a member for which the leader's log did not reach back far enough.
const SNAPSHOT_RECEIVED: &str = "received a Raft snapshot";
/// The time that the guide gives etcd between SIGTERM and SIGKILL.
const KILL_DELAY: Duration = Duration::from_millis(300);
/// The time between two puts to each of the two members that serve during the trial, which makes 100 per second.
const TRIAL_PUT_INTERVAL: Duration = Duration::from_millis(20);
/// The time between two puts to each member after the trial, which is the resolution of the figures.
const PUT_INTERVAL: Duration = Duration::from_millis(10);

/// The result of moving all members to the other server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outcome {
    /// The longest time in which no member acknowledged a write.
    pub pause: Duration,
    /// The times from the SIGTERM that ends the trial until the first and the second of the other members, and the trial
    /// member, acknowledged a write.
    pub serving: [Duration; 3],
    /// The number of members that have imported a prepared store.
    pub prepared_members: usize,
    /// Whether the trial member has received a Raft snapshot from Kontiki.
    pub needed_snapshot: bool,
}

/// A cluster whose members run etcd and Kontiki in turn.
pub(super) struct Members {
    pub cluster: Cluster,
    pub etcd: Binary,
    /// The time for which the trial member waits before the others follow.
    pub trial: Duration,
}

impl Members {
    /// Switches the running etcd members to `kontiki`. Preparations are left running, and the switch has to end them.
    pub(super) fn switch(&mut self, kontiki: &Binary, is_prepared: bool) -> Result<Outcome> {
        fill_wal(&mut self.cluster)?;
        let prepared = self.cluster.members().iter().filter(|_| is_prepared);
        let mut preparations: Vec<_> =
            prepared.map(|member| Preparation::start(kontiki, member)).collect::<Result<_>>()?;
        preparations.iter_mut().try_for_each(Preparation::wait_until_built)?;
        self.cluster.use_binary(kontiki.clone());
        let outcome = self.follow_procedure(None)?;
        preparations.iter_mut().try_for_each(Preparation::wait_for_exit)?;
        Ok(outcome)
    }

    /// Rolls the members back from `kontiki` to etcd.
    pub(super) fn roll_back(&mut self, kontiki: &Binary) -> Result<Outcome> {
        self.cluster.use_binary(self.etcd.clone());
        self.follow_procedure(Some(kontiki))
    }

    /// Discards Kontiki's files, and starts etcd on those that the switch has kept. Unlike a rollback, this writes no
    /// database and keeps etcd's WAL.
    pub(super) fn reset(&mut self) -> Result<()> {
        for index in 0..3 {
            self.cluster.kill(index)?;
            let dir = member_dir(&self.cluster.members()[index]);
            let switched = dir.with_file_name("switched");
            fs::rename(&dir, &switched)?;
            fs::create_dir(&dir)?;
            fs::rename(switched.join("snap.etcd"), dir.join("snap"))?;
            fs::rename(switched.join("wal"), dir.join("wal"))?;
            fs::remove_dir_all(switched)?;
        }
        self.cluster.use_binary(self.etcd.clone());
        launch_all(&mut self.cluster)
    }

    /// Changes a follower as a trial, and then the other two members together. A rollback names the Kontiki that runs.
    fn follow_procedure(&mut self, rollback: Option<&Binary>) -> Result<Outcome> {
        let leader = self.cluster.wait_leader()?;
        let status = self.cluster.status(leader).context("the leader reports no status")?;
        let revision = status.header.unwrap_or_default().revision;
        self.cluster.wait_applied(revision)?;
        let [trial, others @ ..] = [1, 2, 0].map(|offset| (leader + offset) % 3);
        let addresses = self.cluster.clients();
        // The watchers reconnect to their member until they are dropped.
        let _watchers: Vec<_> =
            addresses.iter().map(|&member| Watcher::resuming(&[member], 0, revision)).collect();

        // The trial member misses writes, as it does in a cluster that is in use.
        self.replace(&[trial], rollback)?;
        let waiting = if rollback.is_some() { ETCD_WAITING } else { KONTIKI_WAITING };
        self.wait_for(trial, "does not wait for a quorum", |process| {
            process.wait_for_line(waiting, Duration::from_millis(100)).then_some(())
        })?;
        rustix::fs::sync();
        let trial_writers = others.map(|index| Writer::start(addresses[index], TRIAL_PUT_INTERVAL));
        thread::sleep(self.trial);
        println!("    the trial had {} writes", trial_writers.iter().flat_map(Writer::writes).count());
        drop(trial_writers);

        let writers = [0, 1, 2].map(|index| Writer::start(addresses[index], PUT_INTERVAL));
        for index in others {
            self.wait_for(index, "accepts no write during the trial", |_| writers[index].writes().pop())?;
        }
        let started = Instant::now();
        let exited = self.replace(&others, rollback)?;
        let mut serving = [Duration::ZERO; 3];
        for (time, index) in serving.iter_mut().zip([others[0], others[1], trial]) {
            // The trial member may answer a put that it has held since before the others were stopped.
            let first = self.wait_for(index, "accepts no write", |_| {
                writers[index].writes().into_iter().find(|write| index == trial || write.sent > exited)
            })?;
            *time = first.acknowledged - started;
        }
        serving[..2].sort();

        let logs = [0, 1, 2].map(|index| self.process(index).lines());
        let has_logged = |index: usize, text| logs[index].iter().any(|line| line.contains(text));
        for line in logs.iter().flatten().filter(|line| line.contains(PREPARATION_UNUSED)) {
            println!("    {line}");
        }
        Ok(Outcome {
            pause: longest_gap(&writers, started),
            serving,
            prepared_members: (0..3).filter(|&index| has_logged(index, PREPARATION_USED)).count(),
            needed_snapshot: has_logged(trial, SNAPSHOT_RECEIVED),
        })
    }

    fn process(&mut self, index: usize) -> &mut Process {
        self.cluster.members()[index].process().expect("every member has been launched")
    }

    /// Stops the members `indexes`, and launches the other server on them. Returns the time at which all had exited.
    fn replace(&mut self, indexes: &[usize], rollback: Option<&Binary>) -> Result<Instant> {
        indexes.iter().try_for_each(|&index| self.process(index).signal(Signal::TERM))?;
        if rollback.is_none() {
            thread::sleep(KILL_DELAY);
            for &index in indexes {
                if self.process(index).is_running() {
                    self.process(index).signal(Signal::KILL)?;
                }
            }
        }
        for &index in indexes {
            self.process(index).wait(STEP_TIMEOUT)?.context("a member did not exit")?;
        }
        let exited = Instant::now();
        if let Some(kontiki) = rollback {
            let flags: Vec<_> = indexes.iter().map(|&index| self.cluster.members()[index].flags()).collect();
            let etcd = &self.etcd;
            on_threads(flags.len() as u64, |number| roll_back(kontiki, etcd, &flags[number as usize]))?;
        }
        indexes.iter().try_for_each(|&index| self.cluster.launch(index))?;
        Ok(exited)
    }

    /// Polls `find` until it returns something. Fails with `problem` if the member `index` exits or hangs.
    fn wait_for<T>(
        &mut self,
        index: usize,
        problem: &str,
        mut find: impl FnMut(&Process) -> Option<T>,
    ) -> Result<T> {
        let (process, mut found) = (self.process(index), None);
        wait_until(STEP_TIMEOUT, || {
            found = find(process);
            found.is_some() || !process.is_running()
        });
        found.with_context(|| format!("member {index} {problem}: {:?}", process.lines()))
    }
}
