//! Times puts of 1 MB on a new connection over a link with a delay, for Kontiki and for etcd.
//!
//! A proxy adds the delay, so TCP's congestion window plays no part. The times show how many round trips the server's
//! HTTP/2 flow control costs.

use std::time::Duration;

use anyhow::Result;
use kontiki_tests::harness::relay;
use kontiki_tests::harness::server::{Binary, Server};

use super::{CLIENTS, LOAD_TIMEOUT};
use crate::options::Common;
use crate::report::Report;

const ROUND_TRIP: Duration = Duration::from_millis(50);
/// The number of consecutive runs that must miss the target for the miss to count.
const RUNS_MAX: u32 = 3;

/// Times the row called `name` on both servers, and checks its target.
pub(super) fn run(common: &Common, order: &str, puts: u32, name: &str, report: &mut Report) -> Result<()> {
    report.describe_servers([&common.etcd()?]);
    for run in 1..=RUNS_MAX {
        let etcd = median_time(&common.etcd()?, order, puts)?;
        let kontiki = median_time(&common.subject()?, order, puts)?;
        // For a single put, the allowance for noise is less than one round trip.
        let target = etcd + (etcd / 10).max(ROUND_TRIP / 2);
        if kontiki <= target || run == RUNS_MAX {
            report.at_most(&format!("{name}, for which etcd takes {etcd:.2?}"), kontiki, target);
            break;
        }
    }
    Ok(())
}

fn median_time(binary: &Binary, order: &str, puts: u32) -> Result<Duration> {
    let server = Server::start(binary, &[])?;
    let endpoint = relay::open(server.client(), ROUND_TRIP / 2, None)?;
    let flags =
        [format!("-endpoint={endpoint}"), format!("-load=time-{order}-puts"), format!("-calls={puts}")];
    Ok(Duration::from_micros(CLIENTS.run(&[], &flags, LOAD_TIMEOUT)?.trim().parse()?))
}
