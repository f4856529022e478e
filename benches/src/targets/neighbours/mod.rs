//! Measures how modest calls fare beside a greedy but valid load from the same client, for Kontiki and for etcd.
//!
//! This module schedules the rows and writes the report. `single_run` runs one row against one server, and `verdict`
//! checks the targets. The loads and the modest calls are in `tests/clients/go/neighbours`.

mod row;
mod single_run;
mod table;
mod verdict;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result};
use kontiki_tests::harness::background::on_threads;
use kontiki_tests::harness::server::Binary;

use crate::report::{Report, describe_setup, version};
use crate::selection::Selection;
use row::{CpuDemand, Row, Setting};
use verdict::{Comparison, Verdict};

/// The default number of rows with [`CpuDemand::Low`] that share one CPU.
const JOBS_PER_CPU: usize = 5;
/// The time between the starts of the first rows, so that their stores are not all filled at once.
const STAGGER: Duration = Duration::from_millis(700);

/// The command-line options of the measurement.
#[derive(Debug, clap::Args)]
#[group(id = "neighbours")]
pub(crate) struct Options {
    /// For neighbours: the ways in which the clients reach the server
    #[arg(
        long,
        value_name = "NAME",
        value_delimiter = ',',
        default_value = "loopback,slow,tls,two-connections"
    )]
    settings: Vec<Setting>,

    /// For neighbours: an earlier Kontiki. No lease may be lost that it keeps
    #[arg(long, value_name = "FILE")]
    previous: Option<PathBuf>,
}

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

/// Measures the selected rows, and writes the report to `path`.
pub(crate) fn run(
    subject: &Binary,
    options: &Options,
    selection: &Selection,
    path: &Path,
    report: &mut Report,
) -> Result<()> {
    let rows = selection.filter(Row::all(&options.settings))?;
    let previous = options.previous.as_ref().map(|path| Binary::at("previous", path, "correct --previous"));
    let previous = previous.transpose()?.map(|binary| Binary { flags: subject.flags.clone(), ..binary });
    let servers = Servers { kontiki: subject.clone(), etcd: Binary::etcd()?, previous };
    let cpus = thread::available_parallelism()?.get();
    let jobs = selection.jobs.map_or(JOBS_PER_CPU * cpus, |jobs| jobs as usize);
    let mut text = introduction(&servers, jobs)?;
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

    text += &table::to_markdown(&results);
    println!("\n{text}");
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
    fs::write(path, text).with_context(|| format!("cannot write the report {}", path.display()))
}

/// Returns the title of the report, and the description of the setup.
fn introduction(servers: &Servers, jobs: usize) -> Result<String> {
    Ok(format!(
        "# Neighbours\n\n\
         `cargo xtask targets neighbours` wrote this report. [The method](../../README.md#neighbours) explains the \
         loads and the targets.\n\n\
         {}\
         | Earlier Kontiki | {} |\n\
         | Runs | {} s on loopback, one at a time; {} s at 4 Mbit/s, up to {jobs} at a time |\n\n",
        describe_setup(&servers.kontiki)?,
        servers.previous.as_ref().map(version).transpose()?.as_deref().unwrap_or("None"),
        Setting::Loopback.duration().as_secs(),
        Setting::Slow.duration().as_secs(),
    ))
}
