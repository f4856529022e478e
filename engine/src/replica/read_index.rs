//! Linearizable reads, using Raft's ReadIndex protocol (Raft thesis, section 6.4).
//!
//! A read first joins a *round*, in which the leader confirms with a quorum that it is still the leader. All
//! reads of a round get the same read index, which covers every write that any member has acknowledged. A
//! read resumes when this member has published that index. The replica only makes the read wait; the caller
//! then reads from the published version itself.
//!
//! Every wait has a deadline. Only a read whose index is committed may wait longer, for as long as applying advances.
//!
//! An *optional* read is for a call that must also work without a quorum. It resumes where another read would time
//! out, and it waits for its round only for a short time.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use raft::{Raft, ReadError, ReadRound, ReadState};
use storage::seeded;

use super::event::EventQueue;
use super::{Caller, Event};
use crate::error::ApiError;

/// A read that waits longer than this for its read index is counted as slow, as in etcd.
const SLOW_THRESHOLD: Duration = Duration::from_millis(500);

/// Whether a linearizable read can be served at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadStart {
    /// The read may be served from the published version now. No event follows.
    Ready,
    /// The call will receive [`Event::Resume`] or [`Event::Failed`].
    Waiting,
}

/// The linearizable reads that are waiting.
#[derive(Debug, Default)]
pub(super) struct Reads {
    timeout: Duration,
    /// Reads whose round is unconfirmed, with their deadlines, in ascending order of round.
    awaiting_round: VecDeque<(ReadRound, Caller, Instant)>,
    /// Reads that could not join a round because there is no leader or the member is recovering, with their
    /// deadlines, oldest first.
    awaiting_leader: VecDeque<(Caller, Instant)>,
    /// Reads whose read index is not published yet, with their deadlines, in ascending order of index.
    awaiting_apply: VecDeque<(u64, Caller, Instant)>,
    /// The optional reads among the above, and the time until which each waits for its round.
    optional: BTreeMap<Caller, Instant>,
    /// The newest round that has been confirmed.
    confirmed: ReadRound,
    /// How far applying had got at the last tick, and when that last changed.
    apply_progress: Option<(u64, Instant)>,
    /// When the retry timer for unconfirmed rounds was last started.
    requested_at: Option<Instant>,
    /// The reads of all rounds up to this one have already been counted as slow.
    slow_counted_up_to: Option<ReadRound>,
    slow_count: u64,
    failed_count: u64,
}

impl Reads {
    /// Creates an empty set, in which a read may wait up to `timeout` for its read index.
    pub(super) fn new(timeout: Duration) -> Reads {
        Reads { timeout, ..Reads::default() }
    }

    /// Checks that the reads wait in the order of their rounds.
    pub(super) fn check_invariants(&self) {
        let rounds = || self.awaiting_round.iter().map(|(round, ..)| *round);
        debug_assert!(rounds().is_sorted(), "reads wait for the rounds {:?}", rounds().collect::<Vec<_>>());
        assert!(
            self.awaiting_round.is_empty() || self.requested_at.is_some(),
            "no retry timer runs for round {:?}",
            rounds().next()
        );
    }

    /// Begins a read on a member that has published the entries up to `published_index`.
    pub(super) fn begin(
        &mut self,
        now: Instant,
        caller: Caller,
        raft: &mut Raft,
        published_index: u64,
    ) -> ReadStart {
        seeded!(ReadAtFollower && !raft.is_leader(), return ReadStart::Ready);
        let deadline = now + self.timeout;
        let round = match raft.read_index() {
            Ok(round) => round,
            Err(ReadError::NoLeader | ReadError::Recovering) => {
                self.awaiting_leader.push_back((caller, deadline));
                return ReadStart::Waiting;
            }
        };
        // A single voter confirms the round at once, so its reads are usually served without being queued.
        while let Some(state) = raft.poll_read() {
            self.confirm(state);
            if state.round >= round {
                if state.index.0 <= published_index {
                    return ReadStart::Ready;
                }
                seeded!(ReadBeforeApply, return ReadStart::Ready);
                self.awaiting_apply.push_back((state.index.0, caller, deadline));
                return ReadStart::Waiting;
            }
        }
        if self.awaiting_round.is_empty() {
            self.requested_at = Some(now);
        }
        self.awaiting_round.push_back((round, caller, deadline));
        ReadStart::Waiting
    }

    /// Makes the waiting read of `caller` optional. It stops waiting for its round at `until`.
    pub(super) fn make_optional(&mut self, caller: Caller, until: Instant) {
        self.optional.insert(caller, until);
    }

    /// Returns the newest round that has been confirmed.
    pub(super) fn confirmed_round(&self) -> ReadRound {
        self.confirmed
    }

    /// Assigns the confirmed read index to the reads of all rounds up to `state.round`.
    pub(super) fn confirm(&mut self, state: ReadState) {
        self.confirmed = self.confirmed.max(state.round);
        while let Some((_, caller, deadline)) =
            self.awaiting_round.pop_front_if(|(round, ..)| *round <= state.round)
        {
            self.awaiting_apply.push_back((state.index.0, caller, deadline));
        }
    }

    /// Returns whether [`Reads::release`] would resume a read.
    pub(super) fn can_release(&self, published_index: u64) -> bool {
        self.awaiting_apply.front().is_some_and(|(index, ..)| *index <= published_index)
    }

    /// Resumes the reads whose read index is at most `published_index`.
    pub(super) fn release(&mut self, published_index: u64, events: &mut EventQueue) {
        while let Some((_, call, _)) =
            self.awaiting_apply.pop_front_if(|(index, ..)| *index <= published_index)
        {
            self.optional.remove(&call);
            events.push_back(Event::Resume { call });
        }
    }

    /// Takes the read index from the reads that wait for an uncommitted entry, after the term or the leader
    /// has changed. The next leader may lack that entry, and without writes its log would never grow that long.
    pub(super) fn restart_uncommitted(&mut self, raft: &mut Raft) {
        seeded!(KeepUncommittedReads, return);
        while let Some(state) = raft.poll_read() {
            self.confirm(state);
        }
        let committed = raft.commit_index().0;
        self.awaiting_apply.retain(|&(index, caller, deadline)| {
            if index > committed {
                self.awaiting_leader.push_back((caller, deadline));
            }
            index <= committed
        });
    }

    /// Moves the unconfirmed reads to a round with the new leader, since the previous leader will not
    /// respond.
    ///
    /// etcd fails such reads with "leader changed", so that a client which meets two changes in a row fails.
    /// Here only the replica's own reads fail, because their purpose is to check that this member is still
    /// the leader.
    pub(super) fn on_new_leader(&mut self, now: Instant, raft: &mut Raft, events: &mut EventQueue) {
        let (internal, external): (Vec<_>, Vec<_>) =
            self.take_unconfirmed().partition(|(caller, _)| matches!(caller, Caller::Internal(_)));
        let error = ApiError::LeaderChanged;
        events.extend(internal.into_iter().map(|(call, _)| Event::Failed { call, error }));
        if external.is_empty() {
            return;
        }
        match raft.read_index() {
            Ok(round) => self.assign_round(now, round, external),
            Err(ReadError::NoLeader | ReadError::Recovering) => self.awaiting_leader = external.into(),
        }
    }

    /// Starts another round if a request or its response may have been lost. The new round also confirms the
    /// earlier ones. A round number is never reused (see etcd issue 20418).
    pub(super) fn retry(&mut self, now: Instant, interval: Duration, raft: &mut Raft) {
        if !self.awaiting_leader.is_empty()
            && let Ok(round) = raft.read_index()
        {
            // Since these reads arrived, recovery has ended or the same leader has been found again.
            let in_rounds = self.awaiting_round.drain(..).map(|(_, caller, deadline)| (caller, deadline));
            let reads = self.awaiting_leader.drain(..).chain(in_rounds).collect();
            self.assign_round(now, round, reads);
        }
        let is_due = self.requested_at.is_none_or(|at| now >= at + interval);
        if !self.awaiting_round.is_empty() && is_due {
            self.requested_at = Some(now);
            // If there is no leader, `on_new_leader` restarts the reads later.
            let _ = raft.read_index();
        }
    }

    /// Ends the reads that have waited too long, and counts the slow ones. `committed` is the member's commit index,
    /// and `applied` is a number that changes whenever applying advances.
    pub(super) fn expire(&mut self, now: Instant, (committed, applied): (u64, u64), events: &mut EventQueue) {
        let counted =
            self.awaiting_round.partition_point(|(round, ..)| Some(*round) <= self.slow_counted_up_to);
        let slow_deadline = now + self.timeout.saturating_sub(SLOW_THRESHOLD);
        let slow = self.awaiting_round.partition_point(|(.., deadline)| *deadline <= slow_deadline);
        if slow > counted {
            self.slow_count += (slow - counted) as u64;
            self.slow_counted_up_to = Some(self.awaiting_round[slow - 1].0);
        }
        let advanced_at =
            self.apply_progress.filter(|(before, _)| *before == applied).map_or(now, |(_, at)| at);
        self.apply_progress = Some((applied, advanced_at));
        let is_applying = now < advanced_at + self.timeout;

        let Reads { awaiting_round, awaiting_leader, awaiting_apply, optional, failed_count, .. } = self;
        let mut must_wait = |call: Caller, deadline: Instant, has_index: bool| {
            let until =
                optional.get(&call).filter(|_| !has_index).map_or(deadline, |until| deadline.min(*until));
            if now >= until && optional.remove(&call).is_some() {
                events.push_back(Event::Resume { call });
            } else if now >= until {
                *failed_count += 1;
                events.push_back(Event::Failed { call, error: ApiError::Timeout });
            }
            now < until
        };
        awaiting_round.retain(|&(_, call, deadline)| must_wait(call, deadline, false));
        awaiting_leader.retain(|&(call, deadline)| must_wait(call, deadline, false));
        awaiting_apply.retain(|&(index, call, deadline)| {
            (index <= committed && is_applying) || must_wait(call, deadline, true)
        });
    }

    /// Fails every waiting read with `error`.
    pub(super) fn fail_all(&mut self, error: ApiError, events: &mut EventQueue) {
        events.extend(self.take_unconfirmed().map(|(call, _)| Event::Failed { call, error }));
        events.extend(self.awaiting_apply.drain(..).map(|(_, call, _)| Event::Failed { call, error }));
        self.optional.clear();
    }

    /// Returns how many reads were slow to get their read index, and how many timed out.
    pub(super) fn slow_and_failed(&self) -> (u64, u64) {
        (self.slow_count, self.failed_count)
    }

    /// Makes `reads` the only members of `round`, and restarts the retry timer.
    fn assign_round(&mut self, now: Instant, round: ReadRound, reads: Vec<(Caller, Instant)>) {
        assert!(self.awaiting_round.is_empty(), "{} reads would be lost", self.awaiting_round.len());
        self.requested_at = Some(now);
        self.awaiting_round = reads.into_iter().map(|(caller, deadline)| (round, caller, deadline)).collect();
    }

    /// Removes the reads that have no read index yet. Reads that have joined a round come first, since they
    /// are older.
    fn take_unconfirmed(&mut self) -> impl Iterator<Item = (Caller, Instant)> {
        let in_rounds = self.awaiting_round.drain(..).map(|(_, caller, deadline)| (caller, deadline));
        in_rounds.chain(self.awaiting_leader.drain(..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::InternalCall;
    use crate::replica::tests::fixtures::{Clock, client, follower, leader, take_outcomes};

    #[test]
    fn read_without_a_leader_fails_at_its_deadline() {
        let (clock, mut events) = (Clock::new(), EventQueue::new());
        let mut reads = Reads::new(Duration::from_secs(1));
        assert_eq!(reads.begin(clock.at(0), client(1), &mut follower(), 0), ReadStart::Waiting);
        reads.expire(clock.at(999), (0, 0), &mut events);
        assert!(events.is_empty());
        reads.expire(clock.at(1000), (0, 0), &mut events);
        assert_eq!(take_outcomes(&mut events), [(client(1), Err(ApiError::Timeout))]);
        assert_eq!(reads.slow_and_failed(), (0, 1));
    }

    #[test]
    fn new_leader_keeps_client_reads_and_fails_leadership_checks() {
        let (clock, mut events) = (Clock::new(), EventQueue::new());
        let mut reads = Reads::new(Duration::from_secs(1));
        let check = Caller::Internal(InternalCall::LeaseForwarder(0));
        for caller in [client(1), check, Caller::View(2)] {
            reads.begin(clock.at(0), caller, &mut follower(), 0);
        }
        reads.on_new_leader(clock.at(10), &mut leader(), &mut events);
        assert_eq!(take_outcomes(&mut events), [(check, Err(ApiError::LeaderChanged))]);

        reads.confirm(ReadState { round: reads.awaiting_round[0].0, index: raft::LogIndex(5) });
        reads.release(4, &mut events);
        assert!(events.is_empty());
        reads.release(5, &mut events);
        assert_eq!(take_outcomes(&mut events), [(client(1), Ok(())), (Caller::View(2), Ok(()))]);
    }

    /// Returns the second at which a read ends, and its outcome. `index` is its read index, if it gets one. The commit
    /// index is 5, and applying advances for the first ten seconds.
    fn end_of(index: Option<u64>, is_optional: bool) -> (u64, Result<(), ApiError>) {
        let (clock, mut events) = (Clock::new(), EventQueue::new());
        let mut reads = Reads::new(Duration::from_secs(7));
        assert_eq!(reads.begin(clock.at(0), client(1), &mut leader(), 0), ReadStart::Waiting);
        if is_optional {
            reads.make_optional(client(1), clock.at(2000));
        }
        index.into_iter().for_each(|at| {
            reads.confirm(ReadState { round: ReadRound(u64::MAX), index: raft::LogIndex(at) })
        });
        let outcome = |second: u64| {
            reads.expire(clock.at(second * 1000), (5, second.min(10)), &mut events);
            take_outcomes(&mut events).pop().map(|(_, outcome)| (second, outcome))
        };
        (0..60).find_map(outcome).expect("every wait has a deadline")
    }

    #[test]
    fn read_outlasts_its_deadline_only_while_its_committed_index_is_being_applied() {
        for (index, second) in [(None, 7), (Some(6), 7), (Some(5), 17)] {
            assert_eq!(end_of(index, false), (second, Err(ApiError::Timeout)));
        }
    }

    #[test]
    fn optional_read_resumes_early_without_a_quorum_and_never_times_out() {
        for (index, second) in [(None, 2), (Some(6), 7), (Some(5), 17)] {
            assert_eq!(end_of(index, true), (second, Ok(())));
        }
    }
}
