//! Shares the blocking pool's slots for handshakes fairly between remote addresses.
//!
//! The queue for the slots is first in, first out. Each address may have only a few steps in it, and its
//! other steps wait in a queue of their own. The addresses therefore take turns, however many connections
//! each has.

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::runtime::{BlockingPool, BlockingSlot, JobKind};

/// Maximum number of steps of one address that have a slot or wait for one. It lets one address use all
/// slots.
const STEPS_PER_ADDRESS_MAX: usize = 2;

/// The handshake steps of one thread that are waiting or running. There is at most one for each connection.
pub(super) struct StepQueue {
    kind: JobKind,
    /// The addresses that have a step. Unix sockets share the key `None`.
    addresses: RefCell<HashMap<Option<IpAddr>, AddressQueue>>,
}

struct AddressQueue {
    steps: usize,
    turns: Arc<Semaphore>,
}

/// The place of one step in a [`StepQueue`]. Dropping it gives up the place.
pub(super) struct QueuedStep<'a> {
    queue: &'a StepQueue,
    address: Option<IpAddr>,
    turn: Option<OwnedSemaphorePermit>,
}

impl StepQueue {
    pub(super) fn new(kind: JobKind) -> StepQueue {
        StepQueue { kind, addresses: RefCell::default() }
    }

    /// Waits for a slot in which to run a step for `address`. The caller keeps the [`QueuedStep`] until the
    /// step has finished. Dropping the future leaves the queue.
    pub(super) async fn reserve(&self, address: Option<IpAddr>) -> (QueuedStep<'_>, BlockingSlot) {
        let turns = {
            let mut addresses = self.addresses.borrow_mut();
            let new = || AddressQueue { steps: 0, turns: Arc::new(Semaphore::new(STEPS_PER_ADDRESS_MAX)) };
            let entry = addresses.entry(address).or_insert_with(new);
            entry.steps += 1;
            Arc::clone(&entry.turns)
        };
        let mut step = QueuedStep { queue: self, address, turn: None };
        step.turn = Some(turns.acquire_owned().await.expect("the semaphore is never closed"));
        (step, BlockingPool::reserve(self.kind).await)
    }
}

impl Drop for QueuedStep<'_> {
    fn drop(&mut self) {
        let mut addresses = self.queue.addresses.borrow_mut();
        let entry = addresses.get_mut(&self.address).expect("an address is listed while it has a step");
        entry.steps -= 1;
        if entry.steps == 0 {
            addresses.remove(&self.address);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn many_steps_of_one_address_delay_another_by_only_a_few() {
        let queue = StepQueue::new(JobKind::ClientHandshake);
        let [busy, other] = [1, 2].map(|host| Some(IpAddr::from([10, 0, 0, host])));
        let addresses = std::iter::repeat_n(busy, 50).chain([other]);
        let mut waiting: Vec<_> = addresses.map(|address| Box::pin(queue.reserve(address))).collect();
        let mut order = Vec::new();
        while !order.contains(&other) {
            // The steps that get a slot in one round finish at its end.
            let mut running = Vec::new();
            waiting.retain_mut(|step| block_on(poll_once(step)).map(|step| running.push(step)).is_none());
            assert!(!running.is_empty(), "no step got a slot after {order:?}");
            order.extend(running.iter().map(|(step, _)| step.address));
        }
        assert!(order.len() <= STEPS_PER_ADDRESS_MAX + 2, "{order:?}");
        drop(waiting);
        assert!(queue.addresses.borrow().is_empty(), "an abandoned step has kept its place");
    }
}
