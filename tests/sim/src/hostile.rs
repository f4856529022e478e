//! Hostile clients, which try to exhaust a member's memory or its event loop.
//!
//! An *attack* is a series of bursts of requests that follow one [`Tactic`]. All requests are valid, and none
//! changes the store, so the checker of replies need not know about them. The writes go through the Raft log
//! but take the branch of a transaction that only reads. [`crate::world`] decides when and where each burst
//! is sent. The hostile clients of [`crate::fairness`] call every method and change the store instead.

use bytes::Bytes;
use engine::request::{CompareResult, SortOrder, SortTarget};
use net::pb::etcdserverpb::watch_request::RequestUnion;
use net::pb::etcdserverpb::{self as pb};
use prost::Message;
use storage::disk::pcg::Pcg;

use crate::call::{Compare, CompareTarget, Keys, Op, Range, Request, Txn};
use crate::connection::{Reading, SimulatedConnection};
use crate::{watch_clients, wire};

/// The maximum number of bursts in one attack.
const BURSTS_MAX: u64 = 12;

/// The maximum number of requests in one burst.
const BURST_REQUESTS_MAX: u64 = 24;

/// The maximum length of the padding in one request, in bytes. It is below the limit on requests.
const PADDING_BYTES_MAX: u64 = 40 << 10;

/// A way of attacking a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tactic {
    /// Reads all keys, many times over.
    Ranges,
    /// Reads all keys sorted by value, which makes the server collect them first.
    SortedRanges,
    /// Creates many watchers on one stream, with long keys or from old revisions.
    Watchers,
    /// Opens many streams and sends nothing on them.
    IdleStreams,
    /// Sends large writes without waiting for their responses.
    LargeWrites,
    /// Makes the server hash passwords for a user who does not exist.
    Passwords,
    /// Sends the first half of large messages.
    HalfMessages,
    /// Picks one of the other tactics for each request, and cancels calls at random.
    Cancellations,
}

impl Tactic {
    /// All tactics. The last one mixes the others.
    const ALL: [Tactic; 8] = [
        Tactic::Ranges,
        Tactic::SortedRanges,
        Tactic::Watchers,
        Tactic::IdleStreams,
        Tactic::LargeWrites,
        Tactic::Passwords,
        Tactic::HalfMessages,
        Tactic::Cancellations,
    ];
}

/// One attack of a hostile client.
#[derive(Clone, Debug)]
pub struct Attack {
    /// The kind of requests that the client sends.
    pub tactic: Tactic,
    /// The number of bursts that remain to be sent.
    pub bursts_left: u64,
    /// Whether the client opens a further connection for each burst.
    pub uses_many_connections: bool,
    /// The number of the current connection.
    pub connection: usize,
    reading: Reading,
    window: u32,
    /// The calls on the current connection that the client may cancel.
    streams: Vec<u32>,
    /// The `Watch` call on the current connection.
    watch_stream: Option<u32>,
}

impl Attack {
    /// Draws an attack.
    pub fn new(rng: &mut Pcg) -> Attack {
        Attack {
            tactic: Tactic::ALL[rng.below(Tactic::ALL.len() as u64) as usize],
            bursts_left: 1 + rng.below(BURSTS_MAX),
            reading: [Reading::Eager, Reading::OnRequest, Reading::Never][rng.below(3) as usize],
            window: [0, 20_000, 1 << 30][rng.below(3) as usize],
            uses_many_connections: Pcg::new(rng.clone().next_u64()).one_in(3),
            connection: 0,
            streams: Vec::new(),
            watch_stream: None,
        }
    }

    /// Returns a new connection, and forgets the calls on the previous one.
    pub fn connect(&mut self) -> SimulatedConnection {
        self.streams = Vec::new();
        self.watch_stream = None;
        // A client that has no window to begin with never receives anything to return credit for.
        SimulatedConnection::new(
            if self.window == 0 { Reading::OnRequest } else { self.reading },
            self.window,
        )
    }

    /// Sends one burst on `connection`.
    pub fn send_burst(&mut self, rng: &mut Pcg, connection: &mut SimulatedConnection) {
        self.bursts_left -= 1;
        for _ in 0..1 + rng.below(BURST_REQUESTS_MAX) {
            self.send(self.tactic, rng, connection);
        }
    }

    fn send(&mut self, tactic: Tactic, rng: &mut Pcg, connection: &mut SimulatedConnection) {
        let padding = |rng: &mut Pcg| vec![b'h'; 1 + rng.below(PADDING_BYTES_MAX) as usize];
        let all = Range { serializable: rng.one_in(2), ..Range::new(Keys::all(), 0) };
        let mut call = |op: Op| {
            let (path, message) = wire::encode(&Request::Op(op));
            connection.call(path, 0, &message)
        };
        let stream = match tactic {
            Tactic::Ranges => call(Op::Range(all)),
            Tactic::SortedRanges => {
                call(Op::Range(Range { order: SortOrder::Descend, target: SortTarget::Value, ..all }))
            }
            Tactic::LargeWrites => call(write_without_effect(padding(rng).into(), all)),
            Tactic::Watchers => {
                let stream = *self.watch_stream.get_or_insert_with(|| connection.begin(wire::WATCH, 0));
                let keys = if rng.one_in(3) { Keys::all() } else { Keys::one(padding(rng).into()) };
                let (key, range_end, start_revision) = (keys.key, keys.end, rng.below(3) as i64);
                let create = pb::WatchCreateRequest {
                    key,
                    range_end,
                    start_revision,
                    prev_kv: true,
                    ..Default::default()
                };
                return connection.send(stream, &watch_clients::encode(RequestUnion::CreateRequest(create)));
            }
            Tactic::IdleStreams => {
                connection.begin(wire::KEEP_ALIVE, 0);
                connection.begin(wire::WATCH, 0)
            }
            Tactic::Passwords => {
                let (name, password) = ("h".repeat(padding(rng).len()), "secret".into());
                let request = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
                connection.call("/etcdserverpb.Auth/UserChangePassword", 0, &request.encode_to_vec())
            }
            Tactic::HalfMessages => {
                let stream = connection.begin("/etcdserverpb.KV/Put", 0);
                connection.send_half(stream, &padding(rng));
                stream
            }
            Tactic::Cancellations if self.streams.is_empty() || !rng.one_in(3) => {
                let other = Tactic::ALL[rng.below(Tactic::ALL.len() as u64 - 1) as usize];
                return self.send(other, rng, connection);
            }
            Tactic::Cancellations => {
                let index = rng.below(self.streams.len() as u64) as usize;
                return connection.cancel(self.streams.swap_remove(index));
            }
        };
        self.streams.push(stream);
    }
}

/// Returns a transaction that must be written to the log, but that only ever executes `read`.
fn write_without_effect(value: Bytes, read: Range) -> Op {
    let key = Bytes::from_static(b"hostile");
    let exists = Compare {
        keys: Keys::one(key.clone()),
        result: CompareResult::Greater,
        target: CompareTarget::Version(0),
    };
    Op::Txn(Txn {
        compare: vec![exists],
        success: vec![Op::Put { key, value, prev_kv: false, ignore_value: false, lease: 0 }],
        failure: vec![Op::Range(read)],
    })
}
