//! The program `targets`, which measures the latencies and elapsed times that have a fixed target.
//!
//! Timings depend on the machine and on its other load, so no test may depend on them. This program starts
//! real servers with the harness of the tests, prints each figure next to its target, and fails if one is
//! missed. `benches/README.md` lists the targets.

mod catch_up;
mod disk_space;
mod distant_renewals;
mod filled_etcd;
mod go_program;
mod interference;
mod large_store;
mod neighbours;
mod outages;
mod overload;
mod preparation;
mod rehearsal;
mod report;
mod round_trips;
mod selection;
mod side_by_side;
mod switch_outage;
mod whole_stores;
mod write_gap;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use clap::{Parser, ValueEnum};
use kontiki_tests::harness::scratch::scratch_root;
use kontiki_tests::harness::server::Binary;

use report::Report;
use selection::Selection;

/// Measures latencies and elapsed times, and fails if one of them misses its target.
///
/// The server is $KONTIKI_BIN, or the newer of target/release/kontiki and target/debug/kontiki. Use an
/// optimized build on an idle machine.
#[derive(Debug, Parser)]
#[command(name = "targets")]
struct Args {
    /// The measurements to take [default: lists, floods and stall]
    measurements: Vec<Measurement>,

    /// Use large stores and many samples, and remove the allowances for noise from the targets
    #[arg(long)]
    full: bool,

    /// For large-store and rehearsal-lag: the duration of the load
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    minutes: u64,

    /// For large-store: the number of requests per second
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = clap::value_parser!(u64).range(1..))]
    rate: u64,

    /// For the measurements that print a table: the file for a copy of it [default: NAME.md in the test data directory]
    #[arg(long, value_name = "FILE")]
    table: Option<PathBuf>,

    /// For switch-outage, the rehearsals, whole-stores, round-trips, catch-up, log-memory and slow-link: the sizes, rates and
    /// durations, in percent of those for which the targets are set
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    size_percent: u64,

    /// For switch-outage, rehearsal-impact and whole-stores: the number of times that each operation is measured
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,

    /// For switch-outage and whole-stores: the older Kontiki to compare with, built with the same profile
    #[arg(long, value_name = "PROGRAM")]
    baseline: Option<PathBuf>,

    #[command(flatten)]
    large_store: large_store::Options,

    #[command(flatten)]
    selection: Selection,

    #[command(flatten)]
    neighbours: neighbours::Options,

    #[command(flatten)]
    outages: outages::Options,

    #[command(flatten)]
    switch_outage: switch_outage::Options,

    #[command(flatten)]
    rehearsal_lag: rehearsal::lag::Options,

    /// Flags for the server, such as --kontiki-io-backend=epoll
    #[arg(last = true, value_name = "SERVER_FLAG")]
    server_flags: Vec<String>,

    /// Act as the listing clients of the measurement `lists`, against this server
    #[arg(long, hide = true)]
    list_from: Option<SocketAddr>,
}

/// The available measurements. The comment on each variant is its description in `--help`.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Measurement {
    /// Puts during 100 concurrent full lists
    Lists,
    /// A well-behaved client while others exceed the connection limits (Kontiki only)
    Floods,
    /// Requests for cached keys while disk reads are stalled (Kontiki with test-only flags)
    Stall,
    /// Modest calls and a lease beside a greedy load from the same client (needs root, etcd and Go)
    Neighbours,
    /// Large uploads and unread responses under a memory limit (Kontiki only; needs root, etcd, Go, Caddy and HAProxy)
    Overload,
    /// The outages of clients during a fault on one of three members (needs root, etcd, Go and HAProxy)
    Outages,
    /// The pause in writes during a switch from etcd, and during a rollback (needs etcd)
    SwitchOutage,
    /// The lag, memory and files of `migrate prepare --follow` at etcd's highest rate (needs etcd)
    RehearsalLag,
    /// The latency and the elections of etcd beside `migrate prepare --follow` (needs etcd)
    RehearsalImpact,
    /// A restore, a switch from etcd and a new member, against an older Kontiki (needs etcd and --baseline)
    WholeStores,
    /// The network round trips per request, with 40 ms between members (needs etcd)
    RoundTrips,
    /// The lease renewals of one stream through a follower, with 20 ms between members (needs etcd)
    DistantRenewals,
    /// The return of a member to a busy cluster over a limited link (needs etcd)
    CatchUp,
    /// The memory of a cluster member after many small puts, against a single member's (needs etcd)
    LogMemory,
    /// The bytes that are sent for a snapshot over a slow link (needs etcd)
    SlowLink,
    /// Kubernetes-like load and maintenance on a store that is far larger than memory (needs root)
    LargeStore,
}

impl Measurement {
    fn take(self, binary: &Binary, args: &Args, report: &mut Report) -> Result<()> {
        let baseline = args.baseline.as_ref().map(|path| Binary::at("baseline", path, "check --baseline"));
        let baseline =
            baseline.transpose()?.map(|baseline| Binary { flags: binary.flags.clone(), ..baseline });
        match self {
            Measurement::Lists => interference::lists(binary, args.full, report),
            Measurement::Floods => interference::floods(binary, args.full, report),
            Measurement::Stall => interference::stalled_reads(binary, report),
            Measurement::Neighbours => {
                let table = args.table.clone().unwrap_or_else(|| scratch_root().join("neighbours.md"));
                neighbours::run(binary, &args.neighbours, &args.selection, &table, report)
            }
            Measurement::Overload => overload::run(binary, &args.selection, report),
            Measurement::Outages => {
                let table = args.table.clone().unwrap_or_else(|| scratch_root().join("outages.md"));
                outages::run(binary, &args.outages, &args.selection, &table, report)
            }
            Measurement::SwitchOutage => {
                let table = args.table.clone().unwrap_or_else(|| scratch_root().join("switch-outage.md"));
                let Args { switch_outage, rounds, size_percent, .. } = args;
                switch_outage::run(binary, baseline, switch_outage, *rounds, *size_percent, &table, report)
            }
            Measurement::RehearsalLag => {
                let table = args.table.clone().unwrap_or_else(|| scratch_root().join("rehearsal-lag.md"));
                let duration =
                    Duration::from_secs(args.minutes * 60).mul_f64(args.size_percent as f64 / 100.0);
                rehearsal::lag::run(binary, &args.rehearsal_lag, duration, &table, report)
            }
            Measurement::RehearsalImpact => {
                let table = args.table.clone().unwrap_or_else(|| scratch_root().join("rehearsal-impact.md"));
                rehearsal::impact::run(binary, args.rounds, args.size_percent, &table, report)
            }
            Measurement::WholeStores => {
                let table = args.table.clone().unwrap_or_else(|| scratch_root().join("whole-stores.md"));
                let Args { selection, rounds, size_percent, .. } = args;
                let baseline = baseline.context("whole-stores needs --baseline")?;
                whole_stores::run(binary, &baseline, selection, *rounds, *size_percent, &table, report)
            }
            Measurement::RoundTrips => round_trips::run(binary, args.size_percent, report),
            Measurement::DistantRenewals => {
                let table = args.table.clone().unwrap_or_else(|| scratch_root().join("distant-renewals.md"));
                distant_renewals::run(binary, &table, report)
            }
            Measurement::CatchUp => catch_up::under_writes(binary, args.size_percent, report),
            Measurement::LogMemory => catch_up::log_memory(binary, args.size_percent, report),
            Measurement::SlowLink => catch_up::slow_link(binary, args.size_percent, report),
            Measurement::LargeStore => {
                let load = large_store::Load { minutes: args.minutes, rate: args.rate };
                large_store::run(binary, &args.large_store, load, report)
            }
        }
    }
}

fn main() -> Result<ExitCode> {
    let mut args = Args::parse();
    if let Some(address) = args.list_from {
        return interference::run_listing_clients(address).map(|()| ExitCode::SUCCESS);
    }
    if args.measurements.is_empty() {
        args.measurements = vec![Measurement::Lists, Measurement::Floods, Measurement::Stall];
    }
    let binary = Binary { flags: args.server_flags.clone(), ..Binary::subject()? };
    if let Some(outcome) = outages::run_as_child(&binary, &args.outages, &args.selection) {
        return outcome.map(|()| ExitCode::SUCCESS);
    }
    let mut report = Report::default();
    for measurement in &args.measurements {
        report.begin(measurement.to_possible_value().expect("no variant is skipped").get_name());
        // Each measurement has its own thread, so that the next one does not inherit its namespaces.
        let outcome =
            thread::scope(|scope| scope.spawn(|| measurement.take(&binary, &args, &mut report)).join());
        if let Err(error) = outcome.unwrap_or_else(|_| Err(anyhow!("a thread panicked"))) {
            report.fail(&error);
        }
    }
    Ok(if report.finish() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
