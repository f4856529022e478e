//! What happens to members. Each fault is done to a cluster that serves, under load, and undone before the next.

use std::thread;
use std::time::{Duration, Instant};

use crate::harness::client::Client;
use crate::harness::cluster::Cluster;
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::server::Process;
use crate::process::{Failure, answered, ensure, wait_until};

use super::clocks::Clocks;
use super::disk::Disk;
use super::load::{Load, Manner};

/// How long most faults last: more than two of etcd's election timeouts.
const HOLD: Duration = Duration::from_millis(2_500);
/// How long a virtual machine may stand still when it is moved.
const LONG_HOLD: Duration = Duration::from_secs(30);
/// How long a way that comes and goes is gone.
const FLICKER: Duration = Duration::from_millis(60);
/// A member whose disk fails has ended by then, and its writes in flight have.
const ENDED_WITHIN: Duration = Duration::from_secs(10);
/// Of a lease that outlasts wrong clocks, in seconds.
const LEASE_TTL: i64 = 60;
/// Writes a second that a slow disk does.
const SLOW_WRITES: u32 = 6;
/// What fills the logs of members whose disk is full, however much they had laid out before.
const BULK_LEN: usize = 1 << 20;
const BULK_COUNT: usize = 160;
const BULK_WITHIN: Duration = Duration::from_secs(20);
/// Keys of those values lie outside of what is judged.
pub const BULK: &str = "bulk/";

/// The member with a disk of its own.
pub const OWNER: &str = "m0";

/// What some faults need, if the host has it.
#[derive(Debug)]
pub struct Means {
    /// The disk of [`OWNER`].
    pub disk: Option<Disk>,
    /// Wrong clocks.
    pub clocks: Option<Clocks>,
}

/// One kind of trouble.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// kill -9 of the leader, which comes back after a while.
    KillLeader,
    /// The same with another member.
    KillFollower,
    /// kill -9 of all at once.
    KillAll,
    /// SIGSTOP, later SIGCONT.
    PauseLeader,
    /// The same, for longer than any request or connection waits.
    FreezeLeader,
    /// The leader's date jumps by hours; the clocks of the others go a tenth fast and a tenth slow.
    WrongClocks,
    /// One way after the other loses packets for a moment, and connections between members are reset.
    Flicker,
    /// The leader and the others do not reach each other; clients reach all.
    CutLeader,
    /// What the leader sends to members is lost.
    MuteLeader,
    /// What members send to the leader is lost.
    DeafLeader,
    /// One way between two followers is cut; nobody may notice.
    CutFollowers,
    /// SIGTERM and a new start, one member after the other.
    RollingRestart,
    /// A member is removed, and another takes its place with nothing.
    Replace,
    /// Two members come, then two of the old ones go, the leader with them if it is one.
    Exchange,
    /// A learner comes and is promoted, with a leader killed before and after; then another member goes.
    Promote,
    /// No room on a member's disk; room again, and a new process if the old one ended.
    FullDisk,
    /// The same with the leader's.
    FullLeader,
    /// The leader's disk does a few writes a second.
    SlowLeader,
    /// The leader's disk fails every write and sync. It must end, and comes back when the disk does.
    FailingLeader,
}

/// All of them, in the order of the short run.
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
    /// What reports call it.
    pub fn name(self) -> &'static str {
        match self {
            Fault::KillLeader => "leader killed",
            Fault::KillFollower => "follower killed",
            Fault::KillAll => "all killed",
            Fault::PauseLeader => "leader stopped and continued",
            Fault::FreezeLeader => "leader frozen for 30 s",
            Fault::WrongClocks => "clocks wrong",
            Fault::Flicker => "packets and connections lost",
            Fault::Promote => "learner promoted amid kills",
            Fault::FailingLeader => "leader's disk failing",
            Fault::CutLeader => "leader cut off",
            Fault::MuteLeader => "leader not heard",
            Fault::DeafLeader => "leader hears nobody",
            Fault::CutFollowers => "one way cut between followers",
            Fault::RollingRestart => "rolling restart",
            Fault::Replace => "member replaced",
            Fault::Exchange => "3 to 5 to 3 members",
            Fault::FullDisk => "disk full",
            Fault::FullLeader => "leader's disk full",
            Fault::SlowLeader => "leader's disk slow",
        }
    }

    /// Whether it needs ways that can be cut.
    pub fn cuts(self) -> bool {
        matches!(
            self,
            Fault::CutLeader | Fault::MuteLeader | Fault::DeafLeader | Fault::CutFollowers | Fault::Flicker
        )
    }

    /// Whether it needs a disk of a member's own.
    pub fn needs_disk(self) -> bool {
        matches!(self, Fault::FullDisk | Fault::FullLeader | Fault::SlowLeader | Fault::FailingLeader)
    }

    /// Whether users may not notice more than one failed try of a call: operators do this to a cluster all the time.
    pub fn is_routine(self) -> bool {
        matches!(self, Fault::RollingRestart | Fault::Replace | Fault::Exchange | Fault::CutFollowers)
    }

    /// Whether it is left to long runs: changes of members wait until etcd has seen all for five seconds.
    pub fn is_long(self) -> bool {
        matches!(self, Fault::Exchange | Fault::Promote | Fault::FreezeLeader)
    }

    /// Who asks meanwhile, starting with the first member.
    pub fn manners(self) -> Vec<Manner> {
        use Manner::{Faithful, Nimble, Retrying};
        if self.is_routine() {
            return vec![Retrying; 8];
        }
        vec![Faithful, Faithful, Faithful, Nimble, Nimble, Nimble, Nimble, Nimble]
    }

    /// Does it and undoes it.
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
            Fault::WrongClocks => set_clocks_wrong(cluster, means.clocks.as_ref().expect("asked before")),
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
                // It asks the others who the members are, and would end if nobody answered.
                cluster.wait_ready(learner)?;
                kill_and_start(cluster, learner)?;
                kill_and_start(cluster, cluster.wait_leader()?)?;
                cluster.promote(learner)?;
                kill_and_start(cluster, cluster.wait_leader()?)?;
                remove_oldest(cluster, load)
            }
            Fault::FailingLeader => fail_disk(cluster, disk.expect("asked before")),
            Fault::FullDisk | Fault::FullLeader => {
                let disk = disk.expect("asked before");
                let at = owner(cluster);
                if self == Fault::FullLeader {
                    lead(cluster, at)?;
                }
                disk.fill()?;
                write_bulk(cluster)?;
                disk.free()?;
                // A server may end when it cannot write, or go on; it may not lose anything.
                let goes_on = cluster.members()[at].process().is_some_and(Process::is_running);
                if !goes_on {
                    start(cluster, at)?;
                }
                let alarms = cluster.lower_alarms()?;
                let what = if goes_on { "went on" } else { "ended" };
                println!("cluster: without room {OWNER} {what}; alarms that stopped all writes: {alarms}");
                Ok(())
            }
            Fault::SlowLeader => {
                let disk = disk.expect("asked before");
                let at = owner(cluster);
                lead(cluster, at)?;
                let id = cluster.members()[at].process().expect("it was started").id();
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

/// A member that does not lead.
fn other(cluster: &mut Cluster, leader: usize) -> usize {
    (leader + 1) % cluster.members().len()
}

/// Where the one is that has a disk of its own.
fn owner(cluster: &mut Cluster) -> usize {
    cluster.members().iter().position(|member| member.name == OWNER).expect("it is never taken away for good")
}

fn start(cluster: &mut Cluster, at: usize) -> Result<(), Failure> {
    cluster.launch(at)?;
    Ok(cluster.wait_ready(at)?)
}

fn kill_and_start(cluster: &mut Cluster, at: usize) -> Result<(), Failure> {
    cluster.kill(at)?;
    start(cluster, at)
}

/// SIGTERM, and a new start by way of `launcher`.
fn restart(cluster: &mut Cluster, at: usize, launcher: &[String]) -> Result<(), Failure> {
    cluster.stop(at)?;
    cluster.launch_by(at, launcher)?;
    cluster.wait_ready(at)?;
    Ok(cluster.wait_applied(0)?)
}

/// Of those who have no disk of their own.
fn remove_oldest(cluster: &mut Cluster, load: &Load) -> Result<(), Failure> {
    let old = cluster.members().iter().position(|member| member.name != OWNER).expect("there are several");
    // Nobody turns to a member of which it is known that it goes.
    let mut left = cluster.clients();
    left.remove(old);
    load.tell(left);
    Ok(cluster.remove(old).map(drop)?)
}

/// A lease must neither end by it nor get more time.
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
        // Seconds are rounded down, and a new leader would add an election timeout.
        let due = LEASE_TTL - begun.elapsed().as_secs() as i64 - 1..=LEASE_TTL + 1;
        ensure(due.contains(&told.ttl), || {
            format!("{hours} hours off, a lease has {} s, not {due:?}", told.ttl)
        })?;
    }
    (0..launchers.len()).try_for_each(|at| restart(cluster, at, &[]))
}

fn flicker(cluster: &mut Cluster) -> Result<(), Failure> {
    let places: Vec<_> = cluster.members().iter().map(|member| member.place.clone()).collect();
    let ways = places.iter().flat_map(|from| places.iter().map(move |to| (from, to)));
    let ways = ways.filter(|(from, to)| from.peer != to.peer).cycle();
    let (network, begun) = (cluster.network(), Instant::now());
    // Five and the six ways have no common divisor.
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
    let process = cluster.members()[at].process().expect("it was started");
    let code = process.wait(ENDED_WITHIN)?.and_then(|status| status.code());
    let says_why = process.wait_for_line(r#""level":"fatal""#, ENDED_WITHIN);
    ensure(code == Some(1) && says_why, || format!("it ended with {code:?}: {:?}", process.lines().last()))?;
    let mut mended = Ok(());
    wait_until(ENDED_WITHIN, || {
        mended = disk.mend();
        mended.is_ok()
    });
    mended?;
    start(cluster, at)
}

/// Makes a member the leader.
fn lead(cluster: &Cluster, at: usize) -> Result<(), Failure> {
    let deadline = Instant::now() + HOLD * 4;
    loop {
        let leader = cluster.wait_leader()?;
        if leader == at {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(Failure::Wrong("leadership was not handed over".to_owned()));
        }
        cluster.move_leader(leader, at)?;
    }
}

/// Writes until the owner has ended for want of room, or has had more than its disk holds.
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
        // What fails is no matter: the next one goes to another member.
        let key = format!("{BULK}{written}");
        let answer = client.as_mut().map(|client| client.put(key.as_bytes(), &value));
        if !matches!(answer, Some(Ok(Ok(_)))) {
            client = None;
        }
    }
    Ok(())
}
