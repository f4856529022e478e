//! Measures how modest calls fare beside a greedy but valid load from the same client, for Kontiki and for etcd.
//!
//! This module schedules the rows and writes the report. `single_run` runs one row against one server, and `verdict`
//! checks the targets. The loads and the modest calls are in `tests/clients/go/neighbours`.
//!
//! In each row, etcd's Go client sends one load to a single member. Beside it, the client keeps a lease of five seconds alive,
//! and repeats eleven modest calls: reads, puts, a transaction, a renewal and operations on watches. The slow link carries
//! 4 Mbit/s in each direction, and queues 100 ms. There are three targets:
//!
//! - No call may fail that succeeds on etcd. That includes the load, and a closed connection counts as a failure.
//! - No lease may be lost that etcd keeps, or that the baseline keeps.
//! - No modest call's longest wait may exceed 1.5 times etcd's plus half a second. An unanswered call counts with its wait so
//!   far, so this target says nothing where etcd needs most of a run.
//!
//! A row that misses a target is repeated on both servers, and the miss counts if three runs of three have it.

mod row;
mod single_run;
mod table;
mod verdict;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use kontiki_tests::harness::background::on_threads;
use kontiki_tests::harness::server::Binary;

use crate::options::Common;
use crate::report::Report;
use row::{CpuDemand, Row, Setting};
use verdict::{Comparison, Verdict};

/// The default number of rows with [`CpuDemand::Low`] that share one CPU.
const JOBS_PER_CPU: usize = 5;
/// The time between the starts of the first rows, so that their stores are not all filled at once.
const STAGGER: Duration = Duration::from_millis(700);

/// The servers that are compared.
struct Servers {
    kontiki: Binary,
    etcd: Binary,
    previous: Option<Binary>,
}

impl Servers {
    /// Runs `row` against one server after the other, and prints the figures.
    fn compare(&self, row: Row) -> Result<Comparison> {
        let run = |binary: &Binary| {
            single_run::run(binary, row).with_context(|| format!("{row} on {}", binary.name))
        };
        let etcd = run(&self.etcd)?;
        let kontiki = run(&self.kontiki)?;
        let previous = match &self.previous {
            Some(binary) if kontiki.has_lost_lease && etcd.has_lost_lease => Some(run(binary)?),
            _ => None,
        };
        let comparison = Comparison { kontiki, etcd, previous };
        println!("  {row}: {}", table::to_line(&comparison));
        Ok(comparison)
    }

    /// Measures `jobs` of `rows` at a time, and returns the results in any order.
    fn measure(&self, rows: &[Row], jobs: usize) -> Result<Vec<(Row, Result<Verdict>)>> {
        let next = AtomicUsize::new(0);
        let results = on_threads(jobs.min(rows.len()) as u64, |job| {
            thread::sleep(STAGGER * job as u32);
            let mut results = Vec::new();
            loop {
                let index = next.fetch_add(1, Ordering::Relaxed);
                let Some(&row) = rows.get(index) else { return Ok(results) };
                results.push((row, Verdict::reach(|| self.compare(row))));
            }
        })?;
        Ok(results.into_iter().flatten().collect())
    }
}

/// Measures the selected rows.
pub(crate) fn run(common: &Common, report: &mut Report) -> Result<()> {
    let rows = common.selection.filter(Row::all())?;
    let servers = Servers { kontiki: common.subject()?, etcd: common.etcd()?, previous: common.baseline()? };
    let cpus = thread::available_parallelism()?.get();
    let jobs = common.jobs.map_or(JOBS_PER_CPU * cpus, |jobs| jobs as usize);
    report.describe_servers([&servers.kontiki, &servers.etcd].into_iter().chain(&servers.previous));
    let [loopback, slow] = [Setting::Loopback, Setting::Slow].map(Setting::duration);
    report.describe(
        "Runs",
        format!("{loopback:?} on loopback, one at a time; {slow:?} at 4 Mbit/s, up to {jobs} at a time"),
    );
    single_run::CLIENTS.build()?;

    println!("  Each run prints the longest waits in seconds, as Kontiki / etcd.");
    let mut results = Vec::new();
    for (demand, jobs) in
        [(CpuDemand::Low, jobs), (CpuDemand::OneCpu, jobs.min(cpus)), (CpuDemand::AllCpus, 1)]
    {
        let rows: Vec<_> = rows.iter().copied().filter(|row| row.cpu_demand() == demand).collect();
        results.extend(servers.measure(&rows, jobs)?);
    }
    results.sort_by_key(|(row, _)| rows.iter().position(|other| other == row));

    report.append(&format!("\n## Neighbours\n\n{}", table::to_markdown(&results)));
    for (row, verdict) in &results {
        match verdict {
            Ok(verdict) => {
                for miss in &verdict.misses {
                    report.miss(&format!("{row}: {}: {}", miss.target, miss.detail));
                }
            }
            Err(error) => report.fail(error),
        }
    }
    Ok(())
}
