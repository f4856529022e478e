//! The parts that check latencies, elapsed times and sizes against fixed targets.
//!
//! Timings depend on the machine and on its other load, so no test may depend on them. These parts start real servers with
//! the harness of the tests, and put each figure next to its target in the [`Report`]. Each public module is a part, except
//! that `rehearsal` has two. The private ones are their helpers.

pub(crate) mod catch_up;
pub(crate) mod distant_renewals;
mod filled_etcd;
mod go_program;
pub(crate) mod interference;
pub(crate) mod large_store;
pub(crate) mod neighbours;
pub(crate) mod outages;
pub(crate) mod overload;
mod preparation;
pub(crate) mod rehearsal;
pub(crate) mod round_trips;
mod side_by_side;
pub(crate) mod switch_outage;
mod write_gap;

use std::time::Duration;

use anyhow::Result;

use crate::options::Selection;
use crate::report::Report;

/// A function that measures one row of a part.
type RunRow<'a> = &'a (dyn Fn(&mut Report) -> Result<()> + Sync);

/// Runs the selected ones among the named `rows`. The failure of one does not keep the others from running.
fn run_rows(rows: &[(&str, RunRow<'_>)], selection: &Selection, report: &mut Report) -> Result<()> {
    let selected = selection.filter(rows.iter().map(|&(name, _)| name).collect())?;
    for (name, run) in rows.iter().filter(|(name, _)| selected.contains(name)) {
        report.run(name, run);
    }
    Ok(())
}

/// Returns the median of `times`, of which there must be at least one.
fn median(times: impl Iterator<Item = Duration>) -> Duration {
    let mut sorted: Vec<_> = times.collect();
    sorted.sort();
    (sorted[(sorted.len() - 1) / 2] + sorted[sorted.len() / 2]) / 2
}
