//! The io_uring backend: glommio runs the tasks, and one ring per thread carries all of their I/O.
//!
//! glommio's own reactor is not used. It has three rings, rearms its timers in every round and issues a memory
//! barrier before it sleeps, which made more than half of the cost of a single put. Instead, one task of each
//! executor runs [`Reactor::run`], which sleeps in the thread's ring when no other task is ready.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `ring` | Submits operations to the kernel and delivers their completions. |
//! | `socket` | Non-blocking sockets whose readiness the ring reports. |
//! | `tasks` | Wakers that tell the reactor about ready tasks, also from other threads. |
//! | `timers` | Deadlines, the earliest of which limits how long the thread sleeps. |
//!
//! Tasks must not await glommio's sockets, files, timers or blocking pool, because those would never complete.

mod ring;
mod socket;
mod tasks;
#[cfg(test)]
mod tests;
mod timers;

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_lite::future::yield_now;
use glommio::{GlommioError, LocalExecutor, LocalExecutorBuilder, Placement, PoolPlacement};
use tuning::probe::limits::{check_memlock, memlock_bytes};

use super::blocking;
pub(crate) use ring::Ring;
pub(super) use socket::Socket;
use tasks::Tasks;
use timers::Timers;

/// The time after which glommio would interrupt the tasks to poll its own reactor, which is never.
///
/// If this timer fires just before glommio looks at its tasks, glommio goes to sleep although tasks are ready.
const PREEMPT_INTERVAL: Duration = Duration::from_secs(u32::MAX as u64);

/// The number of entries in each of glommio's unused rings.
const UNUSED_RING_ENTRIES: usize = 16;

/// The number of rounds of ready tasks after which the reactor polls for I/O although more tasks are ready.
const ROUNDS_BETWEEN_POLLS_MAX: usize = 8;

thread_local! {
    static REACTOR: RefCell<Option<Rc<Reactor>>> = const { RefCell::new(None) };
}

/// Everything for which the tasks of one thread can wait.
struct Reactor {
    ring: Rc<Ring>,
    tasks: Tasks,
    timers: Timers,
    blocking_pool: tokio::runtime::Handle,
}

impl Reactor {
    /// Returns the reactor of the current thread.
    ///
    /// # Panics
    ///
    /// Panics if the thread is not inside [`run`].
    fn current() -> Rc<Reactor> {
        REACTOR.with_borrow(Option::clone).expect("this thread has no io_uring executor")
    }

    /// Wakes tasks as their I/O completes, until the tasks are stopped.
    ///
    /// glommio runs tasks in the order in which they were woken. When this task resumes after a yield, all
    /// tasks that were ready before it have therefore run. If none has been woken since, the thread is idle.
    async fn run(self: Rc<Self>) {
        loop {
            let mut is_idle = false;
            for _ in 0..ROUNDS_BETWEEN_POLLS_MAX {
                self.tasks.begin_round();
                yield_now().await;
                is_idle = !self.tasks.was_any_woken();
                if is_idle {
                    break;
                }
            }
            if self.tasks.is_stopped() {
                return;
            }
            let timeout = if is_idle && self.tasks.prepare_to_sleep() {
                self.timers.next_deadline().map(|due| due.saturating_duration_since(Instant::now()))
            } else {
                Some(Duration::ZERO)
            };
            self.ring.wait(timeout);
            self.tasks.receive_remote_wakeups();
            // Timers come last, so that a task that has yielded resumes after those whose I/O has completed.
            self.timers.expire(Instant::now());
        }
    }
}

/// Runs `main` and the tasks that it spawns on the current thread, with a pool of at most `blocking_threads`.
/// Tasks that are unfinished when `main` returns are dropped.
pub(super) fn run<T>(blocking_threads: usize, main: impl Future<Output = T>) -> io::Result<T> {
    // glommio moves its main future several times, which a large one would pay for in stack space.
    let main = Box::pin(main);
    let ring = Rc::new(Ring::new()?);
    let tasks = Tasks::new(&ring)?;
    let executor = make_executor()?;
    let pool = blocking::pool_builder(blocking_threads).build()?;
    blocking::start_first_thread(pool.handle());
    let blocking_pool = pool.handle().clone();
    let reactor = Rc::new(Reactor { ring, tasks, timers: Timers::default(), blocking_pool });
    REACTOR.set(Some(Rc::clone(&reactor)));
    let outcome = executor.run(async {
        glommio::spawn_local(Rc::clone(&reactor).run()).detach();
        let outcome = tasks::track(main).await;
        reactor.tasks.stop();
        outcome
    });
    REACTOR.take();
    // Do not wait for the pool: a DNS lookup can block for 30 s, and its result is no longer needed.
    pool.shutdown_background();
    Ok(outcome)
}

/// Builds an executor. glommio's own conversion to `io::Error` would produce debug text.
fn make_executor() -> io::Result<LocalExecutor> {
    check_memlock(memlock_bytes()).map_err(io::Error::other)?;
    let builder = LocalExecutorBuilder::new(Placement::Unbound)
        .io_memory(0)
        .ring_depth(UNUSED_RING_ENTRIES)
        .preempt_timer(PREEMPT_INTERVAL)
        .blocking_thread_pool_placement(PoolPlacement::Unbound(1));
    builder.make().map_err(|error| match error {
        GlommioError::IoError(error) => error,
        error => io::Error::other(error.to_string()),
    })
}

/// Runs an executor for a moment, to find out whether this backend works on the host.
///
/// # Errors
///
/// Fails if the ring or the executor cannot be created.
pub(crate) fn try_uring() -> io::Result<()> {
    run(1, sleep(Duration::ZERO))
}

/// Returns the ring of the current thread.
///
/// # Panics
///
/// Panics if the thread has no io_uring executor.
pub(crate) fn current_ring() -> Rc<Ring> {
    Rc::clone(&Reactor::current().ring)
}

pub(super) fn spawn_local(task: impl Future<Output = ()> + 'static) {
    let task = Box::pin(task);
    spawn_eager(async {
        yield_now().await;
        task.await;
    });
}

/// glommio polls a new task once before its `spawn_local` returns.
pub(super) fn spawn_eager(task: impl Future<Output = ()> + 'static) {
    glommio::spawn_local(tasks::track(Box::pin(task))).detach();
}

/// Waits for `time`, and at least until the reactor has polled for I/O once.
pub(super) async fn sleep(time: Duration) {
    Reactor::current().timers.sleep(time).await;
}

pub(super) async fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let job = Reactor::current().blocking_pool.spawn_blocking(work);
    blocking::join(job).await
}
