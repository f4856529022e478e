//! Gives each client one share of a thread's time, for its input and for its waiting calls together.
//!
//! Time is counted in the scheduler's units of work. In one event-loop iteration a client may use one *share* of
//! units, and all clients four. A connection that finds either used up is *paused*, and its input stays in the
//! socket. A call that has been forwarded, or that continues after a wait, is *postponed* in the same case. Both
//! wait in one queue, which each iteration serves first, beginning with the client that has the smallest debt.
//!
//! Work that cannot be divided, such as verifying a signature, may exceed the share. The client repays the excess in
//! the following iterations. Those follow each other without delay, so a lone client still gets the whole thread.
//!
//! A connection that renews leases has an allowance beyond these limits for small amounts of input, so that a
//! saturated server does not let leases expire.

use std::collections::BTreeMap;

use storage::seeded;

use crate::ids::{CallKey, ClientId, ConnId};
use crate::limits::fair_queue::FairQueue;

/// The number of shares that all clients together may use in one iteration.
const SHARES_PER_ITERATION: u64 = 4;

/// The turns of paused connections are made small enough for this many clients to have one in an iteration.
const CLIENTS_PER_ITERATION_MAX: u64 = 64;

/// While nothing waits, work counts towards the debt of its client only if it takes more than a share divided by
/// this number. Ordinary requests then need no lookup of their client.
const SMALL_WORK_DIVISOR: u64 = 64;

/// The allowance for lease renewals is a share divided by this number.
const RENEWAL_DIVISOR: u64 = 4;

/// The shares of the clients of one thread, and the work that waits for a later iteration.
#[derive(Debug)]
pub(crate) struct CpuShares {
    share_units: u64,
    /// The units that all clients have used or been promised in this iteration.
    used_units: u64,
    /// The paused connections and the postponed calls. Some of them may have ended.
    waiting: FairQueue<Waiter>,
    /// The part of its allowance for lease renewals that each client has used.
    renewal_units: BTreeMap<ClientId, u64>,
}

#[derive(Debug)]
enum Waiter {
    /// A connection, and the units that its turn should have at most.
    Input(ConnId, u64),
    Call(CallKey),
}

/// The work that may continue next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Resumed {
    Input(ConnId, InputTurn),
    Call(CallKey),
}

/// The permission for a connection to spend `units` on its input. It ends with [`CpuShares::end_input`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InputTurn {
    pub units: i64,
    client: ClientId,
    payment: Payment,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Payment {
    Afterwards,
    /// The connection reads its socket only later, so its units were charged when it was resumed.
    InAdvance,
    RenewalAllowance,
    Never,
}

impl InputTurn {
    /// The turn of a connection that belongs to no client.
    pub(crate) const UNLIMITED: InputTurn =
        InputTurn { units: i64::MAX, client: ClientId::Unknown, payment: Payment::Never };
}

impl CpuShares {
    /// Creates an empty queue in which a client may use `share_units` in each iteration.
    pub(crate) fn new(share_units: u32) -> CpuShares {
        assert!(share_units > 0, "a share of no units would pause every connection for ever");
        CpuShares {
            share_units: share_units.into(),
            used_units: 0,
            waiting: FairQueue::default(),
            renewal_units: BTreeMap::new(),
        }
    }

    /// Returns whether a connection or a call waits.
    #[inline]
    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Gives every client a new share.
    #[inline]
    pub(crate) fn begin_iteration(&mut self) {
        self.used_units = 0;
        self.waiting.repay(self.share_units);
        if !self.renewal_units.is_empty() {
            let allowance = self.renewal_allowance();
            self.renewal_units.retain(|_, units| *units > allowance);
            self.renewal_units.values_mut().for_each(|units| *units -= allowance);
        }
    }

    /// Returns whether a call of `client` may take its step at once. It never overtakes waiting work of that client.
    #[inline]
    pub(crate) fn admits_call(&self, client: ClientId) -> bool {
        seeded!(UnlimitedForwardedInput, return true);
        let is_waiting = self.has_waiting() && self.waiting.contains(client);
        !is_waiting && self.units_left(client) > 0
    }

    /// Returns a turn for input of `client` that has just arrived, or `None` if its connection must be paused.
    ///
    /// The input may use what the resumed connections have left of the share. Otherwise one pause would cause the next.
    #[inline]
    pub(crate) fn begin_input(&self, client: ClientId, may_be_renewal: bool) -> Option<InputTurn> {
        seeded!(UnlimitedInput, return Some(InputTurn::UNLIMITED));
        let units = self.units_left(client) as i64;
        if units > 0 {
            return Some(InputTurn { units, client, payment: Payment::Afterwards });
        }
        let used = self.renewal_units.get(&client).copied().unwrap_or(0);
        let units = self.renewal_allowance().saturating_sub(used) as i64;
        (may_be_renewal && units > 0).then_some(InputTurn {
            units,
            client,
            payment: Payment::RenewalAllowance,
        })
    }

    /// Records that a connection has spent `units` in its `turn`.
    #[inline]
    pub(crate) fn end_input(&mut self, turn: InputTurn, units: u64) {
        let (client, granted) = (turn.client, turn.units as u64);
        match turn.payment {
            Payment::Afterwards => self.charge(client, units),
            Payment::InAdvance if units >= granted => self.charge(client, units - granted),
            Payment::InAdvance => {
                self.used_units = self.used_units.saturating_sub(granted - units);
                self.waiting.refund(client, granted - units);
            }
            Payment::RenewalAllowance => *self.renewal_units.entry(client).or_default() += units,
            Payment::Never => {}
        }
    }

    /// Makes a connection wait for a turn of at most `wanted_units`.
    pub(crate) fn pause(&mut self, client: ClientId, conn: ConnId, wanted_units: u64) {
        assert!(wanted_units > 0, "{conn:?} waits for an empty turn");
        self.waiting.push(client, Waiter::Input(conn, wanted_units));
    }

    /// Makes a call wait for the turn of its client.
    pub(crate) fn postpone(&mut self, client: ClientId, call_key: CallKey) {
        self.waiting.push(client, Waiter::Call(call_key));
    }

    /// Returns the next connection or call that may continue in this iteration.
    #[inline]
    pub(crate) fn pop(&mut self) -> Option<Resumed> {
        let client = self.waiting.current()?;
        let left = self.units_left(client);
        if left == 0 {
            return None;
        }
        let clients = (self.waiting.client_count() as u64).min(CLIENTS_PER_ITERATION_MAX);
        Some(match self.waiting.take()? {
            Waiter::Call(call_key) => Resumed::Call(call_key),
            Waiter::Input(conn, wanted_units) => {
                let equal_part = (SHARES_PER_ITERATION * self.share_units).div_ceil(clients);
                let units = wanted_units.min(left).min(equal_part);
                self.used_units += units;
                self.waiting.charge(client, units);
                Resumed::Input(conn, InputTurn { units: units as i64, client, payment: Payment::InAdvance })
            }
        })
    }

    /// Records that `client` has caused `units` of work.
    #[inline]
    pub(crate) fn charge(&mut self, client: ClientId, units: u64) {
        self.used_units += units;
        if units > self.share_units / SMALL_WORK_DIVISOR || self.has_waiting() {
            self.waiting.charge(client, units);
        }
    }

    #[inline]
    fn units_left(&self, client: ClientId) -> u64 {
        let debt = if self.waiting.has_debts() { self.waiting.debt(client) } else { 0 };
        let for_all = (SHARES_PER_ITERATION * self.share_units).saturating_sub(self.used_units);
        self.share_units.saturating_sub(debt).min(for_all)
    }

    fn renewal_allowance(&self) -> u64 {
        self.share_units.div_ceil(RENEWAL_DIVISOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUSY: ClientId = ClientId::Name(1);
    const OTHER: ClientId = ClientId::Name(2);

    fn call(number: u64) -> CallKey {
        CallKey::from_map_key((1, number))
    }

    fn resumed_turn(cpu: &mut CpuShares) -> InputTurn {
        match cpu.pop() {
            Some(Resumed::Input(_, turn)) => turn,
            other => panic!("{other:?} was resumed"),
        }
    }

    #[test]
    fn costly_step_is_repaid_in_later_iterations_while_other_clients_go_on() {
        let mut cpu = CpuShares::new(100);
        cpu.charge(BUSY, 1050);
        assert!(!cpu.admits_call(BUSY) && !cpu.admits_call(OTHER));
        cpu.postpone(BUSY, call(1));
        cpu.postpone(OTHER, call(2));
        cpu.begin_iteration();
        assert_eq!([cpu.pop(), cpu.pop()], [Some(Resumed::Call(call(2))), None]);
        for _ in 1..10 {
            assert!(cpu.pop().is_none() && cpu.admits_call(OTHER));
            cpu.begin_iteration();
        }
        assert_eq!(cpu.pop(), Some(Resumed::Call(call(1))));
    }

    #[test]
    fn many_small_steps_take_at_most_four_shares_of_an_iteration() {
        let mut cpu = CpuShares::new(100);
        let mut steps = 0;
        while cpu.admits_call(BUSY) {
            cpu.charge(BUSY, 1);
            steps += 1;
        }
        assert_eq!(steps, 400);
    }

    #[test]
    fn input_and_calls_use_the_same_share_and_an_unused_turn_is_returned() {
        let mut cpu = CpuShares::new(100);
        cpu.charge(BUSY, 30);
        cpu.pause(BUSY, call(0).conn, u64::MAX);
        let turn = resumed_turn(&mut cpu);
        assert_eq!((turn.units, cpu.admits_call(BUSY)), (70, false));
        cpu.end_input(turn, 20);
        assert_eq!(cpu.begin_input(BUSY, false).map(|turn| turn.units), Some(50));
    }

    #[test]
    fn new_input_uses_the_rest_of_a_turn_while_other_connections_wait_for_the_next_iteration() {
        let mut cpu = CpuShares::new(100);
        (0..2).for_each(|_| cpu.pause(BUSY, call(0).conn, u64::MAX));
        let turn = resumed_turn(&mut cpu);
        assert_eq!(cpu.pop(), None);
        cpu.end_input(turn, 20);
        assert_eq!(cpu.begin_input(BUSY, false).map(|turn| turn.units), Some(80));
    }

    #[test]
    fn renewals_have_an_allowance_beyond_the_share() {
        let mut cpu = CpuShares::new(100);
        cpu.charge(BUSY, 1000);
        assert_eq!(cpu.begin_input(BUSY, false), None);
        cpu.end_input(cpu.begin_input(BUSY, true).unwrap(), 60);
        for expected in [None, None, Some(15), Some(25)] {
            assert_eq!(cpu.begin_input(BUSY, true).map(|turn| turn.units), expected);
            cpu.begin_iteration();
        }
    }
}
