//! Prepares and switches clusters of three members.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use kontiki_tests::harness::rollback::minor_version;
use kontiki_tests::harness::server::{Binary, Process};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::workload::{Call, ClientOptions, Kind, Mix, RetryPolicy, Session, Workload};

use super::{Following, Import};
use crate::import::clusters::{Switch, run};
use crate::import::random::wait_for_cluster_version;
use crate::import::{WAITING, run_tool, state};

impl Switch {
    fn address(&self, index: usize) -> SocketAddr {
        self.cluster.clients()[index]
    }

    fn process(&mut self, index: usize) -> Result<&mut Process> {
        self.cluster.members()[index].process().context("the member was never launched")
    }

    fn follow(&mut self, index: usize) -> Result<Following> {
        wait_for_cluster_version(self.address(index), &minor_version(&self.etcd)?)?;
        let flags = [self.cluster.members()[index].flags(), self.etcd.flags.clone()].concat();
        Following::start(&flags, self.address(index))
    }

    /// Inserts `count` keys through the leader, each in an entry of its own.
    fn insert(&mut self, count: u64, seed: u64) -> Result<Vec<Call>> {
        let mix =
            Mix { weights: &[(Kind::Insert, 1)], padding_bytes_max: 10, pipeline_depth: 50, ..state::MIX };
        Session::new(mix, seed).run(&mut self.connect(self.cluster.wait_leader()?)?, count / 50)
    }

    /// Switches one member, which then waits for the others.
    fn start_trial(&mut self, index: usize, expected: Import) -> Result<()> {
        self.cluster.stop(index)?;
        self.cluster.use_binary(self.subject.clone());
        self.cluster.launch(index)?;
        let process = self.process(index)?;
        assert!(process.wait_for_line(WAITING, HANG_TIMEOUT), "{:#?}", process.lines());
        expected.assert_logged(&process.lines());
        Ok(())
    }

    /// Switches members 1 and 2 after the trial of member 0.
    fn complete(&mut self, expected: [Import; 2]) -> Result<()> {
        [1, 2].into_iter().try_for_each(|index| self.cluster.kill(index))?;
        self.start_subject(&[1, 2])?;
        for (index, import) in [1, 2].into_iter().zip(expected) {
            import.assert_logged(&self.process(index)?.lines());
        }
        Ok(self.cluster.wait_ready(0)?)
    }

    fn restart_etcd(&mut self, index: usize) -> Result<()> {
        self.cluster.use_binary(self.etcd.clone());
        self.cluster.launch(index)?;
        Ok(self.cluster.wait_ready(index)?)
    }
}

test_each_release!(
    #[ignore = "is too slow for CI"]
    trial_member_of_a_prepared_cluster_needs_no_raft_snapshot
);

/// The trial member misses as many entries as 30 seconds at 100 writes per second produce.
fn trial_member_of_a_prepared_cluster_needs_no_raft_snapshot(etcd: &Binary) -> Result<()> {
    run(etcd, |switch| {
        let mut commands = (0..3).map(|index| switch.follow(index)).collect::<Result<Vec<_>>>()?;
        switch.start_trial(0, Import::Prepared)?;
        let calls = switch.insert(3000, 1)?;
        (1..3).try_for_each(|index| commands[index].catch_up(switch.address(index)))?;
        switch.complete([Import::Prepared; 2])?;
        commands.iter_mut().try_for_each(|command| command.expect_exit(0, ""))?;
        switch.check_members_agree(&[0, 1, 2], &calls)?;
        let log = switch.process(0)?.lines();
        assert!(!log.iter().any(|line| line.contains("received a Raft snapshot")), "{log:#?}");
        Ok(())
    })
}

test_each_release!(
    #[ignore = "is too slow for CI"]
    prepared_and_unprepared_members_are_switched_after_changes_of_leader_and_members
);

/// Clients write all the time. The trial member goes back to etcd once, and is then prepared again.
fn prepared_and_unprepared_members_are_switched_after_changes_of_leader_and_members(
    etcd: &Binary,
) -> Result<()> {
    run(etcd, |switch| {
        let mut commands = [switch.follow(0)?, switch.follow(1)?];
        // The fourth member replaces the third, and has no preparation.
        let added = switch.cluster.add_without_waiting(None, true)?;
        switch.cluster.wait_ready(added)?;
        switch.cluster.promote(added)?;
        switch.cluster.remove(2)?;
        let clients = [ClientOptions { policy: RetryPolicy::Sticky, user: None }; 3];
        let mix = Mix { interval: Duration::from_millis(4), ..state::MIX };
        let workload = Workload::start(&switch.cluster.clients(), mix, clients, 1);
        for index in 0..3 {
            // A killed leader may have entries that its successor replaces.
            let leads = || {
                let leader = switch.cluster.leader();
                leader == Some(index)
                    || leader.is_some_and(|it| switch.cluster.move_leader(it, index).is_err())
            };
            wait_until(HANG_TIMEOUT, leads).context("the leadership was not transferred")?;
            workload.wait_for_more_writes(50)?;
            switch.cluster.kill(index)?;
            workload.wait_for_more_writes(50)?;
            switch.restart_etcd(index)?;
        }
        for (index, command) in commands.iter_mut().enumerate() {
            command.catch_up(switch.address(index))?;
            command.assert_rebuilds(0);
        }
        switch.start_trial(0, Import::Prepared)?;
        workload.wait_for_more_writes(50)?;
        let mut calls = workload.stop()?.calls;

        switch.cluster.kill(0)?;
        let data_dir = switch.cluster.members()[0].dir().join("data").display().to_string();
        run_tool(&switch.subject, &["migrate".into(), "rollback".into(), data_dir], 0)?;
        switch.restart_etcd(0)?;
        commands[0] = switch.follow(0)?;
        let workload = Workload::start(&switch.cluster.clients(), mix, clients, 2);
        switch.start_trial(0, Import::Prepared)?;
        workload.wait_for_more_writes(50)?;
        switch.complete([Import::Prepared, Import::Unprepared])?;
        workload.wait_for_more_writes(50)?;
        calls.extend(workload.stop()?.calls);
        switch.check_members_agree(&[0, 1, 2], &calls)
    })
}

test_each_release!(
    #[ignore = "is too slow for CI"]
    raft_snapshot_makes_the_command_start_afresh
);

/// Member 0 is followed through a Raft snapshot. Member 1 gets one after its command has ended.
fn raft_snapshot_makes_the_command_start_afresh(etcd: &Binary) -> Result<()> {
    run(&etcd.clone().with_flags(&["--snapshot-count=100"]), |switch| {
        let mut following = switch.follow(0)?;
        drop(switch.follow(1)?);
        let mut calls = Vec::new();
        for index in 0..2 {
            switch.cluster.stop(index)?;
            // etcd keeps 5,000 entries for a member that is behind.
            calls.extend(switch.insert(5500, index as u64)?);
            switch.cluster.launch(index)?;
            assert!(switch.process(index)?.wait_for_line("applied snapshot", HANG_TIMEOUT));
            calls.extend(switch.insert(50, 2 + index as u64)?);
            switch.cluster.wait_ready(index)?;
            following.catch_up(switch.address(0))?;
            // A leader that has sent a snapshot keeps its whole log for 30 seconds, unless it restarts.
            let leader = switch.cluster.wait_leader()?;
            switch.cluster.stop(leader)?;
            switch.restart_etcd(leader)?;
        }
        following.assert_rebuilds(1);
        switch.start_trial(0, Import::Prepared)?;
        switch.complete([Import::Fallback, Import::Unprepared])?;
        switch.check_members_agree(&[0, 1, 2], &calls)
    })
}
