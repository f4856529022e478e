//! Decodes peer messages. Only the encoding is checked here; the replica validates the sender and the meaning
//! of the fields.

use bytes::{Bytes, BytesMut};
use engine::membership::ChangeRejection;
use engine::mvcc::hash::KvHash;
use engine::replica::message::{
    HashBody, HashOf, HealthBody, LeaseBody, LeaseTimes, MembershipBody, Message, SnapshotBody, SpaceShortage,
};
use engine::replica::{Condition, HealthReport, Majority, StuckCause};
use engine::types::{LeaseId, Revision, Seq};
use raft::{
    AppendOutcome, ConfChange, ConfState, Entry, EntryKind, LogIndex, MemberId, Payload, ReadRound,
    SnapshotMeta, Term,
};

use super::envelope_generated::{self as fb, Body, Envelope};
use super::{Malformed, frame};

/// Consumes one frame from the front of `input` and decodes it. If the frame is incomplete, reserves buffer
/// space for more of it and returns `None`.
///
/// The data of entries and snapshot chunks is not copied. It shares the allocation of `input` and keeps that
/// allocation alive.
///
/// # Errors
///
/// Returns [`Malformed`] if the frame is too long, fails its checksum, or does not contain a valid message.
pub fn decode(input: &mut BytesMut) -> Result<Option<Message>, Malformed> {
    let Some((table, data)) = frame::read(input)? else { return Ok(None) };
    let envelope = fb::root_as_envelope(&table).map_err(|_| Malformed::Message)?;
    let mut data = DataReader(data);
    let message = message(&envelope, &mut data).filter(|_| data.0.is_empty());
    message.map(Some).ok_or(Malformed::Message)
}

/// The unread part of a frame's data section.
struct DataReader(Bytes);

impl DataReader {
    fn take(&mut self, len: u32) -> Option<Bytes> {
        let len = len as usize;
        (len <= self.0.len()).then(|| self.0.split_to(len))
    }

    fn take_rest(&mut self) -> Bytes {
        std::mem::take(&mut self.0)
    }
}

fn message(envelope: &Envelope<'_>, data: &mut DataReader) -> Option<Message> {
    let from = MemberId(envelope.from());
    let to = MemberId(envelope.to());
    let term = Term(envelope.term());
    let member = |body| Message::Membership { from, to, body };
    let health = |body| Message::Health { from, to, body };
    let raft = |payload| raft::Message { from, to, term, payload };
    Some(match envelope.body_type() {
        Body::LeaseRequest | Body::LeaseResponse | Body::LeaseNotFound => {
            let (request_id, body) = lease(envelope)?;
            Message::Lease { from, to, request_id, body }
        }
        Body::MembershipChange => {
            let request_id = envelope.body_as_membership_change()?.request_id();
            let change = ConfChange::decode(&data.take_rest()).ok()?;
            member(MembershipBody::Change { term, request_id, change })
        }
        Body::MembershipRejected => {
            let body = envelope.body_as_membership_rejected()?;
            member(MembershipBody::Rejected {
                request_id: body.request_id(),
                reason: rejection(body.reason())?,
            })
        }
        Body::MembershipRemoved => member(MembershipBody::Removed),
        Body::HealthReport => health(HealthBody::Report(health_report(envelope.body_as_health_report()?)?)),
        Body::HealthProbe => {
            data.take_rest();
            health(HealthBody::Probe)
        }
        Body::Resigned => health(HealthBody::Resigned),
        Body::DiskHasRoom => health(HealthBody::DiskHasRoom),
        Body::TransferDeclined => health(HealthBody::TransferDeclined),
        Body::HashOfCompaction
        | Body::HashOfRevision
        | Body::HashAfterIndex
        | Body::HashResponse
        | Body::HashCompacted
        | Body::HashUnverified => {
            let (request_id, body) = hash(envelope)?;
            Message::Hash { from, to, request_id, body }
        }
        Body::SnapshotRequest => Message::SnapshotRequest { from, to },
        Body::SnapshotChunk
        | Body::SnapshotProbe
        | Body::SnapshotAck
        | Body::SnapshotSyncing
        | Body::SnapshotUnknownTransfer
        | Body::SnapshotObsolete
        | Body::SnapshotRefused => {
            let (transfer_id, body) = transfer(envelope, data, raft)?;
            Message::Snapshot { from, to, transfer_id, body }
        }
        _ => Message::Raft(raft(payload(envelope, data)?)),
    })
}

/// Returns the request ID and the content of a lease message.
fn lease(envelope: &Envelope<'_>) -> Option<(u64, LeaseBody)> {
    Some(match envelope.body_type() {
        Body::LeaseRequest => {
            let body = envelope.body_as_lease_request()?;
            (body.request_id(), LeaseBody::Request { id: LeaseId(body.id()), renew: body.renew() })
        }
        Body::LeaseResponse => {
            let body = envelope.body_as_lease_response()?;
            let times = LeaseTimes { granted_ttl: body.granted(), remaining_ttl: body.left() };
            (body.request_id(), LeaseBody::Response(Some(times)))
        }
        Body::LeaseNotFound => (envelope.body_as_lease_not_found()?.request_id(), LeaseBody::Response(None)),
        _ => return None,
    })
}

fn rejection(reason: fb::ChangeRejection) -> Option<ChangeRejection> {
    Some(match reason {
        fb::ChangeRejection::TooManyRequests => ChangeRejection::TooManyRequests,
        fb::ChangeRejection::NotCapable => ChangeRejection::NotCapable,
        fb::ChangeRejection::MemberExists => ChangeRejection::MemberExists,
        fb::ChangeRejection::MemberNotFound => ChangeRejection::MemberNotFound,
        fb::ChangeRejection::MemberNotLearner => ChangeRejection::MemberNotLearner,
        fb::ChangeRejection::LearnerNotReady => ChangeRejection::LearnerNotReady,
        fb::ChangeRejection::NotEnoughStartedMembers => ChangeRejection::NotEnoughStartedMembers,
        fb::ChangeRejection::UnhealthyCluster => ChangeRejection::UnhealthyCluster,
        _ => return None,
    })
}

fn health_report(report: fb::HealthReport<'_>) -> Option<HealthReport> {
    let condition = match report.condition() {
        fb::Condition::Prompt => Condition::Prompt,
        fb::Condition::Slow => Condition::Slow,
        fb::Condition::Repairing => Condition::Repairing,
        fb::Condition::DiskFull => Condition::Stuck(StuckCause::DiskFull),
        fb::Condition::DiskWrites => Condition::Stuck(StuckCause::DiskWrites),
        fb::Condition::DiskReads => Condition::Stuck(StuckCause::DiskReads),
        fb::Condition::NotReceiving => Condition::Stuck(StuckCause::NotReceiving),
        fb::Condition::NotForwarding => Condition::Stuck(StuckCause::NotForwarding),
        fb::Condition::NotCommitting => Condition::Stuck(StuckCause::NotCommitting),
        _ => return None,
    };
    let majority = match report.majority() {
        fb::Majority::Absent => Majority::Absent,
        fb::Majority::Slow => Majority::Slow,
        fb::Majority::Prompt => Majority::Prompt,
        _ => return None,
    };
    Some(HealthReport {
        condition,
        majority,
        commit: report.commit().map(LogIndex),
        hears_recipient: report.hears_recipient(),
        is_receiving: report.is_receiving(),
    })
}

/// Returns the request ID and the content of a hash message.
fn hash(envelope: &Envelope<'_>) -> Option<(u64, HashBody)> {
    Some(match envelope.body_type() {
        Body::HashOfCompaction => {
            let body = envelope.body_as_hash_of_compaction()?;
            (body.request_id(), HashBody::Request(HashOf::Compaction(Revision(body.revision()))))
        }
        Body::HashOfRevision => {
            let body = envelope.body_as_hash_of_revision()?;
            (body.request_id(), HashBody::Request(HashOf::Revision(Revision(body.revision()))))
        }
        Body::HashAfterIndex => {
            let body = envelope.body_as_hash_after_index()?;
            (body.request_id(), HashBody::Request(HashOf::AfterIndex(LogIndex(body.index()))))
        }
        Body::HashResponse => {
            let body = envelope.body_as_hash_response()?;
            let hash = KvHash {
                hash: body.hash(),
                compacted: Revision(body.compacted()),
                revision: Revision(body.revision()),
            };
            (body.request_id(), HashBody::Response(hash))
        }
        Body::HashCompacted => (envelope.body_as_hash_compacted()?.request_id(), HashBody::Compacted),
        Body::HashUnverified => (envelope.body_as_hash_unverified()?.request_id(), HashBody::Unverified),
        _ => return None,
    })
}

/// Returns the transfer ID and the content of a snapshot transfer message. `raft` adds the envelope's
/// members and term to a payload.
fn transfer(
    envelope: &Envelope<'_>,
    data: &mut DataReader,
    raft: impl Fn(Payload) -> raft::Message,
) -> Option<(u64, SnapshotBody)> {
    Some(match envelope.body_type() {
        Body::SnapshotChunk => {
            let body = envelope.body_as_snapshot_chunk()?;
            let meta = raft(Payload::Snapshot { meta: snapshot(&body.snapshot()) });
            let bytes = data.take_rest();
            (body.transfer_id(), SnapshotBody::Chunk { meta, size_bytes: body.size_bytes(), bytes })
        }
        Body::SnapshotProbe => {
            let body = envelope.body_as_snapshot_probe()?;
            let meta = raft(Payload::Snapshot { meta: snapshot(&body.snapshot()) });
            (body.transfer_id(), SnapshotBody::Probe { meta })
        }
        Body::SnapshotAck => {
            let body = envelope.body_as_snapshot_ack()?;
            (body.transfer_id(), SnapshotBody::Ack(Seq(body.next())))
        }
        Body::SnapshotSyncing => (envelope.body_as_snapshot_syncing()?.transfer_id(), SnapshotBody::Syncing),
        Body::SnapshotUnknownTransfer => {
            (envelope.body_as_snapshot_unknown_transfer()?.transfer_id(), SnapshotBody::UnknownTransfer)
        }
        Body::SnapshotObsolete => {
            (envelope.body_as_snapshot_obsolete()?.transfer_id(), SnapshotBody::Obsolete)
        }
        Body::SnapshotRefused => {
            let body = envelope.body_as_snapshot_refused()?;
            let shortage = SpaceShortage { needed_bytes: body.needed_bytes(), free_bytes: body.free_bytes() };
            (body.transfer_id(), SnapshotBody::Refused(shortage))
        }
        _ => return None,
    })
}

fn payload(envelope: &Envelope<'_>, data: &mut DataReader) -> Option<Payload> {
    Some(match envelope.body_type() {
        Body::PreVote => {
            let body = envelope.body_as_pre_vote()?;
            Payload::PreVote { last_index: LogIndex(body.last_index()), last_term: Term(body.last_term()) }
        }
        Body::PreVoteReply => {
            let body = envelope.body_as_pre_vote_reply()?;
            let (commit, commit_term) = (LogIndex(body.commit()), Term(body.commit_term()));
            Payload::PreVoteReply { granted: body.granted(), commit, commit_term }
        }
        Body::Vote => {
            let body = envelope.body_as_vote()?;
            let (last_index, last_term) = (LogIndex(body.last_index()), Term(body.last_term()));
            Payload::Vote { last_index, last_term, transfer: body.transfer() }
        }
        Body::VoteReply => {
            let body = envelope.body_as_vote_reply()?;
            let (commit, commit_term) = (LogIndex(body.commit()), Term(body.commit_term()));
            Payload::VoteReply { granted: body.granted(), commit, commit_term }
        }
        Body::Append => append(&envelope.body_as_append()?, data)?,
        Body::Matched => {
            let body = envelope.body_as_matched()?;
            let outcome = AppendOutcome::Matched { index: LogIndex(body.index()) };
            Payload::AppendReply {
                outcome,
                round: ReadRound(body.round()),
                counts_for_quorum: body.counting(),
            }
        }
        Body::Rejected => {
            let body = envelope.body_as_rejected()?;
            let outcome = AppendOutcome::Rejected {
                prev_index: LogIndex(body.prev_index()),
                hint_index: LogIndex(body.hint_index()),
                hint_term: Term(body.hint_term()),
            };
            Payload::AppendReply {
                outcome,
                round: ReadRound(body.round()),
                counts_for_quorum: body.counting(),
            }
        }
        Body::Heartbeat => {
            let body = envelope.body_as_heartbeat()?;
            Payload::Heartbeat {
                commit: LogIndex(body.commit()),
                match_index: LogIndex(body.match_index()),
                match_term: Term(body.match_term()),
                round: ReadRound(body.round()),
            }
        }
        Body::HeartbeatReply => {
            Payload::HeartbeatReply { round: ReadRound(envelope.body_as_heartbeat_reply()?.round()) }
        }
        Body::Snapshot => Payload::Snapshot { meta: snapshot(&envelope.body_as_snapshot()?) },
        Body::TermRequest => Payload::TermRequest { nonce: envelope.body_as_term_request()?.nonce() },
        Body::TermReport => {
            let body = envelope.body_as_term_report()?;
            let last_index = LogIndex(body.last_index());
            Payload::TermReport { nonce: body.nonce(), last_index, recovering: body.recovering() }
        }
        Body::DurableIndex => {
            Payload::DurableIndex { index: LogIndex(envelope.body_as_durable_index()?.index()) }
        }
        Body::TimeoutNow => Payload::TimeoutNow,
        Body::Propose => {
            let body = envelope.body_as_propose()?;
            let lengths = body.lengths().into_iter().flatten();
            let data = lengths.map(|len| data.take(len)).collect::<Option<_>>()?;
            Payload::Propose { number: body.number(), kind: kind(body.kind())?, data }
        }
        Body::ReadIndex => Payload::ReadIndex { round: ReadRound(envelope.body_as_read_index()?.round()) },
        Body::ReadIndexReply => {
            let body = envelope.body_as_read_index_reply()?;
            Payload::ReadIndexReply { round: ReadRound(body.round()), index: LogIndex(body.index()) }
        }
        _ => return None,
    })
}

fn append(body: &fb::Append<'_>, data: &mut DataReader) -> Option<Payload> {
    let prev_index = LogIndex(body.prev_index());
    let rows = body.entries().into_iter().flatten();
    let entries = rows.zip(1..).map(|(row, n)| {
        let index = LogIndex(prev_index.0.checked_add(n)?);
        Some(Entry { term: Term(row.term()), index, kind: kind(row.kind())?, data: data.take(row.length())? })
    });
    Some(Payload::Append {
        prev_index,
        prev_term: Term(body.prev_term()),
        entries: entries.collect::<Option<_>>()?,
        commit: LogIndex(body.commit()),
        round: ReadRound(body.round()),
    })
}

fn snapshot(body: &fb::Snapshot<'_>) -> SnapshotMeta {
    let ids = |ids: Option<flatbuffers::Vector<'_, u64>>| ids.into_iter().flatten().map(MemberId).collect();
    let conf_state = ConfState { voters: ids(body.voters()), learners: ids(body.learners()) };
    SnapshotMeta { index: LogIndex(body.index()), term: Term(body.term()), conf_state }
}

fn kind(kind: fb::Kind) -> Option<EntryKind> {
    match kind {
        fb::Kind::Normal => Some(EntryKind::Normal),
        fb::Kind::ConfChange => Some(EntryKind::ConfChange),
        _ => None,
    }
}
