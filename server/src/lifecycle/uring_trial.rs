//! Tries the io_uring runtime in a child process before the server depends on it.
//!
//! glommio panics if the host does not meet its expectations while it builds an executor or opens its first
//! file. A panic cannot be caught, because it aborts the process. The server therefore executes itself with
//! [`TRIAL_ARGUMENT`], and the child performs both steps and reports the outcome on its standard output. If
//! the trial fails, the server can still choose the epoll backend.

use std::io::{self, ErrorKind, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use tuning::ProbeError;

use super::preinit;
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

/// The length of the file that the trial opens. glommio reads its first block.
const SCRATCH_BYTES: u64 = 4096;

/// Runs the trial in this process. Standard input must be a scratch file in the WAL directory.
pub fn run_trial() -> ExitCode {
    // Exiting from the hook avoids a core dump.
    std::panic::set_hook(Box::new(|panic| {
        println!("{panic}");
        std::process::exit(1);
    }));
    preinit::prepare_process();
    let is_injected = std::env::args_os().nth(2).is_some_and(|argument| argument == PANIC_ARGUMENT);
    assert!(!is_injected, "--kontiki-fail-io-uring is set");
    // `self` is resolved here, because the kernel may open the file on a worker thread.
    let process = Path::new("/proc/self").canonicalize().unwrap_or_default();
    match runtime::try_uring(&process.join("fd/0")) {
        Ok(()) => print!("{PASSED}"),
        Err(error) => print!("{FAILED}{error}"),
    }
    ExitCode::SUCCESS
}

/// Checks that the io_uring runtime starts and can open a file in `wal_dir`. With `inject_panic`, the trial
/// panics on purpose.
///
/// The check passes if the host does not let the server execute itself, as when `/proc` is not mounted.
pub(super) fn check(wal_dir: &Path, inject_panic: bool, log: &Logger) -> Result<(), ProbeError> {
    let (mut child, mut socket) = match start(wal_dir, inject_panic) {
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
fn start(wal_dir: &Path, inject_panic: bool) -> io::Result<(Child, UnixStream)> {
    // The file has no name, so a crash cannot leave it behind. On a full disk, the trial goes without it.
    let scratch = tempfile::tempfile_in(wal_dir).and_then(|file| file.set_len(SCRATCH_BYTES).map(|()| file));
    let (ours, theirs) = UnixStream::pair()?;
    ours.set_read_timeout(Some(TRIAL_TIMEOUT))?;
    let child = Command::new("/proc/self/exe")
        .arg(TRIAL_ARGUMENT)
        .args(inject_panic.then_some(PANIC_ARGUMENT))
        .stdin(scratch.map_or_else(|_| Stdio::null(), Stdio::from))
        .stdout(OwnedFd::from(theirs))
        .stderr(Stdio::null())
        .spawn()?;
    Ok((child, ours))
}
