//! What the project has set itself, against what was measured: every line is shown, met or not.

use super::cluster::{CATCH_UP, ONE_RETURNS, WITH_ALL, WITHOUT_ONE};
use super::contender::{ETCD, NO_FSYNC, REDIS, SUBJECT};
use super::rest::{IDLE_CPU, IDLE_MEMORY, MEMORY};
use super::restart::{AFTER_KILL, AFTER_SIGTERM};
use super::results::{Figure, Results};
use super::scenario::{DISK, EMPTY_CALL};
use super::slow::{SLOW_GETS, SLOW_PUTS};
use super::soak::THIRDS;
use super::upkeep::{CHECKPOINT, QUIET, RECLAIM, SNAPSHOT};

/// A number of the server's, and what it should be.
struct Goal {
    work: &'static str,
    figure: Figure,
    than: Than,
    /// The worst that is good enough, and the aim.
    wanted: [f64; 2],
}

/// What a number is divided by.
#[derive(Clone, Copy)]
enum Than {
    /// The same of another server.
    Server(&'static str),
    /// Another server's in other work.
    Other(&'static str, &'static str),
    /// The server's own in other work.
    Work(&'static str),
    /// Nothing, but an empty call and a write of the disk are taken off: what is left is the server's own.
    Floor,
    /// Nothing.
    Itself,
}

const fn goal(work: &'static str, figure: Figure, than: Than, wanted: [f64; 2]) -> Goal {
    Goal { work, figure, than, wanted }
}

const THAN_ETCD: Than = Than::Server(ETCD);

/// In the order of the work.
const GOALS: &[Goal] = &[
    goal("put 10x100", Figure::Rate, THAN_ETCD, [5.0, 10.0]),
    goal("put 10x100", Figure::Cpu, THAN_ETCD, [1.0 / 8.0, 1.0 / 14.0]),
    goal("put 10x10", Figure::Rate, THAN_ETCD, [4.0, 7.0]),
    goal("put 10x10", Figure::Cpu, THAN_ETCD, [1.0 / 6.0, 1.0 / 10.0]),
    goal("put 70x4", Figure::Rate, THAN_ETCD, [4.0, 7.0]),
    goal("put 70x4", Figure::Cpu, THAN_ETCD, [1.0 / 6.0, 1.0 / 10.0]),
    // As many under way: clients of Redis have a connection each, those of gRPC share some.
    goal("put 10x10", Figure::Rate, Than::Other(REDIS, "put 100x1"), [1.0, 3.0]),
    goal("put 10x100", Figure::Rate, Than::Other(REDIS, "put 1000x1"), [1.0, 3.0]),
    // As many connections as well.
    goal("put 100x1", Figure::Rate, Than::Server(REDIS), [1.0, 3.0]),
    goal("put 1000x1", Figure::Rate, Than::Server(REDIS), [1.0, 3.0]),
    // From 100 clients to 10,000: with a connection each, and over 100 connections.
    goal("put 1000x1", Figure::Rate, Than::Work("put 100x1"), [0.8, 1.0]),
    goal("put 10000x1", Figure::Rate, Than::Work("put 1000x1"), [0.8, 1.0]),
    goal("put 100x10", Figure::Rate, Than::Work("put 100x1"), [0.8, 1.0]),
    goal("put 100x100", Figure::Rate, Than::Work("put 100x10"), [0.8, 1.0]),
    goal("put 1x1", Figure::P50, THAN_ETCD, [1.0, 0.7]),
    goal("put 1x1", Figure::P50, Than::Floor, [0.040, 0.015]),
    goal("put 1x1", Figure::Cpu, THAN_ETCD, [1.0 / 2.0, 1.0 / 4.0]),
    goal("put 10x100", Figure::Rate, Than::Server(NO_FSYNC), [1.0, 3.0]),
    goal("put 10x100", Figure::Written, THAN_ETCD, [1.0, 0.8]),
    goal("put at 10000/s", Figure::P999, THAN_ETCD, [1.0 / 2.0, 1.0 / 4.0]),
    goal("get 10x100", Figure::Rate, THAN_ETCD, [5.0, 8.0]),
    goal("get 10x100", Figure::Cpu, THAN_ETCD, [1.0 / 12.0, 1.0 / 25.0]),
    goal("serializable get 10x100", Figure::Rate, THAN_ETCD, [4.0, 7.0]),
    goal("serializable get 10x100", Figure::Cpu, THAN_ETCD, [1.0 / 10.0, 1.0 / 20.0]),
    goal("get 70x4", Figure::Rate, THAN_ETCD, [3.0, 5.0]),
    goal("get 70x4", Figure::Cpu, THAN_ETCD, [1.0 / 6.0, 1.0 / 8.0]),
    goal("count of all keys 1x1", Figure::Rate, THAN_ETCD, [1000.0, 1000.0]),
    goal("page of 500 keys, 10x1", Figure::Rate, THAN_ETCD, [3.0, 8.0]),
    goal("page of 10000 keys, 10x1", Figure::Rate, THAN_ETCD, [3.0, 8.0]),
    goal("Kubernetes mix 70x4", Figure::Rate, THAN_ETCD, [3.0, 8.0]),
    goal("Kubernetes mix at 2000/s", Figure::P99, THAN_ETCD, [1.0 / 2.0, 1.0 / 4.0]),
    goal("watch event, 1000 of a prefix", Figure::Rate, THAN_ETCD, [5.0, 10.0]),
    goal("watch event, 1000 of a prefix", Figure::P99, THAN_ETCD, [1.0, 1.0 / 4.0]),
    goal("watch event, 10000 of a key", Figure::Rate, THAN_ETCD, [5.0, 10.0]),
    goal("watch event, 10000 of a key", Figure::P99, THAN_ETCD, [1.0, 1.0 / 4.0]),
    goal("lease renewal, 1000 leases", Figure::Rate, THAN_ETCD, [3.0, 3.0]),
    goal(CHECKPOINT, Figure::P99, Than::Work(QUIET), [3.0, 1.5]),
    goal(SNAPSHOT, Figure::P99, Than::Work(QUIET), [2.0, 1.2]),
    goal(RECLAIM, Figure::P99, Than::Work(QUIET), [2.0, 1.3]),
    goal(MEMORY, Figure::Alone("MB"), THAN_ETCD, [1.0 / 3.0, 1.0 / 5.0]),
    goal(IDLE_CPU, Figure::Alone("% of a core"), Than::Itself, [0.2, 0.1]),
    goal(IDLE_MEMORY, Figure::Alone("MB"), Than::Itself, [25.2, 12.6]),
    goal("3 members: put 10x100", Figure::Rate, THAN_ETCD, [4.0, 8.0]),
    goal("3 members: put 10x100", Figure::Cpu, THAN_ETCD, [1.0 / 5.0, 1.0 / 8.0]),
    goal("3 members: put 1x1", Figure::P50, THAN_ETCD, [1.0, 0.7]),
    goal("3 members: get 10x100", Figure::Rate, THAN_ETCD, [4.0, 8.0]),
    goal("3 members: get 10x100 through a follower", Figure::Rate, THAN_ETCD, [4.0, 8.0]),
    goal(WITHOUT_ONE, Figure::P99, Than::Work(WITH_ALL), [1.5, 1.0]),
    goal(ONE_RETURNS, Figure::P99, Than::Work(WITH_ALL), [2.0, 1.3]),
    goal(CATCH_UP, Figure::Alone("s"), THAN_ETCD, [1.0 / 3.0, 1.0 / 10.0]),
    goal(SLOW_PUTS, Figure::Rate, Than::Itself, [8_800.0, 8_800.0]),
    goal(SLOW_GETS, Figure::P99, Than::Itself, [2.0, 2.0]),
    goal(THIRDS[2].puts, Figure::P99, Than::Work(THIRDS[1].puts), [1.25, 1.0]),
    goal(THIRDS[2].memory, Figure::Alone("MB"), Than::Work(THIRDS[1].memory), [1.1, 1.0]),
    goal(THIRDS[2].descriptors, Figure::Alone("open"), Than::Work(THIRDS[1].descriptors), [1.1, 1.0]),
];

/// Those that depend on how many `keys` there are.
fn restarts(keys: u64) -> [Goal; 2] {
    let (orderly, killed) =
        if keys < 10_000_000 { ([150.0, 50.0], [1000.0, 500.0]) } else { ([300.0, 150.0], [1500.0, 1000.0]) };
    [
        goal(AFTER_SIGTERM, Figure::Alone("ms"), Than::Itself, orderly),
        goal(AFTER_KILL, Figure::Alone("ms"), Than::Itself, killed),
    ]
}

/// A table of all goals that `results` say something about; empty if there are none.
pub fn table(results: &Results, keys: u64) -> String {
    let lines = GOALS.iter().chain(&restarts(keys)).filter_map(|goal| goal.line(results)).collect::<String>();
    if lines.is_empty() {
        return lines;
    }
    let head = "| work | | measured | compared with | at least | aim | |\n|---|---|---:|---|---:|---:|---|\n";
    format!("{head}{lines}")
}

impl Goal {
    fn line(&self, results: &Results) -> Option<String> {
        let Goal { work, figure, than, wanted } = *self;
        let mut ours = results.median(SUBJECT, work, figure)?;
        let (base, name) = match than {
            Than::Server(server) => (results.median(server, work, figure)?, server.to_owned()),
            Than::Other(server, other) => {
                (results.median(server, other, figure)?, format!("{server}, {other}"))
            }
            Than::Work(other) => (results.median(SUBJECT, other, figure)?, other.to_owned()),
            Than::Floor => {
                ours -= results.median(SUBJECT, EMPTY_CALL, figure)?;
                ours -= results.median(SUBJECT, DISK, Figure::Alone("us"))? / 1e3;
                (1.0, "beyond an empty call and the disk".to_owned())
            }
            Than::Itself => (1.0, String::new()),
        };
        if base <= 0.0 {
            return None;
        }
        let ratio = ours / base;
        let text = |value: f64| match than {
            Than::Itself | Than::Floor => figure.text(value),
            // 1/8 says more than 0.12.
            _ if value < 0.75 => format!("1/{:.1}", 1.0 / value),
            _ if value < 2.0 => format!("{value:.2}x"),
            _ => format!("{value:.1}x"),
        };
        let (least, aim) = (wanted[0], wanted[1]);
        let is_met = |wanted| if figure == Figure::Rate { ratio >= wanted } else { ratio <= wanted };
        let verdict = match (is_met(aim), is_met(least)) {
            (true, _) => "aim met",
            (_, true) => "met",
            _ => "**missed**",
        };
        let figure = figure.name();
        Some(format!(
            "| {work} | {figure} | {} | {name} | {} | {} | {verdict} |\n",
            text(ratio),
            text(least),
            text(aim)
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::super::results::Sample;
    use super::super::scenario::SCENARIOS;
    use super::*;

    #[test]
    fn goals_name_work_that_is_done() {
        let known = SCENARIOS.iter().map(|scenario| scenario.name).collect::<Vec<_>>();
        for goal in GOALS.iter().filter(|goal| goal.figure != Figure::Alone("MB")) {
            let is_elsewhere = goal.work.starts_with("3 members: ")
                || [CHECKPOINT, SNAPSHOT, RECLAIM, IDLE_CPU, THIRDS[2].puts, THIRDS[2].descriptors]
                    .contains(&goal.work);
            assert!(is_elsewhere || known.contains(&goal.work), "{}", goal.work);
        }
    }

    #[test]
    fn a_goal_is_judged_by_its_ratio() {
        let mut results = Results::default();
        assert_eq!(table(&results, 1), "");
        for (server, rate) in [(SUBJECT, 60.0), (ETCD, 10.0)] {
            results.turn(1, server);
            results.add("put 10x100", Sample { rate, ..Sample::default() });
        }
        let table = table(&results, 1);
        let line = table.lines().last().unwrap();
        assert_eq!(line, "| put 10x100 | ops/s | 6.0x | etcd 3.7 | 5.0x | 10.0x | met |");
    }
}
