//! Forwarding of calls from a frontend thread to the replica thread.
//!
//! A frontend thread serves the calls that need only the store: ranges, read-only transactions and watches.
//! It forwards all other calls, and every call when authentication is enabled. To do so it acts as a gRPC
//! client of the replica thread's dispatcher, over an internal connection called a *channel*.
//!
//! Responses are copied back incrementally. The flow-control window of a forwarded call reopens only as the
//! real client reads, so a slow client does not cause unbounded buffering.

use std::collections::{BTreeMap, HashMap};
use std::time::Instant;

use engine::apply::read_txn;

use super::authn::Credentials;
use super::{ConnId, Front, Place};
use crate::api::kv::{self, KvMethod, KvRequest};
use crate::api::route::{self, Method, ROUTES};
use crate::grpc::client::{Client, Event, Ticket};
use crate::grpc::{CallId, Code, MethodId, Status};
use crate::h2::ConnectionError;
use crate::hpack::encode::Field;

/// Identifies a channel: an internal connection from a frontend thread to the replica thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Line(pub(super) u64);

/// The channels of a frontend thread and the forwarded calls that they carry.
#[derive(Debug, Default)]
pub struct Relay {
    /// Open channels. New calls use the newest. Older ones have run out of HTTP/2 stream IDs and stay open
    /// until their remaining calls end.
    lines: BTreeMap<Line, Client>,
    /// Number of channels opened so far, which is also the next channel ID.
    opened: u64,
    /// Maps each client call to the call that forwards it.
    tickets: BTreeMap<(u64, u64), (Line, Ticket)>,
    /// Maps each forwarding call back to its client call.
    places: HashMap<(Line, Ticket), Place>,
}

impl Relay {
    /// Returns whether a call with a single request message must be forwarded.
    pub fn takes(&self, method: MethodId, message: &[u8], ops_max: usize) -> bool {
        match route::method_of(method) {
            Method::Kv(KvMethod::Range | KvMethod::RangeStream) => false,
            Method::Kv(KvMethod::Txn) => match kv::decode(KvMethod::Txn, message, ops_max) {
                Ok(KvRequest::Txn(txn)) => !read_txn::is_read_only(&txn),
                _ => false,
            },
            _ => true,
        }
    }

    /// Returns whether a call with a request stream must be forwarded.
    pub fn takes_stream(&self, method: MethodId) -> bool {
        route::method_of(method) != Method::Watch
    }

    /// Starts forwarding an admitted call. Its messages follow through [`Forwarder::send`]. Returns `false`
    /// if no channel to the replica thread is open.
    pub fn begin(
        &mut self,
        place: Place,
        method: MethodId,
        requires_leader: bool,
        credentials: &Credentials,
    ) -> bool {
        let Some(mut newest) = self.lines.last_entry() else { return false };
        let token = credentials.passed_on();
        let token = token.as_ref().map(|token| ("token", token.as_bytes()));
        // Pass on the leader requirement, so that a stream ends if the leader is lost later.
        let leader = requires_leader.then_some(("hasleader", &b"true"[..]));
        let fields: Vec<Field<'_>> = token.into_iter().chain(leader).collect();
        let ticket = newest.get_mut().begin(ROUTES[usize::from(method.0)].path, &fields);
        let ticket = (*newest.key(), ticket);
        self.tickets.insert(place.key(), ticket);
        self.places.insert(ticket, place);
        true
    }

    /// Forwards a request message. Returns the number of bytes of the call that are queued for the replica
    /// thread, or `None` if the call is not forwarded.
    pub fn send(&mut self, place: Place, message: &[u8], is_last: bool) -> Option<usize> {
        let (client, ticket) = self.find(place)?;
        client.send(ticket, message, is_last);
        Some(client.queued(ticket))
    }

    /// Forwards the end of the client's request stream. Returns `false` if the call is not forwarded.
    pub fn end(&mut self, place: Place) -> bool {
        self.find(place).map(|(client, ticket)| client.end(ticket)).is_some()
    }

    /// Cancels a forwarded call that ended before its response was complete.
    pub fn cancel(&mut self, place: Place) {
        if let Some((client, ticket)) = self.find(place) {
            client.cancel(ticket);
        }
        if let Some(ticket) = self.tickets.remove(&place.key()) {
            self.places.remove(&ticket);
        }
    }

    /// Cancels the forwarded calls of `conn`, except those for which `keep` returns `true`.
    pub fn cancel_of(&mut self, conn: ConnId, keep: impl Fn(CallId) -> bool) {
        let number = conn.0.to_u64();
        let calls = self.tickets.range((number, 0)..=(number, u64::MAX)).map(|(&key, _)| Place::of_key(key));
        let gone: Vec<Place> = calls.filter(|place| !keep(place.call)).collect();
        gone.into_iter().for_each(|place| self.cancel(place));
    }

    /// Reopens the flow-control window of a forwarded call after the client has taken the response so far.
    pub fn release(&mut self, place: Place) {
        if let Some((client, ticket)) = self.find(place) {
            client.release(ticket);
        }
    }

    fn find(&mut self, place: Place) -> Option<(&mut Client, Ticket)> {
        let (line, ticket) = self.tickets.get(&place.key())?;
        Some((self.lines.get_mut(line)?, *ticket))
    }

    fn forget(&mut self, line: Line, ticket: Ticket) -> Option<Place> {
        let place = self.places.remove(&(line, ticket))?;
        self.tickets.remove(&place.key());
        Some(place)
    }
}

impl Front {
    /// Opens a channel to the replica thread. From now on, calls that need the replica are forwarded over it.
    ///
    /// The caller provides the transport. The replica thread must accept its end as
    /// [`ConnKind::Internal`](super::ConnKind::Internal). The caller sends it [`Dispatcher::channel_output`]
    /// and passes the bytes that come back to [`Dispatcher::handle_forwarded`].
    pub fn pass_on(&mut self) -> Line {
        let relay = self.relay.get_or_insert_default();
        let line = Line(relay.opened);
        relay.opened += 1;
        relay.lines.insert(line, Client::new());
        line
    }

    /// Returns whether the newest channel is about to run out of HTTP/2 stream IDs, in which case the caller
    /// should call [`Dispatcher::open_channel`] again.
    pub fn wants_line(&self) -> bool {
        let newest = self.relay.as_ref().and_then(|relay| relay.lines.last_key_value());
        newest.is_some_and(|(_, client)| !client.takes_calls())
    }

    /// Removes and returns an old channel that carries no more calls. The caller must close its transport.
    pub fn poll_idle_line(&mut self) -> Option<Line> {
        let lines = &mut self.relay.as_mut()?.lines;
        let (&newest, _) = lines.last_key_value()?;
        let (&idle, _) = lines.iter().find(|(line, client)| **line != newest && client.is_empty())?;
        lines.remove(&idle);
        Some(idle)
    }

    /// Returns the bytes that are ready to be sent to the replica thread on a channel.
    pub fn relay_output(&self, line: Line) -> &[u8] {
        let client = self.relay.as_ref().and_then(|relay| relay.lines.get(&line));
        client.map_or(&[], |client| client.output())
    }

    /// Discards the first `bytes` bytes of a channel's output after they have been sent.
    pub fn consume_relay_output(&mut self, line: Line, bytes: usize) {
        if let Some(client) = self.relay.as_mut().and_then(|relay| relay.lines.get_mut(&line)) {
            client.consume_output(bytes);
        }
    }

    /// Consumes bytes that the replica thread sent on a channel and copies the responses to their clients. An
    /// incomplete frame remains in `input`.
    ///
    /// # Errors
    ///
    /// Returns [`ConnectionError`] if the channel has failed. The caller must then call
    /// [`Dispatcher::fail_channels`].
    pub fn hear_relay(&mut self, now: Instant, line: Line, input: &mut &[u8]) -> Result<(), ConnectionError> {
        self.tally.advance(now);
        let Some(mut relay) = self.relay.take() else { return Ok(()) };
        let outcome = loop {
            let Some(client) = relay.lines.get_mut(&line) else { break Ok(()) };
            match client.poll_event(input) {
                Ok(Some(event)) => self.on_relayed(&mut relay, line, event),
                Ok(None) => break Ok(()),
                Err(error) => break Err(error),
            }
        };
        self.relay = Some(relay);
        outcome
    }

    /// Drops all channels after the connection to the replica thread has been lost. Calls that are being
    /// forwarded, and later calls that would be, fail with `UNAVAILABLE`.
    pub fn lose_relay(&mut self) {
        let Some(lost) = self.relay.replace(Relay::default()) else { return };
        for place in lost.places.into_values() {
            self.answer_elsewhere(place, |server| {
                server.finish(place.call, &lost_status());
            });
        }
    }

    /// Copies one event of a forwarded call to the client's connection.
    fn on_relayed(&mut self, relay: &mut Relay, line: Line, event: Event<'_>) {
        match event {
            Event::Message { call, len } => {
                let Some(&place) = relay.places.get(&(line, call)) else { return };
                let now = self.tally.now();
                self.answer_elsewhere(place, |server| {
                    if let Some(stages) = server.stages(place.call) {
                        stages.answered = stages.answered.or(now);
                    }
                    server.begin_message(place.call, len);
                });
            }
            Event::Bytes { call, bytes } => {
                let Some(&place) = relay.places.get(&(line, call)) else { return };
                let owes = relay.lines.get(&line).is_some_and(|client| client.owes(call));
                self.answer_elsewhere(place, |server| {
                    server.push_chunk(place.call, |out| out.extend_from_slice(bytes));
                    if owes {
                        // Once the client has taken these bytes, `fill_call` reopens the forwarded call's
                        // window.
                        server.want_writable(place.call);
                    }
                });
            }
            Event::End { call, status } => {
                let Some(place) = relay.forget(line, call) else { return };
                self.answer_elsewhere(place, |server| {
                    server.finish(place.call, &status);
                });
            }
        }
    }

    /// Runs `write` with the gRPC server of a call whose response is produced outside this dispatcher. Does
    /// nothing if the call has ended.
    pub(super) fn answer_elsewhere(&mut self, place: Place, write: impl FnOnce(&mut crate::grpc::Server)) {
        let Some(mut connection) = self.take(place.conn) else { return };
        if connection.server.is_live(place.call) {
            write(&mut connection.server);
        }
        self.put_back(place.conn, connection);
    }
}

/// Returns the status of a call that cannot be forwarded because the replica thread is unreachable.
pub(super) fn lost_status() -> Status {
    Status::new(Code::Unavailable, "etcdserver: server stopped")
}
