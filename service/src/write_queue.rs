//! Shares the member's budget for proposals between clients.
//!
//! The Raft log is first-in, first-out, and rejects proposals when too many are pending. The member therefore
//! keeps only a limited amount of writes in flight. Further writes wait in the call table, where they are
//! charged to their clients, and the clients take turns at the room that becomes free. A waiting write times
//! out only if no other write succeeds for as long as the request timeout, for example because there is no
//! quorum.

use std::time::Instant;

use storage::seeded;

use crate::fair_queue::FairQueue;
use crate::ids::{CallKey, ClientId};

/// The size of one client's turn in bytes. A client with small writes thus gets as many bytes as one with
/// large writes.
const TURN_BYTES: usize = 256 << 10;

/// The size at which a write counts towards a turn in addition to its message, in bytes.
const WRITE_OVERHEAD_BYTES: usize = 1 << 10;

/// The writes that are in flight, and those that wait to be proposed.
#[derive(Debug, Default)]
pub(crate) struct WriteQueue {
    /// The number of writes that have been proposed and have no outcome yet.
    in_flight: usize,
    /// The total length of their messages.
    in_flight_bytes: usize,
    /// The waiting calls with the lengths of their messages and their arrival times. Some of them may have
    /// ended.
    waiting: FairQueue<(CallKey, usize, Instant)>,
    /// The last time at which a write of this member succeeded.
    succeeded_at: Option<Instant>,
    /// The bytes that the current client has used of its turn.
    turn_bytes: usize,
}

impl WriteQueue {
    /// Returns whether a new write may be proposed at once. `capacity` is the result of
    /// [`Config::write_capacity`](engine::replica::Config::write_capacity).
    #[inline]
    pub(crate) fn admits(&self, capacity: (usize, usize)) -> bool {
        self.waiting.is_empty() && self.has_room(capacity)
    }

    /// Returns whether [`WriteQueue::pop`] would return a call.
    pub(crate) fn is_ready(&self, capacity: (usize, usize)) -> bool {
        !self.waiting.is_empty() && self.has_room(capacity)
    }

    fn has_room(&self, (count_max, bytes_max): (usize, usize)) -> bool {
        self.in_flight < count_max && self.in_flight_bytes < bytes_max
    }

    /// Makes a write whose message has `len` bytes wait for the turn of its client.
    pub(crate) fn push(&mut self, now: Instant, mut client: ClientId, call_key: CallKey, len: usize) {
        seeded!(FifoQueues, client = ClientId::Unknown);
        self.waiting.push(client, (call_key, len, now));
    }

    /// Returns the next call that may propose its write, and the time since which it has waited without any
    /// write succeeding.
    pub(crate) fn pop(&mut self, capacity: (usize, usize)) -> Option<(CallKey, Instant)> {
        let client = self.waiting.current().filter(|_| self.has_room(capacity))?;
        let (call_key, len, queued_at) = self.waiting.take()?;
        self.turn_bytes += len + WRITE_OVERHEAD_BYTES;
        if self.turn_bytes >= TURN_BYTES || self.waiting.current() != Some(client) {
            self.turn_bytes = 0;
            self.waiting.end_turn(client);
        }
        Some((call_key, self.succeeded_at.map_or(queued_at, |succeeded_at| succeeded_at.max(queued_at))))
    }

    /// Records that a write has succeeded, which is progress for all that wait.
    #[inline]
    pub(crate) fn on_succeeded(&mut self, now: Instant) {
        self.succeeded_at = Some(now);
    }

    /// Records that a write whose message has `len` bytes has been proposed.
    #[inline]
    pub(crate) fn on_proposed(&mut self, len: usize) {
        (self.in_flight, self.in_flight_bytes) = (self.in_flight + 1, self.in_flight_bytes + len);
    }

    /// Records the outcome of a write that was passed to [`WriteQueue::on_proposed`].
    #[inline]
    pub(crate) fn on_completed(&mut self, len: usize) {
        debug_assert!(self.in_flight > 0 && self.in_flight_bytes >= len, "{len} bytes completed in {self:?}");
        (self.in_flight, self.in_flight_bytes) = (self.in_flight - 1, self.in_flight_bytes - len);
        debug_assert!(
            self.in_flight > 0 || self.in_flight_bytes == 0,
            "no write holds the bytes of {self:?}"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_clients_get_equal_numbers_of_bytes_as_room_becomes_free() {
        let (mut queue, capacity) = (WriteQueue::default(), (1000, 1 << 20));
        let now = Instant::now();
        let call = |number: u64| CallKey::from_map_key((1, number));
        assert!(queue.admits(capacity));
        queue.on_proposed(1 << 20);
        assert!(!queue.admits(capacity));
        (0..10).for_each(|number| queue.push(now, ClientId::named("large"), call(number), TURN_BYTES));
        (100..400).for_each(|number| queue.push(now, ClientId::named("small"), call(number), 0));
        assert_eq!(queue.pop(capacity), None);
        queue.on_completed(1 << 20);
        assert!(queue.is_ready(capacity) && !queue.admits(capacity), "a new write must not overtake");
        let order: Vec<u64> =
            std::iter::from_fn(|| queue.pop(capacity)).map(|(key, _)| key.map_key().1).collect();
        let expected = (0..1).chain(100..356).chain(1..2).chain(356..400).chain(2..10);
        assert_eq!(order, expected.collect::<Vec<u64>>());
    }

    #[test]
    fn number_of_writes_in_flight_is_limited_too() {
        let mut queue = WriteQueue::default();
        (0..3).for_each(|_| queue.on_proposed(1));
        assert_eq!((queue.admits((3, 100)), queue.admits((4, 100))), (false, true));
    }
}
