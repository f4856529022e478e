//! Checks that many concurrent unpaginated lists are consistent and need little server memory.
//!
//! The check fills a store. Then 100 connections each request all of it in one response, while another client
//! overwrites random keys. Each list must contain every key once, in order, and must reflect a single
//! revision. To verify that, the check compares a checksum over the mod revisions of all keys with the
//! checksum that the writer has computed for each revision.
//!
//! The server must stream the responses instead of assembling them, so its memory may grow only slightly. The
//! latency of the concurrent puts is a timing target.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::proto::mvccpb::KeyValue;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::remote_clients::{
    AffinityGuard, CpuQuota, use_idle_priority, with_realtime_priority,
};
use kontiki_tests::harness::requests::{op, put};
use kontiki_tests::harness::server::{Binary, Server};

use super::reclaim::fill;
use super::targets::Targets;
use super::{CheckResult, Failure, ensure, range_reader};
use kontiki_tests::harness::latency::LatencySummary;
use kontiki_tests::harness::memory::{MemoryGroup, peak_bytes, reset_peak, resident_bytes};

const VALUE_LEN: usize = 300;
const PREFIX: &str = "lists/";
/// The maximum growth of the server's resident memory during the lists.
const ADDED_BYTES_MAX: u64 = 64 << 20;
/// The part of the cgroup memory limit that is allowed for each object, in bytes.
const OBJECT_BYTES: u64 = 1024;
/// The fixed part of the cgroup memory limit, in bytes.
const BASE_BYTES: u64 = 256 << 20;
/// The delay between the puts whose latency is measured.
const PUT_INTERVAL: Duration = Duration::from_millis(2);
/// The share of one CPU, in percent, that all listing clients together may use.
const READERS_PERCENT: u32 = 50;
/// The maximum wait for the next chunk of a list.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// The number and length of the lists, and the latency target for puts.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    lists: usize,
    objects: u64,
    /// The duration of the baseline measurement. It should include a checkpoint, because those delay puts
    /// too.
    baseline_duration: Duration,
    /// The target for the p99 put latency during the lists, as a percentage of the baseline.
    latency_percent_max: u32,
    /// An allowance for noise that is added to the target.
    noise: Duration,
}

impl Size {
    /// 100 lists of 20,000 objects.
    pub const DEFAULT: Size = Size {
        lists: 100,
        objects: 20_000,
        baseline_duration: Duration::from_secs(5),
        latency_percent_max: 1000,
        noise: Duration::from_secs(1),
    };
    /// 100 lists of 300,000 objects, as when all API servers of a large cluster start at once.
    pub const FULL: Size = Size {
        lists: 100,
        objects: 300_000,
        baseline_duration: Duration::from_secs(40),
        latency_percent_max: 150,
        noise: Duration::ZERO,
    };
}

/// Runs the check, in a memory cgroup if one can be created.
pub fn run(binary: &Binary, size: Size, targets: &mut Targets) -> CheckResult {
    let limit = BASE_BYTES + ADDED_BYTES_MAX + size.objects * OBJECT_BYTES;
    let (group, limit_description) = match MemoryGroup::new(limit) {
        Ok(group) => (Some(group), format!("with a memory limit of {} MiB", limit >> 20)),
        Err(reason) => (None, format!("without a memory limit ({reason})")),
    };
    let limited_binary = group.as_ref().map(|group| group.wrap(binary)).transpose()?;
    let mut server =
        Server::start(limited_binary.as_ref().unwrap_or(binary), &["--quota-backend-bytes=8589934592"])?;
    let (address, process) = (server.client(), server.id());
    fill(address, 0..size.objects, |number| op(put(key(number), value(number, 0))))?;
    let _affinity = AffinityGuard::avoid_process(process)?;
    let mut writer = Writer::open(address, size.objects)?;
    let done = AtomicBool::new(false);
    let baseline = writer.put_for(size.baseline_duration, &done)?;
    let readers = Readers::connect(address, size.lists)?;
    let base = resident_bytes(process)?;
    reset_peak(process)?;
    let started = Instant::now();
    let (lists, under_load) = thread::scope(|scope| {
        let writing = scope.spawn(|| writer.put_for(Duration::ZERO, &done));
        let lists = readers.read();
        done.store(true, Ordering::Relaxed);
        (lists, writing.join().expect("the writer thread panicked"))
    });
    let lists = lists?;
    if !server.is_running() {
        let log = server.log();
        let first_relevant_line =
            log.iter().position(|line| line.contains("panicked")).unwrap_or(log.len().saturating_sub(5));
        return Err(Failure::Violation(format!(
            "the server exited during the lists: {}",
            log[first_relevant_line..].join("\n")
        )));
    }
    let slow_request_log = || server.log().into_iter().rfind(|line| line.contains("took too long"));
    let put_failed =
        |failure| Failure::Violation(format!("{failure}; last slow request: {:?}", slow_request_log()));
    let (elapsed, under_load) = (started.elapsed(), under_load.map_err(put_failed)?);
    let added = peak_bytes(process)?.saturating_sub(base);
    for list_summary in &lists {
        writer.check(list_summary)?;
    }
    let mib = |bytes: u64| bytes >> 20;
    let summary = format!(
        "{} consistent lists of {} objects {limit_description} in {elapsed:.1?}; resident size {} MiB \
         before, peak growth {} MiB; puts before: {baseline}, during: {under_load}",
        size.lists,
        size.objects,
        mib(base),
        mib(added)
    );
    assert!(added <= ADDED_BYTES_MAX, "memory grew by {} MiB: {summary}", mib(added));
    if !targets.at_most(
        "put p99 during the lists",
        under_load.p99,
        baseline.p99 * size.latency_percent_max / 100 + size.noise,
    ) {
        println!("lists: last slow request: {:?}", slow_request_log());
    }
    Ok(summary)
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
        let barrier = Barrier::new(1);
        let list = list(address, &barrier, || ())?;
        let ListSummary { len, checksum, .. } = list.summary();
        assert!(len as u64 == objects, "the initial list has {len} objects");
        Ok(Writer {
            client: Client::open(address)?,
            random: Random::new(1),
            checksums: vec![checksum],
            first_revision: list.revision,
            revisions: list.revisions,
        })
    }

    /// Puts for `min_duration`, or until `done` is set if `min_duration` is zero, and returns the latencies.
    fn put_for(&mut self, min_duration: Duration, done: &AtomicBool) -> Result<LatencySummary> {
        with_realtime_priority(|| self.put_until(min_duration, done))
    }

    fn put_until(&mut self, min_duration: Duration, done: &AtomicBool) -> Result<LatencySummary> {
        let (mut times, started) = (Vec::new(), Instant::now());
        while started.elapsed() < min_duration || (min_duration.is_zero() && !done.load(Ordering::Relaxed)) {
            let number = self.random.below(self.revisions.len() as u64);
            let at = Instant::now();
            let response = self.client.put(&key(number), &value(number, self.checksums.len() as u64))?;
            times.push(at.elapsed());
            let response = response.map_err(|status| Failure::Violation(format!("put: {status:?}")))?;
            let revision = response.header.map_or(0, |header| header.revision);
            let expected = self.first_revision + self.checksums.len() as i64;
            assert!(revision == expected, "a put got revision {revision}, expected {expected}");
            let old = std::mem::replace(&mut self.revisions[number as usize], revision);
            let last = *self.checksums.last().expect("the initial checksum is always present");
            self.checksums.push(
                last.wrapping_sub(checksum_term(number, old)).wrapping_add(checksum_term(number, revision)),
            );
            thread::sleep(PUT_INTERVAL);
        }
        assert!(!times.is_empty(), "no put completed");
        Ok(LatencySummary::from_samples(times))
    }

    /// Checks that a list matches the store at the list's revision.
    fn check(&self, list_summary: &ListSummary) -> Result<()> {
        let ListSummary { revision, len, checksum } = list_summary;
        let expected =
            usize::try_from(revision - self.first_revision).ok().and_then(|at| self.checksums.get(at));
        assert!(*len == self.revisions.len(), "a list has {len} objects, which is the wrong number");
        assert!(expected == Some(checksum), "a list does not match the store at its revision {revision}");
        Ok(())
    }
}

/// A child process that runs the listing clients and starts them simultaneously.
///
/// The clients get their own process because a hundred threads contend for their shared address space, which
/// would delay the client whose latency is measured.
struct Readers(Child);

/// The first argument that makes the `process` program run [`run_readers`] instead of a check.
pub const READERS_ARG: &str = "lists-readers";

impl Readers {
    fn connect(address: SocketAddr, count: usize) -> Result<Readers> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args([READERS_ARG, &address.to_string(), &count.to_string()]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut ready = [0];
        child.stdout.as_mut().expect("stdout is piped").read_exact(&mut ready)?;
        Ok(Readers(child))
    }

    /// Starts the lists by closing the child's standard input, and returns their summaries.
    fn read(mut self) -> Result<Vec<ListSummary>> {
        drop(self.0.stdin.take());
        let output = self.0.wait_with_output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        text.lines()
            .map(|line| ListSummary::parse(line).ok_or_else(|| Failure::Violation(line.to_owned())))
            .collect()
    }
}

/// Runs the listing clients in the child process. `arguments` are the server address and the number of lists.
///
/// The function prints `+` once it has spawned the clients, waits for standard input to close, and then
/// prints one line for each list. It returns an error message if the clients could not be started.
pub fn run_readers(arguments: &[String]) -> Option<String> {
    let [address, count] = arguments else { return Some("expected a server address and a count".to_owned()) };
    let (Ok(address), Ok(count)) = (address.parse(), count.parse::<usize>()) else {
        return Some(format!("invalid server address {address} or count {count}"));
    };
    use_idle_priority();
    let (barrier, quota) = (Barrier::new(count + 1), CpuQuota::new(READERS_PERCENT));
    thread::scope(|scope| {
        let run_client = || match list(address, &barrier, || quota.wait()) {
            Ok(list) => println!("{}", list.summary()),
            Err(failure) => println!("{failure}"),
        };
        (0..count).for_each(|_| drop(scope.spawn(run_client)));
        print!("+");
        let started = std::io::stdout().flush().and_then(|()| std::io::stdin().read(&mut [0]));
        barrier.wait();
        started.err().map(|error| error.to_string())
    })
}

/// The summary of one list, which the child process passes to the parent as a line of text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ListSummary {
    revision: i64,
    len: usize,
    /// The checksum over the mod revisions of all keys.
    checksum: u64,
}

impl std::fmt::Display for ListSummary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {} {}", self.revision, self.len, self.checksum)
    }
}

impl ListSummary {
    fn parse(line: &str) -> Option<ListSummary> {
        let mut words = line.split(' ');
        let list_summary = ListSummary {
            revision: words.next()?.parse().ok()?,
            len: words.next()?.parse().ok()?,
            checksum: words.next()?.parse().ok()?,
        };
        words.next().is_none().then_some(list_summary)
    }
}

/// A list as it is received: the header revision, and the mod revision of each key in order.
#[derive(Debug, Default)]
struct List {
    revision: i64,
    revisions: Vec<i64>,
}

/// Connects, waits at the barrier `begin`, and lists all keys in one request.
fn list(address: SocketAddr, begin: &Barrier, pause: impl Fn()) -> Result<List> {
    let client = Client::open(address);
    begin.wait();
    let mut client = client?;
    client.conn().set_read_timeout(READ_TIMEOUT)?;
    let end = format!("{}0", PREFIX.trim_end_matches('/'));
    let request =
        pb::RangeRequest { key: PREFIX.into(), range_end: end.into(), ..pb::RangeRequest::default() };
    let mut list = List::default();
    list.revision = range_reader::read(&mut client, &request, pause, |pair| list.add(pair))?;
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
        // Parse the key and value instead of formatting the expected ones, because a full run does this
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
