//! Updates by compare-and-swap, in the form in which kube-apiserver sends them.
//!
//! Each update is a transaction that puts a new value if the `mod_revision` of the object is unchanged, and
//! otherwise reads the object. The objects are updated in turn, in an order that is unrelated to the order of
//! their keys. The generator also compacts the store, and can follow its own updates with a watch.
//!
//! The generator must be the only writer. Every comparison therefore has to succeed, and the watch has to
//! deliver every revision.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::compact;
use load::{Latencies, Summary, Target, key_bytes, random_value};
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};

use super::connection::{GrpcConnection, poll_connections};
use super::fields::{Value, bytes, fields, number};

const TXN: &str = "/etcdserverpb.KV/Txn";
const COMPACT: &str = "/etcdserverpb.KV/Compact";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// At a fixed rate, the updates that are due are sent together at this interval. A system call for each
/// update would take too much CPU time from the server. The wait counts towards the latency. At a lower rate, each
/// update is sent when it is due.
const SEND_INTERVAL: Duration = Duration::from_millis(1);
/// At a fixed rate, the watch may be behind the responses by the updates of this period, or of the latency
/// limit if that is longer.
const WATCH_LAG_MAX: Duration = Duration::from_secs(1);
/// The number of objects that are created at a time. Thousands would make requests to etcd time out.
const CREATIONS_IN_FLIGHT: usize = 512;
/// For the same reason, the updates in flight are limited to the objects that were created in this period, or
/// to [`CREATIONS_IN_FLIGHT`] if that is more.
const IN_FLIGHT_PERIOD: Duration = Duration::from_millis(100);
/// A run fails if a response or an event is outstanding and nothing arrives for this long.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// An update with at least this latency is part of a [`Stall`].
pub const STALL_MIN: Duration = Duration::from_millis(100);

/// The objects and the clients of an update workload.
#[derive(Clone, Copy, Debug)]
pub struct UpdatePlan {
    /// The prefix of all keys. It must end with a slash, and no key with this prefix may exist yet.
    pub prefix: &'static str,
    /// The number of objects, at least 1.
    pub objects: u32,
    /// The size of each value in bytes, at most 16,000.
    pub value_len: usize,
    /// The number of connections for updates. Compactions and the watch have a connection each.
    pub connections: usize,
    /// The maximum number of updates in flight on each connection.
    pub streams: usize,
    /// Whether one watcher watches the prefix. It asks for `prev_kv`, as the watch cache of Kubernetes does up to 1.37.
    pub watch: bool,
    /// The time between compactions. Each run begins with one, and each compaction discards the revisions
    /// that preceded the previous one, as in Kubernetes. `None` means that there are none.
    pub compaction_interval: Option<Duration>,
}

/// Determines when updates are sent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Pace {
    /// The maximum number of updates is always in flight.
    Saturate,
    /// Updates are sent at a fixed rate, and latency counts from the time at which an update was due.
    Fixed {
        /// Updates per second. Must be positive.
        rate: f64,
        /// The limit for the 99th percentile of the latency. The run ends early, and counts as not sustained,
        /// as soon as more than 1% of all planned updates have exceeded it.
        p99_max: Duration,
    },
}

/// The reason why a run at a fixed rate ended early, with the time since the start of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overload {
    /// More than 1% of the planned updates have exceeded the latency limit.
    Latency(Duration),
    /// The watch is more than a second behind the responses.
    WatchLag(Duration),
}

impl std::fmt::Display for Overload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Overload::Latency(time) => write!(f, "too many updates were slow after {time:.0?}"),
            Overload::WatchLag(time) => write!(f, "the watch fell behind after {time:.0?}"),
        }
    }
}

/// A period in which some update was always waiting, each of them for at least [`STALL_MIN`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stall {
    /// The time from when the first of these updates was due until the last had its response.
    pub period: Range<Instant>,
    /// The highest latency among them.
    pub longest: Duration,
}

/// Adds an update to `stalls` that has had its response at `end`, after the given `latency`.
fn record_stall(stalls: &mut Vec<Stall>, end: Instant, latency: Duration) {
    let mut stall = Stall { period: end - latency..end, longest: latency };
    while let Some(earlier) = stalls.pop_if(|earlier| earlier.period.end >= stall.period.start) {
        stall.period.start = stall.period.start.min(earlier.period.start);
        stall.longest = stall.longest.max(earlier.longest);
    }
    stalls.push(stall);
}

/// An update workload whose objects have been created. It can be run any number of times.
pub struct Updates {
    plan: UpdatePlan,
    /// The connections for updates, followed by that for compactions and that of the watch, if any.
    connections: Vec<GrpcConnection>,
    /// For each connection for updates, the object and the due time of each stream in flight.
    in_flight: Vec<HashMap<u32, (u32, Instant)>>,
    /// The limit for the updates in flight on all connections together.
    in_flight_max: usize,
    /// The `mod_revision` of each object, or 0 if the object has not been created.
    revisions: Vec<u64>,
    /// The objects that have no update in flight, starting with the least recently updated.
    idle: VecDeque<u32>,
    /// The highest revision in any response.
    revision: u64,
    /// The revision of the last event, if there is a watch.
    watched: Option<u64>,
    /// The revision of the last compaction, and that for the next one.
    compacted: u64,
    compact_next: u64,
    last_input: Instant,
    overload: Option<Overload>,
    stalls: Vec<Stall>,
    /// The buffer in which requests are encoded.
    message: Vec<u8>,
}

impl std::fmt::Debug for Updates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Updates").field("plan", &self.plan).finish_non_exhaustive()
    }
}

impl Updates {
    /// Connects, creates all objects, and starts the watch if the plan has one.
    ///
    /// # Errors
    ///
    /// Returns an error if a connection or a request fails, or if one of the objects exists already.
    pub fn open(target: &Target, plan: &UpdatePlan) -> io::Result<Updates> {
        // All handshakes complete while the objects are created. A server would not wait until the first run.
        let paths =
            std::iter::repeat_n(TXN, plan.connections).chain([COMPACT]).chain(plan.watch.then_some(WATCH));
        let mut updates = Updates {
            plan: *plan,
            connections: paths.map(|path| GrpcConnection::open(target, path)).collect::<io::Result<_>>()?,
            in_flight: vec![HashMap::default(); plan.connections],
            in_flight_max: CREATIONS_IN_FLIGHT,
            revisions: vec![0; plan.objects as usize],
            idle: (0..plan.objects).collect(),
            revision: 0,
            watched: None,
            compacted: 0,
            compact_next: 0,
            last_input: Instant::now(),
            overload: None,
            stalls: Vec::new(),
            message: Vec::new(),
        };
        let (start, mut sent) = (Instant::now(), 0);
        while sent < plan.objects || !updates.is_settled() {
            let now = Instant::now();
            while sent < plan.objects && updates.try_send(now)? {
                sent += 1;
            }
            updates.poll_once(SILENCE_MAX, |_| {})?;
        }
        let created_per_period = f64::from(plan.objects) * IN_FLIGHT_PERIOD.div_duration_f64(start.elapsed());
        updates.in_flight_max = CREATIONS_IN_FLIGHT.max(created_per_period as usize);
        if plan.watch {
            let conn = &mut updates.connections[plan.connections + 1];
            let stream = conn.start_stream();
            conn.send_message(stream, &create_watcher(plan.prefix, updates.revision + 1))?;
            updates.watched = Some(updates.revision);
        }
        Ok(updates)
    }

    /// Sends updates for `duration`, waits for all responses and events, and returns the measurements.
    ///
    /// [`Summary::kept_up`] is false if a fixed rate exceeded its latency limit, or if the watch fell more
    /// than a second behind.
    ///
    /// # Errors
    ///
    /// Returns an error if a connection, a request or a comparison fails, or if an event is missing.
    pub fn run(&mut self, pace: Pace, duration: Duration) -> io::Result<Summary> {
        self.run_until(pace, duration, || false)
    }

    /// Works like [`Updates::run`], but ends before `duration` as soon as `is_done` returns true.
    ///
    /// # Errors
    ///
    /// See [`Updates::run`].
    pub fn run_until(
        &mut self,
        pace: Pace,
        duration: Duration,
        is_done: impl Fn() -> bool,
    ) -> io::Result<Summary> {
        let start = Instant::now();
        let mut end = start + duration;
        self.last_input = start;
        let mut latencies = Latencies::default();
        let (mut sent, mut slow) = (0u64, 0u64);
        self.overload = None;
        self.stalls.clear();
        let (mut next_send, mut next_compaction) = (start, start);
        loop {
            let (now, kept_up) = (Instant::now(), self.overload.is_none());
            if is_done() {
                end = end.min(now);
            }
            // Returns the time at which the update after the first `sent` is due, if there is one. Updates
            // that are overdue at the end are still sent, because they have the longest latencies.
            let due = |sent: u64| {
                let due = match pace {
                    Pace::Saturate => now,
                    Pace::Fixed { rate, .. } => start + Duration::from_secs_f64(sent as f64 / rate),
                };
                (kept_up && due < end).then_some(due)
            };
            if let Some(interval) =
                self.plan.compaction_interval.filter(|_| now >= next_compaction && now < end)
            {
                self.compact()?;
                next_compaction += interval;
            }
            if pace == Pace::Saturate || now >= next_send {
                while let Some(due) = due(sent).filter(|due| *due <= now)
                    && self.try_send(due)?
                {
                    sent += 1;
                }
                next_send = match (pace, due(sent)) {
                    (Pace::Fixed { rate, .. }, Some(due))
                        if rate * SEND_INTERVAL.as_secs_f64() < 1.0 && due > now =>
                    {
                        due
                    }
                    _ => now + SEND_INTERVAL,
                };
            }
            if due(sent).is_none() && self.is_settled() {
                break;
            }
            self.poll_once(next_send.saturating_duration_since(now), |latency| {
                latencies.add(latency);
                slow += u64::from(matches!(pace, Pace::Fixed { p99_max, .. } if latency >= p99_max));
            })?;
            if let Pace::Fixed { rate, p99_max } = pace
                && kept_up
            {
                let watch_lag = self.watched.map_or(0, |watched| self.revision.saturating_sub(watched));
                if slow as f64 > 0.01 * rate * duration.as_secs_f64() {
                    self.overload = Some(Overload::Latency(start.elapsed()));
                } else if watch_lag as f64 > rate * WATCH_LAG_MAX.max(p99_max).as_secs_f64() {
                    self.overload = Some(Overload::WatchLag(start.elapsed()));
                }
            }
        }
        Ok(Summary {
            completed: sent,
            failures: 0,
            first_failure: None,
            elapsed: start.elapsed(),
            operations: sent,
            latencies,
            kept_up: self.overload.is_none(),
        })
    }

    /// Returns why the latest run ended early, if it did.
    pub fn overload(&self) -> Option<Overload> {
        self.overload
    }

    /// Returns the stalls of the latest run, in order.
    pub fn stalls(&self) -> &[Stall] {
        &self.stalls
    }

    /// Returns whether all responses and all events have arrived.
    fn is_settled(&self) -> bool {
        self.idle.len() == self.revisions.len()
            && self.connections[self.plan.connections].in_flight() == 0
            && self.watched.is_none_or(|watched| watched == self.revision)
    }

    /// Queues an update of the next object. Returns false if no connection can take one now.
    fn try_send(&mut self, due: Instant) -> io::Result<bool> {
        let UpdatePlan { prefix, value_len, connections, streams, .. } = self.plan;
        let is_within_limit = self.revisions.len() - self.idle.len() < self.in_flight_max;
        let Some(&object) = self.idle.front().filter(|_| is_within_limit) else { return Ok(false) };
        let mut candidates = (0..connections).map(|offset| (object as usize + offset) % connections);
        // The estimate leaves room for three copies of the key and for the framing.
        let len = value_len + 3 * prefix.len() + 128;
        let has_room = |&at: &usize| self.in_flight[at].len() < streams && self.connections[at].can_send(len);
        let Some(index) = candidates.find(has_room) else { return Ok(false) };
        self.idle.pop_front();
        let revision = self.revisions[object as usize];
        let value = random_value(revision << 32 | u64::from(object), value_len);
        encode_update(&mut self.message, [prefix.as_bytes(), &key_bytes(object.into())], revision, value);
        let stream = self.connections[index].start_unary(TXN, &self.message)?;
        self.in_flight[index].insert(stream, (object, due));
        Ok(true)
    }

    /// Starts a compaction, unless the previous one is still in flight.
    fn compact(&mut self) -> io::Result<()> {
        let conn = &mut self.connections[self.plan.connections];
        if conn.in_flight() > 0 {
            return Ok(());
        }
        if self.compact_next > self.compacted {
            conn.start_unary(COMPACT, &compact(self.compact_next as i64).encode_to_vec())?;
            self.compacted = self.compact_next;
        }
        // Only revisions whose events have arrived are discarded, so the watcher is never canceled.
        self.compact_next = self.watched.unwrap_or(self.revision);
        Ok(())
    }

    /// Waits for input for at most `limit`, checks it, and calls `record` with the latency of each update.
    fn poll_once(&mut self, limit: Duration, mut record: impl FnMut(Duration)) -> io::Result<()> {
        let updaters = self.plan.connections;
        poll_connections(&mut self.connections, limit, |index, _, stream, message| {
            self.last_input = Instant::now();
            if index < updaters {
                let (object, due) = self.in_flight[index].remove(&stream).ok_or_else(|| {
                    io::Error::other("received a response on a stream that has no update in flight")
                })?;
                let revision = revision_of_update(message)?;
                self.revisions[object as usize] = revision;
                self.revision = self.revision.max(revision);
                self.idle.push_back(object);
                let latency = self.last_input.saturating_duration_since(due);
                if latency >= STALL_MIN {
                    record_stall(&mut self.stalls, self.last_input, latency);
                }
                record(latency);
            } else if let Some(watched) = self.watched.as_mut().filter(|_| index > updaters) {
                *watched = check_events(message, *watched, self.plan.value_len)?;
            }
            Ok(())
        })?;
        if self.last_input.elapsed() >= SILENCE_MAX && !self.is_settled() {
            return Err(io::Error::other(format!(
                "the server sent nothing for {SILENCE_MAX:?}: {} updates have no response, the last response \
                 has revision {}, and the last event has revision {:?}",
                self.revisions.len() - self.idle.len(),
                self.revision,
                self.watched
            )));
        }
        Ok(())
    }
}

/// Replaces the contents of `out` with a TxnRequest that puts `value` if the key has the `mod_revision`
/// `revision`, and otherwise reads the key. The key is given in two parts.
///
/// The request is encoded by hand because building it from structs would take nine allocations.
fn encode_update(out: &mut Vec<u8>, key: [&[u8]; 2], revision: u64, value: &[u8]) {
    let field_len = |len: usize| 1 + encoded_len_varint(len as u64) + len;
    let begin = |out: &mut Vec<u8>, field: u8, len: usize| {
        out.push(field << 3 | 2);
        encode_varint(len as u64, out);
    };
    let key_len = key[0].len() + key[1].len();
    let push_key = |out: &mut Vec<u8>, field: u8| {
        begin(out, field, key_len);
        key.iter().for_each(|part| out.extend_from_slice(part));
    };
    out.clear();
    // `compare`, with the fields `target` (MOD), `key` and `mod_revision`.
    begin(out, 1, 2 + field_len(key_len) + 1 + encoded_len_varint(revision));
    out.extend([2 << 3, 2]);
    push_key(out, 3);
    out.push(6 << 3);
    encode_varint(revision, out);
    // `success`, with a `request_put`.
    let put_len = field_len(key_len) + field_len(value.len());
    begin(out, 2, field_len(put_len));
    begin(out, 2, put_len);
    push_key(out, 1);
    begin(out, 2, value.len());
    out.extend_from_slice(value);
    // `failure`, with a `request_range`.
    begin(out, 3, field_len(field_len(key_len)));
    begin(out, 1, field_len(key_len));
    push_key(out, 1);
}

/// Returns the revision in a TxnResponse. Fails if the comparison did not succeed.
fn revision_of_update(response: &[u8]) -> io::Result<u64> {
    // Field 1 is the header, whose field 3 is the revision. Field 2 is `succeeded`.
    let revision = bytes(response, 1).and_then(|header| number(header, 3));
    revision.filter(|_| number(response, 2) == Some(1)).ok_or_else(|| {
        io::Error::other("a compare-and-swap failed although no other client has changed its object")
    })
}

fn create_watcher(prefix: &str, start_revision: u64) -> Vec<u8> {
    let create = pb::WatchCreateRequest {
        key: prefix.to_owned().into(),
        range_end: format!("{}0", prefix.trim_end_matches('/')).into(),
        start_revision: start_revision as i64,
        prev_kv: true,
        ..Default::default()
    };
    let union = pb::watch_request::RequestUnion::CreateRequest(create);
    pb::WatchRequest { request_union: Some(union) }.encode_to_vec()
}

/// Checks that the events of a WatchResponse continue without a gap after the revision `watched`, and that
/// each has a new and a previous value of `value_len` bytes. Returns the revision of the last event.
fn check_events(response: &[u8], mut watched: u64, value_len: usize) -> io::Result<u64> {
    // Field 4 is `canceled` and field 11 is `events`. An event has `kv` in field 2 and `prev_kv` in field 3.
    // A key-value pair has `mod_revision` in field 3 and `value` in field 5.
    for field in fields(response) {
        match field {
            (4, Value::Number(1)) => {
                let reason = pb::WatchResponse::decode(response).map(|response| response.cancel_reason);
                return Err(io::Error::other(format!("the server canceled the watcher: {reason:?}")));
            }
            (11, Value::Bytes(event)) => {
                let pairs = [2, 3].map(|field| bytes(event, field).unwrap_or_default());
                let revision = number(pairs[0], 3).unwrap_or(0);
                if revision != watched + 1 {
                    let text = format!("the watch delivered revision {revision} after revision {watched}");
                    return Err(io::Error::other(text));
                }
                if pairs.iter().any(|pair| bytes(pair, 5).unwrap_or_default().len() != value_len) {
                    let text =
                        format!("the event of revision {revision} lacks its value or the previous one");
                    return Err(io::Error::other(text));
                }
                watched = revision;
            }
            _ => {}
        }
    }
    Ok(watched)
}

#[cfg(test)]
mod tests {
    use kontiki_tests::harness::proto::mvccpb::{Event, KeyValue};
    use kontiki_tests::harness::requests::{compare, get, op, put, txn};
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};

    use super::*;

    #[test]
    fn slow_updates_that_overlap_are_one_stall() {
        let origin = Instant::now();
        let at = |ms| origin + Duration::from_millis(ms);
        let mut stalls = Vec::new();
        for (end, latency) in [(300, 290), (301, 150), (600, 100)] {
            record_stall(&mut stalls, at(end), Duration::from_millis(latency));
        }
        let stall =
            |from, to, longest| Stall { period: at(from)..at(to), longest: Duration::from_millis(longest) };
        assert_eq!(stalls, [stall(10, 301, 290), stall(500, 600, 100)]);
    }

    #[test]
    fn update_is_encoded_as_prost_would_encode_it() {
        let mut message = Vec::new();
        for (revision, value_len) in [(0, 1), (127, 120), (1 << 40, 4096)] {
            let value = random_value(7, value_len);
            encode_update(&mut message, [b"a/", b"b"], revision, value);
            let union = TargetUnion::ModRevision(revision as i64);
            let is_unchanged = compare("a/b", CompareTarget::Mod, CompareResult::Equal, union);
            assert_eq!(
                message,
                txn([is_unchanged], [op(put("a/b", value))], [op(get("a/b"))]).encode_to_vec()
            );
        }
    }

    #[test]
    fn failed_comparison_is_an_error() {
        let header = Some(pb::ResponseHeader { revision: 9, ..Default::default() });
        let response = |succeeded| pb::TxnResponse { header, succeeded, responses: vec![] }.encode_to_vec();
        assert_eq!(revision_of_update(&response(true)).unwrap(), 9);
        assert!(revision_of_update(&response(false)).is_err());
    }

    #[test]
    fn missing_repeated_and_incomplete_events_are_errors() {
        let pair = |mod_revision| KeyValue { mod_revision, value: vec![1, 2].into(), ..Default::default() };
        let check = |revisions: &[i64], prev_kv: Option<KeyValue>| {
            let event = |&revision| Event { r#type: 0, kv: Some(pair(revision)), prev_kv: prev_kv.clone() };
            let events = revisions.iter().map(event).collect();
            check_events(&pb::WatchResponse { events, ..Default::default() }.encode_to_vec(), 4, 2).ok()
        };
        assert_eq!(check(&[], None), Some(4));
        assert_eq!(check(&[5, 6], Some(pair(1))), Some(6));
        assert_eq!(check(&[5, 7], Some(pair(1))), None);
        assert_eq!(check(&[4], Some(pair(1))), None);
        assert_eq!(check(&[5], None), None);
        let canceled = pb::WatchResponse { canceled: true, ..Default::default() };
        assert!(check_events(&canceled.encode_to_vec(), 4, 2).is_err());
    }
}
