//! Calls that a front on another core than the replica's passes on to the front there, as a client of it.
//!
//! What the store alone answers is answered where the client is: ranges, transactions that only read, watches. Everything
//! else goes through a connection between the two cores, and its answer comes back piece by piece, as the client reads.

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

/// A connection to the replica's front.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Line(pub(super) u64);

/// The connections to the replica's core, and whose calls are on them.
#[derive(Debug, Default)]
pub struct Relay {
    /// The newest takes new calls. The others have used up their numbers, and wait for the ends of theirs.
    lines: BTreeMap<Line, Client>,
    opened: u64,
    tickets: BTreeMap<(u64, u64), (Line, Ticket)>,
    places: HashMap<(Line, Ticket), Place>,
}

impl Relay {
    /// Whether a call of one message is answered elsewhere.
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

    /// Whether a call of a stream of messages is.
    pub fn takes_stream(&self, method: MethodId) -> bool {
        route::method_of(method) != Method::Watch
    }

    /// Passes on a call that was admitted; its messages follow. False if there is no way to the replica any more.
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
        // A stream is to end when its leader is lost later on.
        let leader = requires_leader.then_some(("hasleader", &b"true"[..]));
        let fields: Vec<Field<'_>> = token.into_iter().chain(leader).collect();
        let ticket = newest.get_mut().begin(ROUTES[usize::from(method.0)].path, &fields);
        let ticket = (*newest.key(), ticket);
        self.tickets.insert(place.key(), ticket);
        self.places.insert(ticket, place);
        true
    }

    /// Passes on a message. How many bytes of the call's wait for the replica's front then; none if the call is answered here.
    pub fn send(&mut self, place: Place, message: &[u8], is_last: bool) -> Option<usize> {
        let (client, ticket) = self.find(place)?;
        client.send(ticket, message, is_last);
        Some(client.queued(ticket))
    }

    /// The client has sent its last message; false if the call is answered here.
    pub fn end(&mut self, place: Place) -> bool {
        self.find(place).map(|(client, ticket)| client.end(ticket)).is_some()
    }

    /// The call is over before its answer was complete.
    pub fn cancel(&mut self, place: Place) {
        if let Some((client, ticket)) = self.find(place) {
            client.cancel(ticket);
        }
        if let Some(ticket) = self.tickets.remove(&place.key()) {
            self.places.remove(&ticket);
        }
    }

    /// All calls of a connection are, but for those to `keep`.
    pub fn cancel_of(&mut self, conn: ConnId, keep: impl Fn(CallId) -> bool) {
        let number = conn.0.to_u64();
        let calls = self.tickets.range((number, 0)..=(number, u64::MAX)).map(|(&key, _)| Place::of_key(key));
        let gone: Vec<Place> = calls.filter(|place| !keep(place.call)).collect();
        gone.into_iter().for_each(|place| self.cancel(place));
    }

    /// The client took what there was of the answer.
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
    /// From here on calls that need the replica are passed on by a new connection: [`Front::relay_output`] goes to the
    /// replica's front, as from a client whose connection it accepted as [`Wanted::Own`](super::Wanted::Own), and what that
    /// answers comes to [`Front::hear_relay`].
    pub fn pass_on(&mut self) -> Line {
        let relay = self.relay.get_or_insert_default();
        let line = Line(relay.opened);
        relay.opened += 1;
        relay.lines.insert(line, Client::new());
        line
    }

    /// Whether the newest of those connections will soon have no numbers left for calls, and it is time for another one.
    pub fn wants_line(&self) -> bool {
        let newest = self.relay.as_ref().and_then(|relay| relay.lines.last_key_value());
        newest.is_some_and(|(_, client)| !client.takes_calls())
    }

    /// The next connection that no call needs any more, for the driver to close.
    pub fn poll_idle_line(&mut self) -> Option<Line> {
        let lines = &mut self.relay.as_mut()?.lines;
        let (&newest, _) = lines.last_key_value()?;
        let (&idle, _) = lines.iter().find(|(line, client)| **line != newest && client.is_empty())?;
        lines.remove(&idle);
        Some(idle)
    }

    /// What is to be sent to the replica's front.
    pub fn relay_output(&self, line: Line) -> &[u8] {
        let client = self.relay.as_ref().and_then(|relay| relay.lines.get(&line));
        client.map_or(&[], |client| client.output())
    }

    /// So much of it was.
    pub fn consume_relay_output(&mut self, line: Line, bytes: usize) {
        if let Some(client) = self.relay.as_mut().and_then(|relay| relay.lines.get_mut(&line)) {
            client.consume_output(bytes);
        }
    }

    /// Takes what it can of what the replica's front says. An error ends the connection: see [`Front::lose_relay`].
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

    /// The replica's front is gone, and nothing can be passed on any more.
    pub fn lose_relay(&mut self) {
        let Some(lost) = self.relay.replace(Relay::default()) else { return };
        for place in lost.places.into_values() {
            self.answer_elsewhere(place, |server| {
                server.finish(place.call, &lost_status());
            });
        }
    }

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
                        // The window opens when this has gone.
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

    /// Adds to an answer that comes from elsewhere, if its call is there.
    pub(super) fn answer_elsewhere(&mut self, place: Place, answer: impl FnOnce(&mut crate::grpc::Server)) {
        let Some(mut connection) = self.take(place.conn) else { return };
        if connection.server.is_live(place.call) {
            answer(&mut connection.server);
        }
        self.put_back(place.conn, connection);
    }
}

/// What becomes of a call that cannot be passed on.
pub(super) fn lost_status() -> Status {
    Status::new(Code::Unavailable, "etcdserver: server stopped")
}
