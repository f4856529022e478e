//! The power-cut test: real kernels and file systems must keep every write that the server acknowledged.
//!
//! A *case* is a combination of file system, block size and I/O backend. All cases run at once in one virtual
//! machine, each with its own disk and server, because booting an emulated machine is expensive. Each round
//! boots the machine, checks the writes of the earlier rounds, writes more, and kills the machine while puts
//! are in flight. The clients run in this process, so the record of acknowledgements survives the cut.
//!
//! `machine` controls QEMU, `workload` is the client, and `tests/power-cut/` builds its image.

mod machine;
mod workload;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;

use crate::root;
use machine::Machine;
use workload::Workload;

/// The value of `--kontiki-wal-sync` in successive rounds.
const LOG_MODES: [&str; 3] = ["dsync", "auto", "fdatasync"];

/// The number of concurrent clients of each server, so that several WAL writes are in flight.
const WRITERS: usize = 3;

/// The time after which a phase of a round is reported as stuck. It only keeps a failing run from hanging.
const PHASE_TIME_MAX: Duration = Duration::from_secs(900);

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// The options of `cargo xtask power-cut`.
#[derive(Args)]
pub(crate) struct Options {
    /// The server to test [default: a release build of Kontiki]
    #[arg(long, value_name = "FILE")]
    pub server: Option<PathBuf>,
    /// A Debian kernel package or a .deb file; default is the kernel of linux-image-amd64
    #[arg(long, default_value = "default")]
    kernel: String,
    /// The file systems to test
    #[arg(long, value_delimiter = ',', default_value = "ext4,xfs,btrfs")]
    #[arg(value_parser = ["ext4", "xfs", "btrfs"])]
    file_systems: Vec<String>,
    /// The logical block sizes of the disks, in bytes
    #[arg(long, value_delimiter = ',', default_value = "512,4096", value_parser = ["512", "4096"])]
    block_sizes: Vec<String>,
    /// The I/O backends to test
    #[arg(long, value_delimiter = ',', default_value = "io_uring,epoll")]
    #[arg(value_parser = ["io_uring", "epoll"])]
    backends: Vec<String>,
    /// The number of power cuts. The rounds cycle through --kontiki-wal-sync dsync, auto and fdatasync
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    cuts: u16,
    /// The number of puts that every server must acknowledge before each cut
    #[arg(long, default_value_t = 40)]
    puts: usize,
    /// The writes per second that each disk completes while the clients write
    #[arg(long, default_value_t = 20)]
    iops: u32,
    /// The first of the local ports through which the servers are reached, one for each case
    #[arg(long, default_value_t = 9790, value_parser = clap::value_parser!(u16).range(1024..65000))]
    first_port: u16,
}

/// The reason why the test could not be completed.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("`{0}` failed")]
    Command(String),
    #[error("QEMU exited before the power cut; see its message above")]
    MachineExited,
    #[error("the server of {0} exited")]
    ServerExited(String),
    #[error("gave up waiting for {what} of {cases}")]
    Stuck { what: &'static str, cases: String },
}

/// One server with its own disk.
struct Case {
    /// The name in reports, which is also the serial number of the disk.
    name: String,
    file_system: String,
    block_bytes: String,
    backend: String,
    port: u16,
    workload: Workload,
}

/// Runs the test against `server`, prints its progress and result, and returns whether no write was lost.
pub(crate) fn run(options: &Options, server: &Path) -> bool {
    let dir = root().join("target/power-cut/run");
    let outcome = run_rounds(options, server, &dir);
    match &outcome {
        Ok(true) => println!("power-cut: ok: no acknowledged write was lost"),
        Ok(false) => println!("power-cut: FAILED: acknowledged writes were lost"),
        Err(error) => println!("power-cut: FAILED: {error}"),
    }
    let passed = matches!(outcome, Ok(true));
    if !passed {
        println!("The disks and the console log of each boot are in {}.", dir.display());
    }
    passed
}

fn run_rounds(options: &Options, server: &Path, dir: &Path) -> Result<bool, Error> {
    let cases = cases(options);
    let release = machine::build(dir, server, &options.kernel, &cases)?;
    println!("Testing {} cases on Linux {release} with {} CPUs", cases.len(), machine::CPUS);
    for (cut, log_mode) in (0..=options.cuts).zip(LOG_MODES.into_iter().cycle()) {
        let mut machine = Machine::boot(dir, &cases, log_mode, cut)?;
        if !check_writes(&mut machine, &cases, cut)? {
            return Ok(false);
        }
        if cut < options.cuts {
            println!("Writing with --kontiki-wal-sync={log_mode}");
            machine.throttle(&cases, options.iops)?;
            write_and_cut(machine, &cases, options.puts)?;
        }
    }
    machine::remove_disks(dir, &cases)?;
    Ok(true)
}

fn cases(options: &Options) -> Vec<Case> {
    let mut cases = Vec::new();
    for file_system in &options.file_systems {
        for block_bytes in &options.block_sizes {
            for backend in &options.backends {
                let port = options.first_port + cases.len() as u16;
                cases.push(Case {
                    name: format!("{file_system}-{block_bytes}-{backend}"),
                    file_system: file_system.clone(),
                    block_bytes: block_bytes.clone(),
                    backend: backend.clone(),
                    port,
                    workload: Workload::new(port),
                });
            }
        }
    }
    cases
}

/// Waits for every server, and returns whether all of them have all acknowledged writes after `cuts` cuts.
fn check_writes(machine: &mut Machine, cases: &[Case], cuts: u16) -> Result<bool, Error> {
    let mut lost = vec![None; cases.len()];
    wait_for(machine, cases, "the start", |index, console| {
        // A connection to a machine that is still booting would stall until the request times out.
        let is_ready =
            |line: &str| line.starts_with(&cases[index].name) && line.contains("serving client traffic");
        if lost[index].is_none() && console.lines().any(is_ready) {
            lost[index] = cases[index].workload.count_lost();
        }
        lost[index].is_some()
    })?;
    if cuts > 0 {
        println!("After power cut {cuts}:");
        for (case, lost) in cases.iter().zip(lost.iter().flatten()) {
            println!("  {:20} {:5} acknowledged {lost:5} lost", case.name, case.workload.acknowledged());
        }
    }
    Ok(lost.iter().all(|lost| *lost == Some(0)))
}

/// Writes to all servers until each has acknowledged `puts` more puts, and cuts the power during the writes.
fn write_and_cut(mut machine: Machine, cases: &[Case], puts: usize) -> Result<(), Error> {
    let goals: Vec<usize> = cases.iter().map(|case| case.workload.acknowledged() + puts).collect();
    let is_cut = AtomicBool::new(false);
    thread::scope(|scope| {
        for case in cases.iter().flat_map(|case| [case; WRITERS]) {
            scope.spawn(|| {
                while !is_cut.load(Ordering::Relaxed) {
                    if !case.workload.put_next() {
                        thread::sleep(POLL_INTERVAL);
                    }
                }
            });
        }
        let has_reached_goal = |index: usize, _: &str| cases[index].workload.acknowledged() >= goals[index];
        let outcome = wait_for(&mut machine, cases, "the puts", has_reached_goal);
        drop(machine);
        is_cut.store(true, Ordering::Relaxed);
        outcome
    })
}

/// Polls until `is_done` holds for every case, given its index and the console log. Fails early if a server
/// or QEMU exits.
fn wait_for(
    machine: &mut Machine,
    cases: &[Case],
    what: &'static str,
    mut is_done: impl FnMut(usize, &str) -> bool,
) -> Result<(), Error> {
    let (start, mut report_after) = (Instant::now(), PROGRESS_INTERVAL);
    loop {
        let console = machine.read_console()?;
        let waiting: Vec<&str> = (0..cases.len())
            .filter(|index| !is_done(*index, &console))
            .map(|index| &*cases[index].name)
            .collect();
        if waiting.is_empty() {
            return Ok(());
        }
        if start.elapsed() > PHASE_TIME_MAX {
            return Err(Error::Stuck { what, cases: waiting.join(", ") });
        }
        if start.elapsed() > report_after {
            println!("Waiting for {what} of {} of {} servers", waiting.len(), cases.len());
            report_after = start.elapsed() + PROGRESS_INTERVAL;
        }
        thread::sleep(POLL_INTERVAL);
    }
}
