//! Encodes peer messages as a FlatBuffers table (see `envelope.fbs`) and a data section.

use bytes::Bytes;
use engine::mvcc::hash::KvHash;
use engine::replica::message::{HashBody, LeaseBody, MembershipBody, Message, SnapshotBody, SpaceShortage};
use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};
use raft::{AppendOutcome, EntryKind, MemberId, Payload, SnapshotMeta, Term};

use super::envelope_generated as fb;
use super::frame::{self, Data};

/// Initial capacity of the table builder, in bytes. Only messages with many entries need more.
const TABLE_LEN: usize = 256;

type Builder = FlatBufferBuilder<'static>;
type Body<'a> = (fb::Body, WIPOffset<UnionWIPOffset>, Data<'a>);

/// Encodes `message` and appends the result to `out`, as buffers that must be written in order. Entry data is
/// shared rather than copied, unless it is small.
///
/// A batch of proposals that exceeds [`frame::FRAME_LEN_MAX`] is dropped, just as the network might drop it.
/// The clients that sent them later receive an error that leaves the outcome unknown.
///
/// # Panics
///
/// Panics if any other message exceeds the maximum frame length, if the entries of an append are not
/// consecutive, or if the metadata of a snapshot chunk is not a snapshot message between the same two
/// members.
pub fn encode(message: &Message, out: &mut Vec<Bytes>) {
    let mut builder = FlatBufferBuilder::with_capacity(TABLE_LEN);
    let ((body_type, body, data), term) = match message {
        Message::Raft(message) => (payload(&mut builder, &message.payload), message.term),
        Message::Lease { request_id: number, body, .. } => (lease(&mut builder, *number, *body), Term(0)),
        Message::Membership { body, .. } => member(&mut builder, body),
        Message::Hash { request_id: number, body, .. } => (hash(&mut builder, *number, *body), Term(0)),
        Message::Snapshot { from, to, request_id: number, body } => {
            transfer(&mut builder, (*from, *to), *number, body)
        }
    };
    let (from, to) = (message.from(), message.to());
    let envelope = fb::EnvelopeArgs { from: from.0, to: to.0, term: term.0, body_type, body: Some(body) };
    let envelope = fb::Envelope::create(&mut builder, &envelope);
    builder.finish_minimal(envelope);
    let fits = frame::write(builder.finished_data(), &data, out);
    let is_proposal = body_type == fb::Body::Propose;
    assert!(fits || is_proposal, "{body_type:?} to {to:x} is longer than {} bytes", frame::FRAME_LEN_MAX);
}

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

fn lease(builder: &mut Builder, number: u64, body: LeaseBody) -> Body<'static> {
    match body {
        LeaseBody::Request { id, renew } => {
            body!(builder, LeaseRequest, LeaseRequestArgs { number, id: id.0, renew })
        }
        LeaseBody::Response(times) => {
            let (exists, times) =
                (times.is_some(), times.map(|times| (times.granted_ttl, times.remaining_ttl)));
            let (granted, left) = times.unwrap_or_default();
            body!(builder, LeaseResponse, LeaseResponseArgs { number, exists, granted, left })
        }
    }
}

fn hash(builder: &mut Builder, number: u64, body: HashBody) -> Body<'static> {
    match body {
        HashBody::Request(revision) => {
            body!(builder, HashRequest, HashRequestArgs { number, revision: revision.0 })
        }
        HashBody::Response(None) => {
            body!(builder, HashResponse, HashResponseArgs { number, ..Default::default() })
        }
        HashBody::Response(Some(KvHash { hash, compacted, revision })) => {
            let (compacted, revision) = (compacted.0, revision.0);
            body!(builder, HashResponse, HashResponseArgs { number, exists: true, hash, compacted, revision })
        }
    }
}

fn member(builder: &mut Builder, body: &MembershipBody) -> (Body<'static>, Term) {
    let body = match body {
        MembershipBody::Change { term, request_id: number, change } => {
            let (body_type, body, _) =
                body!(builder, MembershipChange, MembershipChangeArgs { number: *number });
            return ((body_type, body, Data::One(change.encode())), *term);
        }
        MembershipBody::Rejected { request_id: number, error } => {
            let error = Some(builder.create_string(error.text()));
            body!(builder, MembershipRejected, MembershipRejectedArgs { number: *number, error })
        }
        MembershipBody::Probe => body!(builder, MembershipProbe, MembershipProbeArgs {}),
        MembershipBody::Removed => body!(builder, MembershipRemoved, MembershipRemovedArgs {}),
    };
    (body, Term(0))
}

fn transfer(
    builder: &mut Builder,
    from_to: (MemberId, MemberId),
    number: u64,
    body: &SnapshotBody,
) -> (Body<'static>, Term) {
    match body {
        SnapshotBody::Chunk { meta, size_bytes, bytes } => {
            assert_eq!(
                (meta.from, meta.to),
                from_to,
                "snapshot chunk metadata must have the same sender and receiver as its message"
            );
            let Payload::Snapshot { meta: state } = &meta.payload else {
                panic!("snapshot chunk metadata must be a snapshot message, not {:?}", meta.payload)
            };
            let (snapshot, size_bytes) = (Some(snapshot(builder, state)), *size_bytes);
            let (body_type, body, _) =
                body!(builder, SnapshotChunk, SnapshotChunkArgs { number, snapshot, size_bytes });
            ((body_type, body, Data::One(bytes.clone())), meta.term)
        }
        SnapshotBody::Request => (body!(builder, SnapshotRequest, SnapshotRequestArgs { number }), Term(0)),
        SnapshotBody::Ack(next) => {
            let (next, needed_bytes, free_bytes) = (next.0, 0, 0);
            (body!(builder, SnapshotAck, SnapshotAckArgs { number, next, needed_bytes, free_bytes }), Term(0))
        }
        &SnapshotBody::NoSpace(SpaceShortage { needed_bytes, free_bytes }) => (
            body!(builder, SnapshotAck, SnapshotAckArgs { number, next: 0, needed_bytes, free_bytes }),
            Term(0),
        ),
    }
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
