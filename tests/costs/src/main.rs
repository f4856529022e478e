//! The `costs` program, which searches for requests that cost the server more than it charges for them.
//!
//! Clients get their shares of the server by its own estimates of their work and memory. This program compares those
//! estimates with counts that do not depend on them: the instructions that callgrind sees, and the heap that the
//! allocator sees. The requests are generated from the protobuf descriptors of every method, and none is stored.
//!
//! `grammar` generates and mutates requests, and `search` climbs towards the highest ratios. `trial` sends one
//! candidate to a `member` that holds the data of `store`, and `meter` counts what that takes. `callgrind` repeats a
//! trial in a second process, where its instructions are counted.
//!
//! # What is not measured
//!
//! - A search proves no bound. Most of the trials in CI are for transactions.
//! - The store is small and in memory, so cache misses and large stored values play no part.
//! - Password hashing, JWTs, compression, TLS, the audit log and the HTTP endpoints are left out.

mod callgrind;
mod grammar;
mod member;
mod meter;
mod search;
mod store;
mod trial;

use std::error::Error;
use std::fmt::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use prost_reflect::DescriptorPool;
use service::route::ROUTES;

use search::Search;
use trial::{Bench, INSTRUCTIONS, RATIOS};

/// Searches the requests of every gRPC method for the highest ratios of real to charged work and memory, and fails
/// if one exceeds its ceiling. Requires valgrind.
#[derive(Debug, Parser)]
#[command(name = "costs")]
struct Args {
    /// The seed of the search
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Search this many times as long as in CI
    #[arg(long, default_value_t = 1)]
    effort: u64,
    /// Only search the methods whose path contains this text, and print the costliest requests
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
    /// Only serve trials in this process, for which callgrind writes its counts to this path. The program runs
    /// itself with this flag
    #[arg(long, hide = true)]
    profile: Option<PathBuf>,
    /// Serve the client from a frontend thread
    #[arg(long, hide = true, requires = "profile")]
    frontend: bool,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let result = match &args.profile {
        Some(profile) => callgrind::serve(profile, args.frontend),
        None => search_both_paths(&args),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Searches with and without a frontend thread at the same time, and prints the results.
fn search_both_paths(args: &Args) -> Result<(), Box<dyn Error>> {
    let reports = std::thread::scope(|scope| {
        let start =
            |has_frontend| scope.spawn(move || search(args, has_frontend).map_err(|error| error.to_string()));
        [false, true].map(start).map(|thread| thread.join().expect("the search does not panic"))
    });
    let mut exceeded = 0;
    for (name, report) in ["one thread", "a frontend thread"].into_iter().zip(reports) {
        let (table, count) = report?;
        println!("With {name}:\n{table}");
        exceeded += count;
    }
    if exceeded > 0 {
        let advice = "Make these requests cheaper, or charge their clients for them";
        return Err(format!("{exceeded} ratios exceed their ceilings. {advice}.").into());
    }
    Ok(())
}

/// Searches the methods. Returns a table of their highest ratios, and the number of those that are too high.
fn search(args: &Args, has_frontend: bool) -> Result<(String, usize), Box<dyn Error>> {
    let pool = DescriptorPool::decode(net::pb::DESCRIPTORS)?;
    let (mut bench, mut table, mut exceeded) = (Bench::new(has_frontend)?, String::new(), 0);
    writeln!(table, "{:42}{}", "method", row(|ratio| RATIOS[ratio].name.to_owned()))?;
    writeln!(table, "{:42}{}", "ceiling", row(|ratio| RATIOS[ratio].ceiling.to_string()))?;
    for (number, route) in (0..).zip(ROUTES) {
        if args.only.as_ref().is_some_and(|text| !route.path.contains(text)) {
            continue;
        }
        let service = pool.get_service_by_name(route.service());
        let method =
            service.and_then(|service| service.methods().find(|method| method.name() == route.name()));
        let input = method.ok_or_else(|| format!("{} has no descriptor", route.path))?.input();
        let mut search = Search::new(route, input, args.seed << 16 | number << 1 | u64::from(has_frontend));
        search.run(&mut bench, args.effort)?;
        writeln!(table, "{:42}{}", route.path, row(|ratio| format!("{:.1}", search.highest(ratio).ratio)))?;
        for (index, ratio) in RATIOS.iter().enumerate() {
            let highest = search.highest(index);
            let applies = index != INSTRUCTIONS || cfg!(target_arch = "x86_64");
            let is_exceeded = applies && highest.ratio > ratio.ceiling;
            exceeded += usize::from(is_exceeded);
            if is_exceeded || args.only.is_some() {
                writeln!(table, "  {}{}: {highest}", if is_exceeded { "EXCEEDED " } else { "" }, ratio.name)?;
            }
        }
    }
    Ok((table, exceeded))
}

/// Formats one cell for each of [`RATIOS`].
fn row(cell: impl Fn(usize) -> String) -> String {
    (0..RATIOS.len()).map(|ratio| format!("{:>14}", cell(ratio))).collect()
}
