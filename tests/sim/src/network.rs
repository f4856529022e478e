//! The simulated network between members. It drops, duplicates, delays and reorders messages, and its links
//! can be cut in one or both directions. A [`Link`] can instead be given a bandwidth and a delay.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use engine::replica::message::{Message, SnapshotBody};
use engine::snapshot::SnapshotChunk;
use engine::types::Seq;
use raft::{LogIndex, Payload};
use storage::disk::pcg::Pcg;

/// The approximate size of a message without its entries or its snapshot chunk.
const ENVELOPE_BYTES: u64 = 100;

/// The longest time for which an urgent message waits behind bulk data. It has its own connection, so it
/// waits only for the buffer of the slowest hop, and not for the sender's queue.
const URGENT_WAIT_MAX: Duration = Duration::from_millis(250);

/// The latency and fault rates of the network.
#[derive(Clone, Copy, Debug, Default)]
pub struct NetworkProfile {
    /// The mean latency in microseconds. Each message takes between 0.5 and 1.5 times this long.
    pub delay_us: u64,
    /// One in this many messages is dropped. 0 disables drops.
    pub lost_one_in: u64,
    /// One in this many messages is delivered twice. 0 disables duplicates.
    pub duplicate_one_in: u64,
    /// The maximum delay between a message and its duplicate, in microseconds.
    pub duplicate_delay_us_max: u64,
    /// One in this many messages takes 100 times as long. 0 disables these delays.
    pub late_one_in: u64,
    /// Whether each link delivers messages in order, like a TCP stream. Duplicates may still arrive later.
    pub in_order: bool,
}

impl NetworkProfile {
    /// Returns a random profile.
    pub fn random(rng: &mut Pcg) -> NetworkProfile {
        let random_rate = |rng: &mut Pcg, often: u64| [0, often * 10, often][rng.below(3) as usize];
        NetworkProfile {
            delay_us: [20, 300, 5_000][rng.below(3) as usize],
            lost_one_in: random_rate(rng, 5),
            duplicate_one_in: random_rate(rng, 5),
            duplicate_delay_us_max: [1_000_000, 8_000_000][rng.below(2) as usize],
            late_one_in: random_rate(rng, 20),
            in_order: rng.one_in(3),
        }
    }

    /// Returns a profile with low latency and no faults.
    pub fn reliable() -> NetworkProfile {
        NetworkProfile { delay_us: 100, in_order: true, ..NetworkProfile::default() }
    }
}

/// The speed of a reliable link in one direction.
#[derive(Clone, Copy, Debug)]
pub struct Link {
    /// The bandwidth, which all messages on the link share. It must not be zero.
    pub bytes_per_second: u64,
    /// The time from the end of a message's transmission to its arrival.
    pub delay: Duration,
}

/// The amount of one kind of data that was sent over a [`Link`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Volume {
    /// All bytes that were sent.
    pub sent_bytes: u64,
    /// The bytes of the data itself, without envelopes and without repetitions.
    pub distinct_bytes: u64,
}

/// The bulk data that was sent over a [`Link`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    /// The number of snapshot transfers that were begun.
    pub transfers: u64,
    /// The messages of those transfers, with their envelopes.
    pub snapshot: Volume,
    /// The data of Raft entries.
    pub entries: Volume,
}

/// A [`Link`] in use.
#[derive(Clone, Debug)]
struct LinkState {
    link: Link,
    /// The time at which everything that was sent so far has been transmitted.
    free_at: Duration,
    /// The time at which the last urgent message has been transmitted.
    urgent_free_at: Duration,
    traffic: Traffic,
    /// The ID of the last snapshot transfer, and the position before which all of it has been sent.
    transfer: Option<(u64, Seq)>,
    sent_entries: BTreeSet<LogIndex>,
}

impl LinkState {
    /// Queues `message`, and returns the time from `now` until it arrives.
    fn transmit(&mut self, now: Duration, message: &Message) -> Duration {
        let bytes = ENVELOPE_BYTES + self.count(message);
        let time = Duration::from_nanos(1 + bytes * 1_000_000_000 / self.link.bytes_per_second);
        self.free_at = self.free_at.max(now) + time;
        let mut sent_at = self.free_at;
        if message.is_urgent() {
            sent_at = sent_at.min(now + URGENT_WAIT_MAX).max(self.urgent_free_at + time);
            self.urgent_free_at = sent_at;
        }
        sent_at + self.link.delay - now
    }

    /// Adds `message` to the traffic, and returns its size without the envelope.
    fn count(&mut self, message: &Message) -> u64 {
        let Traffic { transfers, snapshot, entries: log } = &mut self.traffic;
        match message {
            Message::Raft(raft::Message { payload: Payload::Append { entries, .. }, .. }) => {
                let size = |entry: &raft::Entry| entry.data.len() as u64;
                let (new, bytes) = (
                    entries.iter().filter(|entry| self.sent_entries.insert(entry.index)),
                    entries.iter().map(size).sum::<u64>(),
                );
                log.distinct_bytes += new.map(size).sum::<u64>();
                log.sent_bytes += bytes;
                bytes
            }
            Message::Raft(raft::Message { payload: Payload::Propose { data, .. }, .. }) => {
                data.iter().map(|proposal| proposal.len() as u64).sum()
            }
            Message::Snapshot { transfer_id, body: SnapshotBody::Chunk { bytes, .. }, .. } => {
                self.transfer.take_if(|(id, _)| id != transfer_id);
                *transfers += u64::from(self.transfer.is_none());
                let (_, next) = self.transfer.get_or_insert((*transfer_id, Seq(0)));
                let is_new = |chunk: &SnapshotChunk| chunk.start() <= *next && chunk.end() > *next;
                if let Some(chunk) = SnapshotChunk::decode(bytes).filter(is_new) {
                    *next = chunk.end();
                    snapshot.distinct_bytes += bytes.len() as u64;
                }
                snapshot.sent_bytes += ENVELOPE_BYTES + bytes.len() as u64;
                bytes.len() as u64
            }
            Message::Snapshot { body: SnapshotBody::Probe { .. }, .. } => {
                snapshot.sent_bytes += ENVELOPE_BYTES;
                0
            }
            _ => 0,
        }
    }
}

/// Holds the messages in flight and the state of the links. Nodes are identified by their index.
#[derive(Clone, Debug, Default)]
pub struct Network {
    /// The profile that applies to newly sent messages.
    pub profile: NetworkProfile,
    /// The messages in flight with their receivers, by delivery number.
    in_flight: BTreeMap<u64, (usize, Message)>,
    last_number: u64,
    /// The links that drop all messages, as (sender, receiver).
    cuts: BTreeSet<(usize, usize)>,
    /// The arrival time of the last message on each link, which is used to deliver in order.
    last_arrival: BTreeMap<(usize, usize), Duration>,
    /// The links to which the profile does not apply, by sender and receiver.
    links: BTreeMap<(usize, usize), LinkState>,
}

impl Network {
    /// Sends a message, and returns a delivery number and a delay from `now` for each copy that will arrive.
    ///
    /// The result is empty if the message is dropped. The caller must call [`Network::deliver`] for each copy
    /// after its delay.
    pub fn send(
        &mut self,
        rng: &mut Pcg,
        now: Duration,
        from: usize,
        to: usize,
        message: Message,
    ) -> Vec<(u64, Duration)> {
        if let Some(link) = self.links.get_mut(&(from, to)).filter(|_| !self.cuts.contains(&(from, to))) {
            let after = link.transmit(now, &message);
            return vec![(self.enqueue(to, message), after)];
        }
        let NetworkProfile {
            delay_us,
            lost_one_in,
            duplicate_one_in,
            duplicate_delay_us_max,
            late_one_in,
            in_order,
        } = self.profile;
        let happens = |rng: &mut Pcg, one_in: u64| one_in > 0 && rng.one_in(one_in);
        if self.cuts.contains(&(from, to)) || happens(rng, lost_one_in) {
            return Vec::new();
        }
        let late = if happens(rng, late_one_in) { 100 } else { 1 };
        let mut after = Duration::from_micros((delay_us / 2 + rng.below(delay_us + 1)) * late + 1);
        if in_order {
            let last = self.last_arrival.entry((from, to)).or_default();
            *last = (*last + Duration::from_nanos(1)).max(now + after);
            after = *last - now;
        }
        let mut arrivals = vec![(self.enqueue(to, message.clone()), after)];
        if happens(rng, duplicate_one_in) {
            let duplicate_delay = after + Duration::from_micros(rng.below(duplicate_delay_us_max));
            arrivals.push((self.enqueue(to, message), duplicate_delay));
        }
        arrivals
    }

    fn enqueue(&mut self, to: usize, message: Message) -> u64 {
        self.last_number += 1;
        self.in_flight.insert(self.last_number, (to, message));
        self.last_number
    }

    /// Returns the receiver of a message in flight.
    pub fn receiver(&self, number: u64) -> Option<usize> {
        self.in_flight.get(&number).map(|(to, _)| *to)
    }

    /// Removes a message from the network and returns it.
    pub fn deliver(&mut self, number: u64) -> Option<Message> {
        self.in_flight.remove(&number).map(|(_, message)| message)
    }

    /// Returns whether a write that a follower forwarded is still in flight. Such a write can arrive long
    /// after the follower has crashed.
    pub fn has_writes_in_flight(&self) -> bool {
        let is_write = |message: &Message| {
            matches!(message, Message::Raft(raft::Message { payload: Payload::Propose { .. }, .. }))
        };
        self.in_flight.values().any(|(_, message)| is_write(message))
    }

    /// Drops all future messages from `from` to `to`. The opposite direction is not affected.
    pub fn cut(&mut self, from: usize, to: usize) {
        self.cuts.insert((from, to));
    }

    /// Gives the link from `from` to `to` a bandwidth and a delay. The profile no longer applies to it.
    pub fn set_link(&mut self, from: usize, to: usize, link: Link) {
        let state = LinkState {
            link,
            free_at: Duration::ZERO,
            urgent_free_at: Duration::ZERO,
            traffic: Traffic::default(),
            transfer: None,
            sent_entries: BTreeSet::new(),
        };
        self.links.insert((from, to), state);
    }

    /// Returns what was sent from `from` to `to` since [`Network::set_link`] was called for that link.
    pub fn traffic(&self, from: usize, to: usize) -> Traffic {
        self.links.get(&(from, to)).map(|link| link.traffic).unwrap_or_default()
    }

    /// Restores all links that were cut.
    pub fn heal(&mut self) {
        self.cuts.clear();
    }
}
