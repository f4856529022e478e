//! Counts the network round trips that a request takes in a cluster whose three members are 40 ms apart.
//!
//! Each client is next to its member, so a median latency divided by 40 ms is the number of round trips
//! between members. The writes beside the reads go through the other follower. Each row is measured without
//! authentication, and then as a user whose role covers only its keys.

use std::net::SocketAddr;
use std::sync::OnceLock;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use kontiki_tests::harness::auth::{add_admin, call_auth, log_in};
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::{authpb, etcdserverpb as pb};
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;
use load::{LoadMode, Method, Target, Workload};

use super::side_by_side::{measure_both, plan, run_load};
use crate::options::Common;
use crate::report::Report;

const ROUND_TRIP: Duration = Duration::from_millis(40);
/// The duration of each row at full size.
const ROW_TIME: Duration = Duration::from_secs(5);
const PREFIX: &str = "bench/";
const ONE_CLIENT: LoadMode = LoadMode::ClosedLoop { streams: 1 };
const STEADY: LoadMode = LoadMode::OpenLoop { rate: 200.0 };

/// The member that a row's requests go to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Via {
    Leader,
    Follower,
    /// A follower, while the other one takes 200 writes per second.
    FollowerBesideWrites,
}

/// The name, the requests and the target in round trips of a row.
type Row = (&'static str, Method, LoadMode, Via, f64);

const ROWS: [Row; 5] = [
    ("write through a follower", Method::Put, ONE_CLIENT, Via::Follower, 1.25),
    ("read through a follower, one client", Method::Get, ONE_CLIENT, Via::Follower, 1.2),
    ("read through a follower, 200 per second", Method::Get, STEADY, Via::Follower, 1.25),
    ("the same beside 200 writes per second", Method::Get, STEADY, Via::FollowerBesideWrites, 1.4),
    ("read on the leader, 200 per second", Method::Get, STEADY, Via::Leader, 1.2),
];

/// Takes the measurements.
pub(crate) fn run(common: &Common, report: &mut Report) -> Result<()> {
    let duration = ROW_TIME.mul_f64(common.size_percent() as f64 / 100.0);
    let (figures, of_etcd) =
        measure_both(common, &["--election-timeout=3000"], report, |binary| measure(binary, duration))?;
    report.append(&format!(
        "\n## Round trips between distant members\n\nThe table gives the median latency in round trips of {ROUND_TRIP:?}.\n\n\
         | Request | Kontiki | etcd |\n|---|---:|---:|\n"
    ));
    for (at, ((name, _, (.., target)), round_trips)) in rows().zip(figures).enumerate() {
        let etcd =
            of_etcd.as_ref().map_or_else(|| "failed".to_owned(), |figures| format!("{:.2}", figures[at]));
        report.append(&format!("| {name} | {round_trips:.2} | {etcd} |\n"));
        report.at_most(&name, round_trips, target);
    }
    Ok(())
}

/// Returns the name of each row, whether it uses authentication, and the row itself.
fn rows() -> impl Iterator<Item = (String, bool, Row)> {
    let with = |suffix, has_auth| ROWS.map(|row| (format!("{}{suffix}", row.0), has_auth, row));
    with("", false).into_iter().chain(with(", with auth", true))
}

/// Enables authentication, and returns the token of a user with access to the keys below [`PREFIX`].
fn enable_auth(leader: SocketAddr) -> Result<Option<String>> {
    let (client, name) = (&mut Client::open(leader)?, || "bench".to_owned());
    add_admin(client, "root")?;
    let perm_type = authpb::permission::Type::Readwrite.into();
    let perm = Some(authpb::Permission { perm_type, key: PREFIX.into(), range_end: "bench0".into() });
    call_auth(client, "RoleAdd", &pb::AuthRoleAddRequest { name: name() })?;
    call_auth(client, "RoleGrantPermission", &pb::AuthRoleGrantPermissionRequest { name: name(), perm })?;
    call_auth(
        client,
        "UserAdd",
        &pb::AuthUserAddRequest { name: name(), password: name(), ..Default::default() },
    )?;
    call_auth(client, "UserGrantRole", &pb::AuthUserGrantRoleRequest { user: name(), role: name() })?;
    call_auth(client, "AuthEnable", &pb::AuthEnableRequest {})?;
    let token = log_in(leader, &name())?.token;
    // An etcd follower can reject a token that it has not applied yet.
    thread::sleep(5 * ROUND_TRIP);
    Ok(token)
}

fn measure(binary: &Binary, duration: Duration) -> Result<Vec<f64>> {
    let scratch = Scratch::new("round-trips")?;
    let cluster = Cluster::start(binary, Network::Delayed(ROUND_TRIP / 2), scratch.path(), 3)?;
    let (leader, clients) = (cluster.wait_leader()?, cluster.clients());
    let [leader, follower, other] = [0, 1, 2].map(|offset| clients[(leader + offset) % 3]);
    let token = OnceLock::new();
    let run = |address: SocketAddr, method, mode, duration| {
        let workload = Workload { method, prefix: PREFIX, keys: 100, value_len: 256 };
        run_load(
            Target { token: token.get().cloned().flatten(), ..address.into() },
            &plan(workload, mode, duration),
        )
    };
    // This creates the keys, and gives a new cluster the time to agree on its version.
    run(leader, Method::Put, STEADY, Duration::from_secs(2))?;
    let row = |(name, has_auth, (_, method, mode, via, _)): (String, bool, Row)| {
        if has_auth && token.get().is_none() {
            token.set(enable_auth(leader)?).expect("no token was set");
        }
        let summary = thread::scope(|scope| {
            let writes = (via == Via::FollowerBesideWrites)
                .then(|| scope.spawn(|| run(other, Method::Put, STEADY, duration + 5 * ROUND_TRIP)));
            let summary = run(if via == Via::Leader { leader } else { follower }, method, mode, duration);
            writes.map(|writes| writes.join().expect("the writer does not panic")).transpose().and(summary)
        })?;
        let round_trips = summary.latencies.quantile(0.5).div_duration_f64(ROUND_TRIP);
        println!("    {name}: {round_trips:.2} round trips");
        Ok(round_trips)
    };
    rows().map(row).collect()
}
