//! The connections between the members, which behave like the two TCP connections of the real transport.
//!
//! Each lane delivers its messages in order. The urgent lane has only small messages. The bulk lane has a
//! bandwidth, pauses for backpressure, and reports the part of a message that has arrived. On a link that loses
//! large packets, it blocks behind its first large message until the transport resets it for its silence. The
//! messages in it are then lost, and later ones pass until the next large one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use engine::replica::message::{HealthBody, LARGE_MESSAGE_BYTES, Message, SnapshotBody};
use raft::Payload;

use crate::directed::script::id;
use crate::world::{RunError, World};

/// The size of the largest message that passes a link that loses large packets, in bytes.
const PACKET_BYTES_MAX: u64 = 1_400;

/// The approximate size of a message without its entries or its snapshot chunk.
const ENVELOPE_BYTES: u64 = 100;

/// The time after which the transport has closed a silent connection and opened the next one.
const RESET_TIME: Duration = Duration::from_millis(3_050);

/// The time between two reads of a bulk lane that is slow, or paused for backpressure.
const READ_INTERVAL: Duration = Duration::from_millis(100);

/// The behaviour of the link from one node to another.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Link {
    /// Whether no message passes.
    pub is_cut: bool,
    /// Whether large packets are lost.
    pub loses_large_packets: bool,
    /// The bandwidth of the bulk lane, or `None` if it has no limit.
    pub bytes_per_second: Option<u64>,
}

/// Identifies a lane by the nodes of its sender and its recipient, and by whether it is the urgent one.
type LaneId = (usize, usize, bool);

/// One direction of a connection.
#[derive(Debug, Default)]
struct Lane {
    /// The messages in flight, each with the earliest time at which it can arrive.
    queue: VecDeque<(Duration, Message)>,
    /// The bytes of the queue that have arrived.
    received_bytes: u64,
    /// Whether the lane is blocked behind a large message, so that its next step is its reset.
    is_blocked: bool,
}

/// All connections of a run.
#[derive(Debug)]
pub(super) struct Lanes {
    delay: Duration,
    /// Whether the first bytes of a large message arrive in a small packet of their own. Each new connection
    /// then seems to make some progress.
    passes_first_bytes: bool,
    links: BTreeMap<(usize, usize), Link>,
    lanes: BTreeMap<LaneId, Lane>,
    /// The time of the next step of each lane that has messages.
    timers: BTreeSet<(Duration, LaneId)>,
    /// The links that have lost a large message.
    blocked_links: BTreeSet<(usize, usize)>,
}

impl Lanes {
    /// Creates healthy connections, on which a message takes `delay`.
    pub(super) fn new(delay: Duration, passes_first_bytes: bool) -> Lanes {
        Lanes {
            delay,
            passes_first_bytes,
            links: BTreeMap::new(),
            lanes: BTreeMap::new(),
            timers: BTreeSet::new(),
            blocked_links: BTreeSet::new(),
        }
    }

    pub(super) fn link(&self, from: usize, to: usize) -> Link {
        self.links.get(&(from, to)).copied().unwrap_or_default()
    }

    pub(super) fn link_mut(&mut self, from: usize, to: usize) -> &mut Link {
        self.links.entry((from, to)).or_default()
    }

    /// Returns whether messages between the two nodes can be lost, in either direction.
    pub(super) fn is_faulty(&self, one: usize, other: usize) -> bool {
        [self.link(one, other), self.link(other, one)]
            .iter()
            .any(|link| link.is_cut || link.loses_large_packets)
    }

    /// Returns whether entries from `leader` reach `follower`, and its small replies come back.
    pub(super) fn can_replicate(&self, leader: usize, follower: usize) -> bool {
        let (forth, back) = (self.link(leader, follower), self.link(follower, leader));
        !(forth.is_cut || forth.loses_large_packets || back.is_cut)
    }

    /// Ends the faults of all links. A blocked lane stays blocked until its reset.
    pub(super) fn repair(&mut self) {
        self.links.clear();
    }

    /// Returns the number of links that have lost a large message so far.
    pub(super) fn blocked_link_count(&self) -> usize {
        self.blocked_links.len()
    }

    /// Takes the messages that the members have sent, and returns when [`Lanes::step`] is due next.
    pub(super) fn poll(&mut self, world: &mut World) -> Option<Duration> {
        while let Some((from, to, message)) = world.poll_sent() {
            if self.link(from, to).is_cut {
                continue;
            }
            let (lane_id, due) = ((from, to, message.is_urgent()), world.elapsed() + self.delay);
            let queue = &mut self.lanes.entry(lane_id).or_default().queue;
            if queue.is_empty() {
                self.timers.insert((due, lane_id));
            }
            queue.push_back((due, message));
        }
        self.timers.first().map(|(due, _)| *due)
    }

    /// Advances the lane whose step is due.
    pub(super) fn step(&mut self, world: &mut World) -> Result<(), RunError> {
        let (now, lane_id) = self.timers.pop_first().expect("a step is due");
        let wait = self.transmit(world, lane_id)?;
        if let Some((due, _)) = self.lanes[&lane_id].queue.front() {
            self.timers.insert((*due.max(&(now + wait)), lane_id));
        }
        Ok(())
    }

    /// Delivers what arrives in one read of a lane. Returns the shortest time until its next step.
    fn transmit(&mut self, world: &mut World, (from, to, is_urgent): LaneId) -> Result<Duration, RunError> {
        let (now, link) = (world.elapsed(), self.link(from, to));
        let lane = self.lanes.get_mut(&(from, to, is_urgent)).expect("a lane with a timer exists");
        if lane.is_blocked {
            *lane = Lane::default();
            world
                .trace
                .record(format_args!("{} the bulk lane from {from} to {to} is reset\n", now.as_micros()));
            world.with_replica(from, |replica, _| replica.on_unreachable(id(to)));
            return Ok(Duration::ZERO);
        }
        if !is_urgent && world.replica_of(to).is_some_and(|replica| replica.needs_backpressure()) {
            return Ok(READ_INTERVAL);
        }
        let report = |world: &mut World, bytes: u64| {
            world.with_replica(to, |replica, _| {
                replica.health_mut().on_partial_message(id(from), bytes as usize)
            });
        };
        let bandwidth = link.bytes_per_second.filter(|_| !is_urgent);
        let read_bytes = bandwidth.map(|bandwidth| bandwidth * READ_INTERVAL.as_millis() as u64 / 1_000);
        let mut arrived_bytes =
            read_bytes.map_or(u64::MAX, |bytes| std::mem::take(&mut lane.received_bytes) + bytes);
        while let Some((_, message)) = lane.queue.front().filter(|(due, _)| *due <= now) {
            let bytes = size_bytes(message);
            if link.loses_large_packets && bytes > PACKET_BYTES_MAX {
                lane.is_blocked = true;
                self.blocked_links.insert((from, to));
                if self.passes_first_bytes {
                    report(world, ENVELOPE_BYTES);
                }
                return Ok(RESET_TIME);
            }
            if bytes > arrived_bytes {
                lane.received_bytes = arrived_bytes;
                if arrived_bytes > 0 {
                    report(world, arrived_bytes);
                }
                break;
            }
            arrived_bytes -= bytes;
            let (_, message) = lane.queue.pop_front().expect("the queue has a first message");
            world.receive(to, message)?;
        }
        Ok(if bandwidth.is_some() { READ_INTERVAL } else { Duration::ZERO })
    }
}

/// Returns the approximate size of the frame that carries `message`.
fn size_bytes(message: &Message) -> u64 {
    let data_bytes = match message {
        Message::Raft(raft::Message { payload: Payload::Append { entries, .. }, .. }) => {
            entries.iter().map(|entry| entry.data.len()).sum()
        }
        Message::Raft(raft::Message { payload: Payload::Propose { data, .. }, .. }) => {
            data.iter().map(|proposal| proposal.len()).sum()
        }
        Message::Snapshot { body: SnapshotBody::Chunk { bytes, .. }, .. } => bytes.len(),
        Message::Health { body: HealthBody::Probe, .. } => LARGE_MESSAGE_BYTES,
        _ => 0,
    };
    ENVELOPE_BYTES + data_bytes as u64
}
