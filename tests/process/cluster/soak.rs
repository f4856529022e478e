//! Runs three members with mutual TLS and frontend threads for an hour, under the Kubernetes mix, with an encrypted
//! backup, a compaction and a fault in each minute.
//!
//! [`rounds`](crate::rounds) verifies the calls and the watch events of each minute. A restart would hide a leak, so the
//! first member keeps running until the [`FINAL_FAULTS`], and its use of memory and disk must not grow until then.
//! `KONTIKI_TEST_MINUTES` changes the length of the rounds, but not their number.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::disk::Disk;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Server, Site};
use kontiki_tests::harness::workload::{Mix, RetryPolicy, current_revision};
use kontiki_tests::scenarios::soak::{Growth, Usage};
use serde_json::Value;

use super::FAULTS;
use super::clocks::Clocks;
use super::faults::{DISK_OWNER, Fault, FaultTools, write_bulk};
use crate::backup::{Backup, PROGRESS_TIMEOUT, encryption};
use crate::rounds::{Porcupine, Rounds, make_leader};
use crate::subject;

const ROUNDS: usize = 60;

/// The flags of the members. The log is short enough that a member which was frozen may need a snapshot.
const FLAGS: [&str; 3] =
    ["--kontiki-threads=3", "--kontiki-checkpoint-entries=1000", "--snapshot-catchup-entries=100"];

/// The faults that may restart the first member, enlarge the store, or remove the backup's endpoints. Each is injected
/// once, in a random order, at the end.
const FINAL_FAULTS: [Fault; 8] = [
    Fault::KillAll,
    Fault::RollingRestart,
    Fault::WrongClocks,
    Fault::GrowAndShrink,
    Fault::PromoteLearner,
    Fault::FullDisk,
    Fault::FullLeaderDisk,
    Fault::FailingLeaderDisk,
];

/// The number of rounds between two restores.
const RESTORE_INTERVAL: usize = 4;

#[test]
#[ignore = "takes an hour, and needs Go, root and libfaketime"]
fn an_hour_of_faults_loses_nothing_and_leaks_nothing() -> Result<()> {
    let (mut soak, mut random) = (Soak::start()?, Random::new(subject::seed()?));
    soak.warm_up()?;
    let usual: Vec<Fault> = FAULTS.iter().copied().filter(|fault| !FINAL_FAULTS.contains(fault)).collect();
    let first = &mut soak.rounds.cluster.members()[0];
    let (data_dir, id) = (first.dir().join("data"), first.process().expect("it runs").id());
    let (mut member, mut backup) = (Vec::new(), Vec::new());
    for _ in FINAL_FAULTS.len()..ROUNDS {
        soak.run_round(*random.pick(&usual)).expect("the round should pass");
        member.push(Usage::read(id, &data_dir)?);
        backup.push(Usage::read(soak.backup.process.id(), Path::new(&soak.target))?);
        println!("member: {}; backup: {}", member[soak.round - 1], backup[soak.round - 1]);
    }
    let (member, backup) = (Growth::of(&member), Growth::of(&backup));
    println!("member: {member}\nbackup: {backup}");
    let mut remaining = FINAL_FAULTS.to_vec();
    while !remaining.is_empty() {
        let fault = remaining.swap_remove(random.below(remaining.len() as u64) as usize);
        soak.run_round(fault).expect("the round should pass");
    }
    assert!(member.is_stable() && backup.is_stable());
    Ok(())
}

/// The state of the test. The order of the fields kills the processes before their disk is unmounted.
struct Soak {
    rounds: Rounds,
    /// The number of rounds that have begun.
    round: usize,
    /// The duration of the load in each round, unless its fault takes longer.
    round_time: Duration,
    backup: Backup,
    /// The directory of the backup.
    target: String,
    tools: FaultTools,
    _scratch: Scratch,
}

impl Soak {
    fn start() -> Result<Soak> {
        let (porcupine, scratch) = (Porcupine::build()?, Scratch::new("soak")?);
        let (network, dir) = (Network::bridge()?, scratch.path());
        let tools =
            FaultTools { disk: Some(Disk::mount(&dir.join(DISK_OWNER))?), clocks: Some(Clocks::find(dir)?) };
        let binary = subject::kontiki()?.with_flags(&FLAGS);
        let mut rounds = Rounds::new(Cluster::start_with_tls(&binary, network, dir, 3)?, porcupine);
        rounds.mix = Mix::KUBERNETES;

        let [target, ca, cert, key] =
            ["backup", "ca.crt", "client.crt", "client.key"].map(|name| dir.join(name).display().to_string());
        let tls = ["--cacert", &ca, "--cert", &cert, "--key", &key];
        let policy = ["--snapshot-interval=3m", "--retain=10m", &encryption::recipient("first")];
        let flags = [&tls[..], &policy].concat();
        let backup = Backup::start(&subject::kontiki()?, &target, &rounds.cluster.clients(), &flags)?;
        backup.wait_for_revision(1)?;
        let round_time = subject::duration(60)? / ROUNDS as u32;
        Ok(Soak { rounds, round: 0, round_time, backup, target, tools, _scratch: scratch })
    }

    /// Writes and deletes large values, so that the WAL's segments and the caches reach their full size.
    fn warm_up(&mut self) -> Result<()> {
        for seed in 1..=2 {
            let watchers = self.rounds.watch();
            let record = self.rounds.under_load(&[RetryPolicy::Failover], seed << 16, |rounds, _| {
                rounds.compact()?;
                write_bulk(&mut rounds.cluster)
            })?;
            self.rounds.verify(watchers, &record.calls)?;
            let revision = current_revision(&mut Client::open(self.rounds.cluster.clients()[0])?)?;
            self.backup.wait_for_revision(revision)?;
        }
        Ok(())
    }

    fn run_round(&mut self, fault: Fault) -> Result<()> {
        self.round += 1;
        println!("round {}: {fault:?}", self.round);
        let (watchers, started) = (self.rounds.watch(), Instant::now());
        let seed = subject::seed()? << 32 | self.round as u64;
        let record = self.rounds.under_load(&fault.retry_policies(), seed, |rounds, workload| {
            rounds.compact()?;
            thread::sleep(self.round_time / 4);
            if matches!(fault, Fault::KillLeader | Fault::KillFollower | Fault::ReplaceMember) {
                // These faults hit the leader or the member after it.
                make_leader(&rounds.cluster, 1)?;
            }
            fault.inject(&mut rounds.cluster, &mut self.tools, workload)?;
            thread::sleep(self.round_time.saturating_sub(started.elapsed()));
            Ok(rounds.cluster.wait_applied(0)?)
        })?;
        self.rounds.verify(watchers, &record.calls)?;
        let mut source = Client::open(self.rounds.cluster.clients()[0])?;
        let revision = current_revision(&mut source)?;
        println!("{} calls are linearizable, up to revision {revision}", record.calls.len());
        self.backup.wait_for_revision(revision)?;
        if self.round.is_multiple_of(RESTORE_INTERVAL) {
            self.verify_backup(&mut source, revision)
                .with_context(|| self.backup.process.lines().join("\n"))?;
        }
        Ok(())
    }

    /// Checks that the backup has no gap, and that a restore at `revision` has the hash of `source`.
    fn verify_backup(&self, source: &mut Client, revision: i64) -> Result<()> {
        let (binary, site) = (subject::kontiki()?, Site::new("soak-restored")?);
        let run = |args: &[&str]| {
            let result =
                binary.run(&[&["backup"], args, &["--from", &self.target]].concat(), PROGRESS_TIMEOUT)?;
            ensure!(result.status.success(), "{args:?} failed: {:?}", result.output);
            Ok(result.output.join("\n"))
        };
        let list: Value = serde_json::from_str(&run(&["list", "-w", "json"])?)?;
        let counts =
            [&list["chains"], &list["chains"][0]["restorable"]].map(|all| all.as_array().map(Vec::len));
        ensure!(counts == [Some(1); 2], "the backup has a gap: {list}");

        let data_dir = format!("--data-dir={}", site.data_dir().display());
        run(&["restore", &data_dir, &format!("--to-revision={revision}"), &encryption::identity("first")])?;
        let server = Server::start_at(&binary, site, &[]).map_err(|(error, _)| error)?;
        let (mut restored, expected) = (Client::open(server.client())?, expect_ok(source.hash_kv(revision))?);
        // The backup learns of a compaction only some seconds later.
        if expect_ok(restored.hash_kv(revision))?.compact_revision < expected.compact_revision {
            expect_ok(restored.compact(expected.compact_revision, true))?;
        }
        let found = expect_ok(restored.hash_kv(revision))?;
        ensure!(found.hash == expected.hash, "the restore has {found:?}, but the cluster has {expected:?}");
        println!("a restore at revision {revision} has the cluster's hash, {}", found.hash);
        Ok(())
    }
}
