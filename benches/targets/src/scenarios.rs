//! The targets for the times that the scenarios of the process tests return.

use std::time::Duration;

use anyhow::Result;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::scenarios::{leases, reclaim, soak};

use crate::report::Report;

/// The revocations per second that the server must reach, which is ten times etcd's fixed rate.
const REVOCATIONS_PER_SECOND: u64 = 10_000;
/// The extra delay that the targets for expiry allow for a busy machine.
const EXPIRY_SLACK: Duration = Duration::from_secs(20);
/// The time that the target for the first half of the leases allows for granting all of them.
const GRANT_ALLOWANCE: Duration = Duration::from_secs(30);

/// Measures how long each half of the leases takes to expire, and the puts of another client.
pub(crate) fn leases(binary: &Binary, full: bool, report: &mut Report) -> Result<()> {
    let count = if full { 100_000 } else { 10_000 };
    let times = leases::run(binary, count)?;
    println!("  delay of expiry: {}; puts: {}", times.delays, times.puts);
    let target = |[_, longest_ttl]: [i64; 2]| {
        Duration::from_secs(longest_ttl as u64 + count / 2 / REVOCATIONS_PER_SECOND) + EXPIRY_SLACK
    };
    report.at_most(
        "expiry of the unrenewed leases",
        times.unrenewed,
        target(leases::EXPIRING_TTL) + GRANT_ALLOWANCE,
    );
    report.at_most("expiry after the last renewal", times.renewed, target(leases::KEPT_TTL));
    report.at_most("put p99 during expiry", times.puts.p99, Duration::from_millis(500));
    Ok(())
}

/// Measures how long reclaim takes. `cargo xtask bench --part maintenance` measures its effect on puts.
pub(crate) fn reclaim(binary: &Binary, full: bool, report: &mut Report) -> Result<()> {
    let times = reclaim::run(binary, if full { 2_000_000 } else { 200_000 })?;
    report.at_most("time until the database has shrunk", times.shrunk, Duration::from_secs(60));
    report.at_most("time until Defragment returns", times.defragmented, Duration::from_secs(120));
    Ok(())
}

/// Counts the slow requests of a long run that the host does not explain.
pub(crate) fn soak(binary: &Binary, options: &soak::Options, report: &mut Report) -> Result<()> {
    let stalls = soak::run(binary, options)?;
    report.at_most("stalls on an idle host", stalls, 0);
    Ok(())
}
