//! The hand-written cases of the differential test.
//!
//! A case is a function that makes calls on a [`Pair`], conventionally named `p`. Every call is compared
//! between the two servers, so a case usually needs no assertions of its own. It lists the rows of
//! `tests/differential/rows.toml` that it covers.
//!
//! The cases of a group run in order on the same two servers, so each case should use its own keys. Cases
//! that need special flags or an empty store form a separate group.
//!
//! The result of a case must not depend on the speed of the machine. Use [`Pair::wait_until`] instead of
//! sleeping, and guard checks that need a responsive machine with [`Pair::checks_timing`].

mod alarm;
mod auth;
mod compact;
mod follower;
mod gateway;
mod hash;
mod header;
mod http;
mod http_forms;
mod lease;
mod lock;
mod members;
mod put;
mod range;
mod shape;
mod time;
mod txn;
mod version;
mod watch;
mod websocket;
mod wire;

use std::time::Instant;

use crate::harness::server::StartError;

use super::pair::{Pair, Servers};
use super::report::CaseReport;

/// One hand-written test case.
struct Case {
    /// The IDs of the rows in `rows.toml` that the case covers.
    rows: &'static [&'static str],
    run: fn(&mut Pair),
}

/// A sequence of cases that share one pair of servers, started with `flags`.
struct Group {
    name: &'static str,
    flags: &'static [&'static str],
    cases: &'static [Case],
}

const GROUPS: &[Group] = &[
    Group { name: "range", flags: &[], cases: range::CASES },
    Group { name: "put and delete", flags: &[], cases: put::CASES },
    Group { name: "txn", flags: &[], cases: txn::CASES },
    Group { name: "compact", flags: &[], cases: compact::CASES },
    Group { name: "compact, fresh store", flags: &[], cases: compact::FRESH },
    Group { name: "hash, fresh store", flags: &[], cases: hash::CASES },
    Group { name: "request shape", flags: &[], cases: shape::CASES },
    Group { name: "headers", flags: &[], cases: header::CASES },
    Group { name: "versions", flags: &[], cases: version::CASES },
    Group { name: "alarms", flags: &[], cases: alarm::CASES },
    Group { name: "quota", flags: &["--quota-backend-bytes=1000000"], cases: alarm::QUOTA },
    Group { name: "leases", flags: &[], cases: lease::CASES },
    Group { name: "leases, quota", flags: &["--quota-backend-bytes=1000000"], cases: lease::QUOTA },
    Group {
        name: "leases, slow elections",
        flags: &["--heartbeat-interval=500", "--election-timeout=5000"],
        cases: lease::LONG_ELECTION_TIMEOUT,
    },
    Group { name: "wire", flags: &[], cases: wire::CASES },
    Group { name: "wire, stream cap", flags: &["--max-concurrent-streams=100"], cases: wire::STREAM_CAP },
    Group { name: "watch", flags: &[], cases: watch::CASES },
    Group {
        name: "watch, progress",
        flags: &["--watch-progress-notify-interval=1s"],
        cases: watch::PROGRESS_NOTIFY,
    },
    Group { name: "http", flags: &[], cases: http::CASES },
    Group { name: "JSON gateway", flags: &[], cases: gateway::CASES },
    Group { name: "http, forms", flags: &[], cases: http_forms::CASES },
    Group {
        name: "http, flags",
        flags: &["--cors=http://one.example:80", "--max-request-bytes=1000"],
        cases: http_forms::WITH_FLAGS,
    },
    Group { name: "WebSockets", flags: &["--host-whitelist=one.host"], cases: websocket::CASES },
    Group { name: "http, hosts", flags: &["--host-whitelist=one.host,two.host"], cases: http::HOSTS },
    Group { name: "members", flags: &[], cases: members::CASES },
    Group {
        name: "members, not strict",
        flags: &["--strict-reconfig-check=false"],
        cases: members::NOT_STRICT,
    },
    Group { name: "locks and elections", flags: &[], cases: lock::CASES },
    // The long election timeout keeps a stall of the machine from causing a leader change.
    Group { name: "a second member", flags: &["--election-timeout=10000"], cases: follower::CASES },
    Group { name: "pings", flags: &[], cases: time::PINGS },
    Group {
        name: "pings to clients",
        flags: &["--grpc-keepalive-interval=1s", "--grpc-keepalive-timeout=1s"],
        cases: time::KEEPALIVE,
    },
    Group {
        name: "periodic compaction",
        flags: &["--auto-compaction-mode=periodic", "--auto-compaction-retention=1s"],
        cases: time::PERIODIC,
    },
];

/// Groups that run without TLS, whatever [`Servers::tls`] says. TLS changes the settings and pings of HTTP/2, the
/// handling of other content types and the server's own origin, and it turns the host whitelist off.
const GROUPS_WITHOUT_TLS: [&str; 8] = [
    "wire",
    "wire, stream cap",
    "http, forms",
    "http, flags",
    "WebSockets",
    "http, hosts",
    "pings",
    "pings to clients",
];

/// Groups that enable authentication themselves. Their servers start without it, whatever [`Servers::auth`]
/// says.
const AUTH_GROUPS: &[Group] = &[
    Group { name: "auth", flags: &["--bcrypt-cost=4"], cases: auth::CASES },
    Group { name: "auth, JSON gateway", flags: &["--bcrypt-cost=4"], cases: gateway::AUTH },
    Group { name: "auth, WebSockets", flags: &["--bcrypt-cost=4"], cases: websocket::AUTH },
];

/// Groups that cannot be made independent of the speed of the machine, and run only in [`Suite::Timing`].
const TIMING_GROUPS: &[Group] = &[
    Group { name: "leases, renewal", flags: &[], cases: lease::RENEWAL },
    Group {
        name: "watch, progress timing",
        flags: &["--watch-progress-notify-interval=1s"],
        cases: watch::PROGRESS_TIMING,
    },
];

/// Groups that take minutes and run only in [`Suite::Slow`].
const SLOW_GROUPS: &[Group] = &[Group {
    name: "five-minute timers",
    flags: &[
        "--auto-compaction-mode=revision",
        "--auto-compaction-retention=10",
        "--feature-gates=LeaseCheckpoint=true",
    ],
    cases: time::FIVE_MINUTE_TIMERS,
}];

// gRPC status codes and etcd's error messages.
const INVALID_ARGUMENT: i32 = 3;
const NOT_FOUND: i32 = 5;
const UNKNOWN: i32 = 2;
const DEADLINE_EXCEEDED: i32 = 4;
const RESOURCE_EXHAUSTED: i32 = 8;
const FAILED_PRECONDITION: i32 = 9;
const OUT_OF_RANGE: i32 = 11;
const UNAVAILABLE: i32 = 14;
const DATA_LOSS: i32 = 15;
const UNAUTHENTICATED: i32 = 16;
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";

/// A selection of hand-written cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suite {
    /// The cases and checks whose results do not depend on the speed of the machine. CI runs this suite.
    Standard,
    /// The standard cases with their timing checks enabled, and the cases that consist of timing checks.
    Timing,
    /// The cases that wait for five-minute timers. They also check timing.
    Slow,
}

/// Runs the cases of `suite`. If `only` is given, runs only the cases with a row ID that starts with it.
///
/// # Errors
///
/// Fails if a server does not start. Differences between the servers are part of the report, not errors.
pub fn run_cases(servers: &Servers, only: Option<&str>, suite: Suite) -> Result<CaseReport, StartError> {
    let mut report = CaseReport::default();
    let without_auth = &Servers { auth: false, ..servers.clone() };
    let lists: &[(&[Group], &Servers)] = match suite {
        Suite::Standard => &[(GROUPS, servers), (AUTH_GROUPS, without_auth)],
        Suite::Timing => &[(GROUPS, servers), (AUTH_GROUPS, without_auth), (TIMING_GROUPS, servers)],
        Suite::Slow => &[(SLOW_GROUPS, servers)],
    };
    for (group, servers) in
        lists.iter().flat_map(|&(groups, servers)| groups.iter().map(move |group| (group, servers)))
    {
        let is_selected =
            |case: &&Case| case.rows.iter().any(|row| only.is_none_or(|only| row.starts_with(only)));
        let mut cases = group.cases.iter().filter(is_selected).peekable();
        if cases.peek().is_none() {
            continue;
        }
        let start = Instant::now();
        let tls = servers.tls && !GROUPS_WITHOUT_TLS.contains(&group.name);
        let mut pair = Pair::start(&Servers { tls, ..servers.clone() }, group.flags)?;
        if suite != Suite::Standard {
            pair.enable_timing_checks();
        }
        // Ignore a failure here. If HTTP does not work, the HTTP cases report it.
        let _ = pair.wait_for_storage_version();
        for case in cases {
            pair.begin_case(case.rows);
            (case.run)(&mut pair);
            pair.restart_exited();
            report.add(case.rows, pair.take_findings());
        }
        let seconds = start.elapsed().as_secs_f64();
        println!("group {:22} {seconds:5.1} s, {} findings so far", group.name, report.findings().len());
    }
    Ok(report)
}

/// Returns the IDs of all rows that any case covers.
#[cfg(test)]
pub(super) fn covered_rows() -> std::collections::BTreeSet<&'static str> {
    GROUPS
        .iter()
        .chain(AUTH_GROUPS)
        .chain(TIMING_GROUPS)
        .chain(SLOW_GROUPS)
        .flat_map(|group| group.cases)
        .flat_map(|case| case.rows)
        .copied()
        .collect()
}
