//! Checks that an event loop never goes to sleep while it has output or work left.
//!
//! Whatever is left would wait for the next input or timer tick, which a busy member would hide. The check does
//! not ask the replica or the dispatcher what is left, because their list is what it tests. It instead *probes* a thread
//! that wants to sleep: the thread runs another iteration at the same time and without input, which must produce nothing.
//!
//! Background maintenance, such as reclaim, a checkpoint or the periodic corruption check, may begin its next step in a
//! probe. The timer ticks are often enough for it.

use std::time::{Duration, Instant};

use storage::sched::Wakeup;

/// A thread that asks to be woken within this time does not count as sleeping. It may have work that waits for a grant.
const SLEEP_MIN: Duration = Duration::from_millis(15);

/// One in this many sleeps is probed, because a probe takes nearly as long as an iteration.
const PROBE_INTERVAL: u64 = 3;

/// Observes the iterations of one thread.
#[derive(Clone, Debug, Default)]
pub struct SleepChecker {
    sleep_count: u64,
    /// The descriptions of the output of the probe in progress.
    probed: Option<Vec<String>>,
}

impl SleepChecker {
    /// Returns whether the iteration that has ended at `now` with `wakeup` must be followed by a probe. If so, the
    /// caller runs the probe and then calls [`SleepChecker::end_probe`].
    pub fn begin_probe(&mut self, now: Instant, wakeup: Wakeup) -> bool {
        if wakeup <= Wakeup::At(now + SLEEP_MIN) {
            return false;
        }
        self.sleep_count += 1;
        self.probed = self.sleep_count.is_multiple_of(PROBE_INTERVAL).then(Vec::new);
        self.probed.is_some()
    }

    /// Records that the current iteration has produced `output`.
    pub fn on_output(&mut self, output: std::fmt::Arguments<'_>) {
        if let Some(probed) = &mut self.probed {
            probed.push(output.to_string());
        }
    }

    /// Ends the probe.
    ///
    /// # Errors
    ///
    /// Returns a violation if the probe has produced anything.
    pub fn end_probe(&mut self) -> Result<(), String> {
        let probed = self.probed.take().expect("a probe has begun");
        if probed.is_empty() {
            return Ok(());
        }
        Err(format!("a thread sleeps with work left: without input, it produced {}", probed.join(", and ")))
    }
}
