//! The `counts` program, which detects regressions in the cost of a request without measuring any time.
//!
//! For a put, a get and a list, it counts instructions, allocations, bytes written and system calls, and
//! compares them with [`CEILINGS`]. The first three come from a member that runs in this process on fixed
//! input (`in_process`), and the system calls from a real server (`system_calls`). For an update in a cluster of three
//! real members, it counts allocations and copied bytes (`update`). It also checks that idle clients add nothing to a
//! request (`idle`).
//!
//! This is a program of its own because `allocation_counter` replaces the global allocator.
//!
//! The instructions are those of the `dev` profile, in which only `engine`, `storage` and `raft` are optimized. They reveal
//! added work, but they overstate the share of `net` and `service`.

mod idle;
mod in_process;
mod instructions;
mod near_quota;
mod request;
mod system_calls;
mod update;

use std::error::Error;
use std::process::ExitCode;

use clap::Parser;
use kontiki_tests::harness::server::Binary;

use request::Request;

/// The quantities that are counted for each request.
const COLUMNS: [&str; 5] =
    ["instructions", "allocations", "bytes written", "system calls, io_uring", "system calls, epoll"];

/// The highest accepted counts for one request, in the order of [`COLUMNS`].
///
/// The instructions are those of the `dev` profile on x86-64. The first three columns are repeatable, and
/// should be about 10% above the current values. The system calls depend on how often a thread goes to sleep,
/// and should be at least twice the current values.
const CEILINGS: [(Request, [f64; 5]); 3] = [
    (Request::Put, [88_000.0, 1.1, 900.0, 10.0, 16.0]),
    (Request::Get, [81_000.0, 1.1, 0.0, 7.0, 7.0]),
    (Request::List, [4_400_000.0, 27.0, 0.0, 10.0, 10.0]),
];

/// The quantities that are counted for an update.
const UPDATE_COLUMNS: [&str; 2] = ["allocations", "copies of the value"];

/// The highest accepted counts for an update, in the order of [`UPDATE_COLUMNS`], by the number of updates in flight.
///
/// They depend on how the updates are batched, and should be about 20% above the current values. The copies are those of
/// the `dev` profile, in which each iteration of an event loop also moves some large structures.
const UPDATE_CEILINGS: [(usize, [f64; 2]); 2] = [(1, [140.0, 86.0]), (64, [44.0, 31.5])];

/// The highest accepted number of instructions that one idle item adds to a put, a get and a second of timers.
///
/// It leaves room for lookups in deeper trees, but not for a visit to each item.
const IDLE_CEILING: f64 = 15.0;

/// Prints the instructions, allocations, bytes written and system calls of a put, a get and a list, and the allocations
/// and copies of an update. Fails if one of them exceeds its ceiling. Requires valgrind, strace, a C compiler and a build
/// of the server.
#[derive(Debug, Parser)]
#[command(name = "counts")]
struct Args {
    /// Only serve requests of this kind in this process. The program runs itself with this flag under callgrind
    #[arg(long, value_name = "REQUEST")]
    serve: Option<Request>,

    /// Only serve requests beside idle clients in this process, with or without a frontend thread
    #[arg(long, value_name = "HAS_FRONTEND")]
    serve_beside_idle: Option<bool>,

    /// Only check by how much the instructions of a put rise above 80% of the quota
    #[arg(long)]
    near_quota: bool,

    /// Only serve the puts of --near-quota in this process
    #[arg(long)]
    serve_near_quota: bool,
}

fn main() -> ExitCode {
    let result = match Args::parse() {
        Args { serve: Some(request), .. } => {
            in_process::measure(request).map(|_| instructions::end_section())
        }
        Args { serve_beside_idle: Some(has_frontend), .. } => idle::serve(has_frontend),
        Args { serve_near_quota: true, .. } => near_quota::serve(),
        Args { near_quota: true, .. } => check_near_quota(),
        _ => check(),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn check_near_quota() -> Result<(), Box<dyn Error>> {
    let (percent, ceiling) = (near_quota::measure()?, near_quota::RISE_PERCENT_MAX);
    println!(
        "Above 80% of the quota, a put takes {percent:.1}% more instructions. The ceiling is {ceiling}%."
    );
    if percent <= ceiling { Ok(()) } else { Err("the count exceeds its ceiling".into()) }
}

/// Prints a table of all counts and their ceilings, and fails if any count is too high.
fn check() -> Result<(), Box<dyn Error>> {
    let server = Binary::subject()?;
    let mut exceeded = 0;
    println!("{:20}{:24}{:>12}{:>12}", "request", "count", "measured", "ceiling");
    let mut report = |request: &str, column: &str, count: f64, ceiling: f64| {
        let applies = !column.starts_with("instructions") || cfg!(target_arch = "x86_64");
        let is_exceeded = applies && count > ceiling;
        exceeded += usize::from(is_exceeded);
        let verdict = if is_exceeded { "  EXCEEDED" } else { "" };
        println!("{request:20}{column:24}{count:12.1}{ceiling:12.1}{verdict}");
    };
    for (clients, ceilings) in UPDATE_CEILINGS {
        let counts = update::measure(&server, clients)?;
        for ((column, count), ceiling) in UPDATE_COLUMNS.into_iter().zip(counts).zip(ceilings) {
            report(&format!("update, {clients} at once"), column, count, ceiling);
        }
    }
    for (request, ceilings) in CEILINGS {
        let usage = in_process::measure(request)?;
        let counts = [
            instructions::measure(request)?,
            usage.allocations,
            usage.bytes_written,
            system_calls::measure(&server, "io_uring", request)?,
            system_calls::measure(&server, "epoll", request)?,
        ];
        for ((column, count), ceiling) in COLUMNS.into_iter().zip(counts).zip(ceilings) {
            report(&request.name(), column, count, ceiling);
        }
    }
    for (has_frontend, column) in [(false, "instructions"), (true, "instructions, frontend")] {
        for ((_, name), count) in idle::KINDS.into_iter().zip(idle::measure(has_frontend)?) {
            report(name, column, count, IDLE_CEILING);
        }
    }
    if exceeded > 0 {
        let advice =
            "If the additional cost is intended, raise the ceilings and say why in the commit message";
        return Err(format!("{exceeded} counts exceed their ceilings in {}. {advice}.", file!()).into());
    }
    Ok(())
}
