//! The life of a server process, from its configuration to its exit.
//!
//! 1. `startup` checks the host, binds the ports and locks the data directory. The checks that can fail
//!    without writing anything come first.
//! 2. `open_replica` opens the replica. On a first start, the data directory becomes valid only after all of
//!    its initial state is durable.
//! 3. `serve` starts the event loops and the listeners, and waits for a reason to exit.
//! 4. `shutdown` finishes the calls in progress, transfers leadership and writes a final checkpoint.
//!
//! There are three reasons to exit. After SIGTERM or SIGINT, the process terminates with that same signal, as
//! etcd does. After the member has been removed from the cluster, it exits with status 0. After a peer
//! handshake has shown that it is too old or has founded a second cluster, it exits with an error.
//!
//! `reopen` installs a received Raft snapshot without leaving step 3. A member that finds damage which its
//! peers can repair re-executes itself; see `crate::damage`.

mod certificates;
pub(crate) mod error;
mod greeting;
mod host_limits;
mod import_log;
mod install_progress;
mod io_backend;
pub(crate) mod listeners;
mod open_replica;
mod reopen;
mod serve;
pub(crate) mod settings;
mod shutdown;
pub(crate) mod startup;
mod uring_trial;

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::process::ExitCode;

use datadir::member_dir;
use engine::replica::handshake::StopReason;

use crate::config::flags::Invocation;
use crate::config::{self, Config, HostInfo, Loaded};
use crate::process::signals::Signals;
use crate::process::{bus_error, preinit, reexec};
pub use crate::runtime::random;
use crate::telemetry::logging::Logger;
use error::RunError;
pub use settings::apply_limits;
use shutdown::ExitReason;
pub use uring_trial::{TRIAL_ARGUMENT, run_trial};

/// Loads the configuration from the command line `args`, whose first element is the program name, and from the
/// environment of this process.
pub fn load_config(args: Vec<OsString>) -> Loaded {
    let lossy = |text: OsString| text.to_string_lossy().into_owned();
    let args: Vec<String> = args.into_iter().map(lossy).collect();
    let env: Vec<_> = std::env::vars_os().map(|(name, value)| (lossy(name), lossy(value))).collect();
    let invocation = Invocation {
        program: args.first().map_or("kontiki", String::as_str),
        args: args.get(1..).unwrap_or_default(),
        env: &env,
        read_file: &reexec::read_config_file,
    };
    let default_address = crate::bootstrap::default_address();
    // etcd's test framework gives the server a terminal and an almost empty environment, and parses the log
    // as JSON. The session of a person has at least one of these variables.
    let has_session = env.iter().any(|(name, _)| name == "TERM" || name == "HOME");
    let is_terminal = has_session && io::stderr().is_terminal();
    config::load(&invocation, &HostInfo { default_address, is_terminal })
}

/// Runs a member with `config` on the current thread, which must be the main thread.
///
/// Returns success if the member was removed from the cluster, and failure if it could not start. In the
/// latter case the reason has been logged. After a signal or a fatal error, this function does not return.
pub fn run(config: Config) -> ExitCode {
    reexec::restore_process_name();
    preinit::prepare_process();
    let log = match config.open_log() {
        Ok(log) => log,
        Err(failure) => {
            eprintln!("{}", failure.error());
            return ExitCode::FAILURE;
        }
    };
    log.report_panics();
    config.deferred_logs.iter().for_each(|message| message.log(&log));
    let error = match run_member(&config, &log) {
        Ok(reason) => {
            log.flush();
            match reason {
                ExitReason::Signal(signal) => signal.terminate_process(),
                ExitReason::Removed => return ExitCode::SUCCESS,
                ExitReason::Incompatible(StopReason::TooOld(error)) => RunError::TooOld(error),
                ExitReason::Incompatible(StopReason::Listed(listing)) => {
                    unreachable!("the process restarts as {listing:?} instead of shutting down")
                }
                ExitReason::Incompatible(StopReason::Refounded { .. }) => {
                    RunError::Refounded(member_dir(&config.data_dir))
                }
            }
        }
        Err(error) => error,
    };
    error.into_startup_error().log(&log);
    log.flush();
    ExitCode::FAILURE
}

fn run_member(config: &Config, log: &Logger) -> Result<ExitReason, RunError> {
    let signals = Signals::install().map_err(RunError::SignalHandlers)?;
    bus_error::install(&config.data_dir).map_err(RunError::SignalHandlers)?;
    let prepared = startup::prepare(config, log, &signals)?;
    prepared.backend.runtime.run(serve::serve(config, log, &signals, prepared)).map_err(RunError::Executor)?
}
