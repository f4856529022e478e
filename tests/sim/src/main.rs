//! The command line of the simulator. `cargo xtask sim` builds and runs it.

use std::ops::Range;
use std::process::ExitCode;
use std::time::{Instant, SystemTime};

use clap::Parser;
use sim::cluster::{self, copy_on_write, recovery};
use sim::coverage::{Coverage, CoveragePoint};
use sim::directed::{self, Progress, Scenario};
use sim::fairness::writers;
use sim::operator::old_copies::{self, Fate};
use sim::operator::{empty_majority, filler};
use sim::outcome::{Outcome, Summary};
use sim::parallel::run_all;
use sim::seeds::{self, RunReport};
use sim::trace::{Trace, abbreviate};
use sim::world::{RunError, World};
use sim::{catch_up, fairness, faults, links, liveness, new_seeds, operator};

/// The single-member seeds that are run when no option is given.
const DEFAULT_SEEDS: Range<u64> = 0..200;

/// A range of at least this many cluster seeds fails unless it reaches every coverage point.
const COVERAGE_SEEDS_MIN: u64 = 1000;

/// A range of seeds that run only once prints its progress after this many.
const PROGRESS_SEEDS: u64 = 1000;

/// The maximum number of failures that are printed for each fault scenario.
const PRINTED_FAILURES_MAX: usize = 5;

/// Runs Kontiki's deterministic simulator.
///
/// Without an option, this runs the single-member seeds 0..200 and then the fault campaigns. A range A..B
/// excludes B. Each seed in a range runs twice, to check that it is deterministic.
#[derive(Debug, Parser)]
#[command(name = "sim")]
#[group(multiple = false)]
struct Args {
    /// Run one single-member seed and print its trace
    #[arg(long, value_name = "N")]
    seed: Option<u64>,

    /// Run a range of single-member seeds
    #[arg(long, value_name = "A..B", value_parser = parse_range)]
    seeds: Option<Range<u64>>,

    /// Run seeds in which a member catches up over a slow or distant link, or run one and print its trace
    ///
    /// Each seed runs only once.
    #[arg(long, value_name = "A..B|N", value_parser = parse_seed_selection)]
    catch_up: Option<SeedSelection>,

    /// Run a range of cluster seeds, or run one and print its trace
    #[arg(long, value_name = "A..B|N", value_parser = parse_seed_selection)]
    cluster: Option<SeedSelection>,

    /// Run a range of cluster seeds only once each and without a trace, which is faster than --cluster
    #[arg(long, value_name = "A..B", value_parser = parse_range)]
    cluster_once: Option<Range<u64>>,

    /// Like --cluster, but disks also fail, fill up, suffer bit rot and are wiped or rolled back
    #[arg(long, value_name = "A..B|N", value_parser = parse_seed_selection)]
    disk_faults: Option<SeedSelection>,

    /// Run cluster seeds in which full disks refuse overwrites and writes are short, or run one and print its trace
    ///
    /// Each seed runs only once.
    #[arg(long, value_name = "A..B|N", value_parser = parse_seed_selection)]
    copy_on_write: Option<SeedSelection>,

    /// Run short cluster seeds in which a member always loses data, or run one and print its trace
    ///
    /// Each seed runs only once.
    #[arg(long, value_name = "A..B|N", value_parser = parse_seed_selection)]
    recovery: Option<SeedSelection>,

    /// Run seeds in which an operator restores, imports and wipes members, or run one and print its trace
    ///
    /// Each seed runs only once.
    #[arg(long, value_name = "A..B|N", value_parser = parse_seed_selection)]
    operator: Option<SeedSelection>,

    /// Run seeds in which a majority is put back to old copies of its disks, or run one and print its trace
    ///
    /// Each seed runs only once.
    #[arg(long, value_name = "A..B|N", value_parser = parse_seed_selection)]
    old_copies: Option<SeedSelection>,

    /// Run seeds in which a majority starts without its volumes, or run one and print its trace
    ///
    /// Each seed runs only once.
    #[arg(long, value_name = "A..B|N", value_parser = parse_seed_selection)]
    empty_majority: Option<SeedSelection>,

    /// Run seeds in which hosts join by themselves and replace members, or run one and print its trace
    ///
    /// Each seed runs only once.
    #[arg(long, value_name = "A..B|N", value_parser = parse_seed_selection)]
    joins: Option<SeedSelection>,

    /// Run seeds in which one prefix fills the store, or run one and print its trace
    ///
    /// Each seed runs only once.
    #[arg(long, value_name = "A..B|N", value_parser = parse_seed_selection)]
    filler: Option<SeedSelection>,

    /// Run seeds in which hostile clients attack every method, or run one and print its trace
    ///
    /// Each seed runs only once.
    #[arg(long, value_name = "A..B|N", value_parser = parse_seed_selection)]
    fairness: Option<SeedSelection>,

    /// Run seeds in which hostile clients send floods of costly writes, or run one and print its trace
    ///
    /// Each seed runs only once.
    #[arg(long, value_name = "A..B|N", value_parser = parse_seed_selection)]
    writers: Option<SeedSelection>,

    /// Run seeds of peer connections over slow, distant and proxied links, or run one and print its trace
    ///
    /// Each seed runs only once.
    #[arg(long, value_name = "A..B|N", value_parser = parse_seed_selection)]
    links: Option<SeedSelection>,

    /// Run seeds in which second processes use the IDs of running members, or run one and print its trace
    ///
    /// Each seed runs only once.
    #[arg(long, value_name = "A..B|N", value_parser = parse_seed_selection)]
    twins: Option<SeedSelection>,

    /// Run seeds in which faults stay in place or the cluster is slow, or run one and print its trace
    ///
    /// Each seed runs only once.
    #[arg(long, value_name = "A..B|N", value_parser = parse_seed_selection)]
    liveness: Option<SeedSelection>,

    /// Run every directed scenario with a range of seeds, or run one scenario and print its trace
    #[arg(long, value_name = "A..B|NAME:N", value_parser = parse_directed_selection)]
    directed: Option<DirectedSelection>,

    /// Run seeds of every kind that only DAY has, and print the command that replays each failure [default: today]
    ///
    /// DAY is the number of days since 1970-01-01 in UTC.
    #[arg(long, value_name = "DAY")]
    new_seeds: Option<Option<u32>>,

    /// Run the single-member fault campaigns, each with about N injection points [default: as in CI]
    #[arg(long, value_name = "N")]
    faults: Option<Option<u64>>,

    /// Check that seeded bugs are detected [default: all of them]
    ///
    /// NAMES is a comma-separated list of bug names, or `cluster` for all bugs that need several members.
    /// This option needs the seeded-bugs feature, which `cargo xtask sim` enables automatically.
    #[arg(long, value_name = "NAMES")]
    bugs: Option<Option<String>>,
}

/// The value of an option that takes one seed or a range, such as `--cluster`.
#[derive(Clone, Debug)]
enum SeedSelection {
    /// Run this seed once and print its trace.
    One(u64),
    /// Run each of these seeds and print only the failures.
    Many(Range<u64>),
}

/// The value of `--directed`.
#[derive(Clone, Debug)]
enum DirectedSelection {
    /// Run this scenario with this seed and print its trace.
    One(Scenario, u64),
    /// Run every scenario with each of these seeds and print only the failures.
    All(Range<u64>),
}

fn main() -> ExitCode {
    let success = match Args::parse() {
        Args { seed: Some(seed), .. } => print_trace(World::new(seed), seed, seeds::run_in),
        Args { seeds: Some(seeds), .. } => run_seeds(seeds),
        Args { catch_up: Some(SeedSelection::One(seed)), .. } => {
            print_trace(catch_up::world(seed), seed, catch_up::run_in)
        }
        Args { catch_up: Some(SeedSelection::Many(seeds)), .. } => {
            run_once_each("catch-up", seeds, catch_up::run)
        }
        Args { cluster: Some(selection), .. } => run_cluster_selection(selection, false),
        Args { cluster_once: Some(seeds), .. } => run_clusters_once(seeds),
        Args { disk_faults: Some(selection), .. } => run_cluster_selection(selection, true),
        Args { copy_on_write: Some(SeedSelection::One(seed)), .. } => {
            print_trace(copy_on_write::world(seed), seed, copy_on_write::run_in)
        }
        Args { copy_on_write: Some(SeedSelection::Many(seeds)), .. } => {
            run_once_each("copy-on-write", seeds, copy_on_write::run)
        }
        Args { recovery: Some(SeedSelection::One(seed)), .. } => {
            print_trace(recovery::world(seed), seed, |world| recovery::run_in(world, seed))
        }
        Args { recovery: Some(SeedSelection::Many(seeds)), .. } => run_recoveries(seeds),
        Args { operator: Some(SeedSelection::One(seed)), .. } => print_operator_trace(seed),
        Args { operator: Some(SeedSelection::Many(seeds)), .. } => run_operators(seeds),
        Args { old_copies: Some(SeedSelection::One(seed)), .. } => {
            print_network_trace("old-copies", seed, old_copies::run)
        }
        Args { old_copies: Some(SeedSelection::Many(seeds)), .. } => run_old_copies(seeds),
        Args { empty_majority: Some(SeedSelection::One(seed)), .. } => {
            print_network_trace("empty-majority", seed, empty_majority::run)
        }
        Args { empty_majority: Some(SeedSelection::Many(seeds)), .. } => {
            run_once_each("empty-majority", seeds, |seed| empty_majority::run(seed, &mut Trace::default()))
        }
        Args { joins: Some(SeedSelection::One(seed)), .. } => {
            print_network_trace("joins", seed, sim::joins::run)
        }
        Args { joins: Some(SeedSelection::Many(seeds)), .. } => {
            run_once_each("joins", seeds, |seed| sim::joins::run(seed, &mut Trace::default()))
        }
        Args { filler: Some(SeedSelection::One(seed)), .. } => {
            print_network_trace("filler", seed, filler::run)
        }
        Args { filler: Some(SeedSelection::Many(seeds)), .. } => {
            run_once_each("filler", seeds, |seed| filler::run(seed, &mut Trace::default()))
        }
        Args { fairness: Some(SeedSelection::One(seed)), .. } => {
            print_trace(fairness::world(seed), seed, fairness::run_in)
        }
        Args { fairness: Some(SeedSelection::Many(seeds)), .. } => {
            run_once_each("fairness", seeds, fairness::run)
        }
        Args { writers: Some(SeedSelection::One(seed)), .. } => {
            print_trace(writers::world(seed), seed, writers::run_in)
        }
        Args { writers: Some(SeedSelection::Many(seeds)), .. } => {
            run_once_each("writers", seeds, writers::run)
        }
        Args { links: Some(SeedSelection::One(seed)), .. } => print_network_trace("links", seed, links::run),
        Args { links: Some(SeedSelection::Many(seeds)), .. } => {
            run_once_each("links", seeds, |seed| links::run(seed, &mut Trace::default()))
        }
        Args { twins: Some(SeedSelection::One(seed)), .. } => {
            print_network_trace("twins", seed, links::twins::run)
        }
        Args { twins: Some(SeedSelection::Many(seeds)), .. } => {
            run_once_each("twins", seeds, |seed| links::twins::run(seed, &mut Trace::default()))
        }
        Args { liveness: Some(SeedSelection::One(seed)), .. } => {
            print_trace(liveness::world(seed), seed, |world| liveness::run_in(world, seed).map(drop))
        }
        Args { liveness: Some(SeedSelection::Many(seeds)), .. } => run_liveness(seeds),
        Args { directed: Some(DirectedSelection::One(scenario, seed)), .. } => {
            print_trace(directed::world(seed), seed, |world| {
                scenario.run_in(world).map(|progress| println!("sim: {progress}"))
            })
        }
        Args { directed: Some(DirectedSelection::All(seeds)), .. } => run_directed(seeds),
        Args { new_seeds: Some(day), .. } => run_new_seeds(day.unwrap_or_else(today)),
        Args { faults: Some(points), .. } => run_faults(points),
        Args { bugs: Some(names), .. } => find_bugs(names.as_deref()),
        _ => run_seeds(DEFAULT_SEEDS) & run_faults(None),
    };
    if success { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn parse_range(text: &str) -> Result<Range<u64>, &'static str> {
    let range = text.split_once("..").and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?));
    range.ok_or("expected a range of seeds, such as 0..100")
}

fn parse_seed_selection(text: &str) -> Result<SeedSelection, &'static str> {
    let selection =
        text.parse().map(SeedSelection::One).or_else(|_| parse_range(text).map(SeedSelection::Many));
    selection.map_err(|_| "expected a seed, such as 42, or a range of seeds, such as 0..100")
}

fn parse_directed_selection(text: &str) -> Result<DirectedSelection, String> {
    let one = text.split_once(':').and_then(|(name, seed)| {
        let scenario = directed::SCENARIOS.iter().find(|scenario| scenario.name == name)?;
        Some(DirectedSelection::One(*scenario, seed.parse().ok()?))
    });
    one.or_else(|| parse_range(text).ok().map(DirectedSelection::All)).ok_or_else(|| {
        let names: Vec<&str> = directed::SCENARIOS.iter().map(|scenario| scenario.name).collect();
        format!("expected a range of seeds, such as 0..100, or NAME:SEED with one of {}", names.join(", "))
    })
}

/// Runs `scenario` in `world` and prints the trace, the settings and any failure. Returns whether it passed.
fn print_trace(
    mut world: World,
    seed: u64,
    scenario: impl FnOnce(&mut World) -> Result<(), RunError>,
) -> bool {
    world.trace.lines = Some(Vec::new());
    let outcome = Outcome::run_strict(|| scenario(&mut world)).into_result();
    world.trace.lines.iter().flatten().for_each(|line| print!("{}", abbreviate(line)));
    println!("{:?}\ntrace {:016x}", world.settings(), world.trace.hash());
    outcome.map_err(|error| println!("seed {seed}: {}", abbreviate(&error))).is_ok()
}

fn run_seeds(seeds: Range<u64>) -> bool {
    run_each("seed", seeds, seeds::run).is_some()
}

fn run_cluster_selection(selection: SeedSelection, disk_faults: bool) -> bool {
    match selection {
        SeedSelection::One(seed) => print_trace(cluster::world(seed, disk_faults), seed, cluster::run_in),
        SeedSelection::Many(seeds) => run_clusters(seeds, disk_faults),
    }
}

/// Runs a range of cluster seeds and prints their coverage. Returns whether all runs passed and, if the range
/// is long enough, reached every required coverage point.
fn run_clusters(seeds: Range<u64>, disk_faults: bool) -> bool {
    let is_long = seeds.end.saturating_sub(seeds.start) >= COVERAGE_SEEDS_MIN;
    let run = if disk_faults { cluster::run_with_disk_faults } else { cluster::run };
    let Some(coverage) = run_each("cluster", seeds, run) else { return false };
    println!("sim: coverage: {coverage}");
    let mut missed = coverage.missed();
    missed.retain(|point| disk_faults || !CoveragePoint::DISK_FAULTS_ONLY.contains(point));
    if !missed.is_empty() {
        println!("sim: coverage points never reached: {missed:?}");
    }
    missed.is_empty() || !is_long
}

/// Runs a range of cluster seeds without checking that they are deterministic. Returns whether all passed.
fn run_clusters_once(seeds: Range<u64>) -> bool {
    let (start, mut failed) = (Instant::now(), 0);
    run_all(seeds.clone(), cluster::run_untraced, |seed, result| {
        if let Err(error) = result {
            println!("cluster {seed}: {}", abbreviate(&error));
            failed += 1;
        }
        if (seed + 1 - seeds.start).is_multiple_of(PROGRESS_SEEDS) {
            println!("sim: reached seed {seed} after {:.1?}", start.elapsed());
        }
    });
    println!("sim: ran {} cluster seeds, {failed} failed, {:.1?}", seeds.count(), start.elapsed());
    failed == 0
}

/// Runs a range of recovery seeds, and prints the failures and the outcomes of each fault. Returns whether
/// all runs passed.
fn run_recoveries(seeds: Range<u64>) -> bool {
    #[derive(Clone, Default)]
    struct Outcomes {
        repaired: u64,
        harmless: u64,
        failed: u64,
    }
    let start = Instant::now();
    let mut by_fault = vec![Outcomes::default(); recovery::FAULTS.len()];
    run_all(seeds.clone(), recovery::run, |seed, result| {
        let outcomes = &mut by_fault[recovery::fault_of(seed)];
        match result {
            Ok(true) => outcomes.repaired += 1,
            Ok(false) => outcomes.harmless += 1,
            Err(error) => {
                println!("recovery {seed}: {}", abbreviate(&error));
                outcomes.failed += 1;
            }
        }
        if (seed + 1 - seeds.start).is_multiple_of(PROGRESS_SEEDS) {
            println!("sim: reached seed {seed} after {:.1?}", start.elapsed());
        }
    });
    println!("| fault | injected | repaired | needed no repair | failed |\n|---|---|---|---|---|");
    for (fault, Outcomes { repaired, harmless, failed }) in recovery::FAULTS.iter().zip(&by_fault) {
        println!(
            "| {} | {} | {repaired} | {harmless} | {failed} |",
            fault.name,
            repaired + harmless + failed
        );
    }
    let failed: u64 = by_fault.iter().map(|outcomes| outcomes.failed).sum();
    println!("sim: ran {} recovery seeds, {failed} failed, {:.1?}", seeds.count(), start.elapsed());
    failed == 0
}

/// Runs one operator seed and prints its trace and any failure. Returns whether it passed.
fn print_operator_trace(seed: u64) -> bool {
    let mut site = operator::Site::new(seed);
    site.trace.lines = Some(Vec::new());
    let outcome = operator::run_in(&mut site);
    site.trace.lines.iter().flatten().for_each(|line| print!("{line}"));
    println!("trace {:016x}", site.trace.hash());
    outcome.map_err(|error| println!("operator {seed}: {error}")).is_ok()
}

/// Runs a range of operator seeds, and prints the failures, the outcomes of each mistake, and what the plans
/// have done. Returns whether all runs passed.
fn run_operators(seeds: Range<u64>) -> bool {
    let (start, mut episodes, mut failed) = (Instant::now(), Vec::new(), 0);
    let mut plans = operator::PlanCoverage::default();
    let run = |seed| {
        let mut site = operator::Site::new(seed);
        (operator::run_in(&mut site), site.plans)
    };
    run_all(seeds.clone(), run, |seed, (result, coverage)| {
        plans.add(&coverage);
        match result {
            Ok(passed) => episodes.extend(passed),
            Err(error) => {
                println!("operator {seed}: {error}");
                failed += 1;
            }
        }
        if (seed + 1 - seeds.start).is_multiple_of(PROGRESS_SEEDS) {
            println!("sim: reached seed {seed} after {:.1?}", start.elapsed());
        }
    });
    println!("| mistake | healed by itself | needed the way out |\n|---|---|---|");
    for (mistake, operator::Mistake { name, .. }) in operator::MISTAKES.iter().enumerate() {
        let count = |has_healed| {
            episodes.iter().filter(|episode| **episode == operator::Episode { mistake, has_healed }).count()
        };
        println!("| {name} | {} | {} |", count(true), count(false));
    }
    println!("\n| `kontiki recover plan` | times |\n|---|---|");
    plans.0.iter().for_each(|(what, count)| println!("| {what} | {count} |"));
    println!("sim: ran {} operator seeds, {failed} failed, {:.1?}", seeds.count(), start.elapsed());
    failed == 0
}

/// Runs a range of seeds with old copies, and prints the failures and the fates of the late members. Returns whether
/// all runs passed.
fn run_old_copies(seeds: Range<u64>) -> bool {
    let (start, mut fates, mut failed) = (Instant::now(), Vec::new(), 0);
    let run = |seed| old_copies::run(seed, &mut Trace::default());
    run_all(seeds.clone(), run, |seed, result| match result {
        Ok(passed) => fates.extend(passed),
        Err(error) => {
            println!("old-copies {seed}: {error}");
            failed += 1;
        }
    });
    let [caught_up, stopped, outvoted, replaced, alarmed] =
        [Fate::CaughtUp, Fate::Stopped, Fate::Outvoted, Fate::Replaced, Fate::Alarmed]
            .map(|fate| fates.iter().filter(|other| **other == fate).count());
    println!(
        "sim: {caught_up} late members caught up, {stopped} stopped for their logs and {outvoted} for their hashes, \
         {replaced} took the majority's store, and {alarmed} raised an alarm"
    );
    println!("sim: ran {} old-copies seeds, {failed} failed, {:.1?}", seeds.count(), start.elapsed());
    failed == 0
}

/// Runs the seeds of `day`, and prints the failures and their number for each kind. Returns whether all runs passed.
fn run_new_seeds(day: u32) -> bool {
    let mut success = true;
    for kind in new_seeds::KINDS {
        let (start, seeds, mut failed) = (Instant::now(), kind.seeds(day), 0);
        run_all(seeds.clone(), kind.run, |seed, result| {
            if let Err(error) = result {
                println!("{} {seed}: {}", kind.option, abbreviate(&error));
                println!("  replay it with: {}", kind.replay_command(seed));
                failed += 1;
            }
        });
        println!("sim: ran {} {seeds:?}, {failed} failed, {:.1?}", kind.option, start.elapsed());
        success &= failed == 0;
    }
    success
}

/// Returns the number of days since 1970-01-01 in UTC.
fn today() -> u32 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    (elapsed.as_secs() / (24 * 60 * 60)) as u32
}

/// Runs one seed of a kind that has no [`World`], and prints its trace and any failure. Returns whether it passed.
fn print_network_trace<T>(label: &str, seed: u64, run: fn(u64, &mut Trace) -> Result<T, String>) -> bool {
    let mut trace = Trace::default();
    trace.lines = Some(Vec::new());
    let outcome = run(seed, &mut trace);
    trace.lines.iter().flatten().for_each(|line| print!("{line}"));
    println!("trace {:016x}", trace.hash());
    outcome.map_err(|error| println!("{label} {seed}: {error}")).is_ok()
}

/// Runs a range of liveness seeds, and prints the failures and how long clients waited for a cluster to recover.
/// Returns whether all runs passed.
fn run_liveness(seeds: Range<u64>) -> bool {
    let (start, mut failed, mut recoveries) = (Instant::now(), 0, Vec::new());
    run_all(seeds.clone(), liveness::run, |seed, result| match result {
        Ok(report) if report.recovery_time.is_zero() => {}
        Ok(report) => recoveries.push((report.recovery_time, seed)),
        Err(error) => {
            println!("liveness {seed}: {}", abbreviate(&error));
            failed += 1;
        }
    });
    recoveries.sort_unstable();
    if let Some((longest, seed)) = recoveries.last() {
        let (median, limit) = (recoveries[recoveries.len() / 2].0, liveness::RECOVERY_TIME);
        println!(
            "sim: the median recovery took {median:.1?}, the longest {longest:.1?} of {limit:?} (seed {seed})"
        );
    }
    println!("sim: ran {} liveness seeds, {failed} failed, {:.1?}", seeds.count(), start.elapsed());
    failed == 0
}

/// Runs each seed once, and prints the failures. Returns whether all runs passed.
fn run_once_each<T: Send>(label: &str, seeds: Range<u64>, run: fn(u64) -> Result<T, String>) -> bool {
    let (start, mut failed) = (Instant::now(), 0);
    run_all(seeds.clone(), run, |seed, result| {
        if let Err(error) = result {
            println!("{label} {seed}: {}", abbreviate(&error));
            failed += 1;
        }
    });
    println!("sim: ran {} {label} seeds, {failed} failed, {:.1?}", seeds.count(), start.elapsed());
    failed == 0
}

/// Runs every directed scenario with each seed, and prints the failures. Returns whether all runs passed and
/// reached every step.
fn run_directed(seeds: Range<u64>) -> bool {
    let (start, mut failed) = (Instant::now(), 0);
    for scenario in directed::SCENARIOS {
        let on_result = |seed, result: Result<Progress, String>| {
            let failure = match result {
                Ok(Progress::Complete) => return,
                Ok(missed) => missed.to_string(),
                Err(error) => error,
            };
            println!("directed {}:{seed}: {}", scenario.name, abbreviate(&failure));
            failed += 1;
        };
        run_all(seeds.clone(), |seed| scenario.run(seed), on_result);
    }
    let runs = directed::SCENARIOS.len() * seeds.count();
    println!("sim: ran {runs} directed scenarios, {failed} failed, {:.1?}", start.elapsed());
    failed == 0
}

/// Runs each seed twice and prints the failures. Returns the combined coverage, or `None` if any seed failed.
fn run_each(label: &str, seeds: Range<u64>, run: fn(u64) -> Result<RunReport, String>) -> Option<Coverage> {
    let start = Instant::now();
    let (mut coverage, mut failed) = (Coverage::default(), 0);
    let on_result = |seed, outcome: Result<RunReport, String>| match outcome {
        Ok(report) => coverage.add(report.coverage),
        Err(error) => {
            println!("{label} {seed}: {}", abbreviate(&error));
            failed += 1;
        }
    };
    run_all(seeds.clone(), |seed| seeds::check_deterministic(seed, run), on_result);
    println!("sim: ran {} {label}s twice each, {failed} failed, {:.1?}", seeds.count(), start.elapsed());
    (failed == 0).then_some(coverage)
}

/// Runs every fault campaign with `points` injection points, or with its default number.
fn run_faults(points: Option<u64>) -> bool {
    let mut success = true;
    for (default_points, run) in faults::CAMPAIGNS {
        let start = Instant::now();
        let summaries = run(points.unwrap_or(*default_points));
        summaries.iter().for_each(|summary| success &= print_summary(summary));
        println!("sim: campaign took {:.1?}", start.elapsed());
    }
    success
}

/// Prints a summary and its first failures. Returns whether it has no failures.
fn print_summary(summary: &Summary) -> bool {
    println!("{summary}");
    summary
        .failures
        .iter()
        .take(PRINTED_FAILURES_MAX)
        .for_each(|failure| println!("  {}", abbreviate(failure)));
    summary.failures.is_empty()
}

/// Searches for the selected seeded bugs and prints a Markdown table. Returns whether all were found.
#[cfg(feature = "seeded-bugs")]
fn find_bugs(names: Option<&str>) -> bool {
    use sim::bugs::{Detection, SeededBug, find_bug};

    // Seeded bugs are expected to cause panics. The table reports them, so silence the default output.
    std::panic::set_hook(Box::new(|_| {}));
    println!("| bug | failed check | first failing run |\n|---|---|---|");
    let selected = SeededBug::all().into_iter().filter(|bug| match names {
        None => true,
        Some("cluster" | "groups") => bug.needs_cluster(),
        Some(names) => names.split(',').any(|name| bug.name() == name),
    });
    let selected: Vec<SeededBug> = selected.collect();
    if selected.is_empty() {
        println!("sim: no seeded bug has this name; see storage/src/seeded.rs and raft/src/seeded.rs");
        return false;
    }
    let mut all_found = true;
    let on_result = |number, detection: Option<Detection>| {
        let bug = selected[number as usize];
        match detection {
            Some(detection) => {
                println!("| {} | {} | {} |", bug.name(), detection.failed_check(), detection.case);
                if names == Some(bug.name().as_str()) {
                    println!("{}", abbreviate(&detection.message));
                }
            }
            None => {
                println!("| {} | **not found** | |", bug.name());
                all_found = false;
            }
        }
    };
    run_all(0..selected.len() as u64, |number| find_bug(selected[number as usize]), on_result);
    all_found
}

#[cfg(not(feature = "seeded-bugs"))]
fn find_bugs(_: Option<&str>) -> bool {
    eprintln!("sim: --bugs needs the seeded-bugs feature; run `cargo xtask sim --bugs`, which enables it");
    false
}
