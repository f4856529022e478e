//! The CPU time of another thread, which shows whether that thread is blocked in the kernel.
#![expect(unsafe_code, reason = "no safe wrapper reads the CPU clock of another thread")]

use std::time::Duration;

/// A handle to the CPU clock of one thread of this process. Any thread may read it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CpuClock(libc::clockid_t);

impl CpuClock {
    /// Returns the clock of the calling thread, or `None` if the kernel does not provide it.
    pub(crate) fn of_current_thread() -> Option<CpuClock> {
        let mut id = 0;
        // SAFETY: The calling thread exists, and `id` is valid for writes.
        let error = unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut id) };
        (error == 0).then_some(CpuClock(id))
    }

    /// Returns the time for which the thread has run, or `None` if it has ended.
    pub(crate) fn read(self) -> Option<Duration> {
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: `time` is valid for writes, and the kernel rejects the ID of a clock that no longer exists.
        let result = unsafe { libc::clock_gettime(self.0, &raw mut time) };
        (result == 0).then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_advances_when_its_thread_runs_and_can_be_read_by_another() {
        let clock = CpuClock::of_current_thread().unwrap();
        let read_elsewhere = || std::thread::spawn(move || clock.read()).join().unwrap().unwrap();
        let before = read_elsewhere();
        while clock.read().unwrap() <= before {}
        assert!(read_elsewhere() > before);
    }
}
