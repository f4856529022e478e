//! Counts the network round trips that a request takes in a cluster whose three members are 40 ms apart.
//!
//! Each client is next to its member, so a median latency divided by 40 ms is the number of round trips
//! between members. The writes beside the reads go through the other follower.

use std::thread;
use std::time::Duration;

use anyhow::Result;
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;
use load::{LoadMode, Method, Workload};

use crate::report::Report;
use crate::side_by_side::{measure_both, plan, run_load};

const ROUND_TRIP: Duration = Duration::from_millis(40);
/// The duration of each row at full size.
const ROW_TIME: Duration = Duration::from_secs(5);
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

/// The name, the requests and the target in round trips of each row.
const ROWS: [(&str, Method, LoadMode, Via, f64); 5] = [
    ("write through a follower", Method::Put, ONE_CLIENT, Via::Follower, 1.25),
    ("read through a follower, one client", Method::Get, ONE_CLIENT, Via::Follower, 1.2),
    ("read through a follower, 200 per second", Method::Get, STEADY, Via::Follower, 1.25),
    ("the same beside 200 writes per second", Method::Get, STEADY, Via::FollowerBesideWrites, 1.4),
    ("read on the leader, 200 per second", Method::Get, STEADY, Via::Leader, 1.2),
];

/// Takes the measurements. Each row runs for `size_percent` of its full duration.
pub(crate) fn run(binary: &Binary, size_percent: u64, report: &mut Report) -> Result<()> {
    let duration = ROW_TIME.mul_f64(size_percent as f64 / 100.0);
    let figures = measure_both(binary, &["--election-timeout=3000"], |binary| measure(binary, duration))?;
    for ((name, .., target), round_trips) in ROWS.into_iter().zip(figures) {
        report.at_most(name, round_trips, target);
    }
    Ok(())
}

fn measure(binary: &Binary, duration: Duration) -> Result<Vec<f64>> {
    let scratch = Scratch::new("round-trips")?;
    let cluster = Cluster::start(binary, Network::Delayed(ROUND_TRIP / 2), scratch.path(), 3)?;
    let (leader, clients) = (cluster.wait_leader()?, cluster.clients());
    let [leader, follower, other] = [0, 1, 2].map(|offset| clients[(leader + offset) % 3]);
    let run = |address, method, mode, duration| {
        let workload = Workload { method, prefix: "bench/", keys: 100, value_len: 256 };
        run_load(address, &plan(workload, mode, duration))
    };
    // This creates the keys, and gives a new cluster the time to agree on its version.
    run(leader, Method::Put, STEADY, Duration::from_secs(2))?;
    let row = |(name, method, mode, via, _)| {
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
    ROWS.into_iter().map(row).collect()
}
