//! The encoded requests, from their admission until it is certain that they need not be proposed again.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use raft::{ForwardId, MemberId, Raft, Term};

use super::pending::PendingRequests;
use crate::command::RequestId;
use crate::error::ApiError;
use crate::replica::Caller;

/// Size of the buffers that requests share. A buffer is freed when all its entries have left the Raft log.
/// Buffers of one moderate size never have to grow, and the allocator reuses their memory.
const SHARED_BUFFER_BYTES: usize = 64 << 10;

/// A request that is expected to be longer than this gets a buffer of its own.
const SHARING_REQUEST_BYTES_MAX: usize = SHARED_BUFFER_BYTES / 8;

/// A request and the data of its Raft entry.
pub(super) type EncodedRequest = (RequestId, Bytes);

/// The writes that have been admitted and have no response yet.
#[derive(Debug)]
pub(super) struct Proposals {
    /// The requests that have not been proposed yet.
    batch: Vec<EncodedRequest>,
    /// The total size of those requests, in bytes.
    batch_bytes: usize,
    /// The unused rest of the buffer into which small requests are encoded, back to back.
    buffer: BytesMut,
    pending: PendingRequests,
    /// Proposed batches, oldest first, kept in case the leader changes. A single member keeps none.
    in_flight: VecDeque<ProposedBatch>,
    /// Requests that are known to be lost and must be proposed again, in ascending order of ID.
    lost: Vec<EncodedRequest>,
    /// Whether the connection to the leader may have lost some of the batches that are in flight.
    is_forward_due: bool,
}

#[derive(Debug)]
struct ProposedBatch {
    term: Term,
    /// The message in which the batch went to the leader, unless this member was the leader.
    forward: Option<ForwardId>,
    requests: Vec<EncodedRequest>,
}

impl Proposals {
    /// Creates an empty table. Request IDs count up from `first_id`, which must be far from the IDs of every
    /// other process run of any member.
    pub(super) fn new(first_id: u64) -> Proposals {
        Proposals {
            batch: Vec::new(),
            batch_bytes: 0,
            buffer: BytesMut::new(),
            pending: PendingRequests::new(first_id),
            in_flight: VecDeque::new(),
            lost: Vec::new(),
            is_forward_due: false,
        }
    }

    /// Checks the byte counter and the order of the queues.
    pub(super) fn check_invariants(&self) {
        debug_assert_eq!(self.batch_bytes, self.batch.iter().map(|(_, data)| data.len()).sum::<usize>());
        let next = self.pending.next_id();
        debug_assert!(
            self.batch.iter().map(|(id, _)| *id).chain([next]).is_sorted_by(|a, b| a < b),
            "the {} requests before {next:?} are not in the order of their IDs",
            self.batch.len()
        );
        debug_assert!(
            self.in_flight.iter().is_sorted_by_key(|batch| batch.term),
            "the proposed batches have the terms {:?}",
            self.in_flight.iter().map(|batch| batch.term).collect::<Vec<_>>()
        );
    }

    pub(super) fn pending_count(&self) -> usize {
        self.pending.count()
    }

    /// Returns the caller of request `id`, or `None` if the request is complete or belongs to another member.
    pub(super) fn caller(&self, id: RequestId) -> Option<Caller> {
        self.pending.caller(id)
    }

    /// Returns whether request `id` was admitted here, even if it is complete.
    pub(super) fn has_admitted(&self, id: RequestId) -> bool {
        self.pending.has_issued(id)
    }

    /// Returns the deadline and the ID of the oldest pending request.
    pub(super) fn oldest(&self) -> Option<(Instant, RequestId)> {
        self.pending.oldest()
    }

    /// Returns whether requests wait to be proposed for the first time.
    pub(super) fn has_batch(&self) -> bool {
        !self.batch.is_empty()
    }

    /// Returns whether requests wait to be proposed again.
    pub(super) fn has_lost(&self) -> bool {
        !self.lost.is_empty()
    }

    /// Adds a pending request that is proposed by other means, and returns its ID.
    pub(super) fn add_unbatched(&mut self, caller: Caller, deadline: Instant) -> RequestId {
        self.pending.push(caller, deadline)
    }

    /// Keeps the `requests` that were proposed in `term`, in case they are lost with the leader or on the way to it.
    pub(super) fn on_proposed(
        &mut self,
        term: Term,
        forward: Option<ForwardId>,
        requests: Vec<EncodedRequest>,
    ) {
        self.in_flight.push_back(ProposedBatch { term, forward, requests });
    }

    /// Records that messages to `peer` may have been lost.
    pub(super) fn on_unreachable(&mut self, peer: MemberId) {
        let newest = self.in_flight.back().and_then(|batch| batch.forward);
        self.is_forward_due |= newest.is_some_and(|forward| forward.leader == peer);
    }

    /// Returns whether [`Proposals::forward_again`] must be called before another batch is forwarded.
    pub(super) fn is_forward_due(&self) -> bool {
        self.is_forward_due
    }

    /// Repeats the pending requests of the forwarded batches, in their original order.
    #[cold]
    pub(super) fn forward_again(&mut self, raft: &mut Raft) {
        self.is_forward_due = false;
        for batch in &self.in_flight {
            let pending = batch.requests.iter().filter(|(id, _)| self.pending.contains(*id));
            let data: Vec<Bytes> = pending.map(|(_, data)| data.clone()).collect();
            if let Some(forward) = batch.forward.filter(|_| !data.is_empty()) {
                raft.forward_again(forward, data);
            }
        }
    }

    /// Adds the request that `encode` writes to the batch, unless its encoding is longer than `len_max`
    /// bytes. `len_estimate` is the expected length of the encoding; a longer one costs an additional copy.
    pub(super) fn admit(
        &mut self,
        caller: Caller,
        deadline: Instant,
        (len_estimate, len_max): (usize, usize),
        encode: impl FnOnce(&mut BytesMut, RequestId),
    ) -> Result<(), ApiError> {
        let mut own_buffer;
        let buffer = if len_estimate > SHARING_REQUEST_BYTES_MAX {
            own_buffer = BytesMut::with_capacity(len_estimate);
            &mut own_buffer
        } else {
            if self.buffer.capacity() < len_estimate {
                self.buffer = BytesMut::with_capacity(SHARED_BUFFER_BYTES);
            }
            &mut self.buffer
        };
        assert!(buffer.is_empty(), "{} bytes of an earlier request are in the buffer", buffer.len());
        encode(buffer, self.pending.next_id());
        let mut request = buffer.split().freeze();
        if len_estimate > SHARING_REQUEST_BYTES_MAX && request.len() < len_estimate / 2 {
            // The client's message had fields that are not stored. The limits on the log count only lengths,
            // so a short entry must not keep a large buffer alive.
            request = Bytes::copy_from_slice(&request);
        }
        if request.len() > len_max {
            return Err(ApiError::RequestTooLarge);
        }
        self.batch_bytes += request.len();
        self.batch.push((self.pending.push(caller, deadline), request));
        Ok(())
    }

    /// Removes a pending request, and returns its caller.
    pub(super) fn remove(&mut self, id: RequestId) -> Option<Caller> {
        self.pending.remove(id)
    }

    /// Returns whether the pending requests of the batch have more than `bytes_max` bytes. It drops those
    /// that have timed out if they would make a difference.
    pub(super) fn batch_exceeds(&mut self, bytes_max: u64) -> bool {
        if self.batch_bytes as u64 > bytes_max {
            self.batch.retain(|(id, _)| self.pending.contains(*id));
            self.batch_bytes = self.batch.iter().map(|(_, data)| data.len()).sum();
        }
        self.batch_bytes as u64 > bytes_max
    }

    /// Removes and returns the requests of the batch, omitting those that are no longer pending.
    pub(super) fn take_batch(&mut self) -> Vec<EncodedRequest> {
        self.batch_bytes = 0;
        let mut requests = Vec::with_capacity(self.batch.len());
        requests.extend(self.batch.drain(..).filter(|(id, _)| self.pending.contains(*id)));
        requests
    }

    /// Returns the lost requests to propose again. Requests that have timed out are omitted, because their
    /// clients have been informed that they have no effect.
    pub(super) fn take_lost(&mut self) -> Vec<EncodedRequest> {
        let mut lost = std::mem::take(&mut self.lost);
        lost.retain(|(id, _)| self.pending.contains(*id));
        lost
    }

    /// Finds the requests that were lost with an earlier leader. An entry of `applied_term` must have been
    /// applied, and all responses up to it delivered.
    ///
    /// Client requests are queued to be proposed again. The replica's own requests are returned, to be
    /// failed: they were based on what the member knew under the old leader, and it makes new ones if they
    /// are still needed.
    pub(super) fn detect_lost(&mut self, applied_term: u64) -> Vec<RequestId> {
        // Requests are applied in order and time out in order, so a batch is complete when its last request
        // is.
        let is_pending =
            |batch: &ProposedBatch| batch.requests.last().is_some_and(|(id, _)| self.pending.contains(*id));
        while self.in_flight.front().is_some_and(|batch| !is_pending(batch)) {
            self.in_flight.pop_front();
        }
        let mut internal = Vec::new();
        while let Some(batch) = self.in_flight.pop_front_if(|batch| batch.term.0 < applied_term) {
            for (id, request) in batch.requests {
                match self.pending.caller(id) {
                    Some(Caller::Client(_)) => self.lost.push((id, request)),
                    Some(_) => internal.push(id),
                    None => {}
                }
            }
        }
        internal
    }

    /// Cancels the requests of `caller` that have not been proposed yet, and returns their number.
    pub(super) fn withdraw(&mut self, caller: Caller) -> usize {
        let is_from_caller = |id: &RequestId| self.pending.caller(*id) == Some(caller);
        let ids: Vec<RequestId> = self.batch.iter().map(|(id, _)| *id).filter(is_from_caller).collect();
        for id in &ids {
            self.pending.remove(*id);
        }
        ids.len()
    }

    /// Makes sure that the requests whose caller `is_abandoned` are not sent, or not sent again, and returns their IDs.
    /// They remain pending.
    pub(super) fn take_abandoned(&mut self, mut is_abandoned: impl FnMut(Caller) -> bool) -> Vec<RequestId> {
        let mut ids = Vec::new();
        let in_flight = self.in_flight.iter_mut().map(|batch| &mut batch.requests);
        for requests in in_flight.chain([&mut self.lost, &mut self.batch]) {
            let taken =
                requests.extract_if(.., |(id, _)| self.pending.caller(*id).is_some_and(&mut is_abandoned));
            ids.extend(taken.map(|(id, _)| id));
        }
        self.batch_bytes = self.batch.iter().map(|(_, data)| data.len()).sum();
        ids
    }

    /// Returns whether a pending request has been proposed and may therefore still take effect.
    pub(super) fn may_take_effect(&self, id: RequestId) -> bool {
        let is_lost = self.lost.binary_search_by_key(&id, |(id, _)| *id).is_ok();
        !is_lost && self.batch.first().is_none_or(|(first, _)| id < *first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::InternalCall;
    use crate::replica::tests::fixtures::{Clock, client};

    fn admit(
        proposals: &mut Proposals,
        caller: Caller,
        deadline: Instant,
        data: &[u8],
    ) -> Result<(), ApiError> {
        proposals.admit(caller, deadline, (data.len(), 4), |batch, _| batch.extend_from_slice(data))
    }

    #[test]
    fn oversized_and_withdrawn_requests_are_left_out_of_the_batch() {
        let mut proposals = Proposals::new(10);
        let deadline = Clock::new().at(0);
        let revoke = Caller::Internal(InternalCall::LeaseRevoke);
        admit(&mut proposals, revoke, deadline, b"a").unwrap();
        assert_eq!(admit(&mut proposals, client(1), deadline, b"large"), Err(ApiError::RequestTooLarge));
        admit(&mut proposals, client(2), deadline, b"bc").unwrap();
        assert_eq!(proposals.withdraw(revoke), 1);
        assert_eq!(proposals.take_batch(), [(RequestId(11), Bytes::from_static(b"bc"))]);
    }

    #[test]
    fn requests_that_have_timed_out_do_not_fill_the_batch() {
        let mut proposals = Proposals::new(10);
        let deadline = Clock::new().at(0);
        (1..=3).for_each(|call| admit(&mut proposals, client(call), deadline, b"ab").unwrap());
        assert!(proposals.batch_exceeds(4));
        proposals.remove(RequestId(10)).unwrap();
        assert!(!proposals.batch_exceeds(4));
        assert_eq!(proposals.take_batch().len(), 2);
    }

    #[test]
    fn short_entry_does_not_keep_the_buffer_of_a_long_message() {
        let mut proposals = Proposals::new(10);
        proposals.admit(client(1), Clock::new().at(0), (1 << 20, 4), |out, _| out.extend(b"a")).unwrap();
        let (_, entry) = proposals.take_batch().remove(0);
        assert_eq!(entry.try_into_mut().unwrap().capacity(), 1);
    }

    #[test]
    fn only_client_requests_are_proposed_again_after_a_later_term_is_applied() {
        let mut proposals = Proposals::new(10);
        let deadline = Clock::new().at(0);
        admit(&mut proposals, client(1), deadline, b"a").unwrap();
        admit(&mut proposals, Caller::Internal(InternalCall::LeaseRevoke), deadline, b"b").unwrap();
        assert!(!proposals.may_take_effect(RequestId(10)));
        let requests = proposals.take_batch();
        proposals.on_proposed(Term(2), None, requests);

        assert!(proposals.detect_lost(2).is_empty());
        assert!(proposals.may_take_effect(RequestId(10)));
        assert_eq!(proposals.detect_lost(3), [RequestId(11)]);
        assert!(!proposals.may_take_effect(RequestId(10)));
        assert_eq!(proposals.take_lost(), [(RequestId(10), Bytes::from_static(b"a"))]);
    }

    #[test]
    fn requests_stay_intact_whether_or_not_their_length_was_estimated_correctly() {
        let mut proposals = Proposals::new(0);
        let deadline = Clock::new().at(0);
        let lens =
            [0, 100, SHARING_REQUEST_BYTES_MAX, SHARING_REQUEST_BYTES_MAX + 1, SHARED_BUFFER_BYTES + 1];
        let mut expected = Vec::new();
        for (estimate, len) in lens.into_iter().flat_map(|estimate| lens.map(|len| (estimate, len))) {
            let data = vec![expected.len() as u8; len];
            let encode = |out: &mut BytesMut, _| out.extend_from_slice(&data);
            proposals.admit(client(1), deadline, (estimate, usize::MAX), encode).unwrap();
            expected.push((RequestId(expected.len() as u64), Bytes::from(data)));
        }
        assert!(proposals.take_batch() == expected);
    }
}
