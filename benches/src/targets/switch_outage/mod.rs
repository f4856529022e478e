//! Measures how long writes pause when a cluster of three is switched from etcd, and when it is rolled back, with
//! the procedures of `docs/guides/migrate-from-etcd.md`.
//!
//! Every member has a client that writes all the time, and the pause is the longest time in which none of them had
//! a write acknowledged. Every member also has an open watch, which delays a graceful exit of etcd. The members
//! share one host, so conversions that run together compete for its disk and processors.
//!
//! One follower is switched first as a trial. The times count from the SIGTERM for the other two. The baseline, an unprepared
//! switch and a prepared one alternate on the same files of etcd.

mod members;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use kontiki_tests::harness::scratch::Scratch;

use super::filled_etcd::{self, FLAGS, Store};
use super::median;
use crate::options::Common;
use crate::report::Report;
use members::{Members, Outcome};

/// The target for the pause during the switch of the smallest store.
const SMALL_PAUSE_MAX: Duration = Duration::from_secs(3);
/// The time by which a larger prepared store may exceed the smallest one's pause, and its time until all members serve.
const PREPARED_GROWTH_MAX: Duration = Duration::from_secs(1);
/// The time after the leader within which the second member must serve an unprepared store of 1 GiB.
const SECOND_MEMBER_DELAY_MAX: Duration = Duration::from_secs(1);

/// The command-line options of the part.
#[derive(Debug, clap::Args)]
#[group(id = "switch-outage")]
pub(crate) struct Options {
    /// The stores. The disk needs space for 9 times the largest, and for 15 times with the rollback
    #[arg(long, value_name = "STORE", value_delimiter = ',', default_value = "11MiB,1GiB")]
    stores: Vec<Store>,

    /// The changes of server to measure. --baseline adds a switch to that program
    #[arg(
        long,
        value_name = "CHANGE",
        value_delimiter = ',',
        default_value = "unprepared,prepared,rollback"
    )]
    changes: Vec<Change>,

    /// The duration of the trial, which has 100 writes per second
    #[arg(long, value_name = "N", default_value_t = 3)]
    trial_seconds: u64,
}

/// A change of all members to another server. The comment on each variant is its description in `--help`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Change {
    #[value(skip)]
    Baseline,
    /// A switch with a full import
    Unprepared,
    /// A switch while `kontiki migrate prepare --follow` runs beside each member
    Prepared,
    /// One rollback, after the last switch
    Rollback,
}

/// The outcomes of all rounds.
type Outcomes = BTreeMap<(Store, Change), Vec<Outcome>>;

/// The beginning of the part's table in the report.
const HEADER: &str = "\n## The switch from etcd, and the rollback\n\n\
    The table lists the seconds of each round: the longest pause in writes, and the time until each member serves.\n\
    All three members share the host, and each has an open watch.\n\n\
    | Store | Change | Pause | Leader | Second member | Trial member | Prepared members | Raft snapshot |\n\
    |---|---|---:|---:|---:|---:|---:|---|\n";

/// Measures the selected changes with each of the selected stores.
pub(crate) fn run(common: &Common, options: &Options, report: &mut Report) -> Result<()> {
    let (subject, etcd, baseline) = (common.subject()?, common.etcd()?, common.baseline()?);
    report.describe_servers([&subject, &etcd].into_iter().chain(&baseline));
    report.describe("Trial", format!("{} s at 100 writes per second", options.trial_seconds));
    let (rounds, size_percent) = (common.rounds(3), common.size_percent());
    let [subject, etcd] = [subject, etcd].map(|binary| binary.with_flags(&FLAGS));
    let baseline = baseline.map(|binary| binary.with_flags(&FLAGS));
    let mut switches: Vec<_> = baseline.iter().map(|binary| (Change::Baseline, binary)).collect();
    switches.extend(options.changes.iter().filter(|&&c| c != Change::Rollback).map(|&c| (c, &subject)));
    let mut outcomes = Outcomes::new();
    for (index, &store) in options.stores.iter().enumerate() {
        let scratch = Scratch::new("switch-outage")?;
        let cluster = filled_etcd::start(&subject, &etcd, store, size_percent, scratch.path())?;
        let status = cluster.status(cluster.wait_leader()?).context("etcd reports no status")?;
        let (keys, value_bytes) = store.shape(size_percent);
        let name = format!("{keys} keys of {value_bytes} bytes, {} MiB", status.db_size >> 20);
        println!("  with {name}");
        let trial = Duration::from_secs(options.trial_seconds);
        let mut members = Members { cluster, etcd: etcd.clone(), trial };
        let mut record = |change, outcome| {
            println!("  {change:?}: {outcome:.2?}");
            outcomes.entry((store, change)).or_default().push(outcome);
        };
        let mut running = None;
        for &(change, binary) in switches.iter().cycle().take(switches.len() * rounds) {
            if running.replace(binary).is_some() {
                members.reset()?;
            }
            record(change, members.switch(binary, change == Change::Prepared)?);
        }
        if options.changes.contains(&Change::Rollback) {
            record(Change::Rollback, members.roll_back(running.context("a rollback needs a switch")?)?);
        }
        if index == 0 {
            report.append(HEADER);
        }
        for ((_, change), rounds) in outcomes.iter().filter(|((of, _), _)| *of == store) {
            report.append(&table_row(&name, *change, rounds));
        }
    }
    check(&outcomes, report);
    Ok(())
}

fn table_row(store: &str, change: Change, rounds: &[Outcome]) -> String {
    let list = |cell: &dyn Fn(&Outcome) -> String| rounds.iter().map(cell).collect::<Vec<_>>().join(", ");
    let seconds = |time: Duration| format!("{:.2}", time.as_secs_f64());
    let serving = [0, 1, 2].map(|place| list(&|round| seconds(round.serving[place])));
    let import = [
        list(&|round| round.prepared_members.to_string()),
        list(&|round| if round.needed_snapshot { "yes" } else { "no" }.to_owned()),
    ];
    format!(
        "| {store} | {change:?} | {} | {} | {} |\n",
        list(&|round| seconds(round.pause)),
        serving.join(" | "),
        if change == Change::Rollback { "|".to_owned() } else { import.join(" | ") }
    )
}

/// Compares the medians with each target for which the run has the figures.
fn check(outcomes: &Outcomes, report: &mut Report) {
    const FIGURES: [&str; 2] = ["pause", "time until all members serve"];
    let figures = |store, change| {
        let rounds = outcomes.get(&(store, change))?;
        let all_serving = |round: &Outcome| round.serving[1].max(round.serving[2]);
        Some([median(rounds.iter().map(|round| round.pause)), median(rounds.iter().map(all_serving))])
    };
    for (&(store, change), rounds) in outcomes {
        let value = store.to_possible_value().expect("no store is skipped");
        let label = |figure: &str| format!("{}, {change:?}: {figure}", value.get_name());
        let own = figures(store, change).expect("the key is in the map");
        let limits = match (store, change) {
            (Store::Small, Change::Unprepared | Change::Prepared) => Some([Some(SMALL_PAUSE_MAX), None]),
            (Store::Medium, Change::Unprepared) => {
                let delay = median(rounds.iter().map(|round| round.serving[1] - round.serving[0]));
                report.at_most(&label("delay of the second member"), delay, SECOND_MEMBER_DELAY_MAX);
                None
            }
            (Store::Medium | Store::Large | Store::ManyKeys, Change::Prepared) => {
                figures(Store::Small, change).map(|small| small.map(|time| Some(time + PREPARED_GROWTH_MAX)))
            }
            _ => None,
        };
        for (figure, limit) in limits.unwrap_or_default().into_iter().enumerate() {
            if let Some(limit) = limit {
                report.at_most(&label(FIGURES[figure]), own[figure], limit);
            }
        }
        if change == Change::Prepared {
            let full_imports = rounds.iter().map(|round| 3 - round.prepared_members).sum();
            report.at_most(&label("members that imported in full"), full_imports, 0);
            let snapshots = rounds.iter().filter(|round| round.needed_snapshot).count();
            report.at_most(&label("Raft snapshots for the trial member"), snapshots, 0);
        }
    }
}
