//! The executor on io_uring.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::pin;
use std::time::Duration;

use glommio::{LocalExecutorBuilder, Placement, PoolPlacement};
use tuning::profile::Profile;

use super::{BACKGROUND_THREADS, BACKGROUND_THREADS_BESIDE};
use crate::runtime::notify::yield_once;

/// After how long glommio interrupts a round of tasks, to look at the rings. It must not come to that: a timer that fires
/// before the first task of a round has run makes glommio 0.9 take all of them for done, and sleep (`crate::runtime::watchdog`); and
/// a thread that shares its processor is easily away for some milliseconds just then. Rounds end by themselves, since
/// nothing that goes on for long does so without [`yield_to_io`].
const PREEMPT: Duration = Duration::from_secs(1);

/// Longer than it usually takes to begin to wait, shorter than a look at the rings.
const SOON: Duration = Duration::from_micros(2);

pub(super) fn run<T>(profile: &Profile, main: impl Future<Output = T>) -> io::Result<T> {
    let placement = profile.state_cpu.value.map_or(Placement::Unbound, Placement::Fixed);
    let executor = LocalExecutorBuilder::new(placement)
        .name("state")
        .io_memory(profile.io_memory_bytes.value)
        .ring_depth(profile.ring_depth.value)
        .preempt_timer(PREEMPT)
        .blocking_thread_pool_placement(PoolPlacement::Unbound(BACKGROUND_THREADS))
        .make()?;
    Ok(executor.run(main))
}

/// Runs wherever there is room.
pub(super) fn run_beside<T>(main: impl Future<Output = T>) -> io::Result<T> {
    let executor = LocalExecutorBuilder::new(Placement::Unbound)
        .name("front")
        .io_memory(tuning::profile::IO_MEMORY_BYTES_MIN as usize)
        .preempt_timer(PREEMPT)
        .blocking_thread_pool_placement(PoolPlacement::Unbound(BACKGROUND_THREADS_BESIDE))
        .make()?;
    Ok(executor.run(main))
}

pub(super) fn spawn_local(task: impl Future<Output = ()> + 'static) {
    spawn_at_once(async {
        yield_once().await;
        task.await;
    });
}

/// glommio polls a task while it spawns it.
pub(super) fn spawn_at_once(task: impl Future<Output = ()> + 'static) {
    glommio::spawn_local(task).detach();
}

pub(super) async fn sleep(time: Duration) {
    glommio::timer::sleep(time).await;
}

/// Timers are looked at after the rings, so whoever waits for one that is due at once goes on after them.
pub(super) async fn yield_to_io() {
    wait_at_least(SOON).await;
}

/// The first poll always waits. A timer whose time passed before anybody looked at it would not: this thread was away, or the
/// clock takes longer than that to be read, each time. So the next one is longer.
async fn wait_at_least(mut time: Duration) {
    let mut has_waited = false;
    while !has_waited {
        let mut timer = pin!(glommio::timer::sleep(time));
        time *= 2;
        poll_fn(|context| {
            let polled = timer.as_mut().poll(context);
            has_waited |= polled.is_pending();
            polled
        })
        .await;
    }
}

pub(super) async fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    glommio::executor().spawn_blocking(work).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::{Context, Waker};

    /// It ended a server that had a hundred clients with long answers, once in ten minutes.
    #[test]
    fn whoever_yields_waits_however_late_this_thread_is() {
        let checked = run_beside(async {
            for n in 0..300_000 {
                let polled = pin!(yield_to_io()).poll(&mut Context::from_waker(Waker::noop()));
                assert!(polled.is_pending(), "yield {n} went on at once");
            }
        });
        // Where io_uring is refused there is nothing to check.
        drop(checked);
    }

    /// A member whose clock took two microseconds to be read tried the same timer for ever, and served nobody.
    #[test]
    fn a_wait_that_is_shorter_than_a_look_at_the_clock_ends() {
        drop(run_beside(wait_at_least(Duration::from_nanos(1))));
    }
}
