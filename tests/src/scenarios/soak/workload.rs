//! The requests of the soak run, modeled on those that API servers send through
//! `etcd/client/v3/kubernetes`.
//!
//! An object is created only if it is absent, and is updated or deleted only if its mod revision is
//! unchanged. Each client owns its objects, so it can predict every response.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::harness::client::Client;
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::random::Random;
use crate::harness::range_reader;
use crate::harness::requests::{compact, compare, del, get, op, put, range, txn};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::response_op::Response;

use super::Shared;

/// A kind of Kubernetes object.
#[derive(Debug)]
struct ObjectKind {
    prefix: &'static str,
    /// The number of objects that each client maintains.
    per_client: usize,
    /// The minimum and maximum size of a value, in bytes.
    len: [i64; 2],
}

/// Node leases keep their names. Pods and config maps are deleted and created again under new names.
const NODE_LEASES: ObjectKind =
    ObjectKind { prefix: "/registry/leases/kube-node-lease/", per_client: 32, len: [310, 320] };
const PODS: ObjectKind = ObjectKind { prefix: "/registry/pods/", per_client: 100, len: [1400, 8000] };
const CONFIG_MAPS: ObjectKind =
    ObjectKind { prefix: "/registry/configmaps/", per_client: 30, len: [300, 2300] };
const EVENTS: ObjectKind = ObjectKind { prefix: "/registry/events/", per_client: 0, len: [350, 1000] };

/// The actions of a client, with their relative frequencies.
const ACTIONS: [(Action, u64); 10] = [
    (Action::Get, 300),
    (Action::GetMissing, 40),
    (Action::RenewNodeLease, 300),
    (Action::Update(&PODS), 130),
    (Action::Update(&CONFIG_MAPS), 20),
    (Action::Replace(&PODS), 70),
    (Action::Replace(&CONFIG_MAPS), 30),
    (Action::CreateEvent, 80),
    (Action::StaleUpdate, 26),
    (Action::Page, 4),
];

#[derive(Clone, Copy, Debug)]
enum Action {
    /// Reads one pod.
    Get,
    /// Reads a key that does not exist, which is how an API server learns the current revision.
    GetMissing,
    /// Updates a node lease object.
    RenewNodeLease,
    /// Updates an object of the given kind.
    Update(&'static ObjectKind),
    /// Creates an object if the client has too few of the kind, and otherwise deletes one.
    Replace(&'static ObjectKind),
    /// Creates an event that is attached to a lease.
    CreateEvent,
    /// Attempts an update with a stale revision, which must fail and return the current object.
    StaleUpdate,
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
pub(super) fn worker(address: SocketAddr, number: u64, shared: &Arc<Shared>) -> super::ClientThread {
    shared.spawn(move |shared| {
        let mut worker = Worker {
            client: Client::open(address)?,
            number,
            name_count: 0,
            random: Random::new(number),
            objects: [&NODE_LEASES, &PODS, &CONFIG_MAPS].map(|kind| (kind.prefix, Vec::new())),
            shared,
        };
        worker.fill()?;
        loop {
            let due = shared.schedule.take();
            if !shared.sleep_until(due) {
                return Ok(());
            }
            shared.latencies.record_send_delay(due.elapsed());
            worker.step()?;
        }
    })
}

struct Worker<'a> {
    client: Client,
    number: u64,
    /// The number of object names generated so far.
    name_count: u64,
    random: Random,
    objects: [(&'static str, Vec<Object>); 3],
    shared: &'a Shared,
}

impl Worker<'_> {
    fn fill(&mut self) -> Result<()> {
        for kind in [&NODE_LEASES, &PODS, &CONFIG_MAPS] {
            for _ in 0..kind.per_client {
                self.create(kind)?;
            }
        }
        Ok(())
    }

    fn step(&mut self) -> Result<()> {
        let (action, _) = ACTIONS[self.random.weighted(ACTIONS.iter().map(|(_, weight)| *weight))];
        match action {
            Action::Get => self.read(),
            Action::GetMissing => {
                let request = pb::RangeRequest { limit: 1, ..get("/registry/pods") };
                let reply = self.shared.timed("get of a missing key", || self.client.range(&request))?;
                ensure!(reply.kvs.is_empty(), "{reply:?}");
                Ok(())
            }
            Action::RenewNodeLease => self.update(&NODE_LEASES),
            Action::Update(kind) => self.update(kind),
            Action::Replace(kind) if self.objects(kind).len() < kind.per_client => self.create(kind),
            Action::Replace(kind) => self.delete(kind),
            Action::CreateEvent => self.create_event(),
            Action::StaleUpdate => self.stale_update(),
            Action::Page => self.page(),
        }
    }

    fn objects(&mut self, kind: &ObjectKind) -> &mut Vec<Object> {
        let found = self.objects.iter_mut().find(|(prefix, _)| *prefix == kind.prefix);
        &mut found.expect("every kind except events is tracked").1
    }

    /// Returns the index of a random object of `kind`.
    fn random_index(&mut self, kind: &ObjectKind) -> usize {
        let count = self.objects(kind).len() as u64;
        self.random.below(count) as usize
    }

    fn name(&mut self, kind: &ObjectKind) -> String {
        self.name_count += 1;
        format!("{}namespace-{}/object-{:08x}", kind.prefix, self.number, self.name_count)
    }

    fn value(&mut self, kind: &ObjectKind) -> Vec<u8> {
        let len = self.random.between(kind.len[0], kind.len[1]) as usize;
        let mut value = b"k8s\0".to_vec();
        value.extend((0..len / 8).flat_map(|_| self.random.bits().to_le_bytes()));
        value
    }

    fn read(&mut self) -> Result<()> {
        let index = self.random_index(&PODS);
        let Object { key, revision } = &self.objects[1].1[index];
        let request = pb::RangeRequest { limit: 1, ..get(key.as_str()) };
        let reply = self.shared.timed("get", || self.client.range(&request))?;
        ensure!(
            reply.kvs.first().is_some_and(|pair| pair.mod_revision == *revision),
            "{key} should be at {revision}, found {:?}",
            reply.kvs.first().map(|pair| pair.mod_revision)
        );
        Ok(())
    }

    fn create(&mut self, kind: &'static ObjectKind) -> Result<()> {
        let (key, value) = (self.name(kind), self.value(kind));
        let request = txn([mod_revision_is(&key, 0)], [op(put(key.as_str(), value))], []);
        let revision = self.commit("create", &request)?;
        self.objects(kind).push(Object { key, revision });
        Ok(())
    }

    fn update(&mut self, kind: &'static ObjectKind) -> Result<()> {
        let (index, value) = (self.random_index(kind), self.value(kind));
        let Object { key, revision } = &self.objects(kind)[index];
        let request =
            txn([mod_revision_is(key, *revision)], [op(put(key.as_str(), value))], [op(get(key.as_str()))]);
        self.objects(kind)[index].revision = self.commit("update", &request)?;
        Ok(())
    }

    fn delete(&mut self, kind: &'static ObjectKind) -> Result<()> {
        let index = self.random_index(kind);
        let Object { key, revision } = self.objects(kind).swap_remove(index);
        let request =
            txn([mod_revision_is(&key, revision)], [op(del(key.as_str()))], [op(get(key.as_str()))]);
        self.commit("delete", &request).map(drop)
    }

    fn create_event(&mut self) -> Result<()> {
        let lease = self.shared.event_lease.take(&mut self.client, self.shared)?;
        let (key, value) = (self.name(&EVENTS), self.value(&EVENTS));
        let event = pb::PutRequest { lease, ..put(key.as_str(), value) };
        self.commit("create with a lease", &txn([mod_revision_is(&key, 0)], [op(event)], [])).map(drop)
    }

    fn stale_update(&mut self) -> Result<()> {
        let index = self.random_index(&PODS);
        let Object { key, revision } = &self.objects[1].1[index];
        let request = txn(
            [mod_revision_is(key, revision - 1)],
            [op(put(key.as_str(), "lost"))],
            [op(get(key.as_str()))],
        );
        let reply = self.shared.timed("stale update", || self.client.txn(&request))?;
        let returned = match reply.responses.first().and_then(|response| response.response.as_ref()) {
            Some(Response::ResponseRange(range)) => range.kvs.first().map(|pair| pair.mod_revision),
            _ => None,
        };
        ensure!(
            !reply.succeeded && returned == Some(*revision),
            "stale update of {key} at {revision} returned {returned:?}"
        );
        Ok(())
    }

    fn page(&mut self) -> Result<()> {
        let from = format!("{}namespace-{}/", PODS.prefix, self.random.below(super::WORKERS));
        let request = pb::RangeRequest { limit: 500, ..range(from, end_of(PODS.prefix)) };
        let reply = self.shared.timed("page of 500", || self.client.range(&request))?;
        ensure!(
            reply.count >= reply.kvs.len() as i64 && reply.more == (reply.count > 500),
            "inconsistent page: {} pods, count {}, more: {}",
            reply.kvs.len(),
            reply.count,
            reply.more
        );
        Ok(())
    }

    /// Sends a transaction whose compare must succeed, and returns its revision.
    fn commit(&mut self, operation: &'static str, request: &pb::TxnRequest) -> Result<i64> {
        let reply = self.shared.timed(operation, || self.client.txn(request))?;
        ensure!(reply.succeeded, "{operation}: {request:?} got {reply:?}");
        Ok(reply.header.unwrap_or_default().revision)
    }
}

/// The lease that new events share. It is replaced after at most a minute or a thousand events.
#[derive(Debug, Default)]
pub(super) struct EventLease(Mutex<Option<SharedLease>>);

#[derive(Debug)]
struct SharedLease {
    id: i64,
    until: Instant,
    uses_left: u32,
}

const EVENTS_PER_LEASE_MAX: u32 = 1000;

impl EventLease {
    /// Returns the lease ID for one more event, granting a new lease if necessary.
    fn take(&self, client: &mut Client, shared: &Shared) -> Result<i64> {
        let mut current = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let usable = current.as_mut().filter(|lease| lease.uses_left > 0 && Instant::now() < lease.until);
        if let Some(lease) = usable {
            lease.uses_left -= 1;
            return Ok(lease.id);
        }
        let granted = grant(client, shared, shared.event_ttl)?;
        // Stop using the lease long before it expires, even with the short TTL of a short run.
        let until = Instant::now() + Duration::from_secs(shared.event_ttl.min(120) as u64) / 2;
        *current = Some(SharedLease { id: granted, until, uses_left: EVENTS_PER_LEASE_MAX - 1 });
        Ok(granted)
    }
}

fn grant(client: &mut Client, shared: &Shared, ttl: i64) -> Result<i64> {
    let request = pb::LeaseGrantRequest { ttl, id: 0 };
    let call = || client.call::<_, pb::LeaseGrantResponse>("/etcdserverpb.Lease/LeaseGrant", &request);
    Ok(shared.timed("grant", call)?.id)
}

fn mod_revision_is(key: &str, revision: i64) -> pb::Compare {
    compare(key, CompareTarget::Mod, CompareResult::Equal, TargetUnion::ModRevision(revision))
}

/// Returns the exclusive end of the range of keys under `prefix`, which must end with a slash.
pub(super) fn end_of(prefix: &str) -> String {
    format!("{}0", prefix.trim_end_matches('/'))
}

/// Spawns a client for the periodic requests of an API server: a health check every 2 s, its own lease every
/// 10 s, and the store size every 30 s.
pub(super) fn periodic_client(address: SocketAddr, shared: &Arc<Shared>) -> super::ClientThread {
    shared.spawn(move |shared| {
        let mut client = Client::open(address)?;
        for tick in 0u64.. {
            if !shared.sleep_until(shared.started + Duration::from_secs(2 * tick)) {
                break;
            }
            let health = pb::RangeRequest { limit: 1, ..get("/registry/health") };
            shared.timed("health", || client.range(&health))?;
            if tick.is_multiple_of(5) {
                let lease = grant(&mut client, shared, 15)?;
                let endpoint = pb::PutRequest { lease, ..put("/registry/masterleases/127.0.0.1", "") };
                shared.timed("master lease", || client.txn(&txn([], [op(endpoint)], [])))?;
            }
            if tick.is_multiple_of(15) {
                shared.timed("status", || client.status())?;
            }
        }
        Ok(())
    })
}

/// Spawns a client that behaves like a starting API server every 30 s: it lists all pods in one response, and
/// the keys of all events.
pub(super) fn lister(address: SocketAddr, shared: &Arc<Shared>) -> super::ClientThread {
    shared.spawn(move |shared| {
        let mut client = Client::open(address)?;
        for tick in 1u64.. {
            if !shared.sleep_until(shared.started + Duration::from_secs(30 * tick)) {
                break;
            }
            let pods = range(PODS.prefix, end_of(PODS.prefix));
            let events = pb::RangeRequest { keys_only: true, ..range(EVENTS.prefix, end_of(EVENTS.prefix)) };
            for request in [pods, events] {
                let sent = Instant::now();
                range_reader::read(&mut client, &request, || (), |_| Ok(()))?;
                shared.latencies.record_list(sent.elapsed());
            }
        }
        Ok(())
    })
}

/// Spawns a client that compacts like kube-apiserver, but every minute instead of every five.
///
/// A transaction on `compact_rev_key` decides which API server compacts. The winner compacts at the revision
/// that was current in the previous round.
pub(super) fn compactor(address: SocketAddr, shared: &Arc<Shared>) -> super::ClientThread {
    shared.spawn(move |shared| {
        let mut client = Client::open(address)?;
        let (mut version, mut last) = (0, 0);
        for minute in 0u64.. {
            if !shared.sleep_until(shared.started + Duration::from_secs(60 * minute)) {
                break;
            }
            let union = TargetUnion::Version(version);
            let unchanged = compare(COMPACT_REV_KEY, CompareTarget::Version, CompareResult::Equal, union);
            let request =
                txn([unchanged], [op(put(COMPACT_REV_KEY, last.to_string()))], [op(get(COMPACT_REV_KEY))]);
            let claim = shared.timed("claim compaction", || client.txn(&request))?;
            ensure!(claim.succeeded, "another client changed the compaction key: {claim:?}");
            version += 1;
            if last > 0 {
                shared
                    .timed("compact", || client.call::<_, pb::CompactionResponse>(COMPACT, &compact(last)))?;
            }
            last = claim.header.unwrap_or_default().revision;
        }
        Ok(())
    })
}

/// The key through which API servers coordinate compaction.
pub(super) const COMPACT_REV_KEY: &str = "compact_rev_key";
const COMPACT: &str = "/etcdserverpb.KV/Compact";
