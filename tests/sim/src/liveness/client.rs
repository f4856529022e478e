//! A client that behaves like etcd's Go client, with all endpoints or with one.
//!
//! It starts writes and linearizable reads at a steady rate, without waiting for earlier ones. It also watches
//! all keys, keeps one lease alive, and lets others expire. A read is retried after `Unavailable`, but a write
//! only once, and only if its stream was refused. A stream that ends is opened again on the next connection.

use std::collections::BTreeMap;
use std::ops;
use std::time::Duration;

use bytes::Bytes;
use engine::error::Code;
use engine::request::CompareResult;
use net::pb::etcdserverpb::{self as pb, watch_request::RequestUnion};
use net::pb::mvccpb::event::EventType;
use storage::disk::pcg::Pcg;

use super::balancer::{Balancer, Channel};
use super::service_checker::{EXPIRING_TTL, ServiceChecker};
use crate::call::{Compare, CompareTarget, Keys, Op, Range, Reply, Request, Txn};
use crate::connection::{CallFailure, EndedCall};
use crate::world::World;
use crate::{watch_clients, wire};

/// The number of keys that the clients write and read.
const KEY_COUNT: u64 = 12;

/// The sizes of the values, in bytes. The large one does not fit into a packet.
const VALUE_BYTES: [usize; 3] = [20, 20, 3_000];

/// The mean time between two requests of a client.
const REQUEST_INTERVAL: Duration = Duration::from_millis(200);

/// The time after which a client gives up a request, as `etcdctl` does.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The time between two renewals, and from the end of their stream to the next one, as in the Go client.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);

/// The time between two grants of a lease that is left to expire.
const GRANT_INTERVAL: Duration = Duration::from_secs(3);

/// The TTL of the lease that a client keeps alive, in seconds. It is longer than any run.
const KEPT_TTL_SECONDS: i64 = 600;

/// The age from which a connection on which a call is refused must have received GOAWAY.
const REFUSING_AGE_MAX: Duration = Duration::from_secs(5);

/// The requests that the clients of a run start by themselves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Load {
    /// The clients only keep their streams open.
    Idle,
    /// The clients put small values, and read.
    SmallPuts,
    /// The clients put small and large values, and read.
    Puts,
    /// Each write also compares the previous value, which apply may have to read from the disk.
    Transactions,
}

#[derive(Debug)]
enum Purpose {
    /// A request, with the revision that was acknowledged before it began.
    Request(Request, i64),
    Watch,
    Renewals,
}

#[derive(Debug)]
struct Call {
    purpose: Purpose,
    started_at: Duration,
    /// The connection and the stream of the current attempt, if there is one.
    stream: Option<(Channel, u32)>,
    /// The earliest time of the next attempt, or of the next renewal.
    due: Duration,
    /// Whether gRPC has used its only transparent retry.
    is_retried: bool,
}

/// One client.
#[derive(Debug)]
pub(super) struct Client {
    index: usize,
    rng: Pcg,
    balancer: Balancer,
    /// The open calls by their tags.
    calls: BTreeMap<usize, Call>,
    call_count: usize,
    next_request_at: Duration,
    next_grant_at: Duration,
    /// The revision up to which the watch has delivered all events.
    watched_revision: i64,
}

impl Client {
    /// Creates a client whose endpoints are `nodes`.
    pub(super) fn new(index: usize, nodes: ops::Range<usize>, seed: u64, now: Duration) -> Client {
        let mut client = Client {
            index,
            rng: Pcg::new(seed),
            balancer: Balancer::new(index, nodes),
            calls: BTreeMap::new(),
            call_count: 0,
            next_request_at: now,
            next_grant_at: now + GRANT_INTERVAL * index as u32 / 2,
            watched_revision: 1,
        };
        client.start(now, Purpose::Watch);
        client.start(
            now,
            Purpose::Request(Request::Grant { id: client.kept_lease(), ttl: KEPT_TTL_SECONDS }, 0),
        );
        client
    }

    fn kept_lease(&self) -> i64 {
        1 + self.index as i64
    }

    fn start(&mut self, now: Duration, purpose: Purpose) {
        self.call_count += 1;
        self.calls.insert(
            self.call_count,
            Call { purpose, started_at: now, stream: None, due: now, is_retried: false },
        );
    }

    /// Starts a put of a random key with a value of `value_bytes`.
    pub(super) fn start_put(&mut self, now: Duration, value_bytes: usize) {
        let key = self.random_key();
        self.start(now, Purpose::Request(Request::Op(put(key, value_bytes, 0)), 0));
    }

    fn random_key(&mut self) -> Bytes {
        format!("k{}", self.rng.below(KEY_COUNT)).into()
    }

    /// Handles what the members have sent, and sends what is due.
    ///
    /// # Errors
    ///
    /// Returns a message if `checker` rejects what the client has seen.
    pub(super) fn act(
        &mut self,
        world: &mut World,
        load: Load,
        checker: &mut ServiceChecker,
    ) -> Result<(), String> {
        let now = world.elapsed();
        self.receive(world, checker)?;
        self.balancer.update(world, &mut self.rng);
        if load != Load::Idle {
            self.start_requests(now, load, checker.acknowledged_revision());
        }
        self.send(world);

        let mut timed_out = Vec::new();
        for (tag, call) in &self.calls {
            if let (Purpose::Renewals, Some((channel, _))) = (&call.purpose, call.stream) {
                checker.on_renewing(now, self.index, channel.node);
            }
            let Purpose::Request(request, _) = &call.purpose else { continue };
            checker.check_pending(
                now,
                call.started_at,
                call.stream.map(|(channel, _)| channel.node),
                request,
            )?;
            timed_out.extend((now > call.started_at + REQUEST_TIMEOUT).then_some(*tag));
        }
        for tag in timed_out {
            if let Some((channel, stream)) = self.calls.remove(&tag).and_then(|call| call.stream)
                && let Some(connection) = channel.write(world)
            {
                connection.cancel(stream);
            }
        }
        checker.check_watch(now, self.index, self.watched_revision)
    }

    fn start_requests(&mut self, now: Duration, load: Load, acknowledged: i64) {
        if now >= self.next_grant_at {
            self.next_grant_at = now + GRANT_INTERVAL;
            let id = (self.kept_lease() << 32) + self.call_count as i64;
            self.start(now, Purpose::Request(Request::Grant { id, ttl: EXPIRING_TTL.as_secs() as i64 }, 0));
        }
        if now < self.next_request_at {
            return;
        }
        self.next_request_at = now + REQUEST_INTERVAL * self.rng.below(200) as u32 / 100;
        let (key, value_bytes) = (self.random_key(), VALUE_BYTES[self.rng.below(3) as usize]);
        let op = match load {
            _ if self.rng.one_in(2) => Op::Range(Range::new(Keys::one(key), 0)),
            Load::Idle | Load::SmallPuts => put(key, VALUE_BYTES[0], 0),
            Load::Puts => put(key, value_bytes, 0),
            Load::Transactions => {
                let (keys, target) = (Keys::one(key.clone()), CompareTarget::Value(Bytes::new()));
                let ops = vec![put(key, value_bytes, 0)];
                let compare = vec![Compare { keys, result: CompareResult::NotEqual, target }];
                Op::Txn(Txn { compare, success: ops.clone(), failure: ops })
            }
        };
        self.start(now, Purpose::Request(Request::Op(op), acknowledged));
    }

    /// Begins the attempts and sends the renewals that are due. A call waits while no connection is ready.
    fn send(&mut self, world: &mut World) {
        let (now, renewal) = (world.elapsed(), Request::Renew(self.kept_lease()));
        for (tag, call) in self.calls.iter_mut().filter(|(_, call)| now >= call.due) {
            if call.stream.is_none()
                && let Some(channel) = self.balancer.pick()
                && let Some(connection) = channel.write(world)
            {
                let stream = match &call.purpose {
                    Purpose::Request(request, _) => {
                        let (path, message) = wire::encode(request);
                        connection.call(path, *tag, &message)
                    }
                    Purpose::Renewals => connection.begin_with_leader(wire::KEEP_ALIVE, *tag),
                    Purpose::Watch => {
                        let stream = connection.begin_with_leader(wire::WATCH, *tag);
                        let Keys { key, end: range_end } = Keys::all();
                        let start_revision = self.watched_revision + 1;
                        let create =
                            pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
                        connection.send(stream, &watch_clients::encode(RequestUnion::CreateRequest(create)));
                        stream
                    }
                };
                call.stream = Some((channel, stream));
            }
            if let (Purpose::Renewals, Some((channel, stream))) = (&call.purpose, call.stream)
                && let Some(connection) = channel.write(world)
            {
                connection.send(stream, &wire::encode(&renewal).1);
                call.due = now + RENEWAL_INTERVAL;
            }
        }
    }

    fn receive(&mut self, world: &mut World, checker: &mut ServiceChecker) -> Result<(), String> {
        let (now, mut ended, mut messages) = (world.elapsed(), Vec::new(), Vec::new());
        for (&tag, call) in &self.calls {
            let Some((channel, stream)) = call.stream else { continue };
            match channel.read(world) {
                None => {
                    let failure =
                        CallFailure::Status(Code::Unavailable as u32, "the connection was closed".into());
                    ended.push(EndedCall { tag, messages: Vec::new(), status: Err(failure) });
                }
                Some(_) if matches!(call.purpose, Purpose::Request(..)) => {}
                Some(connection) => messages.push((tag, connection.take_messages(stream))),
            }
        }
        for channel in self.balancer.channels() {
            ended.extend(std::iter::from_fn(|| channel.read(world)?.poll_ended()));
        }
        for (tag, messages) in messages {
            self.on_stream_messages(now, tag, messages, checker)?;
        }
        for ended in ended {
            let (index, EndedCall { tag, status, .. }) = (self.index, &ended);
            let node = self.calls.get(tag).and_then(|call| call.stream).map(|(channel, _)| channel.node);
            world.trace.record(format_args!(
                "{} client {index} call {tag} on {node:?}: {status:?}\n",
                now.as_micros()
            ));
            // A read is also reset in this way if it fails in the middle of its response.
            if let Some(&Call { stream: Some((channel, _)), started_at, ref purpose, .. }) =
                self.calls.get(tag)
                && matches!(purpose, Purpose::Request(request, _) if request.as_write().is_some())
                && status.as_ref().is_err_and(CallFailure::is_refused_stream)
                && started_at > channel.opened_at + REFUSING_AGE_MAX
                && channel.read(world).is_some_and(|connection| !connection.is_going_away())
            {
                return Err(format!("a call was refused without GOAWAY on the old {channel:?}"));
            }
            if let Some(node) = node {
                self.on_ended(now, node, ended, checker)?;
            }
        }
        Ok(())
    }

    fn on_stream_messages(
        &mut self,
        now: Duration,
        tag: usize,
        messages: Vec<Bytes>,
        checker: &mut ServiceChecker,
    ) -> Result<(), String> {
        for message in messages {
            if matches!(self.calls[&tag].purpose, Purpose::Renewals) {
                checker.on_renewed(
                    now,
                    self.index,
                    wire::parse::<pb::LeaseKeepAliveResponse>(message).ttl,
                )?;
                continue;
            }
            let response: pb::WatchResponse = wire::parse(message);
            if response.canceled {
                return Err(format!("a watcher was cancelled: {response:?}"));
            }
            // Every revision of a run changes exactly one key.
            for event in response.events {
                let is_delete = event.r#type() == EventType::Delete;
                let kv = event.kv.expect("an event has a key");
                self.watched_revision += 1;
                if kv.mod_revision != self.watched_revision {
                    let expected = self.watched_revision;
                    return Err(format!("a watcher got revision {} in place of {expected}", kv.mod_revision));
                }
                if is_delete {
                    checker.on_expired(kv.key);
                }
            }
        }
        Ok(())
    }

    fn on_ended(
        &mut self,
        now: Duration,
        node: usize,
        EndedCall { tag, mut messages, status }: EndedCall,
        checker: &mut ServiceChecker,
    ) -> Result<(), String> {
        let call = self.calls.get_mut(&tag).expect("the caller has found the call");
        call.stream = None;
        let Purpose::Request(request, acknowledged) = &call.purpose else {
            call.due = now;
            if matches!(call.purpose, Purpose::Renewals) {
                call.due += RENEWAL_INTERVAL;
                checker.on_renewals_ended(now, self.index, node);
            }
            return self.on_stream_messages(now, tag, messages, checker);
        };
        let (request, acknowledged, started_at) = (request.clone(), *acknowledged, call.started_at);
        if checker.may_be_silent(now, node) {
            // The wait at this member does not count against the one that gets the next attempt.
            call.started_at = now;
        }
        let is_retried = std::mem::replace(&mut call.is_retried, true);
        if !status.as_ref().is_err_and(|failure| may_retry(&request, failure, is_retried)) {
            self.calls.remove(&tag);
        }
        if let Err(failure) = status {
            return checker.check_failure(now, started_at, node, &request, &failure);
        }
        match (wire::decode(&request, messages.remove(0)), request) {
            (Reply::Range { revision, .. }, _) if revision < acknowledged => {
                return Err(format!(
                    "a stale reply has revision {revision}, but {acknowledged} was acknowledged"
                ));
            }
            (Reply::Put { revision, .. } | Reply::Txn { revision, .. }, request) => {
                checker.on_written(now, node, revision);
                if let Request::Op(Op::Put { key, lease: 1.., .. }) = request {
                    checker.on_attached(now, key);
                }
            }
            (_, Request::Grant { id, .. }) if id == self.kept_lease() => self.start(now, Purpose::Renewals),
            // After a slow grant, the lease may expire before the put arrives.
            (_, Request::Grant { id, .. }) if now < started_at + EXPIRING_TTL / 4 => {
                let op = put(format!("lease{id}").into(), VALUE_BYTES[0], id);
                self.start(now, Purpose::Request(Request::Op(op), 0));
            }
            _ => {}
        }
        Ok(())
    }
}

fn put(key: Bytes, value_bytes: usize, lease: i64) -> Op {
    Op::Put { key, value: vec![b'v'; value_bytes].into(), prev_kv: false, ignore_value: false, lease }
}

/// Returns whether the Go client sends `request` again after `failure`.
fn may_retry(request: &Request, failure: &CallFailure, is_retried: bool) -> bool {
    let is_read = matches!(request, Request::Op(Op::Range(_)));
    match *failure {
        CallFailure::Reset(_) => failure.is_refused_stream() && (is_read || !is_retried),
        CallFailure::Api(error) => is_read && error.code() == Code::Unavailable,
        CallFailure::Status(code, _) => is_read && code == Code::Unavailable as u32,
    }
}
