//! Mixes a running backup with random restores, emptied members, a second cluster, clock changes, compactions,
//! kills and changes of the encryption. After each step, every revision that retention promises must be restorable
//! with the right hash.
//!
//! The backup's clock is set with libfaketime. It moves in steps that are long compared with the test, so that
//! only those steps make anything expire.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::scratch::Scratch;

use super::encryption::{identity, recipient};
use super::source::Sample;
use super::{Backup, Check, Variant};
use crate::subject;

const STEPS: usize = 24;

/// The retention lies between one and two steps of the clock.
const RETAIN: &str = "--retain=60m";
const CLOCK_STEP_MINUTES: i64 = 40;

#[derive(Clone, Copy, Debug)]
enum Step {
    Compact,
    KillTheBackup,
    /// The backup is killed, and the cluster compacts revisions that it does not have.
    Gap,
    /// The clock moves by this many steps.
    SetTheClock(i64),
    EmptyTheMember,
    Restore,
    SwitchClusters,
}

/// A revision that the backup has saved.
#[derive(Clone, Copy, Debug)]
struct Promise {
    sample: Sample,
    chain: i64,
    /// The clock when it was saved, and the earliest one since then, in steps.
    clock: i64,
    earliest_clock: i64,
    /// Whether it is the last revision before the store was replaced. Such a revision never expires.
    is_final: bool,
}

impl Promise {
    fn flags(&self) -> [String; 2] {
        // Only the end of an abandoned chain is kept. It has one more revision than the sample.
        let revision = self.sample.revision + i64::from(self.is_final);
        [format!("--chain={}", self.chain), format!("--to-revision={revision}")]
    }
}

struct Run {
    check: Check,
    other_cluster: Cluster,
    backup: Option<Backup>,
    promises: Vec<Promise>,
    random: Random,
    clock: i64,
    clock_file: PathBuf,
}

#[test]
#[ignore = "slow, and needs faketime"]
fn promised_revisions_survive_random_operations() -> Result<()> {
    let (scratch, mut check) = (Scratch::new("backup-random")?, Check::start(Variant::OneMember)?);
    let other_cluster = Cluster::start(&check.server, Network::Loopback, scratch.path(), 1)?;
    let library = Command::new("faketime").args(["-m", "now", "printenv", "LD_PRELOAD"]).output();
    let library = String::from_utf8(library.context("install faketime")?.stdout)?;
    check.identities = vec![identity("first"), identity("second")];
    let clock_file = scratch.path().join("clock");
    check.tool.launcher = vec![
        "env".into(),
        format!("LD_PRELOAD={}", library.trim()),
        format!("FAKETIME_TIMESTAMP_FILE={}", clock_file.display()),
        "FAKETIME_NO_CACHE=1".into(),
        "FAKETIME_DONT_FAKE_MONOTONIC=1".into(),
    ];
    let (random, promises) = (Random::new(subject::seed()?), Vec::new());
    let mut run = Run { check, other_cluster, backup: None, promises, random, clock: 0, clock_file };
    let mut step = Step::SetTheClock(0);
    for _ in 0..STEPS {
        println!("{step:?}");
        run.take(step)?;
        run.save_a_revision()?;
        for promise in &run.promises {
            let flags = promise.flags();
            let restored = run.check.restore_and_compare(promise.sample, &[&flags[0], &flags[1]]);
            restored.with_context(|| format!("after {step:?} at clock {}: {promise:?}", run.clock))?;
        }
        let clock = Step::SetTheClock(*run.random.pick(&[-2, -1, 1, 1, 2, 2, 5]));
        let replacements = [Step::EmptyTheMember, Step::Restore, Step::SwitchClusters];
        let replace = *run.random.pick(&replacements);
        step = *run.random.pick(&[
            Step::Compact,
            Step::KillTheBackup,
            Step::Gap,
            clock,
            clock,
            replace,
            replace,
        ]);
    }
    run.check.command("verify", &[]).map(drop)
}

impl Run {
    fn take(&mut self, step: Step) -> Result<()> {
        if matches!(step, Step::EmptyTheMember | Step::Restore | Step::SwitchClusters) {
            self.promises.last_mut().expect("each step saves a revision").is_final = true;
            // Otherwise the running process meets the new store.
            if matches!(step, Step::SwitchClusters) || self.random.percent(50) {
                self.backup.take().map(|mut backup| backup.process.terminate()).transpose()?;
            }
        }
        let Run { check, random, .. } = self;
        match step {
            Step::Compact => check.source.compact(check.source.revision - random.between(0, 5))?,
            Step::KillTheBackup => self.backup = None,
            Step::Gap => {
                self.backup = None;
                check.source.write(10)?;
                check.source.compact(check.source.revision)?;
            }
            Step::SetTheClock(steps) => self.set_clock(self.clock + steps)?,
            Step::EmptyTheMember => check.replace_the_store(None)?,
            Step::Restore => {
                let [chain, revision] = random.pick(&self.promises).flags();
                let bump = format!("--auto-bump-revision={}", random.percent(50));
                check.replace_the_store(Some(&[&chain, &revision, &bump]))?;
            }
            Step::SwitchClusters => {
                std::mem::swap(&mut check.cluster, &mut self.other_cluster);
                check.reconnect()?;
            }
        }
        Ok(())
    }

    fn set_clock(&mut self, clock: i64) -> Result<()> {
        let temporary = self.clock_file.with_extension("new");
        fs::write(&temporary, format!("{:+}m\n", clock * CLOCK_STEP_MINUTES))?;
        fs::rename(temporary, &self.clock_file)?;
        self.clock = clock;
        // A time in the future is taken for a wrong one, and expires with the snapshots that were taken after it.
        self.promises.retain_mut(|promise| {
            promise.earliest_clock = promise.earliest_clock.min(clock);
            let reference = if clock < promise.clock { promise.earliest_clock } else { promise.clock };
            promise.is_final || clock - reference <= 1
        });
        Ok(())
    }

    /// Waits for a new snapshot, after which the backup applies the retention policy, and then for a new revision.
    fn save_a_revision(&mut self) -> Result<()> {
        let backup = match self.backup.take() {
            Some(backup) => backup,
            None => {
                let choices = [recipient("first"), recipient("second"), "--no-encryption".into()];
                let encryption = self.random.pick(&choices).as_str();
                println!("{encryption}");
                let cluster = self.check.new_store_flag()?;
                self.check.start_backup(&["--snapshot-interval=1s", RETAIN, encryption, &cluster])?
            }
        };
        // One snapshot may have begun before the step.
        let before = backup.count_lines("saved a snapshot");
        backup.wait("new snapshots", || backup.count_lines("saved a snapshot") >= before + 2)?;
        self.check.source.write(10)?;
        backup.wait_for_revision(self.check.source.revision)?;
        let sample = *self.check.source.samples.last().expect("each write takes a sample");
        let chain =
            self.check.chains()?.last().and_then(|chain| chain["chain"].as_i64()).context("no chain")?;
        self.promises.push(Promise {
            sample,
            chain,
            clock: self.clock,
            earliest_clock: self.clock,
            is_final: false,
        });
        self.backup = Some(backup);
        Ok(())
    }
}
