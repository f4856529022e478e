//! Measures the latency and the elections of three etcd members, without and with the command beside their leader.
//!
//! The members hold 1 GiB, and receive a tenth of their highest rate of updates. etcd is compacted only between the
//! rounds, because a compaction would make the command repeat its build.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use kontiki_tests::harness::background::run_during;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::remote_clients::with_realtime_priority;
use kontiki_tests::harness::scratch::Scratch;

use crate::compare::UPDATE_PLAN;
use crate::options::Common;
use crate::report::Report;
use crate::streams::{Pace, UpdatePlan, Updates};
use crate::targets::filled_etcd::{self, FLAGS, STEP_TIMEOUT, Store};
use crate::targets::median;
use crate::targets::preparation::Preparation;

/// The phases of each round.
const PHASES: [&str; 3] = ["Without the command", "During the first build", "While it follows"];
/// The duration of the first and of the last phase.
const PHASE_DURATION: Duration = Duration::from_secs(30);
/// The duration of the run that finds etcd's highest rate.
const SATURATION_DURATION: Duration = Duration::from_secs(10);
/// The factor by which the command may raise etcd's p99.
const P99_RATIO_MAX: u32 = 2;

/// The figures of one phase of one round.
#[derive(Debug)]
struct Phase {
    elapsed: Duration,
    p99: Duration,
    /// The number by which the term has risen.
    elections: u64,
}

/// Takes the measurements.
pub(crate) fn run(common: &Common, report: &mut Report) -> Result<()> {
    let (subject, etcd) = (common.subject()?, common.etcd()?);
    report.describe_servers([&subject, &etcd]);
    let [subject, etcd] = [subject, etcd].map(|binary| binary.with_flags(&FLAGS));
    let size_percent = common.size_percent();
    let scaled = |duration: Duration| duration.mul_f64(size_percent as f64 / 100.0);
    let scratch = Scratch::new("rehearsal")?;
    let mut cluster = filled_etcd::start(&subject, &etcd, Store::Medium, size_percent, scratch.path())?;
    let leader = cluster.wait_leader()?;
    let address = cluster.clients()[leader];
    let mut updates =
        Updates::open(&address.into(), &UpdatePlan { compaction_interval: None, ..UPDATE_PLAN })?;
    rustix::fs::sync();
    let rate = updates.run(Pace::Saturate, scaled(SATURATION_DURATION))?.rate() / 10.0;
    let wait = || {
        thread::sleep(scaled(PHASE_DURATION));
        Ok(())
    };

    let mut phases = PHASES.map(|_| Vec::new());
    for _ in 0..common.rounds(3) {
        let mut client = Client::open(address)?;
        client.conn().set_read_timeout(STEP_TIMEOUT)?;
        let revision = expect_ok(client.status())?.header.unwrap_or_default().revision;
        expect_ok(client.compact(revision, true))?;
        rustix::fs::sync();
        phases[0].push(measure(&cluster, &mut updates, rate, wait)?);
        let mut preparation = Preparation::start(&subject, &cluster.members()[leader])?;
        phases[1].push(measure(&cluster, &mut updates, rate, || preparation.wait_until_built())?);
        phases[2].push(measure(&cluster, &mut updates, rate, wait)?);
        preparation.remove()?;
    }

    let (keys, _) = Store::Medium.shape(size_percent);
    report.describe("Load", format!("{rate:.0} updates per second on three members with {keys} keys"));
    let mut text = "\n## The effect of a rehearsal on etcd\n\nThe table lists the figures of each round.\n\n\
         | Phase | Duration | p99 | Elections |\n|---|---:|---:|---:|\n"
        .to_owned();
    for (name, rounds) in PHASES.iter().zip(&phases) {
        let list = |cell: fn(&Phase) -> String| rounds.iter().map(cell).collect::<Vec<_>>().join(", ");
        text += &format!(
            "| {name} | {} | {} | {} |\n",
            list(|phase| format!("{:.0} s", phase.elapsed.as_secs_f64())),
            list(|phase| format!("{:.1} ms", phase.p99.as_secs_f64() * 1000.0)),
            list(|phase| phase.elections.to_string())
        );
    }
    report.append(&text);

    let p99 = |rounds: &[Phase]| median(rounds.iter().map(|phase| phase.p99));
    for (name, rounds) in PHASES.iter().zip(&phases).skip(1) {
        report.at_most(&format!("{name}: p99"), p99(rounds), p99(&phases[0]) * P99_RATIO_MAX);
        report.at_most(&format!("{name}: elections"), rounds.iter().map(|phase| phase.elections).sum(), 0);
    }
    Ok(())
}

/// Sends `rate` updates per second for as long as `task` takes.
fn measure(
    cluster: &Cluster,
    updates: &mut Updates,
    rate: f64,
    task: impl FnOnce() -> Result<()>,
) -> Result<Phase> {
    let term = || {
        let terms = (0..3).filter_map(|index| cluster.status(index)).map(|status| status.raft_term);
        terms.max().context("no member reports its status")
    };
    let (first_term, pace) = (term()?, Pace::Fixed { rate, p99_max: STEP_TIMEOUT });
    let load = |done: &AtomicBool| {
        Ok(with_realtime_priority(|| updates.run_until(pace, STEP_TIMEOUT, || done.load(Ordering::Relaxed)))?)
    };
    let outcome = run_during(load, task);
    let elections = term()? - first_term;
    let (summary, ()) = outcome.with_context(|| format!("a phase with {elections} elections has failed"))?;
    let phase = Phase { elapsed: summary.elapsed, p99: summary.latencies.quantile(0.99), elections };
    println!("  {phase:.2?}");
    Ok(phase)
}
