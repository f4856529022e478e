//! The faults of the cluster tests. Each one is injected into a healthy cluster under load, and repaired
//! before the next.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::disk::Disk;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::server::Process;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::workload::{RetryPolicy, Workload};

use super::clocks::Clocks;
use crate::rounds::{BULK_PREFIX, make_leader, restart};

/// The duration of most faults. It is longer than two election timeouts.
const FAULT_DURATION: Duration = Duration::from_millis(2_500);
/// The duration of a long pause, such as that of a virtual machine during migration.
const FREEZE_DURATION: Duration = Duration::from_secs(30);
/// The duration of each outage of a flapping link.
const FLAP_DURATION: Duration = Duration::from_millis(60);
/// The maximum wait for a member with a failed disk to exit, and for its writes in flight to finish.
const EXIT_TIMEOUT: Duration = HANG_TIMEOUT;
/// The TTL, in seconds, of the lease that must be unaffected by wrong clocks.
const LEASE_TTL: i64 = 60;
/// The number of write operations per second that a slow disk allows.
const SLOW_WRITES_PER_SECOND: u32 = 6;
/// The size of each bulk value. Together the values exhaust any WAL space that a member on a full disk has
/// preallocated.
const BULK_LEN: usize = 1 << 20;
const BULK_COUNT: usize = 160;
/// The time after which no more bulk values are written.
const BULK_DURATION_MAX: Duration = Duration::from_secs(20);

/// The name of the member that has the dedicated disk.
pub(super) const DISK_OWNER: &str = "m0";

/// The optional host facilities that some faults need.
#[derive(Debug)]
pub(super) struct FaultTools {
    /// The dedicated disk of [`DISK_OWNER`], if a fault needs it.
    pub disk: Option<Disk>,
    /// The clock manipulation, if a fault needs it.
    pub clocks: Option<Clocks>,
}

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The leader is killed with SIGKILL and restarted after a delay.
    KillLeader,
    /// A follower is killed with SIGKILL and restarted after a delay.
    KillFollower,
    /// All members are killed with SIGKILL and then restarted.
    KillAll,
    /// The leader is paused with SIGSTOP and resumed with SIGCONT.
    PauseLeader,
    /// The leader is paused for longer than any request or connection timeout.
    FreezeLeader,
    /// The leader's wall clock jumps by hours, while one follower's clock runs 10% fast and the other's 10%
    /// slow.
    WrongClocks,
    /// Each link between members drops packets briefly in turn, and some connections are reset.
    FlappingLinks,
    /// The leader is partitioned from the followers. Clients can still reach every member.
    PartitionLeader,
    /// Packets from the leader to the followers are dropped.
    DropFromLeader,
    /// Packets from the followers to the leader are dropped.
    DropToLeader,
    /// Packets from one follower to the other are dropped. Clients must not notice.
    PartitionFollowers,
    /// The members are stopped with SIGTERM and restarted, one at a time.
    RollingRestart,
    /// A follower is removed and replaced by a new member with an empty data directory.
    ReplaceMember,
    /// Two members are added, and then two old ones are removed, possibly including the leader.
    GrowAndShrink,
    /// A learner is added, killed, and promoted, with a leader kill before and after the promotion. An old
    /// member is then removed.
    PromoteLearner,
    /// A member's disk is filled and later freed. The member is restarted if it has exited.
    FullDisk,
    /// The leader's disk is filled and later freed.
    FullLeaderDisk,
    /// The leader's disk is throttled to a few writes per second.
    SlowLeaderDisk,
    /// Every write and sync on the leader's disk fails. The leader must exit, and is restarted on the
    /// repaired disk.
    FailingLeaderDisk,
}

impl Fault {
    /// Returns whether the fault needs a network whose links can be cut.
    pub(super) fn needs_partitions(self) -> bool {
        matches!(
            self,
            Fault::PartitionLeader
                | Fault::DropFromLeader
                | Fault::DropToLeader
                | Fault::PartitionFollowers
                | Fault::FlappingLinks
        )
    }

    /// Returns whether the fault needs the dedicated disk.
    pub(super) fn needs_disk(self) -> bool {
        matches!(
            self,
            Fault::FullDisk | Fault::FullLeaderDisk | Fault::SlowLeaderDisk | Fault::FailingLeaderDisk
        )
    }

    /// Returns whether the fault is routine in production, so that a call must succeed after at most one
    /// retry.
    pub(super) fn is_routine(self) -> bool {
        matches!(
            self,
            Fault::RollingRestart | Fault::ReplaceMember | Fault::GrowAndShrink | Fault::PartitionFollowers
        )
    }

    /// Returns the retry policy of each client during this fault.
    pub(super) fn retry_policies(self) -> Vec<RetryPolicy> {
        use RetryPolicy::{Failover, FastFailover, Sticky};
        if self.is_routine() {
            return vec![Failover; 8];
        }
        vec![Sticky, Sticky, Sticky, FastFailover, FastFailover, FastFailover, FastFailover, FastFailover]
    }

    /// Injects the fault and then repairs it.
    pub(super) fn inject(
        self,
        cluster: &mut Cluster,
        tools: &mut FaultTools,
        workload: &Workload,
    ) -> Result<()> {
        let disk = tools.disk.as_mut();
        match self {
            Fault::KillLeader | Fault::KillFollower => {
                let leader = cluster.wait_leader()?;
                let index = if self == Fault::KillLeader { leader } else { follower(cluster, leader) };
                cluster.kill(index)?;
                thread::sleep(FAULT_DURATION);
                start(cluster, index)
            }
            Fault::KillAll => {
                let count = cluster.members().len();
                (0..count).try_for_each(|index| cluster.kill(index))?;
                (0..count).try_for_each(|index| cluster.launch(index))?;
                Ok((0..count).try_for_each(|index| cluster.wait_ready(index))?)
            }
            Fault::PauseLeader | Fault::FreezeLeader => {
                let leader = cluster.wait_leader()?;
                cluster.pause(leader, true)?;
                thread::sleep(if self == Fault::PauseLeader { FAULT_DURATION } else { FREEZE_DURATION });
                Ok(cluster.pause(leader, false)?)
            }
            Fault::WrongClocks => {
                set_clocks_wrong(cluster, tools.clocks.as_ref().expect("the fault needs libfaketime"))
            }
            Fault::FlappingLinks => flap_links(cluster),
            Fault::PartitionLeader
            | Fault::DropFromLeader
            | Fault::DropToLeader
            | Fault::PartitionFollowers => self.partition(cluster),
            Fault::RollingRestart => {
                (0..cluster.members().len()).try_for_each(|index| restart(cluster, index, &[]))
            }
            Fault::ReplaceMember => {
                let leader = cluster.wait_leader()?;
                let index = follower(cluster, leader);
                let member = cluster.remove(index)?;
                workload.set_endpoints(cluster.clients());
                cluster.add(Some(member))?;
                workload.set_endpoints(cluster.clients());
                Ok(())
            }
            Fault::GrowAndShrink => {
                for _ in 0..2 {
                    cluster.add(None)?;
                    workload.set_endpoints(cluster.clients());
                }
                (0..2).try_for_each(|_| remove_oldest(cluster, workload))
            }
            Fault::PromoteLearner => {
                let learner = cluster.add_without_waiting(None, true)?;
                // A new member fetches the member list from its peers, and would exit if they were down.
                cluster.wait_ready(learner)?;
                kill_and_start(cluster, learner)?;
                kill_and_start(cluster, cluster.wait_leader()?)?;
                cluster.promote(learner)?;
                kill_and_start(cluster, cluster.wait_leader()?)?;
                remove_oldest(cluster, workload)
            }
            Fault::FailingLeaderDisk => fail_disk(cluster, disk.expect("the fault needs a dedicated disk")),
            Fault::FullDisk | Fault::FullLeaderDisk => {
                let disk = disk.expect("the fault needs a dedicated disk");
                let index = disk_owner(cluster);
                if self == Fault::FullLeaderDisk {
                    make_leader(cluster, index)?;
                }
                disk.fill()?;
                write_bulk(cluster)?;
                disk.free()?;
                // A server may either exit or keep running on a full disk, but must not lose data.
                let kept_running = cluster.members()[index].process().is_some_and(Process::is_running);
                if !kept_running {
                    start(cluster, index)?;
                }
                let alarms = cluster.clear_alarms()?;
                let reaction = if kept_running { "kept running" } else { "exited" };
                println!("{DISK_OWNER} {reaction} on a full disk; alarms that blocked writes: {alarms}");
                Ok(())
            }
            Fault::SlowLeaderDisk => {
                let disk = disk.expect("the fault needs a dedicated disk");
                ensure!(disk.can_slow(), "throttling a disk needs the cgroup controller `io` or `blkio`");
                let index = disk_owner(cluster);
                make_leader(cluster, index)?;
                let id = cluster.members()[index].process().expect("the member is running").id();
                disk.slow(id, SLOW_WRITES_PER_SECOND)?;
                thread::sleep(FAULT_DURATION);
                Ok(disk.slow(id, 0)?)
            }
        }
    }

    fn partition(self, cluster: &mut Cluster) -> Result<()> {
        let leader = cluster.wait_leader()?;
        let places: Vec<_> = cluster.members().iter().map(|member| member.addrs.clone()).collect();
        let others: Vec<usize> = (0..places.len()).filter(|index| *index != leader).collect();
        let links: Vec<(usize, usize)> = match self {
            Fault::PartitionFollowers => vec![(others[0], others[1])],
            Fault::DropFromLeader => others.iter().map(|&index| (leader, index)).collect(),
            Fault::DropToLeader => others.iter().map(|&index| (index, leader)).collect(),
            _ => others.iter().flat_map(|&index| [(leader, index), (index, leader)]).collect(),
        };
        let network = cluster.network();
        for (from, to) in &links {
            network.cut(&places[*from], &places[*to])?;
        }
        thread::sleep(FAULT_DURATION);
        for (from, to) in &links {
            network.heal(&places[*from], &places[*to])?;
        }
        Ok(())
    }
}

/// Returns the index of a follower.
fn follower(cluster: &mut Cluster, leader: usize) -> usize {
    (leader + 1) % cluster.members().len()
}

/// Returns the index of the member with the dedicated disk.
fn disk_owner(cluster: &mut Cluster) -> usize {
    cluster
        .members()
        .iter()
        .position(|member| member.name == DISK_OWNER)
        .expect("the disk owner is always a member")
}

fn start(cluster: &mut Cluster, index: usize) -> Result<()> {
    cluster.launch(index)?;
    Ok(cluster.wait_ready(index)?)
}

fn kill_and_start(cluster: &mut Cluster, index: usize) -> Result<()> {
    cluster.kill(index)?;
    start(cluster, index)
}

/// Removes the oldest member other than the one with the dedicated disk.
fn remove_oldest(cluster: &mut Cluster, workload: &Workload) -> Result<()> {
    let old = cluster
        .members()
        .iter()
        .position(|member| member.name != DISK_OWNER)
        .expect("the cluster has several members");
    // Take the member out of the clients' endpoints first, as an operator would.
    let mut remaining = cluster.clients();
    remaining.remove(old);
    workload.set_endpoints(remaining);
    Ok(cluster.remove(old).map(drop)?)
}

/// Restarts the members with wrong clocks, and checks that a clock jump neither shortens nor extends a lease.
fn set_clocks_wrong(cluster: &mut Cluster, clocks: &Clocks) -> Result<()> {
    clocks.jump(0)?;
    let launchers = [clocks.jumping(), clocks.drifting(1.1), clocks.drifting(0.9)];
    launchers.iter().enumerate().try_for_each(|(index, launcher)| restart(cluster, index, launcher))?;
    make_leader(cluster, 0)?;
    let (mut client, started) = (Client::open(cluster.clients()[0])?, Instant::now());
    let grant = pb::LeaseGrantRequest { ttl: LEASE_TTL, id: 0 };
    let lease: pb::LeaseGrantResponse = expect_ok(client.call("/etcdserverpb.Lease/LeaseGrant", &grant))?;
    for hours in [1, -1] {
        clocks.jump(hours)?;
        thread::sleep(FAULT_DURATION / 2);
        let request = pb::LeaseTimeToLiveRequest { id: lease.id, keys: false };
        let response: pb::LeaseTimeToLiveResponse =
            expect_ok(client.call("/etcdserverpb.Lease/LeaseTimeToLive", &request))?;
        // The TTL is rounded down to seconds, and a new leader would add an election timeout.
        let expected = LEASE_TTL - started.elapsed().as_secs() as i64 - 1..=LEASE_TTL + 1;
        assert!(
            expected.contains(&response.ttl),
            "after a jump of {hours} h the lease has {} s left, expected {expected:?}",
            response.ttl
        );
    }
    (0..launchers.len()).try_for_each(|index| restart(cluster, index, &[]))
}

fn flap_links(cluster: &mut Cluster) -> Result<()> {
    let places: Vec<_> = cluster.members().iter().map(|member| member.addrs.clone()).collect();
    let links = places.iter().flat_map(|from| places.iter().map(move |to| (from, to)));
    let links = links.filter(|(from, to)| from.peer != to.peer).cycle();
    let (network, started) = (cluster.network(), Instant::now());
    // Every fifth outage also resets the connections. Five and the six links are coprime, so each link gets a
    // reset in turn.
    for ((from, to), step) in links.zip((0..5).cycle()).take_while(|_| started.elapsed() < FAULT_DURATION * 2)
    {
        network.cut(from, to)?;
        thread::sleep(FLAP_DURATION);
        if step == 0 {
            network.reset(from, to)?;
        }
        network.heal(from, to)?;
    }
    Ok(())
}

fn fail_disk(cluster: &mut Cluster, disk: &mut Disk) -> Result<()> {
    let index = disk_owner(cluster);
    make_leader(cluster, index)?;
    disk.fail()?;
    let process = cluster.members()[index].process().expect("the member is running");
    let code = process.wait(EXIT_TIMEOUT)?.and_then(|status| status.code());
    let is_logged = process.wait_for_line("exiting after an unrecoverable error", EXIT_TIMEOUT);
    assert!(
        code == Some(1) && is_logged,
        "expected an error, got exit code {code:?}: {:?}",
        process.lines().last()
    );
    let mut repaired = Ok(());
    wait_until(EXIT_TIMEOUT, || {
        repaired = disk.repair();
        repaired.is_ok()
    });
    repaired?;
    start(cluster, index)
}

/// Writes bulk values until all are written, the disk owner exits, or `BULK_DURATION_MAX` has passed.
fn write_bulk(cluster: &mut Cluster) -> Result<()> {
    let (members, index) = (cluster.clients(), disk_owner(cluster));
    let value = vec![b'b'; BULK_LEN];
    let deadline = Instant::now() + BULK_DURATION_MAX;
    let (mut client, mut member) = (None, index);
    for written in 0..BULK_COUNT {
        if !cluster.members()[index].process().is_some_and(Process::is_running) || Instant::now() >= deadline
        {
            break;
        }
        if client.is_none() {
            member += 1;
            client = Client::open(members[member % members.len()]).ok();
        }
        // Failures are expected. The next put goes to another member.
        let key = format!("{BULK_PREFIX}{written}");
        let reply = client.as_mut().map(|client| client.put(key.as_bytes(), &value));
        if !matches!(reply, Some(Ok(Ok(_)))) {
            client = None;
        }
    }
    Ok(())
}
