//! The `kontiki` program. It runs a subcommand if the arguments name one, and otherwise starts
//! the server with etcd's flags.

#[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
mod resolver;

use std::ffi::OsString;
use std::process::ExitCode;

use server::config::flags::Invocation;
use server::config::{self, HostInfo, Loaded};
use server::telemetry::logging::Logger;
use server::{bootstrap, lifecycle, version};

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
    let lossy = |text: OsString| text.to_string_lossy().into_owned();
    let args: Vec<String> = args.into_iter().map(lossy).collect();
    let env: Vec<_> = std::env::vars_os().map(|(name, value)| (lossy(name), lossy(value))).collect();
    let invocation = Invocation {
        program: args.first().map_or("kontiki", String::as_str),
        args: args.get(1..).unwrap_or_default(),
        env: &env,
        read_file: &lifecycle::read_config_file,
    };
    let host = HostInfo { default_address: bootstrap::default_address() };
    match config::load(&invocation, &host) {
        Loaded::Serve(config) => lifecycle::run(*config),
        Loaded::Help => cli::run(["kontiki", "--help"]),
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
