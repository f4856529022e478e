//! Measures a store that is far larger than the memory of its members.
//!
//! The members run under a memory limit that includes their page cache, and clients and peers use TLS. The store
//! is filled and then [aged](objects::Objects::age), so that reclaim is in its steady state from the first minute
//! of the [`mix`]. A restart, a snapshot, the replacement of a member and a restore follow. The server may also be
//! etcd.
//!
//! No process may be killed for lack of memory, and the data directory and the [`reads`] must level off. The figures of each step
//! have no target. `benches/kube-apiserver.py` times a real API server on many objects.

mod members;
mod mix;
mod objects;
mod reads;

use std::fmt::Display;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::wire::Request;
use prost::Message;

use crate::options::Common;
use crate::report::Report;
use members::{Endpoint, Members, Usage};
use objects::Objects;

/// The time after which a step that copies the whole store is considered to hang.
const STEP_TIMEOUT: Duration = Duration::from_secs(3600);

/// The disk space that one member's directory or one snapshot may take, in percent of the values.
const COPY_PERCENT: u64 = 130;

/// The command-line options of the part.
#[derive(Debug, clap::Args)]
#[group(id = "large-store")]
pub(crate) struct Options {
    /// The size of the values. It is reduced if the disk is too small [default: 30000, or 3000 with --quick]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(10..))]
    store_mb: Option<u64>,

    /// The number of requests per second
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = clap::value_parser!(u64).range(1..))]
    rate: u64,

    /// The number of members
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=7))]
    members: u8,

    /// The memory limit of each member, including its page cache
    #[arg(long, value_name = "N", default_value_t = 1024)]
    memory_mib: u64,

    /// Leave out the snapshot and the steps after it, which need disk space for another copy
    #[arg(long)]
    skip_copies: bool,
}

/// The duration and the rate of the mix.
#[derive(Clone, Copy, Debug)]
struct Load {
    minutes: u64,
    /// Requests per second.
    rate: u64,
}

/// Takes the measurement, and reports the kills for lack of memory even if it fails.
pub(crate) fn run(common: &Common, options: &Options, report: &mut Report) -> Result<()> {
    let (binary, load) = (common.subject()?, Load { minutes: common.minutes(), rate: options.rate });
    report.describe_servers([&binary]);
    let store_mb = options.store_mb.unwrap_or(30_000 * common.size_percent() / 100);
    let scratch = Scratch::new("large-store")?;
    let fitting_bytes = fitting_value_bytes(scratch.path())? / u64::from(options.members);
    let objects = Objects::of_size((store_mb * 1_000_000).min(fitting_bytes));
    let (count, gigabytes) = (objects.count(), objects.bytes() as f64 / 1e9);
    report.describe("Store", format!("{count} objects with {gigabytes:.1} GB of values"));
    report
        .describe("Members", format!("{}, with {} MiB of memory each", options.members, options.memory_mib));
    report.append("\n## A store that is larger than memory\n\n| Step | Result |\n|---|---|\n");
    let binary = binary.with_flags(&[
        &format!("--quota-backend-bytes={}", 2 * objects.bytes() + (256 << 20)),
        "--snapshot-count=10000",
        "--peer-auto-tls",
    ]);
    let mut members =
        Members::start(&binary, scratch.path(), options.members.into(), options.memory_mib << 20)?;
    let mut outcome = measure_serving(&mut members, &objects, load, report);
    if outcome.is_ok() && !options.skip_copies {
        outcome = measure_copies(&mut members, &objects, scratch.path(), report);
    }
    if outcome.is_err() {
        members.print_last_log_lines();
    }
    report.at_most("processes killed for lack of memory", members.oom_kills(), 0);
    outcome
}

/// Returns the size of the values in the largest copy of a store that the file system of `dir` has room for.
fn fitting_value_bytes(dir: &Path) -> Result<u64> {
    let disk = rustix::fs::statvfs(dir)?;
    Ok(disk.f_bavail * disk.f_frsize / COPY_PERCENT * 100)
}

/// Fills the store, runs the mix, and restarts a member.
fn measure_serving(members: &mut Members, objects: &Objects, load: Load, report: &mut Report) -> Result<()> {
    timed("fill", members, report, |members| objects.fill(&members.leader()?))?;
    timed("aging", members, report, |members| objects.age(&members.leader()?))?;
    run_mix(members, objects, load, report)?;
    timed(
        "restart after kill -9, until a linearizable read succeeds",
        members,
        report,
        Members::kill_and_restart,
    )
}

/// Saves a snapshot in `dir`, replaces a follower, and restores the snapshot.
fn measure_copies(members: &mut Members, objects: &Objects, dir: &Path, report: &mut Report) -> Result<()> {
    ensure!(
        fitting_value_bytes(dir)? >= objects.bytes(),
        "the snapshot and the steps after it were not measured, because the disk has no room for another copy of \
         the store. Free some space, or lower --store-mb."
    );
    let snapshot = dir.join("snapshot.db");
    timed("snapshot", members, report, |members| save_snapshot(&members.leader()?, &snapshot))?;
    if members.count() > 1 {
        timed(
            "replacement of a member, until it serves a linearizable read",
            members,
            report,
            Members::replace,
        )?;
    }
    members.destroy()?;
    timed("restore", members, report, |members| members.restore(&snapshot))
}

/// Runs `step`, and reports its duration and what it cost the members.
fn timed(
    name: &str,
    members: &mut Members,
    report: &mut Report,
    step: impl FnOnce(&mut Members) -> Result<()>,
) -> Result<()> {
    let (started, before) = (Instant::now(), members.usage());
    step(members).with_context(|| format!("{name} failed after {:.1?}", started.elapsed()))?;
    add_row(report, name, format!("{:.1?}; {}", started.elapsed(), members.usage().since(&before)));
    Ok(())
}

/// Adds a row to the report's table. It is also printed at once, because the steps take many minutes.
fn add_row(report: &mut Report, step: &str, result: impl Display) {
    println!("    {step}: {result}");
    report.append(&format!("| {step} | {result} |\n"));
}

/// Runs the mix, and prints the members' usage once a minute.
fn run_mix(members: &mut Members, objects: &Objects, load: Load, report: &mut Report) -> Result<()> {
    let (endpoints, iterations) = (members.endpoints(), members.iteration_counts()?);
    let mut samples: Vec<Usage> = vec![members.usage()];
    let mut reads_before = members.reads(&samples[0])?;
    let mut reads_by_minute = Vec::new();
    let latencies = mix::run_during(&endpoints, objects, load.rate, || {
        for minute in 1..=load.minutes {
            thread::sleep(Duration::from_secs(60));
            let usage = members.usage();
            println!("    minute {minute}: {}", usage.since(&samples[samples.len() - 1]));
            ensure!(members.oom_kills() == 0, "a member was killed for lack of memory");
            let reads = members.reads(&usage)?;
            reads_by_minute.push(reads.since(&reads_before));
            println!("      MB by purpose: {}", reads.since(&reads_before));
            reads_before = reads;
            samples.push(usage);
        }
        Ok(())
    })?;
    let step = format!("{} minutes at {} requests per second", load.minutes, load.rate);
    add_row(report, &step, samples[samples.len() - 1].since(&samples[0]));
    reads::check(&reads_by_minute, 60 * mix::listed_bytes_per_second(load.rate), report);
    for (kind, summary) in latencies {
        add_row(report, &format!("latency of {kind:?}"), summary);
        if kind == mix::Kind::ListPage {
            // A page's latency begins when it is due, so this is also missed if pages are left unserved.
            report.at_most("p99 of list pages", summary.p99, Duration::from_secs(1));
        }
    }
    let counts = members.iteration_counts()?.into_iter().zip(iterations);
    let counts: Vec<(String, u64)> =
        counts.map(|((bound, after), (_, before))| (bound, after - before)).collect();
    if let Some((_, all)) = counts.last() {
        let longer = counts.iter().map(|(bound, count)| format!("{} over {bound} s", all - count));
        let shown = counts.iter().take_while(|(_, count)| count < all).count() + 1;
        println!("    {all} event-loop iterations: {}", longer.take(shown).collect::<Vec<_>>().join(", "));
    }
    // Files are deleted in steps, so the peaks are compared. The first half includes the history that the
    // compactions keep.
    let (first, second) = samples.split_at(samples.len() / 2 + 1);
    let peak = |samples: &[Usage]| samples.iter().map(|usage| usage.directory_bytes).max().unwrap_or(0);
    let written = mix::written_bytes_per_second(load.rate) * 60 * second.len().max(1) as u64;
    let growth = peak(second).saturating_sub(peak(first)) as f64 / written as f64;
    report.at_most("growth of the data directory in the second half, against the bytes put", growth, 0.2);
    Ok(())
}

fn save_snapshot(endpoint: &Endpoint, path: &Path) -> Result<()> {
    let (mut conn, mut file, started) = (endpoint.connect()?, File::create(path)?, Instant::now());
    let stream = conn.start(&Request::grpc("/etcdserverpb.Maintenance/Snapshot", &[]))?;
    let mut first_byte = None;
    while let Some(message) = conn.recv_message(stream, STEP_TIMEOUT)? {
        first_byte.get_or_insert(started.elapsed());
        file.write_all(&pb::SnapshotResponse::decode(&message[..])?.blob)?;
    }
    let status = conn.finish(stream)?.status();
    ensure!(status.as_ref().is_some_and(|status| status.code == 0), "the snapshot ended with {status:?}");
    file.sync_all()?;
    let gigabytes = file.metadata()?.len() as f64 / 1e9;
    println!(
        "    the snapshot has {gigabytes:.1} GB; its first byte came after {:.2?}",
        first_byte.unwrap_or_default()
    );
    Ok(())
}
