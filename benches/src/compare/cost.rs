//! The `cost` part: every measurement that has a goal relative to the baseline, at sizes that keep the run
//! short. It consists of scenarios of the parts `throughput`, `updates` and `restart`.

use std::error::Error;
use std::time::Duration;

use super::contender::Contender;
use super::results::Results;
use super::scenario::{LIST_PER_KEY, Options};
use super::{Part, run_parts};

const THROUGHPUT_SCENARIOS: [&str; 4] = ["put 1x1", "put 100x1", "put 10x100", LIST_PER_KEY];
/// The maximum number of keys for the throughput scenarios. etcd needs almost a minute in every round to
/// store a million.
pub(super) const THROUGHPUT_KEYS_MAX: u64 = 100_000;
/// The minimum duration of the warm-up and of the measurement of updates, which need several compactions.
pub(super) const UPDATE_DURATION_MIN: Duration = Duration::from_secs(4);

/// Runs all rounds. Only Kontiki and the baseline are restarted.
pub(super) fn run_cost(
    contenders: &[Contender],
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let only = THROUGHPUT_SCENARIOS.map(str::to_owned).to_vec();
    let keys = options.keys.min(THROUGHPUT_KEYS_MAX);
    let throughput = Options { only, exact: true, keys, ..options.clone() };
    run_parts(contenders, &[Part::Throughput], &throughput, results)?;

    let duration = options.duration.max(UPDATE_DURATION_MIN);
    let updates = Options { only: Vec::new(), duration, ..options.clone() };
    run_parts(contenders, &[Part::Updates], &updates, results)?;

    let builds: Vec<_> = contenders.iter().filter(|contender| contender.is_kontiki()).cloned().collect();
    run_parts(&builds, &[Part::Restart], options, results)
}
