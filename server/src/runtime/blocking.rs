//! Limits how many blocking threads one kind of work may occupy.

use std::sync::Arc;

use tokio::sync::Semaphore;

use super::Runtime;
use super::affinity::run_off_replica_cpu;

/// A limit on the number of concurrent blocking jobs of one kind. Clones share the limit.
#[derive(Clone, Debug)]
pub struct BlockingLimit(Arc<Semaphore>);

impl BlockingLimit {
    /// Creates a limit of `count` concurrent jobs.
    pub fn new(count: usize) -> BlockingLimit {
        BlockingLimit(Arc::new(Semaphore::new(count)))
    }

    /// Waits for a free slot and runs `work` on a blocking thread, away from the replica thread's CPU.
    ///
    /// Dropping the future does not cancel a job that has started. The job keeps its slot until it finishes.
    pub async fn run<T: Send + 'static>(
        &self,
        runtime: Runtime,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let permit = Arc::clone(&self.0).acquire_owned().await.expect("the semaphore is never closed");
        let work = move || {
            let done = run_off_replica_cpu(work);
            drop(permit);
            done
        };
        runtime.spawn_blocking(work).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use super::*;

    /// Regression test: abandoned DNS lookups once occupied the whole pool and blocked disk I/O.
    #[test]
    fn abandoned_job_keeps_its_slot_until_it_finishes() {
        const LONG: Duration = Duration::from_millis(50);
        for runtime in [Runtime::Epoll, Runtime::Uring] {
            let ran = runtime.run_frontend(async move {
                let (limit, running) = (BlockingLimit::new(1), Arc::new(AtomicUsize::new(0)));
                let peak = Arc::new(AtomicUsize::new(0));
                for _ in 0..20 {
                    let (running, peak) = (Arc::clone(&running), Arc::clone(&peak));
                    let work = move || {
                        peak.fetch_max(running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                        std::thread::sleep(LONG);
                        running.fetch_sub(1, Ordering::SeqCst);
                    };
                    runtime.timeout(LONG / 10, limit.run(runtime, work)).await;
                }
                limit.run(runtime, || ()).await;
                assert_eq!((running.load(Ordering::SeqCst), peak.load(Ordering::SeqCst)), (0, 1));
            });
            // Some hosts block io_uring.
            assert!(ran.is_ok() || runtime == Runtime::Uring, "{ran:?}");
        }
    }
}
