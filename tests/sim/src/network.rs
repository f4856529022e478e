//! The simulated network between members. It drops, duplicates, delays and reorders messages, and its links
//! can be cut in one or both directions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use engine::disk::pcg::Pcg;
use engine::replica::message::Message;
use raft::Payload;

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

    /// Restores all links that were cut.
    pub fn heal(&mut self) {
        self.cuts.clear();
    }
}
