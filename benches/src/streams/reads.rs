//! Range reads over many keys: counts of all keys, and paginated lists like those of Kubernetes clients.

use std::io;
use std::time::{Duration, Instant};

use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use load::{Latencies, Summary, Target, key_bytes};
use prost::Message;

use super::connection::{GrpcConnection, poll_connections};
use super::fields::{Value, bytes, fields, number};

const PATH: &str = "/etcdserverpb.KV/Range";
/// This range contains all keys from [`key_bytes`]. The keys that other scenarios write are outside it.
const FIRST: &[u8] = b"0";
const END: &[u8] = b"g";
/// How long a run waits after its end for the reads in flight. It is long because etcd needs 0.2 s of CPU
/// time to count a million keys.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The type of range read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadKind {
    /// Counts all keys and checks the result.
    Count,
    /// Lists all keys in pages of the given size. Each page starts after the last key of the previous page
    /// and is read at the revision of the first page.
    Pages(u64),
    /// Lists like [`ReadKind::Pages`], but counts each key as an operation instead of each page.
    Keys(u64),
}

/// The parameters of a run of range reads.
#[derive(Clone, Copy, Debug)]
pub struct ReadPlan {
    /// The type of read.
    pub kind: ReadKind,
    /// The number of keys in the store.
    pub keys: u64,
    /// The number of connections.
    pub connections: usize,
    /// The number of readers on each connection. Each has one read in flight.
    pub readers: usize,
    /// The duration of the run.
    pub duration: Duration,
    /// The seed for the key at which each reader starts its first list.
    pub seed: u64,
}

/// Sends range reads for the planned duration and returns the measurements.
///
/// # Errors
///
/// Returns an error if a connection or a read fails, if a count is wrong, or if a page is incomplete.
pub fn run_reads(target: &Target, plan: &ReadPlan) -> io::Result<Summary> {
    let mut connections =
        (0..plan.connections).map(|_| GrpcConnection::open(target, PATH)).collect::<io::Result<Vec<_>>>()?;
    let mut random = Random::new(plan.seed);
    let mut readers = Vec::new();
    for conn in &mut connections {
        for _ in 0..plan.readers {
            let mut reader = Reader::new(plan.kind, plan.keys, random.below(plan.keys));
            reader.send_next(conn)?;
            readers.push(reader);
        }
    }
    let start = Instant::now();
    let end = start + plan.duration;
    let (mut latencies, mut operations) = (Latencies::default(), 0);
    let mut poll_once = |end: Instant, repeat: bool, operations: &mut u64| {
        let timeout = end.saturating_duration_since(Instant::now()).min(Duration::from_millis(100));
        poll_connections(&mut connections, timeout, |index, conn, stream, message| {
            let candidates = &mut readers[index * plan.readers..][..plan.readers];
            let reader = candidates.iter_mut().find(|reader| reader.stream == stream);
            let reader = reader.ok_or_else(|| {
                io::Error::other("received a response on a stream that has no read in flight")
            })?;
            latencies.add(reader.sent.elapsed());
            *operations += reader.on_response(message)?;
            if repeat { reader.send_next(conn) } else { Ok(()) }
        })?;
        Ok::<usize, io::Error>(connections.iter().map(GrpcConnection::in_flight).sum())
    };
    while Instant::now() < end {
        poll_once(end, true, &mut operations)?;
    }
    let (elapsed, completed) = (start.elapsed(), operations);
    let drain_deadline = Instant::now() + DRAIN_TIMEOUT;
    let mut failures = usize::MAX;
    while failures > 0 && Instant::now() < drain_deadline {
        failures = poll_once(drain_deadline, false, &mut operations)?;
    }
    Ok(Summary {
        completed,
        failures: failures as u64,
        first_failure: None,
        elapsed,
        operations,
        latencies,
        kept_up: true,
    })
}

/// A client that sends one read after another.
struct Reader {
    kind: ReadKind,
    keys: u64,
    /// The key at which the next page starts.
    next_key: Vec<u8>,
    /// The revision of the current list, or 0 until its first page has arrived.
    revision: i64,
    stream: u32,
    sent: Instant,
}

impl Reader {
    fn new(kind: ReadKind, keys: u64, first: u64) -> Reader {
        let next_key = match kind {
            ReadKind::Count => FIRST.to_vec(),
            ReadKind::Pages(_) | ReadKind::Keys(_) => key_bytes(first).to_vec(),
        };
        Reader { kind, keys, next_key, revision: 0, stream: 0, sent: Instant::now() }
    }

    fn send_next(&mut self, conn: &mut GrpcConnection) -> io::Result<()> {
        self.sent = Instant::now();
        self.stream = conn.start_unary(PATH, &self.request().encode_to_vec())?;
        Ok(())
    }

    fn request(&self) -> pb::RangeRequest {
        let range = pb::RangeRequest {
            key: self.next_key.clone().into(),
            range_end: END.into(),
            ..Default::default()
        };
        match self.kind {
            ReadKind::Count => pb::RangeRequest { count_only: true, ..range },
            ReadKind::Pages(limit) | ReadKind::Keys(limit) => {
                pb::RangeRequest { limit: limit as i64, revision: self.revision, ..range }
            }
        }
    }

    /// Checks a response and advances to the next page, or to a new list after the last page. Returns the
    /// number of operations that the response completes.
    fn on_response(&mut self, message: &[u8]) -> io::Result<u64> {
        let fail = |text: String| Err(io::Error::other(format!("{:?}: {text}", self.kind)));
        let limit = match self.kind {
            ReadKind::Count => {
                let count = number(message, 4).unwrap_or(0);
                return if count == self.keys {
                    Ok(1)
                } else {
                    fail(format!("the server counted {count} keys instead of {}", self.keys))
                };
            }
            ReadKind::Pages(limit) | ReadKind::Keys(limit) => limit,
        };
        let (mut kvs, mut last) = (0, &[][..]);
        for (field, value) in fields(message) {
            if let (2, Value::Bytes(kv)) = (field, value) {
                kvs += 1;
                last = kv;
            }
        }
        let more = number(message, 3).is_some_and(|more| more != 0);
        if more && kvs < limit {
            return fail(format!("a page that is not the last has only {kvs} keys"));
        }
        if more {
            let header = bytes(message, 1).unwrap_or_default();
            if self.revision == 0 {
                self.revision = number(header, 3).unwrap_or(0) as i64;
            }
            self.next_key = [bytes(last, 1).unwrap_or_default(), &[0]].concat();
        } else {
            self.next_key = FIRST.to_vec();
            self.revision = 0;
        }
        Ok(if self.kind == ReadKind::Keys(limit) { kvs } else { 1 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(keys: &[&str], more: bool) -> Vec<u8> {
        let kv = |key: &&str| kontiki_tests::harness::proto::mvccpb::KeyValue {
            key: key.as_bytes().to_vec().into(),
            ..Default::default()
        };
        let header = pb::ResponseHeader { revision: 9, ..Default::default() };
        let kvs = keys.iter().map(kv).collect();
        pb::RangeResponse { header: Some(header), kvs, more, count: 3 }.encode_to_vec()
    }

    #[test]
    fn next_page_starts_after_the_last_key_at_the_same_revision() {
        let mut reader = Reader::new(ReadKind::Pages(2), 3, 0);
        assert_eq!((&reader.request().key[..], reader.request().limit), (&key_bytes(0)[..], 2));
        reader.on_response(&page(&["a", "b"], true)).unwrap();
        assert_eq!((&reader.request().key[..], reader.request().revision), (&b"b\0"[..], 9));
        reader.on_response(&page(&["c"], false)).unwrap();
        assert_eq!((&reader.request().key[..], reader.request().revision), (FIRST, 0));
        assert!(
            reader.on_response(&page(&["c"], true)).is_err(),
            "a short page with `more` set must be rejected"
        );
    }

    #[test]
    fn wrong_count_is_an_error() {
        let mut reader = Reader::new(ReadKind::Count, 3, 1);
        assert!(reader.request().count_only);
        reader.on_response(&page(&[], false)).unwrap();
        reader.keys = 4;
        assert!(reader.on_response(&page(&[], false)).is_err());
    }
}
