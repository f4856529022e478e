//! Finds the connections whose streams with credit are held up by their streams without.
//!
//! A proxy with small buffers passes frames on in the order in which they arrived. If the next one belongs to a stream
//! that waits for credit, the proxy cannot complete the requests that have some, and no credit ever becomes free.
//!
//! A connection is *deadlocked* if none of its granted data arrives, although a waiting stream has used up its window
//! and the peer answers a PING. The answer shows that the peer runs and has seen its credit, so a host that is silent,
//! suspended or far away is never deadlocked. The first time, the connection may borrow memory for its waiting
//! requests. If it is then deadlocked for much longer, those for which it cannot borrow are refused.
//!
//! Each [`Remedy`] also applies to later requests, until no granted data is missing. Otherwise a client that
//! repeats its refused requests would stop the others again after every few frames.

use std::time::{Duration, Instant};

use storage::sched::Wakeup;

use crate::connections::connection::{Connection, Remedy};
use crate::ids::ConnId;

/// The time between two checks of a connection.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// How long no granted data must have arrived before requests are refused.
const REFUSAL_DELAY: Duration = Duration::from_secs(1);

/// The number of PINGs that a deadlocked peer has answered. The first answer may overtake data that is ready.
const PROBE_COUNT: u8 = 2;

/// The connections of one thread that have both streams with credit and streams that wait for it.
#[derive(Debug, Default)]
pub(super) struct Deadlocks {
    /// The connections for the next round of checks. Some of them may have closed.
    listed: Vec<ConnId>,
    /// The time of that round.
    due: Option<Instant>,
    /// The connections that remain to be checked in the current round.
    unchecked: Vec<ConnId>,
}

impl Deadlocks {
    /// Returns when [`Deadlocks::poll_due`] must be called.
    pub(super) fn next_wakeup(&self) -> Wakeup {
        self.due.map_or(Wakeup::Never, Wakeup::At)
    }

    /// Notes the progress of a connection whose credit may have changed, and schedules its next check.
    pub(super) fn update(&mut self, now: Instant, conn: ConnId, connection: &mut Connection) {
        let Some(http) = connection.server.http2().map(|server| server.http()) else { return };
        let credit = http.credit_use();
        let state = &mut connection.share.deadlock;
        if credit.granted_bytes == 0 {
            state.remedy = Remedy::Wait;
        }
        // A peer that the server does not read, or that is silent, is not checked while its answer is missing.
        let is_suspect = credit.granted_bytes > 0 && http.may_have_blocked_upload();
        let progress = (credit.received_bytes, credit.granted_bytes);
        if std::mem::replace(&mut state.progress, progress) != progress || credit.granted_bytes == 0 {
            (state.quiet_since, state.probe_count) = (None, 0);
        }
        if is_suspect && !http.is_probing() && !std::mem::replace(&mut state.is_listed, true) {
            state.quiet_since.get_or_insert(now);
            self.listed.push(conn);
            self.due.get_or_insert(now + CHECK_INTERVAL);
        }
    }

    /// Returns the next connection that must be passed to [`Deadlocks::check`] if it is still open.
    #[inline]
    pub(super) fn poll_due(&mut self, now: Instant) -> Option<ConnId> {
        if self.due.take_if(|due| *due <= now).is_some() {
            self.unchecked.append(&mut self.listed);
        }
        self.unchecked.pop()
    }

    /// Probes a quiet connection, or moves on to the next remedy if it has answered. The caller must apply the
    /// remedy, account the connection and send its output.
    pub(super) fn check(now: Instant, connection: &mut Connection) {
        let state = &mut connection.share.deadlock;
        state.is_listed = false;
        let Some(http) = connection.server.http2().map(|server| server.http()) else { return };
        let (delay, next_remedy) = match state.remedy {
            Remedy::Wait => (CHECK_INTERVAL, Remedy::Borrow),
            Remedy::Borrow | Remedy::BorrowOrRefuse => (REFUSAL_DELAY, Remedy::BorrowOrRefuse),
        };
        if !http.has_blocked_upload() {
            (state.quiet_since, state.probe_count) = (None, 0);
        }
        if state.quiet_since.is_none_or(|since| now < since + delay) {
            return;
        }
        if state.probe_count < PROBE_COUNT {
            state.probe_count += 1;
            http.probe();
        } else {
            (state.remedy, state.quiet_since, state.probe_count) = (next_remedy, None, 0);
        }
    }
}
