//! The subcommands of the `kontiki` program, and its top-level help.
//!
//! | Command | Purpose |
//! |---|---|
//! | `kontiki utl` | Inspects, repairs or restores a data directory while no server is running on it. |
//! | `kontiki tune` | Checks whether a host and its disk are suitable for a server. |
//! | `kontiki bench` | Measures the throughput and latency of a running server. |
//!
//! This crate defines the arguments with `clap` and formats the output. The work is done by the `engine`,
//! `tuning` and `load` crates. The server's own flags are not parsed here: they follow Go's syntax, and
//! `server::config` parses them.
//!
//! To add a subcommand, add a variant to `Command` with an example in `after_help`. The doc comments of the
//! clap types are the help text. Then regenerate `docs/reference/cli.md` with
//! `UPDATE_DOCS=1 cargo test -p kontiki-cli command_reference`.
//!
//! # Example
//!
//! ```
//! use std::process::ExitCode;
//!
//! // Prints the help of one subcommand to standard output.
//! assert_eq!(cli::run(["kontiki", "help", "utl", "wal", "check"]), ExitCode::SUCCESS);
//!
//! // A usage error is printed to standard error and has exit status 2.
//! assert_eq!(cli::run(["kontiki", "tune", "disk"]), ExitCode::from(2));
//! ```

mod bench;
#[allow(dead_code)]
mod connection;
#[allow(dead_code)]
mod output;
mod tune;
mod utl;

use std::ffi::OsString;
use std::fmt::Display;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

const EXAMPLES: &str = "\
Examples:
  kontiki --data-dir /var/lib/kontiki/data  Start a single-member cluster on localhost:2379.
  kontiki --config-file kontiki.yaml        Start a server with the settings in a file.
  kontiki --version                         Print the version.
  kontiki help utl snapshot restore         Show the help of a command.";

/// The subcommands of etcd that start a proxy instead of a server.
const ETCD_PROXIES: [&str; 2] = ["gateway", "grpc-proxy"];

/// Kontiki is a drop-in replacement for the etcd v3 server. Without a command, it starts the server.
#[derive(Debug, Parser)]
#[command(
    name = "kontiki",
    bin_name = "kontiki",
    verbatim_doc_comment,
    override_usage = "kontiki [SERVER FLAGS]\n       kontiki <COMMAND>",
    after_help = EXAMPLES,
    // If a flag is repeated, the last value wins, as in etcd's tools.
    args_override_self = true
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Inspect, repair or restore a data directory while its server is stopped.
    #[command(subcommand, verbatim_doc_comment, after_help = utl::EXAMPLES)]
    Utl(utl::Command),

    /// Check whether this host and its disk are suitable for a server.
    #[command(subcommand, verbatim_doc_comment, after_help = tune::EXAMPLES)]
    Tune(tune::Command),

    /// Measure the throughput and latency of a running Kontiki or etcd server.
    ///
    /// The benchmark first writes all its keys under the prefix kontiki-bench/, as fast as the
    /// server allows. It then sends requests for random keys, prints the results, and deletes the
    /// keys. The exit status is 1 if a request failed or the server could not sustain the rate.
    #[command(verbatim_doc_comment, after_help = bench::EXAMPLES)]
    Bench(bench::BenchArgs),
}

/// Runs the subcommand that `args` names, or prints the help that it requests, and returns the exit status.
///
/// The first element of `args` is the program name. The status is 0 on success, 1 if the command fails, and
/// 2 for a usage error. Results and help go to standard output, and errors go to standard error.
pub fn run(args: impl IntoIterator<Item: Into<OsString> + Clone>) -> ExitCode {
    let args: Vec<OsString> = args.into_iter().map(Into::into).collect();
    if let Some(name) = args.get(1).and_then(|name| name.to_str()).filter(|name| ETCD_PROXIES.contains(name))
    {
        return report_error(format_args!(
            "Kontiki does not include {name}. It is one of etcd's own programs, and works in front of \
             Kontiki. Run `etcd {name}` with the same arguments."
        ));
    }
    match parse(args) {
        Ok(Command::Utl(command)) => utl::run(command).unwrap_or_else(report_error),
        Ok(Command::Tune(command)) => tune::run(command).unwrap_or_else(report_error),
        Ok(Command::Bench(args)) => bench::run(&args).unwrap_or_else(report_error),
        // clap also represents a request for help as an error, with exit status 0.
        Err(error) => {
            let _ = error.print();
            if error.use_stderr() { ExitCode::from(2) } else { ExitCode::SUCCESS }
        }
    }
}

fn parse(args: impl IntoIterator<Item: Into<OsString> + Clone>) -> Result<Command, clap::Error> {
    let after_help = format!("{EXAMPLES}\n\n{}", server::config::flags::help_text());
    let matches = Cli::command().after_help(after_help).try_get_matches_from(args)?;
    Ok(Cli::from_arg_matches(&matches)?.command)
}

fn report_error(error: impl Display) -> ExitCode {
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

#[cfg(test)]
mod tests;
