//! The `node-leases` part: the heartbeats of a very large Kubernetes cluster.
//!
//! Every kubelet renews its Lease object every ten seconds. These are ordinary keys, not etcd leases, and
//! kube-apiserver updates them by compare-and-swap and follows them with one watch. The part searches for the
//! highest rate of renewals at which the 99th percentile of the latency stays below 50 ms. Short probes
//! estimate that rate, and only a run of the full duration produces a result.
//!
//! A rate also counts as too high if the watch falls a second behind. Each server runs at its own rate, and a lower rate costs
//! more CPU time per renewal, so the report also has a run without a latency limit.

use std::error::Error;
use std::io;
use std::time::Duration;

use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::scratch::Scratch;
use load::Target;

use crate::streams::{Pace, UpdatePlan, Updates};

use super::cluster;
use super::contender::Contender;
use super::restart::{anonymous_mb, directory_size_mb};
use super::results::Results;
use super::scenario::{OVERLOADED, Options, measure_usage};

/// The names of the two scenarios in reports.
const NODE_LEASES: &str = "1 member: node leases";
const CLUSTER_NODE_LEASES: &str = "3 members: node leases";

/// The size in bytes of an encoded Lease object.
pub(super) const LEASE_LEN: usize = 400;
/// The number of seconds between two renewals by the same kubelet.
const RENEWAL_PERIOD_SECONDS: f64 = 10.0;
const P99_MAX: Duration = Duration::from_millis(50);
/// The number of compactions in a run of the full duration. A probe lasts from one compaction to the next, so
/// compactions affect the same share of its renewals.
pub(super) const COMPACTIONS: u32 = 10;
/// The number of probes. Each halves the range in which the rate can lie.
const PROBES: usize = 5;
/// A full run that misses the latency limit is repeated at this fraction of its rate.
const BACKOFF: f64 = 0.8;
const FULL_RUNS_MAX: usize = 5;

/// Runs the selected scenarios, one contender after the other.
pub(super) fn run_node_leases(
    contenders: &[&Contender],
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    for (name, members) in [(NODE_LEASES, 1), (CLUSTER_NODE_LEASES, 3)] {
        for contender in contenders.iter().filter(|_| options.is_selected(name)) {
            results.begin_round(1, &contender.binary.name);
            let scratch = Scratch::new(&contender.binary.name)?;
            let (mut cluster, leader) = cluster::start_with_tls(contender, scratch.path(), members)?;
            run_scenario(name, &mut cluster, &leader, options, results)?;
        }
    }
    Ok(())
}

fn run_scenario(
    name: &str,
    cluster: &mut Cluster,
    leader: &Target,
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let interval = options.sustain / COMPACTIONS;
    let plan = UpdatePlan {
        prefix: "/registry/leases/kube-node-lease/",
        objects: u32::try_from(options.keys)?,
        value_len: LEASE_LEN,
        connections: 4,
        // etcd rejects writes when 5,000 entries are waiting to be applied, so the total stays below that.
        streams: 1_000,
        watch: true,
        compaction_interval: Some(interval),
    };
    let mut updates = Updates::open(leader, &plan)?;
    let fixed = |rate| Pace::Fixed { rate, p99_max: P99_MAX };

    let processes = cluster::processes(cluster);

    // A server batches less at a lower rate, so the report also shows its CPU time where it is most efficient.
    let peak = measure_usage(&processes, name, || updates.run(Pace::Saturate, interval))??;
    results.add(&format!("{name}, short run without a latency limit"), peak);
    let mut rate = bisect(peak.rate, |rate| {
        let probe = updates.run(fixed(rate), interval)?;
        let p99 = probe.latencies.quantile(0.99);
        results.log(name, &format!("probe at {rate:.0}/s had a p99 of {p99:.1?}: {}", verdict(&updates)));
        Ok(probe.kept_up)
    })?;

    for _ in 0..FULL_RUNS_MAX {
        let Ok(sample) = measure_usage(&processes, name, || updates.run(fixed(rate), options.sustain))?
        else {
            results.log(name, &format!("{rate:.0}/s was not sustained: {}", verdict(&updates)));
            rate *= BACKOFF;
            continue;
        };
        results.add(name, sample);
        let nodes = (sample.rate * RENEWAL_PERIOD_SECONDS).floor();
        results.add_value(&format!("{name}, nodes at one renewal per 10 s"), "nodes", nodes);
        let (mut memory, mut disk) = (0f64, 0f64);
        for (member, process) in cluster.members().iter().zip(&processes) {
            memory = memory.max(anonymous_mb(*process)?);
            disk = disk.max(directory_size_mb(&member.dir().join("data"))?);
        }
        results.add_value(&format!("{name}, anonymous memory per member"), "MB", memory);
        results.add_value(&format!("{name}, data directory per member"), "MB", disk);
        return Ok(());
    }
    results.add_outcome(name, Err(OVERLOADED));
    Ok(())
}

/// Describes the outcome of the latest run.
fn verdict(updates: &Updates) -> String {
    updates.overload().map_or("passed".into(), |overload| overload.to_string())
}

/// Returns the highest rate below `peak` that passed a probe, or the lowest rate tried if none did.
fn bisect(peak: f64, mut passes: impl FnMut(f64) -> io::Result<bool>) -> io::Result<f64> {
    let (mut passed, mut failed) = (None, peak);
    for _ in 0..PROBES {
        let rate = f64::midpoint(passed.unwrap_or(0.0), failed);
        if passes(rate)? {
            passed = Some(rate);
        } else {
            failed = rate;
        }
    }
    Ok(passed.unwrap_or(failed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bisection_returns_a_rate_that_passed_or_else_the_lowest_one() {
        for (capacity, found) in [(3_200.0, 3_100.0), (2_050.0, 2_000.0), (150.0, 100.0), (0.0, 100.0)] {
            assert_eq!(bisect(3_200.0, |rate| Ok(rate <= capacity)).unwrap(), found, "{capacity}");
        }
    }
}
