//! The state shared between the replica thread and one read view.
//!
//! Locks are held only to move or copy data into or out of a queue. Atomic flags let either side skip the
//! lock when its queue is empty.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use storage::pager::ReadWatermark;

use super::MemberStatus;
use super::recent_auth::RecentAuth;
use crate::error::ApiError;
use crate::mvcc::CacheMiss;
use crate::mvcc::history::Records;
use crate::mvcc::history::delta::{HistoryDelta, LoadedData};
use crate::replica::CallId;
use crate::watch::Interest;

/// A request from a read view to the replica thread.
#[derive(Clone, Debug)]
pub(super) enum ViewRequest {
    /// Requests a reply once a linearizable read may be served.
    ReadIndex(CallId),
    /// Requests the data behind a cache miss.
    Load(CacheMiss, CallId),
}

/// The replica thread's reply to a [`ViewRequest`].
#[derive(Debug)]
pub(super) struct ViewReply {
    pub call: CallId,
    /// The history data that was loaded, which is empty for other requests, or the error for the call.
    pub outcome: Result<LoadedData, ApiError>,
}

/// The updates that a read view has not taken yet.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    /// A complete copy of the history's directory, if the view is new or has fallen too far behind.
    pub records: Option<Box<Records>>,
    /// The changes to the history after that copy, or after the view's last update.
    pub deltas: VecDeque<HistoryDelta>,
    /// The users and roles, if they have changed.
    pub auth: Option<RecentAuth>,
    pub replies: Vec<ViewReply>,
    pub status: MemberStatus,
}

/// The two-way channel between the replica thread and one read view.
#[derive(Debug, Default)]
pub(super) struct Mailbox {
    inbox: Mutex<Inbox>,
    has_updates: AtomicBool,
    requests: Mutex<Vec<ViewRequest>>,
    has_requests: AtomicBool,
    pub watermark: ReadWatermark,
    local_reads_linearizable: AtomicBool,
    interest: Mutex<Interest>,
}

impl Mailbox {
    /// Lets `update` modify the inbox. The replica thread calls this.
    pub(super) fn update_inbox(&self, update: impl FnOnce(&mut Inbox)) {
        update(&mut lock(&self.inbox));
        self.has_updates.store(true, Ordering::Release);
    }

    /// Takes the contents of the inbox, if it has been updated. The view calls this.
    pub(super) fn take_inbox(&self) -> Option<Inbox> {
        if !self.has_updates.load(Ordering::Acquire) {
            return None;
        }
        let mut inbox = lock(&self.inbox);
        self.has_updates.store(false, Ordering::Relaxed);
        let status = inbox.status;
        Some(std::mem::replace(&mut inbox, Inbox { status, ..Inbox::default() }))
    }

    /// Moves `requests` into the mailbox. The view calls this.
    pub(super) fn send_requests(&self, requests: &mut Vec<ViewRequest>) {
        lock(&self.requests).append(requests);
        self.has_requests.store(true, Ordering::Release);
    }

    /// Takes the queued requests. The replica thread calls this.
    pub(super) fn take_requests(&self) -> Vec<ViewRequest> {
        if !self.has_requests.load(Ordering::Acquire) {
            return Vec::new();
        }
        let mut requests = lock(&self.requests);
        self.has_requests.store(false, Ordering::Relaxed);
        std::mem::take(&mut requests)
    }

    /// Returns whether the published version contains every write that any member has acknowledged.
    pub(super) fn local_reads_linearizable(&self) -> bool {
        self.local_reads_linearizable.load(Ordering::SeqCst)
    }

    pub(super) fn set_local_reads_linearizable(&self, is_linearizable: bool) {
        self.local_reads_linearizable.store(is_linearizable, Ordering::SeqCst);
    }

    /// Returns the writes for which the view's thread wants to be woken.
    ///
    /// The replica thread reads this after it has published a version. The view changes it and then pins the newest
    /// version again. Whichever side takes the lock second therefore sees the other's first step, and no wakeup is lost.
    pub(super) fn interest(&self) -> MutexGuard<'_, Interest> {
        lock(&self.interest)
    }
}

/// Locks `mutex`. Poisoning is ignored, because a panic on any thread ends the process.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
