//! The Kubernetes mix, which imitates the requests of kube-apiserver in a running cluster.
//!
//! The mix consists of single-object reads, updates guarded by the object's revision, creations and
//! deletions, and list pages. Each client owns its objects, so it can check every response.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::time::{Duration, Instant};

use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{compare, del, del_range, get, op, put, range, txn};
use load::{DRAIN_TIMEOUT, Latencies, LoadMode, Summary, Target, call_once, random_value};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use prost::Message;

use super::connection::{GrpcConnection, poll_connections};
use super::fields::{bytes, number};

const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
const DELETE: &str = "/etcdserverpb.KV/DeleteRange";
/// The key range that contains all objects.
const PODS: &str = "/registry/pods/";
const PODS_END: &str = "/registry/pods0";
/// The number of objects per client.
const OBJECTS: usize = 50;
/// The minimum and maximum size of an object in bytes.
const OBJECT_LEN: [i64; 2] = [300, 2000];
/// The maximum number of keys in a list page.
const PAGE_LIMIT: i64 = 500;

/// The operations of a client and their shares in percent. An update or a deletion of an object that does not
/// exist becomes a creation.
const OPERATIONS: [(Operation, u64); 4] =
    [(Operation::Get, 47), (Operation::Update, 45), (Operation::Delete, 6), (Operation::Page, 2)];

/// A kind of request in the Kubernetes mix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// A linearizable read of one object.
    Get,
    /// A transaction that replaces an object if its revision is unchanged.
    Update,
    /// A transaction that writes an object if it does not exist.
    Create,
    /// A transaction that deletes an object if its revision is unchanged.
    Delete,
    /// A linearizable read of up to 500 objects.
    Page,
}

impl Operation {
    /// Returns the name of this kind of request in reports.
    pub fn name(self) -> &'static str {
        match self {
            Operation::Get => "get",
            Operation::Update => "update",
            Operation::Create => "create",
            Operation::Delete => "delete",
            Operation::Page => "list page",
        }
    }
}

/// The measurements of a run of the Kubernetes mix.
#[derive(Clone, Debug)]
pub struct MixSummary {
    /// The measurements of all requests together.
    pub total: Summary,
    /// The latencies of each kind of request that was sent.
    pub by_operation: BTreeMap<Operation, Latencies>,
}

/// The parameters of a run of the Kubernetes mix.
#[derive(Clone, Copy, Debug)]
pub struct MixPlan {
    /// The number of connections.
    pub connections: usize,
    /// The number of clients on each connection. Each has at most one request in flight.
    pub clients: usize,
    /// Whether all clients are always busy, or requests are sent at a fixed rate.
    pub mode: LoadMode,
    /// The duration of the run.
    pub duration: Duration,
    /// The seed for the random choice of operations, objects and sizes.
    pub seed: u64,
}

/// A run of the Kubernetes mix whose connections are open and whose objects have been created.
pub struct Mix {
    plan: MixPlan,
    connections: Vec<GrpcConnection>,
    /// All clients, grouped by connection.
    clients: Vec<Client>,
    /// The indexes of the clients that have no request in flight.
    idle: VecDeque<usize>,
}

impl std::fmt::Debug for Mix {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mix").field("plan", &self.plan).finish_non_exhaustive()
    }
}

impl Mix {
    /// Connects, deletes the objects of any earlier run, and creates all objects.
    ///
    /// # Errors
    ///
    /// Returns an error if a connection or a request fails.
    pub fn open(target: &Target, plan: &MixPlan) -> io::Result<Mix> {
        call_once(target, DELETE, &del_range(PODS, PODS_END).encode_to_vec())?;
        let connections = (0..plan.connections)
            .map(|_| GrpcConnection::open(target, TXN))
            .collect::<io::Result<Vec<_>>>()?;
        let count = plan.connections * plan.clients;
        let clients = (0..count).map(|number| Client::new(number as u64, plan.seed)).collect();
        let mut mix = Mix { plan: *plan, connections, clients, idle: (0..count).collect() };
        for object in 0..OBJECTS {
            while let Some(client) = mix.idle.pop_front() {
                let conn = &mut mix.connections[client / plan.clients];
                mix.clients[client].send(conn, Operation::Create, object, Instant::now())?;
            }
            let end = Instant::now() + DRAIN_TIMEOUT;
            while mix.idle.len() < count && Instant::now() < end {
                mix.poll_once(end, |_, _| {})?;
            }
        }
        Ok(mix)
    }

    /// Sends requests for the planned duration and returns the measurements.
    ///
    /// At a fixed rate, latency counts from the time at which a request was due. Requests that are still
    /// waiting for a client at the end are sent afterwards, because leaving them out would hide the longest
    /// latencies of a server that has fallen behind.
    ///
    /// # Errors
    ///
    /// Returns an error if a connection or a request fails, or if a response does not match the client's
    /// objects.
    pub fn run(mut self) -> io::Result<MixSummary> {
        let MixPlan { mode, duration, .. } = self.plan;
        let start = Instant::now();
        let end = start + duration;
        let mut latencies = Latencies::default();
        let mut by_operation = BTreeMap::<Operation, Latencies>::new();
        let (mut sent, mut completed) = (0u64, 0u64);
        loop {
            let now = Instant::now();
            // Returns the time at which the request after the first `sent` is due, if there is one.
            let due = |sent: u64| {
                let due = match mode {
                    LoadMode::ClosedLoop { .. } => now,
                    LoadMode::OpenLoop { rate } => start + Duration::from_secs_f64(sent as f64 / rate),
                };
                (due < end).then_some(due)
            };
            // If no client is idle, a due request has to wait, and the wait counts towards its latency.
            while let Some(due) = due(sent).filter(|due| *due <= now)
                && let Some(client) = self.idle.pop_front()
            {
                let conn = &mut self.connections[client / self.plan.clients];
                self.clients[client].send_random(conn, due)?;
                sent += 1;
            }
            let is_finished = due(sent).is_none() && self.idle.len() == self.clients.len();
            if is_finished || now >= end + DRAIN_TIMEOUT {
                break;
            }
            let next = due(sent).filter(|_| !self.idle.is_empty()).unwrap_or(end + DRAIN_TIMEOUT);
            self.poll_once(next, |operation, latency| {
                latencies.add(latency);
                by_operation.entry(operation).or_default().add(latency);
                completed += u64::from(Instant::now() < end);
            })?;
        }
        let failures = (self.clients.len() - self.idle.len()) as u64;
        let operations = latencies.len() as u64;
        let kept_up = match mode {
            LoadMode::ClosedLoop { .. } => true,
            LoadMode::OpenLoop { rate } => completed as f64 > 0.95 * rate * duration.as_secs_f64(),
        };
        let total = Summary {
            completed,
            failures,
            first_failure: None,
            elapsed: duration,
            operations,
            latencies,
            kept_up,
        };
        Ok(MixSummary { total, by_operation })
    }

    /// Waits for responses until `end` at the latest, and calls `record` with the latency of each.
    fn poll_once(&mut self, end: Instant, mut record: impl FnMut(Operation, Duration)) -> io::Result<()> {
        let timeout = end.saturating_duration_since(Instant::now()).min(Duration::from_millis(100));
        let (clients, idle, per_connection) = (&mut self.clients, &mut self.idle, self.plan.clients);
        poll_connections(&mut self.connections, timeout, |connection, _, stream, message| {
            let candidates = &mut clients[connection * per_connection..][..per_connection];
            let at = candidates.iter().position(|client| client.stream == stream);
            let at = at.ok_or_else(|| {
                io::Error::other("received a response on a stream that has no request in flight")
            })?;
            let client = &mut candidates[at];
            record(client.in_flight.0, client.on_response(message)?);
            idle.push_back(connection * per_connection + at);
            Ok(())
        })
    }
}

/// A client that owns a set of objects and has at most one request in flight.
struct Client {
    number: u64,
    random: Random,
    /// The modification revision of each object, or 0 if the object does not exist.
    objects: Vec<i64>,
    stream: u32,
    /// The operation and the object index of the latest request.
    in_flight: (Operation, usize),
    due: Instant,
}

impl Client {
    fn new(number: u64, seed: u64) -> Client {
        Client {
            number,
            random: Random::new(seed << 32 | number),
            objects: vec![0; OBJECTS],
            stream: 0,
            in_flight: (Operation::Get, 0),
            due: Instant::now(),
        }
    }

    fn send_random(&mut self, conn: &mut GrpcConnection, due: Instant) -> io::Result<()> {
        let (operation, _) = OPERATIONS[self.random.weighted(OPERATIONS.iter().map(|(_, weight)| *weight))];
        let object = self.random.below(OBJECTS as u64) as usize;
        let operation = match operation {
            Operation::Update | Operation::Delete if self.objects[object] == 0 => Operation::Create,
            operation => operation,
        };
        self.send(conn, operation, object, due)
    }

    fn send(
        &mut self,
        conn: &mut GrpcConnection,
        operation: Operation,
        object: usize,
        due: Instant,
    ) -> io::Result<()> {
        self.in_flight = (operation, object);
        self.due = due;
        let (key, revision) = (format!("{PODS}{:05}/{object:02}", self.number), self.objects[object]);
        let is_unchanged =
            compare(&*key, CompareTarget::Mod, CompareResult::Equal, TargetUnion::ModRevision(revision));
        self.stream = match operation {
            Operation::Get => {
                conn.start_unary(RANGE, &pb::RangeRequest { limit: 1, ..get(&*key) }.encode_to_vec())?
            }
            Operation::Page => {
                let pods = pb::RangeRequest { limit: PAGE_LIMIT, ..range(&*key, PODS_END) };
                conn.start_unary(RANGE, &pods.encode_to_vec())?
            }
            Operation::Delete => {
                let delete = txn([is_unchanged], [op(del(&*key))], [op(get(&*key))]);
                conn.start_unary(TXN, &delete.encode_to_vec())?
            }
            Operation::Update | Operation::Create => {
                let len = self.random.between(OBJECT_LEN[0], OBJECT_LEN[1]) as usize;
                let write = txn(
                    [is_unchanged],
                    [op(put(&*key, random_value(self.random.bits(), len)))],
                    [op(get(&*key))],
                );
                conn.start_unary(TXN, &write.encode_to_vec())?
            }
        };
        Ok(())
    }

    /// Checks a response, updates the object's revision, and returns the latency since the request was due.
    fn on_response(&mut self, message: &[u8]) -> io::Result<Duration> {
        let (operation, object) = self.in_flight;
        let revision = self.objects[object];
        let store_revision = bytes(message, 1).and_then(|header| number(header, 3)).unwrap_or(0) as i64;
        let is_expected = match operation {
            // Field 4 of a RangeResponse is `count`, and field 2 of a TxnResponse is `succeeded`.
            Operation::Get => number(message, 4).unwrap_or(0) == u64::from(revision != 0),
            Operation::Page => store_revision >= revision,
            Operation::Update | Operation::Create | Operation::Delete => number(message, 2) == Some(1),
        };
        if !is_expected {
            return Err(io::Error::other(format!(
                "unexpected response to {operation:?} for an object at revision {revision}"
            )));
        }
        self.objects[object] = match operation {
            Operation::Get | Operation::Page => revision,
            Operation::Delete => 0,
            Operation::Update | Operation::Create => store_revision,
        };
        self.stream = 0;
        Ok(self.due.elapsed())
    }
}
