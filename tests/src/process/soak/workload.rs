//! The requests of the soak check, modeled on those that API servers send through
//! `etcd/client/v3/kubernetes`.
//!
//! An object is created only if it is absent, and is updated or deleted only if its mod revision is
//! unchanged. Each client owns its objects, so it can predict every response.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::differential::build::{compact, compare, del, get, op, put, range, txn};
use crate::harness::client::Client;
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::random::Random;
use crate::process::{Failure, ensure, range_reader};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::response_op::Response;

use super::Shared;

/// A kind of Kubernetes object.
#[derive(Debug)]
struct Kind {
    prefix: &'static str,
    /// The number of objects that each client maintains.
    each: usize,
    /// The minimum and maximum size of a value, in bytes.
    len: [i64; 2],
}

/// Node leases keep their names. Pods and config maps are deleted and created again under new names.
const NODE_LEASES: Kind = Kind { prefix: "/registry/leases/kube-node-lease/", each: 32, len: [310, 320] };
const PODS: Kind = Kind { prefix: "/registry/pods/", each: 100, len: [1400, 8000] };
const CONFIG_MAPS: Kind = Kind { prefix: "/registry/configmaps/", each: 30, len: [300, 2300] };
const EVENTS: Kind = Kind { prefix: "/registry/events/", each: 0, len: [350, 1000] };

/// The actions of a client, with their relative frequencies.
const STEPS: [(Step, u64); 10] = [
    (Step::Get, 300),
    (Step::Absent, 40),
    (Step::Renew, 300),
    (Step::Change(&PODS), 130),
    (Step::Change(&CONFIG_MAPS), 20),
    (Step::Replace(&PODS), 70),
    (Step::Replace(&CONFIG_MAPS), 30),
    (Step::Tell, 80),
    (Step::Outdated, 26),
    (Step::Page, 4),
];

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Reads one pod.
    Get,
    /// Reads a key that does not exist, which is how an API server learns the current revision.
    Absent,
    /// Updates a node lease object.
    Renew,
    /// Updates an object of the given kind.
    Change(&'static Kind),
    /// Creates an object if the client has too few of the kind, and otherwise deletes one.
    Replace(&'static Kind),
    /// Creates an event that is attached to a lease.
    Tell,
    /// Attempts an update with a stale revision, which must fail and return the current object.
    Outdated,
    /// Reads a page of up to 500 pods, starting at a random namespace.
    Page,
}

/// The key of an object and its expected mod revision.
#[derive(Debug)]
struct Object {
    key: String,
    revision: i64,
}

/// Spawns client `number`, which creates its objects and then performs random actions on the shared schedule.
pub fn worker(address: SocketAddr, number: u64, shared: &Arc<Shared>) -> super::Client {
    shared.spawn(move |shared| {
        let mut worker = Worker {
            client: Client::open(address)?,
            number,
            named: 0,
            random: Random::new(number),
            objects: [&NODE_LEASES, &PODS, &CONFIG_MAPS].map(|kind| (kind.prefix, Vec::new())),
            shared,
        };
        worker.fill()?;
        loop {
            let due = shared.timetable.take();
            if !shared.sleep_until(due) {
                return Ok(());
            }
            shared.journal.note_late(due.elapsed());
            worker.step()?;
        }
    })
}

struct Worker<'a> {
    client: Client,
    number: u64,
    /// The number of object names generated so far.
    named: u64,
    random: Random,
    objects: [(&'static str, Vec<Object>); 3],
    shared: &'a Shared,
}

impl Worker<'_> {
    fn fill(&mut self) -> Result<(), Failure> {
        for kind in [&NODE_LEASES, &PODS, &CONFIG_MAPS] {
            for _ in 0..kind.each {
                self.create(kind)?;
            }
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), Failure> {
        let (step, _) = STEPS[self.random.weighted(STEPS.iter().map(|(_, weight)| *weight))];
        match step {
            Step::Get => self.read(),
            Step::Absent => {
                let request = pb::RangeRequest { limit: 1, ..get("/registry/pods") };
                let answer = self.shared.timed("get of a missing key", || self.client.range(&request))?;
                ensure(answer.kvs.is_empty(), || format!("{answer:?}"))
            }
            Step::Renew => self.change(&NODE_LEASES),
            Step::Change(kind) => self.change(kind),
            Step::Replace(kind) if self.objects(kind).len() < kind.each => self.create(kind),
            Step::Replace(kind) => self.delete(kind),
            Step::Tell => self.tell(),
            Step::Outdated => self.outdated(),
            Step::Page => self.page(),
        }
    }

    fn objects(&mut self, kind: &Kind) -> &mut Vec<Object> {
        let found = self.objects.iter_mut().find(|(prefix, _)| *prefix == kind.prefix);
        &mut found.expect("every kind except events is tracked").1
    }

    /// Returns the index of a random object of `kind`.
    fn any(&mut self, kind: &Kind) -> usize {
        let count = self.objects(kind).len() as u64;
        self.random.below(count) as usize
    }

    fn name(&mut self, kind: &Kind) -> String {
        self.named += 1;
        format!("{}namespace-{}/object-{:08x}", kind.prefix, self.number, self.named)
    }

    fn value(&mut self, kind: &Kind) -> Vec<u8> {
        let len = self.random.between(kind.len[0], kind.len[1]) as usize;
        let mut value = b"k8s\0".to_vec();
        value.extend((0..len / 8).flat_map(|_| self.random.bits().to_le_bytes()));
        value
    }

    fn read(&mut self) -> Result<(), Failure> {
        let at = self.any(&PODS);
        let Object { key, revision } = &self.objects[1].1[at];
        let request = pb::RangeRequest { limit: 1, ..get(key.as_str()) };
        let answer = self.shared.timed("get", || self.client.range(&request))?;
        ensure(answer.kvs.first().is_some_and(|pair| pair.mod_revision == *revision), || {
            format!(
                "{key} should be at {revision}, found {:?}",
                answer.kvs.first().map(|pair| pair.mod_revision)
            )
        })
    }

    fn create(&mut self, kind: &'static Kind) -> Result<(), Failure> {
        let (key, value) = (self.name(kind), self.value(kind));
        let request = txn([is_at(&key, 0)], [op(put(key.as_str(), value))], []);
        let revision = self.written("create", &request)?;
        self.objects(kind).push(Object { key, revision });
        Ok(())
    }

    fn change(&mut self, kind: &'static Kind) -> Result<(), Failure> {
        let (at, value) = (self.any(kind), self.value(kind));
        let Object { key, revision } = &self.objects(kind)[at];
        let request = txn([is_at(key, *revision)], [op(put(key.as_str(), value))], [op(get(key.as_str()))]);
        self.objects(kind)[at].revision = self.written("update", &request)?;
        Ok(())
    }

    fn delete(&mut self, kind: &'static Kind) -> Result<(), Failure> {
        let at = self.any(kind);
        let Object { key, revision } = self.objects(kind).swap_remove(at);
        let request = txn([is_at(&key, revision)], [op(del(key.as_str()))], [op(get(key.as_str()))]);
        self.written("delete", &request).map(drop)
    }

    fn tell(&mut self) -> Result<(), Failure> {
        let lease = self.shared.event_lease.take(&mut self.client, self.shared)?;
        let (key, value) = (self.name(&EVENTS), self.value(&EVENTS));
        let event = pb::PutRequest { lease, ..put(key.as_str(), value) };
        self.written("create with a lease", &txn([is_at(&key, 0)], [op(event)], [])).map(drop)
    }

    fn outdated(&mut self) -> Result<(), Failure> {
        let at = self.any(&PODS);
        let Object { key, revision } = &self.objects[1].1[at];
        let request =
            txn([is_at(key, revision - 1)], [op(put(key.as_str(), "lost"))], [op(get(key.as_str()))]);
        let answer = self.shared.timed("stale update", || self.client.txn(&request))?;
        let told = match answer.responses.first().and_then(|response| response.response.as_ref()) {
            Some(Response::ResponseRange(range)) => range.kvs.first().map(|pair| pair.mod_revision),
            _ => None,
        };
        ensure(!answer.succeeded && told == Some(*revision), || {
            format!("stale update of {key} at {revision} returned {told:?}")
        })
    }

    fn page(&mut self) -> Result<(), Failure> {
        let from = format!("{}namespace-{}/", PODS.prefix, self.random.below(super::WORKERS));
        let request = pb::RangeRequest { limit: 500, ..range(from, end_of(PODS.prefix)) };
        let answer = self.shared.timed("page of 500", || self.client.range(&request))?;
        ensure(answer.count >= answer.kvs.len() as i64 && answer.more == (answer.count > 500), || {
            format!(
                "inconsistent page: {} pods, count {}, more: {}",
                answer.kvs.len(),
                answer.count,
                answer.more
            )
        })
    }

    /// Sends a transaction whose compare must succeed, and returns its revision.
    fn written(&mut self, what: &'static str, request: &pb::TxnRequest) -> Result<i64, Failure> {
        let answer = self.shared.timed(what, || self.client.txn(request))?;
        ensure(answer.succeeded, || format!("{what}: {request:?} got {answer:?}"))?;
        Ok(answer.header.unwrap_or_default().revision)
    }
}

/// The lease that new events share. It is replaced after at most a minute or a thousand events.
#[derive(Debug, Default)]
pub struct EventLease(Mutex<Option<Shares>>);

#[derive(Debug)]
struct Shares {
    id: i64,
    until: Instant,
    left: u32,
}

const SHARES_MAX: u32 = 1000;

impl EventLease {
    /// Returns the lease ID for one more event, granting a new lease if necessary.
    fn take(&self, client: &mut Client, shared: &Shared) -> Result<i64, Failure> {
        let mut current = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let usable = current.as_mut().filter(|lease| lease.left > 0 && Instant::now() < lease.until);
        if let Some(lease) = usable {
            lease.left -= 1;
            return Ok(lease.id);
        }
        let granted = grant(client, shared, shared.event_ttl)?;
        // Stop using the lease long before it expires, even with the short TTL of a short run.
        let until = Instant::now() + Duration::from_secs(shared.event_ttl.min(120) as u64) / 2;
        *current = Some(Shares { id: granted, until, left: SHARES_MAX - 1 });
        Ok(granted)
    }
}

fn grant(client: &mut Client, shared: &Shared, ttl: i64) -> Result<i64, Failure> {
    let request = pb::LeaseGrantRequest { ttl, id: 0 };
    let call = || client.call::<_, pb::LeaseGrantResponse>("/etcdserverpb.Lease/LeaseGrant", &request);
    Ok(shared.timed("grant", call)?.id)
}

fn is_at(key: &str, revision: i64) -> pb::Compare {
    compare(key, CompareTarget::Mod, CompareResult::Equal, TargetUnion::ModRevision(revision))
}

/// Returns the exclusive end of the range of keys under `prefix`, which must end with a slash.
pub fn end_of(prefix: &str) -> String {
    format!("{}0", prefix.trim_end_matches('/'))
}

/// Spawns a client for the periodic requests of an API server: a health check every 2 s, its own lease every
/// 10 s, and the store size every 30 s.
pub fn housekeeper(address: SocketAddr, shared: &Arc<Shared>) -> super::Client {
    shared.spawn(move |shared| {
        let mut client = Client::open(address)?;
        for turn in 0u64.. {
            if !shared.sleep_until(shared.begun + Duration::from_secs(2 * turn)) {
                break;
            }
            let health = pb::RangeRequest { limit: 1, ..get("/registry/health") };
            shared.timed("health", || client.range(&health))?;
            if turn.is_multiple_of(5) {
                let lease = grant(&mut client, shared, 15)?;
                let endpoint = pb::PutRequest { lease, ..put("/registry/masterleases/127.0.0.1", "") };
                shared.timed("master lease", || client.txn(&txn([], [op(endpoint)], [])))?;
            }
            if turn.is_multiple_of(15) {
                shared.timed("status", || client.status())?;
            }
        }
        Ok(())
    })
}

/// Spawns a client that behaves like a starting API server every 30 s: it lists all pods in one response, and
/// the keys of all events.
pub fn lister(address: SocketAddr, shared: &Arc<Shared>) -> super::Client {
    shared.spawn(move |shared| {
        let mut client = Client::open(address)?;
        for turn in 1u64.. {
            if !shared.sleep_until(shared.begun + Duration::from_secs(30 * turn)) {
                break;
            }
            let pods = range(PODS.prefix, end_of(PODS.prefix));
            let events = pb::RangeRequest { keys_only: true, ..range(EVENTS.prefix, end_of(EVENTS.prefix)) };
            for request in [pods, events] {
                let sent = Instant::now();
                range_reader::read(&mut client, &request, || (), |_| Ok(()))?;
                shared.journal.note_list(sent.elapsed());
            }
        }
        Ok(())
    })
}

/// Spawns a client that compacts like kube-apiserver, but every minute instead of every five.
///
/// A transaction on `compact_rev_key` decides which API server compacts. The winner compacts at the revision
/// that was current in the previous round.
pub fn compactor(address: SocketAddr, shared: &Arc<Shared>) -> super::Client {
    shared.spawn(move |shared| {
        let mut client = Client::open(address)?;
        let (mut version, mut last) = (0, 0);
        for minute in 0u64.. {
            if !shared.sleep_until(shared.begun + Duration::from_secs(60 * minute)) {
                break;
            }
            let union = TargetUnion::Version(version);
            let unchanged = compare(VOTE, CompareTarget::Version, CompareResult::Equal, union);
            let request = txn([unchanged], [op(put(VOTE, last.to_string()))], [op(get(VOTE))]);
            let vote = shared.timed("claim compaction", || client.txn(&request))?;
            ensure(vote.succeeded, || format!("another client changed the compaction key: {vote:?}"))?;
            version += 1;
            if last > 0 {
                shared
                    .timed("compact", || client.call::<_, pb::CompactionResponse>(COMPACT, &compact(last)))?;
            }
            last = vote.header.unwrap_or_default().revision;
        }
        Ok(())
    })
}

/// The key through which API servers coordinate compaction.
pub const VOTE: &str = "compact_rev_key";
const COMPACT: &str = "/etcdserverpb.KV/Compact";
