//! Verifies the expiry of tens of thousands of leases while others are kept alive.
//!
//! Each lease has one key. Half of the leases are left to expire. The other half must survive while they are
//! renewed, and must expire once the renewals stop. A watch reports when each key is deleted.
//!
//! All times are taken on the client. A lease must never expire before its TTL has passed since its grant, or
//! its last renewal, was *sent*.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kontiki_tests::harness::background::{on_threads, put_until, run_during};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::proto::mvccpb::event::EventType;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::range;
use kontiki_tests::harness::server::Server;
use kontiki_tests::harness::wait::HANG_TIMEOUT;
use kontiki_tests::harness::watch::{Watch, watch_range};
use kontiki_tests::harness::wire::StreamId;
use prost::Message;

use crate::subject;

/// The range of TTLs, in seconds, of leases that are not renewed. It starts above etcd's minimum of 2 s,
/// because the grant and the put of the key are separate calls and the machine may pause between them.
const EXPIRING_TTL: [i64; 2] = [3, 7];
/// The range of TTLs, in seconds, of leases that are kept alive.
const KEPT_TTL: [i64; 2] = [6, 12];
/// The number of renewals per TTL, as in etcd's client.
const RENEWALS_PER_TTL: u32 = 3;
/// The number of clients that grant and renew leases.
const WORKERS: u64 = 4;
/// The number of requests that each client has in flight.
const PIPELINE_DEPTH: usize = 50;
/// The delay between the concurrent puts.
const PUT_INTERVAL: Duration = Duration::from_millis(5);
/// The time without any expiry after which the server is considered to hang. It is far above every TTL.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(60);
const PREFIX: &str = "lease/";
const PREFIX_END: &str = "lease0";

/// Half of the leases are renewed, outlive the others, and expire once the renewals stop. Another client writes
/// throughout.
#[test]
#[ignore = "must renew leases within their TTLs of a few seconds"]
fn every_lease_expires_once_and_none_expires_early() -> Result<()> {
    let count = subject::size(10_000, 100_000);
    let server = Server::start(&subject::default()?, &[])?;
    let address = server.client();
    let deleted = watch_deletes(address)?;
    let kept = (0..count).filter(|&number| is_kept(number)).count() as u64;
    let mut deletions = Deletions::default();
    let expire_all = || {
        let worker = |number, stop: &AtomicBool| {
            Worker::open(address, number)?.run((number..count).step_by(WORKERS as usize), stop)
        };
        let (leases, survivors) = run_during(
            |stop| on_threads(WORKERS, |number| worker(number, stop)),
            || {
                deletions.wait_for(&deleted, count - kept)?;
                // After the longest TTL, the other half can only have survived through renewals.
                deletions.record_for(&deleted, Duration::from_secs(KEPT_TTL[1] as u64 + 1));
                ServerState::read(address)
            },
        )?;
        let leases: BTreeMap<_, _> = leases.into_iter().flatten().collect();
        survivors.check(leases.iter().filter(|(_, lease)| lease.kept))?;
        deletions.wait_for(&deleted, count)?;
        Ok(leases)
    };
    let (_, leases) = run_during(|done| put_until(done, PUT_INTERVAL, address), expire_all)?;
    ServerState::read(address)?.check(std::iter::empty())?;
    deletions.check(&leases)
}

fn key(number: u64) -> String {
    format!("{PREFIX}{number:08}")
}

/// Returns whether lease `number` is kept alive. Each worker keeps every second one of its leases.
fn is_kept(number: u64) -> bool {
    (number / WORKERS).is_multiple_of(2)
}

/// The client's record of a lease.
#[derive(Clone, Copy, Debug)]
struct Lease {
    id: i64,
    ttl: Duration,
    kept: bool,
    /// The time at which the grant or the last renewal was sent.
    sent: Instant,
}

/// A client that grants leases, attaches a key to each, and keeps every second lease alive.
struct Worker {
    client: Client,
    keep_alive_client: Client,
    renewals: StreamId,
    leases: BTreeMap<u64, Lease>,
    /// The time of the next renewal of each kept lease, with the lease's number.
    due: BTreeSet<(Instant, u64)>,
    random: Random,
}

impl Worker {
    fn open(address: SocketAddr, seed: u64) -> Result<Worker> {
        let mut keep_alive_client = Client::open(address)?;
        let renewals = keep_alive_client.conn().open_stream("/etcdserverpb.Lease/LeaseKeepAlive")?;
        Ok(Worker {
            client: Client::open(address)?,
            keep_alive_client,
            renewals,
            leases: BTreeMap::new(),
            due: BTreeSet::new(),
            random: Random::new(seed),
        })
    }

    fn run(
        mut self,
        mut lease_numbers: impl Iterator<Item = u64>,
        stop: &AtomicBool,
    ) -> Result<BTreeMap<u64, Lease>> {
        loop {
            let window = lease_numbers.by_ref().take(PIPELINE_DEPTH).collect::<Vec<_>>();
            if window.is_empty() {
                break;
            }
            self.grant(&window)?;
            self.renew_due()?;
        }
        while !stop.load(Ordering::Relaxed) {
            self.renew_due()?;
            let next = self.due.first().map_or(Duration::MAX, |(due, _)| due.duration_since(Instant::now()));
            thread::sleep(next.min(Duration::from_millis(20)));
        }
        Ok(self.leases)
    }

    /// Grants the given leases and attaches a key to each.
    fn grant(&mut self, lease_numbers: &[u64]) -> Result<()> {
        let mut granted = Vec::new();
        for &number in lease_numbers {
            let kept = is_kept(number);
            let [low, high] = if kept { KEPT_TTL } else { EXPIRING_TTL };
            let request = pb::LeaseGrantRequest { ttl: self.random.between(low, high), id: 0 };
            let sent = Instant::now();
            let stream = self.client.start("/etcdserverpb.Lease/LeaseGrant", &request)?;
            granted.push((number, kept, request.ttl, sent, stream));
        }
        let mut puts = Vec::new();
        for (number, kept, ttl, sent, stream) in granted {
            let response =
                expect_ok(self.client.finish::<pb::LeaseGrantResponse>(stream)).context("a grant failed")?;
            ensure!(response.ttl == ttl, "requested a TTL of {ttl} s, got {response:?}");
            let (id, ttl) = (response.id, Duration::from_secs(ttl as u64));
            let lease = Lease { id, ttl, kept, sent };
            self.track(number, lease);
            let put = pb::PutRequest { key: key(number).into(), lease: id, ..Default::default() };
            puts.push(self.client.start("/etcdserverpb.KV/Put", &put)?);
        }
        for stream in puts {
            expect_ok(self.client.finish::<pb::PutResponse>(stream)).context("a put with a lease failed")?;
        }
        Ok(())
    }

    /// Stores `lease` and schedules its next renewal if it is kept alive.
    fn track(&mut self, number: u64, lease: Lease) {
        self.leases.insert(number, lease);
        if lease.kept {
            self.due.insert((lease.sent + lease.ttl / RENEWALS_PER_TTL, number));
        }
    }

    /// Renews all leases that are due, in pipelined batches.
    fn renew_due(&mut self) -> Result<()> {
        loop {
            let now = Instant::now();
            let due = self.due.iter().take(PIPELINE_DEPTH).take_while(|(due, _)| *due <= now);
            let window = due.copied().collect::<Vec<_>>();
            if window.is_empty() {
                return Ok(());
            }
            let mut sent = Vec::new();
            for entry in &window {
                self.due.remove(entry);
                let id = self.leases[&entry.1].id;
                sent.push(Instant::now());
                let request = pb::LeaseKeepAliveRequest { id }.encode_to_vec();
                self.keep_alive_client.conn().send_message(self.renewals, &request)?;
            }
            for ((_, number), sent) in window.into_iter().zip(sent) {
                self.receive_renewal(number, sent)?;
            }
        }
    }

    fn receive_renewal(&mut self, number: u64, sent: Instant) -> Result<()> {
        let lease = self.leases[&number];
        let message = self.keep_alive_client.conn().recv_message(self.renewals, HANG_TIMEOUT)?;
        let message = message.context("a keep-alive request got no response")?;
        let response = pb::LeaseKeepAliveResponse::decode(&message[..])?;
        ensure!(
            response.id == lease.id && response.ttl == lease.ttl.as_secs() as i64,
            "renewal of {lease:?} failed (sent after {:.1?}, response after {:.1?}): {response:?}",
            sent - lease.sent,
            lease.sent.elapsed()
        );
        self.track(number, Lease { sent, ..lease });
        Ok(())
    }
}

/// The number of a deleted key, and the time at which the watch reported it.
type Deletion = (u64, Instant);

/// Starts a watch that reports each deletion under the prefix, until the server closes the connection.
fn watch_deletes(address: SocketAddr) -> Result<Receiver<Deletion>> {
    let mut watch = Watch::open(address)?;
    let filters = vec![pb::watch_create_request::FilterType::Noput as i32];
    watch.create(pb::WatchCreateRequest { filters, ..watch_range(PREFIX, PREFIX_END) })?;
    let created = watch.recv(HANG_TIMEOUT)?;
    ensure!(
        created.as_ref().is_some_and(|response| response.created),
        "the watcher was not created: {created:?}"
    );
    let (sender, receiver) = channel();
    thread::spawn(move || {
        // The connection closes when the test ends and drops the server.
        while let Ok(response) = watch.recv(Duration::from_millis(100)) {
            if response.is_none() && watch.has_ended() {
                return;
            }
            for event in response.into_iter().flat_map(|response| response.events) {
                let number = event.kv.as_ref().and_then(|kv| number_of(&kv.key));
                let deleted = event.r#type() == EventType::Delete;
                let Some(number) = number.filter(|_| deleted) else { return };
                if sender.send((number, Instant::now())).is_err() {
                    return;
                }
            }
        }
    });
    Ok(receiver)
}

fn number_of(key: &[u8]) -> Option<u64> {
    std::str::from_utf8(key).ok()?.strip_prefix(PREFIX)?.parse().ok()
}

/// The deletions that the watch has reported so far.
#[derive(Debug, Default)]
struct Deletions {
    deleted_at: BTreeMap<u64, Instant>,
    /// A key whose deletion was reported more than once.
    duplicate: Option<u64>,
}

impl Deletions {
    /// Records deletions until there are `count` in total. Fails if none arrives for `EXPIRY_TIMEOUT`.
    fn wait_for(&mut self, deleted: &Receiver<Deletion>, count: u64) -> Result<()> {
        while (self.deleted_at.len() as u64) < count {
            match deleted.recv_timeout(EXPIRY_TIMEOUT) {
                Ok(deletion) => self.record(deletion),
                Err(RecvTimeoutError::Timeout) => {
                    bail!("expiry stopped after {} of {count} leases", self.deleted_at.len())
                }
                Err(RecvTimeoutError::Disconnected) => {
                    bail!("the watch ended or reported an unexpected event")
                }
            }
        }
        Ok(())
    }

    /// Records deletions for the duration `time`.
    fn record_for(&mut self, deleted: &Receiver<Deletion>, time: Duration) {
        let end = Instant::now() + time;
        while let Ok(deletion) = deleted.recv_timeout(end.saturating_duration_since(Instant::now())) {
            self.record(deletion);
        }
    }

    fn record(&mut self, (number, at): Deletion) {
        if self.deleted_at.insert(number, at).is_some() {
            self.duplicate = Some(number);
        }
    }

    /// Fails if a lease expired early, twice or never.
    fn check(&self, leases: &BTreeMap<u64, Lease>) -> Result<()> {
        ensure!(self.duplicate.is_none(), "key {:?} was deleted twice", self.duplicate);
        for (number, lease) in leases {
            let at = self.deleted_at.get(number).with_context(|| format!("lease {number} never expired"))?;
            ensure!(
                *at >= lease.sent + lease.ttl,
                "lease {number} expired early, after {:?}: {lease:?}",
                at.duration_since(lease.sent)
            );
        }
        Ok(())
    }
}

/// The leases and keys that the server currently holds.
struct ServerState {
    leases: BTreeSet<i64>,
    keys: BTreeSet<u64>,
}

impl ServerState {
    fn read(address: SocketAddr) -> Result<ServerState> {
        let mut client = Client::open(address)?;
        // Read the keys first. A key must never exist without its lease, and an expiry between the two reads
        // removes both.
        let request = pb::RangeRequest { keys_only: true, ..range(PREFIX, PREFIX_END) };
        let range = expect_ok(client.range(&request))?;
        let leases = client.call("/etcdserverpb.Lease/LeaseLeases", &pb::LeaseLeasesRequest {});
        let leases = expect_ok::<pb::LeaseLeasesResponse>(leases)?;
        Ok(ServerState {
            leases: leases.leases.iter().map(|lease| lease.id).collect(),
            keys: range.kvs.iter().filter_map(|kv| number_of(&kv.key)).collect(),
        })
    }

    /// Checks that the server holds exactly `leases` and their keys.
    fn check<'a>(&self, leases: impl Iterator<Item = (&'a u64, &'a Lease)>) -> Result<()> {
        let (keys, ids): (BTreeSet<_>, BTreeSet<_>) =
            leases.map(|(number, lease)| (*number, lease.id)).unzip();
        ensure!(
            self.keys == keys && self.leases == ids,
            "found {} keys and {} leases, expected {} of each",
            self.keys.len(),
            self.leases.len(),
            keys.len()
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_may_expire_late_but_not_early_twice_or_never() {
        let sent = Instant::now();
        let ttl = Duration::from_secs(2);
        let leases = BTreeMap::from([(7, Lease { id: 1, ttl, kept: false, sent })]);
        let verify = |times: &[u64]| {
            let mut deletions = Deletions::default();
            times.iter().for_each(|ms| deletions.record((7, sent + Duration::from_millis(*ms))));
            deletions.check(&leases)
        };
        assert!(verify(&[2501]).is_ok(), "late");
        assert!(verify(&[2000]).is_ok(), "on time");
        assert!(verify(&[1999]).is_err(), "early");
        assert!(verify(&[2100, 2200]).is_err(), "twice");
        assert!(verify(&[]).is_err(), "never");
    }

    #[test]
    fn store_must_hold_exactly_the_expected_leases_and_keys() {
        let now = Instant::now();
        let lease = Lease { id: 3, ttl: Duration::ZERO, kept: true, sent: now };
        let store = |leases: &[i64], keys: &[u64]| ServerState {
            leases: leases.iter().copied().collect(),
            keys: keys.iter().copied().collect(),
        };
        let check = |store: ServerState| store.check([(&8, &lease)].into_iter());
        assert!(check(store(&[3], &[8])).is_ok());
        for (leases, keys) in [(&[3][..], &[][..]), (&[], &[8]), (&[3, 4], &[8]), (&[3], &[8, 9])] {
            assert!(check(store(leases, keys)).is_err(), "{leases:?} {keys:?}");
        }
        assert_eq!(number_of(key(42).as_bytes()), Some(42));
        assert_eq!((0..80).filter(|&number| is_kept(number)).count(), 40);
    }
}
