//! Injects faults into a cluster of three server processes, and checks that it stays linearizable.
//!
//! Each of the [`faults`] has its own test, in which eight clients use a few keys through all members, and
//! one watcher follows each member. [`rounds`](crate::rounds) verifies the results. During a fault that is
//! routine in production, no call may fail twice in a row, which assumes timely elections. After a failure,
//! the data directories, the logs and the image of the dedicated disk are kept.
//!
//! For the faults of the network and the disk, each member runs in its own network namespace, which needs
//! root.

mod clocks;
mod faults;
mod soak;

use std::thread;
use std::time::Instant;

use anyhow::{Context, Result};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::disk::Disk;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;

use clocks::Clocks;
use faults::{DISK_OWNER, Fault, FaultTools};

use crate::rounds::{Porcupine, QUIET_PERIOD, Rounds, SHORT_LOG};
use crate::subject;

/// Flags with which a follower that has missed a checkpoint needs a Raft snapshot. A packaged server has them too.
const NO_CATCH_UP: [&str; 2] = ["--snapshot-catchup-entries=100", "--kontiki-catch-up-wal-bytes=0"];

/// Defines `FAULTS`, and a test for each fault.
macro_rules! test_faults {
    ($($fault:ident => $name:ident;)+) => {
        /// All faults, in the order in which [`random_faults`] first injects them.
        const FAULTS: &[Fault] = &[$(Fault::$fault),+];
        $(
            #[test]
            #[ignore = "depends on real timers, and needs Go"]
            fn $name() -> Result<()> {
                inject_once(Fault::$fault)
            }
        )+
    };
}

test_faults! {
    KillLeader => survives_a_killed_leader;
    PartitionFollowers => survives_a_one_way_partition_of_followers;
    PauseLeader => survives_a_paused_leader;
    DropFromLeader => survives_a_leader_that_cannot_send;
    RollingRestart => survives_a_rolling_restart;
    DropToLeader => survives_a_leader_that_cannot_receive;
    SlowLeaderDisk => survives_a_slow_leader_disk;
    KillFollower => survives_a_killed_follower;
    PartitionLeader => survives_a_partitioned_leader;
    FullDisk => survives_a_full_disk;
    FullLeaderDisk => survives_a_full_leader_disk;
    FailingLeaderDisk => survives_a_failing_leader_disk;
    FlappingLinks => survives_lost_packets_and_connections;
    WrongClocks => survives_wrong_clocks;
    ReplaceMember => survives_a_replaced_member;
    KillAll => survives_a_kill_of_all_members;
    GrowAndShrink => survives_growing_and_shrinking;
    PromoteLearner => survives_kills_around_a_promotion;
    FreezeLeader => survives_a_frozen_leader;
}

/// Injects `fault` into a new cluster with mutual TLS. A round without a fault comes first, so that there is a history
/// to compact.
fn inject_once(fault: Fault) -> Result<()> {
    let binary = subject::default()?;
    let flags: &[&str] = if binary.is_kontiki()? { &NO_CATCH_UP } else { &[] };
    let (mut check, seed) =
        (Check::start(&binary.with_flags(flags), &[fault], true)?, subject::seed()? << 32);
    let watchers = check.rounds.watch();
    let record = check.rounds.under_load(&fault.retry_policies(), seed, |_, _| Ok(()));
    record
        .and_then(|record| check.rounds.verify(watchers, &record.calls))
        .expect("the first round should pass");
    check.run_round(fault, seed + 1, true).expect("the round with the fault should pass");
    Ok(())
}

/// Injects every fault once into the same cluster, and then random ones until `KONTIKI_TEST_MINUTES` have
/// passed since the start. That variable is 0 by default, and 30 at the large size.
///
/// The members have one thread, io_uring and no TLS, and they write checkpoints often.
#[test]
#[ignore = "takes minutes, and needs Go, root and libfaketime"]
fn random_faults() -> Result<()> {
    let duration = subject::duration(subject::size(0, 30))?;
    let binary = subject::io_uring()?.with_flags(&["--kontiki-threads=1"]).with_flags(&SHORT_LOG);
    let (mut check, seed) = (Check::start(&binary, FAULTS, false)?, subject::seed()?);
    let (mut random, started) = (Random::new(seed), Instant::now());
    for round in (0..).take_while(|round| *round < FAULTS.len() || started.elapsed() < duration) {
        let fault = FAULTS.get(round).copied().unwrap_or_else(|| *random.pick(FAULTS));
        println!("round {round} at {} s: {fault:?}", started.elapsed().as_secs());
        check.run_round(fault, seed << 32 | round as u64, random.percent(50)).expect("the round should pass");
    }
    Ok(())
}

/// The state of a test. The order of the fields kills the processes before their disk is unmounted.
struct Check {
    rounds: Rounds,
    tools: FaultTools,
    /// Whether one retry must be enough during routine faults. etcd does not guarantee that.
    limits_retries: bool,
    _scratch: Scratch,
}

impl Check {
    /// Starts a cluster with everything that `faults` need.
    fn start(binary: &Binary, faults: &[Fault], tls: bool) -> Result<Check> {
        let (porcupine, scratch) = (Porcupine::build()?, Scratch::new("cluster")?);
        let needs_disk = faults.iter().any(|fault| fault.needs_disk());
        // The mount namespace of the bridge also removes the disk if the test is killed.
        let needs_bridge = needs_disk || faults.iter().any(|fault| fault.needs_partitions());
        let network = if needs_bridge { Network::bridge()? } else { Network::Loopback };
        let disk = needs_disk.then(|| Disk::mount(&scratch.path().join(DISK_OWNER))).transpose();
        let disk = disk.context("cannot create a dedicated disk, which needs loop devices and mkfs.ext4")?;
        let clocks =
            faults.contains(&Fault::WrongClocks).then(|| Clocks::find(scratch.path())).transpose()?;
        let is_kontiki = binary.is_kontiki()?;
        let start = if tls { Cluster::start_with_tls } else { Cluster::start };
        let rounds = Rounds::new(start(binary, network, scratch.path(), 3)?, porcupine);
        Ok(Check {
            rounds,
            tools: FaultTools { disk, clocks },
            limits_retries: is_kontiki,
            _scratch: scratch,
        })
    }

    /// Injects one fault under load, and verifies the results.
    fn run_round(&mut self, fault: Fault, seed: u64, compacts: bool) -> Result<()> {
        let watchers = self.rounds.watch();
        let record = self.rounds.under_load(&fault.retry_policies(), seed, |rounds, workload| {
            // Compact away the bulk values of earlier rounds before a disk fault, because an incoming Raft
            // snapshot needs as much free space as the store itself.
            if compacts || fault.needs_disk() {
                rounds.compact()?;
                thread::sleep(QUIET_PERIOD);
            }
            fault.inject(&mut rounds.cluster, &mut self.tools, workload)?;
            Ok(rounds.cluster.wait_applied(0)?)
        })?;
        if self.limits_retries && fault.is_routine() {
            assert!(record.failed_twice.is_empty(), "calls failed again on retry: {:?}", record.failed_twice);
        }
        self.rounds.verify(watchers, &record.calls)
    }
}
