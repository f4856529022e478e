//! Helpers for tests that run member 1 alone. They create the member in a given state, build the messages of
//! its peers, and inspect its replies.

pub(super) use bytes::Bytes;
pub(super) use raft::{
    AppendOutcome, ConfChange, ConfChangeError, ConfChangeOp, ConfState, Config, Entry, EntryKind, HardState,
    LogIndex, MemberId, Message, Payload, ProposeError, Raft, ReadError, ReadRound, RecoveryTarget, Restored,
    Role, SnapshotMeta, StepError, Term, TransferError, cases,
};

/// Returns entries with the given terms, starting at index 1.
pub(super) fn entries(terms: &[u64]) -> Vec<Entry> {
    entries_from(1, terms)
}

/// Returns entries with the given terms, starting at index `first`.
pub(super) fn entries_from(first: u64, terms: &[u64]) -> Vec<Entry> {
    let entry = |(i, &term): (usize, &u64)| Entry {
        term: Term(term),
        index: LogIndex(first + i as u64),
        kind: EntryKind::Normal,
        data: Bytes::from(format!("{term}")),
    };
    terms.iter().enumerate().map(entry).collect()
}

/// Returns member 1 of a cluster with `voters` voters. It is in `term`, and its durable entries have the
/// terms in `log_terms`.
pub(super) fn member_with(config: Config, voters: u64, term: u64, log_terms: &[u64]) -> Raft {
    let restored = Restored {
        hard_state: HardState { term: Term(term), ..HardState::default() },
        conf_state: ConfState::new((1..=voters).map(MemberId), []),
        entries: entries(log_terms),
        ..Restored::default()
    };
    Raft::new(config, restored).unwrap()
}

/// Returns member 1 with the default settings, as a follower in `term`. The voters are members 1 to `voters`,
/// and the log has one durable entry for each term in `log_terms`.
///
/// For example, `member(3, 5, &[1, 5])` is one of three voters and is in term 5. Its entry 1 is from term 1,
/// and its entry 2 is from term 5.
pub(super) fn member(voters: u64, term: u64, log_terms: &[u64]) -> Raft {
    member_with(Config::new(MemberId(1), 3), voters, term, log_terms)
}

/// Returns settings without pre-vote, so that `campaign` makes the member a candidate immediately.
pub(super) fn config_without_pre_vote() -> Config {
    Config { pre_vote: false, ..Config::new(MemberId(1), 3) }
}

/// Returns member 1 as a candidate in `term`. The arguments are as for [`member`].
pub(super) fn candidate(voters: u64, term: u64, log_terms: &[u64]) -> Raft {
    let mut raft = member_with(config_without_pre_vote(), voters, term - 1, log_terms);
    raft.campaign();
    run(&mut raft);
    raft
}

/// Returns member 1 as the leader of `term`. Its log has entries with the terms in `log_terms`, followed by
/// its no-op entry.
pub(super) fn leader(voters: u64, term: u64, log_terms: &[u64]) -> Raft {
    leader_with(config_without_pre_vote(), voters, term, log_terms)
}

/// Works like [`leader`], but uses `config`, in which pre-vote must be disabled.
pub(super) fn leader_with(config: Config, voters: u64, term: u64, log_terms: &[u64]) -> Raft {
    let mut raft = member_with(config, voters, term - 1, log_terms);
    raft.campaign();
    run(&mut raft);
    for voter in 2..=voters / 2 + 1 {
        step(&mut raft, voter, term, vote_reply(true));
    }
    assert!(raft.is_leader());
    raft
}

/// Completes every write, applies every committed entry, and returns the messages that were sent.
pub(super) fn run(raft: &mut Raft) -> Vec<Message> {
    let mut sent = Vec::new();
    loop {
        sent.extend(std::iter::from_fn(|| raft.poll_message()));
        if let Some(write) = raft.poll_append() {
            raft.persisted(write.position);
        } else if let Some(batch) = raft.poll_committed(u64::MAX) {
            raft.applied(batch.last().unwrap().index);
        } else {
            return sent;
        }
    }
}

/// Delivers a message from member `from` to member 1, and returns the messages sent as a result.
pub(super) fn step(raft: &mut Raft, from: u64, term: u64, payload: Payload) -> Vec<Message> {
    deliver(raft, from, term, payload);
    run(raft)
}

/// Delivers a message from member `from` to member 1, but completes no write and applies no entry.
pub(super) fn deliver(raft: &mut Raft, from: u64, term: u64, payload: Payload) {
    raft.step(Message { from: MemberId(from), to: MemberId(1), term: Term(term), payload }).unwrap();
}

/// Advances the clock by `times` ticks, and returns the messages sent as a result.
pub(super) fn tick(raft: &mut Raft, times: u32) -> Vec<Message> {
    (0..times).for_each(|_| raft.tick());
    run(raft)
}

pub(super) fn vote(last_index: u64, last_term: u64) -> Payload {
    Payload::Vote { last_index: LogIndex(last_index), last_term: Term(last_term), transfer: false }
}

pub(super) fn pre_vote(last_index: u64, last_term: u64) -> Payload {
    Payload::PreVote { last_index: LogIndex(last_index), last_term: Term(last_term) }
}

pub(super) fn vote_reply(granted: bool) -> Payload {
    Payload::VoteReply { granted, commit: LogIndex(0), commit_term: Term(0) }
}

pub(super) fn pre_vote_reply(granted: bool) -> Payload {
    Payload::PreVoteReply { granted, commit: LogIndex(0), commit_term: Term(0) }
}

/// Returns an `Append` whose `entries` follow the entry `prev`, which is given as `(index, term)`.
pub(super) fn append(prev: (u64, u64), entries: Vec<Entry>, commit: u64) -> Payload {
    let (prev_index, prev_term) = (LogIndex(prev.0), Term(prev.1));
    Payload::Append { prev_index, prev_term, entries, commit: LogIndex(commit), round: ReadRound(0) }
}

pub(super) fn heartbeat(commit: u64) -> Payload {
    let (match_index, match_term) = (LogIndex(0), Term(0));
    Payload::Heartbeat { commit: LogIndex(commit), match_index, match_term, round: ReadRound(0) }
}

pub(super) fn snapshot(index: u64, term: u64) -> Payload {
    snapshot_of(index, term, ConfState::new([1, 2, 3].map(MemberId), []))
}

pub(super) fn snapshot_of(index: u64, term: u64, conf_state: ConfState) -> Payload {
    Payload::Snapshot { meta: SnapshotMeta { index: LogIndex(index), term: Term(term), conf_state } }
}

/// Returns an `AppendReply` that acknowledges the log up to `index`.
pub(super) fn matched(index: u64) -> Payload {
    let outcome = AppendOutcome::Matched { index: LogIndex(index) };
    Payload::AppendReply { outcome, round: ReadRound(0), counts_for_quorum: true }
}

/// Returns an `AppendReply` that rejects the entry at `prev_index`. The logs may match up to `hint_index`.
pub(super) fn rejection(prev_index: u64, hint_index: u64) -> Payload {
    let (prev_index, hint_index) = (LogIndex(prev_index), LogIndex(hint_index));
    let outcome = AppendOutcome::Rejected { prev_index, hint_index, hint_term: Term(0) };
    Payload::AppendReply { outcome, round: ReadRound(0), counts_for_quorum: true }
}

/// Returns a membership change without a context.
pub(super) fn change_of(op: ConfChangeOp, member: u64) -> ConfChange {
    ConfChange { op, member: MemberId(member), context: Bytes::new() }
}

/// Returns a `HeartbeatReply` that acknowledges the read round `round`.
pub(super) fn heartbeat_reply(round: ReadRound) -> Payload {
    Payload::HeartbeatReply { round }
}

/// Returns the decision in the first vote or pre-vote reply among `messages`, if there is one.
pub(super) fn granted(messages: &[Message]) -> Option<bool> {
    messages.iter().find_map(|message| match message.payload {
        Payload::VoteReply { granted, .. } | Payload::PreVoteReply { granted, .. } => Some(granted),
        _ => None,
    })
}

pub(super) fn outcome(messages: &[Message]) -> Option<AppendOutcome> {
    messages.iter().find_map(|message| match message.payload {
        Payload::AppendReply { outcome, .. } => Some(outcome),
        _ => None,
    })
}

/// Returns the term of every entry in the log.
pub(super) fn terms(raft: &Raft) -> Vec<u64> {
    (1..=raft.last_index().0).map(|index| raft.term_at(LogIndex(index)).unwrap().0).collect()
}
