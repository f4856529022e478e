//! The blocking thread pool of an event loop, and the share of it that each kind of job may occupy.
//!
//! Each pool is as large as the sum of the limits of the jobs that run on it, so that one kind of job cannot
//! starve another. Other disk operations, of which few run at a time, use [`Runtime::spawn_blocking`] directly.
//! A name lookup that finds the share of its kind occupied gets a thread outside the pool; see
//! [`BlockingPool::look_up`]. Within a kind, the clients for which the jobs run take turns.

use std::sync::{Arc, LazyLock};
use std::thread::available_parallelism;
use std::time::Duration;

use service::ClientId;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;

use super::Runtime;
use super::slots::{FairSlots, SlotPermit, Stage};

/// A kind of job that may occupy only a part of the pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JobKind {
    /// A disk read for a cache miss.
    ColdRead,
    /// A write to a file other than the WAL. Hundreds can be pending while the disk hangs, and must not delay the
    /// TLS handshakes of probes and peers.
    FileWrite,
    /// A step of a TLS handshake with a client.
    ClientHandshake,
    /// A step of a TLS handshake with a peer.
    PeerHandshake,
    /// A bcrypt operation, which takes about 100 ms.
    Password,
    /// The conversion of a large message to or from JSON, or the rendering of `/metrics`.
    JsonConversion,
    /// The DNS lookup for an outbound peer connection. It blocks for about 30 s if the name server is down.
    PeerLookup,
    /// The DNS lookups that match the address of an inbound connection to its certificate.
    CertificateLookup,
}

/// The maximum number of concurrent handshakes with clients, and with peers, on one event loop.
const HANDSHAKES_MAX: usize = 2;

/// The maximum number of concurrent JSON conversions on one event loop.
const CONVERSIONS_MAX: usize = 2;

/// The number of variants of [`JobKind`].
const KIND_COUNT: usize = 8;

/// Returns the maximum number of concurrent jobs of each kind on `cpus` CPUs, in the order of the discriminants.
/// Computation that unauthenticated clients can trigger gets at most half of the CPUs.
fn limits(cpus: usize) -> [(JobKind, usize); KIND_COUNT] {
    let half_of_cpus = (cpus / 2).max(1);
    [
        (JobKind::ColdRead, engine::mvcc::history::READS_MAX),
        (JobKind::FileWrite, 4),
        (JobKind::ClientHandshake, HANDSHAKES_MAX.min(half_of_cpus)),
        (JobKind::PeerHandshake, HANDSHAKES_MAX.min(half_of_cpus)),
        (JobKind::Password, half_of_cpus),
        (JobKind::JsonConversion, CONVERSIONS_MAX),
        (JobKind::PeerLookup, 2),
        (JobKind::CertificateLookup, 2),
    ]
}

/// The [`limits`] for the CPUs that are available to the process.
static LIMITS: LazyLock<[usize; KIND_COUNT]> =
    LazyLock::new(|| limits(available_parallelism().map_or(1, usize::from)).map(|(_, limit)| limit));

/// Returns the size of the replica thread's pool. Four threads are left for work without a limit.
pub(crate) fn replica_pool_size() -> usize {
    4 + LIMITS.iter().sum::<usize>()
}

/// Size of each frontend thread's pool.
pub(crate) const FRONTEND_POOL_SIZE: usize = HANDSHAKES_MAX + CONVERSIONS_MAX;

/// Time for which a lookup waits for a slot before it gets a thread of its own. Lookups that succeed free
/// their slots sooner than that.
const LOOKUP_SLOT_WAIT: Duration = Duration::from_millis(50);

/// The threads that lookups may start outside the pools. There are more than a cluster has names.
static EXTRA_LOOKUP_THREADS: Semaphore = Semaphore::const_new(64);

thread_local! {
    /// The free slots of this thread's pool.
    static SLOTS: [Arc<FairSlots>; KIND_COUNT] = LIMITS.map(FairSlots::new);
}

/// The time for which an idle blocking thread is kept, which is for the life of the process.
///
/// The pool then always has a thread for queued work, whatever the host allows later.
const THREAD_KEEP_ALIVE: Duration = Duration::from_secs(u32::MAX as u64);

/// Returns a builder for a tokio runtime whose pool grows on demand to `threads_max`. Both backends use tokio's
/// pool.
pub(super) fn pool_builder(threads_max: usize) -> Builder {
    let mut builder = Builder::new_current_thread();
    builder.max_blocking_threads(threads_max).thread_keep_alive(THREAD_KEEP_ALIVE).thread_name("background");
    builder
}

/// Starts the first thread of `pool` now, while the room that startup has found for it is still there.
pub(super) fn start_first_thread(pool: &Handle) {
    pool.spawn_blocking(|| ());
}

/// Waits for the result of `job`, and passes on its panic.
pub(super) async fn join<T>(job: JoinHandle<T>) -> T {
    job.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// The blocking thread pool of the current thread's executor.
pub(crate) struct BlockingPool;

impl BlockingPool {
    /// Waits for a free slot of `kind` and runs the member's own `job` in it; see [`BlockingSlot::run`].
    pub(crate) async fn run<T: Send + 'static>(
        runtime: Runtime,
        kind: JobKind,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        BlockingPool::reserve(kind).await.run(runtime, job).await
    }

    /// Runs `lookup`, which may block for as long as a name server is silent, without making it wait for
    /// other lookups. The caller must keep at most one lookup of each name in flight.
    ///
    /// If the slots of `kind` are occupied, the lookup gets a thread that ends with it. It waits for a slot
    /// only if no thread can be started.
    pub(crate) async fn look_up<T: Send + 'static>(
        runtime: Runtime,
        kind: JobKind,
        lookup: impl FnOnce() -> T + Clone + Send + 'static,
    ) -> T {
        if let Some(slot) = runtime.timeout(LOOKUP_SLOT_WAIT, BlockingPool::reserve(kind)).await {
            return slot.run(runtime, lookup).await;
        }
        if let Ok(permit) = EXTRA_LOOKUP_THREADS.try_acquire() {
            let ((sender, receiver), lookup) = (oneshot::channel(), lookup.clone());
            // If the thread cannot be started, the sender is dropped.
            let _ = std::thread::Builder::new().name("lookup".to_owned()).spawn(move || {
                let _ = sender.send(lookup());
                drop(permit);
            });
            if let Ok(outcome) = receiver.await {
                return outcome;
            }
        }
        BlockingPool::run(runtime, kind, lookup).await
    }

    /// Waits for a free slot of `kind`, for a job of the member itself.
    pub(crate) async fn reserve(kind: JobKind) -> BlockingSlot {
        BlockingPool::reserve_for(kind, ClientId::Unknown).await
    }

    /// Waits for a free slot of `kind` in the turn of `client`. Dropping the future leaves the queue.
    pub(crate) async fn reserve_for(kind: JobKind, client: ClientId) -> BlockingSlot {
        BlockingPool::reserve_in_stage(kind, client, Stage::Beginning).await
    }

    /// Works like [`BlockingPool::reserve_for`], for work that takes several jobs.
    pub(crate) async fn reserve_in_stage(kind: JobKind, client: ClientId, stage: Stage) -> BlockingSlot {
        let slots = SLOTS.with(|slots| Arc::clone(&slots[kind as usize]));
        BlockingSlot { permit: slots.acquire(client, stage).await }
    }

    /// Returns a slot of `kind` if one is free now.
    pub(crate) fn try_reserve(kind: JobKind) -> Option<BlockingSlot> {
        let slots = SLOTS.with(|slots| Arc::clone(&slots[kind as usize]));
        Some(BlockingSlot { permit: slots.try_acquire()? })
    }
}

/// The right to run one job on the pool.
pub(crate) struct BlockingSlot {
    permit: SlotPermit,
}

impl BlockingSlot {
    /// Runs `job` on a blocking thread.
    ///
    /// Dropping the future does not cancel a job that has started. The job keeps its slot until it finishes.
    pub(crate) async fn run<T: Send + 'static>(
        self,
        runtime: Runtime,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let job = move || {
            let done = job();
            drop(self.permit);
            done
        };
        runtime.spawn_blocking(job).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn limits_are_in_the_order_of_the_discriminants() {
        assert!(limits(1).into_iter().map(|(kind, _)| kind as usize).eq(0..KIND_COUNT));
    }

    #[test]
    fn passwords_may_use_half_of_the_cpus() {
        let threads = [1, 2, 3, 4, 16, 128].map(|cpus| limits(cpus)[JobKind::Password as usize].1);
        assert_eq!(threads, [1, 1, 1, 2, 8, 64]);
    }

    /// Regression test: the lookups of a lost member's name held both slots, so no other peer was reached.
    #[test]
    fn lookup_does_not_wait_for_those_that_hold_the_slots() {
        for runtime in [Runtime::Epoll, Runtime::Uring] {
            let ran = runtime.run_frontend(async move {
                let taken = [(); 2].map(|()| BlockingPool::try_reserve(JobKind::PeerLookup));
                assert!(taken.iter().all(Option::is_some));
                let lookup = BlockingPool::look_up(runtime, JobKind::PeerLookup, || 7);
                assert_eq!(runtime.timeout(Duration::from_secs(600), lookup).await, Some(7));
            });
            assert!(ran.is_ok() || runtime == Runtime::Uring, "{ran:?}");
        }
    }

    /// Regression test: abandoned DNS lookups once occupied the whole pool and blocked disk I/O.
    #[test]
    fn abandoned_job_keeps_its_slot_until_it_finishes() {
        const LONG: Duration = Duration::from_millis(50);
        for runtime in [Runtime::Epoll, Runtime::Uring] {
            let ran = runtime.run_frontend(async move {
                // Leave one of the two slots free.
                let _taken = BlockingPool::reserve(JobKind::PeerLookup).await;
                let running = Arc::new(AtomicUsize::new(0));
                let peak = Arc::new(AtomicUsize::new(0));
                for _ in 0..20 {
                    let (running, peak) = (Arc::clone(&running), Arc::clone(&peak));
                    let work = move || {
                        peak.fetch_max(running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                        std::thread::sleep(LONG);
                        running.fetch_sub(1, Ordering::SeqCst);
                    };
                    runtime.timeout(LONG / 10, BlockingPool::run(runtime, JobKind::PeerLookup, work)).await;
                }
                BlockingPool::run(runtime, JobKind::PeerLookup, || ()).await;
                assert_eq!((running.load(Ordering::SeqCst), peak.load(Ordering::SeqCst)), (0, 1));
            });
            // Some hosts block io_uring.
            assert!(ran.is_ok() || runtime == Runtime::Uring, "{ran:?}");
        }
    }
}
