//! Compares this member's store with that of one peer, while both serve clients. The parent module draws the conclusions.
//!
//! 1. The member notes its applied index, revision and compaction revision.
//! 2. It asks for the hash of the peer's current revision, to be taken once the peer has applied that index. The peer's
//!    revision cannot be lower than the noted one.
//! 3. It waits for a read index, after which its own revision cannot be lower than the peer's.
//! 4. It hashes the peer's revision, relative to the peer's compaction.
//!
//! The stores *differ* if a bound on the revisions is broken, or if the hashes are not equal. Neither can happen to two
//! members that apply the same log, however far one of them lags.
//!
//! A compaction revision is never evidence, because it changes no key. A member can hash relative to any compaction from
//! its own on, so of two members, the one that has compacted less can always compare. The other one *invites* it to, because
//! it may not have restarted, and tries again after its own next compaction. The invitation is the response
//! [`HashBody::Compacted`] under the complement of the request's ID.

use std::time::Instant;

use raft::{LogIndex, MemberId};
use storage::wal::EntryId;

use crate::mvcc::hash::KvHash;
use crate::replica::integrity::corruption_check::{CorruptionChecker, HashState};
use crate::replica::message::{HashBody, HashOf};
use crate::replica::shared::SharedState;
use crate::types::Revision;

/// How long the first request waits for its response, in election timeouts. The peer may have to catch up, and then hashes
/// its store in the background. The periodic checks wait meanwhile, so a silent peer must not be awaited for ever.
const RESPONSE_TIMEOUTS: u32 = 60;

/// How often the wait for a response doubles when attempts fail.
const RESPONSE_DOUBLINGS_MAX: u32 = 3;

/// How often the pause between two attempts doubles. It begins at an election timeout, and each attempt may cost the peer
/// a hash.
const PAUSE_DOUBLINGS_MAX: u32 = 10;

/// Everything that a step of a comparison works with.
pub(super) struct Comparer<'a> {
    pub now: Instant,
    pub shared: &'a mut SharedState,
    pub checker: &'a mut CorruptionChecker,
    /// The last entry that the log had when the process started.
    pub last_inherited: EntryId,
    /// Whether some peer is known to differ, so that a failed attempt is repeated soon.
    pub is_urgent: bool,
}

/// A hash from the peer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Answer {
    pub request_id: u64,
    pub hash: KvHash,
}

/// A request to the peer, which is repeated until it has a response.
#[derive(Debug)]
struct Request {
    id: u64,
    subject: HashOf,
    send_at: Instant,
    /// The response, which is `Some(None)` if the peer cannot provide the hash.
    response: Option<Option<KvHash>>,
}

/// This member's state at step 1.
#[derive(Clone, Copy, Debug)]
struct Baseline {
    at: Instant,
    index: u64,
    revision: Revision,
    compacted: Revision,
    /// Whether the log had unapplied entries from before the start. Raft takes them for the leader's if their terms are
    /// equal, so they can still make the stores differ.
    has_inherited_entries: bool,
}

/// The invitation to compare, which has no response, and is therefore repeated for some time.
#[derive(Debug)]
struct Invitation {
    request_id: u64,
    send_at: Instant,
    until: Instant,
}

#[derive(Debug)]
enum Step {
    /// The next attempt begins at this time, or when the peer is reachable after it.
    Due(Instant),
    Asking(Baseline, Request),
    /// The answer needs a read index that is requested from now on.
    Answered(Baseline, Answer),
    Reading(Baseline, Answer),
    CaughtUp(Baseline, Answer),
    Hashing(Baseline, Answer),
    Equal(Baseline),
    /// The stores differ. The request is for a hash that can be compared with those of other peers.
    Differs(Answer, Option<Request>),
    /// The peer had not compacted this revision at an index at which this member had. Only another compaction helps.
    CompactedLess(Revision, Invitation),
    /// The stores differ, and an alarm says so.
    Reported,
}

/// The progress of the comparison with one peer.
#[derive(Debug)]
pub(super) struct PeerComparison {
    peer: MemberId,
    step: Step,
    /// The number of attempts without a result since the peer has become reachable.
    failures: u32,
    /// The request ID in the peer's last invitation.
    invited_by: Option<u64>,
    /// When this member first told the peer that it is outvoted, if the peer has been reachable ever since.
    pub told_at: Option<Instant>,
}

impl PeerComparison {
    pub(super) fn new(peer: MemberId, now: Instant) -> PeerComparison {
        PeerComparison { peer, step: Step::Due(now), failures: 0, invited_by: None, told_at: None }
    }

    pub(super) fn is_equal(&self) -> bool {
        matches!(self.step, Step::Equal(_))
    }

    /// Returns the peer's latest hash if its store differs from this member's.
    pub(super) fn difference(&self) -> Option<Answer> {
        if let Step::Differs(answer, _) = self.step { Some(answer) } else { None }
    }

    /// Returns whether an attempt should begin.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        matches!(self.step, Step::Due(at) if at <= now)
    }

    /// Returns whether an attempt has begun and has not ended.
    pub(super) fn is_running(&self) -> bool {
        match &self.step {
            Step::Asking(..) | Step::Answered(..) | Step::Reading(..) => true,
            Step::CaughtUp(..) | Step::Hashing(..) => true,
            Step::Differs(_, request) => request.is_some(),
            Step::Due(_) | Step::Equal(_) | Step::CompactedLess(..) | Step::Reported => false,
        }
    }

    /// Returns whether more is learnt about the peer if it is reachable and gets enough time.
    pub(super) fn is_pending(&self) -> bool {
        self.is_running() || matches!(self.step, Step::Due(_))
    }

    pub(super) fn is_hashing(&self) -> bool {
        matches!(self.step, Step::Hashing(..))
    }

    pub(super) fn needs_read(&self) -> bool {
        matches!(self.step, Step::Answered(..))
    }

    /// Forgets the result, and compares again as soon as possible.
    pub(super) fn repeat(&mut self, now: Instant) {
        self.step = Step::Due(now);
    }

    /// Ends the comparison, because an alarm reports its difference.
    pub(super) fn mark_reported(&mut self) {
        self.step = Step::Reported;
    }

    /// Gives up the attempt or the difference, because the peer may return with other data.
    pub(super) fn on_unreachable(&mut self, now: Instant) {
        if !matches!(self.step, Step::Equal(_) | Step::Reported) {
            *self = PeerComparison::new(self.peer, now);
        }
    }

    /// Handles a response from the peer. `hash` is `None` if it cannot provide one. Returns whether it was awaited.
    pub(super) fn on_response(&mut self, request_id: u64, hash: Option<KvHash>) -> bool {
        match &mut self.step {
            Step::Asking(_, request) | Step::Differs(_, Some(request)) if request.id == request_id => {
                request.response.get_or_insert(hash);
                true
            }
            _ => false,
        }
    }

    /// Handles the peer's invitation to compare, which it may send several times with the same `request_id`.
    pub(super) fn on_invited(&mut self, now: Instant, request_id: u64) {
        if self.invited_by.replace(request_id) != Some(request_id) && self.is_equal() {
            self.repeat(now);
        }
    }

    pub(super) fn on_read_begun(&mut self) {
        if let Step::Answered(baseline, answer) = self.step {
            self.step = Step::Reading(baseline, answer);
        }
    }

    pub(super) fn on_read(&mut self, has_succeeded: bool) {
        match self.step {
            Step::Reading(baseline, answer) if has_succeeded => self.step = Step::CaughtUp(baseline, answer),
            Step::Reading(baseline, answer) => self.step = Step::Answered(baseline, answer),
            _ => {}
        }
    }

    /// Begins an attempt.
    pub(super) fn ask(&mut self, comparer: &mut Comparer<'_>) {
        let SharedState { raft, applies, store, .. } = &*comparer.shared;
        let (index, state, last) =
            (applies.published().index, store.published_state(), comparer.last_inherited);
        let has_inherited_entries =
            index < last.index && raft.term_at(LogIndex(last.index)).is_some_and(|term| term.0 == last.term);
        let (at, revision, compacted) = (comparer.now, state.revision, state.compacted);
        let baseline = Baseline { at, index, revision, compacted, has_inherited_entries };
        self.step = Step::Asking(baseline, Request::new(HashOf::AfterIndex(LogIndex(index)), comparer));
    }

    /// Asks a peer that differs for the hash of `revision`, unless it is being asked already.
    pub(super) fn ask_again(&mut self, revision: Revision, comparer: &mut Comparer<'_>) {
        if let Step::Differs(_, request @ None) = &mut self.step {
            *request = Some(Request::new(HashOf::Revision(revision), comparer).send(self.peer, comparer));
        }
    }

    /// Takes the next step, if it can be taken now. `may_hash` is whether no other comparison computes a local hash.
    pub(super) fn advance(&mut self, may_hash: bool, comparer: &mut Comparer<'_>) {
        let (now, published) = (comparer.now, comparer.shared.store.published_state());
        let response_timeout = comparer.shared.config.election_timeout()
            * (RESPONSE_TIMEOUTS << self.failures.min(RESPONSE_DOUBLINGS_MAX));
        self.step = match std::mem::replace(&mut self.step, Step::Due(now)) {
            Step::Asking(baseline, Request { id, response: Some(Some(hash)), .. }) => {
                let answer = Answer { request_id: id, hash };
                if hash.revision < baseline.revision {
                    Step::Differs(answer, None)
                } else {
                    Step::Answered(baseline, answer)
                }
            }
            Step::Asking(baseline, request)
                if request.response.is_some() || now >= baseline.at + response_timeout =>
            {
                self.fail(comparer)
            }
            Step::Asking(baseline, request) => Step::Asking(baseline, request.send(self.peer, comparer)),
            Step::CaughtUp(_, answer) if published.revision < answer.hash.revision => {
                Step::Differs(answer, None)
            }
            Step::CaughtUp(baseline, answer) if may_hash => self.compare(baseline, answer, comparer),
            Step::Hashing(baseline, answer) => self.compare(baseline, answer, comparer),
            Step::Equal(baseline)
                if baseline.has_inherited_entries
                    && comparer.shared.applies.published().index > baseline.index =>
            {
                Step::Due(now)
            }
            Step::Differs(_, Some(Request { id, response: Some(Some(hash)), .. })) => {
                Step::Differs(Answer { request_id: id, hash }, None)
            }
            // The peer has compacted the revision, so the other peers must be asked for its current one.
            Step::Differs(
                answer,
                Some(Request { subject: HashOf::Revision(_), response: Some(None), .. }),
            ) => {
                let subject = HashOf::AfterIndex(LogIndex(comparer.shared.applies.published().index));
                Step::Differs(answer, Some(Request::new(subject, comparer).send(self.peer, comparer)))
            }
            Step::Differs(_, Some(Request { response: Some(None), .. })) => self.fail(comparer),
            Step::Differs(answer, Some(request)) => {
                Step::Differs(answer, Some(request.send(self.peer, comparer)))
            }
            Step::CompactedLess(compacted, _) if compacted != published.compacted => self.fail(comparer),
            Step::CompactedLess(compacted, invitation) => {
                Step::CompactedLess(compacted, invitation.send(self.peer, comparer))
            }
            step => step,
        };
    }

    /// Begins or continues step 4.
    fn compare(&mut self, baseline: Baseline, answer: Answer, comparer: &mut Comparer<'_>) -> Step {
        let theirs = answer.hash;
        match comparer.checker.request_counterpart(answer.request_id, theirs, &comparer.shared.store) {
            HashState::Pending => Step::Hashing(baseline, answer),
            HashState::Ready(ours) if ours.hash == theirs.hash => {
                self.told_at = None;
                Step::Equal(baseline)
            }
            HashState::Ready(_) => Step::Differs(answer, None),
            HashState::Compacted if theirs.compacted.max(Revision(0)) < baseline.compacted => {
                let (send_at, until) = (comparer.now, comparer.now + comparer.shared.config.request_timeout);
                let invitation = Invitation { request_id: answer.request_id, send_at, until };
                Step::CompactedLess(baseline.compacted, invitation.send(self.peer, comparer))
            }
            HashState::Compacted => self.fail(comparer),
        }
    }

    /// Ends an attempt that has no result.
    fn fail(&mut self, comparer: &Comparer<'_>) -> Step {
        let doublings = if comparer.is_urgent { 0 } else { self.failures.min(PAUSE_DOUBLINGS_MAX) };
        let pause = comparer.shared.config.election_timeout() * (1 << doublings);
        self.failures = self.failures.saturating_add(1);
        Step::Due(comparer.now + pause)
    }
}

impl Invitation {
    /// Sends the invitation to `peer`, if that is due.
    fn send(mut self, peer: MemberId, comparer: &mut Comparer<'_>) -> Invitation {
        if (self.send_at..self.until).contains(&comparer.now) {
            self.send_at = comparer.now + comparer.shared.config.retry_interval();
            comparer.shared.outbox.send_hash(peer, !self.request_id, HashBody::Compacted);
        }
        self
    }
}

impl Request {
    fn new(subject: HashOf, comparer: &mut Comparer<'_>) -> Request {
        Request { id: comparer.checker.next_background_id(), subject, send_at: comparer.now, response: None }
    }

    /// Sends the request to `peer`, if that is due.
    fn send(mut self, peer: MemberId, comparer: &mut Comparer<'_>) -> Request {
        if comparer.now >= self.send_at {
            self.send_at = comparer.now + comparer.shared.config.retry_interval();
            comparer.shared.outbox.send_hash(peer, self.id, HashBody::Request(self.subject));
        }
        self
    }
}
