//! The Cluster service, which lists and changes the members.
//!
//! The response headers of this service have no revision. Member lists are sorted by ascending ID.

use engine::error::ApiError;
use engine::membership::{MemberChange, id};
use engine::replica::Replica;
use engine::types::{Member, MemberId};
use net::gocompat::url::Url;
use net::pb;
use net::pb::etcdserverpb;
use net::pb::wire::Malformed;
use prost::Message;

use super::header::HeaderIds;
use super::{Action, Condition, Context, HandlerStop, Stage, Submission};
use crate::error::RpcError;
use crate::route::Method;

/// Handles `MemberList`.
pub(super) fn list(
    context: &Context<'_>,
    message: &[u8],
    replica: &Replica,
) -> Result<Action<'static>, HandlerStop> {
    if context.stage == Stage::New && decode_member_list(message).unwrap_or(false) {
        return Ok(Action::Await(Condition::ReadIndex));
    }
    replica.auth().check_authenticated(context.caller.principal())?;
    decode_member_list(message)?;
    Ok(Action::message(member_list(HeaderIds::of(replica), replica.members().members())))
}

/// Handles `MemberAdd`. As in etcd, invalid peer URLs are reported before missing permissions.
pub(super) fn add(
    context: &Context<'_>,
    message: &[u8],
    replica: &Replica,
) -> Result<Action<'static>, HandlerStop> {
    let member = decode_member_add(message, context.config.clock.unix_seconds(context.now))?;
    replica.auth().check_admin(context.caller.principal())?;
    Ok(Action::Submit(Submission::MemberChange(MemberChange::Add(member))))
}

/// Handles `MemberRemove`, `MemberUpdate` and `MemberPromote`, which all respond with the member list.
pub(super) fn change(
    context: &Context<'_>,
    method: Method,
    message: &[u8],
    replica: &Replica,
) -> Result<Action<'static>, HandlerStop> {
    replica.auth().check_admin(context.caller.principal())?;
    Ok(Action::Submit(Submission::MemberChange(match method {
        Method::MemberRemove => decode_member_remove(message)?,
        Method::MemberPromote => decode_member_promote(message)?,
        _ => decode_member_update(message)?,
    })))
}

/// Decodes a `MemberList` request and returns whether the read must be linearizable.
///
/// # Errors
///
/// Returns [`Malformed`] if the message is not valid protobuf for this request.
pub fn decode_member_list(message: &[u8]) -> Result<bool, Malformed> {
    pb::decode(message).map(|request: etcdserverpb::MemberListRequest| request.linearizable)
}

/// Decodes a `MemberAdd` request and returns the new member.
///
/// The member ID is derived from the sorted peer URLs and `unix_seconds`, the time of the request. A member
/// that is removed and later added with the same URLs therefore gets a new ID.
///
/// # Errors
///
/// Returns [`RpcError`] if the message is malformed, or if the peer URLs are missing or invalid.
pub fn decode_member_add(message: &[u8], unix_seconds: u64) -> Result<Member, RpcError> {
    let etcdserverpb::MemberAddRequest { peer_ur_ls, is_learner } = pb::decode(message)?;
    let urls = peer_ur_ls.iter().map(|url| Url::parse(url)).collect::<Result<Vec<_>, _>>();
    let mut urls = urls.ok().filter(|urls| !urls.is_empty()).ok_or(ApiError::BadPeerUrls)?;
    urls.sort();
    let id = id::of_member(urls.iter().map(Url::as_str), &unix_seconds.to_string());
    let peer_urls = urls.iter().map(Url::to_string).collect();
    Ok(Member { id, peer_urls, is_learner, ..Member::default() })
}

/// Decodes a `MemberRemove` request.
///
/// # Errors
///
/// Returns [`Malformed`] if the message is not valid protobuf for this request.
pub fn decode_member_remove(message: &[u8]) -> Result<MemberChange, Malformed> {
    pb::decode(message).map(|etcdserverpb::MemberRemoveRequest { id }| MemberChange::Remove(MemberId(id)))
}

/// Decodes a `MemberPromote` request.
///
/// # Errors
///
/// Returns [`Malformed`] if the message is not valid protobuf for this request.
pub fn decode_member_promote(message: &[u8]) -> Result<MemberChange, Malformed> {
    pb::decode(message).map(|etcdserverpb::MemberPromoteRequest { id }| MemberChange::Promote(MemberId(id)))
}

/// Decodes a `MemberUpdate` request. The peer URLs are passed on unchanged.
///
/// # Errors
///
/// Returns [`Malformed`] if the message is not valid protobuf for this request.
pub fn decode_member_update(message: &[u8]) -> Result<MemberChange, Malformed> {
    pb::decode(message).map(|etcdserverpb::MemberUpdateRequest { id, peer_ur_ls }| MemberChange::Update {
        id: MemberId(id),
        peer_urls: peer_ur_ls,
    })
}

/// Encodes a `MemberList` response. The responses of `MemberRemove`, `MemberUpdate` and `MemberPromote` have
/// the same layout.
pub fn member_list<'a>(ids: HeaderIds, members: impl IntoIterator<Item = &'a Member>) -> Vec<u8> {
    let members = sorted_by_id(members);
    etcdserverpb::MemberListResponse { header: ids.without_revision().message(), members }.encode_to_vec()
}

/// Encodes a `MemberAdd` response, which contains the new member and the resulting member list.
pub fn member_add(ids: HeaderIds, added: &Member, members: &[Member]) -> Vec<u8> {
    let (header, member) = (ids.without_revision().message(), Some(message(added)));
    etcdserverpb::MemberAddResponse { header, member, members: sorted_by_id(members) }.encode_to_vec()
}

fn sorted_by_id<'a>(members: impl IntoIterator<Item = &'a Member>) -> Vec<etcdserverpb::Member> {
    let mut members: Vec<_> = members.into_iter().map(message).collect();
    members.sort_by_key(|member| member.id);
    members
}

fn message(member: &Member) -> etcdserverpb::Member {
    etcdserverpb::Member {
        id: member.id.0,
        name: member.name.clone(),
        peer_ur_ls: member.peer_urls.clone(),
        client_ur_ls: member.client_urls.clone(),
        is_learner: member.is_learner,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_list_is_sorted_by_id_and_has_no_revision() {
        let member = |id, name: &str| Member { id, name: name.into(), ..Member::default() };
        let ids = HeaderIds { cluster_id: 1, member_id: 2, raft_term: 3 };
        let message = member_list(ids, &[member(MemberId(u64::MAX), "z"), member(MemberId(7), "")]);
        let message: etcdserverpb::MemberListResponse = pb::decode(&message).unwrap();
        assert_eq!(message.header.unwrap().revision, 0);
        assert_eq!(message.members.iter().map(|m| m.id).collect::<Vec<_>>(), [7, u64::MAX]);
    }

    /// The expected bytes were recorded from etcd 3.6.16.
    #[test]
    fn member_list_matches_etcd_byte_for_byte() {
        let id = 13_049_071_153_751_544_597;
        let member = Member {
            id: MemberId(id),
            name: "default".into(),
            peer_urls: vec!["http://127.0.0.1:24380".into()],
            client_urls: vec!["http://127.0.0.1:24379".into()],
            is_learner: false,
        };
        let ids = HeaderIds { cluster_id: 6_001_611_773_266_757_492, member_id: id, raft_term: 2 };
        let hex: String = member_list(ids, &[member]).iter().map(|byte| format!("{byte:02x}")).collect();
        let recorded = [
            "0a1708f48ef88ac2c380a5531095a6a181bda2e78bb5012002",
            "12440895a6a181bda2e78bb501120764656661756c74",
            "1a16687474703a2f2f3132372e302e302e313a3234333830",
            "2216687474703a2f2f3132372e302e302e313a3234333739",
        ];
        assert_eq!(hex, recorded.concat());
    }

    #[test]
    fn member_list_request_decodes_the_linearizable_flag() {
        assert_eq!(decode_member_list(b""), Ok(false));
        assert_eq!(decode_member_list(b"\x08\x01"), Ok(true));
        assert!(decode_member_list(b"\x08").is_err());
    }
}
