//! Tests of the peer message encoding: round trips, corrupt input, and the fixture of the current format.

use bytes::{Bytes, BytesMut};
use engine::error::ApiError;
use engine::membership::ChangeRejection;
use engine::mvcc::hash::KvHash;
use engine::replica::message::{
    HashBody, HashOf, HealthBody, LeaseBody, LeaseTimes, MembershipBody, Message, SnapshotBody, SpaceShortage,
};
use engine::replica::{Condition, HealthReport, Majority, StuckCause};
use engine::types::{LeaseId, Revision, Seq};
use proptest::collection::vec;
use proptest::prelude::*;
use raft::{
    AppendOutcome, ConfChange, ConfChangeOp, ConfState, Entry, EntryKind, LogIndex, MemberId, Payload,
    ReadRound, SnapshotMeta, Term,
};

use super::{Encoder, Malformed, SendBuffer, decode, envelope_generated as fb, frame};

/// Every reason for rejecting a membership change, with the error that the client must receive.
const REJECTIONS: [(ChangeRejection, ApiError); 8] = [
    (ChangeRejection::TooManyRequests, ApiError::TooManyRequests),
    (ChangeRejection::NotCapable, ApiError::NotCapable),
    (ChangeRejection::MemberExists, ApiError::MemberExists),
    (ChangeRejection::MemberNotFound, ApiError::MemberNotFound),
    (ChangeRejection::MemberNotLearner, ApiError::MemberNotLearner),
    (ChangeRejection::LearnerNotReady, ApiError::LearnerNotReady),
    (ChangeRejection::NotEnoughStartedMembers, ApiError::NotEnoughStartedMembers),
    (ChangeRejection::UnhealthyCluster, ApiError::UnhealthyCluster),
];

fn chunks_of(messages: &[Message]) -> Vec<Bytes> {
    let (mut encoder, mut out) = (Encoder::default(), SendBuffer::default());
    messages.iter().for_each(|message| encoder.encode(message, &mut out));
    out.into_chunks()
}

fn bytes_of(message: &Message) -> Vec<u8> {
    chunks_of(std::slice::from_ref(message)).concat()
}

fn decode_all(bytes: &[u8]) -> Result<Vec<Message>, Malformed> {
    let mut input = BytesMut::from(bytes);
    let mut messages = Vec::new();
    while let Some(message) = decode(&mut input)? {
        messages.push(message);
    }
    Ok(messages)
}

fn data() -> impl Strategy<Value = Bytes> {
    prop_oneof![vec(any::<u8>(), 0..40), vec(any::<u8>(), 1020..1030)].prop_map(Bytes::from)
}

fn kind() -> impl Strategy<Value = EntryKind> {
    prop_oneof![Just(EntryKind::Normal), Just(EntryKind::ConfChange)]
}

fn index() -> impl Strategy<Value = LogIndex> {
    any::<u64>().prop_map(LogIndex)
}

fn term() -> impl Strategy<Value = Term> {
    any::<u64>().prop_map(Term)
}

fn round() -> impl Strategy<Value = ReadRound> {
    any::<u64>().prop_map(ReadRound)
}

fn snapshot() -> impl Strategy<Value = SnapshotMeta> {
    let ids = || vec(any::<u64>().prop_map(MemberId), 0..4);
    (index(), term(), ids(), ids()).prop_map(|(index, term, voters, learners)| {
        // The membership may be invalid. The receiving replica validates it, not the decoder.
        SnapshotMeta { index, term, conf_state: ConfState { voters, learners } }
    })
}

fn append() -> impl Strategy<Value = Payload> {
    let entries = vec((term(), kind(), data()), 0..8);
    let head = (0..u64::MAX - 8, term(), index(), round());
    (head, entries).prop_map(|((prev, prev_term, commit, round), entries)| {
        let entries = entries.into_iter().zip(prev + 1..);
        let entries =
            entries.map(|((term, kind, data), index)| Entry { term, index: LogIndex(index), kind, data });
        Payload::Append { prev_index: LogIndex(prev), prev_term, entries: entries.collect(), commit, round }
    })
}

fn payload() -> impl Strategy<Value = Payload> {
    let votes = prop_oneof![
        (index(), term()).prop_map(|(last_index, last_term)| Payload::PreVote { last_index, last_term }),
        (any::<bool>(), index(), term()).prop_map(|(granted, commit, commit_term)| {
            Payload::PreVoteReply { granted, commit, commit_term }
        }),
        (index(), term(), any::<bool>()).prop_map(|(last_index, last_term, transfer)| Payload::Vote {
            last_index,
            last_term,
            transfer
        }),
        (any::<bool>(), index(), term()).prop_map(|(granted, commit, commit_term)| Payload::VoteReply {
            granted,
            commit,
            commit_term
        }),
    ];
    let outcome = prop_oneof![
        index().prop_map(|index| AppendOutcome::Matched { index }),
        (index(), index(), term()).prop_map(|(prev_index, hint_index, hint_term)| {
            AppendOutcome::Rejected { prev_index, hint_index, hint_term }
        }),
    ];
    prop_oneof![
        votes,
        append(),
        (outcome, round(), any::<bool>()).prop_map(|(outcome, round, counts_for_quorum)| {
            Payload::AppendReply { outcome, round, counts_for_quorum }
        }),
        (index(), index(), term(), round()).prop_map(|(commit, match_index, match_term, round)| {
            Payload::Heartbeat { commit, match_index, match_term, round }
        }),
        any::<u64>().prop_map(|nonce| Payload::TermRequest { nonce }),
        (any::<u64>(), index(), any::<bool>()).prop_map(|(nonce, last_index, recovering)| {
            Payload::TermReport { nonce, last_index, recovering }
        }),
        round().prop_map(|round| Payload::HeartbeatReply { round }),
        snapshot().prop_map(|meta| Payload::Snapshot { meta }),
        index().prop_map(|index| Payload::DurableIndex { index }),
        Just(Payload::TimeoutNow),
        (any::<u64>(), kind(), vec(data(), 0..8)).prop_map(|(number, kind, data)| Payload::Propose {
            number,
            kind,
            data
        }),
        round().prop_map(|round| Payload::ReadIndex { round }),
        (round(), index()).prop_map(|(round, index)| Payload::ReadIndexReply { round, index }),
    ]
}

fn lease() -> impl Strategy<Value = LeaseBody> {
    prop_oneof![
        (any::<i64>(), any::<bool>()).prop_map(|(id, renew)| LeaseBody::Request { id: LeaseId(id), renew }),
        any::<Option<(i64, i64)>>().prop_map(|times| {
            LeaseBody::Response(
                times.map(|(granted, left)| LeaseTimes { granted_ttl: granted, remaining_ttl: left }),
            )
        }),
    ]
}

fn hash() -> impl Strategy<Value = HashBody> {
    let revision = || any::<i64>().prop_map(Revision);
    let kv_hash = (any::<u32>(), revision(), revision());
    let kv_hash = kv_hash.prop_map(|(hash, compacted, revision)| KvHash { hash, compacted, revision });
    prop_oneof![
        revision().prop_map(|revision| HashBody::Request(HashOf::Compaction(revision))),
        revision().prop_map(|revision| HashBody::Request(HashOf::Revision(revision))),
        index().prop_map(|index| HashBody::Request(HashOf::AfterIndex(index))),
        kv_hash.prop_map(HashBody::Response),
        Just(HashBody::Compacted),
        Just(HashBody::Unverified),
    ]
}

fn health() -> impl Strategy<Value = HealthBody> {
    let mut conditions = vec![Condition::Prompt, Condition::Slow, Condition::Repairing];
    conditions.extend(StuckCause::ALL.map(Condition::Stuck));
    let majorities = vec![Majority::Absent, Majority::Slow, Majority::Prompt];
    let fields = (
        prop::sample::select(conditions),
        prop::sample::select(majorities),
        any::<(Option<u64>, bool, bool)>(),
    );
    prop_oneof![
        fields.prop_map(|(condition, majority, (commit, hears_recipient, is_receiving))| {
            let commit = commit.map(LogIndex);
            HealthBody::Report(HealthReport { condition, majority, commit, hears_recipient, is_receiving })
        }),
        Just(HealthBody::Probe),
        Just(HealthBody::Resigned),
        Just(HealthBody::DiskHasRoom),
        Just(HealthBody::TransferDeclined),
    ]
}

fn membership_body() -> impl Strategy<Value = MembershipBody> {
    use ConfChangeOp::{AddLearner, AddVoter, Remove, Update};
    let op = prop::sample::select(vec![AddVoter, AddLearner, Remove, Update]);
    let change = (op, any::<u64>(), data()).prop_map(|(op, member, context)| ConfChange {
        op,
        member: MemberId(member),
        context,
    });
    prop_oneof![
        (term(), any::<u64>(), change).prop_map(|(term, number, change)| MembershipBody::Change {
            term,
            request_id: number,
            change
        }),
        (any::<u64>(), prop::sample::select(&REJECTIONS[..]))
            .prop_map(|(request_id, (reason, _))| MembershipBody::Rejected { request_id, reason }),
        Just(MembershipBody::Removed),
    ]
}

fn transfer(from: MemberId, to: MemberId) -> impl Strategy<Value = SnapshotBody> {
    let meta = move || {
        (term(), snapshot()).prop_map(move |(term, meta)| raft::Message {
            from,
            to,
            term,
            payload: Payload::Snapshot { meta },
        })
    };
    let shortage =
        any::<(u64, u64)>().prop_map(|(needed_bytes, free_bytes)| SpaceShortage { needed_bytes, free_bytes });
    prop_oneof![
        (meta(), any::<u64>(), data()).prop_map(|(meta, size_bytes, bytes)| SnapshotBody::Chunk {
            meta,
            size_bytes,
            bytes
        }),
        meta().prop_map(|meta| SnapshotBody::Probe { meta }),
        any::<u64>().prop_map(|next| SnapshotBody::Ack(Seq(next))),
        Just(SnapshotBody::Syncing),
        Just(SnapshotBody::UnknownTransfer),
        Just(SnapshotBody::Obsolete),
        shortage.prop_map(SnapshotBody::Refused),
    ]
}

fn any_message() -> impl Strategy<Value = Message> {
    let member = || any::<u64>().prop_map(MemberId);
    let id = prop_oneof![Just(0), any::<u64>()];
    (member(), member(), id).prop_flat_map(|(from, to, id)| {
        prop_oneof![
            8 => (term(), payload()).prop_map(move |(term, payload)| {
                Message::Raft(raft::Message { from, to, term, payload })
            }),
            2 => lease().prop_map(move |body| Message::Lease { from, to, request_id: id, body }),
            2 => membership_body().prop_map(move |body| Message::Membership { from, to, body }),
            1 => health().prop_map(move |body| Message::Health { from, to, body }),
            3 => hash().prop_map(move |body| Message::Hash { from, to, request_id: id, body }),
            3 => transfer(from, to).prop_map(move |body| Message::Snapshot { from, to, transfer_id: id, body }),
            1 => Just(Message::SnapshotRequest { from, to }),
        ]
    })
}

proptest! {
    #[test]
    fn messages_round_trip(messages in vec(any_message(), 1..4)) {
        let bytes: Vec<u8> = messages.iter().flat_map(bytes_of).collect();
        prop_assert_eq!(decode_all(&bytes).unwrap(), messages);
    }

    #[test]
    fn any_flipped_bit_fails_the_checksum(
        message in any_message(), at in any::<prop::sample::Index>(), bit in 0..8,
    ) {
        let mut bytes = bytes_of(&message);
        let at = at.index(bytes.len());
        bytes[at] ^= 1u8 << bit;
        prop_assert_eq!(decode_all(&bytes), Err(Malformed::Checksum));
    }

    #[test]
    fn partial_frame_waits_for_more_input(message in any_message(), at in any::<prop::sample::Index>()) {
        let bytes = bytes_of(&message);
        let (first, rest) = bytes.split_at(at.index(bytes.len()));
        let mut input = BytesMut::from(first);
        prop_assert_eq!(decode(&mut input), Ok(None));
        input.extend_from_slice(rest);
        prop_assert_eq!(decode(&mut input), Ok(Some(message)));
    }
}

fn append_of(data: &[Bytes]) -> Message {
    let entries = data.iter().zip(1..).map(|(data, index)| Entry {
        term: Term(1),
        index: LogIndex(index),
        kind: EntryKind::Normal,
        data: data.clone(),
    });
    let payload = Payload::Append {
        prev_index: LogIndex(0),
        prev_term: Term(0),
        entries: entries.collect(),
        commit: LogIndex(0),
        round: ReadRound(0),
    };
    Message::Raft(raft::Message { from: MemberId(1), to: MemberId(2), term: Term(1), payload })
}

#[test]
fn checksum_of_an_append_is_reused_only_for_the_same_entries() {
    let append = |indexes: std::ops::Range<u64>, term: u64| {
        let entry = |index: u64| Entry {
            term: Term(term),
            index: LogIndex(index),
            kind: EntryKind::Normal,
            data: format!("{index} of {term}").into(),
        };
        let (prev_index, entries) = (LogIndex(indexes.start - 1), indexes.map(entry).collect());
        let payload = Payload::Append {
            prev_index,
            prev_term: Term(1),
            entries,
            commit: LogIndex(0),
            round: ReadRound(0),
        };
        Message::Raft(raft::Message { from: MemberId(1), to: MemberId(2), term: Term(2), payload })
    };
    let appends = [(1..4, 1), (1..4, 1), (2..4, 1), (3..5, 1), (5..5, 1), (3..5, 1), (3..5, 2)];
    let messages = appends.map(|(indexes, term)| append(indexes, term));
    assert_eq!(decode_all(&chunks_of(&messages).concat()).unwrap(), messages);
}

#[test]
fn large_payloads_are_not_copied_when_encoding_or_decoding() {
    let (small, large) = (Bytes::from(vec![1; 100]), Bytes::from(vec![2; 100_000]));
    let message = append_of(&[small.clone(), large.clone(), small.clone(), small, large.clone()]);
    let chunks = chunks_of(&[message]);
    assert_eq!(
        chunks.len(),
        4,
        "expected the header with a small entry, a large entry, two small entries, a large entry"
    );
    assert_eq!(chunks[1].as_ptr(), large.as_ptr());
    assert_eq!(chunks[3].as_ptr(), large.as_ptr());

    let mut input = BytesMut::from(&chunks.concat()[..]);
    let memory = input.as_ptr_range();
    let Some(Message::Raft(decoded)) = decode(&mut input).unwrap() else { panic!("expected a Raft message") };
    let Payload::Append { entries, .. } = decoded.payload else { panic!("expected an append") };
    assert!(entries.iter().all(|entry| memory.contains(&entry.data.as_ptr())));
}

#[test]
fn frames_above_the_maximum_length_are_rejected_or_dropped() {
    let mut head = Vec::new();
    for word in [u32::MAX, 1, 0] {
        head.extend(word.to_le_bytes());
    }
    head.extend(crc32c::crc32c(&head).to_le_bytes());
    let error = decode_all(&head).unwrap_err();
    assert_eq!(error, Malformed::TooLong { len: (1 << 32) + 16 });
    assert_eq!(error.to_string(), "peer message of 4294967312 bytes exceeds the limit of 268435456 bytes");

    // The encoder drops an oversized batch of proposals, as the network might.
    let data = vec![Bytes::from(vec![0; 1 << 20]); 256];
    let payload = Payload::Propose { number: 1, kind: EntryKind::Normal, data };
    let message = raft::Message { from: MemberId(1), to: MemberId(2), term: Term(1), payload };
    assert!(chunks_of(&[Message::Raft(message)]).is_empty());
}

#[test]
fn rejection_keeps_its_client_error_and_an_unknown_reason_is_malformed() {
    let decode_reason = |code: usize| {
        let mut builder = flatbuffers::FlatBufferBuilder::new();
        let fields = fb::MembershipRejectedArgs { request_id: 1, reason: fb::ChangeRejection(code as u8) };
        let body = Some(fb::MembershipRejected::create(&mut builder, &fields).as_union_value());
        let fields =
            fb::EnvelopeArgs { from: 1, to: 2, term: 0, body_type: fb::Body::MembershipRejected, body };
        let envelope = fb::Envelope::create(&mut builder, &fields);
        builder.finish_minimal(envelope);
        let mut out = SendBuffer::default();
        assert!(frame::write(builder.finished_data(), &frame::Data::Many(&[]), 0, &mut out));
        decode_all(&out.into_chunks().concat()).map(|messages| match messages[..] {
            [Message::Membership { body: MembershipBody::Rejected { reason, .. }, .. }] => {
                ApiError::from(reason)
            }
            _ => panic!("expected one rejection, not {messages:?}"),
        })
    };
    for (code, (_, error)) in REJECTIONS.into_iter().enumerate() {
        assert_eq!(decode_reason(code), Ok(error));
    }
    assert_eq!(decode_reason(REJECTIONS.len()), Err(Malformed::Message));
}

/// Returns one Raft message of every type.
fn raft_messages() -> Vec<raft::Message> {
    let meta = SnapshotMeta {
        index: LogIndex(900),
        term: Term(6),
        conf_state: ConfState::new([MemberId(1), MemberId(2), MemberId(3)], [MemberId(4)]),
    };
    let entry = |term, index, kind, data: &'static [u8]| {
        let (term, index, data) = (Term(term), LogIndex(index), Bytes::from_static(data));
        Entry { term, index, kind, data }
    };
    let raft = |payload| raft::Message { from: MemberId(1), to: MemberId(2), term: Term(7), payload };
    let (index, term, round) = (LogIndex(1000), Term(6), ReadRound(31));
    let payloads = [
        Payload::PreVote { last_index: index, last_term: term },
        Payload::PreVoteReply { granted: true, commit: index, commit_term: term },
        Payload::Vote { last_index: index, last_term: term, transfer: true },
        Payload::VoteReply { granted: false, commit: index, commit_term: term },
        Payload::Append {
            prev_index: index,
            prev_term: term,
            entries: vec![
                entry(6, 1001, EntryKind::Normal, b"put"),
                entry(7, 1002, EntryKind::Normal, b""),
                entry(7, 1003, EntryKind::ConfChange, b"\x02\x03\0\0\0\0\0\0\0"),
            ],
            commit: LogIndex(999),
            round,
        },
        Payload::AppendReply { outcome: AppendOutcome::Matched { index }, round, counts_for_quorum: true },
        Payload::AppendReply {
            outcome: AppendOutcome::Rejected {
                prev_index: index,
                hint_index: LogIndex(980),
                hint_term: Term(5),
            },
            round,
            counts_for_quorum: false,
        },
        Payload::Heartbeat { commit: LogIndex(999), match_index: index, match_term: term, round },
        Payload::HeartbeatReply { round },
        Payload::Snapshot { meta },
        Payload::DurableIndex { index },
        Payload::TimeoutNow,
        Payload::Propose {
            number: 17,
            kind: EntryKind::Normal,
            data: vec![Bytes::from_static(b"one"), Bytes::from_static(b"two")],
        },
        Payload::ReadIndex { round },
        Payload::ReadIndexReply { round, index },
        Payload::TermRequest { nonce: 41 },
        Payload::TermReport { nonce: 41, last_index: index, recovering: true },
    ];
    payloads.map(raft).into()
}

/// Returns one message of every type.
fn one_of_each() -> Vec<Message> {
    let from = MemberId(1);
    let to = MemberId(2);
    let id = 0x1234;
    let change = ConfChange {
        op: ConfChangeOp::AddLearner,
        member: MemberId(4),
        context: Bytes::from_static(b"d=http://d"),
    };
    let is_snapshot = |message: &raft::Message| matches!(message.payload, Payload::Snapshot { .. });
    let meta = raft_messages().into_iter().find(is_snapshot).unwrap();
    let leases = [
        LeaseBody::Request { id: LeaseId(-9), renew: true },
        LeaseBody::Response(Some(LeaseTimes { granted_ttl: 60, remaining_ttl: -1 })),
        LeaseBody::Response(None),
    ];
    let memberships = [
        MembershipBody::Change { term: Term(7), request_id: id, change },
        MembershipBody::Rejected { request_id: id, reason: ChangeRejection::UnhealthyCluster },
        MembershipBody::Removed,
    ];
    let report = HealthReport {
        condition: Condition::Stuck(StuckCause::DiskReads),
        majority: Majority::Slow,
        commit: Some(LogIndex(1000)),
        hears_recipient: true,
        is_receiving: false,
    };
    let reports = [
        HealthBody::Report(report),
        HealthBody::Probe,
        HealthBody::Resigned,
        HealthBody::DiskHasRoom,
        HealthBody::TransferDeclined,
    ];
    let hashes = [
        HashBody::Request(HashOf::Compaction(Revision(4))),
        HashBody::Request(HashOf::Revision(Revision(5))),
        HashBody::Request(HashOf::AfterIndex(LogIndex(1000))),
        HashBody::Response(KvHash { hash: 9, compacted: Revision(-1), revision: Revision(5) }),
        HashBody::Compacted,
        HashBody::Unverified,
    ];
    let transfers = [
        SnapshotBody::Chunk { meta: meta.clone(), size_bytes: 4096, bytes: Bytes::from_static(b"piece") },
        SnapshotBody::Probe { meta },
        SnapshotBody::Ack(Seq(77)),
        SnapshotBody::Syncing,
        SnapshotBody::UnknownTransfer,
        SnapshotBody::Obsolete,
        SnapshotBody::Refused(SpaceShortage { needed_bytes: 4096, free_bytes: 512 }),
    ];
    let mut all: Vec<Message> = raft_messages().into_iter().map(Message::Raft).collect();
    all.extend(leases.map(|body| Message::Lease { from, to, request_id: id, body }));
    all.extend(memberships.map(|body| Message::Membership { from, to, body }));
    all.extend(reports.map(|body| Message::Health { from, to, body }));
    all.extend(hashes.map(|body| Message::Hash { from, to, request_id: id, body }));
    all.push(Message::SnapshotRequest { from, to });
    all.extend(transfers.map(|body| Message::Snapshot { from, to, transfer_id: id, body }));
    all
}

#[test]
fn each_message_has_its_own_type_in_the_schema() {
    let body_type = |message: &Message| {
        let (table, _) = frame::read(&mut BytesMut::from(&bytes_of(message)[..])).unwrap().unwrap();
        fb::root_as_envelope(&table).unwrap().body_type()
    };
    let types: Vec<fb::Body> = one_of_each().iter().map(body_type).collect();
    assert_eq!(types, fb::Body::ENUM_VALUES[1..], "the first value is `NONE`");
}

/// Every version that uses format 4 must decode `fixtures/messages-v4`.
///
/// The file must never change once its format has been released. If this test fails, fix the decoder, or add
/// a new format with its own fixture. `KONTIKI_WRITE_FIXTURES` overwrites the file, and is only for a format
/// that has not been released.
#[test]
fn format_4_fixture_decodes() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/messages-v4");
    if std::env::var_os("KONTIKI_WRITE_FIXTURES").is_some() {
        std::fs::write(path, one_of_each().iter().flat_map(bytes_of).collect::<Vec<u8>>()).unwrap();
    }
    assert_eq!(decode_all(&std::fs::read(path).unwrap()).unwrap(), one_of_each());
}
