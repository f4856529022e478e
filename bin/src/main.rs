//! The `kontiki` program. It runs a subcommand if the arguments name one, and otherwise starts
//! the server with etcd's flags.

#[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
mod resolver;

use std::ffi::OsString;
use std::process::ExitCode;

use server::config::Loaded;
use server::telemetry::logging::Logger;
use server::{lifecycle, version};

fn main() -> ExitCode {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    resolver::use_built_in_sources();
    if let Some(commit) = option_env!("KONTIKI_GIT_SHA") {
        version::set_commit(commit);
    }
    let args: Vec<OsString> = std::env::args_os().collect();
    match args.get(1) {
        _ if cli::is_command(&args) => cli::run(args),
        Some(first) if first == lifecycle::TRIAL_ARGUMENT => lifecycle::run_trial(),
        _ => run_server(args),
    }
}

fn run_server(args: Vec<OsString>) -> ExitCode {
    // Go's syntax allows one or two dashes before any flag.
    let help_flag = if args.iter().any(|arg| arg == "-h" || arg == "--h") { "-h" } else { "--help" };
    match lifecycle::load_config(args) {
        Loaded::Serve(config) => lifecycle::run(*config),
        Loaded::Help => cli::run(["kontiki", help_flag]),
        Loaded::EarlyExit(exit) => exit.print(),
        Loaded::Failed(error, log_options) => {
            match Logger::open(&log_options) {
                Ok(log) => {
                    error.log(&log);
                    log.flush();
                }
                Err(log_error) => eprintln!("{log_error}"),
            }
            ExitCode::FAILURE
        }
    }
}
