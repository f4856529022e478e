//! The messages that members exchange.
//!
//! | Message | Direction | Purpose | Durable before sending |
//! |---|---|---|---|
//! | `PreVote` | candidate to voters | precedes an election (thesis §9.6) | nothing |
//! | `PreVoteReply` | voter to candidate | grants or rejects a pre-vote | all writes |
//! | `Vote`, `VoteReply` | candidate and voters | election (§3.4) | all writes, including the vote |
//! | `Append` | leader to all | entries, commit updates, probes (§3.5) | nothing (§10.2.1) |
//! | `AppendReply` | follower to leader | accepts or rejects an `Append` | all writes |
//! | `Heartbeat` | leader to all | sent on every tick, and for reads (§6.4) | nothing |
//! | `HeartbeatReply` | follower to leader | acknowledges a heartbeat | the term |
//! | `DurableIndex` | leader to voters | lets a follower commit | the announced entries |
//! | `Snapshot` | leader to follower | replaces compacted entries (§5) | nothing |
//! | `TimeoutNow` | leader to voter | leader transfer (§3.10) | nothing |
//! | `Propose` | follower to leader | forwards client writes | nothing |
//! | `ReadIndex`, `ReadIndexReply` | follower and leader | linearizable reads on a follower | nothing |
//! | `TermRequest` | recovering member to voters | asks for the term after a data loss | nothing |
//! | `TermReport` | voter to recovering member | reports the term | the term |
//!
//! The transport may lose, duplicate, delay and reorder messages. The caller chooses the encoding, and
//! streams the data of a snapshot separately from the `Snapshot` message.

use bytes::Bytes;

use crate::types::{Entry, EntryKind, LogIndex, MemberId, ReadRound, SnapshotMeta, Term};

/// A message from one member to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The ID of the sender.
    pub from: MemberId,
    /// The ID of the receiver.
    pub to: MemberId,
    /// The sender's term. In a `PreVote` and in a reply that grants it, this is the term in which the
    /// candidate would campaign.
    pub term: Term,
    /// The message type and its fields.
    pub payload: Payload,
}

/// The type and contents of a [`Message`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// Asks whether the receiver would vote for the sender in the next term. It changes no term or vote.
    PreVote {
        /// The index of the candidate's last entry.
        last_index: LogIndex,
        /// The term of the candidate's last entry.
        last_term: Term,
    },
    /// The response to `PreVote`.
    PreVoteReply {
        /// Whether the voter would grant its vote.
        granted: bool,
        /// The voter's commit index. After a restart, a candidate may need it to learn that a membership
        /// change was already committed.
        commit: LogIndex,
        /// The term of the entry at `commit`.
        commit_term: Term,
    },
    /// Requests the receiver's vote (`RequestVote` in the thesis).
    Vote {
        /// The index of the candidate's last entry.
        last_index: LogIndex,
        /// The term of the candidate's last entry.
        last_term: Term,
        /// Whether the election is part of a leader transfer. If so, voters process the request even if they
        /// have an active leader.
        transfer: bool,
    },
    /// The response to `Vote`.
    VoteReply {
        /// Whether the vote is granted.
        granted: bool,
        /// The voter's commit index. After a restart, a candidate may need it to learn that a membership
        /// change was already committed.
        commit: LogIndex,
        /// The term of the entry at `commit`.
        commit_term: Term,
    },
    /// Replicates entries (`AppendEntries` in the thesis). A message without entries probes the follower's
    /// log or updates its commit index.
    Append {
        /// The index of the entry just before `entries`.
        prev_index: LogIndex,
        /// The term of the entry at `prev_index`.
        prev_term: Term,
        /// Entries with consecutive indexes and non-decreasing terms.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: LogIndex,
        /// The leader's newest closed read round, which the follower echoes in its reply.
        round: ReadRound,
    },
    /// The response to `Append` and to `Snapshot`.
    AppendReply {
        /// Whether the follower accepted the message.
        outcome: AppendOutcome,
        /// The read round of the `Append` message. It is zero in response to a snapshot or to a message from
        /// an older term, and while the follower is recovering.
        round: ReadRound,
        /// Whether the reply counts toward a quorum. It is `false` while the follower is recovering from data
        /// loss, although the follower still stores entries.
        counts_for_quorum: bool,
    },
    /// Tells a follower that the leader is still active.
    Heartbeat {
        /// The leader's commit index, limited to the last entry that this follower has acknowledged.
        commit: LogIndex,
        /// The last entry that this follower has acknowledged. A follower that lacks it has lost data.
        match_index: LogIndex,
        /// The term of the entry at `match_index`, or zero if the leader has compacted that entry.
        match_term: Term,
        /// The leader's newest closed read round, which the follower echoes in its reply.
        round: ReadRound,
    },
    /// The response to `Heartbeat`.
    HeartbeatReply {
        /// The read round of the heartbeat, or zero while the follower is recovering.
        round: ReadRound,
    },
    /// Announces how much of the leader's log is durable on its own disk. With two or three voters, a
    /// follower that also stores those entries may commit them.
    DurableIndex {
        /// The last entry that the announcement covers.
        index: LogIndex,
    },
    /// Replaces the follower's log with a snapshot. The caller passes this message to
    /// [`Raft::step`](crate::Raft::step) only after it has received and verified all of the snapshot's data.
    Snapshot {
        /// The last entry and the membership that the snapshot contains.
        meta: SnapshotMeta,
    },
    /// Tells the target of a leader transfer to start an election immediately.
    TimeoutNow,
    /// Forwards proposals to the leader. There is no response: if the message is lost or rejected, the
    /// request times out on the follower.
    Propose {
        /// A sequence number that increases with each `Propose` from this process run. The leader uses
        /// it to discard duplicates.
        number: u64,
        /// The kind of every entry in `data`.
        kind: EntryKind,
        /// The data of each proposed entry, in order.
        data: Vec<Bytes>,
    },
    /// Asks the leader for the index that the follower's linearizable reads must wait for. It also proves
    /// that the follower was still in the leader's term after those reads began.
    ReadIndex {
        /// The follower's own read round, which identifies the request.
        round: ReadRound,
    },
    /// The response to `ReadIndex`.
    ReadIndexReply {
        /// The read round from the follower's request.
        round: ReadRound,
        /// The follower may serve the reads of that round once it has applied this index.
        index: LogIndex,
    },
    /// Asks for the receiver's term on behalf of a member that has lost an unknown amount of data. It is
    /// answered in every role and term, and changes no state.
    TermRequest {
        /// The [`Config::nonce`](crate::Config::nonce) of the sender.
        nonce: u64,
    },
    /// The response to `TermRequest`. The reported term is that of the message.
    TermReport {
        /// The nonce of the request.
        nonce: u64,
        /// The index of the sender's last entry, or 2^62 if it may have led this term and has stopped.
        last_index: LogIndex,
        /// Whether the sender is recovering from data loss itself.
        recovering: bool,
    },
}

/// A follower's result of processing an `Append` or `Snapshot` message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendOutcome {
    /// The follower's log is durable and identical to the leader's up to `index`.
    Matched {
        /// The last index that is known to match.
        index: LogIndex,
    },
    /// The follower has no entry at `prev_index` with the term that the leader expected.
    Rejected {
        /// The `prev_index` of the rejected message.
        prev_index: LogIndex,
        /// The greatest index at which the two logs could still match.
        hint_index: LogIndex,
        /// The follower's term at `hint_index`, or zero if its log has no entry there.
        hint_term: Term,
    },
}

impl Payload {
    /// Returns whether this message should be sent ahead of queued entries and snapshots. Urgent messages are
    /// small, and delaying them can cause an election or stall a read.
    pub fn is_urgent(&self) -> bool {
        !matches!(self, Self::Append { .. } | Self::Snapshot { .. } | Self::Propose { .. })
    }
}
