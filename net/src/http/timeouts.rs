//! How long an HTTP/1 connection may take, as a machine that is told of every read, request and write.
//!
//! ```text
//!            a byte              the head is complete           the answer has gone
//!   Idle ─────────────► Head ──────────────────────► Answer ──────────────────────► Idle
//! ```
//! Only the JSON gateway reads bodies, and only before it answers; a body has as much time as an answer. Behind any other
//! answer whose request has more to say, the connection closes.

use std::time::{Duration, Instant};

use crate::h2::abuse::WRITE_STALL_TIME_MAX;

/// A new connection must have said by then what it speaks, HTTP/2 or HTTP/1.
pub const SNIFF_TIME_MAX: Duration = Duration::from_secs(10);
/// A head must be complete this long after its first byte: etcd allows five minutes, which is what slow-header attacks
/// live on.
pub const HEAD_TIME_MAX: Duration = Duration::from_secs(10);
/// Silence between requests, as in etcd: scrapers keep their connections.
pub const IDLE_TIME_MAX: Duration = Duration::from_secs(300);
/// The answer must be under way, and then taken piece by piece, at least this often. Longer than any read takes.
pub const ANSWER_TIME_MAX: Duration = Duration::from_secs(60);

/// Where a connection stands, and since when.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    state: State,
    since: Instant,
    /// The last write found the socket full.
    blocked: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Nobody knows yet what it speaks.
    Unknown,
    Idle,
    Head,
    /// A body comes in. "100 Continue" may go out meanwhile, and is no answer.
    Body,
    Answer {
        begun: bool,
    },
    /// Its answer is that of a call, which may wait for as long as its client wants: for a lock, for one.
    Call,
    /// An answer that has no end: only who does not take it is overdue.
    Lines,
}

impl Pace {
    /// A connection just accepted.
    pub fn new(now: Instant) -> Pace {
        Pace { state: State::Unknown, since: now, blocked: false }
    }

    /// Bytes came in.
    pub fn on_received(&mut self, now: Instant) {
        if self.state == State::Idle {
            self.enter(State::Head, now);
        }
    }

    /// It speaks HTTP/1; its first bytes are there.
    pub fn on_recognised(&mut self) {
        self.state = State::Head;
    }

    /// Somebody wants to read: if an answer was given, it has gone.
    pub fn on_reading(&mut self, now: Instant) {
        if self.state == (State::Answer { begun: true }) && !self.blocked {
            self.enter(State::Idle, now);
        }
    }

    /// A head is complete.
    pub fn on_request(&mut self, now: Instant) {
        self.enter(State::Answer { begun: false }, now);
    }

    /// What follows the head is read.
    pub fn on_body(&mut self, now: Instant) {
        self.enter(State::Body, now);
    }

    /// Whether the peer may have said all it wants to say and still want the answer. One that waits for a call must be there:
    /// the call may win it a lock.
    pub fn may_hang_up(&self) -> bool {
        matches!(self.state, State::Answer { .. })
    }

    /// It waits for a call.
    pub fn on_call(&mut self, now: Instant) {
        self.enter(State::Call, now);
    }

    /// The socket took bytes of an answer, or none.
    pub fn on_sent(&mut self, now: Instant, blocked: bool) {
        self.blocked = blocked;
        match self.state {
            State::Body => {}
            _ if blocked => {}
            State::Lines => self.enter(State::Lines, now),
            _ => self.enter(State::Answer { begun: true }, now),
        }
    }

    /// The answer goes on for as long as there is something to tell. The connection closes behind it.
    pub fn on_lines(&mut self, now: Instant) {
        self.enter(State::Lines, now);
    }

    /// What the connection took too long for, by the name of the limit in [`abuse`](crate::h2::abuse).
    pub fn overdue(&self, now: Instant) -> Option<&'static str> {
        let (max, name) = match self.state {
            State::Unknown => (SNIFF_TIME_MAX, "handshake timeout"),
            State::Idle => (IDLE_TIME_MAX, IDLE),
            State::Head => (HEAD_TIME_MAX, "header timeout"),
            State::Body => (ANSWER_TIME_MAX, "header timeout"),
            State::Call => return None,
            State::Lines if !self.blocked => return None,
            State::Lines => (WRITE_STALL_TIME_MAX, "write stalled"),
            State::Answer { .. } => (ANSWER_TIME_MAX, "write stalled"),
        };
        (now >= self.since + max).then_some(name)
    }

    fn enter(&mut self, state: State, now: Instant) {
        self.state = state;
        self.since = now;
    }
}

/// The end of a connection that nobody uses: no reason to complain.
pub const IDLE: &str = "idle";

#[cfg(test)]
mod tests {
    use super::*;

    /// Steps are (seconds since the one before, what happens); `expected` is what is overdue at the end, if anything.
    type Step = fn(&mut Pace, Instant);

    fn check(steps: &[(u64, Step)], wait: u64, expected: Option<&str>) {
        let mut now = Instant::now();
        let mut pace = Pace::new(now);
        for (seconds, step) in steps {
            now += Duration::from_secs(*seconds);
            assert_eq!(pace.overdue(now), None, "{pace:?}");
            step(&mut pace, now);
        }
        assert_eq!(pace.overdue(now + Duration::from_secs(wait)), expected, "{pace:?}");
    }

    #[test]
    fn each_phase_has_its_time() {
        const RECOGNISED: (u64, fn(&mut Pace, Instant)) = (0, |pace, _| pace.on_recognised());
        const REQUEST: (u64, fn(&mut Pace, Instant)) = (9, |pace, now| pace.on_request(now));
        const SENT: (u64, fn(&mut Pace, Instant)) = (50, |pace, now| pace.on_sent(now, false));
        const READING: (u64, fn(&mut Pace, Instant)) = (0, |pace, now| pace.on_reading(now));
        const BYTE: (u64, fn(&mut Pace, Instant)) = (9, |pace, now| pace.on_received(now));
        check(&[], 9, None);
        check(&[], 10, Some("handshake timeout"));
        check(&[RECOGNISED], 10, Some("header timeout"));
        check(&[RECOGNISED, REQUEST, (9, |pace, now| pace.on_call(now))], 100_000, None);
        // curl waits for "100 Continue" before it sends a long body.
        const BODY: (u64, fn(&mut Pace, Instant)) = (0, |pace, now| pace.on_body(now));
        check(&[RECOGNISED, REQUEST, BODY, SENT, READING], 9, None);
        check(&[RECOGNISED, REQUEST, BODY, SENT, READING], 10, Some("header timeout"));
        // Bytes that drip in do not prolong it.
        check(&[RECOGNISED, BYTE], 1, Some("header timeout"));
        check(&[RECOGNISED, REQUEST], 59, None);
        check(&[RECOGNISED, REQUEST], 60, Some("write stalled"));
        check(&[RECOGNISED, REQUEST, SENT, SENT, SENT], 59, None);
        check(
            &[RECOGNISED, REQUEST, SENT, (0, |pace, now| pace.on_sent(now, true)), READING],
            60,
            Some("write stalled"),
        );
        check(&[RECOGNISED, REQUEST, SENT, READING], 299, None);
        check(&[RECOGNISED, REQUEST, SENT, READING], 300, Some(IDLE));
        check(&[RECOGNISED, REQUEST, SENT, READING, BYTE], 10, Some("header timeout"));
        // A read for more input while the answer is being made is not the end of it.
        check(&[RECOGNISED, REQUEST, READING], 60, Some("write stalled"));
    }

    #[test]
    fn a_watcher_outlives_a_minutes_stall() {
        let stalled: [(u64, Step); 2] = [(0, Pace::on_lines), (0, |pace, now| pace.on_sent(now, true))];
        check(&stalled, 119, None);
        check(&stalled, 120, Some("write stalled"));
    }
}
