//! Requests of API servers, in the shapes of `etcd/client/v3/kubernetes`: objects are created if they are not there, and
//! updated and deleted if they are as they were last seen. Each client has objects of its own and so knows every answer.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::differential::build::{compact, compare, del, get, op, put, range, txn};
use crate::harness::client::Client;
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::random::Random;
use crate::process::{Failure, ensure, listing};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::response_op::Response;

use super::Shared;

/// What there is of a kind, and how long values are.
#[derive(Debug)]
struct Kind {
    prefix: &'static str,
    each: usize,
    len: [i64; 2],
}

/// Objects for each client. Those of nodes stay, pods and configmaps come and go under new names.
const NODE_LEASES: Kind = Kind { prefix: "/registry/leases/kube-node-lease/", each: 32, len: [310, 320] };
const PODS: Kind = Kind { prefix: "/registry/pods/", each: 100, len: [1400, 8000] };
const CONFIG_MAPS: Kind = Kind { prefix: "/registry/configmaps/", each: 30, len: [300, 2300] };
const EVENTS: Kind = Kind { prefix: "/registry/events/", each: 0, len: [350, 1000] };

/// What a client asks next, each as often as its number says.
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
    /// A pod as it is.
    Get,
    /// The revision of a resource, by a key that nobody has.
    Absent,
    /// A node's lease.
    Renew,
    /// A new value.
    Change(&'static Kind),
    /// One is made if there are too few, else one is deleted.
    Replace(&'static Kind),
    /// An event with a lease.
    Tell,
    /// An update of what has changed since, which must be told so.
    Outdated,
    /// 500 pods from somewhere on.
    Page,
}

/// An object, and the revision that it is to be at.
#[derive(Debug)]
struct Object {
    key: String,
    revision: i64,
}

/// A client of the mix.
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
    /// Names given so far.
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
                let answer = self.shared.timed("get of nothing", || self.client.range(&request))?;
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
        &mut found.expect("all kinds but events are kept").1
    }

    /// The place of one of them.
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
            format!("{key} should be at {revision}: {:?}", answer.kvs.first().map(|pair| pair.mod_revision))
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
        let answer = self.shared.timed("refused update", || self.client.txn(&request))?;
        let told = match answer.responses.first().and_then(|response| response.response.as_ref()) {
            Some(Response::ResponseRange(range)) => range.kvs.first().map(|pair| pair.mod_revision),
            _ => None,
        };
        ensure(!answer.succeeded && told == Some(*revision), || format!("{key} at {revision}: told {told:?}"))
    }

    fn page(&mut self) -> Result<(), Failure> {
        let from = format!("{}namespace-{}/", PODS.prefix, self.random.below(super::WORKERS));
        let request = pb::RangeRequest { limit: 500, ..range(from, end_of(PODS.prefix)) };
        let answer = self.shared.timed("page of 500", || self.client.range(&request))?;
        ensure(answer.count >= answer.kvs.len() as i64 && answer.more == (answer.count > 500), || {
            format!("{} pods of {}, more: {}", answer.kvs.len(), answer.count, answer.more)
        })
    }

    /// The revision of a write whose guard must hold.
    fn written(&mut self, what: &'static str, request: &pb::TxnRequest) -> Result<i64, Failure> {
        let answer = self.shared.timed(what, || self.client.txn(request))?;
        ensure(answer.succeeded, || format!("{what}: {request:?} got {answer:?}"))?;
        Ok(answer.header.unwrap_or_default().revision)
    }
}

/// The lease of the newest events: one for a minute, or for a thousand of them.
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
    /// For one more event.
    fn take(&self, client: &mut Client, shared: &Shared) -> Result<i64, Failure> {
        let mut current = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let usable = current.as_mut().filter(|lease| lease.left > 0 && Instant::now() < lease.until);
        if let Some(lease) = usable {
            lease.left -= 1;
            return Ok(lease.id);
        }
        let granted = grant(client, shared, shared.event_ttl)?;
        // Long before the lease itself ends, in short runs too.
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

/// The first key behind those that start with `prefix`, which ends in a slash.
pub fn end_of(prefix: &str) -> String {
    format!("{}0", prefix.trim_end_matches('/'))
}

/// What an API server does by the clock: health every 2 s, its own lease every 10 s, the size of the store every 30 s.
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

/// An API server that starts: every half a minute all pods in one answer, and the keys of all events.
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
                listing::read(&mut client, &request, || (), |_| Ok(()))?;
                shared.journal.note_list(sent.elapsed());
            }
        }
        Ok(())
    })
}

/// Once a minute, and not every fifth: the key `compact_rev_key` decides which API server compacts, to the revision that was
/// the newest when it last did.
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
            let vote = shared.timed("vote for compaction", || client.txn(&request))?;
            ensure(vote.succeeded, || format!("another one compacts: {vote:?}"))?;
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

/// The key that API servers agree by.
pub const VOTE: &str = "compact_rev_key";
const COMPACT: &str = "/etcdserverpb.KV/Compact";
