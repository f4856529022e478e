//! Checks that many concurrent unpaginated lists are consistent and need little server memory.
//!
//! The test fills a store. Then 100 connections each request all of it in one response, while another client
//! overwrites random keys. Each list must contain every key once, in order, and must reflect a single
//! revision. To verify that, the test compares a checksum over the mod revisions of all keys with the
//! checksum that the writer has computed for each revision.
//!
//! The server must stream the responses instead of assembling them, so its memory may grow only slightly. The
//! test writes continuously, so it does not cover lists that load the history of an idle store from disk.

use std::net::SocketAddr;
use std::sync::Barrier;
use std::time::Duration;

use anyhow::{Context, Result};
use kontiki_tests::harness::background::{on_threads, repeat_until, run_during};
use kontiki_tests::harness::bulk::{self, LARGE_QUOTA};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::memory::{MemoryGroup, peak_bytes, reset_peak, resident_bytes};
use kontiki_tests::harness::proto::mvccpb::KeyValue;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::range_reader;
use kontiki_tests::harness::remote_clients::CpuQuota;
use kontiki_tests::harness::requests::{op, put, range};
use kontiki_tests::harness::server::{Binary, Server};

use crate::subject;

/// The number of concurrent lists.
const LISTS: u64 = 100;
const VALUE_LEN: usize = 300;
const PREFIX: &str = "lists/";
const PREFIX_END: &str = "lists0";
/// The maximum growth of the server's resident memory during the lists.
const ADDED_BYTES_MAX: u64 = 64 << 20;
/// The part of the cgroup memory limit that is allowed for each object, in bytes.
const OBJECT_BYTES: u64 = 1024;
/// The fixed part of the cgroup memory limit, in bytes.
const BASE_BYTES: u64 = 256 << 20;
/// The number of puts before the lists, so that the current versions are not in key order in the history.
const OVERWRITES: u64 = 2000;
/// The share of one CPU that the readers get. They are slower than the server, which must not buffer for them.
const READER_CPU_PERCENT: u32 = 50;
/// The delay between the concurrent puts.
const PUT_INTERVAL: Duration = Duration::from_millis(2);
/// The maximum wait for the next chunk of a list.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

test_with!(concurrent_lists_are_consistent_and_use_little_memory:
    #[ignore = "needs a memory cgroup"] default,
    #[ignore = "needs a memory cgroup"] frontend_thread,
);

/// The large size corresponds to all API servers of a large cluster starting at once.
fn concurrent_lists_are_consistent_and_use_little_memory(binary: &Binary) -> Result<()> {
    let objects = subject::size(20_000, 300_000);
    let group = MemoryGroup::new(BASE_BYTES + ADDED_BYTES_MAX + objects * OBJECT_BYTES)?;
    let mut server = Server::start(&group.wrap(binary), &[LARGE_QUOTA])?;
    let (address, process) = (server.client(), server.id());
    bulk::apply(address, (0..objects).map(|number| op(put(key(number), value(number, 0)))))?;
    let mut writer = Writer::open(address, objects)?;

    (0..OVERWRITES).try_for_each(|_| writer.put())?;

    let resident_before = resident_bytes(process)?;
    reset_peak(process)?;
    let (begin, quota) = (Barrier::new(LISTS as usize), CpuQuota::new(READER_CPU_PERCENT));
    let outcome = run_during(
        |done| repeat_until(done, PUT_INTERVAL, || writer.put()),
        || on_threads(LISTS, |_| Ok(list(address, &begin, quota)?.summary())),
    );
    assert!(server.is_running(), "the server exited during the lists:\n{}", server.log().join("\n"));
    let slow_request = || server.log().into_iter().rfind(|line| line.contains("took too long"));
    let (_, lists) = outcome.with_context(|| format!("the last slow request was {:?}", slow_request()))?;

    for list in &lists {
        writer.check(list);
    }
    let added = peak_bytes(process)?.saturating_sub(resident_before);
    assert!(added <= ADDED_BYTES_MAX, "memory grew by {} MiB", added >> 20);
    Ok(())
}

fn key(number: u64) -> Vec<u8> {
    format!("{PREFIX}{number:010}").into_bytes()
}

fn value(number: u64, round: u64) -> Vec<u8> {
    let mut value = format!("{number}.{round}.").into_bytes();
    value.resize(VALUE_LEN, b'v');
    value
}

/// Returns the contribution of key `number` with mod revision `revision` to the checksum of the store.
fn checksum_term(number: u64, revision: i64) -> u64 {
    Random::new(number << 32 ^ revision as u64).bits()
}

/// The only client that modifies the listed keys. It tracks the checksum of the store at every revision.
struct Writer {
    client: Client,
    random: Random,
    /// The current mod revision of each key.
    revisions: Vec<i64>,
    /// The checksum of the store at each revision, starting with `first_revision`.
    checksums: Vec<u64>,
    first_revision: i64,
}

impl Writer {
    /// Connects, and lists the store once to learn its initial state.
    fn open(address: SocketAddr, objects: u64) -> Result<Writer> {
        let list = list(address, &Barrier::new(1), CpuQuota::new(100))?;
        let ListSummary { len, checksum, .. } = list.summary();
        assert_eq!(len as u64, objects, "the initial list has the wrong length");
        Ok(Writer {
            client: Client::open(address)?,
            random: Random::new(1),
            checksums: vec![checksum],
            first_revision: list.revision,
            revisions: list.revisions,
        })
    }

    /// Overwrites a random key.
    fn put(&mut self) -> Result<()> {
        let number = self.random.below(self.revisions.len() as u64);
        let response = expect_ok(self.client.put(&key(number), &value(number, self.checksums.len() as u64)))?;
        let revision = response.header.map_or(0, |header| header.revision);
        assert_eq!(
            revision,
            self.first_revision + self.checksums.len() as i64,
            "a put got the wrong revision"
        );
        let old = std::mem::replace(&mut self.revisions[number as usize], revision);
        let last = *self.checksums.last().expect("the initial checksum is always present");
        self.checksums.push(
            last.wrapping_sub(checksum_term(number, old)).wrapping_add(checksum_term(number, revision)),
        );
        Ok(())
    }

    /// Asserts that a list matches the store at the list's revision.
    fn check(&self, ListSummary { revision, len, checksum }: &ListSummary) {
        let expected =
            usize::try_from(revision - self.first_revision).ok().and_then(|at| self.checksums.get(at));
        assert_eq!(*len, self.revisions.len(), "a list has the wrong length");
        assert_eq!(Some(checksum), expected, "a list does not match the store at its revision {revision}");
    }
}

/// The properties of one list that are compared with the writer's record.
#[derive(Clone, Copy, Debug)]
struct ListSummary {
    revision: i64,
    len: usize,
    /// The checksum over the mod revisions of all keys.
    checksum: u64,
}

/// A list as it is received: the header revision, and the mod revision of each key in order.
#[derive(Debug, Default)]
struct List {
    revision: i64,
    revisions: Vec<i64>,
}

/// Connects, waits at the barrier `begin`, and lists all keys in one request.
fn list(address: SocketAddr, begin: &Barrier, quota: CpuQuota) -> Result<List> {
    let client = Client::open(address);
    begin.wait();
    let mut client = client?;
    client.conn().set_read_timeout(READ_TIMEOUT)?;
    let mut list = List::default();
    list.revision =
        range_reader::read(&mut client, &range(PREFIX, PREFIX_END), || quota.wait(), |pair| list.add(pair))?;
    Ok(list)
}

impl List {
    fn summary(&self) -> ListSummary {
        let weights = (0..).zip(&self.revisions).map(|(number, revision)| checksum_term(number, *revision));
        let checksum = weights.fold(0, u64::wrapping_add);
        ListSummary { revision: self.revision, len: self.revisions.len(), checksum }
    }

    /// Appends `pair`, which must be the next key in sequence.
    fn add(&mut self, pair: KeyValue) -> Result<()> {
        let number = self.revisions.len() as u64;
        // Parse the key and value instead of formatting the expected ones, because a large run does this
        // thirty million times.
        let is_number =
            |digits: &[u8]| str::from_utf8(digits).is_ok_and(|digits| digits.parse() == Ok(number));
        let is_expected = pair.key.strip_prefix(PREFIX.as_bytes()).is_some_and(is_number)
            && pair.value.len() == VALUE_LEN
            && pair.value.split(|byte| *byte == b'.').next().is_some_and(is_number);
        assert!(is_expected, "unexpected object at position {number}: {:?} = {:?}", pair.key, pair.value);
        self.revisions.push(pair.mod_revision);
        Ok(())
    }
}
