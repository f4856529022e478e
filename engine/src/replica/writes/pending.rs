//! The table of admitted writes that wait for their response.
//!
//! Request IDs are consecutive and deadlines ascend with them, so one queue serves both to find a request by
//! its ID and to find the next one that times out.

use std::collections::VecDeque;
use std::time::Instant;

use crate::command::RequestId;
use crate::replica::Caller;

/// The caller and the deadline of every request that has no response yet.
#[derive(Debug)]
pub(super) struct PendingRequests {
    /// The ID of the first request of this process run.
    initial_id: u64,
    /// The ID of the first element of `requests`.
    first_id: u64,
    /// All requests from the oldest pending one on. A completed request is `None`.
    requests: VecDeque<Option<(Caller, Instant)>>,
    count: usize,
}

impl PendingRequests {
    /// Creates an empty table whose IDs count up from `first_id`.
    pub(super) fn new(first_id: u64) -> PendingRequests {
        PendingRequests { initial_id: first_id, first_id, requests: VecDeque::new(), count: 0 }
    }

    /// Returns the number of pending requests.
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Returns the ID that the next request gets.
    pub(super) fn next_id(&self) -> RequestId {
        RequestId(self.first_id + self.requests.len() as u64)
    }

    /// Adds a request and returns its ID. `deadline` must not be earlier than that of any previous request.
    pub(super) fn push(&mut self, caller: Caller, deadline: Instant) -> RequestId {
        let id = self.next_id();
        self.requests.push_back(Some((caller, deadline)));
        self.count += 1;
        assert!(self.count <= self.requests.len(), "{} of {} are pending", self.count, self.requests.len());
        id
    }

    /// Returns the caller of request `id`, or `None` if the request is complete or belongs to another member.
    pub(super) fn caller(&self, id: RequestId) -> Option<Caller> {
        self.requests.get(self.position(id)?)?.map(|(caller, _)| caller)
    }

    /// Returns whether request `id` was added to this table, even if it is complete.
    pub(super) fn has_issued(&self, id: RequestId) -> bool {
        (self.initial_id..self.next_id().0).contains(&id.0)
    }

    /// Returns whether request `id` is pending.
    pub(super) fn contains(&self, id: RequestId) -> bool {
        self.caller(id).is_some()
    }

    /// Completes request `id` and returns its caller, if it was pending.
    pub(super) fn remove(&mut self, id: RequestId) -> Option<Caller> {
        let (caller, _) = self.requests.get_mut(self.position(id)?)?.take()?;
        self.count -= 1;
        while self.requests.pop_front_if(|request| request.is_none()).is_some() {
            self.first_id += 1;
        }
        assert_eq!(self.count == 0, self.requests.is_empty(), "{} requests are pending", self.count);
        Some(caller)
    }

    /// Returns the deadline and the ID of the oldest pending request.
    pub(super) fn oldest(&self) -> Option<(Instant, RequestId)> {
        self.requests.front()?.map(|(_, deadline)| (deadline, RequestId(self.first_id)))
    }

    fn position(&self, id: RequestId) -> Option<usize> {
        usize::try_from(id.0.checked_sub(self.first_id)?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{Clock, client};

    #[test]
    fn requests_complete_once_and_in_any_order() {
        let (mut pending, clock) = (PendingRequests::new(10), Clock::new());
        let ids = [1, 2, 3].map(|n| pending.push(client(n), clock.at(n)));
        assert_eq!(ids, [10, 11, 12].map(RequestId));
        assert_eq!((pending.remove(ids[1]), pending.remove(ids[1])), (Some(client(2)), None));
        assert_eq!((pending.count(), pending.oldest()), (2, Some((clock.at(1), ids[0]))));
        assert_eq!(pending.remove(ids[0]), Some(client(1)));
        assert_eq!((pending.requests.len(), pending.oldest()), (1, Some((clock.at(3), ids[2]))));
        for id in [0, 10, 11, 13, u64::MAX].map(RequestId) {
            assert_eq!((pending.caller(id), pending.remove(id)), (None, None), "{id:?}");
        }
        assert_eq!(pending.remove(ids[2]), Some(client(3)));
        assert_eq!((pending.count(), pending.oldest(), pending.next_id()), (0, None, RequestId(13)));
    }
}
