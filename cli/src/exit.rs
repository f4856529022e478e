//! The exit statuses of the subcommands. The server has its own.

use std::process::ExitCode;

/// The rule for all commands, as the top-level help and the command reference state it.
pub(crate) const HELP: &str = "\
Exit status of a command:
  0  Everything that was asked for was done.
  1  The command failed, or its check found a problem.
  2  The arguments are invalid.
  3  The result is partial, and the command has said what is missing.
A command replaces an existing file only if you add --overwrite.";

/// The status of a command that did only a part of what was asked for, and has said which part is missing.
pub(crate) const PARTIAL: u8 = 3;

/// Returns the status of a command that has a result, which may be incomplete.
pub(crate) fn complete_if(is_complete: bool) -> ExitCode {
    if is_complete { ExitCode::SUCCESS } else { ExitCode::from(PARTIAL) }
}

/// Returns the status of a command that has either done everything or failed.
pub(crate) fn success_if(is_success: bool) -> ExitCode {
    if is_success { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
