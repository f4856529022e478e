//! Shares the time that the event loop spends on input between clients.
//!
//! Time is counted in the scheduler's units of work, and in *rounds*, which are normally event-loop
//! iterations. In one round a client may use its *share* of units on all of its connections together, and all
//! clients may use four shares. A connection that finds either used up is *paused*: its input stays in the
//! socket, and it waits for a *turn*. Each round begins by giving turns to the paused connections, in
//! round-robin order by client. Work that cannot be divided, such as verifying a signature, may exceed the
//! share. The client then repays the excess in the following rounds.
//!
//! Rounds follow each other without delay while anything is paused, so a lone client still gets the whole
//! thread. This is deficit round robin (Shreedhar and Varghese, 1996).
//!
//! A connection that renews leases has an allowance beyond these limits for small amounts of input, so that a
//! saturated server does not let leases expire.

use storage::seeded;

use super::clients::{Client, Clients};
use crate::connections::connection::{Connection, Table};
use crate::ids::ConnId;
use crate::limits::SHARES_PER_ITERATION;
use crate::limits::fair_queue::FairQueue;

/// The number of clients that get a turn in one round at most. With more, they take turns across rounds.
const CLIENTS_PER_ROUND_MAX: i64 = 64;

/// The allowance for lease renewals is a share divided by this number.
const RENEWAL_DIVISOR: i64 = 4;

/// Input beyond this length is more than lease renewals.
const RENEWAL_INPUT_BYTES_MAX: usize = 8 << 10;

/// The units that a turn has at least.
const TURN_UNITS_MIN: i64 = 32;

/// The number of bytes of input for which a turn has one more unit. Small requests are the most expensive.
const INPUT_BYTES_PER_UNIT: usize = 4;

/// The rounds of one thread, and the connections that wait for a turn.
#[derive(Debug)]
pub(super) struct InputTurns {
    share_units: i64,
    round: u64,
    /// The units that all clients have used or been promised in this round.
    used_units: i64,
    /// The paused connections. Some of them may have closed.
    paused: FairQueue<ConnId>,
}

impl InputTurns {
    pub(super) fn new(share_units: u32) -> InputTurns {
        assert!(share_units > 0, "a share of no units would pause every connection for ever");
        InputTurns { share_units: share_units.into(), round: 0, used_units: 0, paused: FairQueue::default() }
    }

    pub(super) fn has_paused(&self) -> bool {
        !self.paused.is_empty()
    }

    /// Returns the units that a connection may spend on `input_len` bytes of input, or else pauses it.
    #[inline]
    pub(super) fn begin(
        &mut self,
        conn: ConnId,
        connection: &mut Connection,
        input_len: usize,
        clients: &mut Clients,
    ) -> Option<i64> {
        let share = &mut connection.share;
        let Some(client) = share.client.map(|client| &mut clients[client]) else { return Some(i64::MAX) };
        let left =
            self.units_left(client).min(i64::from(SHARES_PER_ITERATION) * self.share_units - self.used_units);
        seeded!(UnlimitedInput, return Some(i64::MAX));
        if share.turn_units > 0 {
            return Some(share.turn_units);
        }
        if left > 0 {
            return Some(left);
        }
        let allowance = (self.share_units / RENEWAL_DIVISOR).max(1) - client.renewal_units;
        share.is_renewing = connection.renews_leases && input_len <= RENEWAL_INPUT_BYTES_MAX && allowance > 0;
        if share.is_renewing {
            return Some(allowance);
        }
        // The caller of a local call does the work that it has charged as soon as its turn has begun.
        let wanted_units =
            (input_len / INPUT_BYTES_PER_UNIT) as i64 + i64::from(connection.server.caller_work());
        self.pause(conn, connection, TURN_UNITS_MIN + wanted_units, clients);
        None
    }

    /// Charges the `units` that a connection has spent since [`InputTurns::begin`].
    #[inline]
    pub(super) fn end(&mut self, connection: &mut Connection, units: i64, clients: &mut Clients) {
        let share = &mut connection.share;
        let Some(client) = share.client.map(|client| &mut clients[client]) else { return };
        debug_assert!(
            units >= 0 && client.round == self.round,
            "{units} units of {client:?} in round {}",
            self.round
        );
        if std::mem::take(&mut share.is_renewing) {
            client.renewal_units += units;
            return;
        }
        // A turn was charged when it was given, and its unused part is returned.
        let units = units - std::mem::take(&mut share.turn_units);
        client.used_units = (client.used_units + units).max(0);
        self.used_units = (self.used_units + units).max(0);
    }

    /// Makes a connection wait for a turn of at most `wanted_units`.
    pub(super) fn pause(
        &mut self,
        conn: ConnId,
        connection: &mut Connection,
        wanted_units: i64,
        clients: &Clients,
    ) {
        let share = &mut connection.share;
        let client = share.client.expect("only the connection of a client runs out of units");
        assert!(share.wanted_units == 0 && share.turn_units == 0, "{conn:?} is paused twice: {share:?}");
        share.wanted_units = wanted_units;
        self.paused.push(clients[client].id, conn);
    }

    /// Begins a round, and passes the connections that get a turn in it to `resume`.
    #[inline]
    pub(super) fn begin_round(
        &mut self,
        table: &mut Table,
        clients: &mut Clients,
        mut resume: impl FnMut(ConnId, &Connection),
    ) {
        (self.round, self.used_units) = (self.round + 1, 0);
        if self.paused.is_empty() {
            return;
        }
        let (round_units, waiting) =
            (i64::from(SHARES_PER_ITERATION) * self.share_units, self.paused.client_count());
        // The part of one further client is left for the input that arrives during the round.
        let part = (round_units / (waiting as i64 + 1).min(CLIENTS_PER_ROUND_MAX)).max(1);
        for _ in 0..waiting {
            let Some(id) = self.paused.current().filter(|_| self.used_units < round_units) else { break };
            let mut client = clients.find(id);
            // A client that has gone has only closed connections, which take no units.
            let mut left = client.as_deref_mut().map_or(part, |client| self.units_left(client).min(part));
            while left > 0
                && self.paused.current() == Some(id)
                && let Some(conn) = self.paused.take()
            {
                let (Some(connection), Some(client)) = (table.get_mut(conn.0), &mut client) else { continue };
                let units = std::mem::take(&mut connection.share.wanted_units).min(left);
                assert!(units > 0, "{conn:?} was queued without being paused");
                connection.share.turn_units = units;
                left -= units;
                client.used_units += units;
                self.used_units += units;
                resume(conn, connection);
            }
            self.paused.end_turn(id);
        }
    }

    /// Brings the figures of a client up to the current round, and returns what is left of its share.
    #[inline]
    fn units_left(&self, client: &mut Client) -> i64 {
        let rounds = self.round - std::mem::replace(&mut client.round, self.round);
        if rounds > 0 {
            let repaid = self.share_units.saturating_mul(rounds as i64);
            client.used_units = (client.used_units - repaid).max(0);
            client.renewal_units = (client.renewal_units - (repaid / RENEWAL_DIVISOR).max(1)).max(0);
        }
        self.share_units - client.used_units
    }
}
