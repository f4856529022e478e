//! Encodes peer messages as a FlatBuffers table (see `envelope.fbs`) and a data section.

use bytes::Bytes;
use engine::membership::ChangeRejection;
use engine::mvcc::hash::KvHash;
use engine::replica::message::{
    HashBody, HashOf, HealthBody, LARGE_MESSAGE_BYTES, LeaseBody, LeaseTimes, MembershipBody, Message,
    SnapshotBody, SpaceShortage,
};
use engine::replica::{Condition, HealthReport, Majority, StuckCause};
use engine::types::Revision;
use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};
use raft::{AppendOutcome, EntryKind, LogIndex, MemberId, Payload, SnapshotMeta, Term};

use super::SendBuffer;
use super::envelope_generated as fb;
use super::frame::{self, Data};

/// The data section of a health probe.
static PROBE_PADDING: [u8; LARGE_MESSAGE_BYTES] = [0; LARGE_MESSAGE_BYTES];

type Builder = FlatBufferBuilder<'static>;
type Body<'a> = (fb::Body, WIPOffset<UnionWIPOffset>, Data<'a>);

/// Builds a message body that has no data section, together with its tag in the `Body` union.
macro_rules! body {
    ($builder:expr, $name:ident, $args:ident { $($fields:tt)* }) => {
        (
            fb::Body::$name,
            fb::$name::create($builder, &fb::$args { $($fields)* }).as_union_value(),
            Data::Many(&[]),
        )
    };
}

/// Encodes the messages of one member, and reuses its buffers for them.
#[derive(Default)]
pub struct Encoder {
    builder: Builder,
    /// The entries of the last append that had any, and the checksum of their data. The leader usually sends the same
    /// entries to each follower in turn.
    last_entries: Option<(EntriesId, u32)>,
}

/// The index and the term of the last of some consecutive entries, and their number. By Raft's Log Matching Property,
/// these identify the entries.
type EntriesId = (LogIndex, Term, usize);

impl Encoder {
    /// Encodes `message` and appends the result to `out`.
    ///
    /// A batch of proposals that exceeds [`frame::FRAME_LEN_MAX`] is dropped, just as the network might drop it.
    /// The clients that sent them later receive an error that leaves the outcome unknown.
    ///
    /// # Panics
    ///
    /// Panics if any other message exceeds the maximum frame length, if the entries of an append are not
    /// consecutive, or if the metadata of a snapshot chunk or probe is not a snapshot message between the same
    /// two members.
    pub fn encode(&mut self, message: &Message, out: &mut SendBuffer) {
        let builder = &mut self.builder;
        builder.reset();
        let ((body_type, body, data), term) = match message {
            Message::Raft(message) => (payload(builder, &message.payload), message.term),
            Message::Lease { request_id, body, .. } => (lease(builder, *request_id, *body), Term(0)),
            Message::Membership { body, .. } => member(builder, body),
            Message::Health { body, .. } => (health(builder, *body), Term(0)),
            Message::Hash { request_id, body, .. } => (hash(builder, *request_id, *body), Term(0)),
            Message::Snapshot { from, to, transfer_id, body } => {
                transfer(builder, (*from, *to), *transfer_id, body)
            }
            Message::SnapshotRequest { .. } => {
                (body!(builder, SnapshotRequest, SnapshotRequestArgs {}), Term(0))
            }
        };
        let (from, to) = (message.from(), message.to());
        let envelope = fb::EnvelopeArgs { from: from.0, to: to.0, term: term.0, body_type, body: Some(body) };
        let envelope = fb::Envelope::create(builder, &envelope);
        builder.finish_minimal(envelope);
        let data_crc = self.checksum(&data);
        let fits = frame::write(self.builder.finished_data(), &data, data_crc, out);
        let is_proposal = body_type == fb::Body::Propose;
        assert!(fits || is_proposal, "{body_type:?} to {to:x} is longer than {} bytes", frame::FRAME_LEN_MAX);
    }

    fn checksum(&mut self, data: &Data<'_>) -> u32 {
        let Data::Entries(entries @ [.., last]) = data else { return data.checksum() };
        let id = (last.index, last.term, entries.len());
        let known = self.last_entries.filter(|(known, _)| *known == id);
        self.last_entries.insert(known.unwrap_or_else(|| (id, data.checksum()))).1
    }
}

fn payload<'a>(builder: &mut Builder, payload: &'a Payload) -> Body<'a> {
    match payload {
        Payload::PreVote { last_index, last_term } => {
            body!(builder, PreVote, PreVoteArgs { last_index: last_index.0, last_term: last_term.0 })
        }
        Payload::PreVoteReply { granted, commit, commit_term } => {
            let (commit, commit_term) = (commit.0, commit_term.0);
            body!(builder, PreVoteReply, PreVoteReplyArgs { granted: *granted, commit, commit_term })
        }
        Payload::Vote { last_index, last_term, transfer } => {
            let (last_index, last_term) = (last_index.0, last_term.0);
            body!(builder, Vote, VoteArgs { last_index, last_term, transfer: *transfer })
        }
        Payload::VoteReply { granted, commit, commit_term } => {
            let (commit, commit_term) = (commit.0, commit_term.0);
            body!(builder, VoteReply, VoteReplyArgs { granted: *granted, commit, commit_term })
        }
        Payload::Append { prev_index, prev_term, entries, commit, round } => {
            let rows = entries.iter().enumerate().map(|(n, entry)| {
                let expected = prev_index.0 + 1 + n as u64;
                assert_eq!(entry.index.0, expected, "entries in an append must have consecutive indexes");
                fb::Entry::new(entry.term.0, entry.data.len() as u32, kind(entry.kind))
            });
            let rows = builder.create_vector_from_iter(rows);
            let (prev_index, prev_term, commit, round) = (prev_index.0, prev_term.0, commit.0, round.0);
            let fields = fb::AppendArgs { prev_index, prev_term, commit, round, entries: Some(rows) };
            let body = fb::Append::create(builder, &fields).as_union_value();
            (fb::Body::Append, body, Data::Entries(entries))
        }
        Payload::AppendReply { outcome, round, counts_for_quorum } => {
            let (round, counting) = (round.0, *counts_for_quorum);
            match *outcome {
                AppendOutcome::Matched { index } => {
                    body!(builder, Matched, MatchedArgs { index: index.0, round, counting })
                }
                AppendOutcome::Rejected { prev_index, hint_index, hint_term } => {
                    let (prev_index, hint_index, hint_term) = (prev_index.0, hint_index.0, hint_term.0);
                    body!(
                        builder,
                        Rejected,
                        RejectedArgs { prev_index, hint_index, hint_term, round, counting }
                    )
                }
            }
        }
        Payload::Heartbeat { commit, match_index, match_term, round } => {
            let (match_index, match_term) = (match_index.0, match_term.0);
            body!(
                builder,
                Heartbeat,
                HeartbeatArgs { commit: commit.0, round: round.0, match_index, match_term }
            )
        }
        Payload::HeartbeatReply { round } => {
            body!(builder, HeartbeatReply, HeartbeatReplyArgs { round: round.0 })
        }
        Payload::Snapshot { meta } => {
            (fb::Body::Snapshot, snapshot(builder, meta).as_union_value(), Data::Many(&[]))
        }
        Payload::TermRequest { nonce } => body!(builder, TermRequest, TermRequestArgs { nonce: *nonce }),
        Payload::TermReport { nonce, last_index, recovering } => {
            let (nonce, last_index, recovering) = (*nonce, last_index.0, *recovering);
            body!(builder, TermReport, TermReportArgs { nonce, last_index, recovering })
        }
        Payload::DurableIndex { index } => body!(builder, DurableIndex, DurableIndexArgs { index: index.0 }),
        Payload::TimeoutNow => body!(builder, TimeoutNow, TimeoutNowArgs {}),
        Payload::Propose { number, kind: entry_kind, data } => {
            let lengths = builder.create_vector_from_iter(data.iter().map(|data| data.len() as u32));
            let fields = fb::ProposeArgs { number: *number, kind: kind(*entry_kind), lengths: Some(lengths) };
            let body = fb::Propose::create(builder, &fields).as_union_value();
            (fb::Body::Propose, body, Data::Many(data))
        }
        Payload::ReadIndex { round } => body!(builder, ReadIndex, ReadIndexArgs { round: round.0 }),
        Payload::ReadIndexReply { round, index } => {
            body!(builder, ReadIndexReply, ReadIndexReplyArgs { round: round.0, index: index.0 })
        }
    }
}

fn lease(builder: &mut Builder, request_id: u64, body: LeaseBody) -> Body<'static> {
    match body {
        LeaseBody::Request { id, renew } => {
            body!(builder, LeaseRequest, LeaseRequestArgs { request_id, id: id.0, renew })
        }
        LeaseBody::Response(Some(LeaseTimes { granted_ttl: granted, remaining_ttl: left })) => {
            body!(builder, LeaseResponse, LeaseResponseArgs { request_id, granted, left })
        }
        LeaseBody::Response(None) => body!(builder, LeaseNotFound, LeaseNotFoundArgs { request_id }),
    }
}

fn health(builder: &mut Builder, body: HealthBody) -> Body<'static> {
    match body {
        HealthBody::Report(report) => {
            let args = health_report(report);
            (
                fb::Body::HealthReport,
                fb::HealthReport::create(builder, &args).as_union_value(),
                Data::Many(&[]),
            )
        }
        HealthBody::Probe => {
            let (body_type, body, _) = body!(builder, HealthProbe, HealthProbeArgs {});
            (body_type, body, Data::One(Bytes::from_static(&PROBE_PADDING)))
        }
        HealthBody::Resigned => body!(builder, Resigned, ResignedArgs {}),
        HealthBody::DiskHasRoom => body!(builder, DiskHasRoom, DiskHasRoomArgs {}),
        HealthBody::TransferDeclined => body!(builder, TransferDeclined, TransferDeclinedArgs {}),
    }
}

fn health_report(report: HealthReport) -> fb::HealthReportArgs {
    let condition = match report.condition {
        Condition::Prompt => fb::Condition::Prompt,
        Condition::Slow => fb::Condition::Slow,
        Condition::Repairing => fb::Condition::Repairing,
        Condition::Stuck(StuckCause::DiskFull) => fb::Condition::DiskFull,
        Condition::Stuck(StuckCause::DiskWrites) => fb::Condition::DiskWrites,
        Condition::Stuck(StuckCause::DiskReads) => fb::Condition::DiskReads,
        Condition::Stuck(StuckCause::NotReceiving) => fb::Condition::NotReceiving,
        Condition::Stuck(StuckCause::NotForwarding) => fb::Condition::NotForwarding,
        Condition::Stuck(StuckCause::NotCommitting) => fb::Condition::NotCommitting,
        Condition::Stuck(StuckCause::Installing) => fb::Condition::Repairing,
    };
    let majority = match report.majority {
        Majority::Absent => fb::Majority::Absent,
        Majority::Slow => fb::Majority::Slow,
        Majority::Prompt => fb::Majority::Prompt,
    };
    fb::HealthReportArgs {
        condition,
        majority,
        commit: report.commit.map(|index| index.0),
        hears_recipient: report.hears_recipient,
        is_receiving: report.is_receiving,
    }
}

fn hash(builder: &mut Builder, request_id: u64, body: HashBody) -> Body<'static> {
    match body {
        HashBody::Request(HashOf::Compaction(Revision(revision))) => {
            body!(builder, HashOfCompaction, HashOfCompactionArgs { request_id, revision })
        }
        HashBody::Request(HashOf::Revision(Revision(revision))) => {
            body!(builder, HashOfRevision, HashOfRevisionArgs { request_id, revision })
        }
        HashBody::Request(HashOf::AfterIndex(index)) => {
            body!(builder, HashAfterIndex, HashAfterIndexArgs { request_id, index: index.0 })
        }
        HashBody::Response(KvHash { hash, compacted: Revision(compacted), revision: Revision(revision) }) => {
            body!(builder, HashResponse, HashResponseArgs { request_id, hash, compacted, revision })
        }
        HashBody::Compacted => body!(builder, HashCompacted, HashCompactedArgs { request_id }),
        HashBody::Unverified => body!(builder, HashUnverified, HashUnverifiedArgs { request_id }),
    }
}

fn member(builder: &mut Builder, body: &MembershipBody) -> (Body<'static>, Term) {
    let body = match *body {
        MembershipBody::Change { term, request_id, ref change } => {
            let (body_type, body, _) = body!(builder, MembershipChange, MembershipChangeArgs { request_id });
            return ((body_type, body, Data::One(change.encode())), term);
        }
        MembershipBody::Rejected { request_id, reason } => {
            let reason = rejection(reason);
            body!(builder, MembershipRejected, MembershipRejectedArgs { request_id, reason })
        }
        MembershipBody::Removed => body!(builder, MembershipRemoved, MembershipRemovedArgs {}),
    };
    (body, Term(0))
}

fn rejection(reason: ChangeRejection) -> fb::ChangeRejection {
    match reason {
        ChangeRejection::TooManyRequests => fb::ChangeRejection::TooManyRequests,
        ChangeRejection::NotCapable => fb::ChangeRejection::NotCapable,
        ChangeRejection::MemberExists => fb::ChangeRejection::MemberExists,
        ChangeRejection::MemberNotFound => fb::ChangeRejection::MemberNotFound,
        ChangeRejection::MemberNotLearner => fb::ChangeRejection::MemberNotLearner,
        ChangeRejection::LearnerNotReady => fb::ChangeRejection::LearnerNotReady,
        ChangeRejection::NotEnoughStartedMembers => fb::ChangeRejection::NotEnoughStartedMembers,
        ChangeRejection::UnhealthyCluster => fb::ChangeRejection::UnhealthyCluster,
    }
}

fn transfer(
    builder: &mut Builder,
    from_to: (MemberId, MemberId),
    transfer_id: u64,
    body: &SnapshotBody,
) -> (Body<'static>, Term) {
    let body = match *body {
        SnapshotBody::Chunk { ref meta, size_bytes, ref bytes } => {
            let snapshot = Some(snapshot(builder, transferred_snapshot(meta, from_to)));
            let (body_type, body, _) =
                body!(builder, SnapshotChunk, SnapshotChunkArgs { transfer_id, snapshot, size_bytes });
            return ((body_type, body, Data::One(bytes.clone())), meta.term);
        }
        SnapshotBody::Probe { ref meta } => {
            let snapshot = Some(snapshot(builder, transferred_snapshot(meta, from_to)));
            return (body!(builder, SnapshotProbe, SnapshotProbeArgs { transfer_id, snapshot }), meta.term);
        }
        SnapshotBody::Ack(next) => body!(builder, SnapshotAck, SnapshotAckArgs { transfer_id, next: next.0 }),
        SnapshotBody::Syncing => body!(builder, SnapshotSyncing, SnapshotSyncingArgs { transfer_id }),
        SnapshotBody::UnknownTransfer => {
            body!(builder, SnapshotUnknownTransfer, SnapshotUnknownTransferArgs { transfer_id })
        }
        SnapshotBody::Obsolete => body!(builder, SnapshotObsolete, SnapshotObsoleteArgs { transfer_id }),
        SnapshotBody::Refused(SpaceShortage { needed_bytes, free_bytes }) => {
            body!(builder, SnapshotRefused, SnapshotRefusedArgs { transfer_id, needed_bytes, free_bytes })
        }
    };
    (body, Term(0))
}

/// Returns the snapshot in the Raft message that accompanies a chunk or probe between the members `from_to`.
fn transferred_snapshot(message: &raft::Message, from_to: (MemberId, MemberId)) -> &SnapshotMeta {
    assert_eq!(
        (message.from, message.to),
        from_to,
        "snapshot metadata must have the same sender and receiver as its message"
    );
    let Payload::Snapshot { meta } = &message.payload else {
        panic!("snapshot metadata must be a snapshot message, not {:?}", message.payload)
    };
    meta
}

fn snapshot(builder: &mut Builder, meta: &SnapshotMeta) -> WIPOffset<fb::Snapshot<'static>> {
    let ids = |builder: &mut Builder, ids: &[MemberId]| {
        Some(builder.create_vector_from_iter(ids.iter().map(|id| id.0)))
    };
    let voters = ids(builder, &meta.conf_state.voters);
    let learners = ids(builder, &meta.conf_state.learners);
    let fields = fb::SnapshotArgs { index: meta.index.0, term: meta.term.0, voters, learners };
    fb::Snapshot::create(builder, &fields)
}

fn kind(kind: EntryKind) -> fb::Kind {
    match kind {
        EntryKind::Normal => fb::Kind::Normal,
        EntryKind::ConfChange => fb::Kind::ConfChange,
    }
}
