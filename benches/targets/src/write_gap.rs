//! Measures the longest time without an acknowledged write while something happens to a cluster.
//!
//! The clients move to another member after half a second, so the gap shows how soon any member serves again.

use std::time::Duration;

use anyhow::Result;
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::wait::monotonic_ns;
use kontiki_tests::harness::workload::{ExpectedErrors, Kind, Mix, RetryPolicy, Workload};

const CLIENTS: usize = 6;
/// Small puts at a limited rate. Errors only lengthen the gap.
const PUTS: Mix = Mix { weights: &[(Kind::Put, 1)], expected_errors: ExpectedErrors::All, ..Mix::CONTENDED };

/// Writes to all members while `action` runs, and returns the longest time without an acknowledgement.
pub(crate) fn longest_gap(
    cluster: &mut Cluster,
    action: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<Duration> {
    let workload = Workload::start(&cluster.clients(), PUTS, [RetryPolicy::FastFailover; CLIENTS], 1);
    workload.wait_for_writes(100)?;
    let started = monotonic_ns();
    action(cluster)?;
    // These writes end the last gap.
    workload.wait_for_more_writes(100)?;
    let calls = workload.stop()?.calls;
    let acknowledged = calls.iter().filter(|call| call.outcome.is_some() && call.ended > started);
    let mut times: Vec<u64> = acknowledged.map(|call| call.ended).chain([started]).collect();
    times.sort_unstable();
    Ok(Duration::from_nanos(times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0)))
}
