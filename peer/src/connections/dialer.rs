//! Keeps one lane to one member connected: its attempts, their time limits, and the back-off between them.
//!
//! ```text
//!  Waiting ──► Resolving ──► Dialling ──► Handshaking ──► Connected
//!     ▲────────────┴─────────────┴─────────────┴──────────────┘ failure
//! ```

use core::net::SocketAddr;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use engine::types::MemberId;
use storage::seeded;

use super::action::{Action, CloseReason, Dial, Event, PeerUrl, SocketId};
use super::names::Names;
use super::timeouts::{AdaptiveLimit, Timeouts};
use crate::Lane;

/// Initial time between the starts of two attempts. It doubles after each attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(50);

/// Maximum time between the starts of two attempts, unless the first one takes longer.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// A connection that lasted this long resets the back-off. A shorter one does not, because a peer may accept
/// connections and close them again repeatedly.
const STABLE_CONNECTION_MIN: Duration = Duration::from_secs(1);

/// The shortest time between two attempts just after a peer has been lost. A dying process closes its connections
/// and its listener in any order, so the first attempt may still be accepted.
const HURRIED_BACKOFF_MIN: Duration = Duration::from_millis(2);

/// An attempt that is younger than this is left to run when the peer's URL must be dialled again.
const REDIAL_AGE_MIN: Duration = Duration::from_millis(250);

/// The state that all dialers share, and the output of the state machine.
#[derive(Debug, Default)]
pub(super) struct Shared {
    pub names: Names,
    pub actions: VecDeque<Action>,
    pub events: VecDeque<Event>,
    last_socket: u64,
}

impl Shared {
    pub(super) fn new_socket(&mut self) -> SocketId {
        self.last_socket += 1;
        SocketId(self.last_socket)
    }
}

#[derive(Debug)]
enum State {
    Waiting { until: Instant },
    Resolving { name: String, until: Instant },
    Dialling { socket: SocketId, since: Instant },
    Handshaking { socket: SocketId, since: Instant },
    Connected { socket: SocketId, since: Instant },
}

/// The connection attempts of one lane.
#[derive(Debug)]
pub(super) struct Dialer {
    pub to: MemberId,
    pub lane: Lane,
    pub urls: Vec<PeerUrl>,
    state: State,
    /// The start of the latest attempt.
    started_at: Instant,
    /// The URL of the latest attempt.
    url: String,
    backoff: Duration,
    /// Whether the end of this attempt says nothing against its address.
    is_deferred: bool,
    /// Whether the next back-off is cut short, because the peer was heard from during this attempt.
    retries_early: bool,
    /// When the peer was last disconnected after a time without hurry; see [`Dialer::hurry`].
    hurried_at: Option<Instant>,
    /// The time for which the attempts are hurried after that.
    hurry_time: Duration,
    /// The number of failed attempts. Each moves on to the next URL, and each pass through the URLs moves on
    /// to the next address of their host names.
    failures: usize,
    /// Whether an attempt has failed since the last call of [`Dialer::take_failure`].
    has_new_failure: bool,
    /// The name and the last known address that the attempt has dialled without waiting for the lookup.
    unconfirmed: Option<(String, SocketAddr)>,
    /// Whether the previous attempt was abandoned because its name had moved. The current one is then left to
    /// run, because a name may have another address at every lookup.
    follows_move: bool,
    dial_limit: AdaptiveLimit,
    handshake_limit: AdaptiveLimit,
}

impl Dialer {
    pub(super) fn new(now: Instant, to: MemberId, lane: Lane, timeouts: Timeouts) -> Dialer {
        Dialer {
            to,
            lane,
            urls: Vec::new(),
            state: State::Waiting { until: now },
            started_at: now,
            url: String::new(),
            backoff: BACKOFF_MIN,
            is_deferred: false,
            retries_early: false,
            hurried_at: None,
            hurry_time: timeouts.hurry_time(),
            failures: 0,
            has_new_failure: false,
            unconfirmed: None,
            follows_move: false,
            dial_limit: timeouts.dial_limit(),
            handshake_limit: timeouts.handshake_limit(),
        }
    }

    pub(super) fn socket(&self) -> Option<SocketId> {
        match self.state {
            State::Waiting { .. } | State::Resolving { .. } => None,
            State::Dialling { socket, .. }
            | State::Handshaking { socket, .. }
            | State::Connected { socket, .. } => Some(socket),
        }
    }

    /// Returns the URL of the latest attempt, if the member list has it.
    pub(super) fn listed_url(&self) -> Option<String> {
        self.urls.iter().any(|url| url.is_listed && url.text == self.url).then(|| self.url.clone())
    }

    /// Lets the next attempt use a listed URL. Returns the socket that must be closed for it to begin, unless that is
    /// recent enough to show which process answers there.
    pub(super) fn prepare_redial(&mut self, now: Instant) -> Option<SocketId> {
        if self.listed_url().is_none() {
            self.failures = 0;
        }
        let socket = self.socket().filter(|_| now >= self.started_at + REDIAL_AGE_MIN)?;
        self.on_deferred();
        Some(socket)
    }

    /// Records how long the peer took to answer. A rejection measures the link as well as an acceptance does, and the
    /// next attempt needs as much time.
    pub(super) fn on_answered(&mut self, now: Instant) {
        if let State::Handshaking { since, .. } = self.state {
            self.handshake_limit.on_success(now.saturating_duration_since(since));
        }
    }

    /// Lets the end of this attempt be followed soon by another one at the same address.
    pub(super) fn on_deferred(&mut self) {
        self.is_deferred = true;
        self.retries_early = true;
    }

    /// Returns whether an attempt has failed since the previous call.
    pub(super) fn take_failure(&mut self) -> bool {
        std::mem::take(&mut self.has_new_failure)
    }

    pub(super) fn next_timeout(&self) -> Option<Instant> {
        match self.state {
            State::Waiting { until } | State::Resolving { until, .. } => Some(until),
            State::Dialling { since, .. } => Some(since + self.dial_limit.current),
            State::Handshaking { since, .. } => Some(since + self.handshake_limit.current),
            State::Connected { .. } => None,
        }
    }

    /// Starts or abandons an attempt if that is due. `is_connected` is whether the peer has an urgent connection.
    pub(super) fn handle_timeout(&mut self, now: Instant, is_connected: bool, shared: &mut Shared) {
        while self.next_timeout().is_some_and(|due| due <= now) {
            match self.state {
                State::Waiting { .. } => self.start_attempt(now, shared),
                State::Resolving { .. } => {
                    self.end_lookup(now, Some("DNS lookup of the peer's host name timed out"), shared);
                }
                State::Dialling { socket, .. } => {
                    self.dial_limit.on_timeout();
                    shared.actions.push_back(Action::Close(socket, CloseReason::DialTimeout));
                    self.on_ended(now);
                }
                State::Handshaking { socket, .. } => {
                    self.raise_handshake_limit(is_connected);
                    shared.actions.push_back(Action::Close(socket, CloseReason::HandshakeTimeout));
                    self.on_ended(now);
                }
                State::Connected { .. } => unreachable!("a connected lane has no timeout"),
            }
        }
    }

    /// Gives the next handshake more time, in case the link is slow. A proxy may have swallowed the connection instead,
    /// so the bulk lane keeps its attempts short until the peer has answered. It then finds a repaired link soon.
    fn raise_handshake_limit(&mut self, is_connected: bool) {
        seeded!(FixedHandshakeLimit, return);
        if self.lane == Lane::Urgent || is_connected {
            self.handshake_limit.on_timeout();
        } else {
            self.handshake_limit.forget_timeouts();
        }
    }

    /// Returns the limit for the next handshake.
    pub(super) fn handshake_limit(&self) -> AdaptiveLimit {
        self.handshake_limit
    }

    /// Applies the `limit` that a handshake of either lane has just measured, also to an attempt in progress.
    pub(super) fn set_handshake_limit(&mut self, limit: AdaptiveLimit) {
        self.handshake_limit = limit;
    }

    fn start_attempt(&mut self, now: Instant, shared: &mut Shared) {
        self.started_at = now;
        let Some(index) = self.failures.checked_rem(self.urls.len()) else {
            return self.fail_unresolved(now, "the member has no peer URL", shared);
        };
        let PeerUrl { text, name, .. } = self.urls[index].clone();
        self.url = text;
        let Some(name) = name else { return self.dial(now, None, false, shared) };
        let (must_start, until) = shared.names.request(now, &name);
        if must_start {
            shared.actions.push_back(Action::LookUp(name.clone()));
        }
        self.state = State::Resolving { name, until };
    }

    /// Continues an attempt that waits for the lookup of `resolved`. `error` says why that has failed.
    ///
    /// An attempt that has stopped waiting is abandoned if the name no longer has the address that it dials.
    pub(super) fn on_resolved(
        &mut self,
        now: Instant,
        resolved: &str,
        error: Option<&str>,
        shared: &mut Shared,
    ) {
        if matches!(&self.state, State::Resolving { name, .. } if name == resolved) {
            self.end_lookup(now, error, shared);
        } else if let Some((_, address)) = self.unconfirmed.take_if(|(name, _)| name == resolved)
            && !shared.names.has_address(resolved, address)
            && !self.follows_move
            && let State::Dialling { socket, .. } | State::Handshaking { socket, .. } = self.state
        {
            shared.actions.push_back(Action::Close(socket, CloseReason::Moved));
            self.on_ended(now);
            self.follows_move = true;
        }
    }

    fn end_lookup(&mut self, now: Instant, error: Option<&str>, shared: &mut Shared) {
        let State::Resolving { name, .. } = &self.state else { return };
        match shared.names.address(name, self.failures / self.urls.len().max(1)) {
            Some(address) => {
                self.unconfirmed = error.map(|_| (name.clone(), address));
                self.dial(now, Some(address), error.is_some(), shared);
            }
            None => self.fail_unresolved(now, error.unwrap_or("the peer's host name has no address"), shared),
        }
    }

    fn dial(&mut self, now: Instant, address: Option<SocketAddr>, is_stale: bool, shared: &mut Shared) {
        let (socket, to, lane, url) = (shared.new_socket(), self.to, self.lane, self.url.clone());
        shared.actions.push_back(Action::Dial(Dial { socket, to, lane, url, address, is_stale }));
        self.state = State::Dialling { socket, since: now };
    }

    fn fail_unresolved(&mut self, now: Instant, error: &str, shared: &mut Shared) {
        let (to, lane) = (self.to, self.lane);
        shared.actions.push_back(Action::ReportUnresolved { to, lane, error: error.to_owned() });
        self.on_ended(now);
    }

    pub(super) fn on_dialled(&mut self, now: Instant) {
        if let State::Dialling { socket, since } = self.state {
            self.dial_limit.on_success(now.saturating_duration_since(since));
            self.state = State::Handshaking { socket, since: now };
        }
    }

    /// Records that the peer has accepted the handshake, and returns the peer's ID.
    pub(super) fn on_established(&mut self, now: Instant) -> MemberId {
        let State::Handshaking { socket, since } = self.state else {
            panic!("a handshake has succeeded on a lane in the state {:?}", self.state)
        };
        self.handshake_limit.on_success(now.saturating_duration_since(since));
        self.state = State::Connected { socket, since: now };
        self.to
    }

    /// Records the end of the attempt or of its connection, and schedules the next attempt.
    pub(super) fn on_ended(&mut self, now: Instant) {
        self.unconfirmed = None;
        self.follows_move = false;
        let is_deferred = std::mem::take(&mut self.is_deferred);
        let hurried_for = self
            .hurried_at
            .map(|at| now.saturating_duration_since(at))
            .filter(|elapsed| *elapsed < self.hurry_time);
        match self.state {
            State::Connected { since, .. } if now >= since + STABLE_CONNECTION_MIN => {
                self.backoff = BACKOFF_MIN;
            }
            State::Connected { .. } => {}
            _ => {
                // A refusal at another address than the last good one would say nothing about the peer.
                self.failures += usize::from(hurried_for.is_none() && !is_deferred);
                self.has_new_failure = true;
            }
        }
        let backoff = if self.retries_early { BACKOFF_MIN } else { self.backoff };
        self.retries_early = false;
        if let Some(elapsed) = hurried_for {
            self.state =
                State::Waiting { until: self.started_at + elapsed.clamp(HURRIED_BACKOFF_MIN, BACKOFF_MIN) };
            return;
        }
        self.state = State::Waiting { until: self.started_at + backoff };
        self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
    }

    /// Dials often for a while, because the peer has just been lost. If it was the leader, the outcome decides whether
    /// there is an election. A peer that keeps dropping its connections causes this at most half of the time.
    pub(super) fn hurry(&mut self, now: Instant) {
        if self.hurried_at.is_none_or(|at| now >= at + 2 * self.hurry_time) {
            self.hurried_at = Some(now);
            if let State::Waiting { until } = &mut self.state {
                *until = (*until).min(self.started_at + HURRIED_BACKOFF_MIN);
            }
        }
    }

    /// Shortens the current or next back-off to the minimum, because the peer is known to be running.
    ///
    /// The minimum cannot be cut short. Otherwise two members that keep accepting and dropping each other's
    /// connections would trigger each other in a busy loop.
    pub(super) fn retry_early(&mut self) {
        match &mut self.state {
            State::Waiting { until } => *until = (*until).min(self.started_at + BACKOFF_MIN),
            _ => self.retries_early = true,
        }
    }

    /// Records that the peer has started. Earlier attempts timed out because it was down, so one that is
    /// still in progress must not be given the time that a slow link would deserve.
    pub(super) fn on_peer_started(&mut self) {
        self.dial_limit.forget_timeouts();
        self.handshake_limit.forget_timeouts();
    }
}
