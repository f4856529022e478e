//! Watch event delivery.
//!
//! A fixed number of puts is in flight, and a put counts as in flight until every watcher of its key has
//! received the event. The measured rate is therefore the rate of delivered events, and a server cannot
//! improve it by letting its watchers fall behind.

use std::collections::VecDeque;
use std::io;
use std::time::{Duration, Instant};

use kontiki_tests::harness::proto::etcdserverpb as pb;
use load::{
    DRAIN_TIMEOUT, KEY_LEN, Latencies, LoadConnection, Method, Summary, Target, UnaryConnection, Workload,
    flush_and_wait,
};
use prost::Message;

use super::connection::{GrpcConnection, poll_connections};
use super::fields::{Value, fields};

const PATH: &str = "/etcdserverpb.Watch/Watch";
const KEY_PREFIX: &str = "watch/";
/// The end of the range of keys that start with [`KEY_PREFIX`].
const KEY_END: &str = "watch0";
/// The number of keys that are written when all watchers watch the whole prefix.
const SHARED_KEYS: u64 = 1000;
/// How long the creation of all watchers may take.
const CREATE_TIMEOUT: Duration = Duration::from_secs(30);

/// The keys that each watcher watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchScope {
    /// Every watcher watches the same prefix, so each put causes one event per watcher.
    SharedPrefix,
    /// Every watcher watches a key of its own, so each put causes one event.
    OwnKey,
}

/// The parameters of a run of watch events.
#[derive(Clone, Copy, Debug)]
pub struct WatchPlan {
    /// The total number of watchers.
    pub watchers: usize,
    /// The number of connections for watchers, each with one watch stream. The puts use an additional
    /// connection.
    pub connections: usize,
    /// The keys that each watcher watches.
    pub scope: WatchScope,
    /// The number of puts in flight.
    pub puts: usize,
    /// The size of each value in bytes.
    pub value_len: usize,
    /// The duration of the run.
    pub duration: Duration,
}

/// A run whose watchers have been created and that has not sent any puts yet.
pub struct Watchers {
    plan: WatchPlan,
    streams: Vec<GrpcConnection>,
    puts: UnaryConnection,
    deliveries: Deliveries,
    sent: u64,
}

impl std::fmt::Debug for Watchers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watchers").field("plan", &self.plan).finish_non_exhaustive()
    }
}

impl Watchers {
    /// Creates the watchers and waits until the server has confirmed all of them.
    ///
    /// # Errors
    ///
    /// Returns an error if a connection fails, if the server cancels a watcher, or if the creation takes more
    /// than 30 seconds.
    pub fn open(target: &Target, plan: &WatchPlan) -> io::Result<Watchers> {
        let mut streams = (0..plan.connections)
            .map(|_| GrpcConnection::open(target, PATH))
            .collect::<io::Result<Vec<_>>>()?;
        for conn in &mut streams {
            conn.start_stream();
        }
        let mut created = 0;
        let mut requested = 0;
        let deadline = Instant::now() + CREATE_TIMEOUT;
        while created < plan.watchers {
            // Watchers are created in batches so that the requests fit into the flow-control windows.
            while requested < plan.watchers.min(created + CREATE_BATCH) {
                streams[requested % plan.connections]
                    .send_message(1, &create(plan.scope, requested as u64))?;
                requested += 1;
            }
            poll_connections(&mut streams, Duration::from_millis(100), |_, _, _, message| {
                created += usize::from(Response::parse(message)?.created);
                Ok(())
            })?;
            if Instant::now() > deadline {
                return Err(io::Error::other(format!(
                    "only {created} watchers were created within {CREATE_TIMEOUT:?}"
                )));
            }
        }
        let workload = Workload { method: Method::Put, prefix: "", keys: 0, value_len: plan.value_len };
        let puts = UnaryConnection::open(target, &workload)?;
        Ok(Watchers { plan: *plan, streams, puts, deliveries: Deliveries::new(plan), sent: 0 })
    }

    /// Sends puts for the planned duration, waits for the remaining events, and returns the measurements. An
    /// operation is one event, and the latency is the time from a put to its last event.
    ///
    /// # Errors
    ///
    /// Returns an error if a connection fails, if the server cancels a watcher, or if an unexpected event
    /// arrives.
    pub fn run(mut self) -> io::Result<Summary> {
        let start = Instant::now();
        let end = start + self.plan.duration;
        while Instant::now() < end {
            while self.deliveries.waiting.len() < self.plan.puts && self.puts.can_send() {
                self.put();
            }
            self.poll_once(end)?;
        }
        let (elapsed, completed) = (start.elapsed(), self.deliveries.events);
        let drain_deadline = Instant::now() + DRAIN_TIMEOUT;
        while !self.deliveries.waiting.is_empty() && Instant::now() < drain_deadline {
            self.poll_once(drain_deadline)?;
        }
        let (failures, failure) = self.puts.failures();
        Ok(Summary {
            completed,
            failures: failures + self.deliveries.waiting.len() as u64,
            first_failure: failure.map(str::to_owned),
            elapsed,
            operations: self.deliveries.events,
            latencies: self.deliveries.latencies,
            kept_up: true,
        })
    }

    fn put(&mut self) {
        let keys = match self.plan.scope {
            WatchScope::SharedPrefix => SHARED_KEYS,
            WatchScope::OwnKey => self.plan.watchers as u64,
        };
        let now = Instant::now();
        self.puts.request_key(&key(self.sent % keys), now);
        self.deliveries.waiting.push_back(PendingPut { sent: now, events: 0 });
        self.sent += 1;
    }

    /// Flushes the queued puts and processes the available responses and events.
    fn poll_once(&mut self, end: Instant) -> io::Result<()> {
        let timeout = end.saturating_duration_since(Instant::now()).min(Duration::from_millis(100));
        // Only events complete a put, so the put connection is polled without waiting.
        flush_and_wait(std::iter::once(self.puts.socket()), Duration::ZERO)?;
        self.puts.receive(&mut |_| {})?;
        let (deliveries, connections) = (&mut self.deliveries, self.plan.connections);
        poll_connections(&mut self.streams, timeout, |connection, _, _, message| {
            let response = Response::parse(message)?;
            // Watchers were assigned to the connections round-robin, and the server numbers the watchers of
            // each stream from 0.
            let watcher = response.watcher as usize * connections + connection;
            (0..response.events).try_for_each(|_| deliveries.on_event(watcher))
        })
    }
}

/// The maximum number of unconfirmed create requests, over all streams.
const CREATE_BATCH: usize = 1000;

/// Tracks which puts have been delivered to all of their watchers.
struct Deliveries {
    /// The number of events that each watcher has received.
    event_counts: Vec<u64>,
    scope: WatchScope,
    /// The puts from the oldest incompletely delivered one onwards.
    waiting: VecDeque<PendingPut>,
    /// The sequence number of the put at the front of `waiting`.
    first: u64,
    events: u64,
    latencies: Latencies,
}

struct PendingPut {
    sent: Instant,
    events: usize,
}

impl Deliveries {
    fn new(plan: &WatchPlan) -> Deliveries {
        Deliveries {
            event_counts: vec![0; plan.watchers],
            scope: plan.scope,
            waiting: VecDeque::new(),
            first: 0,
            events: 0,
            latencies: Latencies::default(),
        }
    }

    /// Records an event for `watcher`. Puts cycle through the keys in order, so the watcher's event count
    /// identifies the put. Fails if no put in flight can have caused the event.
    fn on_event(&mut self, watcher: usize) -> io::Result<()> {
        let unknown =
            || io::Error::other(format!("watcher {watcher} received an event that matches no put in flight"));
        let (watchers, event_count) =
            (self.event_counts.len() as u64, self.event_counts.get_mut(watcher).ok_or_else(unknown)?);
        let (put, needed) = match self.scope {
            WatchScope::SharedPrefix => (*event_count, watchers as usize),
            WatchScope::OwnKey => (*event_count * watchers + watcher as u64, 1),
        };
        *event_count += 1;
        let slot = put.checked_sub(self.first).ok_or_else(unknown)?;
        let waiting = self.waiting.get_mut(slot as usize).ok_or_else(unknown)?;
        waiting.events += 1;
        self.events += 1;
        if waiting.events == needed {
            self.latencies.add(waiting.sent.elapsed());
        }
        while self.waiting.front().is_some_and(|put| put.events == needed) {
            self.waiting.pop_front();
            self.first += 1;
        }
        Ok(())
    }
}

/// The fields of a WatchResponse that the benchmark needs.
struct Response {
    watcher: u64,
    created: bool,
    events: usize,
}

impl Response {
    /// Parses a response. Fails if it reports that the watcher was canceled.
    fn parse(message: &[u8]) -> io::Result<Response> {
        let mut response = Response { watcher: 0, created: false, events: 0 };
        for (field, value) in fields(message) {
            match (field, value) {
                (2, Value::Number(watcher)) => response.watcher = watcher,
                (3, Value::Number(created)) => response.created = created != 0,
                (4, Value::Number(1)) => {
                    let text = pb::WatchResponse::decode(message).map(|response| response.cancel_reason);
                    return Err(io::Error::other(format!("the server canceled a watcher: {text:?}")));
                }
                (11, Value::Bytes(_)) => response.events += 1,
                _ => {}
            }
        }
        Ok(response)
    }
}

fn key(number: u64) -> [u8; KEY_LEN] {
    let text = format!("{KEY_PREFIX}{number:0width$}", width = KEY_LEN - KEY_PREFIX.len());
    text.into_bytes().try_into().expect("the key number has at most 10 digits")
}

fn create(scope: WatchScope, watcher: u64) -> Vec<u8> {
    let create = match scope {
        WatchScope::SharedPrefix => {
            pb::WatchCreateRequest { key: KEY_PREFIX.into(), range_end: KEY_END.into(), ..Default::default() }
        }
        WatchScope::OwnKey => {
            pb::WatchCreateRequest { key: key(watcher).to_vec().into(), ..Default::default() }
        }
    };
    let union = pb::watch_request::RequestUnion::CreateRequest(create);
    pb::WatchRequest { request_union: Some(union) }.encode_to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deliveries(scope: WatchScope, puts: usize) -> Deliveries {
        let plan =
            WatchPlan { watchers: 3, connections: 1, scope, puts, value_len: 0, duration: Duration::ZERO };
        let mut deliveries = Deliveries::new(&plan);
        deliveries.waiting.extend((0..puts).map(|_| PendingPut { sent: Instant::now(), events: 0 }));
        deliveries
    }

    #[test]
    fn put_on_a_shared_prefix_completes_when_all_watchers_have_its_event() {
        let mut deliveries = deliveries(WatchScope::SharedPrefix, 2);
        for (watcher, waiting) in [(0, 2), (0, 2), (1, 2), (2, 1), (2, 1), (1, 0)] {
            deliveries.on_event(watcher).unwrap();
            assert_eq!(deliveries.waiting.len(), waiting, "after watcher {watcher}");
        }
        assert_eq!((deliveries.events, deliveries.latencies.len()), (6, 2));
        assert!(deliveries.on_event(0).is_err());
    }

    #[test]
    fn put_on_a_single_watched_key_completes_with_one_event() {
        let mut deliveries = deliveries(WatchScope::OwnKey, 4);
        // The fourth put is the second one to the key of watcher 0.
        for (watcher, waiting) in [(2, 4), (0, 3), (0, 3), (1, 0)] {
            deliveries.on_event(watcher).unwrap();
            assert_eq!(deliveries.waiting.len(), waiting, "after watcher {watcher}");
        }
        assert_eq!(deliveries.latencies.len(), 4);
    }

    #[test]
    fn watch_response_is_parsed_and_cancellation_is_an_error() {
        let event =
            pb::WatchResponse { watch_id: 5, events: vec![Default::default(); 2], ..Default::default() };
        let response = Response::parse(&event.encode_to_vec()).unwrap();
        assert_eq!((response.watcher, response.created, response.events), (5, false, 2));
        let cancelled = pb::WatchResponse { canceled: true, ..Default::default() };
        assert!(Response::parse(&cancelled.encode_to_vec()).is_err());
        assert_eq!(&key(42), b"watch/0000000042");
    }
}
