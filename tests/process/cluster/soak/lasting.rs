//! Leaves a fault on the first member, and checks that its clients are served in the meantime.
//!
//! A client and a watch begin on the faulty member. The fault is repaired only after both have made progress, so
//! they cannot pass by waiting for its end. The watch has no timeout: it moves only if the member ends its stream.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::disk::Disk;
use kontiki_tests::harness::outage::{Fault, Injection};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::watch::{Watch, watch_key};
use kontiki_tests::harness::watcher::event_revision;
use kontiki_tests::harness::wire::Request;

use super::caller::{Caller, Endpoints, RETRY_DELAY};
use super::leases::{grant, renew};
use crate::backup::PROGRESS_TIMEOUT;
use crate::rounds::make_leader;

/// The faults of the outage benchmark that stay in place while the member keeps running.
pub(super) const FAULTS: [Fault; 7] = [
    Fault::FullDisk,
    Fault::HungDisk,
    Fault::HungReads,
    Fault::LargePackets,
    Fault::NoDialIn,
    Fault::NoDialOut,
    Fault::Partition,
];

const VICTIM: usize = 0;
const KEY: &str = "app/served";
/// The size of the values. They need several packets, and eventually fill a disk.
const VALUE_BYTES: usize = 32 << 10;
/// The number of steps that must succeed after the fault has taken effect.
const STEPS: usize = 50;
/// The pause after each step. All steps together take longer than the server's timeouts.
const STEP_INTERVAL: Duration = Duration::from_millis(200);
/// The TTL of the client's lease, which outlasts any wait that does not fail the test.
const TTL: Duration = PROGRESS_TIMEOUT.saturating_mul(4);

/// Injects `fault`, checks that clients are served, and repairs it.
pub(super) fn inject(
    fault: Fault,
    is_on_leader: bool,
    cluster: &mut Cluster,
    disk: &Disk,
    endpoints: Endpoints,
) -> Result<()> {
    make_leader(cluster, if is_on_leader { VICTIM } else { VICTIM + 1 })?;
    let mut injection = Injection::prepare(fault, cluster, VICTIM)?;
    // A partitioned member cannot know that the others make progress. Like etcd, it ends only the
    // streams that require a leader.
    let mut probe = Probe::start(endpoints, fault == Fault::Partition)?;
    injection.start(cluster, disk)?;
    let (started, mut longest) = (Instant::now(), Duration::ZERO);
    while let Err(error) = injection.verify(cluster) {
        ensure!(started.elapsed() < PROGRESS_TIMEOUT, "the fault has not taken effect: {error}");
        longest = longest.max(probe.step()?);
    }
    for _ in 0..STEPS {
        longest = longest.max(probe.step()?);
    }
    println!("clients were served for {:.0?}, and waited for at most {longest:.1?}", started.elapsed());
    injection.repair(disk)
}

/// A client that writes, reads, watches and renews a lease.
struct Probe<'a> {
    caller: Caller<'a>,
    watch: ResumingWatch<'a>,
    lease: i64,
    random: Random,
}

impl<'a> Probe<'a> {
    fn start(endpoints: Endpoints<'a>, requires_leader: bool) -> Result<Probe<'a>> {
        let mut caller = Caller::new(endpoints, VICTIM);
        let lease = caller.call(|client| grant(client, TTL))?;
        let revision = lease.header.unwrap_or_default().revision;
        let request =
            if requires_leader { Watch::request().with("hasleader", "true") } else { Watch::request() };
        let watch = ResumingWatch { endpoints, request, index: VICTIM, stream: None, revision };
        let mut probe = Probe { caller, watch, lease: lease.id, random: Random::new(revision as u64) };
        probe.step().map(|_| probe)
    }

    /// Makes one call of each kind, waits for the event of the write, and returns how long that took.
    fn step(&mut self) -> Result<Duration> {
        let (value, started) = (self.random.bytes(VALUE_BYTES), Instant::now());
        let written = self.caller.call(|client| client.put(KEY.as_bytes(), &value))?;
        let revision = written.header.unwrap_or_default().revision;
        let read = self.caller.call(|client| client.range(&get(KEY)))?.kvs;
        let read = read.first().map(|kv| kv.mod_revision);
        ensure!(read >= Some(revision), "a read after the write at {revision} returned that at {read:?}");
        let ttl = self.caller.call(|client| renew(client, self.lease))?.ttl;
        ensure!(ttl > 0, "lease {:x} has ended early", self.lease);
        self.watch
            .wait_for_event(revision)
            .with_context(|| format!("the watch on endpoint {}", self.watch.index))?;
        let elapsed = started.elapsed();
        thread::sleep(STEP_INTERVAL);
        Ok(elapsed)
    }
}

/// A watch of [`KEY`] that resumes on the next endpoint when its stream ends.
struct ResumingWatch<'a> {
    endpoints: Endpoints<'a>,
    request: Request,
    index: usize,
    stream: Option<Watch>,
    /// The revision up to which all events have arrived.
    revision: i64,
}

impl ResumingWatch<'_> {
    fn wait_for_event(&mut self, revision: i64) -> Result<()> {
        let started = Instant::now();
        while self.revision < revision {
            ensure!(started.elapsed() < PROGRESS_TIMEOUT, "it is silent after revision {}", self.revision);
            let Ok(response) = self.receive() else {
                self.stream = None;
                self.index += 1;
                thread::sleep(RETRY_DELAY);
                continue;
            };
            ensure!(!response.canceled, "it was canceled: {response:?}");
            for found in response.events.iter().map(event_revision) {
                let is_next = found > self.revision && (found <= revision || self.revision >= revision);
                ensure!(
                    is_next,
                    "it went from revision {} to {found}, and should reach {revision}",
                    self.revision
                );
                self.revision = found;
            }
        }
        Ok(())
    }

    /// Returns the next response, or an empty one after a second. Fails if the stream has ended.
    fn receive(&mut self) -> Result<pb::WatchResponse> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let mut stream = Watch::open_on(self.endpoints.connect(self.index)?, &self.request)?;
                stream
                    .create(pb::WatchCreateRequest { start_revision: self.revision + 1, ..watch_key(KEY) })?;
                self.stream.insert(stream)
            }
        };
        let response = stream.recv(Duration::from_secs(1))?;
        ensure!(response.is_some() || !stream.has_ended(), "the stream has ended");
        Ok(response.unwrap_or_default())
    }
}
