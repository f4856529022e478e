//! The timeouts of an HTTP/1 connection, as a state machine that is notified of every read, request and
//! write.
//!
//! ```text
//!          first byte         headers complete               response sent
//!   Idle ─────────────► Head ──────────────────────► Response ────────────────────► Idle
//! ```
//! A request body is read before the response starts, and has the same time limit as a response.

use std::time::{Duration, Instant};

use net::h2::abuse::WRITE_STALL_TIME_MAX;

use super::serve::RequestPhase;

/// Time allowed for a new connection to send enough bytes to identify its protocol.
pub const SNIFF_TIME_MAX: Duration = Duration::from_secs(10);
/// Time allowed for the request line and headers, measured from their first byte.
pub const HEAD_TIME_MAX: Duration = Duration::from_secs(10);
/// Time allowed for a response to start, and then between successive writes. It is longer than any
/// linearizable read can take.
pub const RESPONSE_TIME_MAX: Duration = Duration::from_secs(60);

/// Tracks the state of an HTTP/1 connection and how long it has been in that state.
#[derive(Clone, Copy, Debug)]
pub struct Http1Timer {
    state: State,
    since: Instant,
    /// Whether the last write or flush would have blocked.
    blocked: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The protocol has not been detected yet.
    Unknown,
    /// The connection is between two requests. As in etcd, there is no timeout, because clients keep their
    /// connections in pools. TCP keep-alive detects a client that has vanished.
    Idle,
    Head,
    /// The request body is being read. Writing `100 Continue` in this state does not start the response.
    Body,
    Response {
        started: bool,
    },
    /// The request is waiting for a gRPC call. There is no timeout, because a call such as `Lock` may wait as
    /// long as the client wants.
    Call,
    /// A streamed response is in progress. It times out only if the client stops reading.
    Streaming,
}

impl Http1Timer {
    /// Creates the timer for a newly accepted connection.
    pub fn new(now: Instant) -> Http1Timer {
        Http1Timer { state: State::Unknown, since: now, blocked: false }
    }

    /// Records that bytes were received. On an idle connection, this starts the header timeout.
    pub fn on_received(&mut self, now: Instant) {
        if self.state == State::Idle {
            self.enter(State::Head, now);
        }
    }

    /// Records that the connection was identified as HTTP/1. The header timeout of its first request runs
    /// from the accept.
    pub fn on_http1_detected(&mut self) {
        self.state = State::Head;
    }

    /// Records an attempt to flush. `blocked` is true if some of the output is still buffered. Otherwise a
    /// response that has been written is complete, and the connection becomes idle.
    pub fn on_flushed(&mut self, now: Instant, blocked: bool) {
        self.blocked = blocked;
        if self.state == (State::Response { started: true }) && !blocked {
            self.enter(State::Idle, now);
        }
    }

    /// Records that a request has reached `phase`. After [`RequestPhase::Responding`], the connection is idle once
    /// the response, or the end of a streamed one, has been flushed.
    pub fn on_phase(&mut self, now: Instant, phase: RequestPhase) {
        let state = match phase {
            RequestPhase::Headers | RequestPhase::Responding => State::Response { started: false },
            RequestPhase::Body => State::Body,
            RequestPhase::Call => State::Call,
            RequestPhase::Streaming => State::Streaming,
        };
        self.enter(state, now);
    }

    /// Returns whether the client may close its sending side now and still expect the response.
    ///
    /// This is not allowed while a request waits for a gRPC call. The call must be cancelled if the client
    /// has gone, because it could acquire a lock.
    pub fn allows_half_close(&self) -> bool {
        matches!(self.state, State::Response { .. })
    }

    /// Returns whether every request whose headers are complete has been answered.
    pub fn is_between_requests(&self) -> bool {
        matches!(self.state, State::Unknown | State::Idle | State::Head)
    }

    /// Records an attempt to write. `blocked` is true if the socket accepted no bytes.
    pub fn on_sent(&mut self, now: Instant, blocked: bool) {
        self.blocked = blocked;
        match self.state {
            State::Body => {}
            State::Idle => self.enter(State::Response { started: true }, now),
            _ if blocked => {}
            State::Streaming => self.enter(State::Streaming, now),
            _ => self.enter(State::Response { started: true }, now),
        }
    }

    /// Returns the name of the timeout that has expired, if any. It is a limit name that
    /// [`abuse::remedy`](net::h2::abuse::remedy) knows.
    pub fn expired(&self, now: Instant) -> Option<&'static str> {
        let (max, name) = self.timeout()?;
        (now >= self.since + max).then_some(name)
    }

    /// Returns whether the connection can time out in its current state.
    pub fn is_running(&self) -> bool {
        self.timeout().is_some()
    }

    /// Returns the duration and the name of the current state's timeout.
    fn timeout(&self) -> Option<(Duration, &'static str)> {
        Some(match self.state {
            State::Unknown => (SNIFF_TIME_MAX, "handshake timeout"),
            State::Head => (HEAD_TIME_MAX, "header timeout"),
            State::Body => (RESPONSE_TIME_MAX, "header timeout"),
            State::Idle | State::Call => return None,
            State::Streaming if !self.blocked => return None,
            State::Streaming => (WRITE_STALL_TIME_MAX, "write stalled"),
            State::Response { .. } => (RESPONSE_TIME_MAX, "write stalled"),
        })
    }

    fn enter(&mut self, state: State, now: Instant) {
        self.state = state;
        self.since = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An event to apply to the timer.
    type TimerEvent = fn(&mut Http1Timer, Instant);

    /// Applies each event after its delay in seconds. Then checks which timeout, if any, has expired after
    /// `wait` more seconds.
    fn check(events: &[(u64, TimerEvent)], wait: u64, expected: Option<&str>) {
        let mut now = Instant::now();
        let mut timer = Http1Timer::new(now);
        for (seconds, event) in events {
            now += Duration::from_secs(*seconds);
            assert_eq!(timer.expired(now), None, "{timer:?}");
            event(&mut timer, now);
        }
        assert_eq!(timer.expired(now + Duration::from_secs(wait)), expected, "{timer:?}");
    }

    #[test]
    fn each_state_has_its_own_timeout() {
        const DETECTED: (u64, fn(&mut Http1Timer, Instant)) = (0, |timer, _| timer.on_http1_detected());
        const REQUEST: (u64, fn(&mut Http1Timer, Instant)) =
            (9, |timer, now| timer.on_phase(now, RequestPhase::Headers));
        const SENT: (u64, fn(&mut Http1Timer, Instant)) = (50, |timer, now| timer.on_sent(now, false));
        const FLUSHED: (u64, fn(&mut Http1Timer, Instant)) = (0, |timer, now| timer.on_flushed(now, false));
        const BYTE: (u64, fn(&mut Http1Timer, Instant)) = (9, |timer, now| timer.on_received(now));
        check(&[], 9, None);
        check(&[], 10, Some("handshake timeout"));
        check(&[DETECTED], 10, Some("header timeout"));
        check(&[DETECTED, REQUEST, (9, |timer, now| timer.on_phase(now, RequestPhase::Call))], 100_000, None);
        // curl waits for `100 Continue` before it sends a large body.
        const BODY: (u64, fn(&mut Http1Timer, Instant)) =
            (0, |timer, now| timer.on_phase(now, RequestPhase::Body));
        check(&[DETECTED, REQUEST, BODY, SENT, FLUSHED], 9, None);
        check(&[DETECTED, REQUEST, BODY, SENT, FLUSHED], 10, Some("header timeout"));
        // Receiving more header bytes does not extend the header timeout.
        check(&[DETECTED, BYTE], 1, Some("header timeout"));
        check(&[DETECTED, REQUEST], 59, None);
        check(&[DETECTED, REQUEST], 60, Some("write stalled"));
        check(&[DETECTED, REQUEST, SENT, SENT, SENT], 59, None);
        check(
            &[DETECTED, REQUEST, SENT, (0, |timer, now| timer.on_flushed(now, true))],
            60,
            Some("write stalled"),
        );
        const BLOCKED: (u64, TimerEvent) = (0, |timer, now| timer.on_sent(now, true));
        check(&[DETECTED, REQUEST, SENT, BLOCKED], 60, Some("write stalled"));
        check(&[DETECTED, REQUEST, SENT, FLUSHED, BLOCKED], 60, Some("write stalled"));
        check(&[DETECTED, REQUEST, SENT, FLUSHED], 100_000, None);
        check(&[DETECTED, REQUEST, SENT, FLUSHED, BYTE], 10, Some("header timeout"));
        // A flush before the response has started does not make the connection idle.
        check(&[DETECTED, REQUEST, FLUSHED], 60, Some("write stalled"));
    }

    #[test]
    fn connection_is_idle_after_a_streamed_response() {
        let mut events: Vec<(u64, TimerEvent)> = vec![
            (0, |timer, now| timer.on_phase(now, RequestPhase::Streaming)),
            (0, |timer, now| timer.on_phase(now, RequestPhase::Responding)),
            (0, |timer, now| timer.on_sent(now, false)),
            (0, |timer, now| timer.on_flushed(now, false)),
        ];
        check(&events, 100_000, None);
        events.push((0, Http1Timer::on_received));
        check(&events, 10, Some("header timeout"));
    }

    #[test]
    fn streamed_response_survives_a_stall_shorter_than_two_minutes() {
        let stalled: [(u64, TimerEvent); 2] = [
            (0, |timer, now| timer.on_phase(now, RequestPhase::Streaming)),
            (0, |timer, now| timer.on_sent(now, true)),
        ];
        check(&stalled, 119, None);
        check(&stalled, 120, Some("write stalled"));
    }
}
