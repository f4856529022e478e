//! Runs three members as they run in production, for half an hour of rounds with a compaction and a fault in each.
//!
//! [`rounds`](crate::rounds) verifies the calls and the watch events of the Kubernetes mix. Beside it run the clients of
//! [`leases`] and [`churn`], and an encrypted backup. A restart would hide a leak, so the first member keeps running
//! until the [`FINAL_FAULTS`], and its use of memory and disk must not grow until then.
//! `docs/internals/testing/README.md#the-soak` says how to run the test.
//!
//! The members use frontend threads, epoll, mutual TLS and authentication. The load has short leases, and enough
//! overwrites to keep checkpoints and reclaim busy. The backup is restored from time to time. The *brief* faults are
//! those of the other cluster tests. The *lasting* faults, such as a full or hung disk, are shared with the outage
//! benchmark, and always hit the first member. A slow host runs fewer rounds.
//!
//! # Invariants
//!
//! 1. The invariants of the process tests hold in each round, and a restore has the cluster's hash.
//! 2. A lease that is no longer renewed expires, and its key is deleted. No member renews a lease that has ended.
//! 3. While a lasting fault is in place, a client that began on the faulty member completes 50 writes, reads and
//!    renewals. Its watch, which has no timeout of its own, delivers each of these writes. Only two minutes without
//!    progress fail.
//! 4. The first member's metrics show a checkpoint and a completed reclaim for at least every second round.
//! 5. The memory, disk space, descriptors and mappings of that member and of the backup do not grow from the second
//!    quarter of the rounds to the last. The backup's files, whose amount follows the speed of the host, have a fixed
//!    limit instead. So do the stacks of the blocking threads, whose pools grow on demand.

mod caller;
mod churn;
mod lasting;
mod leases;
mod usage;
mod users;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{env, thread};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::auth::log_in;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::disk::Disk;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::outage;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Server, Site};
use kontiki_tests::harness::wait::wait_until;
use kontiki_tests::harness::watch::{Watch, watch_range};
use kontiki_tests::harness::watcher::event_revision;
use kontiki_tests::harness::workload::{ExpectedErrors, Mix, PREFIX, Workload, current_revision};
use serde_json::Value;

use super::FAULTS;
use super::faults::{DISK_OWNER, Fault, FaultTools};
use crate::backup::{Backup, PROGRESS_TIMEOUT, encryption};
use crate::rounds::{Porcupine, Rounds, make_leader};
use crate::subject;
use caller::{Caller, Endpoints};
use churn::BackgroundWork;
use leases::Leases;
use usage::{Growth, Usage};
use users::USER;

const MINUTES: u64 = 35;
/// The duration of the load in each round, unless its fault or a slow host make it longer.
const LOAD_TIME: Duration = Duration::from_secs(24);
/// The time between a round's compaction and its fault.
const FAULT_DELAY: Duration = Duration::from_secs(3);
/// The time after which the leases of a round are no longer renewed, so that they end with its load.
const LEASE_TIME: Duration = Duration::from_secs(20);
/// The silence after which a watch asks whether it has reached the end of the history.
const PROGRESS_REQUEST_DELAY: Duration = Duration::from_millis(200);
/// The number of rounds between two restores.
const RESTORE_INTERVAL: usize = 4;
/// Twice the size of the backup at the highest rate of rounds. The backup retains a fixed time, so its size follows the
/// speed of the host, and need not stay level.
const BACKUP_MIB_MAX: u64 = 1400;

/// The flags of the members, all of which the packaged server has. A member that misses a short part of a round
/// catches up from the WAL, and one that misses more needs a snapshot.
const FLAGS: [&str; 5] = [
    "--kontiki-threads=3",
    "--kontiki-io-backend=epoll",
    "--snapshot-catchup-entries=100",
    "--kontiki-catch-up-wal-bytes=67108864",
    "--bcrypt-cost=4",
];

/// The faults that restart the first member or remove the backup's endpoints. Each is injected once, at the end.
const FINAL_FAULTS: [Fault; 5] = [
    Fault::KillAll,
    Fault::RollingRestart,
    Fault::GrowAndShrink,
    Fault::PromoteLearner,
    Fault::FailingLeaderDisk,
];

/// The faults that are left out. The lasting faults include a full disk, and libfaketime cannot be loaded into the
/// packaged server, which is linked statically.
const OMITTED_FAULTS: [Fault; 3] = [Fault::FullDisk, Fault::FullLeaderDisk, Fault::WrongClocks];

/// The fault of one round.
#[derive(Clone, Copy, Debug)]
enum Disturbance {
    /// A fault that is repaired after a fixed time.
    Brief(Fault),
    /// A fault that is repaired only after clients have been served in spite of it.
    Lasting { fault: outage::Fault, is_on_leader: bool },
}

#[test]
#[ignore = "takes half an hour, and needs Go, root and nftables"]
fn faults_lose_nothing_leak_nothing_and_leave_clients_served() -> Result<()> {
    let (duration, started) = (subject::duration(MINUTES)?, Instant::now());
    let mut soak = Soak::start()?;
    // A panic keeps the files and the logs.
    soak.run(started + duration).expect("the soak should pass");
    Ok(())
}

/// Returns the faults whose description contains one of the words in `KONTIKI_TEST_FAULTS`, or all if it is not set.
fn select(faults: impl Iterator<Item = Disturbance>) -> Vec<Disturbance> {
    let words = env::var("KONTIKI_TEST_FAULTS").unwrap_or_default();
    faults.filter(|fault| words.split(',').any(|word| format!("{fault:?}").contains(word))).collect()
}

/// The state of the test. The order of the fields kills the processes before their disk is unmounted.
struct Soak {
    rounds: Rounds,
    /// The number of rounds that have begun.
    round: usize,
    random: Random,
    leases: Leases,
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
        let tools = FaultTools { disk: Some(Disk::mount(&dir.join(DISK_OWNER))?), clocks: None };
        let binary = subject::kontiki()?.with_flags(&FLAGS);
        let mut rounds = Rounds::new(Cluster::start_with_tls(&binary, network, dir, 3)?, porcupine);
        users::enable_auth(&rounds.cluster)?;
        rounds.mix = Mix { expected_errors: ExpectedErrors::TransientOrToken, ..Mix::KUBERNETES };
        rounds.user = Some(USER);

        let [target, ca, cert, key] =
            ["backup", "ca.crt", "client.crt", "client.key"].map(|name| dir.join(name).display().to_string());
        let tls = ["--cacert", &ca, "--cert", &cert, "--key", &key];
        let policy = ["--snapshot-interval=1m", "--retain=3m", &encryption::recipient("first")];
        let flags = [&tls[..], &policy].concat();
        let backup = Backup::start(&subject::kontiki()?, &target, &rounds.cluster.clients(), &flags)?;
        backup.wait_for_revision(1)?;
        let (random, leases) = (Random::new(subject::seed()?), Leases::default());
        Ok(Soak { rounds, round: 0, random, leases, backup, target, tools, _scratch: scratch })
    }

    /// Injects every fault at least once, and repeats the usual ones so that the last round ends at about `end`.
    fn run(&mut self, end: Instant) -> Result<()> {
        let brief =
            FAULTS.iter().filter(|fault| !FINAL_FAULTS.contains(fault) && !OMITTED_FAULTS.contains(fault));
        let on_each_role =
            |fault| [true, false].map(|is_on_leader| Disturbance::Lasting { fault, is_on_leader });
        let lasting = lasting::FAULTS.into_iter().flat_map(on_each_role);
        let usual = select(brief.copied().map(Disturbance::Brief).chain(lasting));
        let mut finals = select(FINAL_FAULTS.into_iter().map(Disturbance::Brief));
        ensure!(usual.len() + finals.len() > 0, "KONTIKI_TEST_FAULTS selects no fault");

        let first = &mut self.rounds.cluster.members()[0];
        let (data_dir, id) = (first.dir().join("data"), first.process().expect("it runs").id());
        let (mut member, mut backup, mut remaining) = (Vec::new(), Vec::new(), Vec::new());
        let (started, mut final_time) = (Instant::now(), Duration::ZERO);
        while !usual.is_empty() && (self.round < usual.len() || Instant::now() + final_time < end) {
            if remaining.is_empty() {
                remaining.clone_from(&usual);
            }
            self.run_one_of(&mut remaining)?;
            member.push(Usage::read(id, &data_dir)?);
            backup.push(Usage::read(self.backup.process.id(), Path::new(&self.target))?);
            println!("member: {}; backup: {}", member[self.round - 1], backup[self.round - 1]);
            let backup_mib = backup[self.round - 1].take_disk_mib();
            ensure!(backup_mib <= BACKUP_MIB_MAX, "the backup takes {backup_mib} MiB");
            final_time = started.elapsed() / self.round as u32 * finals.len() as u32;
        }
        let (member, backup) = (Growth::of(&member), Growth::of(&backup));
        let (work, usual_rounds) = (BackgroundWork::read(&self.rounds.cluster)?, self.round);
        println!("member: {member}\nbackup: {backup}\nafter {usual_rounds} rounds: {work:?}");
        while !finals.is_empty() {
            self.run_one_of(&mut finals)?;
        }
        println!("leases: {}", self.leases.summarize()?);
        work.verify(usual_rounds as u64)?;
        ensure!(member.is_stable() && backup.is_stable(), "member: {member}; backup: {backup}");
        Ok(())
    }

    /// Removes a random one of `faults`, and runs a round with it.
    fn run_one_of(&mut self, faults: &mut Vec<Disturbance>) -> Result<()> {
        // A full disk needs the most memory, and the allocator keeps some of it. That must precede the measured rounds.
        let is_full_disk =
            |fault: &_| matches!(fault, Disturbance::Lasting { fault: outage::Fault::FullDisk, .. });
        let early = faults.iter().position(is_full_disk).filter(|_| self.round < 2);
        let fault =
            faults.swap_remove(early.unwrap_or_else(|| self.random.below(faults.len() as u64) as usize));
        self.round += 1;
        println!("round {}: {fault:?}", self.round);
        let (watchers, started) = (self.rounds.watch(), Instant::now());
        let policies = match fault {
            Disturbance::Brief(fault) => fault.retry_policies(),
            Disturbance::Lasting { .. } => Fault::PartitionLeader.retry_policies(),
        };
        let seed = subject::seed()? << 32 | self.round as u64;
        let record = self.rounds.under_load(&policies, seed, |rounds, workload| {
            let round =
                Round { number: self.round, seed: self.random.bits(), leases: &self.leases, workload };
            round.run(fault, rounds, &mut self.tools)
        })?;

        let mut source = Client::open(self.rounds.cluster.clients()[0])?;
        let revision = current_revision(&mut source)?;
        self.rounds.verify_up_to(revision, &self.other_revisions(revision)?, watchers, &record.calls)?;
        self.backup.wait_for_revision(revision)?;
        if self.round.is_multiple_of(RESTORE_INTERVAL) {
            self.verify_backup(&mut source, revision)
                .with_context(|| self.backup.process.lines().join("\n"))?;
        }
        let (calls, elapsed) = (record.calls.len(), started.elapsed());
        println!("{calls} calls are linearizable, up to revision {revision}; the round took {elapsed:.0?}");
        Ok(())
    }

    /// Returns the unverified revisions up to `newest` that have changed keys outside the workload. All such keys
    /// sort before those of the workload.
    fn other_revisions(&self, newest: i64) -> Result<BTreeSet<i64>> {
        let start_revision = self.rounds.verified_revision() + 1;
        let mut watch = Watch::open(self.rounds.cluster.clients()[0])?;
        // Without fragments, one response could hold the whole round, and a slow host would seem to be silent.
        watch.create(pb::WatchCreateRequest {
            start_revision,
            fragment: true,
            ..watch_range("\0", PREFIX)
        })?;
        let (mut revisions, mut last_response) = (BTreeSet::new(), Instant::now());
        loop {
            let Some(response) = watch.recv(PROGRESS_REQUEST_DELAY)? else {
                let is_alive = !watch.has_ended() && last_response.elapsed() < PROGRESS_TIMEOUT;
                ensure!(is_alive, "the watch of the other keys has stopped after {:?}", revisions.last());
                let request = pb::watch_request::RequestUnion::ProgressRequest(Default::default());
                watch.send(&pb::WatchRequest { request_union: Some(request) })?;
                continue;
            };
            ensure!(!response.canceled, "the watch of the other keys was canceled: {response:?}");
            revisions.extend(response.events.iter().map(event_revision));
            if !response.events.is_empty() {
                last_response = Instant::now();
            } else if !response.created && response.header.is_some_and(|header| header.revision >= newest) {
                return Ok(revisions);
            }
        }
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
        let point = format!("--to-revision={revision}");
        run(&["restore", &data_dir, &point, "--bump-revision=0", &encryption::identity("first")])?;
        let server = Server::start_at(&binary, site, &[]).map_err(|(error, _)| error)?;
        let (mut restored, expected) =
            (log_in(server.client(), "root")?, expect_ok(source.hash_kv(revision))?);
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

/// The part of a round that runs under the load of the Kubernetes mix.
struct Round<'a> {
    number: usize,
    seed: u64,
    leases: &'a Leases,
    workload: &'a Workload,
}

impl Round<'_> {
    /// Compacts the earlier rounds, and injects `fault` while the other clients run. All members serve again afterwards.
    fn run(&self, fault: Disturbance, rounds: &mut Rounds, tools: &mut FaultTools) -> Result<()> {
        let [user, root] = [USER, "root"]
            .map(|name| rounds.cluster.tls_client_as(name, &["h2"]).expect("the cluster uses TLS"));
        let [user, root] = [&user, &root].map(|tls| Endpoints { workload: self.workload, tls });
        let mut random = Random::new(self.seed);
        if self.number == 1 {
            churn::fill(&mut Caller::new(user, 0), &mut random)?;
        } else {
            // A repeated attempt finds the revision compacted.
            let mut caller = Caller::new(root, 0);
            while caller.attempt(|client| client.compact(rounds.verified_revision(), false))?.is_none() {}
        }

        let (is_ending, started) = (AtomicBool::new(false), Instant::now());
        thread::scope(|scope| {
            let is_ending = &is_ending;
            let mut clients = Vec::new();
            for first in 0..self.workload.endpoints().len() {
                let (prefix, mut random) = (format!("app/leased/{first}"), Random::new(random.bits()));
                let mut caller = Caller::new(user, first);
                clients.push(
                    scope.spawn(move || self.leases.run_client(&mut caller, &prefix, &mut random, is_ending)),
                );
            }
            let mut caller = Caller::new(user, self.number);
            clients.push(scope.spawn(move || churn::overwrite(&mut caller, &mut random, LOAD_TIME)));

            // The scope waits for the clients, so they must also end if a fault panics.
            let ending = SetOnDrop(is_ending);
            thread::sleep(FAULT_DELAY);
            self.inject(fault, &mut rounds.cluster, tools, user)?;
            thread::sleep(LEASE_TIME.saturating_sub(started.elapsed()));
            drop(ending);
            clients.into_iter().try_for_each(|client| client.join().expect("a client has panicked"))
        })?;

        Caller::new(root, 0).call(|client| client.delete(&outage::delete_large_values()))?;
        for member in rounds.cluster.clients() {
            let serves = || Client::open(member).and_then(|mut client| current_revision(&mut client)).is_ok();
            ensure!(
                wait_until(PROGRESS_TIMEOUT, serves).is_some(),
                "{member} does not serve after the repair"
            );
        }
        Ok(())
    }

    fn inject(
        &self,
        fault: Disturbance,
        cluster: &mut Cluster,
        tools: &mut FaultTools,
        user: Endpoints,
    ) -> Result<()> {
        match fault {
            Disturbance::Brief(fault) => {
                if matches!(fault, Fault::KillLeader | Fault::KillFollower | Fault::ReplaceMember) {
                    // These faults hit the leader or the member after it.
                    make_leader(cluster, 1)?;
                }
                fault.inject(cluster, tools, self.workload)
            }
            Disturbance::Lasting { fault, is_on_leader } => {
                let disk = tools.disk.as_ref().expect("the first member has its own disk");
                lasting::inject(fault, is_on_leader, cluster, disk, user)
            }
        }
    }
}

/// Sets a flag when it is dropped.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
