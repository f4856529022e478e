//! Verifies the store of a member that was imported from etcd or repaired, before the member serves clients.
//!
//! Members are imported at different log indexes, so etcd may have applied an entry on one member and Kontiki
//! on another. If the two decide it differently, the stores differ although the logs are equal. A repair also
//! relies on equal log positions meaning equal data, in a directory that has just proved unreliable. Such an
//! *unverified* member therefore compares its store with that of a verified one:
//!
//! 1. It waits for a read index, and notes its applied index, revision and compaction revision.
//! 2. It asks for the hash of a peer's current revision, to be taken once the peer has applied that index.
//!    The peer's revisions cannot be lower than the noted ones.
//! 3. It waits for another read index, after which its own revisions cannot be lower than the peer's.
//! 4. It hashes the peer's revision. If a compaction has made the hashes incomparable, it starts again.
//!
//! The bounds in steps 2 and 3 matter when the last entry took a revision on only one member, which the hash
//! of a common revision would not show.
//!
//! A follower or a learner asks the leader. An unverified leader asks all of its peers, because an earlier
//! leader may have served from its own store. If a majority of the voters is unverified and no peer that is
//! up is verified, the leader's store becomes the reference for the cluster. A peer that needs a snapshot in order
//! to catch up has no hash to compare, and counts as down.

use std::collections::BTreeSet;
use std::time::Instant;

use raft::{LogIndex, MemberId, Term};
use storage::sched::Task;
use storage::seeded;

use super::compaction_hash::CompactionHasher;
use super::corruption_check::{CorruptionChecker, HashState};
use crate::mvcc::hash::KvHash;
use crate::replica::message::{HashBody, HashOf};
use crate::replica::peers::liveness::PeerLiveness;
use crate::replica::shared::SharedState;
use crate::replica::snapshot::send::SnapshotSender;
use crate::replica::{Caller, Fatal, InternalCall, ReadStart};
use crate::types::Revision;

/// The progress of a member's verification.
#[derive(Debug, Default)]
pub(super) struct Verification {
    step: Step,
    /// Whether the store was unverified because of an import when the member was opened.
    is_import: bool,
}

#[derive(Debug, Default)]
enum Step {
    AwaitingLeader,
    /// A read index is pending. The hash is the peer's, if it has been received.
    Reading(Option<KvHash>),
    /// The read index has been applied.
    CaughtUp(Option<KvHash>),
    Asking(HashRequest),
    /// The local counterpart of the peer's hash is being computed.
    Hashing {
        request_id: u64,
        theirs: KvHash,
    },
    #[default]
    Verified,
}

/// The request of step 2.
#[derive(Debug)]
struct HashRequest {
    id: u64,
    term: Term,
    /// The index that the peer must have applied.
    index: LogIndex,
    /// This member's revision and compaction revision at `index`.
    revisions: (Revision, Revision),
    started_at: Instant,
    sent_at: Option<Instant>,
    /// The peers that have responded that they are unverified too.
    unverified_peers: BTreeSet<MemberId>,
    response: Option<KvHash>,
}

impl Verification {
    /// Starts the verification of a store that was imported from etcd.
    pub(super) fn require_after_import(&mut self) {
        self.is_import = true;
        self.step = Step::AwaitingLeader;
    }

    /// Starts the verification again, because the member is being repaired.
    pub(super) fn require(&mut self) {
        seeded!(ServeUnverifiedRepair, return);
        self.is_import &= !self.is_verified();
        self.step = Step::AwaitingLeader;
    }

    pub(super) fn is_pending_after_import(&self) -> bool {
        !self.is_verified() && self.is_import
    }

    pub(super) fn is_pending_after_repair(&self) -> bool {
        !self.is_verified() && !self.is_import
    }

    pub(super) fn is_verified(&self) -> bool {
        matches!(self.step, Step::Verified)
    }

    /// Returns whether the check can continue without further input.
    pub(super) fn has_work(&self) -> bool {
        matches!(self.step, Step::CaughtUp(_))
    }

    /// Handles the outcome of the check's read index request.
    pub(super) fn on_read(&mut self, has_succeeded: bool) {
        if let Step::Reading(theirs) = self.step {
            self.step = if has_succeeded { Step::CaughtUp(theirs) } else { Step::AwaitingLeader };
        }
    }

    /// Handles the hash with which a peer has responded.
    pub(super) fn on_hash(&mut self, request_id: u64, hash: KvHash) {
        if let Some(request) = self.pending_request(request_id) {
            request.response = Some(hash);
        }
    }

    /// Handles a peer's response that it is unverified too.
    pub(super) fn on_peer_unverified(&mut self, from: MemberId, request_id: u64) {
        if let Some(request) = self.pending_request(request_id) {
            request.unverified_peers.insert(from);
        }
    }

    fn pending_request(&mut self, request_id: u64) -> Option<&mut HashRequest> {
        match &mut self.step {
            Step::Asking(request) if request.id == request_id => Some(request),
            _ => None,
        }
    }

    /// Takes the next step, if it can be taken now.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal::Corrupt`] if the store differs from a verified member's, so that it is replaced like
    /// a damaged one.
    pub(super) fn advance(&mut self, now: Instant, mut verifier: Verifier<'_>) -> Result<(), Fatal> {
        let step = std::mem::replace(&mut self.step, Step::AwaitingLeader);
        let had_begun = !matches!(step, Step::AwaitingLeader);
        self.step = verifier.next_step(now, step)?;
        // A verification that must start again need not wait for a tick.
        verifier.shared.needs_iteration |= had_begun && matches!(self.step, Step::AwaitingLeader);
        Ok(())
    }
}

/// Everything that a step of the verification works with.
pub(super) struct Verifier<'a> {
    pub shared: &'a mut SharedState,
    pub checker: &'a mut CorruptionChecker,
    pub hasher: &'a CompactionHasher,
    pub liveness: &'a PeerLiveness,
    pub snapshots: &'a SnapshotSender,
}

impl Verifier<'_> {
    fn next_step(&mut self, now: Instant, step: Step) -> Result<Step, Fatal> {
        let state = self.shared.store.published_state();
        let revisions = (state.revision, state.compacted);
        Ok(match step {
            Step::AwaitingLeader if self.shared.raft.leader().is_some() => self.read(now, None),
            Step::CaughtUp(None) if !self.shared.has_other_voters() => Step::Verified,
            Step::CaughtUp(None) => {
                let request = HashRequest {
                    id: self.checker.next_request_id(),
                    term: self.shared.raft.term(),
                    index: LogIndex(self.shared.applies.published().index),
                    revisions,
                    started_at: now,
                    sent_at: None,
                    unverified_peers: BTreeSet::new(),
                    response: None,
                };
                self.ask_for_hash(now, request)
            }
            Step::Asking(HashRequest { response: Some(theirs), revisions, .. }) => {
                check_order(revisions, (theirs.revision, theirs.compacted))?;
                self.read(now, Some(theirs))
            }
            Step::Asking(request) if request.term != self.shared.raft.term() => Step::AwaitingLeader,
            Step::Asking(request) => self.ask_for_hash(now, request),
            Step::CaughtUp(Some(theirs)) => {
                check_order((theirs.revision, theirs.compacted), revisions)?;
                let request_id = self.checker.next_request_id();
                self.compare_with(request_id, theirs)?
            }
            Step::Hashing { request_id, theirs } => self.compare_with(request_id, theirs)?,
            step @ (Step::AwaitingLeader | Step::Reading(_) | Step::Verified) => step,
        })
    }

    fn read(&mut self, now: Instant, theirs: Option<KvHash>) -> Step {
        let caller = Caller::Internal(InternalCall::Verification);
        match self.shared.begin_read(now, caller) {
            ReadStart::Ready => Step::CaughtUp(theirs),
            ReadStart::Waiting => Step::Reading(theirs),
        }
    }

    /// Sends `request` to the peers that may be verified, if that is due.
    fn ask_for_hash(&mut self, now: Instant, mut request: HashRequest) -> Step {
        assert_eq!(request.term, self.shared.raft.term(), "{request:?} is from another term");
        assert!(request.response.is_none(), "{request:?} already has its response");
        let mut peers: Vec<MemberId> = self.shared.raft.leader().into_iter().collect();
        if self.shared.raft.is_leader() {
            // A new leader may not have had a message from a peer that is running.
            let is_early = now < request.started_at + self.shared.config.election_timeout();
            let liveness = self.liveness;
            peers = self.shared.raft.conf_state().members().collect();
            peers.retain(|peer| {
                *peer != self.shared.config.member && !request.unverified_peers.contains(peer)
            });
            let is_up =
                |peer: &MemberId| !liveness.is_down(now, *peer) || (is_early && liveness.is_connected(*peer));
            let can_respond = |peer: &MemberId| {
                let mut is_stuck = self.snapshots.is_withheld_from(*peer);
                seeded!(AwaitHashOfLaggingPeer, is_stuck = false);
                is_up(peer) && !is_stuck
            };
            // A leader that has lost contact with its quorum has learnt nothing about the other stores.
            let voters = &self.shared.raft.conf_state().voters;
            let unverified_count = voters.iter().filter(|voter| !peers.contains(voter)).count();
            if !peers.iter().any(can_respond) && 2 * unverified_count > voters.len() {
                return Step::Verified;
            }
        }
        if request.sent_at.is_none_or(|at| now >= at + self.shared.config.heartbeat) {
            request.sent_at = Some(now);
            for peer in peers {
                self.shared.outbox.send_hash(
                    peer,
                    request.id,
                    HashBody::Request(HashOf::AfterIndex(request.index)),
                );
            }
        }
        Step::Asking(request)
    }

    fn compare_with(&mut self, request_id: u64, theirs: KvHash) -> Result<Step, Fatal> {
        let subject = HashOf::Revision(theirs.revision);
        match self.checker.request_hash(
            self.shared.config.member,
            request_id,
            subject,
            Task::Verification,
            &self.shared.store,
            self.hasher,
        ) {
            HashState::Pending => Ok(Step::Hashing { request_id, theirs }),
            HashState::Ready(ours) if ours == theirs => Ok(Step::Verified),
            HashState::Ready(ours) if ours.compacted == theirs.compacted => Err(mismatch(&format!(
                "revision {} has the hash {} here and {} there",
                ours.revision.0, ours.hash, theirs.hash
            ))),
            HashState::Ready(_) | HashState::Compacted => Ok(Step::AwaitingLeader),
        }
    }
}

/// Checks that a revision and a compaction revision have not decreased between two points of the log, which
/// were observed on different members. The compaction revision of a store that was never compacted is not
/// positive.
fn check_order(earlier: (Revision, Revision), later: (Revision, Revision)) -> Result<(), Fatal> {
    if earlier.0 <= later.0 && earlier.1 <= later.1.max(Revision(0)) {
        return Ok(());
    }
    Err(mismatch(&format!(
        "one of them reached revision {} and compaction {}, and the other only {} and {}",
        earlier.0.0, earlier.1.0, later.0.0, later.1.0
    )))
}

fn mismatch(detail: &str) -> Fatal {
    Fatal::Corrupt(format!("the imported or repaired data differs from that of another member: {detail}"))
}
