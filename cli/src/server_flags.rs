//! Reads the flags of a server for a command that works on that server's files.

use std::ffi::OsString;
use std::ops::ControlFlow;
use std::process::ExitCode;

use server::config::{Config, Loaded};
use server::lifecycle::load_config;

/// A server would not start with the flags, for the reason in the text.
#[derive(Debug, thiserror::Error)]
#[error("cannot use the member's flags: {0}")]
pub(crate) struct FlagsError(String);

/// Reads `flags`, the `ETCD_*` variables or `--config-file` as a server would. `command` is the name of the caller, such as
/// `migrate rollback`.
///
/// If the flags include `--help`, this prints the help of `command`, and breaks with the exit status.
pub(crate) fn read(
    flags: Vec<OsString>,
    command: &str,
) -> Result<ControlFlow<ExitCode, Box<Config>>, FlagsError> {
    let problem = match load_config([vec!["kontiki".into()], flags].concat()) {
        Loaded::Serve(config) => return Ok(ControlFlow::Continue(config)),
        Loaded::Help => {
            return Ok(ControlFlow::Break(crate::run(
                ["kontiki", "help"].into_iter().chain(command.split(' ')),
            )));
        }
        Loaded::Failed(failure, _) => failure.cause().to_string(),
        // The first line names the flag that was rejected, and the usage follows.
        Loaded::EarlyExit(exit) if exit.code != 0 => match exit.stderr.lines().next().unwrap_or_default() {
            line if line.contains("not defined") => {
                format!("{line}; leave it out if etcd 3.6 has removed it")
            }
            line => line.to_owned(),
        },
        Loaded::EarlyExit(_) => {
            format!("they do not start a server; see `kontiki help {command}`")
        }
    };
    Err(FlagsError(problem))
}
