//! Clients that would run on other machines.

use std::io;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, nice};
use rustix::thread::{CpuSet, gettid, sched_getaffinity, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};

/// From here on this thread, and all that it begins, have the processor only while nobody else wants it: what is measured
/// beside them is the server, and not how this machine shares itself. A hundred threads of the lowest priority would still
/// take more than half of a processor; and a hundred of these take a quarter, for up to 4 ms at a time.
pub fn work_elsewhere() {
    if !schedule("--idle", 0) {
        // An error means that it has the lowest already.
        let _ = nice(19);
    }
}

/// Does `work`, which measures, on a thread that has the processor as soon as an answer is there. Not allowed to everybody: then it
/// waits its turn, and that counts as the server's time.
pub fn hearing_at_once<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let measuring = || {
        schedule("--fifo", 1);
        work()
    };
    thread::scope(|scope| scope.spawn(measuring).join().expect("who measures does not panic"))
}

fn schedule(policy: &str, priority: u8) -> bool {
    let thread = gettid().as_raw_nonzero().to_string();
    let changed = Command::new("chrt").args([policy, "--pid", &priority.to_string(), &thread]).output();
    changed.is_ok_and(|output| output.status.success())
}

/// While it lives, this thread and all that it begins keep off the processor of a server that has chosen one.
#[derive(Debug)]
pub struct Away {
    before: CpuSet,
}

impl Away {
    /// From that of the `server` with this process id.
    pub fn from(server: u32) -> io::Result<Away> {
        let (before, taken) = (sched_getaffinity(None)?, sched_getaffinity(Pid::from_raw(server as i32))?);
        let mut left = before;
        (0..CpuSet::MAX_CPU).filter(|cpu| taken.is_set(*cpu)).for_each(|cpu| left.unset(cpu));
        if left.count() > 0 {
            sched_setaffinity(None, &left)?;
        }
        Ok(Away { before })
    }
}

impl Drop for Away {
    fn drop(&mut self) {
        // It was allowed a moment ago.
        let _ = sched_setaffinity(None, &self.before);
    }
}

/// Keeps a process to a share of a processor. Virtual machines have a quota of time, the emulation of their disks included, and
/// stand still as a whole for up to 20 ms in each 100 when it is used up.
#[derive(Clone, Copy, Debug)]
pub struct Quota {
    begun: Instant,
    percent: u32,
}

impl Quota {
    /// From now on.
    pub fn new(percent: u32) -> Quota {
        Quota { begun: Instant::now(), percent }
    }

    /// Waits until the process has had no more than its share.
    pub fn wait(&self) {
        let used = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default();
        let ahead = (used * 100 / self.percent).saturating_sub(self.begun.elapsed());
        // Each sleep costs time as well, and there may be a hundred threads.
        if ahead > Duration::from_millis(1) {
            thread::sleep(ahead);
        }
    }
}
