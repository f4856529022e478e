//! Writes the data of the damage tests, and compares a member's responses with what was acknowledged.
//!
//! There is one writer and each write has a revision of its own, so the list of writes determines every
//! correct response.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::{Result, anyhow};
use bytes::Bytes;

use kontiki_tests::harness::client::{Client, Reply};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::proto::mvccpb::KeyValue;
use kontiki_tests::harness::requests::{compare, del, op, put, range, txn};
use kontiki_tests::harness::wait::wait_until;
use kontiki_tests::harness::watch::{Watch, watch_range};
use kontiki_tests::harness::wire::Status;

use super::WAIT_TIMEOUT;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};

/// A text that occurs in only one key. No key near it is written after the template has been built, so its
/// index page stays in use.
pub(super) const UNCHANGED_KEY_TEXT: &str = "/name-099";

/// The number of keys that are written first. Their values fill several chunks of the history.
const KEYS: usize = 200;
const VALUE_BYTES: usize = 3000;
const LEASE: i64 = 7;
/// The TTL of the lease in seconds, which is long enough never to expire.
const LEASE_TTL: i64 = 1_000_000;
/// The revision of an empty store.
const EMPTY_REVISION: i64 = 1;

/// The stage in which a value was written. Each value begins with the tag of its phase.
#[derive(Clone, Copy, Debug)]
pub(super) enum Phase {
    /// The value is overwritten before the compaction.
    Compacted,
    /// The value is older than the compaction and still current, so reclaim moves it to another segment.
    Unchanged,
    /// The value is newer than the compaction, and in the newest checkpoint.
    Checkpointed,
    /// The value is newer than the newest checkpoint, so only the WAL has it durably.
    Recent,
    /// The value is written after the damage.
    AfterDamage,
}

impl Phase {
    pub(super) fn tag(self) -> &'static str {
        match self {
            Phase::Compacted => "<compacted>",
            Phase::Unchanged => "<unchanged>",
            Phase::Checkpointed => "<checkpointed>",
            Phase::Recent => "<recent>",
            Phase::AfterDamage => "<after damage>",
        }
    }
}

/// The reason why a member could not be shown to hold all data.
#[derive(Debug)]
pub(super) enum ReadError {
    /// A request failed. The member may serve it later.
    Unavailable(String),
    /// A response was wrong.
    Wrong(String),
}

fn response<R>(what: &str, reply: Reply<R>) -> Result<R, ReadError> {
    let unavailable = |reason: String| ReadError::Unavailable(format!("{what}: {reason}"));
    reply
        .map_err(|error| unavailable(error.to_string()))?
        .map_err(|status| unavailable(format!("{status:?}")))
}

fn connect(address: SocketAddr) -> Result<Client, ReadError> {
    response("connect", Client::open(address).map(Ok))
}

fn require(condition: bool, message: impl FnOnce() -> String) -> Result<(), ReadError> {
    if condition { Ok(()) } else { Err(ReadError::Wrong(message())) }
}

/// Repeats a request to an intact member until it succeeds. It can fail during an election.
fn retry<R>(what: &str, address: SocketAddr, mut call: impl FnMut(&mut Client) -> Reply<R>) -> Result<R> {
    let mut result = Err(ReadError::Unavailable(what.to_owned()));
    wait_until(WAIT_TIMEOUT, || {
        result = connect(address).and_then(|mut client| response(what, call(&mut client)));
        result.is_ok()
    });
    result.map_err(|error| anyhow!("the member at {address} does not serve: {error:?}"))
}

/// Returns one of the keys that are written first. They are long, so that they fill several index pages.
fn key(number: usize) -> String {
    format!("key/{number:03}/{}/name-{number:03}", "k".repeat(400))
}

fn all_keys() -> pb::RangeRequest {
    range("\0", "\0")
}

/// The acknowledged writes of a cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct Data {
    /// The key-value pair of each write's watch event, in revision order. A delete has version 0.
    events: Vec<KeyValue>,
    compacted: i64,
}

impl Data {
    pub(super) fn revision(&self) -> i64 {
        EMPTY_REVISION + self.events.len() as i64
    }

    /// Writes the first version of every key, and grants the lease.
    pub(super) fn write_initial(&mut self, address: SocketAddr) -> Result<()> {
        retry("grant a lease", address, |client| {
            if time_to_live(client)?.is_ok_and(|lease| lease.granted_ttl == LEASE_TTL) {
                return Ok(Ok(pb::LeaseGrantResponse::default()));
            }
            client
                .call("/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { id: LEASE, ttl: LEASE_TTL })
        })?;
        (0..KEYS).try_for_each(|number| {
            let phase = if number % 3 == 0 { Phase::Unchanged } else { Phase::Compacted };
            self.write(address, &key(number), Some(phase), if number % 30 == 0 { LEASE } else { 0 })
        })
    }

    /// Deletes two thirds of the keys and compacts, which makes reclaim start a second history segment.
    pub(super) fn delete_and_compact(&mut self, addresses: &[SocketAddr]) -> Result<()> {
        for number in (0..KEYS).filter(|number| number % 3 != 0) {
            self.write(addresses[0], &key(number), None, 0)?;
        }
        self.compacted = self.revision() - addresses.len() as i64;
        self.finish_reclaim(addresses)
    }

    /// Makes each of the members at `addresses` finish its reclaim and store the hash parts of its finished chunks.
    ///
    /// A member that starts without those parts reads their chunks in order to hash them. It would then serve from
    /// its copy in memory, and no read would find damage to the file.
    ///
    /// Each member gets a physical compaction of one more revision. `Defragment` would also purge the first segment,
    /// which the older copies of the directories must share with the newer ones.
    pub(super) fn finish_reclaim(&mut self, addresses: &[SocketAddr]) -> Result<()> {
        for &address in addresses {
            // The compaction waits only for the parts of the chunks that are in memory, and a hash loads the others.
            self.hash(address)?;
            self.compacted += 1;
            retry("compact", address, |client| {
                let is_repeated = |status: &Status| status.message.contains("compacted");
                let reply = client.compact(self.compacted, true)?.map(drop);
                Ok(reply.or_else(|status| if is_repeated(&status) { Ok(()) } else { Err(status) }))
            })?;
        }
        Ok(())
    }

    /// Makes `count` writes to a few keys, so that each has several versions. Some are deletes, and some
    /// attach the lease.
    pub(super) fn write_versions(&mut self, address: SocketAddr, phase: Phase, count: usize) -> Result<()> {
        for _ in 0..count {
            let revision = self.revision();
            let key = format!("versions/{}", revision % 7);
            let is_delete = revision % 10 == 0 && self.current(&key).is_some();
            let lease = if revision % 4 == 0 { LEASE } else { 0 };
            self.write(address, &key, Some(phase).filter(|_| !is_delete), lease)?;
        }
        Ok(())
    }

    fn current(&self, key: &str) -> Option<&KeyValue> {
        self.events.iter().rfind(|event| event.key == key.as_bytes()).filter(|event| event.version > 0)
    }

    /// Puts a value of `phase`, or deletes the key if there is none. The write is conditional on the key's
    /// previous revision, so it takes effect once even if it has to be repeated.
    fn write(&mut self, address: SocketAddr, key: &str, phase: Option<Phase>, lease: i64) -> Result<()> {
        let (revision, previous) = (self.revision() + 1, self.current(key));
        let mut event = KeyValue { key: key.to_owned().into(), mod_revision: revision, ..Default::default() };
        let mut operation = op(del(key));
        if let Some(phase) = phase {
            let text = format!("{} {revision} ", phase.tag());
            event.value = text.repeat(VALUE_BYTES / text.len()).into();
            event.create_revision = previous.map_or(revision, |previous| previous.create_revision);
            event.version = previous.map_or(0, |previous| previous.version) + 1;
            event.lease = lease;
            operation = op(pb::PutRequest { lease, ..put(key, event.value.clone()) });
        }
        let expected = TargetUnion::ModRevision(previous.map_or(0, |previous| previous.mod_revision));
        let request =
            txn([compare(key, CompareTarget::Mod, CompareResult::Equal, expected)], [operation], []);
        let header = retry("write", address, |client| client.txn(&request))?.header.unwrap_or_default();
        assert_eq!(header.revision, revision, "a write of {key} returned the wrong revision");
        self.events.push(event);
        Ok(())
    }

    fn state_at(&self, revision: i64) -> Vec<&KeyValue> {
        let events = self.events.iter().take_while(|event| event.mod_revision <= revision);
        let newest: BTreeMap<&Bytes, &KeyValue> = events.map(|event| (&event.key, event)).collect();
        newest.into_values().filter(|event| event.version > 0).collect()
    }

    /// Returns the hash of the current revision from an intact member, after that member has applied it.
    pub(super) fn hash(&self, address: SocketAddr) -> Result<u32> {
        retry("count", address, |client| client.range(&pb::RangeRequest { count_only: true, ..all_keys() }))?;
        Ok(retry("hash", address, |client| client.hash_kv(self.revision()))?.hash)
    }

    /// Checks that a list of all keys is the state at the revision that it claims, and returns that revision.
    fn check_list(&self, client: &mut Client, request: &pb::RangeRequest) -> Result<i64, ReadError> {
        let list = response("list", client.range(request))?;
        let current = list.header.unwrap_or_default().revision;
        let revision = if request.revision == 0 { current } else { request.revision };
        let expected = self.state_at(revision);
        let is_right = list.kvs.iter().eq(expected.iter().copied()) && list.count == expected.len() as i64;
        require(is_right && current <= self.revision(), || {
            let wrong = list.kvs.iter().zip(&expected).find(|(found, expected)| found != *expected);
            format!(
                "the list at revision {revision} is wrong: {} keys for {}, first differing at {:?}",
                list.kvs.len(),
                expected.len(),
                wrong.map(|(found, _)| &found.key)
            )
        })?;
        Ok(current)
    }

    /// Checks that the member holds the state of some revision, which may be old, and returns that revision.
    pub(super) fn check_some_revision(&self, address: SocketAddr) -> Result<i64, ReadError> {
        self.check_list(&mut connect(address)?, &all_keys())
    }

    /// Reads everything that was acknowledged from the member at `address`: the keys at the current and at
    /// old revisions, all events since the compaction, the lease, and the hash, which must equal `hash` if
    /// that is known.
    pub(super) fn check_all(&self, address: SocketAddr, hash: Option<u32>) -> Result<(), ReadError> {
        let client = &mut connect(address)?;
        // A serializable read may be stale, but it must show a state that existed.
        self.check_list(client, &pb::RangeRequest { serializable: true, ..all_keys() })?;
        let revision = self.check_list(client, &all_keys())?;
        require(revision == self.revision(), || {
            format!(
                "a linearizable read returned revision {revision}, but {} was acknowledged",
                self.revision()
            )
        })?;
        for revision in [self.compacted, self.compacted.midpoint(revision)] {
            self.check_list(client, &pb::RangeRequest { revision, ..all_keys() })?;
        }
        self.check_events(address)?;
        self.check_lease(client)?;
        let found = response("hash", client.hash_kv(revision))?.hash;
        let hash = hash.unwrap_or(found);
        require(found == hash, || format!("the hash is {found}, and that of an intact member is {hash}"))
    }

    fn check_events(&self, address: SocketAddr) -> Result<(), ReadError> {
        let start_revision = self.compacted + 1;
        let mut watch = response("watch", Watch::open(address).map(Ok))?;
        let request = pb::WatchCreateRequest { start_revision, ..watch_range("\0", "\0") };
        response("watch", watch.create(request).map(Ok))?;
        let mut expected = self.events.iter().filter(|event| event.mod_revision >= start_revision).peekable();
        while expected.peek().is_some() {
            let batch = response("watch", watch.recv(WAIT_TIMEOUT).map(Ok))?.filter(|batch| !batch.canceled);
            let batch = batch.ok_or_else(|| ReadError::Unavailable("the watch ended".to_owned()))?;
            for event in batch.events {
                let next = expected.next();
                require(event.kv.as_ref() == next, || {
                    format!("the event at revision {:?} is wrong", next.map(|next| next.mod_revision))
                })?;
            }
        }
        Ok(())
    }

    fn check_lease(&self, client: &mut Client) -> Result<(), ReadError> {
        let mut lease = response("read the lease", time_to_live(client))?;
        lease.keys.sort();
        let attached = self.state_at(self.revision()).into_iter().filter(|event| event.lease == LEASE);
        require(lease.granted_ttl == LEASE_TTL && lease.keys.iter().eq(attached.map(|kv| &kv.key)), || {
            format!("the lease is wrong: {lease:?}")
        })
    }
}

fn time_to_live(client: &mut Client) -> Reply<pb::LeaseTimeToLiveResponse> {
    client.call("/etcdserverpb.Lease/LeaseTimeToLive", &pb::LeaseTimeToLiveRequest { id: LEASE, keys: true })
}
