//! A queue in which clients take turns, so that the length of one client's backlog does not delay the others.
//!
//! Every queue of the service layer in which the work of different clients waits is a [`FairQueue`].

use std::collections::{BTreeMap, VecDeque};

use crate::ids::ClientId;

/// One first-in, first-out queue for each client that has items. The client whose turn it is is the *current*
/// one.
#[derive(Debug)]
pub struct FairQueue<T> {
    queues: BTreeMap<ClientId, VecDeque<T>>,
    /// The keys of `queues` in the order of their turns.
    order: VecDeque<ClientId>,
    /// An empty queue whose allocation the next new client reuses.
    spare: VecDeque<T>,
    len: usize,
}

/// Capacity that the spare queue retains, in items.
const SPARE_CAPACITY_MAX: usize = 256;

impl<T> Default for FairQueue<T> {
    fn default() -> FairQueue<T> {
        FairQueue { queues: BTreeMap::new(), order: VecDeque::new(), spare: VecDeque::new(), len: 0 }
    }
}

impl<T> FairQueue<T> {
    /// Returns the number of items.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether there are no items.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the number of clients that have items.
    pub fn client_count(&self) -> usize {
        self.order.len()
    }

    /// Returns whether `client` has items.
    pub fn contains(&self, client: ClientId) -> bool {
        self.queues.contains_key(&client)
    }

    /// Returns the client whose turn it is.
    pub fn current(&self) -> Option<ClientId> {
        self.order.front().copied()
    }

    /// Returns the current client and its oldest item.
    pub fn peek(&self) -> Option<(ClientId, &T)> {
        let client = self.current()?;
        Some((client, self.queues[&client].front()?))
    }

    /// Adds an item after the other items of its client. A client without items gets the last turn.
    pub fn push(&mut self, client: ClientId, item: T) {
        self.queue_for_new_item(client).push_back(item);
    }

    /// Adds an item before the other items of its client.
    pub fn push_front(&mut self, client: ClientId, item: T) {
        self.queue_for_new_item(client).push_front(item);
    }

    /// Removes the oldest item of the current client, and ends that client's turn.
    pub fn pop(&mut self) -> Option<T> {
        let client = self.current()?;
        let item = self.take();
        self.end_turn(client);
        item
    }

    /// Removes the oldest item of the current client, whose turn continues if it has more.
    pub fn take(&mut self) -> Option<T> {
        self.remove(0, VecDeque::pop_front)
    }

    /// Ends the turn of `client`, if it is still the current one.
    pub fn end_turn(&mut self, client: ClientId) {
        if self.current() == Some(client) {
            self.order.rotate_left(1);
        }
    }

    /// Removes the newest item of the client that has the most. Among equals, the client whose turn is
    /// furthest away loses. It takes time in proportion to the number of clients.
    pub fn remove_from_longest(&mut self) -> Option<T> {
        let position =
            (0..self.order.len()).max_by_key(|&position| self.queues[&self.order[position]].len())?;
        self.remove(position, VecDeque::pop_back)
    }

    /// Removes the newest item of `client`. It takes time in proportion to the number of clients.
    pub fn remove_newest(&mut self, client: ClientId) -> Option<T> {
        let position = self.order.iter().position(|other| *other == client)?;
        self.remove(position, VecDeque::pop_back)
    }

    fn queue_for_new_item(&mut self, client: ClientId) -> &mut VecDeque<T> {
        self.len += 1;
        self.queues.entry(client).or_insert_with(|| {
            self.order.push_back(client);
            std::mem::take(&mut self.spare)
        })
    }

    fn remove(&mut self, position: usize, pop: impl FnOnce(&mut VecDeque<T>) -> Option<T>) -> Option<T> {
        let client = *self.order.get(position)?;
        let queue = self.queues.get_mut(&client).expect("every client with a turn has a queue");
        let item = pop(queue).expect("an empty queue is removed");
        self.len -= 1;
        if queue.is_empty() {
            self.order.remove(position);
            self.spare = self.queues.remove(&client).unwrap_or_default();
            self.spare.shrink_to(SPARE_CAPACITY_MAX);
        }
        assert_eq!(
            self.order.len(),
            self.queues.len(),
            "a client has a turn without a queue, or the reverse"
        );
        assert!(self.len >= self.order.len(), "{} clients share {} items", self.order.len(), self.len);
        Some(item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue_of(items: &[&'static str]) -> FairQueue<&'static str> {
        let mut queue = FairQueue::default();
        items.iter().for_each(|item| queue.push(ClientId::named(&item[..1]), *item));
        queue
    }

    fn drain(mut queue: FairQueue<&'static str>) -> Vec<&'static str> {
        let items = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!((queue.len(), queue.client_count()), (0, 0));
        items
    }

    #[test]
    fn clients_take_turns_and_each_keeps_its_own_order() {
        let queue = queue_of(&["a1", "a2", "a3", "a4", "b1", "c1", "b2"]);
        assert_eq!(drain(queue), ["a1", "b1", "c1", "a2", "b2", "a3", "a4"]);
    }

    #[test]
    fn turn_continues_until_it_is_ended_or_the_client_has_no_more_items() {
        let mut queue = queue_of(&["a1", "a2", "b1", "b2", "c1"]);
        assert_eq!([queue.take(), queue.take()], [Some("a1"), Some("a2")]);
        // The turn of `a` has already ended, so this must not cost `b` its turn.
        queue.end_turn(ClientId::named("a"));
        queue.push_front(ClientId::named("b"), "b0");
        assert_eq!(drain(queue), ["b0", "c1", "b1", "b2"]);
    }

    #[test]
    fn client_with_the_most_items_loses_its_newest() {
        let mut queue = queue_of(&["a1", "b1", "b2", "b3", "c1"]);
        let removed = [(); 3].map(|()| queue.remove_from_longest().unwrap());
        assert_eq!((removed, drain(queue)), (["b3", "b2", "c1"], vec!["a1", "b1"]));
    }
}
