//! Background threads for one kind of work.

use std::sync::Arc;

use tokio::sync::Semaphore;

use super::{Runtime, aside};

/// So many of the background threads, and no more, for work of one kind. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Workers(Arc<Semaphore>);

impl Workers {
    /// At most `count` threads at a time.
    pub fn new(count: usize) -> Workers {
        Workers(Arc::new(Semaphore::new(count)))
    }

    /// Does `work`, which may block, in turn with others of its kind. Work that has begun goes on when nobody waits for it
    /// any more, and takes its thread until it ends.
    pub async fn run<T: Send + 'static>(
        &self,
        runtime: Runtime,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let turn = Arc::clone(&self.0).acquire_owned().await.expect("nobody closes it");
        let work = move || {
            let done = aside(work);
            drop(turn);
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

    /// Name servers that did not answer once took all threads, and the disk had none.
    #[test]
    fn work_that_nobody_waits_for_keeps_its_thread() {
        const LONG: Duration = Duration::from_millis(50);
        for runtime in [Runtime::Portable, Runtime::Ring] {
            let ran = runtime.run_beside(async move {
                let (workers, at_once) = (Workers::new(1), Arc::new(AtomicUsize::new(0)));
                let most = Arc::new(AtomicUsize::new(0));
                for _ in 0..20 {
                    let (at_once, most) = (Arc::clone(&at_once), Arc::clone(&most));
                    let work = move || {
                        most.fetch_max(at_once.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                        std::thread::sleep(LONG);
                        at_once.fetch_sub(1, Ordering::SeqCst);
                    };
                    runtime.in_time(LONG / 10, workers.run(runtime, work)).await;
                }
                workers.run(runtime, || ()).await;
                assert_eq!((at_once.load(Ordering::SeqCst), most.load(Ordering::SeqCst)), (0, 1));
            });
            // Some hosts refuse io_uring.
            assert!(ran.is_ok() || runtime == Runtime::Ring, "{ran:?}");
        }
    }
}
