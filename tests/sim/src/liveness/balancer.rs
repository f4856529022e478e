//! The connections of a client, as gRPC's round-robin balancer in Go keeps them.
//!
//! The balancer knows nothing about a member but the state of its connection. It uses every connection that
//! the server has accepted, and replaces one at once after GOAWAY. Only a failed attempt causes gRPC's back-off.

use std::ops::Range;
use std::time::Duration;

use storage::disk::pcg::Pcg;

use crate::connection::{Reading, SimulatedConnection};
use crate::service_thread::ClientId;
use crate::world::World;

/// The flow-control window of a stream, in bytes.
const WINDOW: u32 = 64 << 10;

/// The time between the first two attempts to connect. It grows by 60 % with each failure.
const BACKOFF_FIRST: Duration = Duration::from_secs(1);

/// One connection of a client to a thread of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Channel {
    pub node: usize,
    pub opened_at: Duration,
    thread: usize,
    id: ClientId,
}

impl Channel {
    /// Returns the client's end of the connection, or `None` if it has been closed.
    pub(super) fn read(self, world: &mut World) -> Option<&mut SimulatedConnection> {
        world.replica_of(self.node)?;
        world.threads(self.node)[self.thread].sockets.get_mut(&self.id).map(|socket| &mut socket.client)
    }

    /// Works like [`Channel::read`], and wakes the thread, because the client is about to write.
    pub(super) fn write(self, world: &mut World) -> Option<&mut SimulatedConnection> {
        self.read(world)?;
        world.wake_thread(self.node, self.thread);
        self.read(world)
    }

    fn close(self, world: &mut World) {
        if self.read(world).is_some() {
            world.wake_thread(self.node, self.thread).0.disconnect(self.id);
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// The next attempt to connect begins at this time.
    Waiting(Duration),
    /// The server has not sent its settings yet.
    Connecting(Channel),
    Ready(Channel),
}

#[derive(Debug)]
struct Endpoint {
    node: usize,
    state: State,
    backoff: Duration,
}

impl Endpoint {
    fn ready(&self) -> Option<Channel> {
        if let State::Ready(channel) = self.state { Some(channel) } else { None }
    }
}

/// The connections of one client.
#[derive(Debug)]
pub(super) struct Balancer {
    client: usize,
    endpoints: Vec<Endpoint>,
    /// The connections that have received GOAWAY and still have calls.
    draining: Vec<Channel>,
    dial_count: usize,
    pick_count: usize,
}

impl Balancer {
    /// Creates the balancer of `client`, whose endpoints are `nodes`.
    pub(super) fn new(client: usize, nodes: Range<usize>) -> Balancer {
        let endpoint =
            |node| Endpoint { node, state: State::Waiting(Duration::ZERO), backoff: BACKOFF_FIRST };
        let endpoints = nodes.map(endpoint).collect();
        Balancer { client, endpoints, draining: Vec::new(), dial_count: 0, pick_count: client }
    }

    /// Returns the connection for the next call, or `None` if none is ready.
    pub(super) fn pick(&mut self) -> Option<Channel> {
        let channels: Vec<Channel> = self.endpoints.iter().filter_map(Endpoint::ready).collect();
        self.pick_count += 1;
        channels.get(self.pick_count.checked_rem(channels.len())?).copied()
    }

    /// Returns the connections that may have calls.
    pub(super) fn channels(&self) -> Vec<Channel> {
        self.endpoints.iter().filter_map(Endpoint::ready).chain(self.draining.iter().copied()).collect()
    }

    /// Follows the state of each connection, and dials the endpoints that have none. The client must have taken
    /// the calls that have ended.
    pub(super) fn update(&mut self, world: &mut World, rng: &mut Pcg) {
        let now = world.elapsed();
        for endpoint in &mut self.endpoints {
            let thread = (self.client + self.dial_count) % (1 + world.settings().frontends);
            let mut back_off = || {
                let delay = endpoint.backoff * (80 + rng.below(41) as u32) / 100;
                endpoint.backoff = endpoint.backoff * 8 / 5;
                State::Waiting(now + delay)
            };
            endpoint.state = match endpoint.state {
                State::Waiting(until) if now < until => continue,
                State::Waiting(_) if !world.is_listening(endpoint.node, thread) => back_off(),
                State::Waiting(_) => {
                    self.dial_count += 1;
                    let id = ClientId::Balanced(self.client, self.dial_count);
                    let (server, now) = world.wake_thread(endpoint.node, thread);
                    server.connection(now, id, || SimulatedConnection::new(Reading::Eager, WINDOW));
                    State::Connecting(Channel { node: endpoint.node, opened_at: world.elapsed(), thread, id })
                }
                State::Connecting(channel) => match channel.read(world) {
                    None => back_off(),
                    Some(connection) if !connection.is_established() => continue,
                    Some(_) => {
                        endpoint.backoff = BACKOFF_FIRST;
                        State::Ready(channel)
                    }
                },
                State::Ready(channel) if channel.read(world).is_some_and(|one| !one.is_going_away()) => {
                    continue;
                }
                State::Ready(channel) => {
                    self.draining.push(channel);
                    State::Waiting(now)
                }
            };
        }
        let is_drained = |channel: &mut Channel| channel.read(world).is_none_or(|one| !one.has_calls());
        let drained: Vec<Channel> = self.draining.extract_if(.., is_drained).collect();
        drained.into_iter().for_each(|channel| channel.close(world));
    }
}
