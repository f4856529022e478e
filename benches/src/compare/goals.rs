//! The project's performance goals, and the report table that compares the measurements with them.
//!
//! The table lists every goal that was measured, whether or not it is met.

use super::cluster::{ALL_MEMBERS_UP, CATCH_UP, FOLLOWER_CATCHING_UP, FOLLOWER_DOWN};
use super::consistent_reads::{ONE_ENDPOINT, THREE_ENDPOINTS};
use super::contender::{BASELINE, ETCD, KONTIKI, NO_FSYNC, REDIS, TWO_EXECUTORS};
use super::idle::{IDLE_CPU, IDLE_MEMORY, LOADED_MEMORY};
use super::maintenance::{CHECKPOINT, NO_MAINTENANCE, RECLAIM, SNAPSHOT};
use super::node_leases::{CLUSTER_NODE_LEASES, NODE_LEASES};
use super::restart::{AFTER_KILL, AFTER_SIGTERM};
use super::results::{Metric, Results};
use super::scenario::{HEALTH_CHECK, LIST_PER_KEY, RAW_DISK_WRITE};
use super::slow_disk::{SLOW_GETS, SLOW_PUTS};
use super::soak::THIRDS;
use super::tail::{COMPACTING, DEFRAGMENTING, LISTING, QUIET, REPLACING, SAVING};
use super::updates::{CLUSTER_UPDATES, UPDATE_MEMORY, UPDATES};
use super::worst_cases::{
    COLD_LIST, CPU_MS, EPOLL, IDLE_THREADS, LIMITED_PUTS, OLD_COUNT, OLD_LIST, QUEUE_HEAD, REPLAY, RESUME,
    SMALL_DIRECTORY,
};

/// A goal for one metric of one Kontiki scenario.
struct Goal {
    scenario: &'static str,
    metric: Metric,
    reference: Reference,
    /// The required value and the stretch goal. They are lower bounds for a rate and upper bounds for all
    /// other metrics. At least one of them is set.
    limits: [Option<f64>; 2],
}

/// The value to which Kontiki's measurement is related before it is compared with the goal.
#[derive(Clone, Copy)]
enum Reference {
    /// Divide by another server's result in the same scenario.
    Server(&'static str),
    /// Divide by the result of the given server in the given scenario.
    ServerInScenario(&'static str, &'static str),
    /// Divide by Kontiki's own result in another scenario.
    Scenario(&'static str),
    /// Divide the result of Kontiki with two threads by its result with the default, which is one thread on
    /// a host with fewer than four CPUs.
    OneThread,
    /// Subtract the latencies of a health check and of a raw disk write. The remainder is the latency that
    /// Kontiki itself adds.
    Overhead,
    /// Use the measurement as it is.
    Absolute,
}

const fn goal(scenario: &'static str, metric: Metric, reference: Reference, limits: [f64; 2]) -> Goal {
    Goal { scenario, metric, reference, limits: [Some(limits[0]), Some(limits[1])] }
}

/// Returns a goal that has a required value but no stretch goal.
const fn required(scenario: &'static str, metric: Metric, reference: Reference, limit: f64) -> Goal {
    Goal { scenario, metric, reference, limits: [Some(limit), None] }
}

/// Returns a goal that has a stretch goal but no required value.
const fn stretch(scenario: &'static str, metric: Metric, reference: Reference, limit: f64) -> Goal {
    Goal { scenario, metric, reference, limits: [None, Some(limit)] }
}

const VS_ETCD: Reference = Reference::Server(ETCD);
/// The goals below assume that the baseline is a build of commit `c86a634`.
const VS_BASELINE: Reference = Reference::Server(BASELINE);

/// The goals, in the order in which the report lists them.
const GOALS: &[Goal] = &[
    required(COLD_LIST, Metric::Single("s"), VS_ETCD, 0.7),
    required(RESUME, Metric::Single(CPU_MS), VS_ETCD, 1.0 / 4.0),
    required(OLD_LIST, Metric::Single(CPU_MS), VS_ETCD, 1.0 / 2.0),
    required(OLD_COUNT, Metric::Single(CPU_MS), VS_ETCD, 1.0 / 2.0),
    required(REPLAY, Metric::Single(CPU_MS), VS_ETCD, 1.0),
    required(QUEUE_HEAD, Metric::Single(CPU_MS), VS_ETCD, 1.0 / 4.0),
    required(SMALL_DIRECTORY, Metric::Single("MB"), VS_ETCD, 1.0 / 2.0),
    required(IDLE_THREADS, Metric::Single("% of a core"), VS_ETCD, 1.0),
    required(LIMITED_PUTS, Metric::P50, Reference::Server(EPOLL), 1.0),
    required(LIMITED_PUTS, Metric::P50, VS_ETCD, 1.0),
    required(QUIET, Metric::P99, VS_ETCD, 1.0 / 8.0),
    required(COMPACTING, Metric::P99, Reference::Scenario(QUIET), 3.0),
    required(SAVING, Metric::P99, Reference::Scenario(QUIET), 3.0),
    required(LISTING, Metric::P99, Reference::Scenario(QUIET), 3.0),
    required(DEFRAGMENTING, Metric::P99, Reference::Scenario(QUIET), 3.0),
    required(REPLACING, Metric::P99, Reference::Scenario(QUIET), 5.0),
    required(ONE_ENDPOINT, Metric::P50, VS_ETCD, 1.0 / 15.0),
    required(THREE_ENDPOINTS, Metric::P50, VS_ETCD, 1.0 / 15.0),
    required(NODE_LEASES, Metric::Cpu, VS_ETCD, 1.0 / 6.0),
    stretch(NODE_LEASES, Metric::Rate, VS_ETCD, 12.0),
    required(CLUSTER_NODE_LEASES, Metric::Cpu, VS_ETCD, 1.0 / 6.0),
    stretch(CLUSTER_NODE_LEASES, Metric::Rate, VS_ETCD, 12.0),
    goal("put 1x1", Metric::Cpu, VS_BASELINE, [0.6, 0.45]),
    goal("put 1x1", Metric::P50, VS_BASELINE, [0.85, 0.7]),
    required("put 100x1", Metric::Cpu, VS_BASELINE, 0.6),
    goal("put 10x100", Metric::Cpu, VS_BASELINE, [0.6, 0.45]),
    stretch("put 10x100", Metric::Rate, Reference::Server(REDIS), 1.0),
    goal(UPDATES, Metric::Cpu, VS_BASELINE, [0.6, 0.4]),
    required(CLUSTER_UPDATES, Metric::Cpu, VS_BASELINE, 0.6),
    goal(CLUSTER_UPDATES, Metric::Written, VS_ETCD, [1.0, 0.6]),
    goal(UPDATE_MEMORY, Metric::Single("MB"), VS_ETCD, [1.0, 0.5]),
    goal("put 10x100", Metric::Cpu, Reference::OneThread, [1.25, 1.1]),
    goal("put 1x1", Metric::Rate, Reference::OneThread, [0.85, 0.95]),
    goal(LIST_PER_KEY, Metric::Cpu, VS_BASELINE, [0.5, 0.3]),
    goal(AFTER_KILL, Metric::Single("ms"), VS_BASELINE, [0.5, 0.25]),
    goal("put 10x100", Metric::Rate, VS_ETCD, [5.0, 10.0]),
    goal("put 10x100", Metric::Cpu, VS_ETCD, [1.0 / 8.0, 1.0 / 14.0]),
    goal("put 10x10", Metric::Rate, VS_ETCD, [4.0, 7.0]),
    goal("put 10x10", Metric::Cpu, VS_ETCD, [1.0 / 6.0, 1.0 / 10.0]),
    goal("put 70x4", Metric::Rate, VS_ETCD, [4.0, 7.0]),
    goal("put 70x4", Metric::Cpu, VS_ETCD, [1.0 / 6.0, 1.0 / 10.0]),
    // Equal numbers of requests in flight: Redis clients have one connection each, whereas gRPC clients share
    // connections.
    goal("put 10x10", Metric::Rate, Reference::ServerInScenario(REDIS, "put 100x1"), [1.0, 3.0]),
    goal("put 10x100", Metric::Rate, Reference::ServerInScenario(REDIS, "put 1000x1"), [1.0, 3.0]),
    // Equal numbers of both requests and connections.
    goal("put 100x1", Metric::Rate, Reference::Server(REDIS), [1.0, 3.0]),
    goal("put 1000x1", Metric::Rate, Reference::Server(REDIS), [1.0, 3.0]),
    // Scaling from 100 to 10,000 clients, first with one connection each and then over 100 connections.
    goal("put 1000x1", Metric::Rate, Reference::Scenario("put 100x1"), [0.8, 1.0]),
    goal("put 10000x1", Metric::Rate, Reference::Scenario("put 1000x1"), [0.8, 1.0]),
    goal("put 100x10", Metric::Rate, Reference::Scenario("put 100x1"), [0.8, 1.0]),
    goal("put 100x100", Metric::Rate, Reference::Scenario("put 100x10"), [0.8, 1.0]),
    goal("put 1x1", Metric::P50, VS_ETCD, [1.0, 0.7]),
    goal("put 1x1", Metric::P50, Reference::Overhead, [0.040, 0.015]),
    goal("put 1x1", Metric::Cpu, VS_ETCD, [1.0 / 2.0, 1.0 / 4.0]),
    goal("put 10x100", Metric::Rate, Reference::Server(NO_FSYNC), [1.0, 3.0]),
    goal("put 10x100", Metric::Written, VS_ETCD, [1.0, 0.8]),
    goal("put at 10000/s", Metric::P999, VS_ETCD, [1.0 / 2.0, 1.0 / 4.0]),
    goal("get 10x100", Metric::Rate, VS_ETCD, [5.0, 8.0]),
    goal("get 10x100", Metric::Cpu, VS_ETCD, [1.0 / 12.0, 1.0 / 25.0]),
    goal("serializable get 10x100", Metric::Rate, VS_ETCD, [4.0, 7.0]),
    goal("serializable get 10x100", Metric::Cpu, VS_ETCD, [1.0 / 10.0, 1.0 / 20.0]),
    goal("get 70x4", Metric::Rate, VS_ETCD, [3.0, 5.0]),
    goal("get 70x4", Metric::Cpu, VS_ETCD, [1.0 / 6.0, 1.0 / 8.0]),
    goal("count all keys 1x1", Metric::Rate, VS_ETCD, [1000.0, 1000.0]),
    goal("list page of 500 keys, 10x1", Metric::Rate, VS_ETCD, [3.0, 8.0]),
    goal("list page of 10000 keys, 10x1", Metric::Rate, VS_ETCD, [3.0, 8.0]),
    goal("Kubernetes mix 70x4", Metric::Rate, VS_ETCD, [3.0, 8.0]),
    goal("Kubernetes mix at 2000/s", Metric::P99, VS_ETCD, [1.0 / 2.0, 1.0 / 4.0]),
    goal("watch events, 1000 watchers on one prefix", Metric::Rate, VS_ETCD, [5.0, 10.0]),
    goal("watch events, 1000 watchers on one prefix", Metric::P99, VS_ETCD, [1.0, 1.0 / 4.0]),
    goal("watch events, 10000 watchers on separate keys", Metric::Rate, VS_ETCD, [5.0, 10.0]),
    goal("watch events, 10000 watchers on separate keys", Metric::P99, VS_ETCD, [1.0, 1.0 / 4.0]),
    goal("lease renewal, 1000 leases", Metric::Rate, VS_ETCD, [3.0, 3.0]),
    goal(CHECKPOINT, Metric::P99, Reference::Scenario(NO_MAINTENANCE), [3.0, 1.5]),
    goal(SNAPSHOT, Metric::P99, Reference::Scenario(NO_MAINTENANCE), [2.0, 1.2]),
    goal(RECLAIM, Metric::P99, Reference::Scenario(NO_MAINTENANCE), [2.0, 1.3]),
    goal(LOADED_MEMORY, Metric::Single("MB"), VS_ETCD, [1.0 / 3.0, 1.0 / 5.0]),
    goal(IDLE_CPU, Metric::Single("% of a core"), Reference::Absolute, [0.2, 0.1]),
    goal(IDLE_MEMORY, Metric::Single("MB"), Reference::Absolute, [25.2, 12.6]),
    goal("3 members: put 10x100", Metric::Rate, VS_ETCD, [4.0, 8.0]),
    goal("3 members: put 10x100", Metric::Cpu, VS_ETCD, [1.0 / 5.0, 1.0 / 8.0]),
    goal("3 members: put 1x1", Metric::P50, VS_ETCD, [1.0, 0.7]),
    goal("3 members: get 10x100", Metric::Rate, VS_ETCD, [4.0, 8.0]),
    goal("3 members: get 10x100 through a follower", Metric::Rate, VS_ETCD, [4.0, 8.0]),
    goal(FOLLOWER_DOWN, Metric::P99, Reference::Scenario(ALL_MEMBERS_UP), [1.5, 1.0]),
    goal(FOLLOWER_CATCHING_UP, Metric::P99, Reference::Scenario(ALL_MEMBERS_UP), [2.0, 1.3]),
    goal(CATCH_UP, Metric::Single("s"), VS_ETCD, [1.0 / 3.0, 1.0 / 10.0]),
    goal(SLOW_PUTS, Metric::Rate, Reference::Absolute, [8_800.0, 8_800.0]),
    goal(SLOW_GETS, Metric::P99, Reference::Absolute, [2.0, 2.0]),
    goal(THIRDS[2].puts, Metric::P99, Reference::Scenario(THIRDS[1].puts), [1.25, 1.0]),
    goal(THIRDS[2].memory, Metric::Single("MB"), Reference::Scenario(THIRDS[1].memory), [1.1, 1.0]),
    goal(
        THIRDS[2].descriptors,
        Metric::Single("open"),
        Reference::Scenario(THIRDS[1].descriptors),
        [1.1, 1.0],
    ),
];

/// Returns the restart goals, which depend on the number of keys.
fn restart_goals(keys: u64) -> [Goal; 2] {
    let (graceful, killed) =
        if keys < 10_000_000 { ([150.0, 50.0], [1000.0, 500.0]) } else { ([300.0, 150.0], [1500.0, 1000.0]) };
    [
        goal(AFTER_SIGTERM, Metric::Single("ms"), Reference::Absolute, graceful),
        goal(AFTER_KILL, Metric::Single("ms"), Reference::Absolute, killed),
    ]
}

/// The explanation of the table that [`goal_table`] returns.
pub const GOALS_LEGEND: &str = "\
These are the project's own targets for Kontiki. `2.0x` means twice, and `1/2.0` half, the value named under
\"Relative to\". Higher is better for ops/s, and lower is better for all other metrics. The goals that are
relative to the baseline assume that it is a build of commit `c86a634`.";

/// Returns a Markdown table of the goals that `results` cover, or an empty string if they cover none.
pub fn goal_table(results: &Results, keys: u64) -> String {
    let lines =
        GOALS.iter().chain(&restart_goals(keys)).filter_map(|goal| goal.row(results)).collect::<String>();
    if lines.is_empty() {
        return lines;
    }
    let header = "| Scenario | Metric | Measured | Relative to | Required | Stretch goal | Result |\n\
                  |---|---|---:|---|---:|---:|---|\n";
    format!("{header}{lines}")
}

impl Goal {
    /// Returns the table row for this goal, or `None` if a measurement that it needs is missing.
    fn row(&self, results: &Results) -> Option<String> {
        let Goal { scenario, metric, reference, limits } = *self;
        let mut measured = results.median(KONTIKI, scenario, metric)?;
        let (base, name) = match reference {
            Reference::Server(server) => (results.median(server, scenario, metric)?, server.to_owned()),
            Reference::ServerInScenario(server, other) => {
                (results.median(server, other, metric)?, format!("{server}, {other}"))
            }
            Reference::Scenario(other) => (results.median(KONTIKI, other, metric)?, other.to_owned()),
            Reference::OneThread => {
                let one_thread = measured;
                measured = results.median(TWO_EXECUTORS, scenario, metric)?;
                (one_thread, "one thread, when run with two".to_owned())
            }
            Reference::Overhead => {
                measured -= results.median(KONTIKI, HEALTH_CHECK, metric)?;
                measured -= results.median(KONTIKI, RAW_DISK_WRITE, Metric::Single("us"))? / 1e3;
                (1.0, "excess over a health check and a raw disk write".to_owned())
            }
            Reference::Absolute => (1.0, String::new()),
        };
        if base <= 0.0 {
            return None;
        }
        let ratio = measured / base;
        let text = |value: f64| match reference {
            Reference::Absolute | Reference::Overhead => metric.format(value),
            // A small ratio is easier to read as a fraction: 1/8 instead of 0.12.
            _ if value <= 0.5 && !matches!(reference, Reference::Server(BASELINE)) => {
                format!("1/{:.1}", 1.0 / value)
            }
            _ if value < 2.0 => format!("{value:.2}x"),
            _ => format!("{value:.1}x"),
        };
        let is_met = |limit| if metric == Metric::Rate { ratio >= limit } else { ratio <= limit };
        let verdict = match limits.map(|limit| limit.map(is_met)) {
            [_, Some(true)] => "stretch goal met",
            [Some(true), _] => "met",
            [Some(false), _] => "**missed**",
            [None, _] => "stretch goal missed",
        };
        let [required, stretch] = limits.map(|limit| limit.map_or("-".to_owned(), text));
        let metric = metric.name();
        Some(format!(
            "| {scenario} | {metric} | {} | {name} | {required} | {stretch} | {verdict} |\n",
            text(ratio)
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::super::results::{Cost, Sample};
    use super::super::scenario::SCENARIOS;
    use super::*;

    #[test]
    fn goals_refer_to_existing_scenarios() {
        let throughput_names = SCENARIOS.iter().map(|scenario| scenario.name).collect::<Vec<_>>();
        for goal in GOALS.iter().filter(|goal| goal.metric != Metric::Single("MB")) {
            let is_in_other_part = goal.scenario.starts_with("3 members: ")
                || [CHECKPOINT, SNAPSHOT, RECLAIM, IDLE_CPU, THIRDS[2].puts, THIRDS[2].descriptors]
                    .contains(&goal.scenario)
                || [NODE_LEASES, UPDATES, AFTER_KILL, ONE_ENDPOINT, THREE_ENDPOINTS].contains(&goal.scenario)
                || [QUIET, COMPACTING, SAVING, LISTING, DEFRAGMENTING, REPLACING].contains(&goal.scenario)
                || [COLD_LIST, IDLE_THREADS, LIMITED_PUTS].contains(&goal.scenario)
                || [RESUME, OLD_LIST, OLD_COUNT, REPLAY, QUEUE_HEAD].contains(&goal.scenario);
            assert!(is_in_other_part || throughput_names.contains(&goal.scenario), "{}", goal.scenario);
        }
    }

    #[test]
    fn goal_row_shows_the_ratio_and_whether_it_is_met() {
        let mut results = Results::default();
        assert_eq!(goal_table(&results, 1), "");
        for (server, rate) in [(KONTIKI, 60.0), (ETCD, 10.0)] {
            results.begin_round(1, server);
            results.add("put 10x100", Sample { rate, ..Sample::default() });
        }
        let table = goal_table(&results, 1);
        let line = table.lines().last().unwrap();
        assert_eq!(line, "| put 10x100 | ops/s | 6.0x | etcd 3.7 | 5.0x | 10.0x | met |");
    }

    #[test]
    fn goals_relate_to_the_baseline_and_to_one_thread_and_may_lack_a_limit() {
        let mut results = Results::default();
        for (server, rate, cpu_us) in
            [(KONTIKI, 9.0, 4.0), (BASELINE, 1.0, 10.0), (TWO_EXECUTORS, 1.0, 6.0), (REDIS, 10.0, 1.0)]
        {
            results.begin_round(1, server);
            let cost = Some(Cost { cpu_us, ..Cost::default() });
            results.add("put 10x100", Sample { rate, cost, ..Sample::default() });
        }
        assert_eq!(
            goal_table(&results, 1).lines().skip(2).collect::<Vec<_>>(),
            [
                "| put 10x100 | server CPU us/op | 0.40x | Kontiki baseline | 0.60x | 0.45x | stretch goal met |",
                "| put 10x100 | ops/s | 0.90x | Redis | - | 1.00x | stretch goal missed |",
                "| put 10x100 | server CPU us/op | 1.50x | one thread, when run with two | 1.25x | 1.10x | **missed** |",
            ]
        );
    }
}
