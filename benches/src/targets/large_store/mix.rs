//! The load that API servers put on the large store.
//!
//! Requests have the shares of the benchmark suite's Kubernetes mix, and choose their objects uniformly, which is
//! the worst case for every cache. They are sent at a fixed rate to all members, and their latency is measured from
//! the time at which they were due.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::background::{self, on_threads};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::latency::LatencySummary;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{compare, del, get, op, put, range, txn};
use kontiki_tests::harness::watch::{Watch, watch_range};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use prost::Message;

use super::members::Endpoint;
use super::objects::{AVERAGE_VALUE_BYTES, Objects, RESOURCES};

/// The number of clients that read and write single objects. Lists have clients of their own, so that no short
/// request waits for one in the client.
const OBJECT_CLIENTS: u64 = 32;
const LIST_CLIENTS: u64 = 4;

/// The shares of the requests, in percent.
const OBJECT_SHARES: [(Kind, u64); 3] = [(Kind::Get, 47), (Kind::Update, 45), (Kind::CreateOrDelete, 6)];
const LIST_SHARE: u64 = 2;

/// The number of objects in a page of a list.
const PAGE_OBJECTS: u64 = 500;

/// The time between two compactions, and between two keys-only lists of one resource.
const PERIOD: Duration = Duration::from_secs(60);

/// The number of revisions by which the watch may lag at the end.
const WATCH_LAG_MAX: i64 = 10_000;

/// The kind of operation to which a latency belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// A linearizable read of one object.
    Get,
    /// A read of one object, and a write that is guarded by its revision.
    Update,
    CreateOrDelete,
    /// A list of 500 objects.
    ListPage,
    /// A list of all keys of one resource.
    KeysOnlyList,
    Compaction,
    /// The time from sending an update to its event, which has the previous value.
    WatchEvent,
}

type Samples = Vec<(Kind, Duration)>;

/// Returns the bytes of values that the mix puts per second at `rate` requests per second.
pub(super) fn written_bytes_per_second(rate: u64) -> u64 {
    rate * (OBJECT_SHARES[1].1 + OBJECT_SHARES[2].1 / 2) / 100 * AVERAGE_VALUE_BYTES
}

/// Returns the bytes of values that the mix lists per second at `rate` requests per second.
pub(super) fn listed_bytes_per_second(rate: u64) -> u64 {
    rate * LIST_SHARE * PAGE_OBJECTS * AVERAGE_VALUE_BYTES / 100
}

/// Runs the mix until `work` returns, and returns the latencies. Fails if a request does, or if the watch misses
/// an event.
pub(super) fn run_during(
    endpoints: &[Endpoint],
    objects: &Objects,
    rate: u64,
    work: impl FnOnce() -> Result<()>,
) -> Result<Vec<(Kind, LatencySummary)>> {
    let started = Instant::now();
    let clients = |done: &AtomicBool| {
        on_threads(OBJECT_CLIENTS + LIST_CLIENTS + 3, |number| {
            let client = endpoints[number as usize % endpoints.len()].connect()?.into();
            let mut client = MixClient { client, random: Random::new(number), objects, started, done };
            client.run(number, rate).inspect_err(|error| println!("    client {number} failed: {error:#}"))
        })
    };
    let mut by_kind = BTreeMap::<Kind, Vec<Duration>>::new();
    for (kind, latency) in background::run_during(clients, work)?.0.into_iter().flatten() {
        by_kind.entry(kind).or_default().push(latency);
    }
    Ok(by_kind.into_iter().map(|(kind, times)| (kind, LatencySummary::from_samples(times))).collect())
}

/// One client with its own connection.
struct MixClient<'a> {
    client: Client,
    random: Random,
    objects: &'a Objects,
    started: Instant,
    done: &'a AtomicBool,
}

impl MixClient<'_> {
    /// Plays the role of the client with the given number.
    fn run(&mut self, number: u64, rate: u64) -> Result<Samples> {
        let interval =
            |clients: u64, percent: u64| Duration::from_secs(100 * clients) / (rate * percent) as u32;
        let (mut created, mut compact_at) = (None, None);
        match number.checked_sub(OBJECT_CLIENTS) {
            None => self.repeat(interval(OBJECT_CLIENTS, 100 - LIST_SHARE), |this| this.access(&mut created)),
            Some(..LIST_CLIENTS) => self.repeat(interval(LIST_CLIENTS, LIST_SHARE), MixClient::list_page),
            Some(LIST_CLIENTS) => self.repeat(PERIOD / RESOURCES as u32, MixClient::list_keys),
            Some(other) if other == LIST_CLIENTS + 1 => {
                self.repeat(PERIOD, |this| this.compact(&mut compact_at))
            }
            Some(_) => self.watch(),
        }
    }

    /// Calls `request` once per `interval`, starting at a random time within the first one.
    fn repeat(
        &mut self,
        interval: Duration,
        mut request: impl FnMut(&mut Self) -> Result<Kind>,
    ) -> Result<Samples> {
        let mut due = Instant::now() + interval * self.random.below(1000) as u32 / 1000;
        let mut samples = Vec::new();
        while !self.done.load(Ordering::Relaxed) {
            match due.checked_duration_since(Instant::now()) {
                Some(wait) => thread::sleep(wait.min(Duration::from_secs(1))),
                None => {
                    samples.push((request(self)?, due.elapsed()));
                    due += interval;
                }
            }
        }
        Ok(samples)
    }

    /// Reads, updates, creates or deletes one object. `created` is the object that the client deletes next.
    fn access(&mut self, created: &mut Option<String>) -> Result<Kind> {
        let (kind, _) = OBJECT_SHARES[self.random.weighted(OBJECT_SHARES.map(|(_, share)| share))];
        if kind == Kind::CreateOrDelete {
            match created.take() {
                Some(key) => drop(expect_ok(self.client.delete(&del(key)))?),
                None => {
                    let key = created.insert(Objects::key(self.random.bits() | 1 << 63));
                    self.write_if_unchanged(key, 0)?;
                }
            }
            return Ok(kind);
        }
        let key = Objects::key(self.random.below(self.objects.count()));
        let found = expect_ok(self.client.range(&get(&*key)))?.kvs.pop();
        let found = found.with_context(|| format!("{key} is missing"))?;
        if kind == Kind::Update {
            self.write_if_unchanged(&key, found.mod_revision)?;
        }
        Ok(kind)
    }

    /// Writes a value that starts with the current time, in microseconds since the start of the mix.
    fn write_if_unchanged(&mut self, key: &str, revision: i64) -> Result<()> {
        let mut value = self.objects.value(&mut self.random);
        value[..8].copy_from_slice(&(self.started.elapsed().as_micros() as u64).to_le_bytes());
        let guard =
            compare(key, CompareTarget::Mod, CompareResult::Equal, TargetUnion::ModRevision(revision));
        Ok(expect_ok(self.client.txn(&txn([guard], [op(put(key, value))], [op(get(key))]))).map(drop)?)
    }

    fn list_page(&mut self) -> Result<Kind> {
        let number = self.random.below(self.objects.count());
        let page = range(Objects::key(number), Objects::resource_range(number % RESOURCES).1);
        expect_ok(self.client.range(&pb::RangeRequest { limit: PAGE_OBJECTS as i64, ..page }))?;
        Ok(Kind::ListPage)
    }

    fn list_keys(&mut self) -> Result<Kind> {
        let (start, end) = Objects::resource_range(self.random.below(RESOURCES));
        let list = expect_ok(self.client.range(&pb::RangeRequest { keys_only: true, ..range(start, end) }))?;
        ensure!(
            list.kvs.len() as u64 >= self.objects.count() / RESOURCES,
            "a list has {} keys",
            list.kvs.len()
        );
        Ok(Kind::KeysOnlyList)
    }

    /// Compacts at the revision that was current at the previous call, as kube-apiserver does.
    fn compact(&mut self, previous: &mut Option<i64>) -> Result<Kind> {
        let header = expect_ok(self.client.status())?.header.context("a response has no header")?;
        if let Some(revision) = previous.replace(header.revision) {
            expect_ok(self.client.compact(revision, false))?;
        }
        Ok(Kind::Compaction)
    }

    fn watch(&mut self) -> Result<Samples> {
        let conn = self.client.conn();
        let stream = conn.start(&Watch::request())?;
        let create = pb::WatchCreateRequest { prev_kv: true, ..watch_range("/registry/", "/registry0") };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        conn.send_message(stream, &pb::WatchRequest { request_union }.encode_to_vec())?;
        let (mut samples, mut last) = (Vec::new(), None);
        while !self.done.load(Ordering::Relaxed) {
            ensure!(!conn.has_ended(stream), "the watch has ended");
            let Some(message) = conn.recv_message(stream, Duration::from_secs(1))? else { continue };
            let response = pb::WatchResponse::decode(&message[..])?;
            ensure!(!response.canceled, "the watch was canceled: {response:?}");
            for event in response.events {
                let kv = event.kv.context("an event has no key")?;
                let previous = last.replace(kv.mod_revision);
                ensure!(
                    previous.is_none_or(|last| kv.mod_revision == last + 1),
                    "a gap follows {previous:?}"
                );
                if let (2.., Some(sent)) = (kv.version, kv.value.first_chunk()) {
                    ensure!(event.prev_kv.is_some(), "revision {} has no previous value", kv.mod_revision);
                    let sent = self.started + Duration::from_micros(u64::from_le_bytes(*sent));
                    samples.push((Kind::WatchEvent, sent.elapsed()));
                }
            }
        }
        let behind =
            expect_ok(self.client.status())?.header.map_or(0, |header| header.revision) - last.unwrap_or(0);
        ensure!(behind < WATCH_LAG_MAX, "the watch is {behind} revisions behind");
        Ok(samples)
    }
}
