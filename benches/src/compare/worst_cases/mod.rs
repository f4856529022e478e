//! The `worst-cases` part: workloads that are far from the usual ones, or that favour etcd's design.
//!
//! `history` measures reads and watches of old revisions, `limited_iops` a member on a cloud volume, `space` the size of
//! a store, and `watchers` what open watches cost. This module runs the rounds, and measures the size and the idle CPU time of
//! a small member. Every measurement has a new server process, and a wrong response ends the run with an error.
//!
//! The goals are fractions of etcd's figures in the same run. The program does not check them. The measurements without a
//! goal are the source of "Where Kontiki is behind" in `docs/performance.md`.
//!
//! | Scenario | Figure | Goal |
//! |---|---|---:|
//! | Start and first list | The time from exec to the last page, including the election | 0.7 |
//! | Resuming watches, and the head of a queue | CPU time | 1/4 |
//! | List and counts at an old revision | CPU time | 1/2 |
//! | Replay of one key, and the idle member | CPU time | 1 |
//! | Directory of a small store | Disk space | 1/2 |
//! | Puts on the volume | Median latency on io_uring, also relative to epoll | 1 |
//!
//! The workloads of `history` and `space`, and the small store, run both servers with `--unsafe-no-fsync`, which shortens the
//! fills. None of them measures the time of a write.

mod history;
mod limited_iops;
mod space;
mod watchers;

use std::error::Error;
use std::io;
use std::time::Duration;

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::proto::mvccpb::KeyValue;
use kontiki_tests::harness::requests::range;
use kontiki_tests::harness::server::Server;
use load::{LoadMode, Plan};

use super::contender::Contender;
use super::counters::Counters;
use super::idle::{cpu_percent, settle};
use super::results::Results;
use super::scenario::Options;
use crate::disk_space::allocated_bytes;
use limited_iops::{COLD_LIST, LIMITED_PUTS};

/// The names of this module's two measurements in reports.
const SMALL_DIRECTORY: &str = "directory of a store of 4 MB after 140000 single puts";
const IDLE_THREADS: &str = "idle member with 8 threads";

/// The unit of the CPU time of a whole measurement.
const CPU_MS: &str = "ms of CPU time";

/// How long a watch may take to deliver its next response. It only detects hangs.
const WATCH_TIMEOUT: Duration = Duration::from_secs(120);

/// The small store has 2 MB of live values. Each pass overwrites all of them, and is followed by a compaction.
const SMALL_KEYS: u64 = 4_000;
const SMALL_VALUE_LEN: usize = 500;
const SMALL_PASSES: u64 = 35;

/// Runs all rounds of the selected measurements. The servers alternate in each of them.
pub(super) fn run_worst_cases(
    contenders: &[&Contender],
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    if options.is_selected(COLD_LIST) {
        limited_iops::run_cold_lists(contenders, options, results)?;
    }
    let mut alternate = |name: &str, rounds: usize, measure: &Measure<'_>| {
        for round in (1..=rounds).filter(|_| options.is_selected(name)) {
            for contender in contenders {
                let server = &contender.binary.name;
                results.begin_round(round, server);
                measure(contender, round, results).map_err(|error| format!("{server}, {name}: {error}"))?;
            }
        }
        Ok::<(), Box<dyn Error>>(())
    };
    for (name, workload) in history::WORKLOADS {
        alternate(name, options.rounds, &|contender, _, results| {
            results.add_value(name, CPU_MS, workload(&start_without_syncs(contender)?)?);
            Ok(())
        })?;
    }
    for (name, threads) in watchers::WATCHED_PUTS {
        alternate(name, options.rounds, &|contender, _, results| {
            let server = start_with_threads(contender, threads)?;
            results.add_value(
                name,
                "us of CPU time each",
                watchers::cpu_us_per_put(&server, options.duration)?,
            );
            Ok(())
        })?;
    }
    for (name, watchers) in watchers::STOPS {
        alternate(name, options.rounds, &|contender, _, results| {
            results.add_value(name, "ms", watchers::stop_ms(contender, watchers)?);
            Ok(())
        })?;
    }
    // Sizes do not depend on the speed of the machine, so one round is enough.
    for shape in &space::SHAPES {
        alternate(shape.name, 1, &|contender, _, results| {
            results.add_value(shape.name, "MB", space::store_mb(&start_without_syncs(contender)?, shape)?);
            Ok(())
        })?;
    }
    alternate(SMALL_DIRECTORY, 1, &|contender, _, results| {
        results.add_value(SMALL_DIRECTORY, "MB", small_directory_mb(contender, options)?);
        Ok(())
    })?;
    alternate(IDLE_THREADS, options.rounds, &|contender, _, results| {
        results.add_value(IDLE_THREADS, "% of a core", idle_cpu_percent(contender, options)?);
        Ok(())
    })?;
    alternate(LIMITED_PUTS, options.rounds, &|contender, round, results| {
        limited_iops::run_puts(contender, options, round, results)
    })
}

/// A function that takes one measurement of one contender. Its second argument is the number of the round.
type Measure<'a> = dyn Fn(&Contender, usize, &mut Results) -> Result<(), Box<dyn Error>> + 'a;

/// Starts a server that does not sync its writes. That shortens the fills, which are not measured.
fn start_without_syncs(contender: &Contender) -> Result<Server, Box<dyn Error>> {
    Ok(contender.with_flag(&contender.binary.name, "--unsafe-no-fsync").start()?.server)
}

/// Starts a server with the threads that it would have on a host with that many CPUs.
fn start_with_threads(contender: &Contender, threads: usize) -> Result<Server, Box<dyn Error>> {
    let mut contender = contender.clone();
    if contender.is_kontiki() {
        contender.binary.flags.push(format!("--kontiki-threads={threads}"));
    } else {
        contender.binary.launcher.extend(["env".to_owned(), format!("GOMAXPROCS={threads}")]);
    }
    Ok(contender.start()?.server)
}

/// Waits until the server is idle, and returns the milliseconds of CPU time that it uses while `requests` runs.
fn measure_cpu_ms(server: &Server, requests: impl FnOnce() -> io::Result<()>) -> io::Result<f64> {
    settle(&[server.id()])?;
    let before = Counters::read(&[server.id()])?;
    requests()?;
    Ok(Counters::read(&[server.id()])?.since(&before).cpu_us / 1e3)
}

/// Returns the disk space that a small store occupies after many puts, which arrive one at a time.
fn small_directory_mb(contender: &Contender, options: &Options) -> Result<f64, Box<dyn Error>> {
    let server = start_without_syncs(contender)?;
    let mut client = Client::open(server.client())?;
    let fill = Options { keys: SMALL_KEYS, value_len: SMALL_VALUE_LEN, ..options.clone() }.fill_plan();
    let plan = Plan { connections: 1, mode: LoadMode::ClosedLoop { streams: 1 }, ..fill };
    for pass in 1..=SMALL_PASSES {
        load::run(&server.client().into(), &plan)?;
        let revision = (1 + pass * SMALL_KEYS) as i64;
        check(count_and_revision(&mut client)? == (SMALL_KEYS as i64, revision), "some puts are missing")?;
        expect_ok(client.compact(revision, true))?;
    }
    settle(&[server.id()])?;
    // A graceful shutdown might free space that a running member needs.
    let site = server.kill()?;
    Ok(allocated_bytes(&site.data_dir()) as f64 / 1e6)
}

/// Returns the CPU usage of an empty member that has the threads of a host with eight or more CPUs.
fn idle_cpu_percent(contender: &Contender, options: &Options) -> Result<f64, Box<dyn Error>> {
    let server = start_with_threads(contender, 8)?;
    settle(&[server.id()])?;
    let percent = cpu_percent(&[server.id()], options.duration)?;
    check(count_and_revision(&mut Client::open(server.client())?)? == (0, 1), "the store is not empty")?;
    Ok(percent)
}

/// Returns the number of keys in the store and its current revision.
fn count_and_revision(client: &mut Client) -> io::Result<(i64, i64)> {
    let response = expect_ok(client.range(&pb::RangeRequest { count_only: true, ..range("\0", "\0") }))?;
    Ok((response.count, response.header.unwrap_or_default().revision))
}

/// Lists all keys at `revision` in pages of `limit` keys. A `revision` of 0 means the current one.
fn list(client: &mut Client, revision: i64, limit: i64) -> io::Result<Vec<KeyValue>> {
    let mut request = pb::RangeRequest { revision, limit, ..range("\0", "\0") };
    let mut listed = Vec::new();
    loop {
        let page = expect_ok(client.range(&request))?;
        let Some(last) = page.kvs.last().filter(|_| page.more) else {
            listed.extend(page.kvs);
            return Ok(listed);
        };
        check(page.kvs.len() as i64 == limit, "a page that is not the last has the wrong number of keys")?;
        request.key = [&last.key[..], &[0]].concat().into();
        listed.extend(page.kvs);
    }
}

/// Returns an error with the text `fault` unless `is_right` is true.
fn check(is_right: bool, fault: &str) -> io::Result<()> {
    if is_right { Ok(()) } else { Err(io::Error::other(fault)) }
}
