//! The signals with which the replica thread wakes, monitors and drains the frontend threads.

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use engine::replica::view::ReadView;
use tokio::sync::Notify;

/// Time between two checks for frontend threads whose timer has stopped.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(150);

/// The control signals that one frontend thread shares with the replica thread. The methods are for the
/// frontend thread. The replica thread uses [`FrontendHandles`].
#[derive(Debug, Default)]
pub(super) struct FrontendSignals {
    pub wake: Arc<Notify>,
    /// Number of timer ticks that the frontend thread has run.
    ticks: AtomicU64,
    drain_requested: AtomicBool,
    drained: AtomicBool,
    store_change: Mutex<Option<StoreChange>>,
    /// Whether `store_change` may be set. The frontend thread is woken for every write while it has watchers,
    /// and this saves it the lock.
    has_store_change: AtomicBool,
}

/// A step in the replacement of the store that a frontend thread has to take.
#[derive(Debug)]
pub(super) enum StoreChange {
    /// The thread must stop reading its current view.
    Suspend,
    /// The thread continues with this view.
    Resume(Box<ReadView>),
}

impl FrontendSignals {
    /// Waits until the replica thread wakes this thread.
    pub async fn woken(&self) {
        self.wake.notified().await;
    }

    /// Records that this thread's timer task has run.
    pub fn record_tick(&self) {
        self.ticks.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns whether the server is shutting down.
    pub fn is_drain_requested(&self) -> bool {
        self.drain_requested.load(Ordering::Acquire)
    }

    /// Takes the pending change of the store, if there is one. After [`StoreChange::Suspend`], the thread
    /// must not read its view again.
    pub fn take_store_change(&self) -> Option<StoreChange> {
        if !self.has_store_change.load(Ordering::Acquire) {
            return None;
        }
        let mut change = self.lock_store_change();
        self.has_store_change.store(false, Ordering::Relaxed);
        change.take()
    }

    fn send_store_change(&self, change: StoreChange) {
        *self.lock_store_change() = Some(change);
        self.has_store_change.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    fn lock_store_change(&self) -> MutexGuard<'_, Option<StoreChange>> {
        self.store_change.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reports that all calls on this thread have finished.
    pub fn report_drained(&self) {
        self.drained.store(true, Ordering::Release);
    }
}

/// The replica thread's handles to all frontend threads, in the order in which their read views were created.
#[derive(Debug, Default)]
pub(crate) struct FrontendHandles {
    handles: RefCell<Vec<Handle>>,
    stalls_checked_at: Cell<Option<Instant>>,
}

#[derive(Debug)]
struct Handle {
    signals: Arc<FrontendSignals>,
    /// The thread's tick count at the previous stall check.
    last_ticks: Option<u64>,
}

impl FrontendHandles {
    /// Registers a new frontend thread and returns its end of the signals.
    pub(super) fn add(&self) -> Arc<FrontendSignals> {
        let signals = Arc::<FrontendSignals>::default();
        self.handles.borrow_mut().push(Handle { signals: Arc::clone(&signals), last_ticks: None });
        signals
    }

    /// Wakes the frontend thread that owns read view number `index`.
    pub(super) fn wake(&self, index: usize) {
        if let Some(handle) = self.handles.borrow().get(index) {
            handle.signals.wake.notify_one();
        }
    }

    /// Wakes every frontend thread whose timer has not run since the previous check. Its executor may have
    /// gone to sleep with tasks still ready, as `runtime::watchdog` explains.
    pub(super) fn wake_stalled(&self, now: Instant) {
        if self
            .stalls_checked_at
            .get()
            .is_some_and(|at| now.saturating_duration_since(at) < STALL_CHECK_INTERVAL)
        {
            return;
        }
        self.stalls_checked_at.set(Some(now));
        for handle in self.handles.borrow_mut().iter_mut() {
            let ticks = handle.signals.ticks.load(Ordering::Relaxed);
            if handle.last_ticks.replace(ticks) == Some(ticks) {
                handle.signals.wake.notify_one();
            }
        }
    }

    /// Returns the number of frontend threads that have been started.
    pub(super) fn count(&self) -> usize {
        self.handles.borrow().len()
    }

    /// Tells all frontend threads to stop reading the store.
    pub(super) fn request_suspend(&self) {
        for handle in self.handles.borrow().iter() {
            handle.signals.send_store_change(StoreChange::Suspend);
        }
    }

    /// Returns whether all frontend threads have stopped reading the store since they were told to.
    pub fn are_suspended(&self) -> bool {
        self.handles.borrow().iter().all(|handle| handle.signals.lock_store_change().is_none())
    }

    /// Gives each frontend thread its view of the new store.
    pub(super) fn resume(&self, views: Vec<ReadView>) {
        for (handle, view) in self.handles.borrow().iter().zip(views) {
            handle.signals.send_store_change(StoreChange::Resume(Box::new(view)));
        }
    }

    /// Tells all frontend threads to stop accepting new calls and to finish those in progress.
    pub fn request_drain(&self) {
        for handle in self.handles.borrow().iter() {
            handle.signals.drain_requested.store(true, Ordering::Release);
            handle.signals.wake.notify_one();
        }
    }

    /// Returns whether all frontend threads have finished their calls after
    /// [`FrontendHandles::request_drain`].
    pub fn are_drained(&self) -> bool {
        self.handles.borrow().iter().all(|handle| handle.signals.drained.load(Ordering::Acquire))
    }
}
