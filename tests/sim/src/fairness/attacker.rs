//! A hostile client that can attack any row of the route table, over gRPC and through the gateway.
//!
//! It has the token of a user without privileges, so nothing that it is allowed to do may hurt the other
//! users.

use prost::Message;
use service::http::gateway::PATHS;
use service::route::{ROUTES, Route, RpcKind};

use super::messages::random_request;
use super::{Place, Run, ensure};
use crate::connection::{Reading, SimulatedConnection};
use crate::http::{self, HttpConnection};
use crate::service_thread::ClientId;
use crate::world::{RunError, World};

/// The maximum length of the padding in a request, in bytes. It is below the limit on requests.
pub(super) const PADDING_BYTES_MAX: u64 = 40 << 10;

/// The number of calls in a large flood. Their input takes several times the bound on a well-behaved call.
const FLOOD_CALLS: u64 = 1500;

/// A way of attacking a method.
#[derive(Clone, Copy, Debug)]
struct Tactic {
    uses_gateway: bool,
    connections: u64,
    /// The number of requests on each gRPC connection.
    requests: u64,
    padding_bytes: u64,
    /// Whether only the first half of each request is sent.
    is_partial: bool,
    /// Whether about half of the gRPC calls are cancelled at once.
    cancels: bool,
    reading: Reading,
}

impl Tactic {
    fn random(run: &Run<'_>, has_gateway_path: bool) -> Tactic {
        let (connections, requests, padding_bytes) = match run.below(12) {
            0 => (1, FLOOD_CALLS, 0),
            // Each connection holds less than that of a well-behaved client with a large request.
            1 => (200, 1, 12 << 10),
            2 => (50, 4, 0),
            3..=6 => (1 + run.below(3), 1 + run.below(16), run.below(PADDING_BYTES_MAX)),
            _ => (1 + run.below(3), 1 + run.below(50), 0),
        };
        Tactic {
            uses_gateway: has_gateway_path && requests < FLOOD_CALLS && run.below(4) == 0,
            connections,
            requests,
            padding_bytes,
            is_partial: run.below(5) == 0,
            cancels: run.below(5) == 0,
            reading: [Reading::Eager, Reading::OnRequest, Reading::Never][run.below(3) as usize],
        }
    }
}

/// One hostile client and its open connections.
pub(super) struct Attacker {
    index: usize,
    token: String,
    grpc: Vec<(Place, ClientId)>,
    http: Vec<(Place, HttpConnection)>,
}

/// Returns the name of the hostile user `index`, which is also its password.
pub(super) fn user_name(index: usize) -> String {
    format!("hostile-{index}")
}

/// Returns the URL path at which the gateway serves `route`, if it does.
fn gateway_path(route: &Route) -> Option<String> {
    PATHS.iter().find(|(_, method)| *method == route.path).map(|(path, _)| format!("/v3/{path}"))
}

impl Attacker {
    pub(super) fn new(index: usize, token: String) -> Attacker {
        Attacker { index, token, grpc: Vec::new(), http: Vec::new() }
    }

    /// Makes one complete call of the method in `row` over gRPC, and one through the gateway if that serves
    /// it. Each must reach the dispatcher, which shows that attacks exercise the method.
    pub(super) async fn prove_served(&self, run: &Run<'_>, place: Place, row: usize) -> Result<(), RunError> {
        let route = &ROUTES[row];
        let received = |world: &mut World| {
            let counts =
                world.threads(place.node)[place.thread].dispatcher.connections().call_stats().counts();
            counts.get(row).map_or(0, |counts| counts.started)
        };
        // Connections from earlier episodes could use up the client's memory.
        let mut prober = Attacker::new(self.index + super::ATTACKERS_MAX as usize, self.token.clone());
        for uses_gateway in [false, true].into_iter().take(1 + usize::from(gateway_path(route).is_some())) {
            let before = received(&mut run.world());
            let tactic = Tactic {
                uses_gateway,
                connections: 1,
                requests: 1,
                padding_bytes: 0,
                is_partial: false,
                cancels: false,
                reading: Reading::Eager,
            };
            prober.send(run, place, route, tactic, None);
            let has_started = run.wait_for(|world| (received(world) > before).then_some(())).await;
            ensure(has_started.is_some(), || format!("{} was not exercised by {tactic:?}", route.path))?;
        }
        prober.disconnect(run);
        Ok(())
    }

    /// Attacks `route` with a random tactic, and with valid, invalid or no credentials.
    pub(super) fn attack(&mut self, run: &Run<'_>, place: Place, route: &Route) {
        let token = match run.below(6) {
            0 => None,
            1 => Some("unknown.99999".to_owned()),
            _ => Some(self.token.clone()),
        };
        let tactic = Tactic::random(run, gateway_path(route).is_some());
        run.record(format_args!("hostile {} {place:?} {} {token:?} {tactic:?}", self.index, route.path));
        self.send(run, place, route, tactic, token.as_deref());
    }

    fn send(&mut self, run: &Run<'_>, place: Place, route: &Route, tactic: Tactic, token: Option<&str>) {
        let (user, padding_bytes) = (user_name(self.index), tactic.padding_bytes as usize);
        let request = random_request(&mut run.rng.borrow_mut(), route, &user, padding_bytes);
        let mut world = run.world();
        let (thread, now) = world.wake_thread(place.node, place.thread);
        if let Some(path) = gateway_path(route).filter(|_| tactic.uses_gateway) {
            let json = serde_json::to_string(&request).expect("a request can be written as JSON");
            let mut bytes = http::request("POST", &path, token, &json);
            bytes.truncate(bytes.len() - if tactic.is_partial { json.len() / 2 } else { 0 });
            let (id, reads) = (ClientId::Hostile(self.index, 0), tactic.reading == Reading::Eager);
            for _ in 0..tactic.connections * tactic.requests {
                self.http.push((place, thread.connect_http(id, bytes.clone(), reads)));
            }
            return;
        }
        let message = request.encode_to_vec();
        for _ in 0..tactic.connections {
            let id = ClientId::Hostile(self.index, self.grpc.len());
            self.grpc.push((place, id));
            let window = if tactic.reading == Reading::OnRequest { 0 } else { 1 << 20 };
            let connection = thread.connection(now, id, || SimulatedConnection::new(tactic.reading, window));
            connection.set_token(token);
            let mut open_stream = None;
            for _ in 0..tactic.requests {
                let stream = if tactic.is_partial {
                    let stream = connection.begin(route.path, 0);
                    connection.send_half(stream, &message);
                    stream
                } else if route.kind == RpcKind::BidiStream {
                    let stream = open_stream.filter(|_| run.below(8) > 0);
                    let stream =
                        *open_stream.insert(stream.unwrap_or_else(|| connection.begin(route.path, 0)));
                    connection.send(stream, &message);
                    stream
                } else {
                    connection.call(route.path, 0, &message)
                };
                if tactic.cancels && run.below(2) == 0 {
                    connection.cancel(stream);
                    open_stream = None;
                }
            }
        }
    }

    /// Closes all connections, which cancels their calls.
    pub(super) fn disconnect(&mut self, run: &Run<'_>) {
        let mut world = run.world();
        for (place, id) in self.grpc.drain(..) {
            world.wake_thread(place.node, place.thread).0.disconnect(id);
        }
        for (place, _connection) in self.http.drain(..) {
            world.wake_thread(place.node, place.thread);
        }
    }
}
