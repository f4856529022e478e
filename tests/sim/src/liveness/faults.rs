//! The lasting faults of a liveness run, and what they mean for each member.

use std::collections::BTreeSet;
use std::time::Duration;

use engine::replica::StuckCause;
use storage::disk::pcg::Pcg;
use storage::disk::{BLOCK_SIZE, Op, Owner};

use super::lanes::Lanes;
use crate::directed::script::id;
use crate::world::World;
use crate::world::hangs::Hang;

/// The links of a member that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Inbound,
    Outbound,
    Both,
}

/// A fault of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The disk has no free space. If `keeps_filling` is set, it also loses the space that the member frees.
    FullDisk {
        keeps_filling: bool,
    },
    Hung(Hang),
    /// The links with all other members lose large packets.
    LargePackets(Direction),
    /// The links with all other members lose everything in one direction.
    OneWay(Direction),
    /// The link with the current leader loses everything in one direction. On the leader this is `OneWay`.
    OneWayWithLeader(Direction),
}

impl Fault {
    /// Draws a fault of the disk.
    pub(super) fn of_disk(rng: &mut Pcg) -> Fault {
        match rng.below(7) {
            0 | 1 => Fault::FullDisk { keeps_filling: rng.one_in(2) },
            2 => Fault::Hung(Hang::Writes),
            3 => Fault::Hung(Hang::WalWrites),
            4 => Fault::Hung(Hang::HistoryWrites),
            _ => Fault::Hung(Hang::Reads),
        }
    }

    /// Draws any fault.
    pub(super) fn random(rng: &mut Pcg) -> Fault {
        let direction = if rng.one_in(2) { Direction::Inbound } else { Direction::Outbound };
        match rng.below(12) {
            0 | 1 => Fault::LargePackets(direction),
            2 => Fault::LargePackets(Direction::Both),
            3 => Fault::OneWay(direction),
            4 => Fault::OneWayWithLeader(direction),
            _ => Fault::of_disk(rng),
        }
    }

    /// Returns whether work on `node` waits because of this fault of its disk.
    ///
    /// A member can use the space that it has allocated earlier, and keeps its history in memory up to a limit. A
    /// read of a whole chunk may be reclaim's, for which no call waits.
    fn holds_up_work(self, world: &World, node: usize) -> bool {
        let Some(replica) = world.replica_of(node) else { return false };
        let is_held = |hang, owner| world.held_by(node, hang).any(|(held, _)| held == owner);
        match self {
            Fault::FullDisk { .. } => replica.space().is_disk_full(),
            Fault::Hung(hang @ Hang::Reads) => world.held_by(node, hang).any(|(owner, op)| {
                let is_whole_chunk = matches!(op, Op::Read { len, .. } if len.is_multiple_of(BLOCK_SIZE));
                owner != Owner::History || !is_whole_chunk
            }),
            Fault::Hung(hang) => {
                (is_held(hang, Owner::Wal) && replica.raft().durable_index() < replica.raft().last_index())
                    || (is_held(hang, Owner::History) && replica.needs_backpressure())
            }
            Fault::LargePackets(_) | Fault::OneWay(_) | Fault::OneWayWithLeader(_) => false,
        }
    }

    /// Returns whether this fault is a reason for its member to report `cause`.
    pub(super) fn explains(self, cause: StuckCause) -> bool {
        match self {
            Fault::FullDisk { .. } => cause == StuckCause::DiskFull,
            Fault::Hung(Hang::Reads) => cause == StuckCause::DiskReads,
            Fault::Hung(_) => cause == StuckCause::DiskWrites,
            Fault::LargePackets(_) | Fault::OneWay(_) | Fault::OneWayWithLeader(_) => !is_of_disk(cause),
        }
    }
}

/// Returns whether `cause` blames the member's own disk. The other causes may lie with a peer.
pub(super) fn is_of_disk(cause: StuckCause) -> bool {
    matches!(cause, StuckCause::DiskFull | StuckCause::DiskWrites | StuckCause::DiskReads)
}

/// Returns whether `node` reads no more entries, or the leader holds some back from it.
fn is_saturated(world: &World, node: usize) -> bool {
    let is_withheld = |status: raft::Status| {
        status.followers.iter().any(|one| one.id == id(node) && one.next_index <= status.last_index)
    };
    let Some(replica) = world.replica_of(node) else { return false };
    replica.needs_backpressure()
        || (world.leader().is_some() && is_withheld(world.leader_replica().raft().status()))
}

/// The faults that are in place.
#[derive(Debug, Default)]
pub(super) struct Faults {
    injected: Vec<(usize, Fault)>,
    /// The faults of disks that hold up work, with their nodes and since when they do, oldest first.
    blocked_since: Vec<(usize, Fault, Duration)>,
    /// The nodes whose disks have been full at some time.
    filled_nodes: BTreeSet<usize>,
    /// The nodes that shed their clients at the previous poll. Any other may have accepted writes since then.
    shedding_nodes: BTreeSet<usize>,
    /// The number of links that have lost a large message, of disks that have held a read, and of members
    /// that can take no more entries while their disk is blocked and they keep their clients.
    effect_count: usize,
    /// When a fault last began to have an effect.
    last_onset: Duration,
}

impl Faults {
    /// Puts `fault` in place on `node`.
    pub(super) fn inject(&mut self, world: &mut World, lanes: &mut Lanes, node: usize, fault: Fault) {
        let (now, leader) = (world.elapsed(), world.leader());
        world.trace.record(format_args!(
            "{} node {node} gets {fault:?}; the leader is {leader:?}\n",
            now.as_micros()
        ));
        self.injected.push((node, fault));
        self.last_onset = now;
        world.select_node(node);
        let (direction, only_peer) = match fault {
            Fault::FullDisk { keeps_filling: true } => return world.limit_disk(0),
            Fault::FullDisk { keeps_filling: false } => return world.fill_disk(0),
            Fault::Hung(hang) => return world.hang_disk(node, hang),
            Fault::LargePackets(direction) | Fault::OneWay(direction) => (direction, None),
            Fault::OneWayWithLeader(direction) => (direction, leader.filter(|leader| *leader != node)),
        };
        for peer in
            (0..world.nodes()).filter(|peer| *peer != node && only_peer.is_none_or(|one| one == *peer))
        {
            let inbound = (direction != Direction::Outbound).then_some((peer, node));
            let outbound = (direction != Direction::Inbound).then_some((node, peer));
            for (from, to) in inbound.into_iter().chain(outbound) {
                match fault {
                    Fault::LargePackets(_) => lanes.link_mut(from, to).loses_large_packets = true,
                    _ => lanes.link_mut(from, to).is_cut = true,
                }
            }
        }
    }

    /// Ends all faults, and returns them with their nodes.
    pub(super) fn repair(&mut self, world: &mut World, lanes: &mut Lanes) -> Vec<(usize, Fault)> {
        world.trace.record(format_args!("{} all faults are repaired\n", world.elapsed().as_micros()));
        lanes.repair();
        self.blocked_since.clear();
        for (node, _) in &self.injected {
            world.end_hangs(*node);
            world.disk_mut().set_capacity(None);
        }
        std::mem::take(&mut self.injected)
    }

    /// Follows the effects of the faults, and returns when one of them last began.
    ///
    /// A fault may be harmless for a while. A disk that hangs on reads is, until a read misses the cache.
    pub(super) fn poll_onset(&mut self, world: &World, lanes: &Lanes) -> Duration {
        let now = world.elapsed();
        self.blocked_since.retain(|(node, fault, _)| fault.holds_up_work(world, *node));
        for &(node, fault) in &self.injected {
            let is_known =
                self.blocked_since.iter().any(|(other, known, _)| (*other, *known) == (node, fault));
            if !is_known && fault.holds_up_work(world, node) {
                self.blocked_since.push((node, fault, now));
                // A follower's disk may free some space and fill up again for ever, which no client may notice.
                let is_full_again =
                    matches!(fault, Fault::FullDisk { .. }) && !self.filled_nodes.insert(node);
                if !is_full_again || world.leader() == Some(node) {
                    self.last_onset = now;
                }
            }
        }
        let holds_read = |node: &usize| world.held_by(*node, Hang::Reads).next().is_some();
        let holds_up_clients =
            |node: usize| !self.shedding_nodes.contains(&node) && is_saturated(world, node);
        let effect_count = lanes.blocked_link_count()
            + (0..world.nodes()).filter(holds_read).count()
            + self.blocked_since.iter().filter(|(node, ..)| holds_up_clients(*node)).count();
        let sheds =
            |node: &usize| world.replica_of(*node).is_some_and(|one| one.health().shedding().is_some());
        self.shedding_nodes = (0..world.nodes()).filter(sheds).collect();
        if std::mem::replace(&mut self.effect_count, effect_count) < effect_count {
            self.last_onset = now;
        }
        self.last_onset
    }

    /// Returns the faults of `node`.
    pub(super) fn of(&self, node: usize) -> impl Iterator<Item = Fault> {
        self.injected.iter().filter(move |(faulty, _)| *faulty == node).map(|(_, fault)| *fault)
    }

    pub(super) fn is_faulty(&self, node: usize) -> bool {
        self.of(node).next().is_some()
    }

    /// Returns since when work has been waiting for the disk of `node`, if any is.
    pub(super) fn disk_blocked_since(&self, node: usize) -> Option<Duration> {
        self.blocked_since.iter().find(|(blocked, ..)| *blocked == node).map(|(.., since)| *since)
    }
}
