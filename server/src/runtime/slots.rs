//! A semaphore for which clients take turns.
//!
//! `blocking` has one for each kind of job. A slot is released on the thread that has run its job, so the state is
//! behind a mutex, which is held only for operations on the queue.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use service::{ClientId, FairQueue};
use tokio::sync::oneshot;

/// The length of the queue below which abandoned waits are not searched for.
const PRUNE_LEN_MIN: usize = 64;

/// The number of [continuing](Stage::Continuing) jobs that may pass a beginning one in a row. The last flight of
/// a TLS client takes up to three jobs if it has a chain of certificates and arrives in parts.
const PASSES_MAX: usize = 4;

/// How far the work that a job belongs to has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Nothing is lost if the client gives up while the job waits.
    Beginning,
    /// An expensive job has already run, and is wasted if the client gives up. Such jobs go first.
    Continuing,
}

/// A fixed number of slots. A client that waits for one is delayed by at most one job of each other client that is in
/// the same [`Stage`]. The two stages share the slots at a ratio of [`PASSES_MAX`] to one, so neither can starve.
pub(super) struct FairSlots(Mutex<SlotsState>);

struct SlotsState {
    /// The number of free slots. It is 0 while anyone waits.
    free: usize,
    beginning: FairQueue<oneshot::Sender<SlotPermit>>,
    continuing: FairQueue<oneshot::Sender<SlotPermit>>,
    /// The number of continuing jobs that have passed the next beginning one.
    passes: usize,
    /// The number of waits at which the abandoned waits are removed next.
    prune_len: usize,
}

/// One slot of [`FairSlots`]. Dropping it passes the slot to the client whose turn it is.
pub(super) struct SlotPermit(Option<Arc<FairSlots>>);

impl FairSlots {
    pub(super) fn new(count: usize) -> Arc<FairSlots> {
        let state = SlotsState {
            free: count,
            beginning: FairQueue::default(),
            continuing: FairQueue::default(),
            passes: 0,
            prune_len: PRUNE_LEN_MIN,
        };
        Arc::new(FairSlots(Mutex::new(state)))
    }

    /// Returns a slot if one is free now.
    pub(super) fn try_acquire(self: &Arc<Self>) -> Option<SlotPermit> {
        self.take_free(&mut self.lock())
    }

    /// Waits for a slot in the turn of `client`. Dropping the future gives up the place in the queue.
    pub(super) async fn acquire(self: &Arc<Self>, client: ClientId, stage: Stage) -> SlotPermit {
        let receiver = {
            let mut state = self.lock();
            if let Some(permit) = self.take_free(&mut state) {
                return permit;
            }
            let (sender, receiver) = oneshot::channel();
            state.prune();
            match stage {
                Stage::Beginning => state.beginning.push(client, sender),
                Stage::Continuing => state.continuing.push(client, sender),
            }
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
    fn len(&self) -> usize {
        self.beginning.len() + self.continuing.len()
    }

    /// Removes the wait that gets the next slot.
    fn pop(&mut self) -> Option<oneshot::Sender<SlotPermit>> {
        if self.passes < PASSES_MAX && !self.beginning.is_empty() && !self.continuing.is_empty() {
            self.passes += 1;
            return self.continuing.pop();
        }
        self.passes = 0;
        // An abandoned wait must not use up the turn of its stage.
        std::iter::from_fn(|| self.beginning.pop())
            .find(|sender| !sender.is_closed())
            .or_else(|| self.continuing.pop())
    }

    /// Removes the abandoned waits whenever the queues have doubled, because no client is charged for them.
    fn prune(&mut self) {
        if self.len() < self.prune_len {
            return;
        }
        for queue in [&mut self.beginning, &mut self.continuing] {
            let mut all = std::mem::take(queue);
            while let Some((client, sender)) = all.current().zip(all.take()) {
                if !sender.is_closed() {
                    queue.push(client, sender);
                }
            }
        }
        self.prune_len = PRUNE_LEN_MIN.max(2 * self.len());
    }
}

impl Drop for SlotPermit {
    fn drop(&mut self) {
        while let Some(slots) = self.0.take() {
            let mut state = slots.lock();
            let Some(waiter) = state.pop() else {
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
        let mut waiting: Vec<_> = names
            .map(|name| (name, Box::pin(slots.acquire(ClientId::named(name), Stage::Beginning))))
            .collect();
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

    /// Queues one job for each letter behind a running one, and returns the order in which they get the slot. A letter
    /// names a client. The job is continuing if it is a capital, and abandoned if it is a dot.
    fn order_of(jobs: &str) -> String {
        let slots = FairSlots::new(1);
        let mut running = slots.try_acquire();
        let mut waiting = Vec::new();
        for job in jobs.chars() {
            let stage = if job.is_uppercase() { Stage::Continuing } else { Stage::Beginning };
            let mut wait = Box::pin(slots.acquire(ClientId::named(&job.to_string()), stage));
            assert!(block_on(poll_once(&mut wait)).is_none());
            waiting.push((job, wait));
        }
        waiting.retain(|(job, _)| *job != '.');
        let mut order = String::new();
        while !waiting.is_empty() {
            drop(running.take());
            let next = waiting.iter_mut().position(|(_, wait)| {
                running = block_on(poll_once(wait));
                running.is_some()
            });
            order.push(waiting.remove(next.expect("a waiting job has the slot")).0);
        }
        order
    }

    #[test]
    fn continuing_jobs_go_first_and_take_turns() {
        assert_eq!(order_of("abcXXY"), "XYXabc");
    }

    #[test]
    fn continuing_jobs_cannot_starve_beginning_ones() {
        assert_eq!(order_of("XXXXXXXXXX.a.b"), "XXXXaXXXXbXX");
    }

    #[test]
    fn abandoned_waits_keep_neither_memory_nor_a_slot() {
        let slots = FairSlots::new(1);
        let running = slots.try_acquire();
        for stage in [Stage::Beginning, Stage::Continuing].repeat(500) {
            assert!(block_on(poll_once(slots.acquire(ClientId::Unknown, stage))).is_none());
            assert!(slots.lock().len() <= PRUNE_LEN_MIN);
        }
        // This wait is abandoned only after the slot has been passed to it.
        let mut last = Box::pin(slots.acquire(ClientId::Unknown, Stage::Beginning));
        assert!(block_on(poll_once(&mut last)).is_none());
        drop(running);
        assert!(slots.try_acquire().is_none());
        drop(last);
        assert_eq!([slots.try_acquire(), slots.try_acquire()].map(|slot| slot.is_some()), [true, false]);
    }
}
