//! The `counts` program, which detects regressions in the cost of a request without measuring any time.
//!
//! For a put, a get and a list, it counts instructions, allocations, bytes written and system calls, and
//! compares them with [`CEILINGS`]. The first three come from a member that runs in this process on fixed
//! input (`in_process`), and the system calls from a real server (`system_calls`).
//!
//! This is a program of its own because `allocation_counter` replaces the global allocator.

mod in_process;
mod instructions;
mod request;
mod system_calls;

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

/// Prints the instructions, allocations, bytes written and system calls of a put, a get and a list, and fails
/// if one of them exceeds its ceiling. Requires valgrind, strace and a build of the server.
#[derive(Debug, Parser)]
#[command(name = "counts")]
struct Args {
    /// Only serve requests of this kind in this process. The program runs itself with this flag under callgrind
    #[arg(long, value_name = "REQUEST")]
    serve: Option<Request>,
}

fn main() -> ExitCode {
    let result = match Args::parse().serve {
        Some(request) => in_process::measure(request).map(drop),
        None => check(),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Prints a table of all counts and their ceilings, and fails if any count is too high.
fn check() -> Result<(), Box<dyn Error>> {
    let server = Binary::subject()?;
    let mut exceeded = 0;
    println!("{:8}{:24}{:>12}{:>12}", "request", "count", "measured", "ceiling");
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
            let applies = column != COLUMNS[0] || cfg!(target_arch = "x86_64");
            let is_exceeded = applies && count > ceiling;
            exceeded += usize::from(is_exceeded);
            let verdict = if is_exceeded { "  EXCEEDED" } else { "" };
            println!("{:8}{column:24}{count:12.1}{ceiling:12.1}{verdict}", request.name());
        }
    }
    if exceeded > 0 {
        let advice =
            "If the additional cost is intended, raise the ceilings and say why in the commit message";
        return Err(format!("{exceeded} counts exceed their ceilings in {}. {advice}.", file!()).into());
    }
    Ok(())
}
