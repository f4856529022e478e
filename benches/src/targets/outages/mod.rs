//! Measures what six kinds of client see when one of three members has a fault, for Kontiki and for etcd.
//!
//! This module schedules the tries and writes the report. `single_try` runs one of them, and `table`, `watches`
//! and `streams` check the targets. The faults are in [`kontiki_tests::harness::outage`], and the clients are in
//! `tests/clients/go/outage`.
//!
//! Each try runs in a child process with its own namespaces. All clusters have the same addresses, and the
//! harness finds the certificates for an address in a table that belongs to the process.
//!
//! A try starts three members with mutual TLS, each with its own network namespace and its own ext4 file system on a loop device.
//! Kontiki runs with two frontend threads. The try fails unless it can show that its fault has reached the member. `row`
//! defines the clients and the columns, and the report states the faults and the targets.
//!
//! Tries that run at the same time disturb each other, so compare short gaps only with `--jobs 1`. The loss of a lease in
//! `broken-link-follower` shows only in about 20 tries on an idle host, because it is likely only while the client's calls come
//! in regular pairs (see `findings/grpc-go-round-robin-favours-a-refusing-server.sh`).

mod program;
mod row;
mod single_try;
mod streams;
mod table;
mod watches;

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use kontiki_tests::harness::scratch::scratch_root;
use kontiki_tests::harness::server::Binary;

use super::go_program::GoProgram;
use crate::options::Common;
use crate::report::Report;
use row::{Client, Column, Contender, LIGHT_INTERVAL, Row};
use single_try::Outcome;
use streams::StreamTable;
use table::Table;
use watches::{WatchFailure, WatchTable};

/// The time between the starts of the first tries, so that their clusters do not all start at once.
const STAGGER: Duration = Duration::from_secs(3);

/// The command-line options of the part.
#[derive(Debug, clap::Args)]
#[group(id = "outages")]
pub(crate) struct Options {
    /// The time between two writes, and between two reads, which is the resolution of the gaps
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    interval_ms: u64,

    /// The time for which a fault is observed, unless the row's name has a duration. The default is twice the
    /// longest gap that the targets allow
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    fault_seconds: u64,

    /// The size of the values. The default is typical of a Kubernetes object, and needs several packets
    #[arg(long, value_name = "N", default_value_t = 3000)]
    value_bytes: u32,

    /// Run one try of the first selected row against this server, and print its figures
    #[arg(long, hide = true)]
    single_try: Option<Contender>,
}

/// Runs one try if this process is the child that [`run`] has started for it, and returns `None` otherwise.
pub(crate) fn run_as_child(common: &Common, options: &Options) -> Option<Result<()>> {
    let measure = |contender| {
        let binary = if contender == Contender::Etcd { common.etcd()? } else { common.subject()? };
        let load = single_try::Load {
            interval: Duration::from_millis(options.interval_ms),
            duration: Duration::from_secs(options.fault_seconds),
            value_bytes: options.value_bytes,
        };
        single_try::run(&binary, common.selection.filter(Row::all())?[0], load)?.print();
        Ok(())
    };
    options.single_try.map(measure)
}

/// Measures the selected rows, with the two servers alternating. Each round has one try for each row and server.
pub(crate) fn run(common: &Common, options: &Options, report: &mut Report) -> Result<()> {
    let rows = common.selection.filter(Row::all())?;
    let (tries, jobs) = (common.rounds(5), common.jobs.unwrap_or(1));
    let servers = &[common.subject()?, common.etcd()?];
    report.describe_servers(servers);
    report.describe("Tries", format!("{tries} for each row and server, {jobs} at a time"));
    report.describe("Load", describe_load(options));
    program::REQUESTS.build()?;
    program::STREAMS.build()?;
    program::WATCHES.into_iter().try_for_each(GoProgram::build)?;
    let logs = scratch_root().join("outages");
    fs::create_dir_all(&logs)?;
    println!("  The log of each try is in {}.", logs.display());

    let mut queue = Vec::new();
    for number in 1..=tries {
        for &row in &rows {
            queue.extend([Contender::Etcd, Contender::Kontiki].map(|contender| (row, contender, number)));
        }
    }
    let long_rows: Vec<_> = rows.iter().copied().filter(|row| !row.is_short()).collect();
    let mut tables = Client::ALL.map(|client| Table {
        client,
        rows: long_rows.clone(),
        interval: client.interval(Duration::from_millis(options.interval_ms)),
        tries: Vec::new(),
    });
    let mut watches =
        WatchFailure::ALL.map(|failure| WatchTable { failure, rows: long_rows.clone(), tries: Vec::new() });
    let mut streams = StreamTable { rows, tries: Vec::new() };
    let (next, (sender, outcomes)) = (AtomicUsize::new(0), mpsc::channel());
    thread::scope(|scope| {
        for job in 0..jobs {
            let (sender, queue, next, logs) = (sender.clone(), &queue, &next, &logs);
            scope.spawn(move || {
                thread::sleep(STAGGER * job);
                while let Some(&(row, contender, number)) = queue.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let name = format!("{row}-{contender:?}-{number}").to_lowercase();
                    let outcome =
                        run_child(servers, options, row, contender, &logs.join(format!("{name}.log")));
                    sender.send((name, row, contender, outcome)).expect("the receiver outlives the jobs");
                }
            });
        }
        drop(sender);
        for (name, row, contender, outcome) in outcomes {
            match outcome {
                Ok(outcome) => {
                    println!("  {name}");
                    for (table, figures) in tables.iter_mut().zip(outcome.clients) {
                        let cell = |column: Column| format!("{:>10}", column.format(figures.get(column)));
                        let cells: String = table.client.columns().map(cell).collect();
                        println!("    {:26}{cells}", table.client.title());
                        table.tries.push((row, contender, figures));
                    }
                    for (table, counts) in watches.iter_mut().zip(outcome.watches) {
                        let cells = counts.map(|count| format!("{count:>10}")).concat();
                        println!("    {:26}{cells}", table.failure.title());
                        table.tries.push((row, contender, counts));
                    }
                    let cells = outcome.streams.map(|loss| format!("{loss:>10}")).concat();
                    println!("    {:26}{cells}", streams::TITLE);
                    streams.tries.push((row, contender, outcome.streams));
                }
                Err(error) => {
                    report.fail(&error.context(format!("the try `{name}` has failed, and is not included")))
                }
            }
        }
    });

    report.append(&format!("\n{}", table::to_markdown(&tables, &watches, &streams)));
    table::all_misses(&tables, &watches, &streams).for_each(|miss| report.miss(&miss));
    Ok(())
}

/// Runs one try in a child process, whose standard error goes to the file `log`.
fn run_child(
    [subject, etcd]: &[Binary; 2],
    options: &Options,
    row: Row,
    contender: Contender,
    log: &Path,
) -> Result<Outcome> {
    let output = Command::new(std::env::current_exe()?)
        .arg("outages")
        .arg("--subject")
        .arg(&subject.path)
        .arg("--reference")
        .arg(&etcd.path)
        .arg(format!("--single-try={contender:?}").to_lowercase())
        .args([format!("--only={row}"), format!("--interval-ms={}", options.interval_ms)])
        .arg(format!("--fault-seconds={}", options.fault_seconds))
        .arg(format!("--value-bytes={}", options.value_bytes))
        .arg("--")
        .args(&subject.flags)
        .stderr(File::create(log)?)
        // Ctrl-C must not reach the child, which would then leave a frozen file system behind.
        .process_group(0)
        .output()?;
    ensure!(output.status.success(), "the reason is at the end of {}", log.display());
    Outcome::parse(&String::from_utf8_lossy(&output.stdout))
}

/// Describes the requests of the clients, for the setup of the report.
fn describe_load(&Options { value_bytes, interval_ms, fault_seconds, .. }: &Options) -> String {
    format!(
        "A write of {value_bytes} bytes and a read every {interval_ms} ms with all endpoints, and every {} ms from each other \
         client, during {fault_seconds} s of each fault that has no duration in its name",
        LIGHT_INTERVAL.as_millis(),
    )
}
