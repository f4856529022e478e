//! Tries the io_uring runtime in a child process before the server depends on it.
//!
//! glommio panics if the host does not meet its expectations while it builds an executor.
//! A panic cannot be caught, because it aborts the process. The server therefore executes itself with
//! [`TRIAL_ARGUMENT`], and the child runs an executor and reports the outcome on its standard output. If
//! the trial fails, the server can still choose the epoll backend.

use std::io::{self, ErrorKind, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use tuning::ProbeError;

use crate::process::preinit;
use crate::runtime;
use crate::telemetry::logging::Logger;

/// The first argument with which the program must call [`run_trial`] instead of starting a server.
pub const TRIAL_ARGUMENT: &str = "--kontiki-io-uring-trial";

/// The second argument of a trial that panics on purpose, for `--kontiki-fail-io-uring`.
const PANIC_ARGUMENT: &str = "panic";

/// The output of a successful trial.
const PASSED: &str = "passed";

/// The start of the output of a trial that ended with an error. The error's message follows.
const FAILED: &str = "failed: ";

/// The time after which a silent trial counts as failed. A trial normally takes a few milliseconds.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the trial in this process.
pub fn run_trial() -> ExitCode {
    // Exiting from the hook avoids a core dump.
    std::panic::set_hook(Box::new(|panic| {
        println!("{panic}");
        std::process::exit(1);
    }));
    preinit::prepare_process();
    let is_injected = std::env::args_os().nth(2).is_some_and(|argument| argument == PANIC_ARGUMENT);
    if cfg!(feature = "test-flags") && is_injected {
        panic!("--kontiki-fail-io-uring is set");
    }
    match runtime::try_uring() {
        Ok(()) => print!("{PASSED}"),
        Err(error) => print!("{FAILED}{error}"),
    }
    ExitCode::SUCCESS
}

/// Checks that the io_uring runtime starts. With `inject_panic`, the trial
/// panics on purpose.
///
/// The check passes if the host does not let the server execute itself, as when `/proc` is not mounted.
pub(super) fn check(inject_panic: bool, log: &Logger) -> Result<(), ProbeError> {
    let (mut child, mut socket) = match start(inject_panic) {
        Ok(started) => started,
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::OutOfMemory) => {
            return Err(ProbeError(format!("cannot start a process to try the io_uring runtime: {error}")));
        }
        Err(error) => {
            log.debug("skipped the trial of the io_uring runtime", &[("error", &error)]);
            return Ok(());
        }
    };
    let mut output = Vec::new();
    if socket.read_to_end(&mut output).is_err() {
        let _ = child.kill();
    }
    // The output decides, because the exit status is unavailable if this process ignores SIGCHLD.
    let _ = child.wait();
    let output = String::from_utf8_lossy(&output).into_owned();
    log.debug("tried the io_uring runtime", &[("output", &output)]);
    match output.strip_prefix(FAILED) {
        None if output == PASSED => Ok(()),
        Some(error) => Err(ProbeError(format!("the io_uring runtime cannot start: {error}"))),
        None => Err(ProbeError(
            "the io_uring runtime did not complete a trial run on this host: pass --log-level=debug to see \
             the output of the trial"
                .to_owned(),
        )),
    }
}

/// Starts the child, and returns it with the socket that receives its output.
fn start(inject_panic: bool) -> io::Result<(Child, UnixStream)> {
    let (ours, theirs) = UnixStream::pair()?;
    ours.set_read_timeout(Some(TRIAL_TIMEOUT))?;
    let child = Command::new("/proc/self/exe")
        .arg(TRIAL_ARGUMENT)
        .args(inject_panic.then_some(PANIC_ARGUMENT))
        .stdin(Stdio::null())
        .stdout(OwnedFd::from(theirs))
        .stderr(Stdio::null())
        .spawn()?;
    Ok((child, ours))
}
