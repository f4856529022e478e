//! Follows one etcd member at its highest rate of updates, and samples the lag, the memory and the files of the command.
//!
//! A single member is the harder case, because three that share a host reach a lower rate.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use kontiki_tests::harness::background::run_during;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use crate::compare::UPDATE_PLAN;
use crate::options::Common;
use crate::report::Report;
use crate::streams::{Pace, UpdatePlan, Updates};
use crate::targets::filled_etcd::{FLAGS, STEP_TIMEOUT};
use crate::targets::preparation::Preparation;

/// The time between two samples. A line of progress is noticed up to this much later, which counts towards its lag.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// The number of periods into which the run is divided. Each is a row of the report.
const PERIODS: usize = 20;
/// The target for the lag, as the time in which etcd writes that many entries.
const LAG_MAX: Duration = Duration::from_secs(5);
/// The factor by which the memory and the files in the last quarter of the run may exceed those in the second.
const GROWTH_MAX: f64 = 1.2;

/// The command-line options of the part.
#[derive(Debug, clap::Args)]
#[group(id = "rehearsal-lag")]
pub(crate) struct Options {
    /// The time between compactions. etcd's quota of 8 GiB must hold the updates of twice that time
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    compaction_seconds: u64,
}

/// The highest figures of one period.
#[derive(Debug, Default)]
struct Period {
    /// The entries that etcd had applied and the command had not. It is `None` if the command printed no progress.
    lag: Option<u64>,
    memory_mib: u64,
    files_mib: u64,
    etcd_mib: u64,
}

/// Takes the measurement.
pub(crate) fn run(common: &Common, options: &Options, report: &mut Report) -> Result<()> {
    let (subject, etcd) = (common.subject()?, common.etcd()?);
    report.describe_servers([&subject, &etcd]);
    let [subject, etcd] = [subject, etcd].map(|binary| binary.with_flags(&FLAGS));
    let duration = Duration::from_secs(common.minutes() * 60);
    let scratch = Scratch::new("rehearsal")?;
    let mut cluster = Cluster::start(&etcd, Network::Loopback, scratch.path(), 1)?;
    let address = cluster.clients()[0];
    let interval = Duration::from_secs(options.compaction_seconds);
    let mut updates =
        Updates::open(&address.into(), &UpdatePlan { compaction_interval: Some(interval), ..UPDATE_PLAN })?;
    let mut preparation = Preparation::start(&subject, &cluster.members()[0])?;
    preparation.wait_until_built()?;

    let mut client = Client::open(address)?;
    let load = |done: &AtomicBool| {
        Ok(updates.run_until(Pace::Saturate, duration + STEP_TIMEOUT, || done.load(Ordering::Relaxed))?)
    };
    let (summary, periods) = run_during(load, || {
        let length = duration / PERIODS as u32;
        (0..PERIODS).map(|_| sample(&mut preparation, &mut client, length)).collect::<Result<Vec<_>>>()
    })?;
    let last_index = expect_ok(client.status())?.raft_applied_index;
    let is_behind = |indexes: Vec<u64>| indexes.last() < Some(&last_index);
    wait_until(HANG_TIMEOUT, || !preparation.progress().is_ok_and(is_behind));
    let left = last_index.saturating_sub(*preparation.progress()?.last().expect("the store has been built"));

    let builds = preparation.builds();
    let rate = summary.rate();
    report.describe(
        "Load",
        format!("{rate:.0} updates per second on one member, with a compaction every {interval:?}"),
    );
    let mut text = "\n## A rehearsal at etcd's highest rate\n\nThe table lists the highest figures of each period.\n\n\
         | Until | Lag, entries | Memory, MiB | Files, MiB | etcd's database, MiB |\n|---:|---:|---:|---:|---:|\n".to_owned();
    for (number, Period { lag, memory_mib, files_mib, etcd_mib }) in (1..).zip(&periods) {
        let (end, lag) =
            (duration * number / PERIODS as u32, lag.map(|lag| lag.to_string()).unwrap_or_default());
        text += &format!("| {end:.0?} | {lag} | {memory_mib} | {files_mib} | {etcd_mib} |\n");
    }
    report.append(&text);

    builds.iter().for_each(|line| println!("  {line}"));
    report.at_most("builds of the store", builds.len(), 1);
    report.at_most("entries that were not applied after the load", left, 0);
    let lag =
        periods.iter().filter_map(|period| period.lag).max().context("the command printed no progress")?;
    report.at_most("highest lag", Duration::from_secs_f64(lag as f64 / rate), LAG_MAX);
    let mut check_growth = |name: &str, figure: fn(&Period) -> u64| {
        let quarters = periods.chunks(PERIODS / 4);
        let highest: Vec<_> = quarters.filter_map(|quarter| quarter.iter().map(figure).max()).collect();
        let limit = (highest[1] as f64 * GROWTH_MAX) as u64;
        report.at_most(&format!("MiB of {name} in the last quarter"), highest[3], limit);
    };
    check_growth("memory", |period| period.memory_mib);
    check_growth("files", |period| period.files_mib);
    Ok(())
}

/// Samples one period of the given `length`. The lag is computed from etcd's status, and not taken from the command.
fn sample(preparation: &mut Preparation, etcd: &mut Client, length: Duration) -> Result<Period> {
    let (started, mut period, mut seen) = (Instant::now(), Period::default(), preparation.progress()?.len());
    while started.elapsed() < length {
        thread::sleep(SAMPLE_INTERVAL);
        let (progress, status) = (preparation.progress()?, expect_ok(etcd.status())?);
        let lag = progress[seen..].last().map(|&index| status.raft_applied_index.saturating_sub(index));
        let [memory_mib, files_mib] = preparation.memory_and_files_mib()?;
        seen = progress.len();
        period.lag = period.lag.max(lag);
        period.memory_mib = period.memory_mib.max(memory_mib);
        period.files_mib = period.files_mib.max(files_mib);
        period.etcd_mib = period.etcd_mib.max(status.db_size as u64 >> 20);
    }
    println!("  {period:?}");
    Ok(period)
}
