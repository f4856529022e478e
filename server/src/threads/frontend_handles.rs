//! The signals with which the replica thread wakes and drains the frontend threads.

use std::cell::RefCell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use engine::replica::view::ReadView;
use tokio::sync::Notify;

/// The control signals that one frontend thread shares with the replica thread. The methods are for the
/// frontend thread. The replica thread uses [`FrontendHandles`].
#[derive(Debug, Default)]
pub(super) struct FrontendSignals {
    pub wake: Arc<Notify>,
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
    pub(super) async fn woken(&self) {
        self.wake.notified().await;
    }

    /// Returns whether the server is shutting down.
    pub(super) fn is_drain_requested(&self) -> bool {
        self.drain_requested.load(Ordering::Acquire)
    }

    /// Takes the pending change of the store, if there is one. After [`StoreChange::Suspend`], the thread
    /// must not read its view again.
    pub(super) fn take_store_change(&self) -> Option<StoreChange> {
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
    pub(super) fn report_drained(&self) {
        self.drained.store(true, Ordering::Release);
    }
}

/// The replica thread's handles to all frontend threads, in the order in which their read views were created.
#[derive(Debug, Default)]
pub(crate) struct FrontendHandles {
    handles: RefCell<Vec<Arc<FrontendSignals>>>,
}

impl FrontendHandles {
    /// Registers a new frontend thread and returns its end of the signals.
    pub(super) fn add(&self) -> Arc<FrontendSignals> {
        let signals = Arc::<FrontendSignals>::default();
        self.handles.borrow_mut().push(Arc::clone(&signals));
        signals
    }

    /// Wakes the frontend thread that owns read view number `index`.
    pub(super) fn wake(&self, index: usize) {
        if let Some(handle) = self.handles.borrow().get(index) {
            handle.wake.notify_one();
        }
    }

    /// Makes every frontend thread run an iteration.
    pub(super) fn wake_all(&self) {
        self.handles.borrow().iter().for_each(|handle| handle.wake.notify_one());
    }

    /// Returns the number of frontend threads that have been started.
    pub(super) fn count(&self) -> usize {
        self.handles.borrow().len()
    }

    /// Tells all frontend threads to stop reading the store.
    pub(super) fn request_suspend(&self) {
        for handle in self.handles.borrow().iter() {
            handle.send_store_change(StoreChange::Suspend);
        }
    }

    /// Returns whether all frontend threads have stopped reading the store since they were told to.
    pub(crate) fn are_suspended(&self) -> bool {
        self.handles.borrow().iter().all(|handle| handle.lock_store_change().is_none())
    }

    /// Gives each frontend thread its view of the new store.
    pub(super) fn resume(&self, views: Vec<ReadView>) {
        for (handle, view) in self.handles.borrow().iter().zip(views) {
            handle.send_store_change(StoreChange::Resume(Box::new(view)));
        }
    }

    /// Tells all frontend threads to stop accepting new calls and to finish those in progress.
    pub(crate) fn request_drain(&self) {
        for handle in self.handles.borrow().iter() {
            handle.drain_requested.store(true, Ordering::Release);
            handle.wake.notify_one();
        }
    }

    /// Returns whether all frontend threads have finished their calls after
    /// [`FrontendHandles::request_drain`].
    pub(crate) fn are_drained(&self) -> bool {
        self.handles.borrow().iter().all(|handle| handle.drained.load(Ordering::Acquire))
    }
}
