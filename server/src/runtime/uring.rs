//! The io_uring backend, built on glommio.

use std::future::{Future, poll_fn};
use std::io;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use futures_lite::future::yield_now;
use glommio::io::OpenOptions;
use glommio::{GlommioError, LocalExecutor, LocalExecutorBuilder, Placement, PoolPlacement};
use tuning::probe::limits::{check_memlock, memlock_bytes};
use tuning::profile::{IO_MEMORY_BYTES_MIN, Profile};

use super::affinity;
use super::blocking::{FRONTEND_POOL_SIZE, REPLICA_POOL_SIZE};

/// Time after which glommio interrupts a round of ready tasks to poll for I/O.
///
/// The value is large so that the timer does not fire in normal operation. Preemption is not needed,
/// because every long-running task calls [`yield_to_io`]. Do not lower the value, because the `watchdog`
/// module relies on it.
const PREEMPT_INTERVAL: Duration = Duration::from_secs(1);

/// Duration of the timer in [`yield_to_io`]. It is longer than it usually takes to poll the timer for the
/// first time, and shorter than it takes to poll for I/O.
const YIELD_DELAY: Duration = Duration::from_micros(2);

pub(super) fn run<T>(profile: &Profile, main: impl Future<Output = T>) -> io::Result<T> {
    let builder = builder("replica", REPLICA_POOL_SIZE, profile.io_memory_bytes.value);
    let executor = make(builder.ring_depth(profile.ring_depth.value))?;
    // The blocking threads exist by now, so they do not inherit the affinity. glommio's own pinning is not
    // used, because it depends on the CPU topology in sysfs.
    affinity::pin_replica_thread();
    Ok(executor.run(main))
}

/// Runs a frontend thread's executor, which is not pinned to a CPU.
pub(super) fn run_frontend<T>(main: impl Future<Output = T>) -> io::Result<T> {
    let executor = make(builder("frontend", FRONTEND_POOL_SIZE, IO_MEMORY_BYTES_MIN as usize))?;
    Ok(executor.run(main))
}

/// Builds a small executor and opens `scratch` for direct I/O, to find out whether glommio works on this
/// host.
///
/// # Errors
///
/// Fails if the executor cannot be built. An error from opening the file is ignored, because direct I/O has a
/// probe of its own.
pub(crate) fn try_uring(scratch: &Path) -> io::Result<()> {
    make(builder("trial", 1, 0))?.run(async {
        // The file is opened for writing only, for the reason given in `engine::disk::dma`.
        if let Ok(file) = OpenOptions::new().write(true).dma_open(scratch).await {
            let _ = file.close().await;
        }
    });
    Ok(())
}

fn builder(name: &str, blocking_threads: usize, io_memory_bytes: usize) -> LocalExecutorBuilder {
    LocalExecutorBuilder::new(Placement::Unbound)
        .name(name)
        .io_memory(io_memory_bytes)
        .preempt_timer(PREEMPT_INTERVAL)
        .blocking_thread_pool_placement(PoolPlacement::Unbound(blocking_threads))
}

/// Builds an executor. glommio's own conversion to `io::Error` would produce debug text.
fn make(builder: LocalExecutorBuilder) -> io::Result<LocalExecutor> {
    check_memlock(memlock_bytes()).map_err(io::Error::other)?;
    builder.make().map_err(|error| match error {
        GlommioError::IoError(error) => error,
        error => io::Error::other(error.to_string()),
    })
}

pub(super) fn spawn_local(task: impl Future<Output = ()> + 'static) {
    spawn_eager(async {
        yield_now().await;
        task.await;
    });
}

/// glommio polls a new task once before its `spawn_local` returns.
pub(super) fn spawn_eager(task: impl Future<Output = ()> + 'static) {
    glommio::spawn_local(task).detach();
}

pub(super) async fn sleep(time: Duration) {
    glommio::timer::sleep(time).await;
}

/// glommio processes timers after I/O completions, so a task that waits for a very short timer resumes after
/// the tasks whose I/O has completed.
pub(super) async fn yield_to_io() {
    wait_at_least(YIELD_DELAY).await;
}

/// Sleeps for at least `time`, and guarantees that the first poll returns `Pending`.
///
/// A plain timer does not yield if it expires before its first poll. That happens when the thread is
/// descheduled, and it happens every time if reading the clock takes longer than `time`. Each retry
/// therefore doubles the duration.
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

    /// Regression test: a yield that completed on its first poll stopped the server about once in ten minutes
    /// when 100 clients were receiving streamed responses.
    #[test]
    fn yield_to_io_is_always_pending_on_its_first_poll() {
        let checked = run_frontend(async {
            for n in 0..300_000 {
                let polled = pin!(yield_to_io()).poll(&mut Context::from_waker(Waker::noop()));
                assert!(polled.is_pending(), "yield {n} completed on its first poll");
            }
        });
        // The executor fails to start on hosts that block io_uring. There is nothing to check on those.
        drop(checked);
    }

    /// Regression test: on a host where reading the clock took 2 us, the same timer was retried forever.
    #[test]
    fn wait_shorter_than_a_clock_read_terminates() {
        drop(run_frontend(wait_at_least(Duration::from_nanos(1))));
    }
}
