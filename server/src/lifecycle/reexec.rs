//! Restarts the server by replacing the process image, which keeps the process ID.
//!
//! A member does this when it finds damage while it is running (see `crate::damage`), and to install a Raft
//! snapshot if its address space is limited (see `reopen`).

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use net::listen::close_on_exec;

use crate::runtime::reset_affinity;

/// The environment variable that marks a process started by [`reexec`], so that one-time actions such as
/// `--force-new-cluster` are not repeated.
const REEXEC_MARKER: &str = "KONTIKI_STARTED_OVER";

/// Returns whether this process was started by [`reexec`].
pub(super) fn was_reexeced() -> bool {
    std::env::var_os(REEXEC_MARKER).is_some()
}

/// Executes this program again with the same arguments. All file descriptors except the standard streams are
/// closed, as if the process had been killed. Returns only on failure.
pub(super) fn reexec() -> io::Error {
    reset_affinity();
    match close_on_exec() {
        Ok(()) => reexec_command().exec(),
        Err(error) => error,
    }
}

fn reexec_command() -> Command {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    let mut command = Command::new("/proc/self/exe");
    command.arg0(name).args(arguments).env(REEXEC_MARKER, "1");
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: after a re-exec, `--force-new-cluster` was applied again and removed the members that
    /// had been added in the meantime.
    #[test]
    fn reexec_marks_the_new_process() {
        assert!(!was_reexeced());
        assert!(reexec_command().get_envs().any(|(name, value)| name == REEXEC_MARKER && value.is_some()));
    }
}
