//! A queue in which clients take turns, so that the length of one client's backlog does not delay the others.
//!
//! Every queue in which the work of different clients waits is a [`FairQueue`]. If its items cost about the same,
//! the clients simply take turns. Otherwise the owner of the queue charges each client for the work that it has
//! caused, and the client with the smallest *debt* goes first. This is start-time fair queueing (Goyal, Vin and
//! Cheng, 1996), which needs the cost of an item only after it has been served.

use std::collections::{BTreeMap, VecDeque};

use crate::ids::ClientId;

/// One first-in, first-out queue for each client that has items. The client whose turn it is is the *current*
/// one.
#[derive(Debug)]
pub struct FairQueue<T> {
    queues: BTreeMap<ClientId, VecDeque<T>>,
    /// The keys of `queues` in the order of their turns, each with the virtual time at which it has no debt.
    order: VecDeque<(u64, ClientId)>,
    /// The units that every client has been credited with so far.
    virtual_time: u64,
    /// For each client that may have a debt, the virtual time at which that is repaid.
    repaid_at: BTreeMap<ClientId, u64>,
    /// The latest of those times.
    all_repaid_at: u64,
    /// The size of `repaid_at` at which the debts that have been repaid are removed.
    purge_len: usize,
    /// An empty queue whose allocation the next new client reuses.
    spare: VecDeque<T>,
    len: usize,
}

/// Capacity that the spare queue retains, in items.
const SPARE_CAPACITY_MAX: usize = 256;

impl<T> Default for FairQueue<T> {
    fn default() -> FairQueue<T> {
        FairQueue {
            queues: BTreeMap::new(),
            order: VecDeque::new(),
            virtual_time: 0,
            repaid_at: BTreeMap::new(),
            all_repaid_at: 0,
            purge_len: 0,
            spare: VecDeque::new(),
            len: 0,
        }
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
        self.order.front().map(|&(_, client)| client)
    }

    /// Returns the current client and its oldest item.
    pub fn peek(&self) -> Option<(ClientId, &T)> {
        let client = self.current()?;
        Some((client, self.queues[&client].front()?))
    }

    /// Adds an item after the other items of its client. A client without items gets the last turn among
    /// those whose debt is not larger.
    pub fn push(&mut self, client: ClientId, item: T) {
        self.len += 1;
        if !self.contains(client) {
            self.insert_turn(client);
        }
        self.queues.entry(client).or_insert_with(|| std::mem::take(&mut self.spare)).push_back(item);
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
            self.order.pop_front();
            self.insert_turn(client);
        }
    }

    /// Adds `units` of work to the debt of `client`, which then has its turn after all clients that owe less. The
    /// debt outlasts the client's items. It takes time in proportion to the number of clients ahead of `client`.
    pub fn charge(&mut self, client: ClientId, units: u64) {
        self.set_debt(client, self.debt(client) + units);
    }

    /// Takes back `units` that were charged in advance and have not been used.
    pub fn refund(&mut self, client: ClientId, units: u64) {
        self.set_debt(client, self.debt(client).saturating_sub(units));
    }

    fn set_debt(&mut self, client: ClientId, units: u64) {
        let repaid_at = self.virtual_time + units;
        if self.repaid_at.len() >= self.purge_len {
            self.repaid_at.retain(|_, repaid_at| *repaid_at > self.virtual_time);
            self.purge_len = 2 * (self.repaid_at.len() + 1);
        }
        self.repaid_at.insert(client, repaid_at);
        self.all_repaid_at = self.all_repaid_at.max(repaid_at);
        if self.contains(client) {
            let position = self.order.iter().position(|&(_, other)| other == client);
            self.order.remove(position.expect("every client with a queue has a turn"));
            self.insert_turn(client);
        }
    }

    /// Lowers the debt of every client by `units`, but not below zero.
    #[inline]
    pub fn repay(&mut self, units: u64) {
        self.virtual_time += units;
    }

    /// Returns the units that `client` has been charged and has not repaid.
    pub fn debt(&self, client: ClientId) -> u64 {
        self.repaid_at.get(&client).map_or(0, |repaid_at| repaid_at.saturating_sub(self.virtual_time))
    }

    /// Returns whether any client may have a debt.
    #[inline]
    pub fn has_debts(&self) -> bool {
        self.all_repaid_at > self.virtual_time
    }

    /// Removes the newest item of the client that has the most. Among equals, the client whose turn is
    /// furthest away loses. It takes time in proportion to the number of clients.
    pub fn remove_from_longest(&mut self) -> Option<T> {
        let position =
            (0..self.order.len()).max_by_key(|&position| self.queues[&self.order[position].1].len())?;
        self.remove(position, VecDeque::pop_back)
    }

    /// Removes the newest item of `client`. It takes time in proportion to the number of clients.
    pub fn remove_newest(&mut self, client: ClientId) -> Option<T> {
        let position = self.order.iter().position(|&(_, other)| other == client)?;
        self.remove(position, VecDeque::pop_back)
    }

    fn insert_turn(&mut self, client: ClientId) {
        let repaid_at = self.virtual_time + self.debt(client);
        self.order.insert(self.order.partition_point(|&(other, _)| other <= repaid_at), (repaid_at, client));
    }

    fn remove(&mut self, position: usize, pop: impl FnOnce(&mut VecDeque<T>) -> Option<T>) -> Option<T> {
        let (_, client) = *self.order.get(position)?;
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
        assert_eq!(drain(queue), ["b1", "c1", "b2"]);
    }

    #[test]
    fn client_with_the_smallest_debt_goes_first() {
        let mut queue = queue_of(&["a1", "a2", "b1", "b2", "b3", "b4"]);
        let mut served = Vec::new();
        while let Some(client) = queue.current() {
            let item = queue.take().unwrap();
            queue.charge(client, if item.starts_with('a') { 25 } else { 10 });
            served.push(item);
        }
        assert_eq!(served, ["a1", "b1", "b2", "b3", "a2", "b4"]);
    }

    #[test]
    fn debt_outlasts_the_items_of_its_client_until_it_is_repaid() {
        let (mut queue, debtor) = (queue_of(&[]), ClientId::named("a"));
        queue.charge(debtor, 100);
        queue.repay(60);
        queue.push(debtor, "a1");
        queue.push(ClientId::named("b"), "b1");
        assert_eq!((queue.debt(debtor), queue.has_debts(), queue.take()), (40, true, Some("b1")));
        queue.repay(60);
        queue.push(ClientId::named("b"), "b2");
        assert_eq!((queue.debt(debtor), queue.has_debts(), drain(queue)), (0, false, vec!["a1", "b2"]));
    }

    #[test]
    fn repaid_debts_take_no_memory() {
        let mut queue = queue_of(&[]);
        for client in 0..1000 {
            queue.charge(ClientId::Name(client), 10);
            queue.repay(1);
        }
        assert!(queue.repaid_at.len() <= 2 * 11, "{} debts are kept", queue.repaid_at.len());
    }

    #[test]
    fn client_with_the_most_items_loses_its_newest() {
        let mut queue = queue_of(&["a1", "b1", "b2", "b3", "c1"]);
        let removed = [(); 3].map(|()| queue.remove_from_longest().unwrap());
        assert_eq!((removed, drain(queue)), (["b3", "b2", "c1"], vec!["a1", "b1"]));
    }
}
