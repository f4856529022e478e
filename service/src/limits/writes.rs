//! Shares the member's budget for proposals between clients.
//!
//! The Raft log is first-in, first-out, so every write and every linearizable read waits for all writes before it.
//! The member therefore limits the number, the bytes and the [estimated work](engine::apply::estimate) of the writes
//! that it has in flight. One write may exceed each limit. Further writes wait in the call table, where they are
//! charged to their clients, and the client that has caused the least work gets the room that becomes free.
//!
//! A write that takes more than one slice to apply is also charged for its real work, which its client repays
//! before its next write overtakes that of another client. While any member's write has taken more than the whole
//! limit, nothing is proposed. A waiting write times out only if applying makes no progress for as long as the
//! request timeout, for example because there is no quorum.

use std::time::{Duration, Instant};

use engine::apply::Estimate;
use engine::replica::PartialWrite;
use storage::sched::BYTES_PER_UNIT;
use storage::seeded;

use crate::ids::{CallKey, ClientId};
use crate::limits::fair_queue::FairQueue;

/// The work that may be in flight, as a multiple of [`Config::input_units`](crate::Config::input_units). With the
/// usual value, it amounts to about 50 ms, and does not bind before the number of Kubernetes' updates does.
const SHARES_IN_FLIGHT: u64 = 32;

/// The charges of a write that has been proposed and has no outcome yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteInFlight {
    pub client: ClientId,
    message_len: u32,
    units: u32,
    changes: u32,
}

/// The writes that are in flight, and those that wait to be proposed.
#[derive(Debug)]
pub(crate) struct WriteQueue {
    units_max: u64,
    /// The number of writes that have been proposed and have no outcome yet.
    in_flight: usize,
    /// The total length of their messages.
    in_flight_bytes: usize,
    /// The total of their estimated work, and of the keys that they can create or delete.
    in_flight_units: u64,
    in_flight_changes: u64,
    /// The command that is partly applied, as it was last reported.
    partial: Option<PartialWrite>,
    /// The waiting calls with their arrival times. Some of them may have ended.
    waiting: FairQueue<(CallKey, Instant)>,
    /// The last time at which a write of this member succeeded, or a long command of any member advanced.
    progressed_at: Option<Instant>,
    /// The units that all writes have been charged so far.
    charged_units: u64,
}

impl WriteQueue {
    /// Creates an empty queue. `share_units` is [`Config::input_units`](crate::Config::input_units).
    pub(crate) fn new(share_units: u32) -> WriteQueue {
        WriteQueue {
            units_max: (SHARES_IN_FLIGHT * u64::from(share_units)).min(u32::MAX.into()),
            in_flight: 0,
            in_flight_bytes: 0,
            in_flight_units: 0,
            in_flight_changes: 0,
            partial: None,
            waiting: FairQueue::default(),
            progressed_at: None,
            charged_units: 0,
        }
    }

    /// Returns the units that all writes have been charged so far.
    pub(crate) fn charged_units(&self) -> u64 {
        self.charged_units
    }

    /// Returns the number of keys that the writes in flight can create or delete.
    #[inline]
    pub(crate) fn changes_in_flight(&self) -> u64 {
        self.in_flight_changes
    }

    /// Returns whether a new write may be proposed at once. `capacity` is the result of
    /// [`Config::write_capacity`](engine::replica::Config::write_capacity).
    #[inline]
    pub(crate) fn admits(&self, capacity: (usize, usize)) -> bool {
        self.waiting.is_empty() && self.has_room(capacity)
    }

    /// Returns whether a waiting write may be proposed.
    pub(crate) fn is_ready(&self, capacity: (usize, usize)) -> bool {
        !self.waiting.is_empty() && self.has_room(capacity)
    }

    #[inline]
    fn has_room(&self, (count_max, bytes_max): (usize, usize)) -> bool {
        let units = self.in_flight_units.max(self.partial.map_or(0, |partial| partial.units));
        seeded!(UnchargedApply, return self.in_flight < count_max && self.in_flight_bytes < bytes_max);
        self.in_flight < count_max && self.in_flight_bytes < bytes_max && units < self.units_max
    }

    /// Makes a write wait for the turn of its client.
    pub(crate) fn push(&mut self, now: Instant, mut client: ClientId, call_key: CallKey) {
        seeded!(FifoQueues, client = ClientId::Unknown);
        self.waiting.push(client, (call_key, now));
    }

    /// Returns the next call whose wait is over, and whether it has timed out. If not, it may propose its write.
    #[inline]
    pub(crate) fn pop(
        &mut self,
        now: Instant,
        capacity: (usize, usize),
        timeout: Duration,
    ) -> Option<(CallKey, bool)> {
        let (client, &(call_key, queued_at)) = self.waiting.peek()?;
        let has_expired = now >= self.progressed_at.map_or(queued_at, |at| at.max(queued_at)) + timeout;
        if !has_expired && !self.has_room(capacity) {
            return None;
        }
        // A debt delays a write only behind the writes of clients that owe less.
        self.waiting.repay(self.waiting.debt(client));
        self.waiting.take();
        Some((call_key, has_expired))
    }

    /// Records that a write has succeeded, which is progress for all that wait.
    #[inline]
    pub(crate) fn on_succeeded(&mut self, now: Instant) {
        self.progressed_at = Some(now);
    }

    /// Returns the charges of a write of `client` whose message has `message_len` bytes.
    #[inline]
    pub(crate) fn charges(&self, client: ClientId, message_len: usize, estimate: Estimate) -> WriteInFlight {
        let clamp = |number: u64| number.min(self.units_max) as u32;
        let units = estimate.units.saturating_add((message_len / BYTES_PER_UNIT) as u64);
        WriteInFlight {
            client,
            message_len: message_len as u32,
            units: clamp(units),
            changes: clamp(estimate.changes),
        }
    }

    /// Records that `write` has been proposed.
    #[inline]
    pub(crate) fn on_proposed(&mut self, write: WriteInFlight) {
        self.in_flight += 1;
        self.in_flight_bytes += write.message_len as usize;
        self.in_flight_units += u64::from(write.units);
        self.in_flight_changes += u64::from(write.changes);
        self.charged_units += u64::from(write.units);
        // A client that arrives while a large write is in flight must overtake the next one.
        if !self.waiting.is_empty() || u64::from(write.units) > self.units_max / SHARES_IN_FLIGHT {
            self.charge(write.client, write.units.into());
        }
    }

    /// Records the outcome of a write that was passed to [`WriteQueue::on_proposed`].
    #[inline]
    pub(crate) fn on_completed(&mut self, write: WriteInFlight) {
        self.in_flight -= 1;
        self.in_flight_bytes -= write.message_len as usize;
        self.in_flight_units -= u64::from(write.units);
        self.in_flight_changes -= u64::from(write.changes);
        debug_assert!(
            self.in_flight > 0 || (self.in_flight_bytes, self.in_flight_units) == (0, 0),
            "no write holds the charges of {self:?}"
        );
    }

    /// Records which command is partly applied after an iteration. Its new work is charged to `client`, which is
    /// known if the write is in flight on this member.
    #[inline]
    pub(crate) fn on_applying(
        &mut self,
        now: Instant,
        partial: Option<PartialWrite>,
        client: Option<ClientId>,
    ) {
        let before = std::mem::replace(&mut self.partial, partial);
        let Some(partial) = partial else { return };
        let units =
            partial.units - before.filter(|before| before.index == partial.index).map_or(0, |b| b.units);
        if units > 0 {
            self.progressed_at = Some(now);
            if let Some(client) = client {
                self.charged_units += units;
                self.charge(client, units);
            }
        }
    }

    fn charge(&mut self, client: ClientId, units: u64) {
        self.waiting.charge(client, units);
        // Every client is entitled to an equal part of this work, including one that has yet to arrive. A debt is
        // therefore repaid even if new clients keep arriving.
        self.waiting.repay(units / (self.waiting.client_count() as u64 + 1).max(2));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAPACITY: (usize, usize) = (1000, 1 << 20);
    const TIMEOUT: Duration = Duration::from_secs(7);
    /// With this share, 3,200 units may be in flight.
    const SHARE_UNITS: u32 = 100;

    fn call(number: u64) -> CallKey {
        CallKey::from_map_key((1, number))
    }

    fn propose(queue: &mut WriteQueue, client: &str, message_len: usize, units: u64) -> WriteInFlight {
        let write = queue.charges(ClientId::named(client), message_len, Estimate { units, changes: 0 });
        queue.on_proposed(write);
        write
    }

    fn applying(units: u64) -> Option<PartialWrite> {
        Some(PartialWrite { index: 1, call: None, units })
    }

    #[test]
    fn number_bytes_and_work_of_the_writes_in_flight_are_limited() {
        for (capacity, message_len, units) in [((3, 100), 1, 1), ((9, 30), 10, 1), ((9, 100), 1, 1100)] {
            let mut queue = WriteQueue::new(SHARE_UNITS);
            let writes = [(); 3].map(|()| {
                assert!(queue.admits(capacity));
                propose(&mut queue, "a", message_len, units)
            });
            assert!(!queue.admits(capacity));
            queue.on_completed(writes[0]);
            assert!(queue.admits(capacity));
        }
    }

    #[test]
    fn waiting_clients_get_equal_amounts_of_work_as_room_becomes_free() {
        let (mut queue, now) = (WriteQueue::new(SHARE_UNITS), Instant::now());
        let first = propose(&mut queue, "other", 0, u64::MAX);
        (0..4).for_each(|number| queue.push(now, ClientId::named("costly"), call(number)));
        (100..120).for_each(|number| queue.push(now, ClientId::named("cheap"), call(number)));
        assert_eq!(queue.pop(now, CAPACITY, TIMEOUT), None);
        queue.on_completed(first);
        assert!(queue.is_ready(CAPACITY) && !queue.admits(CAPACITY), "a new write must not overtake");
        let mut order = Vec::new();
        while let Some((call_key, _)) = queue.pop(now, CAPACITY, TIMEOUT) {
            let number = call_key.map_key().1;
            let (client, units) = if number < 100 { ("costly", 95) } else { ("cheap", 10) };
            propose(&mut queue, client, 0, units);
            order.push(number);
        }
        let position = |number| order.iter().position(|&other| other == number).unwrap();
        assert_eq!(position(0), 0);
        assert!((7..=11).contains(&position(1)) && position(2) >= 14, "{order:?}");
    }

    #[test]
    fn work_that_is_known_only_afterwards_is_repaid_only_while_another_client_waits() {
        for other_waits in [false, true] {
            let (mut queue, now) = (WriteQueue::new(SHARE_UNITS), Instant::now());
            let costly = ClientId::named("costly");
            queue.push(now, costly, call(1));
            queue.on_applying(now, applying(5000), Some(costly));
            if other_waits {
                queue.push(now, ClientId::named("other"), call(2));
            }
            assert_eq!(queue.pop(now, CAPACITY, TIMEOUT), None);
            queue.on_applying(now, None, None);
            assert_eq!(queue.pop(now, CAPACITY, TIMEOUT), Some((call(1 + u64::from(other_waits)), false)));
        }
    }

    #[test]
    fn write_behind_a_long_command_times_out_only_if_that_makes_no_progress() {
        let (mut queue, mut now) = (WriteQueue::new(SHARE_UNITS), Instant::now());
        queue.push(now, ClientId::Unknown, call(1));
        for units in [5000, 6000, 7000] {
            now += TIMEOUT;
            queue.on_applying(now, applying(units), None);
            assert_eq!(queue.pop(now, CAPACITY, TIMEOUT), None);
        }
        now += TIMEOUT;
        queue.on_applying(now, applying(7000), None);
        assert_eq!(queue.pop(now, CAPACITY, TIMEOUT), Some((call(1), true)));
    }
}
