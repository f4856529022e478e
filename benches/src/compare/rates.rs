//! The `rates` part: the latency of three members as a function of the offered rate, with and without compactions.
//!
//! Every server is offered every rate in every round, and no result is left out. A rate that a server cannot sustain
//! shows in the report as a lower rate of responses. Each measurement begins when the members are idle again, so none
//! inherits the work of another.
//!
//! Under the second condition, each rate begins with a compaction of what the previous one wrote. Kubernetes compacts only
//! every five minutes, so these figures show the seconds after a compaction, and not the average of a day. The gets stop, and
//! have no latencies, once they are half a second behind.

use std::error::Error;
use std::thread;
use std::time::Duration;

use kontiki_tests::harness::scratch::Scratch;

use super::cluster;
use super::contender::Contender;
use super::fixed_load::{FixedLoad, compact_and_defragment, compact_and_wait};
use super::idle::settle;
use super::results::Results;
use super::scenario::Options;

/// The offered updates per second. Each is accompanied by one get.
pub(super) const RATES: [u32; 6] = [100, 200, 500, 1_000, 2_000, 5_000];

/// The names of the two conditions in reports.
pub(super) const QUIET: &str = "quiet";
pub(super) const COMPACTING: &str = "compacting";

/// The time for which the lowest rate is sent before the first measurement of each condition.
const WARM_UP: Duration = Duration::from_secs(1);

/// Returns the end of the names of the two scenarios for `rate` under `condition`.
pub(super) fn suffix(rate: u32, condition: &str) -> String {
    format!(" at {rate}/s, {condition}")
}

/// Starts and fills three members, and runs one round of all rates under both conditions.
pub(super) fn run_rates(
    contender: &Contender,
    options: &Options,
    _round: usize,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let scratch = Scratch::new(&contender.binary.name)?;
    let mut cluster = cluster::start(contender, &scratch, 3)?;
    let (leader, processes) = (cluster.clients()[cluster.wait_leader()?], cluster::processes(&mut cluster));
    let mut load = FixedLoad::open(leader.into(), options.keys, true)?;
    let wait = |duration| {
        thread::sleep(duration);
        Ok(())
    };
    for condition in [QUIET, COMPACTING] {
        if condition == COMPACTING {
            // The first compaction at the lowest rate must not inherit the revisions of the highest.
            compact_and_defragment(leader)?;
        }
        load.run(&processes, RATES[0].into(), || wait(WARM_UP))?;
        for rate in RATES {
            settle(&processes)?;
            let phase = load.run(&processes, rate.into(), || match condition {
                COMPACTING => compact_and_wait(leader, options.duration),
                _ => wait(options.duration),
            })?;
            phase.record(&suffix(rate, condition), results);
        }
    }
    Ok(())
}
