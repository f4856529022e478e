//! Measures the longest time without an acknowledged write while a cluster of three suffers a fault.
//!
//! The clients move to another member after half a second, so the gap shows how soon any member serves again.
//! The module `outages` covers the kill, the pause and the complete partition of one member.

use std::thread;
use std::time::Duration;

use anyhow::Result;
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::monotonic_ns;
use kontiki_tests::harness::workload::{ExpectedErrors, Kind, Mix, RetryPolicy, Workload};

use crate::report::Report;

const MEMBERS: usize = 3;
const CLIENTS: usize = 6;
/// Small puts at a limited rate. Errors only lengthen the gap.
const PUTS: Mix = Mix { weights: &[(Kind::Put, 1)], expected_errors: ExpectedErrors::All, ..Mix::CONTENDED };
/// Keeps the Raft log short, so that a new member needs a Raft snapshot to catch up.
const FLAGS: [&str; 2] = ["--kontiki-checkpoint-entries=500", "--snapshot-catchup-entries=100"];
/// The duration of a partition. It is longer than two election timeouts.
const FAULT_DURATION: Duration = Duration::from_millis(2_500);
/// The target for the gap during any fault. An idle machine is far below it.
const GAP_TARGET: Duration = Duration::from_secs(10);

/// Injects a fault and repairs it. The second argument holds the indexes of the members, with the leader
/// first.
type Fault = fn(&mut Cluster, [usize; MEMBERS]) -> Result<()>;

/// Measures the faults that affect the members' processes.
pub(crate) fn member_faults(binary: &Binary, report: &mut Report) -> Result<()> {
    let scratch = Scratch::new("write-gap")?;
    let mut cluster = start(binary, Network::Loopback, &scratch)?;
    let faults: [(&str, Fault); 3] = [
        ("all killed", |cluster, all| {
            all.iter().try_for_each(|&index| cluster.kill(index))?;
            launch(cluster, &all)
        }),
        ("rolling restart", |cluster, all| {
            all.into_iter().try_for_each(|index| {
                cluster.stop(index)?;
                launch(cluster, &[index])
            })
        }),
        ("member replaced", |cluster, [_, follower, _]| {
            let removed = cluster.remove(follower)?;
            Ok(cluster.add(Some(removed))?)
        }),
    ];
    measure_each(&mut cluster, &faults, report)
}

/// Measures the faults that affect the network. The calling thread stays in new namespaces.
pub(crate) fn partitions(binary: &Binary, report: &mut Report) -> Result<()> {
    let scratch = Scratch::new("write-gap")?;
    let mut cluster = start(binary, Network::bridge()?, &scratch)?;
    let faults: [(&str, Fault); 3] = [
        ("leader cannot send", |cluster, [leader, a, b]| cut(cluster, &[(leader, a), (leader, b)])),
        ("leader cannot receive", |cluster, [leader, a, b]| cut(cluster, &[(a, leader), (b, leader)])),
        ("one-way follower partition", |cluster, [_, a, b]| cut(cluster, &[(a, b)])),
    ];
    measure_each(&mut cluster, &faults, report)
}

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

fn start(binary: &Binary, network: Network, scratch: &Scratch) -> Result<Cluster> {
    let flags: &[&str] = if binary.is_kontiki()? { &FLAGS } else { &[] };
    Ok(Cluster::start(&binary.clone().with_flags(flags), network, scratch.path(), MEMBERS)?)
}

fn measure_each(cluster: &mut Cluster, faults: &[(&str, Fault)], report: &mut Report) -> Result<()> {
    for &(name, fault) in faults {
        report.at_most(&format!("longest gap ({name})"), measure(cluster, fault)?, GAP_TARGET);
    }
    Ok(())
}

fn measure(cluster: &mut Cluster, fault: Fault) -> Result<Duration> {
    longest_gap(cluster, |cluster| {
        let leader = cluster.wait_leader()?;
        fault(cluster, [0, 1, 2].map(|offset| (leader + offset) % MEMBERS))?;
        Ok(cluster.wait_applied(0)?)
    })
}

fn launch(cluster: &mut Cluster, indexes: &[usize]) -> Result<()> {
    indexes.iter().try_for_each(|&index| cluster.launch(index))?;
    indexes.iter().try_for_each(|&index| cluster.wait_ready(index))?;
    Ok(cluster.wait_applied(0)?)
}

/// Drops the packets from the first to the second member of each of `links` for the duration of a fault.
fn cut(cluster: &mut Cluster, links: &[(usize, usize)]) -> Result<()> {
    let addrs: Vec<_> = cluster.members().iter().map(|member| member.addrs.clone()).collect();
    links.iter().try_for_each(|&(from, to)| cluster.network().cut(&addrs[from], &addrs[to]))?;
    thread::sleep(FAULT_DURATION);
    Ok(links.iter().try_for_each(|&(from, to)| cluster.network().heal(&addrs[from], &addrs[to]))?)
}
