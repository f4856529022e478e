//! This process once more, in its own place.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use net::listen::close_on_exec;

use crate::runtime::run_everywhere;

/// The variable that tells a process that it was begun by [`start_over`]. What is to be done once has been done then.
const MARKER: &str = "KONTIKI_STARTED_OVER";

/// Whether this process is a new life of another one.
pub fn is_again() -> bool {
    std::env::var_os(MARKER).is_some()
}

/// Begins anew with the same arguments, with nothing open, as if it had been killed. Returns why not.
pub fn start_over() -> io::Error {
    run_everywhere();
    match close_on_exec() {
        Ok(()) => next_life().exec(),
        Err(error) => error,
    }
}

fn next_life() -> Command {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    let mut command = Command::new("/proc/self/exe");
    command.arg0(name).args(arguments).env(MARKER, "1");
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A member that had been made a cluster of its own, and had been given others since, threw them out again.
    #[test]
    fn a_process_knows_that_it_lived_before() {
        assert!(!is_again());
        assert!(next_life().get_envs().any(|(name, value)| name == MARKER && value.is_some()));
    }
}
