//! Many clients that list everything at once: answers as long as the store, which the server must never assemble.
//!
//! A store is filled; then a hundred connections ask for all of it in one answer each, while one client overwrites what is
//! listed. Each list must have every key once, in order, and be the store of one revision: a sum over the revisions of all
//! keys, which the writer can tell for every revision it made. Meanwhile the server has little more memory than before,
//! and puts go on.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::differential::build::{op, put};
use crate::harness::client::Client;
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::proto::mvccpb::KeyValue;
use crate::harness::random::Random;
use crate::harness::remote_clients::{Away, Quota, hearing_at_once, work_elsewhere};
use crate::harness::server::{Binary, Server};

use super::memory::{MemoryGroup, forget_peak, peak_bytes, resident_bytes};
use super::reclaim::fill;
use super::times::Times;
use super::{Failure, Verdict, ensure, listing};

const VALUE_LEN: usize = 300;
const PREFIX: &str = "lists/";
/// What all lists together may add to the server's memory.
const ADDED_BYTES_MAX: u64 = 64 << 20;
/// The server's memory beside that, for each object.
const OBJECT_BYTES: u64 = 1024;
/// And beside both.
const BASE_BYTES: u64 = 256 << 20;
/// The measured puts are this far apart.
const PUT_EVERY: Duration = Duration::from_millis(2);
/// What the clients that list may have of a processor together.
const READERS_PERCENT: u32 = 50;
/// How long a client waits for the next piece of its list.
const PATIENCE: Duration = Duration::from_secs(60);

/// How many lists of how many objects.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    lists: usize,
    objects: u64,
    /// How long puts are measured in the quiet. Checkpoints cost them something as well, and should be in it.
    quiet: Duration,
    /// What puts may take beside the lists, in hundredths of that, ...
    percent: u32,
    /// ... and how much more is noise.
    noise: Duration,
}

impl Size {
    /// In CI.
    pub const SHORT: Size = Size {
        lists: 100,
        objects: 20_000,
        quiet: Duration::from_secs(5),
        percent: 1000,
        noise: Duration::from_secs(1),
    };
    /// As API servers that all start at once would.
    pub const LONG: Size = Size {
        lists: 100,
        objects: 300_000,
        quiet: Duration::from_secs(40),
        percent: 150,
        noise: Duration::ZERO,
    };
}

/// Fills, lists and compares.
pub fn run(binary: &Binary, size: Size) -> Verdict {
    let limit = BASE_BYTES + ADDED_BYTES_MAX + size.objects * OBJECT_BYTES;
    let (group, bounds) = match MemoryGroup::new(limit) {
        Ok(group) => (Some(group), format!("in a group of {} MiB", limit >> 20)),
        Err(why) => (None, format!("without a limit ({why})")),
    };
    let inside = group.as_ref().map(|group| group.around(binary)).transpose()?;
    let mut server = Server::start(inside.as_ref().unwrap_or(binary), &["--quota-backend-bytes=8589934592"])?;
    let (address, process) = (server.client(), server.id());
    fill(address, 0..size.objects, |number| op(put(key(number), value(number, 0))))?;
    let _away = Away::from(process)?;
    let mut writer = Writer::open(address, size.objects)?;
    let over = AtomicBool::new(false);
    let quiet = writer.put_for(size.quiet, &over)?;
    let readers = Readers::connect(address, size.lists)?;
    let base = resident_bytes(process)?;
    forget_peak(process)?;
    let begun = Instant::now();
    let (lists, beside) = thread::scope(|scope| {
        let writing = scope.spawn(|| writer.put_for(Duration::ZERO, &over));
        let lists = readers.read();
        over.store(true, Ordering::Relaxed);
        (lists, writing.join().expect("the writer does not panic"))
    });
    let lists = lists?;
    if !server.is_running() {
        let log = server.log();
        let last_words =
            log.iter().position(|line| line.contains("panicked")).unwrap_or(log.len().saturating_sub(5));
        return Err(Failure::Wrong(format!("the server died of it: {}", log[last_words..].join("\n"))));
    }
    let slow = |what: String| {
        let log = server.log();
        let line = log.iter().rev().find(|line| line.contains("took too long"));
        Failure::Wrong(format!("{what}; the server says {}", line.map_or("nothing", String::as_str)))
    };
    let (took, beside) = (begun.elapsed(), beside.map_err(|failure| slow(failure.to_string()))?);
    let added = peak_bytes(process)?.saturating_sub(base);
    for found in &lists {
        writer.check(found)?;
    }
    let mib = |bytes: u64| bytes >> 20;
    let numbers = format!(
        "{} lists of {} objects {bounds}: complete, each of one revision, in {took:.1?}; {} MiB resident before, at most \
         {} MiB more; puts quiet {quiet}, beside {beside}",
        size.lists,
        size.objects,
        mib(base),
        mib(added)
    );
    ensure(added <= ADDED_BYTES_MAX, || format!("{} MiB more: {numbers}", mib(added)))?;
    if beside.p99 > quiet.p99 * size.percent / 100 + size.noise {
        return Err(slow(format!("puts are held up: {numbers}")));
    }
    Ok(numbers)
}

fn key(number: u64) -> Vec<u8> {
    format!("{PREFIX}{number:010}").into_bytes()
}

fn value(number: u64, round: u64) -> Vec<u8> {
    let mut value = format!("{number}.{round}.").into_bytes();
    value.resize(VALUE_LEN, b'v');
    value
}

/// What a key's revision adds to the sum of a store.
fn weight(number: u64, revision: i64) -> u64 {
    Random::new(number << 32 ^ revision as u64).bits()
}

/// The one client that changes what is listed, and what it made of it.
struct Writer {
    client: Client,
    random: Random,
    /// The revision of each key.
    revisions: Vec<i64>,
    /// The sum of the store at each revision from `first` on.
    sums: Vec<u64>,
    first: i64,
}

impl Writer {
    /// Takes stock of what was filled.
    fn open(address: SocketAddr, objects: u64) -> Result<Writer, Failure> {
        let alone = Barrier::new(1);
        let list = list(address, &alone, || ())?;
        let Found { len, sum, .. } = list.found();
        ensure(len as u64 == objects, || format!("{len} objects at first"))?;
        Ok(Writer {
            client: Client::open(address)?,
            random: Random::new(1),
            sums: vec![sum],
            first: list.revision,
            revisions: list.revisions,
        })
    }

    /// Puts for `least`, or until it is over.
    fn put_for(&mut self, least: Duration, over: &AtomicBool) -> Result<Times, Failure> {
        hearing_at_once(|| self.put_until(least, over))
    }

    fn put_until(&mut self, least: Duration, over: &AtomicBool) -> Result<Times, Failure> {
        let (mut times, begun) = (Vec::new(), Instant::now());
        while begun.elapsed() < least || (least.is_zero() && !over.load(Ordering::Relaxed)) {
            let number = self.random.below(self.revisions.len() as u64);
            let at = Instant::now();
            let answer = self.client.put(&key(number), &value(number, self.sums.len() as u64))?;
            times.push(at.elapsed());
            let answer = answer.map_err(|status| Failure::Wrong(format!("put: {status:?}")))?;
            let revision = answer.header.map_or(0, |header| header.revision);
            let expected = self.first + self.sums.len() as i64;
            ensure(revision == expected, || format!("put at {revision}, should be {expected}"))?;
            let old = std::mem::replace(&mut self.revisions[number as usize], revision);
            let last = *self.sums.last().expect("never empty");
            self.sums.push(last.wrapping_sub(weight(number, old)).wrapping_add(weight(number, revision)));
            thread::sleep(PUT_EVERY);
        }
        ensure(!times.is_empty(), || "no put was made".to_owned())?;
        Ok(Times::of(times))
    }

    /// Whether a list is the store of its revision.
    fn check(&self, found: &Found) -> Result<(), Failure> {
        let Found { revision, len, sum } = found;
        let wanted = usize::try_from(revision - self.first).ok().and_then(|at| self.sums.get(at));
        ensure(*len == self.revisions.len(), || format!("a list of {len} objects"))?;
        ensure(wanted == Some(sum), || format!("a list at {revision} is not of that revision"))
    }
}

/// Clients in a process of their own, which begin together: what a hundred threads hold of the memory they share, somebody
/// who is measured among them would wait for.
struct Readers(Child);

/// The first argument that makes this program such a process.
pub const READERS: &str = "lists-readers";

impl Readers {
    fn connect(address: SocketAddr, count: usize) -> Result<Readers, Failure> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args([READERS, &address.to_string(), &count.to_string()]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut ready = [0];
        child.stdout.as_mut().expect("it is piped").read_exact(&mut ready)?;
        Ok(Readers(child))
    }

    /// Lets them begin, and gives what they found.
    fn read(mut self) -> Result<Vec<Found>, Failure> {
        drop(self.0.stdin.take());
        let output = self.0.wait_with_output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        text.lines().map(|line| Found::parse(line).ok_or_else(|| Failure::Wrong(line.to_owned()))).collect()
    }
}

/// What that process does: `arguments` are the server's address and how many lists. Returns only to say why it could not.
pub fn read_apart(arguments: &[String]) -> Option<String> {
    let [address, count] = arguments else { return Some("readers want an address and a number".to_owned()) };
    let (Ok(address), Ok(count)) = (address.parse(), count.parse::<usize>()) else {
        return Some(format!("{address} {count} are no address and number"));
    };
    work_elsewhere();
    let (barrier, quota) = (Barrier::new(count + 1), Quota::new(READERS_PERCENT));
    thread::scope(|scope| {
        let one = || match list(address, &barrier, || quota.wait()) {
            Ok(list) => println!("{}", list.found()),
            Err(failure) => println!("{failure}"),
        };
        (0..count).for_each(|_| drop(scope.spawn(one)));
        print!("+");
        let begun = std::io::stdout().flush().and_then(|()| std::io::stdin().read(&mut [0]));
        barrier.wait();
        begun.err().map(|error| error.to_string())
    })
}

/// What is to be known of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Found {
    revision: i64,
    len: usize,
    /// Of the revisions of all keys.
    sum: u64,
}

impl std::fmt::Display for Found {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {} {}", self.revision, self.len, self.sum)
    }
}

impl Found {
    fn parse(line: &str) -> Option<Found> {
        let mut words = line.split(' ');
        let found = Found {
            revision: words.next()?.parse().ok()?,
            len: words.next()?.parse().ok()?,
            sum: words.next()?.parse().ok()?,
        };
        words.next().is_none().then_some(found)
    }
}

/// A list that was found complete: the revision of each key, and of the whole.
#[derive(Debug, Default)]
struct List {
    revision: i64,
    revisions: Vec<i64>,
}

/// Lists everything in one answer.
fn list(address: SocketAddr, begin: &Barrier, pause: impl Fn()) -> Result<List, Failure> {
    let client = Client::open(address);
    begin.wait();
    let mut client = client?;
    client.conn().set_patience(PATIENCE)?;
    let end = format!("{}0", PREFIX.trim_end_matches('/'));
    let request =
        pb::RangeRequest { key: PREFIX.into(), range_end: end.into(), ..pb::RangeRequest::default() };
    let mut list = List::default();
    list.revision = listing::read(&mut client, &request, pause, |pair| list.add(pair))?;
    Ok(list)
}

impl List {
    fn found(&self) -> Found {
        let weights = (0..).zip(&self.revisions).map(|(number, revision)| weight(number, *revision));
        let sum = weights.fold(0, u64::wrapping_add);
        Found { revision: self.revision, len: self.revisions.len(), sum }
    }

    /// The next pair, which must be that of the next number.
    fn add(&mut self, pair: KeyValue) -> Result<(), Failure> {
        let number = self.revisions.len() as u64;
        // Told without making them anew, thirty million times.
        let is_number =
            |digits: &[u8]| str::from_utf8(digits).is_ok_and(|digits| digits.parse() == Ok(number));
        let fits = pair.key.strip_prefix(PREFIX.as_bytes()).is_some_and(is_number)
            && pair.value.len() == VALUE_LEN
            && pair.value.split(|byte| *byte == b'.').next().is_some_and(is_number);
        ensure(fits, || format!("object {number} is {:?} = {:?}", pair.key, pair.value))?;
        self.revisions.push(pair.mod_revision);
        Ok(())
    }
}
