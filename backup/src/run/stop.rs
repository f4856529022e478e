//! The time limits of a process that has been asked to stop, and the decision whether its backup is complete.

use std::io;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

/// The time after a signal from which a cluster or a target that fails is no longer waited for. It allows for an
/// election.
pub(super) const FAILURE_TIMEOUT: Duration = Duration::from_secs(5);

/// The time after a signal at which the recording ends, so that what has been received can still be written.
pub(super) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15);

/// The time after a signal at which all work ends.
const STOP_TIMEOUT: Duration = Duration::from_secs(18);

/// The time after a signal at which a process is ended whose main thread is blocked.
const HANG_TIMEOUT: Duration = Duration::from_secs(19);

/// Receives SIGTERM and SIGINT.
pub(super) struct Signals([Signal; 2]);

impl Signals {
    pub(super) fn new() -> io::Result<Signals> {
        Ok(Signals([signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?]))
    }

    pub(super) async fn next(&mut self) {
        let [terminate, interrupt] = &mut self.0;
        tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
    }
}

/// Starts a thread that calls `on_hang` if the process outlives a signal for too long. The main thread writes the log
/// and opens files, so a full pipe or a file system that hangs would keep it from noticing its own timeouts.
pub(super) fn spawn_watchdog(on_hang: fn()) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut signals = {
        let _context = runtime.enter();
        Signals::new()?
    };
    let watch = async move {
        signals.next().await;
        sleep(HANG_TIMEOUT).await;
        on_hang();
    };
    std::thread::Builder::new().name("watchdog".into()).spawn(move || runtime.block_on(watch)).map(drop)
}

/// The times of the signals so far. Only the first two matter.
#[derive(Default)]
pub(super) struct StopRequest(watch::Sender<[Option<Instant>; 2]>);

impl StopRequest {
    pub(super) fn handle_signal(&self) {
        self.0.send_modify(|times| times[usize::from(times[0].is_some())] = Some(Instant::now()));
    }

    /// Waits until `delay` has passed since the first signal.
    pub(super) async fn after(&self, delay: Duration) {
        sleep_until(self.signal(0).await + delay).await;
    }

    /// Waits until all work must end, which a second signal demands at once.
    pub(super) async fn deadline(&self) {
        tokio::select! { () = self.after(STOP_TIMEOUT) => {}, _ = self.signal(1) => {} }
    }

    async fn signal(&self, index: usize) -> Instant {
        let time =
            self.0.subscribe().wait_for(|times| times[index].is_some()).await.map(|times| times[index]);
        time.ok().flatten().expect("the sender outlives this call")
    }
}

/// The state of the snapshot from which the end of the backup would be restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Base {
    /// The chain has none.
    Missing,
    /// The snapshot or a segment has not been read back, or was lost at the end.
    #[default]
    Unverified,
    /// Users or roles have changed since the snapshot.
    LacksUsers,
    Complete,
}

/// The known contents of the target, compared with the cluster.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Coverage {
    /// The last revision in the target, or `None` if that has not been listed.
    pub saved: Option<i64>,
    /// The last revision that the cluster was seen to have, or 0.
    pub seen: i64,
    /// Whether `seen` was read after the signal.
    pub is_final: bool,
    pub base: Base,
}

impl Coverage {
    /// Says why a restore may lack something that was acknowledged before the signal. Returns `None` if it cannot.
    pub(super) fn shortfall(self) -> Option<String> {
        let Coverage { saved, seen, is_final, base } = self;
        let Some(saved) = saved else {
            return Some("it has saved nothing, because it could not read the target".into());
        };
        let next =
            "The next run reads what is missing from the cluster, unless that has been compacted by then";
        let end = match (saved < seen, is_final) {
            (true, true) => {
                format!("it ends at revision {saved}, and the cluster is at revision {seen}. {next}")
            }
            (true, false) => {
                format!("it ends at revision {saved}, and the cluster is at revision {seen} or later. {next}")
            }
            (false, false) => {
                format!("it ends at revision {saved}, and the cluster may have later ones. {next}")
            }
            (false, true) if base == Base::Complete => return None,
            (false, true) => format!("it is not complete at its last revision, {saved}"),
        };
        Some(match base {
            Base::Missing => {
                format!("{end}. The newest chain cannot be restored, because it has no snapshot yet")
            }
            Base::Unverified => {
                format!("{end}. The backup is unverified; check it with `kontiki backup verify`")
            }
            Base::LacksUsers => format!("{end}. The last change of users or roles has not been saved"),
            Base::Complete => end,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_is_complete_only_if_nothing_is_missing_or_unknown() {
        let complete = Coverage { saved: Some(7), seen: 7, is_final: true, base: Base::Complete };
        assert_eq!([complete, Coverage { seen: 6, ..complete }].map(Coverage::shortfall), [None, None]);
        for (coverage, text) in [
            (Coverage::default(), "saved nothing"),
            (Coverage { seen: 9, ..complete }, "ends at revision 7, and the cluster is at revision 9."),
            (Coverage { is_final: false, ..complete }, "may have later ones"),
            (Coverage { base: Base::Missing, ..complete }, "no snapshot"),
            (Coverage { base: Base::Unverified, ..complete }, "unverified"),
            (Coverage { base: Base::LacksUsers, ..complete }, "users or roles"),
        ] {
            assert!(coverage.shortfall().is_some_and(|message| message.contains(text)), "{coverage:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn work_ends_a_fixed_time_after_the_first_signal_or_with_the_second() {
        for (signals, expected) in [(1, STOP_TIMEOUT), (2, Duration::ZERO)] {
            let (stop, start) = (StopRequest::default(), Instant::now());
            (0..signals).for_each(|_| stop.handle_signal());
            stop.deadline().await;
            assert_eq!(start.elapsed(), expected);
        }
    }
}
