//! A semaphore for which clients take turns.
//!
//! `blocking` has one for each kind of job. A slot is released on the thread that has run its job, so the state is
//! behind a mutex, which is held only for operations on the queue.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use service::{ClientId, FairQueue};
use tokio::sync::oneshot;

/// The length of the queue below which abandoned waits are not searched for.
const PRUNE_LEN_MIN: usize = 64;

/// A fixed number of slots. A client that waits for one is delayed by at most one job of each other client.
pub(super) struct FairSlots(Mutex<SlotsState>);

struct SlotsState {
    /// The number of free slots. It is 0 while anyone waits.
    free: usize,
    waiting: FairQueue<oneshot::Sender<SlotPermit>>,
    /// The length of `waiting` at which the abandoned waits are removed next.
    prune_len: usize,
}

/// One slot of [`FairSlots`]. Dropping it passes the slot to the client whose turn it is.
pub(super) struct SlotPermit(Option<Arc<FairSlots>>);

impl FairSlots {
    pub(super) fn new(count: usize) -> Arc<FairSlots> {
        let state = SlotsState { free: count, waiting: FairQueue::default(), prune_len: PRUNE_LEN_MIN };
        Arc::new(FairSlots(Mutex::new(state)))
    }

    /// Returns a slot if one is free now.
    pub(super) fn try_acquire(self: &Arc<Self>) -> Option<SlotPermit> {
        self.take_free(&mut self.lock())
    }

    /// Waits for a slot in the turn of `client`. Dropping the future gives up the place in the queue.
    pub(super) async fn acquire(self: &Arc<Self>, client: ClientId) -> SlotPermit {
        let receiver = {
            let mut state = self.lock();
            if let Some(permit) = self.take_free(&mut state) {
                return permit;
            }
            let (sender, receiver) = oneshot::channel();
            state.prune();
            state.waiting.push(client, sender);
            receiver
        };
        receiver.await.expect("a wait is removed only to receive a slot, or after it has been abandoned")
    }

    fn take_free(self: &Arc<Self>, state: &mut SlotsState) -> Option<SlotPermit> {
        state.free = state.free.checked_sub(1)?;
        Some(SlotPermit(Some(Arc::clone(self))))
    }

    fn lock(&self) -> MutexGuard<'_, SlotsState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SlotsState {
    /// Removes the abandoned waits whenever the queue has doubled, because no client is charged for them.
    fn prune(&mut self) {
        if self.waiting.len() < self.prune_len {
            return;
        }
        let mut all = std::mem::take(&mut self.waiting);
        while let Some((client, sender)) = all.current().zip(all.take()) {
            if !sender.is_closed() {
                self.waiting.push(client, sender);
            }
        }
        self.prune_len = PRUNE_LEN_MIN.max(2 * self.waiting.len());
    }
}

impl Drop for SlotPermit {
    fn drop(&mut self) {
        while let Some(slots) = self.0.take() {
            let mut state = slots.lock();
            let Some(waiter) = state.waiting.pop() else {
                state.free += 1;
                return;
            };
            drop(state);
            if let Err(mut refused) = waiter.send(SlotPermit(Some(slots))) {
                self.0 = refused.0.take();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn many_jobs_of_one_client_delay_another_by_one() {
        let slots = FairSlots::new(1);
        let mut running = slots.try_acquire();
        let names = std::iter::repeat_n("busy", 200).chain(["other", "other"]);
        let mut waiting: Vec<_> =
            names.map(|name| (name, Box::pin(slots.acquire(ClientId::named(name))))).collect();
        let mut order = Vec::new();
        for _ in 0..6 {
            let finished = running.take();
            waiting.retain_mut(|(name, wait)| {
                let Some(permit) = block_on(poll_once(wait)) else { return true };
                order.push(*name);
                assert!(running.replace(permit).is_none(), "two jobs have the same slot");
                false
            });
            drop(finished);
        }
        assert_eq!(order, ["busy", "other", "busy"]);
    }

    #[test]
    fn abandoned_waits_keep_neither_memory_nor_a_slot() {
        let slots = FairSlots::new(1);
        let running = slots.try_acquire();
        for _ in 0..1000 {
            assert!(block_on(poll_once(slots.acquire(ClientId::Unknown))).is_none());
            assert!(slots.lock().waiting.len() <= PRUNE_LEN_MIN);
        }
        // This wait is abandoned only after the slot has been passed to it.
        let mut last = Box::pin(slots.acquire(ClientId::Unknown));
        assert!(block_on(poll_once(&mut last)).is_none());
        drop(running);
        assert!(slots.try_acquire().is_none());
        drop(last);
        assert_eq!([slots.try_acquire(), slots.try_acquire()].map(|slot| slot.is_some()), [true, false]);
    }
}
