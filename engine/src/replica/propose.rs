//! Writes on their way to the log: admitted and encoded once, proposed as one batch a turn, here or by way of the
//! leader, and answered when they are applied or their time is up.
//!
//! A write happens once. One that was lost on the way to the leader, or with a leader, cannot be told from one that is only
//! late, until an entry of a later term is applied: terms only rise along the log, and a leader takes nothing that was sent
//! in an earlier one, so what was proposed before and has not happened by then never will. It is proposed again, and
//! its client notices a pause at most. (etcd lets it time out.) Whose time is up before that hears that the outcome is
//! unknown. Without a leader the batch waits for one, and for a history that is behind; what waits there too long was never
//! proposed.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use foldhash::HashMap;
use raft::{EntryKind, ProposeError, Term};

use super::write_timings::Passages;
use super::{CallId, Event, Replica};
use crate::apply::Answer;
use crate::auth::By;
use crate::command::{self, RequestId};
use crate::error::ApiError;
use crate::request::Write;

/// Bytes that etcd's internal request adds to the client's message when it decides whether it is too large: header,
/// request id, and the field the message stands in.
const PROPOSAL_OVERHEAD: usize = 20;

/// Admitted and not answered.
#[derive(Debug)]
pub struct Proposals {
    /// Requests of the current batch, encoded one behind the other.
    batch: Vec<u8>,
    /// Where each ends.
    ends: Vec<(usize, RequestId)>,
    next: u64,
    waiting: HashMap<RequestId, CallId>,
    /// When their time is up, oldest first.
    deadlines: VecDeque<(Instant, RequestId)>,
    /// Proposed with others around who may take over, oldest first.
    sent: VecDeque<Sent>,
    /// Proposed in vain, ascending.
    lost: Vec<(RequestId, Bytes)>,
    /// When they passed the log.
    pub passages: Passages,
    /// Writes that were admitted and had no effect as far as their callers know.
    pub failed: u64,
    /// Something was proposed since the log was last polled.
    pub were_made: bool,
}

/// Requests proposed together.
#[derive(Debug)]
struct Sent {
    term: Term,
    requests: Vec<(RequestId, Bytes)>,
}

impl Proposals {
    /// None yet; ids count up from `first`, which no other start of any member comes near.
    pub fn new(first: u64) -> Proposals {
        Proposals {
            batch: Vec::new(),
            ends: Vec::new(),
            next: first,
            waiting: HashMap::default(),
            deadlines: VecDeque::new(),
            sent: VecDeque::new(),
            lost: Vec::new(),
            passages: Passages::default(),
            failed: 0,
            were_made: false,
        }
    }

    /// How many wait.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Takes a request on that `encode` writes behind those of the batch, unless it is longer than `len_max` there.
    fn admit(
        &mut self,
        call: CallId,
        deadline: Instant,
        len_max: usize,
        encode: impl FnOnce(&mut Vec<u8>, RequestId),
    ) -> Result<(), ApiError> {
        let start = self.batch.len();
        encode(&mut self.batch, RequestId(self.next));
        if self.batch.len() - start > len_max {
            self.batch.truncate(start);
            return Err(ApiError::RequestTooLarge);
        }
        let id = self.expect(call, deadline);
        self.ends.push((self.batch.len(), id));
        Ok(())
    }

    /// Takes a request on that goes its own way.
    pub fn expect(&mut self, call: CallId, deadline: Instant) -> RequestId {
        let id = RequestId(self.next);
        self.next += 1;
        self.waiting.insert(id, call);
        self.deadlines.push_back((deadline, id));
        id
    }

    /// All that wait, oldest first.
    pub fn all_waiting(&self) -> Vec<RequestId> {
        let waits = |(_, id): &(Instant, RequestId)| self.waiting.contains_key(id).then_some(*id);
        self.deadlines.iter().filter_map(waits).collect()
    }

    /// The batch, cut into requests; those whose time is up are not proposed any more.
    fn take(&mut self) -> Vec<(RequestId, Bytes)> {
        let bytes = Bytes::from(std::mem::take(&mut self.batch));
        let mut from = 0;
        let mut requests = Vec::with_capacity(self.ends.len());
        for (end, id) in self.ends.drain(..) {
            let request = bytes.slice(std::mem::replace(&mut from, end)..end);
            if self.waiting.contains_key(&id) {
                requests.push((id, request));
            }
        }
        requests
    }

    /// What is to be proposed again; whose time is up was told that it never happens.
    fn take_lost(&mut self) -> Vec<(RequestId, Bytes)> {
        let mut lost = std::mem::take(&mut self.lost);
        lost.retain(|(id, _)| self.waiting.contains_key(id));
        lost
    }

    /// Forgets batches that nobody waits for any more.
    fn forget_answered(&mut self) {
        // Answers come in order, and time is up in order.
        let waits = |sent: &Sent| sent.requests.last().is_some_and(|(id, _)| self.waiting.contains_key(id));
        while self.sent.front().is_some_and(|sent| !waits(sent)) {
            self.sent.pop_front();
        }
    }

    /// Forgets requests of `call` that are still in the batch. Returns how many.
    pub fn withdraw(&mut self, call: CallId) -> usize {
        let of_call = |id: &RequestId| self.waiting.get(id) == Some(&call);
        let ids: Vec<RequestId> = self.ends.iter().map(|(_, id)| *id).filter(of_call).collect();
        for id in &ids {
            self.waiting.remove(id);
        }
        ids.len()
    }

    /// Whether a request that waits was proposed, and may still happen.
    fn was_proposed(&self, id: RequestId) -> bool {
        let is_lost = self.lost.binary_search_by_key(&id, |(id, _)| *id).is_ok();
        !is_lost && self.ends.first().is_none_or(|(_, first)| id < *first)
    }
}

impl Replica {
    /// Takes a write of the member's own on. Its answer comes as one [`Event::Answer`].
    ///
    /// `message_len` is the length of the client's message, for the size limit. Errors: the request is refused and has
    /// no effect.
    pub fn propose(
        &mut self,
        now: Instant,
        call: CallId,
        write: &Write<'_>,
        message_len: usize,
    ) -> Result<(), ApiError> {
        self.propose_by(now, call, By::Member, write, message_len)
    }

    /// The same for somebody else. Whether it may have what it asks for is judged when the write is applied.
    pub fn propose_by(
        &mut self,
        now: Instant,
        call: CallId,
        by: By<'_>,
        write: &Write<'_>,
        message_len: usize,
    ) -> Result<(), ApiError> {
        if self.stopping || self.is_removed() {
            return Err(ApiError::Stopped);
        }
        if message_len + PROPOSAL_OVERHEAD > self.config.request_bytes_max {
            return Err(ApiError::RequestTooLarge);
        }
        // Only a batch that waits becomes large.
        if self.proposals.batch.len() as u64 > self.config.raft.uncommitted_bytes_max {
            return Err(ApiError::TooManyRequests);
        }
        let deadline = now + self.config.request_timeout;
        // Many small operations in one transaction are longer here than in the client's message.
        let len_max = self.config.wal.entry_bytes_max;
        self.proposals.admit(call, deadline, len_max, |batch, id| command::encode(batch, id, by, write))
    }

    pub(super) fn propose_batch(&mut self, now: Instant) {
        if self.raft.takes_proposals() && !self.is_history_behind() {
            let lost = self.proposals.take_lost();
            self.propose_requests(lost);
            let requests = self.proposals.take();
            let first = requests.first().map(|(id, _)| *id);
            let last = self.propose_requests(requests);
            if let (Some(first), Some(last)) = (first, last.filter(|_| self.raft.is_leader())) {
                self.pump_raft();
                self.proposals.passages.push(now, first, last, self.pushed.0);
            }
        }
        self.pump_raft();
    }

    /// Whether the disk takes the log and not the history as fast: what is not written stays in memory. A full disk takes
    /// nothing, and there the alarm must pass, and what makes room.
    pub(super) fn is_history_behind(&self) -> bool {
        self.holds_unwritten() && !self.store.history().is_full()
    }

    fn holds_unwritten(&self) -> bool {
        self.store.history().unwritten_bytes() > self.config.history_unwritten_max
    }

    /// Whether entries and proposals of other members should wait where they are, because memory holds enough that is not
    /// written. A leader takes them on a full disk, too: what makes room is among them.
    pub fn is_overfull(&self) -> bool {
        self.holds_unwritten() && !(self.store.history().is_full() && self.raft.is_leader())
    }

    /// Proposes all that raft admits, and refuses the rest. Returns the last one admitted.
    fn propose_requests(&mut self, mut requests: Vec<(RequestId, Bytes)>) -> Option<RequestId> {
        if requests.is_empty() {
            return None;
        }
        self.proposals.were_made = true;
        let data = requests.iter().map(|(_, request)| request.clone());
        let (admitted, error) = if self.raft.is_leader() {
            match self.raft.propose(data) {
                Ok(proposed) => {
                    ((proposed.last.0 + 1 - proposed.first.0) as usize, ApiError::TooManyRequests)
                }
                Err(error) => (0, refusal(error)),
            }
        } else {
            match self.raft.forward(EntryKind::Normal, data.collect()) {
                Ok(()) => (requests.len(), ApiError::TooManyRequests),
                Err(error) => (0, refusal(error)),
            }
        };
        for (id, _) in requests.split_off(admitted) {
            self.refuse(id, error);
        }
        let last = requests.last().map(|(id, _)| *id);
        if last.is_some() && self.raft.conf_state().members().nth(1).is_some() {
            self.proposals.sent.push_back(Sent { term: self.raft.term(), requests });
        }
        last
    }

    /// An entry of `term` was applied, and all answers up to it have left: what was proposed before and has none was lost
    /// with its leader.
    ///
    /// Only clients' requests are proposed again. The member's own follow from what it knew as a leader, or as the
    /// follower of one, and it makes new ones.
    pub(super) fn find_lost_proposals(&mut self, term: u64) {
        self.proposals.forget_answered();
        while let Some(sent) = self.proposals.sent.pop_front_if(|sent| sent.term.0 < term) {
            for (id, request) in sent.requests {
                match self.proposals.waiting.get(&id) {
                    Some(call) if call.is_drivers() => self.proposals.lost.push((id, request)),
                    Some(_) => self.refuse(id, ApiError::Timeout),
                    None => {}
                }
            }
        }
    }

    pub(super) fn refuse(&mut self, id: RequestId, error: ApiError) {
        // Whoever is told to come back later has not failed, as in etcd.
        self.proposals.failed += u64::from(error != ApiError::TooManyRequests);
        self.answer(id, Err(error));
    }

    /// Tells whoever waits; false if nobody does. Without a call it is another member's request, a replayed one, or one
    /// whose time was up.
    pub(super) fn answer(&mut self, id: RequestId, answer: Answer) -> bool {
        self.changes.forget(id);
        match self.proposals.waiting.remove(&id) {
            None => return false,
            Some(CallId::LESSOR) => self.lessor.on_revoke_answered(answer.is_ok()),
            Some(CallId::NO_SPACE) => self.raises_no_space = false,
            Some(CallId::NOTES) => self.lessor.on_notes_answered(answer.is_ok()),
            Some(call) => {
                let passage = self.proposals.passages.of(id);
                self.events.push_back(Event::Answer { call, answer, passage });
            }
        }
        true
    }

    /// Refuses those whose time is up: what became of them is unknown, unless they were never proposed.
    pub(super) fn expire_proposals(&mut self, now: Instant) {
        while let Some(&(deadline, id)) = self.proposals.deadlines.front() {
            let answered = !self.proposals.waiting.contains_key(&id);
            if !answered && deadline > now {
                break;
            }
            self.proposals.deadlines.pop_front();
            if answered {
                continue;
            }
            let error = if !self.changes.withdraw(id) && self.proposals.was_proposed(id) {
                self.leadership.explain_timeout(&self.config, deadline - self.config.request_timeout)
            } else {
                ApiError::DeadlineExceeded
            };
            self.refuse(id, error);
        }
    }
}

fn refusal(error: ProposeError) -> ApiError {
    match error {
        ProposeError::TooManyRequests => ApiError::TooManyRequests,
        ProposeError::NotLeader { .. }
        | ProposeError::Transferring
        | ProposeError::ConfChangePending
        | ProposeError::LeaderNotReady
        | ProposeError::Refused(_) => unreachable!("{error:?} of a proposal that would be taken"),
    }
}
