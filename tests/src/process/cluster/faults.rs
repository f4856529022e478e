//! The faults of the cluster check. Each one is injected into a healthy cluster under load, and repaired
//! before the next.

use std::thread;
use std::time::{Duration, Instant};

use crate::harness::client::Client;
use crate::harness::cluster::Cluster;
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::server::Process;
use crate::process::{Failure, HANG_TIMEOUT, answered, ensure, wait_until};

use super::clocks::Clocks;
use super::disk::Disk;
use super::load::{Load, Manner};

/// The duration of most faults. It is longer than two election timeouts.
const HOLD: Duration = Duration::from_millis(2_500);
/// The duration of a long pause, such as that of a virtual machine during migration.
const LONG_HOLD: Duration = Duration::from_secs(30);
/// The duration of each outage of a flapping link.
const FLICKER: Duration = Duration::from_millis(60);
/// The maximum wait for a member with a failed disk to exit, and for its writes in flight to finish.
const ENDED_WITHIN: Duration = HANG_TIMEOUT;
/// The TTL, in seconds, of the lease that must be unaffected by wrong clocks.
const LEASE_TTL: i64 = 60;
/// The number of write operations per second that a slow disk allows.
const SLOW_WRITES: u32 = 6;
/// The size of each bulk value. Together the values exhaust any WAL space that a member on a full disk has
/// preallocated.
const BULK_LEN: usize = 1 << 20;
const BULK_COUNT: usize = 160;
/// The time after which no more bulk values are written.
const BULK_WITHIN: Duration = Duration::from_secs(20);
/// The key prefix of the bulk values. It lies outside the keys that the checker verifies.
pub const BULK: &str = "bulk/";

/// The name of the member that has the dedicated disk.
pub const OWNER: &str = "m0";

/// The optional host facilities that some faults need.
#[derive(Debug)]
pub struct Means {
    /// The dedicated disk of [`DISK_OWNER`], if one could be mounted.
    pub disk: Option<Disk>,
    /// The clock manipulation, if libfaketime is installed.
    pub clocks: Option<Clocks>,
}

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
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
    Flicker,
    /// The leader is partitioned from the followers. Clients can still reach every member.
    CutLeader,
    /// Packets from the leader to the followers are dropped.
    MuteLeader,
    /// Packets from the followers to the leader are dropped.
    DeafLeader,
    /// Packets from one follower to the other are dropped. Clients must not notice.
    CutFollowers,
    /// The members are stopped with SIGTERM and restarted, one at a time.
    RollingRestart,
    /// A follower is removed and replaced by a new member with an empty data directory.
    Replace,
    /// Two members are added, and then two old ones are removed, possibly including the leader.
    Exchange,
    /// A learner is added, killed, and promoted, with a leader kill before and after the promotion. An old
    /// member is then removed.
    Promote,
    /// A member's disk is filled and later freed. The member is restarted if it has exited.
    FullDisk,
    /// The leader's disk is filled and later freed.
    FullLeader,
    /// The leader's disk is throttled to a few writes per second.
    SlowLeader,
    /// Every write and sync on the leader's disk fails. The leader must exit, and is restarted on the
    /// repaired disk.
    FailingLeader,
}

/// All faults, in the order in which they first run.
pub const FAULTS: [Fault; 19] = [
    Fault::KillLeader,
    Fault::CutFollowers,
    Fault::PauseLeader,
    Fault::MuteLeader,
    Fault::RollingRestart,
    Fault::DeafLeader,
    Fault::SlowLeader,
    Fault::KillFollower,
    Fault::CutLeader,
    Fault::FullDisk,
    Fault::FullLeader,
    Fault::FailingLeader,
    Fault::Flicker,
    Fault::WrongClocks,
    Fault::Replace,
    Fault::KillAll,
    Fault::Exchange,
    Fault::Promote,
    Fault::FreezeLeader,
];

impl Fault {
    /// Returns the name that appears in reports and that `--only` matches.
    pub fn name(self) -> &'static str {
        match self {
            Fault::KillLeader => "leader killed",
            Fault::KillFollower => "follower killed",
            Fault::KillAll => "all killed",
            Fault::PauseLeader => "leader paused",
            Fault::FreezeLeader => "leader frozen for 30 s",
            Fault::WrongClocks => "clocks wrong",
            Fault::Flicker => "packets and connections lost",
            Fault::Promote => "learner promoted during kills",
            Fault::FailingLeader => "leader's disk failing",
            Fault::CutLeader => "leader partitioned",
            Fault::MuteLeader => "leader cannot send",
            Fault::DeafLeader => "leader cannot receive",
            Fault::CutFollowers => "one-way follower partition",
            Fault::RollingRestart => "rolling restart",
            Fault::Replace => "member replaced",
            Fault::Exchange => "3 to 5 to 3 members",
            Fault::FullDisk => "disk full",
            Fault::FullLeader => "leader's disk full",
            Fault::SlowLeader => "leader's disk slow",
        }
    }

    /// Returns whether the fault needs a network whose links can be cut.
    pub fn cuts(self) -> bool {
        matches!(
            self,
            Fault::CutLeader | Fault::MuteLeader | Fault::DeafLeader | Fault::CutFollowers | Fault::Flicker
        )
    }

    /// Returns whether the fault needs the dedicated disk.
    pub fn needs_disk(self) -> bool {
        matches!(self, Fault::FullDisk | Fault::FullLeader | Fault::SlowLeader | Fault::FailingLeader)
    }

    /// Returns whether the fault is routine in production, so that a call must succeed after at most one
    /// retry.
    pub fn is_routine(self) -> bool {
        matches!(self, Fault::RollingRestart | Fault::Replace | Fault::Exchange | Fault::CutFollowers)
    }

    /// Returns whether the fault is too slow for a default run. A membership change, for example, waits until
    /// all members have been connected for five seconds.
    pub fn is_long(self) -> bool {
        matches!(self, Fault::Exchange | Fault::Promote | Fault::FreezeLeader)
    }

    /// Returns the retry policy of each client during this fault.
    pub fn manners(self) -> Vec<Manner> {
        use Manner::{Faithful, Nimble, Retrying};
        if self.is_routine() {
            return vec![Retrying; 8];
        }
        vec![Faithful, Faithful, Faithful, Nimble, Nimble, Nimble, Nimble, Nimble]
    }

    /// Injects the fault and then repairs it.
    ///
    /// # Errors
    ///
    /// Fails if the fault cannot be injected or the cluster does not react as required.
    ///
    /// # Panics
    ///
    /// Panics if `tools` lacks the disk or the clocks that the fault needs.
    pub fn happen(self, cluster: &mut Cluster, means: &mut Means, load: &Load) -> Result<(), Failure> {
        let disk = means.disk.as_mut();
        match self {
            Fault::KillLeader | Fault::KillFollower => {
                let leader = cluster.wait_leader()?;
                let at = if self == Fault::KillLeader { leader } else { other(cluster, leader) };
                cluster.kill(at)?;
                thread::sleep(HOLD);
                start(cluster, at)
            }
            Fault::KillAll => {
                let count = cluster.members().len();
                (0..count).try_for_each(|at| cluster.kill(at))?;
                (0..count).try_for_each(|at| cluster.launch(at))?;
                Ok((0..count).try_for_each(|at| cluster.wait_ready(at))?)
            }
            Fault::PauseLeader | Fault::FreezeLeader => {
                let leader = cluster.wait_leader()?;
                cluster.pause(leader, true)?;
                thread::sleep(if self == Fault::PauseLeader { HOLD } else { LONG_HOLD });
                Ok(cluster.pause(leader, false)?)
            }
            Fault::WrongClocks => {
                set_clocks_wrong(cluster, means.clocks.as_ref().expect("the fault needs libfaketime"))
            }
            Fault::Flicker => flicker(cluster),
            Fault::CutLeader | Fault::MuteLeader | Fault::DeafLeader | Fault::CutFollowers => {
                self.cut(cluster)
            }
            Fault::RollingRestart => {
                (0..cluster.members().len()).try_for_each(|at| restart(cluster, at, &[]))
            }
            Fault::Replace => {
                let leader = cluster.wait_leader()?;
                let at = other(cluster, leader);
                let member = cluster.remove(at)?;
                load.tell(cluster.clients());
                cluster.add(Some(member))?;
                load.tell(cluster.clients());
                Ok(())
            }
            Fault::Exchange => {
                for _ in 0..2 {
                    cluster.add(None)?;
                    load.tell(cluster.clients());
                }
                (0..2).try_for_each(|_| remove_oldest(cluster, load))
            }
            Fault::Promote => {
                let learner = cluster.admit(None, true)?;
                // A new member fetches the member list from its peers, and would exit if they were down.
                cluster.wait_ready(learner)?;
                kill_and_start(cluster, learner)?;
                kill_and_start(cluster, cluster.wait_leader()?)?;
                cluster.promote(learner)?;
                kill_and_start(cluster, cluster.wait_leader()?)?;
                remove_oldest(cluster, load)
            }
            Fault::FailingLeader => fail_disk(cluster, disk.expect("the fault needs a dedicated disk")),
            Fault::FullDisk | Fault::FullLeader => {
                let disk = disk.expect("the fault needs a dedicated disk");
                let at = owner(cluster);
                if self == Fault::FullLeader {
                    lead(cluster, at)?;
                }
                disk.fill()?;
                write_bulk(cluster)?;
                disk.free()?;
                // A server may either exit or keep running on a full disk, but must not lose data.
                let goes_on = cluster.members()[at].process().is_some_and(Process::is_running);
                if !goes_on {
                    start(cluster, at)?;
                }
                let alarms = cluster.lower_alarms()?;
                let what = if goes_on { "kept running" } else { "exited" };
                println!("cluster: {OWNER} {what} on a full disk; alarms that blocked writes: {alarms}");
                Ok(())
            }
            Fault::SlowLeader => {
                let disk = disk.expect("the fault needs a dedicated disk");
                let at = owner(cluster);
                lead(cluster, at)?;
                let id = cluster.members()[at].process().expect("the member is running").id();
                disk.slow(id, SLOW_WRITES)?;
                thread::sleep(HOLD);
                Ok(disk.slow(id, 0)?)
            }
        }
    }

    fn cut(self, cluster: &mut Cluster) -> Result<(), Failure> {
        let leader = cluster.wait_leader()?;
        let places: Vec<_> = cluster.members().iter().map(|member| member.place.clone()).collect();
        let others: Vec<usize> = (0..places.len()).filter(|at| *at != leader).collect();
        let ways: Vec<(usize, usize)> = match self {
            Fault::CutFollowers => vec![(others[0], others[1])],
            Fault::MuteLeader => others.iter().map(|&at| (leader, at)).collect(),
            Fault::DeafLeader => others.iter().map(|&at| (at, leader)).collect(),
            _ => others.iter().flat_map(|&at| [(leader, at), (at, leader)]).collect(),
        };
        let network = cluster.network();
        for (from, to) in &ways {
            network.cut(&places[*from], &places[*to])?;
        }
        thread::sleep(HOLD);
        for (from, to) in &ways {
            network.join(&places[*from], &places[*to])?;
        }
        Ok(())
    }
}

/// Returns the index of a follower.
fn other(cluster: &mut Cluster, leader: usize) -> usize {
    (leader + 1) % cluster.members().len()
}

/// Returns the index of the member with the dedicated disk.
fn owner(cluster: &mut Cluster) -> usize {
    cluster
        .members()
        .iter()
        .position(|member| member.name == OWNER)
        .expect("the disk owner is always a member")
}

fn start(cluster: &mut Cluster, at: usize) -> Result<(), Failure> {
    cluster.launch(at)?;
    Ok(cluster.wait_ready(at)?)
}

fn kill_and_start(cluster: &mut Cluster, at: usize) -> Result<(), Failure> {
    cluster.kill(at)?;
    start(cluster, at)
}

/// Stops a member with SIGTERM, starts it through `launcher`, and waits until it has caught up.
fn restart(cluster: &mut Cluster, at: usize, launcher: &[String]) -> Result<(), Failure> {
    cluster.stop(at)?;
    cluster.launch_by(at, launcher)?;
    cluster.wait_ready(at)?;
    Ok(cluster.wait_applied(0)?)
}

/// Removes the oldest member other than the one with the dedicated disk.
fn remove_oldest(cluster: &mut Cluster, load: &Load) -> Result<(), Failure> {
    let old = cluster
        .members()
        .iter()
        .position(|member| member.name != OWNER)
        .expect("the cluster has several members");
    // Take the member out of the clients' endpoints first, as an operator would.
    let mut left = cluster.clients();
    left.remove(old);
    load.tell(left);
    Ok(cluster.remove(old).map(drop)?)
}

/// Restarts the members with wrong clocks, and checks that a clock jump neither shortens nor extends a lease.
fn set_clocks_wrong(cluster: &mut Cluster, clocks: &Clocks) -> Result<(), Failure> {
    clocks.jump(0)?;
    let launchers = [clocks.jumping(), clocks.drifting(1.1), clocks.drifting(0.9)];
    launchers.iter().enumerate().try_for_each(|(at, launcher)| restart(cluster, at, launcher))?;
    lead(cluster, 0)?;
    let (mut client, begun) = (Client::open(cluster.clients()[0])?, Instant::now());
    let grant = pb::LeaseGrantRequest { ttl: LEASE_TTL, id: 0 };
    let lease: pb::LeaseGrantResponse = answered(client.call("/etcdserverpb.Lease/LeaseGrant", &grant))?;
    for hours in [1, -1] {
        clocks.jump(hours)?;
        thread::sleep(HOLD / 2);
        let ask = pb::LeaseTimeToLiveRequest { id: lease.id, keys: false };
        let told: pb::LeaseTimeToLiveResponse =
            answered(client.call("/etcdserverpb.Lease/LeaseTimeToLive", &ask))?;
        // The TTL is rounded down to seconds, and a new leader would add an election timeout.
        let due = LEASE_TTL - begun.elapsed().as_secs() as i64 - 1..=LEASE_TTL + 1;
        ensure(due.contains(&told.ttl), || {
            format!("after a jump of {hours} h the lease has {} s left, expected {due:?}", told.ttl)
        })?;
    }
    (0..launchers.len()).try_for_each(|at| restart(cluster, at, &[]))
}

fn flicker(cluster: &mut Cluster) -> Result<(), Failure> {
    let places: Vec<_> = cluster.members().iter().map(|member| member.place.clone()).collect();
    let ways = places.iter().flat_map(|from| places.iter().map(move |to| (from, to)));
    let ways = ways.filter(|(from, to)| from.peer != to.peer).cycle();
    let (network, begun) = (cluster.network(), Instant::now());
    // Every fifth outage also resets the connections. Five and the six links are coprime, so each link gets a
    // reset in turn.
    for ((from, to), step) in ways.zip((0..5).cycle()).take_while(|_| begun.elapsed() < HOLD * 2) {
        network.cut(from, to)?;
        thread::sleep(FLICKER);
        if step == 0 {
            network.reset(from, to)?;
        }
        network.join(from, to)?;
    }
    Ok(())
}

fn fail_disk(cluster: &mut Cluster, disk: &mut Disk) -> Result<(), Failure> {
    let at = owner(cluster);
    lead(cluster, at)?;
    disk.fail()?;
    let process = cluster.members()[at].process().expect("the member is running");
    let code = process.wait(ENDED_WITHIN)?.and_then(|status| status.code());
    let says_why = process.wait_for_line(r#""level":"fatal""#, ENDED_WITHIN);
    ensure(code == Some(1) && says_why, || {
        format!("expected a fatal error, got exit code {code:?}: {:?}", process.lines().last())
    })?;
    let mut mended = Ok(());
    wait_until(ENDED_WITHIN, || {
        mended = disk.mend();
        mended.is_ok()
    });
    mended?;
    start(cluster, at)
}

/// Transfers leadership to the member with the given index.
fn lead(cluster: &Cluster, at: usize) -> Result<(), Failure> {
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        let leader = cluster.wait_leader()?;
        if leader == at {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(Failure::Wrong("the leader transfer did not succeed".to_owned()));
        }
        cluster.move_leader(leader, at)?;
    }
}

/// Writes bulk values until all are written, the disk owner exits, or `BULK_DURATION_MAX` has passed.
fn write_bulk(cluster: &mut Cluster) -> Result<(), Failure> {
    let (members, at) = (cluster.clients(), owner(cluster));
    let value = vec![b'b'; BULK_LEN];
    let deadline = Instant::now() + BULK_WITHIN;
    let (mut client, mut member) = (None, at);
    for written in 0..BULK_COUNT {
        if !cluster.members()[at].process().is_some_and(Process::is_running) || Instant::now() >= deadline {
            break;
        }
        if client.is_none() {
            member += 1;
            client = Client::open(members[member % members.len()]).ok();
        }
        // Failures are expected. The next put goes to another member.
        let key = format!("{BULK}{written}");
        let answer = client.as_mut().map(|client| client.put(key.as_bytes(), &value));
        if !matches!(answer, Some(Ok(Ok(_)))) {
            client = None;
        }
    }
    Ok(())
}
