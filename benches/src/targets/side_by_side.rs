//! Takes one measurement of etcd and of the server under test, with the same flags and the same load.

use std::time::Duration;

use anyhow::{Result, ensure};
use kontiki_tests::harness::server::Binary;
use load::{LoadMode, Plan, Summary, Target, Workload};

use crate::options::Common;
use crate::report::Report;

/// Calls `measure` for etcd and then for the subject, each with `flags` added. Returns the subject's figures,
/// to which the targets apply, and then etcd's. A failure of etcd is printed, and does not end the measurement.
pub(crate) fn measure_both<T>(
    common: &Common,
    flags: &[&str],
    report: &mut Report,
    measure: impl Fn(&Binary) -> Result<T>,
) -> Result<(T, Option<T>)> {
    let (subject, etcd) = (common.subject()?, common.etcd()?);
    report.describe_servers([&subject, &etcd]);
    println!("  {}", etcd.path.display());
    let of_etcd =
        measure(&etcd.with_flags(flags)).inspect_err(|error| println!("    failed: {error:#}")).ok();
    println!("  {}", subject.path.display());
    Ok((measure(&subject.with_flags(flags))?, of_etcd))
}

/// Returns a plan for one connection that runs for `duration`.
pub(crate) fn plan(workload: Workload, mode: LoadMode, duration: Duration) -> Plan {
    Plan { workload, connections: 1, mode, duration, requests: None, seed: 1 }
}

/// Runs `plan` against `target`, and fails if a request does.
pub(crate) fn run_load(target: impl Into<Target>, plan: &Plan) -> Result<Summary> {
    let summary = load::run(&target.into(), plan)?;
    ensure!(summary.failures == 0, "{} requests failed: {:?}", summary.failures, summary.first_failure);
    Ok(summary)
}
