//! A child process with its output collected, ended by its process id.

use std::io::{self, BufRead, BufReader, Read};
use std::process::{Child, ExitStatus};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::{READY, STOP_MAX, StartError};

/// A child with its output collected; killed when dropped.
#[derive(Debug)]
pub struct Process {
    child: Child,
    log: Log,
}

impl Process {
    pub(super) fn new(mut child: Child) -> Process {
        let log = Log::default();
        log.collect(child.stdout.take().expect("stdout is piped"));
        log.collect(child.stderr.take().expect("stderr is piped"));
        Process { child, log }
    }

    /// Its process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// All lines it has written so far.
    pub fn lines(&self) -> Vec<String> {
        self.log.lines()
    }

    /// Waits until a line contains `text`.
    pub fn wait_for_line(&self, text: &str, limit: Duration) -> bool {
        self.log.wait_for(text, limit)
    }

    /// Whether it is still there.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// kill -9: nothing is flushed.
    pub fn kill(&mut self) -> io::Result<()> {
        self.child.kill()?;
        self.child.wait().map(drop)
    }

    /// Sends any other signal.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    /// Waits until it serves, at most `limit`.
    pub fn wait_ready(&mut self, limit: Duration) -> Result<(), StartError> {
        let deadline = Instant::now() + limit;
        while Instant::now() < deadline {
            if self.log.wait_for(READY, Duration::from_millis(50)) {
                return Ok(());
            }
            if let Some(status) = self.child.try_wait()? {
                // The last lines may still be on their way through the pipe.
                thread::sleep(Duration::from_millis(50));
                return Err(StartError::Ended { status, log: self.log.lines() });
            }
        }
        Err(StartError::Late { limit, log: self.log.lines() })
    }

    /// How it ended after SIGTERM, or `None` after [`STOP_MAX`]; then it is killed.
    pub fn terminate(&mut self) -> io::Result<Option<ExitStatus>> {
        self.signal(Signal::TERM)?;
        self.wait(STOP_MAX)
    }

    /// How it ended, or `None` after `limit`; then it is killed.
    pub fn wait(&mut self, limit: Duration) -> io::Result<Option<ExitStatus>> {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(status) = self.child.try_wait()? {
                thread::sleep(Duration::from_millis(20));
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
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both fail only when it is gone already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The lines of a process, filled by one thread per stream.
#[derive(Clone, Debug, Default)]
struct Log {
    shared: Arc<(Mutex<Vec<String>>, Condvar)>,
}

impl Log {
    fn collect(&self, stream: impl Read + Send + 'static) {
        let log = self.clone();
        thread::spawn(move || {
            for line in BufReader::new(stream).split(b'\n') {
                let Ok(line) = line else { return };
                log.lock().push(String::from_utf8_lossy(&line).into_owned());
                log.shared.1.notify_all();
            }
        });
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
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            lines = self.shared.1.wait_timeout(lines, left).unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}
