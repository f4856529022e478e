//! Shares the time that a thread spends on the calls that do not come from its own input.
//!
//! Such calls have been forwarded by a frontend thread, or continue after a wait. Any number of them
//! can become ready at once, and each is decoded anew. They therefore have the same budget as input: in one
//! iteration a client may use one *share* of units, and all clients four. A call that finds either used up waits
//! here. A step cannot be divided, so it may exceed the share, and its client repays the excess in the following
//! iterations. Those follow each other without delay, so a lone client still gets the whole thread.

use storage::seeded;

use crate::ids::{CallKey, ClientId};
use crate::limits::SHARES_PER_ITERATION;
use crate::limits::fair_queue::FairQueue;

/// While no call waits, a step counts towards the debt of its client only if it takes more than a share divided by
/// this number. Ordinary calls then need no lookup of their client.
const SMALL_STEP_DIVISOR: u64 = 16;

/// The budget of the current iteration, and the calls that wait for a later one.
#[derive(Debug)]
pub(crate) struct ReadyCalls {
    share_units: u64,
    /// The units that all steps have taken so far.
    used_units: u64,
    /// The value of `used_units` at which the current iteration takes no further step.
    used_units_max: u64,
    /// The calls in [`CallState::Ready`](crate::calls::table::CallState::Ready). Some of them may have ended.
    waiting: FairQueue<CallKey>,
}

impl ReadyCalls {
    /// Creates an empty queue in which a client may use `share_units` in each iteration.
    pub(crate) fn new(share_units: u32) -> ReadyCalls {
        let share_units = u64::from(share_units);
        let used_units_max = u64::from(SHARES_PER_ITERATION) * share_units;
        ReadyCalls { share_units, used_units: 0, used_units_max, waiting: FairQueue::default() }
    }

    /// Returns the units that all steps have taken so far.
    pub(crate) fn used_units(&self) -> u64 {
        self.used_units
    }

    /// Returns whether no call waits.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Gives every client a new share.
    #[inline]
    pub(crate) fn begin_iteration(&mut self) {
        self.used_units_max = self.used_units + u64::from(SHARES_PER_ITERATION) * self.share_units;
        self.waiting.repay(self.share_units);
    }

    /// Returns whether a call of `client` may take its step at once.
    #[inline]
    pub(crate) fn admits(&self, client: ClientId) -> bool {
        seeded!(UnlimitedForwardedInput, return true);
        if self.waiting.is_empty() && !self.waiting.has_debts() {
            return self.used_units < self.used_units_max;
        }
        !self.waiting.contains(client) && self.has_units(client)
    }

    fn has_units(&self, client: ClientId) -> bool {
        self.used_units < self.used_units_max && self.waiting.debt(client) < self.share_units
    }

    /// Makes a call wait for the turn of its client.
    pub(crate) fn push(&mut self, client: ClientId, call_key: CallKey) {
        self.waiting.push(client, call_key);
    }

    /// Returns the next call that may take its step in this iteration.
    #[inline]
    pub(crate) fn pop(&mut self) -> Option<CallKey> {
        self.waiting.current().filter(|&client| self.has_units(client))?;
        self.waiting.take()
    }

    /// Records that a step of a call of `client` has taken `units`.
    #[inline]
    pub(crate) fn charge(&mut self, client: ClientId, units: u64) {
        self.used_units += units;
        if units > self.share_units / SMALL_STEP_DIVISOR || !self.waiting.is_empty() {
            self.waiting.charge(client, units);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(number: u64) -> CallKey {
        CallKey::from_map_key((1, number))
    }

    #[test]
    fn costly_step_is_repaid_in_later_iterations_while_other_clients_go_on() {
        let mut ready = ReadyCalls::new(100);
        let [costly, other] = ["costly", "other"].map(ClientId::named);
        ready.charge(costly, 1050);
        assert!(!ready.admits(costly) && !ready.admits(other));
        ready.push(costly, call(1));
        ready.push(other, call(2));
        ready.begin_iteration();
        assert_eq!([ready.pop(), ready.pop()], [Some(call(2)), None]);
        for _ in 1..10 {
            assert!(ready.pop().is_none() && ready.admits(other));
            ready.begin_iteration();
        }
        assert_eq!(ready.pop(), Some(call(1)));
    }

    #[test]
    fn many_small_steps_take_at_most_four_shares_of_an_iteration() {
        let (mut ready, client) = (ReadyCalls::new(100), ClientId::Unknown);
        let mut steps = 0;
        while ready.admits(client) {
            ready.charge(client, 5);
            steps += 1;
        }
        assert_eq!(steps, 80);
    }
}
