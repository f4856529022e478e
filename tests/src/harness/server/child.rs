//! A child process whose output is collected in memory.

use std::io::{self, BufRead, BufReader, Read};
use std::process::{Child, ExitStatus};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::{READY, SERVER_STOP_TIMEOUT, StartError};
use crate::harness::wait::{HANG_TIMEOUT, wait_until};

/// Time allowed for the output pipes to close after the process has exited. They stay open only if a
/// descendant of the process has inherited them.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// A child process whose standard output and standard error are collected. Dropping it kills the process.
#[derive(Debug)]
pub struct Process {
    child: Child,
    log: Log,
    /// The threads that read standard output and standard error.
    readers: [JoinHandle<()>; 2],
}

impl Process {
    pub(super) fn new(mut child: Child) -> Process {
        let log = Log::default();
        let readers = [
            log.collect(child.stdout.take().expect("stdout is piped")),
            log.collect(child.stderr.take().expect("stderr is piped")),
        ];
        Process { child, log, readers }
    }

    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns all lines that the process has written so far.
    pub fn lines(&self) -> Vec<String> {
        self.log.lines()
    }

    /// Waits up to `limit` for a line that contains `text`, and returns whether there is one. Lines written
    /// before the call count too.
    pub fn wait_for_line(&self, text: &str, limit: Duration) -> bool {
        self.log.wait_for(text, limit)
    }

    /// Returns whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    ///
    /// # Errors
    ///
    /// Fails if the signal cannot be sent.
    pub fn kill(&mut self) -> io::Result<()> {
        self.child.kill()?;
        self.child.wait().map(drop)
    }

    /// Sends `signal` to the process.
    ///
    /// # Errors
    ///
    /// Fails if the signal cannot be sent.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    /// Sends SIGSTOP, and waits until it has taken effect or the process has exited. The other threads keep
    /// running until the one that receives the signal gets a CPU.
    ///
    /// # Errors
    ///
    /// Fails if the signal cannot be sent, or if the process still runs after [`HANG_TIMEOUT`].
    pub fn pause(&self) -> io::Result<()> {
        self.signal(Signal::STOP)?;
        let is_running = || {
            let status = std::fs::read_to_string(format!("/proc/{}/status", self.id())).unwrap_or_default();
            ["R", "S", "D"].iter().any(|state| status.contains(&format!("\nState:\t{state}")))
        };
        let stopped = wait_until(HANG_TIMEOUT, || !is_running());
        stopped.map(drop).ok_or_else(|| io::Error::new(io::ErrorKind::TimedOut, "the process did not stop"))
    }

    /// Waits until the process logs [`READY`].
    ///
    /// # Errors
    ///
    /// Returns [`StartError::Exited`] if the process exits first, and [`StartError::Timeout`] after `limit`.
    pub fn wait_ready(&mut self, limit: Duration) -> Result<(), StartError> {
        let deadline = Instant::now() + limit;
        while Instant::now() < deadline {
            if self.log.wait_for(READY, Duration::from_millis(50)) {
                return Ok(());
            }
            if let Some(status) = self.child.try_wait()? {
                self.drain_output();
                return Err(StartError::Exited { status, log: self.log.lines() });
            }
        }
        Err(StartError::Timeout { limit, log: self.log.lines() })
    }

    /// Sends SIGTERM and returns the exit status. If the process is still running after
    /// [`SERVER_STOP_TIMEOUT`], kills it and returns `None`.
    ///
    /// # Errors
    ///
    /// Fails if a signal cannot be sent.
    pub fn terminate(&mut self) -> io::Result<Option<ExitStatus>> {
        self.signal(Signal::TERM)?;
        self.wait(SERVER_STOP_TIMEOUT)
    }

    /// Waits for the process to exit and returns its status. If it is still running after `limit`, kills it
    /// and returns `None`.
    ///
    /// # Errors
    ///
    /// Fails if the process cannot be waited for or killed.
    pub fn wait(&mut self, limit: Duration) -> io::Result<Option<ExitStatus>> {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(status) = self.child.try_wait()? {
                self.drain_output();
                return Ok(Some(status));
            }
            if Instant::now() >= deadline {
                self.child.kill()?;
                self.child.wait()?;
                return Ok(None);
            }
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// Waits until the last lines of a process that has exited have been read from its pipes.
    fn drain_output(&self) {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while !self.readers.iter().all(JoinHandle::is_finished) && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // These calls fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The output lines of a process. One thread per output stream appends to it.
#[derive(Clone, Debug, Default)]
struct Log {
    shared: Arc<(Mutex<Vec<String>>, Condvar)>,
}

impl Log {
    fn collect(&self, stream: impl Read + Send + 'static) -> JoinHandle<()> {
        let log = self.clone();
        thread::spawn(move || {
            for line in BufReader::new(stream).split(b'\n') {
                let Ok(line) = line else { return };
                log.lock().push(String::from_utf8_lossy(&line).into_owned());
                log.shared.1.notify_all();
            }
        })
    }

    fn lock(&self) -> MutexGuard<'_, Vec<String>> {
        self.shared.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lines(&self) -> Vec<String> {
        self.lock().clone()
    }

    fn wait_for(&self, text: &str, limit: Duration) -> bool {
        let deadline = Instant::now() + limit;
        let mut lines = self.lock();
        let mut seen = 0;
        loop {
            if lines[seen..].iter().any(|line| line.contains(text)) {
                return true;
            }
            seen = lines.len();
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return false;
            }
            lines = self.shared.1.wait_timeout(lines, remaining).unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}
