//! Handles SIGTERM and SIGINT.
//!
//! The first signal is only recorded. The server notices it, shuts down gracefully and calls
//! [`Signal::terminate_process`]. As in etcd, the process then dies of that same signal, so a shell reports
//! status 143 for SIGTERM and systemd sees a clean stop. A second signal terminates the process immediately.
//! A process with ID 1, as in a container, cannot be killed by its own signal and exits with status 0
//! instead.
//!
//! SIGPIPE needs no handler. The Rust runtime ignores it, so a write to a closed connection returns an error.
//!
//! Each signal also writes one byte to a socket pair, which an event loop can poll and a thread can block on.

use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::{flag, low_level};

/// A signal that requests a shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// SIGINT, usually from a terminal.
    Interrupt,
    /// SIGTERM, usually from a process supervisor.
    Terminate,
}

impl Signal {
    /// Returns Go's name for the signal, which etcd logs with `received signal; shutting down`.
    pub fn name(self) -> &'static str {
        match self {
            Signal::Interrupt => "interrupt",
            Signal::Terminate => "terminated",
        }
    }

    fn number(self) -> i32 {
        match self {
            Signal::Interrupt => SIGINT,
            Signal::Terminate => SIGTERM,
        }
    }

    /// Terminates the process with this signal, or with status 0 if it has process ID 1. The caller should
    /// flush the log first.
    pub fn terminate_process(self) -> ! {
        if std::process::id() != 1 {
            // This restores the default action and raises the signal. It returns only on failure.
            let _ = low_level::emulate_default_handler(self.number());
        }
        std::process::exit(0)
    }
}

/// The installed signal handlers, and the signal that they have received.
#[derive(Debug)]
pub struct Signals {
    wake: UnixStream,
    received: Arc<AtomicUsize>,
    /// While this is set, a signal terminates the process immediately.
    is_fatal: Arc<AtomicBool>,
}

impl Signals {
    /// Installs the handlers for the rest of the process's life. Call this only once.
    ///
    /// Until [`Signals::enable_graceful_shutdown`] is called, a signal still terminates the process
    /// immediately.
    ///
    /// # Errors
    ///
    /// Fails if the socket pair cannot be created or a handler cannot be registered.
    pub fn install() -> io::Result<Signals> {
        let (wake, waker) = UnixStream::pair()?;
        let received = Arc::new(AtomicUsize::new(0));
        let is_fatal = Arc::new(AtomicBool::new(true));
        for signal in [SIGINT, SIGTERM] {
            // The actions run in the order of registration. The first signal finds the flag cleared and then
            // sets it, so the second signal terminates the process.
            match std::process::id() {
                1 => flag::register_conditional_shutdown(signal, 0, Arc::clone(&is_fatal))?,
                _ => flag::register_conditional_default(signal, Arc::clone(&is_fatal))?,
            };
            flag::register(signal, Arc::clone(&is_fatal))?;
            flag::register_usize(signal, Arc::clone(&received), signal as usize)?;
            low_level::pipe::register(signal, waker.try_clone()?)?;
        }
        Ok(Signals { wake, received, is_fatal })
    }

    /// Makes the next signal pending instead of fatal. The caller must check [`Signals::pending`] from now
    /// on.
    pub fn enable_graceful_shutdown(&self) {
        self.is_fatal.store(false, Ordering::SeqCst);
    }

    /// Returns the signal that has been received, if any. Never blocks.
    pub fn pending(&self) -> Option<Signal> {
        match self.received.load(Ordering::SeqCst) as i32 {
            SIGINT => Some(Signal::Interrupt),
            SIGTERM => Some(Signal::Terminate),
            _ => None,
        }
    }

    /// Blocks the thread until a signal arrives. It must not be called from an event loop.
    ///
    /// # Errors
    ///
    /// Fails if the socket pair cannot be read.
    pub fn wait(&self) -> io::Result<Signal> {
        loop {
            if let Some(signal) = self.pending() {
                return Ok(signal);
            }
            match (&self.wake).read(&mut [0; 1]) {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
    }
}

impl AsFd for Signals {
    /// Returns a descriptor that becomes readable when a signal has been received.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.wake.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Handlers are process-wide, and a second signal would terminate the test run, so only this test may
    // raise one. `tests/integration/end_of_process.rs` tests termination in child processes.
    #[test]
    fn first_signal_becomes_pending() {
        let signals = Signals::install().unwrap();
        signals.enable_graceful_shutdown();
        assert_eq!(signals.pending(), None);
        low_level::raise(SIGTERM).unwrap();
        assert_eq!(signals.wait().unwrap(), Signal::Terminate);
        assert_eq!(signals.pending(), Some(Signal::Terminate));
        assert_eq!((Signal::Terminate.name(), Signal::Interrupt.name()), ("terminated", "interrupt"));
    }

    #[test]
    fn rust_runtime_ignores_sigpipe() {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap().trim();
        let ignored = u64::from_str_radix(ignored, 16).unwrap();
        assert_ne!(ignored & 1 << (signal_hook::consts::SIGPIPE - 1), 0, "{ignored:x}");
    }
}
