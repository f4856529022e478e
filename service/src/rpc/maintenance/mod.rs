//! The Maintenance service. The messages of `Snapshot` are in [`snapshot`](mod@snapshot).
//!
//! Such calls are rare, so they use the prost types. An `Alarm` request is proposed like a write, and its
//! response is encoded with those of other applied requests, by [`encoder`](super::encoder). The responses of
//! `Defragment` and `MoveLeader` have no header, and are therefore empty.

pub mod snapshot;

use engine::error::ApiError;
use engine::membership::FoundingId;
use engine::mvcc::hash::{HashTask, KvHash};
use engine::replica::Replica;
use engine::request::{Alarm, AlarmAction, AlarmKind, Write};
use engine::response::Response;
use engine::snapshot::bbolt::{Leases, SnapshotMetadata, SourceCluster};
use engine::types::MemberId;
use net::grpc::Code;
use net::pb;
use net::pb::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, DowngradeInfo, DowngradeRequest, DowngradeResponse, HashKvRequest,
    HashKvResponse, HashResponse, MoveLeaderRequest, StatusResponse, alarm_request,
    downgrade_request::DowngradeAction,
};
use net::pb::founding::{FoundingRequest, FoundingResponse};
use net::pb::member_health::{HealthRequest, HealthResponse};
use net::pb::wire::Malformed;
use prost::Message;

use super::header::{Header, HeaderIds};
use super::scan::ScanKind;
use super::{Action, Condition, Context, HandlerStop, Job, Reply, Stage, Submission};
use crate::error::RpcError;
use crate::rpc::health_report::{conditions, member_health};
use crate::version::{EtcdVersion, SNAPSHOT_FILE_VERSION};
use snapshot::Snapshot;

/// Handles `Alarm`. As in etcd, even a listing goes through the log. A caller that is not a user must not add entries,
/// but health checks list the alarms with any certificate, so such a caller gets a linearizable read instead.
pub(super) fn alarm(
    context: &Context<'_>,
    message: &[u8],
    replica: &Replica,
) -> Result<Action<'static>, HandlerStop> {
    let alarm = decode_alarm(message)?;
    let is_unknown_user = context.caller.user_name().is_some_and(|name| !replica.auth().has_user(name));
    if alarm.action != AlarmAction::Get || !is_unknown_user {
        return Ok(Action::Submit(Submission::Write(Write::Alarm(alarm))));
    }
    if !context.is_current {
        return Ok(Action::Await(Condition::ReadIndex));
    }
    let store = replica.store();
    let alarms = store.list_alarms(alarm.kind);
    Ok(Action::Reply(Reply::Response(Response::Alarm { revision: store.published_revision(), alarms })))
}

/// Handles `Status`.
pub(super) fn status(
    context: &Context<'_>,
    message: &[u8],
    replica: &Replica,
) -> Result<Action<'static>, HandlerStop> {
    replica.auth().check_authenticated(context.caller.principal())?;
    let (raft, status) = (replica.raft(), replica.status());
    let info = StatusInfo {
        version: context.config.etcd_version,
        db_size: replica.store().db_size() as i64,
        db_size_in_use: replica.store().db_size_in_use() as i64,
        db_size_quota: context.config.quota_bytes,
        leader: raft.leader().map_or(0, |leader| leader.0),
        raft_index: raft.commit_index().0,
        raft_term: status.applied_term,
        raft_applied_index: raft.applied_index().0,
        is_learner: status.is_learner,
        alarms: replica.store().alarms().collect(),
        rejection: status.rejection().map(RpcError::from).or_else(|| status.claimant.map(RpcError::disputed)),
    };
    let mut response = encode_status(Header::current(replica), &info);
    let founding = replica.members().attributes().founding_id();
    if FoundingRequest::decode(message).is_ok_and(|request| request.wants_founding) {
        let founding_id = FoundingId::encode(founding.filter(|id| !id.is_provisional()));
        response.extend(FoundingResponse { founding_id, ..FoundingResponse::default() }.encode_to_vec());
    }
    if HealthRequest::decode(message).is_ok_and(|request| request.wants_health) {
        let members = conditions(replica).into_iter().map(member_health).collect();
        // Each process draws its own seed, which affects nothing but the election timeouts.
        let (process_id, founding_id) = (replica.config().raft.seed, FoundingId::encode(founding));
        let durable_index = Some(raft.durable_index().0);
        response.extend(HealthResponse { members, process_id, founding_id, durable_index }.encode_to_vec());
    }
    Ok(Action::message(response))
}

/// Handles `Defragment`. Reclaim frees space continuously, so the call only waits until the space of everything
/// compacted so far has been freed. It waits even if reclaim has finished, because a waiting call makes reclaim
/// do the work that it has postponed. It fails if the disk is full and reclaim cannot change that.
///
/// The call also starts a [purge](engine::mvcc::Purge), for which it does not wait.
pub(super) fn defragment(context: &Context<'_>, replica: &Replica) -> Result<Action<'static>, HandlerStop> {
    replica.auth().check_admin(context.caller.principal())?;
    Ok(Action::Defer(Job::Reclaim(replica.store().published_state().compacted)))
}

/// Handles `Hash`. The result is that of `HashKV` at the current revision, so it covers neither leases nor users.
pub(super) fn hash(context: &Context<'_>, replica: &Replica) -> Result<Action<'static>, HandlerStop> {
    replica.auth().check_admin(context.caller.principal())?;
    let task = Box::new(HashTask::new(&replica.view(), 0)?);
    Ok(Action::Scan(ScanKind::Hash(task, HeaderIds::of(replica), encode_hash)))
}

/// Handles `HashKV`. The hashes of recent compactions are cached, and the call waits if the requested one is
/// still being computed. Any other revision is hashed by a scan.
pub(super) fn hash_kv(
    context: &Context<'_>,
    message: &[u8],
    replica: &Replica,
) -> Result<Action<'static>, HandlerStop> {
    replica.auth().check_admin(context.caller.principal())?;
    let (revision, view) = (decode_hash_kv(message)?, replica.view());
    Ok(match replica.integrity().compaction_hash(revision) {
        Some(hash) => Action::message(encode_hash_kv(HeaderIds::of(replica).at(view.revision), hash)),
        None if context.stage == Stage::New => Action::Await(Condition::CompactionHash(revision)),
        None => {
            let task = Box::new(HashTask::new(&view, revision)?);
            Action::Scan(ScanKind::Hash(task, HeaderIds::of(replica), encode_hash_kv))
        }
    })
}

/// Handles `Snapshot`. One scan copies the leases. A second one computes the size of the image, because every
/// message reports the number of bytes that remain.
pub(super) fn snapshot(
    context: &Context<'_>,
    message: &[u8],
    replica: &Replica,
) -> Result<Action<'static>, HandlerStop> {
    replica.auth().check_admin(context.caller.principal())?;
    snapshot::decode(message)?;
    Ok(Action::Scan(ScanKind::SnapshotLeases(Box::default(), context.config.etcd_version)))
}

/// Returns a snapshot of the published revision, whose leases are `leases`.
pub(super) fn snapshot_of(replica: &Replica, leases: Leases, version: EtcdVersion) -> Snapshot {
    let state = replica.store().published_state();
    let founding = replica.peers().founding().map(|founding| founding.id);
    let metadata = SnapshotMetadata {
        source: Some(SourceCluster { id: replica.config().cluster, founding }),
        applied: replica.published(),
        conf_state: replica.raft().conf_state().clone(),
        compacted: state.compacted,
        alarms: replica.store().alarms().collect(),
        members: replica.members().members().cloned().collect(),
        removed: Vec::new(),
        leases,
        auth: replica.auth().clone(),
        storage_version: SNAPSHOT_FILE_VERSION.to_owned(),
    };
    Snapshot::new(metadata, state.revision, version)
}

/// Handles `MoveLeader`. The response is sent when the transfer has completed or failed.
pub(super) fn move_leader(
    context: &Context<'_>,
    message: &[u8],
    replica: &Replica,
) -> Result<Action<'static>, HandlerStop> {
    replica.auth().check_admin(context.caller.principal())?;
    Ok(Action::Submit(Submission::MoveLeader(MemberId(decode_move_leader(message)?))))
}

/// Handles `Downgrade`.
pub(super) fn downgrade(
    context: &Context<'_>,
    message: &[u8],
    replica: &Replica,
) -> Result<Action<'static>, HandlerStop> {
    replica.auth().check_admin(context.caller.principal())?;
    Ok(Action::message(encode_downgrade(Header::current(replica), message, context.config.etcd_version)?))
}

/// The state of this member that `Status` reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatusInfo {
    /// The etcd version that the member presents.
    pub version: EtcdVersion,
    /// Size of the stored data in bytes, including obsolete records that have not been reclaimed yet.
    pub db_size: i64,
    /// Size of the stored data in bytes, excluding obsolete records.
    pub db_size_in_use: i64,
    /// The storage quota in bytes.
    pub db_size_quota: i64,
    /// Member ID of the leader, or 0 if there is none.
    pub leader: u64,
    /// The Raft commit index.
    pub raft_index: u64,
    /// The term of the last applied Raft entry.
    pub raft_term: u64,
    /// The index of the last applied Raft entry.
    pub raft_applied_index: u64,
    /// Whether this member is a learner.
    pub is_learner: bool,
    /// The active alarms as pairs of member ID and kind, in ascending order.
    pub alarms: Vec<(MemberId, AlarmKind)>,
    /// The error with which the member rejects other calls, if its store is quarantined, unverified or disputed.
    pub rejection: Option<RpcError>,
}

/// Encodes a `Status` response.
pub fn encode_status(header: Header, info: &StatusInfo) -> Vec<u8> {
    StatusResponse {
        header: header.message(),
        version: info.version.release().to_owned(),
        db_size: info.db_size,
        leader: info.leader,
        raft_index: info.raft_index,
        raft_term: info.raft_term,
        raft_applied_index: info.raft_applied_index,
        errors: status_errors(info),
        db_size_in_use: info.db_size_in_use,
        is_learner: info.is_learner,
        storage_version: info.version.cluster().to_owned(),
        db_size_quota: info.db_size_quota,
        downgrade_info: Some(DowngradeInfo::default()),
    }
    .encode_to_vec()
}

/// Builds the `errors` field. Alarms are formatted like Go's protobuf text format, which ends with a space in
/// etcd 3.6.
fn status_errors(info: &StatusInfo) -> Vec<String> {
    let end = if info.version == EtcdVersion::V3_6 { " " } else { "" };
    let no_leader = (info.leader == 0).then(|| ApiError::NoLeader.text().to_string());
    let alarms = info.alarms.iter().map(|&(member, kind)| {
        let alarm = AlarmMember { member_id: member.0, alarm: kind as i32 };
        let member = if member == MemberId(0) { String::new() } else { format!("memberID:{member} ") };
        format!("{member}alarm:{}{end}", alarm.alarm().as_str_name())
    });
    no_leader
        .into_iter()
        .chain(alarms)
        .chain(info.rejection.iter().map(|error| error.message.to_string()))
        .collect()
}

/// Decodes an `Alarm` request.
///
/// # Errors
///
/// Returns [`RpcError`] if the message is malformed or is not a valid alarm request.
pub fn decode_alarm(message: &[u8]) -> Result<Alarm, RpcError> {
    let AlarmRequest { action, member_id, alarm } = pb::decode(message)?;
    let action = match alarm_request::AlarmAction::try_from(action) {
        Ok(alarm_request::AlarmAction::Get) => AlarmAction::Get,
        Ok(alarm_request::AlarmAction::Activate) => AlarmAction::Activate,
        Ok(alarm_request::AlarmAction::Deactivate) => AlarmAction::Deactivate,
        Err(_) => return Err(ApiError::UnknownMethod.into()),
    };
    let kind = match AlarmType::try_from(alarm) {
        Ok(AlarmType::None) => AlarmKind::None,
        Ok(AlarmType::Nospace) => AlarmKind::NoSpace,
        Ok(AlarmType::Corrupt) => AlarmKind::Corrupt,
        Err(_) => return Err(ApiError::UnknownMethod.into()),
    };
    Ok(Alarm { action, member: MemberId(member_id), kind })
}

/// Encodes a `Hash` response.
pub fn encode_hash(header: Header, KvHash { hash, .. }: KvHash) -> Vec<u8> {
    HashResponse { header: header.message(), hash }.encode_to_vec()
}

/// Decodes a `HashKV` request and returns its revision, where 0 means the current one.
///
/// # Errors
///
/// Returns [`Malformed`] if the message is not valid protobuf for this request.
pub fn decode_hash_kv(message: &[u8]) -> Result<i64, Malformed> {
    pb::decode(message).map(|request: HashKvRequest| request.revision)
}

/// Encodes a `HashKV` response.
pub fn encode_hash_kv(header: Header, response: KvHash) -> Vec<u8> {
    let KvHash { hash, compacted, revision } = response;
    let (compact_revision, hash_revision) = (compacted.0, revision.0);
    HashKvResponse { header: header.message(), hash, compact_revision, hash_revision }.encode_to_vec()
}

/// Decodes a `MoveLeader` request and returns the ID of the member that should become leader.
///
/// # Errors
///
/// Returns [`Malformed`] if the message is not valid protobuf for this request.
pub fn decode_move_leader(message: &[u8]) -> Result<u64, Malformed> {
    pb::decode(message).map(|request: MoveLeaderRequest| request.target_id)
}

/// Responds to a `Downgrade` request for a member that presents `version`.
///
/// Kontiki has no downgrade job, because its data does not depend on the etcd version. The target is validated
/// as in etcd, and cancelling succeeds because there is never anything to cancel.
///
/// # Errors
///
/// Returns etcd's error for a malformed message, an unknown action or an invalid target. A valid request to
/// enable a downgrade fails with `FAILED_PRECONDITION` and a message that says what to do instead.
pub fn encode_downgrade(header: Header, message: &[u8], version: EtcdVersion) -> Result<Vec<u8>, RpcError> {
    let request: DowngradeRequest = pb::decode(message)?;
    match DowngradeAction::try_from(request.action) {
        Ok(DowngradeAction::Validate) => check_downgrade_target(&request.version, version)?,
        Ok(DowngradeAction::Enable) => {
            check_downgrade_target(&request.version, version)?;
            let advice = match version {
                EtcdVersion::V3_7 => {
                    "kontiki: a downgrade cannot be enabled and is not needed; \
                     to behave as etcd 3.6, restart each member with --kontiki-etcd-version=3.6"
                }
                EtcdVersion::V3_6 => {
                    "kontiki: a downgrade cannot be enabled; \
                     3.6 is the oldest version that --kontiki-etcd-version can select"
                }
            };
            return Err(RpcError::new(Code::FailedPrecondition, advice));
        }
        Ok(DowngradeAction::Cancel) => {}
        Err(_) => return Err(RpcError::new(Code::Unknown, "etcdserver: unknown method")),
    }
    Ok(DowngradeResponse { header: header.message(), version: version.name().to_owned() }.encode_to_vec())
}

/// Checks that `target` names the minor version before `version`. Its patch number does not matter.
fn check_downgrade_target(target: &str, version: EtcdVersion) -> Result<(), RpcError> {
    let text = match major_and_minor(target) {
        Some(target) if target == version.downgrade_target() => return Ok(()),
        Some(_) => "etcdserver: invalid downgrade target version",
        None => "etcdserver: wrong downgrade target version format",
    };
    Err(RpcError::new(Code::InvalidArgument, text))
}

/// Parses `MAJOR.MINOR`, or `MAJOR.MINOR.PATCH` with an optional pre-release or build suffix.
fn major_and_minor(version: &str) -> Option<(u64, u64)> {
    let mut parts = version.splitn(3, '.');
    let numbers = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
    let patch = parts.next().unwrap_or("0").split(['-', '+']).next()?;
    patch.parse::<u64>().is_ok().then_some(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::header::HeaderIds;
    use crate::version::EtcdVersion::{V3_6, V3_7};
    use engine::types::Revision;

    const HEADER_IDS: HeaderIds = HeaderIds { cluster_id: 10, member_id: 20, raft_term: 2 };

    #[test]
    fn alarm_requests_are_decoded_and_validated() {
        let check = |message: &[u8], expected: Result<Alarm, Code>| {
            assert_eq!(decode_alarm(message).map_err(|error| error.code), expected, "{message:?}");
        };
        let alarm = |action, member, kind| Ok(Alarm { action, member, kind });
        check(b"", alarm(AlarmAction::Get, MemberId(0), AlarmKind::None));
        check(b"\x08\x01\x10\x07\x18\x01", alarm(AlarmAction::Activate, MemberId(7), AlarmKind::NoSpace));
        check(b"\x08\x02\x10\x07\x18\x02", alarm(AlarmAction::Deactivate, MemberId(7), AlarmKind::Corrupt));
        check(b"\x08", Err(Code::Internal));
        for action in -8..8 {
            for alarm in -8..8 {
                let is_valid = alarm_request::AlarmAction::try_from(action).is_ok()
                    && AlarmType::try_from(alarm).is_ok();
                let request = AlarmRequest { action, member_id: 0, alarm };
                let code = decode_alarm(&request.encode_to_vec()).err().map(|error| error.code);
                assert_eq!(code, (!is_valid).then_some(Code::InvalidArgument), "{request:?}");
            }
        }
    }

    #[test]
    fn status_formats_its_errors_as_etcd_does() {
        let check = |version, leader, alarms: &[(MemberId, AlarmKind)], expected: &[&str]| {
            let info = StatusInfo { version, leader, alarms: alarms.to_vec(), ..StatusInfo::default() };
            let message: StatusResponse =
                pb::decode(&encode_status(HEADER_IDS.at(Revision(1)), &info)).unwrap();
            assert_eq!(message.errors, expected);
            assert_eq!(message.downgrade_info, Some(DowngradeInfo::default()));
        };
        check(V3_7, 7, &[], &[]);
        check(V3_7, 0, &[], &["etcdserver: no leader"]);
        check(V3_7, 7, &[(MemberId(12), AlarmKind::NoSpace)], &["memberID:12 alarm:NOSPACE"]);
        check(V3_6, 7, &[(MemberId(12), AlarmKind::NoSpace)], &["memberID:12 alarm:NOSPACE "]);
        check(
            V3_6,
            0,
            &[(MemberId(0), AlarmKind::NoSpace), (MemberId(12), AlarmKind::Corrupt)],
            &["etcdserver: no leader", "alarm:NOSPACE ", "memberID:12 alarm:CORRUPT "],
        );
    }

    /// The expected bytes were recorded from etcd 3.6.16. Only the patch version in them was updated.
    #[test]
    fn status_response_matches_etcd_byte_for_byte() {
        let member_id = 13_049_071_153_751_544_597;
        let ids = HeaderIds { cluster_id: 6_001_611_773_266_757_492, member_id, raft_term: 2 };
        let info = StatusInfo {
            version: V3_6,
            db_size: 20480,
            db_size_in_use: 16384,
            db_size_quota: 2 << 30,
            leader: member_id,
            raft_index: 4,
            raft_term: 2,
            raft_applied_index: 4,
            ..StatusInfo::default()
        };
        let hex: String =
            encode_status(ids.at(Revision(1)), &info).iter().map(|b| format!("{b:02x}")).collect();
        let expected = [
            "0a1908f48ef88ac2c380a5531095a6a181bda2e78bb50118012002",
            "1206332e362e313818",
            "80a0012095a6a181bda2e78bb501280430023804488080015a05332e362e306080808080086a00",
        ];
        assert_eq!(hex, expected.concat());
    }

    #[test]
    fn enabling_a_valid_downgrade_fails_and_names_the_flag() {
        for (version, target) in [(V3_7, "3.6"), (V3_6, "3.5.9")] {
            let request = DowngradeRequest { action: DowngradeAction::Enable as i32, version: target.into() };
            let error = encode_downgrade(Header::default(), &request.encode_to_vec(), version).unwrap_err();
            assert_eq!(error.code, Code::FailedPrecondition);
            assert!(error.message.contains("--kontiki-etcd-version"), "{error:?}");
        }
    }

    #[test]
    fn move_leader_request_names_its_target() {
        assert_eq!(decode_move_leader(b"\x08\x07"), Ok(7));
    }

    #[test]
    fn hash_messages_match_the_expected_bytes() {
        assert_eq!(decode_hash_kv(b"\x08\x22"), Ok(34));
        // The bytes after the header were recorded from an empty etcd 3.6.16.
        let response = KvHash { hash: 1_084_519_789, compacted: Revision(-1), revision: Revision(1) };
        let expected = b"\x0a\0\x10\xed\xea\x91\x85\x04\x18\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\x20\x01";
        assert_eq!(encode_hash_kv(Header::default(), response), expected);
        let response = KvHash { hash: 9, ..response };
        assert_eq!(encode_hash(HeaderIds::default().at(Revision(5)), response), b"\x0a\x02\x18\x05\x10\x09");
    }
}
