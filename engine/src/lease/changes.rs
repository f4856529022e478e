//! Reports which stored leases have changed to the tasks that copy the lease table in slices.
//!
//! Unlike keys, leases have no history, so a task cannot read them at a fixed revision. It instead reads
//! again each lease that changed while it ran. A change is reported when it is *published*, which is when it
//! becomes visible to readers.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use crate::types::LeaseId;

/// The store's list of unpublished changes to leases, and the subscribers that receive them.
#[derive(Debug, Default)]
pub(crate) struct LeaseChanges {
    unpublished: Vec<LeaseId>,
    subscribers: RefCell<Vec<Weak<Mutex<BTreeSet<LeaseId>>>>>,
}

/// The leases that have changed since a task last read them. Dropping this value ends the subscription.
#[derive(Debug, Default)]
pub(crate) struct ChangedLeases(Arc<Mutex<BTreeSet<LeaseId>>>);

impl LeaseChanges {
    /// Records that lease `id` was created, updated or removed in the version that is being built.
    pub(crate) fn record(&mut self, id: LeaseId) {
        self.unpublished.push(id);
    }

    /// Passes the recorded changes to all subscribers.
    pub(crate) fn publish(&mut self) {
        let subscribers = self.subscribers.get_mut();
        subscribers.retain(|subscriber| subscriber.strong_count() > 0);
        for subscriber in subscribers.iter().filter_map(Weak::upgrade) {
            ChangedLeases(subscriber).ids().extend(&self.unpublished);
        }
        self.unpublished.clear();
    }

    /// Returns a set that receives all changes that are published from now on.
    pub(crate) fn subscribe(&self) -> ChangedLeases {
        let (changed, mut subscribers) = (ChangedLeases::default(), self.subscribers.borrow_mut());
        subscribers.retain(|subscriber| subscriber.strong_count() > 0);
        subscribers.push(Arc::downgrade(&changed.0));
        changed
    }
}

impl ChangedLeases {
    /// Returns whether a store reports to this set. That is not the case for the default value, or once the
    /// store has been closed.
    pub(crate) fn is_subscribed(&self) -> bool {
        Arc::weak_count(&self.0) > 0
    }

    /// Returns the IDs of the changed leases. The subscriber removes those that it has read again.
    pub(crate) fn ids(&self) -> MutexGuard<'_, BTreeSet<LeaseId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
