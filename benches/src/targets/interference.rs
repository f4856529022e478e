//! Measures how much lists, floods and stalled disk reads delay the small requests of another client.
//!
//! Each target is relative to a baseline, which is the latency of the same requests without the interference.
//!
//! The CPU quota of a virtual machine often includes the emulation of its disks, and a machine that exhausts its quota pauses
//! for 4 to 20 ms in every 100. That shows in the p99 of any server, so `lists` and `floods` throttle their clients. On a busy
//! machine, those of `lists` may get so little CPU time that the measurement fails.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kontiki_tests::harness::background::{on_threads, repeat_until, run_during};
use kontiki_tests::harness::bulk::{self, LARGE_QUOTA};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::latency::LatencySummary;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::range_reader;
use kontiki_tests::harness::remote_clients::{CpuQuota, use_idle_priority, with_realtime_priority};
use kontiki_tests::harness::requests::{get, op, put, range};
use kontiki_tests::harness::server::{Binary, Server};
use kontiki_tests::scenarios::floods::{FLOODS, FloodedServer};
use kontiki_tests::scenarios::stall;

use super::{RunRow, run_rows};
use crate::options::Common;
use crate::report::Report;

/// The number of concurrent lists.
const LISTS: u64 = 100;
/// The size of each listed value, in bytes.
const LISTED_VALUE_LEN: usize = 300;
/// The share of one CPU, in percent, that all listing clients together may use.
const LISTING_CPU_PERCENT: u32 = 50;
/// The maximum wait for the next chunk of a list.
const LIST_TIMEOUT: Duration = Duration::from_secs(60);
/// The duration of each measurement on a server with stalled reads.
const STALL_DURATION: Duration = Duration::from_secs(12);
/// The time after which a cold reader gives up and moves on to another key.
const COLD_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// A client whose requests are timed on a thread with real-time priority.
pub(crate) struct TimedClient<R> {
    /// Makes one request.
    pub request: R,
    /// The delay between two requests.
    pub pause: Duration,
}

impl<R: FnMut() -> Result<()> + Send> TimedClient<R> {
    /// Returns the latencies of the requests that are made while `work` runs.
    pub(crate) fn during(&mut self, work: impl FnOnce() -> Result<()>) -> Result<LatencySummary> {
        let measure =
            |done: &AtomicBool| with_realtime_priority(|| repeat_until(done, self.pause, &mut self.request));
        Ok(run_during(measure, work)?.0)
    }

    /// Returns the latencies of the requests that are made within `duration`.
    pub(crate) fn measure_for(&mut self, duration: Duration) -> Result<LatencySummary> {
        self.during(|| {
            thread::sleep(duration);
            Ok(())
        })
    }
}

/// The command-line options of the part.
#[derive(Debug, clap::Args)]
#[group(id = "interference")]
pub(crate) struct Options {
    /// Use large stores and many samples for lists and floods, and remove the allowances for noise from their targets
    #[arg(long)]
    full: bool,

    /// Act as the listing clients of the row `lists`, against this server
    #[arg(long, hide = true)]
    list_from: Option<SocketAddr>,
}

/// Sends the lists if this process is the child that [`lists`] has started for them, and returns `None` otherwise.
pub(crate) fn run_as_child(options: &Options) -> Option<Result<()>> {
    options.list_from.map(run_listing_clients)
}

/// Measures the selected rows.
pub(crate) fn run(common: &Common, options: &Options, report: &mut Report) -> Result<()> {
    let subject = common.subject()?;
    report.describe_servers([&subject]);
    let rows: [(_, RunRow<'_>); 3] = [
        ("lists", &|report| lists(&subject, options.full, report)),
        ("floods", &|report| floods(&subject, options.full, report)),
        ("stalled-reads", &|report| stalled_reads(&subject, report)),
    ];
    run_rows(&rows, &common.selection, report)
}

/// Measures puts while 100 clients each list the whole store in one response.
fn lists(binary: &Binary, full: bool, report: &mut Report) -> Result<()> {
    // The baseline should include a checkpoint, because those delay puts too.
    let (objects, baseline_seconds) = if full { (300_000, 40) } else { (20_000, 5) };
    let server = Server::start(binary, &[LARGE_QUOTA])?;
    let (key, value) = (|number: u64| format!("lists/{number:010}"), [b'v'; LISTED_VALUE_LEN]);
    bulk::apply(server.client(), (0..objects).map(|number| op(put(key(number), value))))?;
    let (mut client, mut random) = (Client::open(server.client())?, Random::new(1));
    let mut writer = TimedClient {
        request: || Ok(expect_ok(client.put(key(random.below(objects)).as_bytes(), &value)).map(drop)?),
        pause: Duration::from_millis(2),
    };
    let baseline = writer.measure_for(Duration::from_secs(baseline_seconds))?;
    let during = writer.during(|| {
        // The clients get their own process because a hundred threads contend for their shared address space,
        // which would delay the client whose latency is measured.
        let status = Command::new(std::env::current_exe()?)
            .args(["interference", &format!("--list-from={}", server.client())])
            .status()?;
        ensure!(status.success(), "the listing clients failed with {status}");
        Ok(())
    })?;
    println!("  puts before: {baseline}; during the lists: {during}");
    let target = if full { baseline.p99 * 3 / 2 } else { baseline.p99 * 10 + Duration::from_secs(1) };
    report.at_most("put p99 during the lists", during.p99, target);
    Ok(())
}

/// Sends the concurrent lists of [`lists`] to `address`. It lowers the priority of the calling thread.
fn run_listing_clients(address: SocketAddr) -> Result<()> {
    use_idle_priority();
    let (begin, quota) = (Barrier::new(LISTS as usize), CpuQuota::new(LISTING_CPU_PERCENT));
    let list = |_| {
        let client = Client::open(address);
        begin.wait();
        let mut client = client?;
        client.conn().set_read_timeout(LIST_TIMEOUT)?;
        range_reader::read(&mut client, &range("lists/", "lists0"), || quota.wait(), |_| Ok(()))
    };
    on_threads(LISTS, list).map(drop)
}

/// Measures a well-behaved client during each flood.
fn floods(binary: &Binary, full: bool, report: &mut Report) -> Result<()> {
    let duration = Duration::from_secs(if full { 30 } else { 2 });
    let flooded = FloodedServer::start(binary)?;
    let mut client = TimedClient { request: flooded.well_behaved_client()?, pause: Duration::ZERO };
    let baseline = client.measure_for(duration)?;
    println!("  baseline: {baseline}");
    let target = if full { baseline.p99 * 2 } else { baseline.p99 * 10 + Duration::from_millis(150) };
    for flood in FLOODS {
        let send = |done: &AtomicBool| {
            use_idle_priority();
            flooded.send(flood, done)
        };
        let ((), during) = run_during(send, || client.measure_for(duration))?;
        report.at_most(&format!("p99 during a flood ({})", flood.name), during.p99, target);
    }
    Ok(())
}

/// Measures gets and puts of cached keys while other clients keep reading keys whose disk reads are stalled.
fn stalled_reads(binary: &Binary, report: &mut Report) -> Result<()> {
    let server = stall::start(binary)?;
    let address = server.client();
    let baseline = use_resident_keys(address)?;
    let (completed, during) = run_during(
        |done| on_threads(stall::COLD_READS, |first| read_cold_keys(address, first, done)),
        || {
            thread::sleep(Duration::from_secs(1));
            use_resident_keys(address)
        },
    )?;
    println!("  {} cold reads were completed", completed.iter().sum::<usize>());
    for ((name, baseline), during) in ["get", "put"].into_iter().zip(baseline).zip(during) {
        println!("  {name}s before: {baseline}; during cold reads: {during}");
        let target = baseline.p99 * 2 + Duration::from_millis(1);
        report.at_most(&format!("{name} p99 during cold reads"), during.p99, target);
    }
    Ok(())
}

/// Alternates gets and puts of the resident keys, and returns the latencies of both in that order.
fn use_resident_keys(address: SocketAddr) -> Result<[LatencySummary; 2]> {
    let (mut client, value) = (Client::open(address)?, vec![b'a'; stall::PUT_LEN]);
    let (mut gets, mut puts, started) = (Vec::new(), Vec::new(), Instant::now());
    while started.elapsed() < STALL_DURATION {
        let key = stall::resident_key(gets.len() as u64);
        let get_started = Instant::now();
        expect_ok(client.range(&get(&key[..])))?;
        let put_started = Instant::now();
        expect_ok(client.put(&key, &value))?;
        gets.push(put_started - get_started);
        puts.push(put_started.elapsed());
    }
    Ok([gets, puts].map(LatencySummary::from_samples))
}

/// Reads this client's share of the cold keys until `done` is set, and returns the number of completed reads.
fn read_cold_keys(address: SocketAddr, first: u64, done: &AtomicBool) -> Result<usize> {
    let mut completed = 0;
    for number in (first..).step_by(stall::COLD_READS as usize).take_while(|_| !done.load(Ordering::Relaxed))
    {
        let mut client = Client::open(address)?;
        client.conn().set_read_timeout(COLD_READ_TIMEOUT)?;
        // A cold read that is queued behind many others may exceed the timeout.
        completed += usize::from(expect_ok(client.range(&get(stall::cold_key(number)))).is_ok());
    }
    Ok(completed)
}
