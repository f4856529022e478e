//! The Lease service. `LeaseKeepAlive` is in [`keep_alive`], and the listings are in [`scans`].
//!
//! Grants and revocations are proposed like writes, and their responses are encoded with those of other
//! applied requests, in `plan`. For `LeaseTimeToLive`, the remaining time comes from the leader and the
//! attached keys come from this member's store.
//!
//! Renewals can be as frequent as puts, so their messages are decoded in place and encoded by hand. The other
//! requests use the prost types.

pub mod keep_alive;
pub(crate) mod pipeline;
pub mod scans;

use std::borrow::Cow;

use engine::replica::Replica;
use engine::request::Write;
use engine::types::LeaseId;
use net::pb;
use net::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseStatus, LeaseTimeToLiveRequest,
};
use net::pb::wire::{Fields, Malformed, put_len_prefix, put_varint_field};
use prost::Message;

use super::header::Header;
use super::scan::ScanKind;
use super::{Action, Condition, Context, HandlerStop, Stage, Submission, kv};
use scans::{LeaseKeyScan, LeaseListScan};

/// Handles `LeaseGrant`.
pub(super) fn grant(
    context: &Context<'_>,
    message: &[u8],
    replica: &mut Replica,
) -> Result<Action<'static>, HandlerStop> {
    let (id, ttl) = decode_grant(message)?;
    kv::write(context, Write::LeaseGrant(replica.leases_mut().prepare_grant(id, ttl)), true, replica)
}

/// Handles `LeaseRevoke`.
pub(super) fn revoke(message: &[u8]) -> Result<Action<'static>, HandlerStop> {
    Ok(Action::Submit(Submission::Write(Write::LeaseRevoke(decode_revoke(message)?))))
}

/// Handles `LeaseLeases`. The scan also checks the permissions for the keys of each lease.
pub(super) fn list(
    context: &Context<'_>,
    message: &[u8],
    replica: &Replica,
) -> Result<Action<'static>, HandlerStop> {
    replica.auth().check_authenticated(context.caller.principal())?;
    decode_leases(message)?;
    Ok(Action::Scan(ScanKind::Leases(Box::new(LeaseListScan::new(context.caller.clone())))))
}

/// Handles `LeaseTimeToLive`. A follower first queries the leader, and a new leader waits until it has taken
/// charge of the leases.
pub(super) fn time_to_live(
    context: &Context<'_>,
    message: &[u8],
    replica: &Replica,
) -> Result<Action<'static>, HandlerStop> {
    // The scan checks the permission for each key that it lists.
    replica.auth().check_authenticated(context.caller.principal())?;
    let (id, wants_keys) = decode_time_to_live(message)?;
    let leader_times = match context.stage {
        // The attached keys are read from this member's store, so it must be up to date first.
        _ if !context.is_current && replica.raft().leader().is_some() => {
            return Ok(Action::Await(Condition::ReadIndex));
        }
        Stage::LeaseTimes(times) => Some(times),
        _ if let Some(blocker) = replica.leases().ttl_blocker(replica.raft()) => {
            return Ok(Action::Await(Condition::Lease(id, blocker)));
        }
        _ => None,
    };
    let listing = LeaseKeyScan::new(id, context.caller.clone(), leader_times);
    Ok(if wants_keys {
        Action::Scan(ScanKind::LeaseKeys(Box::new(listing)))
    } else {
        Action::message(listing.encode_response(context.now, replica))
    })
}

/// Decodes a `LeaseGrant` request into the lease ID (0 lets the server choose) and the TTL in seconds.
///
/// # Errors
///
/// Returns [`Malformed`] if the message is not valid protobuf for this request.
pub fn decode_grant(message: &[u8]) -> Result<(LeaseId, i64), Malformed> {
    pb::decode(message).map(|LeaseGrantRequest { id, ttl }| (LeaseId(id), ttl))
}

/// Decodes a `LeaseRevoke` request.
///
/// # Errors
///
/// Returns [`Malformed`] if the message is not valid protobuf for this request.
pub fn decode_revoke(message: &[u8]) -> Result<LeaseId, Malformed> {
    pb::decode(message).map(|LeaseRevokeRequest { id }| LeaseId(id))
}

/// Decodes one request of a `LeaseKeepAlive` stream.
///
/// # Errors
///
/// Returns [`Malformed`] if the message is not valid protobuf for this request.
pub fn decode_keep_alive(message: &[u8]) -> Result<LeaseId, Malformed> {
    let mut fields = Fields::new(message, "LeaseKeepAliveRequest");
    let mut id = LeaseId::NONE;
    while let Some(tag) = fields.next_tag()? {
        match tag.number {
            1 => id = LeaseId(fields.int64(tag, "ID")?),
            _ => fields.skip(tag)?,
        }
    }
    Ok(id)
}

/// Returns a request of a `LeaseKeepAlive` stream in a form that takes constant time to decode.
///
/// # Errors
///
/// Returns [`Malformed`] if a long message is not valid protobuf.
pub(crate) fn shorten_keep_alive(message: &[u8]) -> Result<Cow<'_, [u8]>, Malformed> {
    /// The length of a tag and the largest lease ID.
    const LEN_MAX: usize = 11;
    if message.len() <= LEN_MAX {
        return Ok(Cow::Borrowed(message));
    }
    let mut shortened = Vec::with_capacity(LEN_MAX);
    put_varint_field(&mut shortened, 1, decode_keep_alive(message)?.0 as u64);
    Ok(Cow::Owned(shortened))
}

/// Encodes one response of a `LeaseKeepAlive` stream. `ttl` is in seconds, and is 0 if the lease does not
/// exist.
pub fn encode_keep_alive(header: Header, id: LeaseId, ttl: i64) -> Vec<u8> {
    let mut out = Vec::with_capacity(KEEP_ALIVE_LEN);
    out.extend_from_slice(header.field().as_slice());
    put_varint_field(&mut out, 2, id.0 as u64);
    put_varint_field(&mut out, 3, ttl as u64);
    out
}

/// Initial buffer capacity in bytes, which is enough for most keep-alive responses including the header.
const KEEP_ALIVE_LEN: usize = 64;

/// Decodes a `LeaseTimeToLive` request into the lease ID and whether the attached keys are requested.
///
/// # Errors
///
/// Returns [`Malformed`] if the message is not valid protobuf for this request.
pub fn decode_time_to_live(message: &[u8]) -> Result<(LeaseId, bool), Malformed> {
    pb::decode(message).map(|LeaseTimeToLiveRequest { id, keys }| (LeaseId(id), keys))
}

/// The encoded `keys` field of a `LeaseTimeToLive` response.
#[derive(Debug, Default)]
pub struct AttachedKeys(Vec<u8>);

impl AttachedKeys {
    /// Appends a key.
    pub fn push(&mut self, key: &[u8]) {
        put_len_prefix(&mut self.0, 5, key.len() as u64);
        self.0.extend_from_slice(key);
    }

    /// Returns the heap memory that the list holds, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.0.capacity()
    }
}

/// Encodes a `LeaseTimeToLive` response. `times` holds the remaining and the granted TTL in seconds. It is
/// `None` if the lease does not exist, in which case the response has a TTL of -1 and no keys.
pub fn encode_time_to_live(
    header: Header,
    id: LeaseId,
    times: Option<(i64, i64)>,
    keys: &AttachedKeys,
) -> Vec<u8> {
    let mut out = header.field().as_slice().to_vec();
    let (left, granted) = times.unwrap_or((-1, 0));
    put_varint_field(&mut out, 2, id.0 as u64);
    put_varint_field(&mut out, 3, left as u64);
    put_varint_field(&mut out, 4, granted as u64);
    if times.is_some() {
        out.extend_from_slice(&keys.0);
    }
    out
}

/// Validates a `LeaseLeases` request, which has no fields.
///
/// # Errors
///
/// Returns [`Malformed`] if the message is not valid protobuf.
pub fn decode_leases(message: &[u8]) -> Result<(), Malformed> {
    pb::decode(message).map(|_: LeaseLeasesRequest| ())
}

/// Appends lease `id` to a `LeaseLeases` response, which must already contain its header.
pub fn push_lease(response: &mut Vec<u8>, id: LeaseId) {
    let status = LeaseStatus { id: id.0 };
    put_len_prefix(response, 2, status.encoded_len() as u64);
    status.encode_raw(response);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::header::HeaderIds;
    use engine::types::Revision;
    use net::pb::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveResponse};
    use proptest::prelude::*;

    fn header() -> Header {
        HeaderIds { cluster_id: 10, member_id: u64::MAX, raft_term: 2 }.at(Revision(77))
    }

    proptest! {
        #[test]
        fn hand_written_messages_match_prost(
            id: i64, ttl in -3..i64::MAX, granted in 0..300i64,
            keys in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..200), 0..4),
        ) {
            let header = header();
            let request = LeaseKeepAliveRequest { id }.encode_to_vec();
            prop_assert_eq!(decode_keep_alive(&request), Ok(LeaseId(id)));
            let response = LeaseKeepAliveResponse { header: header.message(), id, ttl };
            prop_assert_eq!(encode_keep_alive(header, LeaseId(id), ttl), response.encode_to_vec());

            let mut attached = AttachedKeys::default();
            keys.iter().for_each(|key| attached.push(key));
            let keys: Vec<_> = keys.into_iter().map(Into::into).collect();
            let response =
                LeaseTimeToLiveResponse { header: header.message(), id, ttl, granted_ttl: granted, keys };
            let encoded = encode_time_to_live(header, LeaseId(id), Some((ttl, granted)), &attached);
            prop_assert_eq!(encoded, response.encode_to_vec());
        }

        #[test]
        fn keep_alive_decoder_agrees_with_prost_on_arbitrary_bytes(
            bytes in proptest::collection::vec(any::<u8>(), 0..64),
        ) {
            let generated: Result<LeaseKeepAliveRequest, _> = pb::decode(&bytes);
            if let (Ok(id), Ok(request)) = (decode_keep_alive(&bytes), generated) {
                prop_assert_eq!(id.0, request.id);
            }
        }
    }

    #[test]
    fn missing_lease_has_ttl_minus_one_and_no_keys() {
        let mut keys = AttachedKeys::default();
        keys.push(b"gone");
        let encoded = encode_time_to_live(Header::default(), LeaseId(7), None, &keys);
        assert_eq!(encoded, b"\x0a\0\x10\x07\x18\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01");
    }

    #[test]
    fn requests_are_decoded_and_the_lease_list_is_encoded() {
        assert_eq!(decode_grant(b"\x08\x05\x10\x07"), Ok((LeaseId(7), 5)));
        assert_eq!(decode_revoke(b"\x08\x07"), Ok(LeaseId(7)));
        assert_eq!(decode_time_to_live(b"\x08\x07\x10\x01"), Ok((LeaseId(7), true)));
        assert_eq!(decode_leases(b""), Ok(()));
        assert!(decode_keep_alive(b"\x08").is_err());
        let mut listed = Header::default().field().as_slice().to_vec();
        [7, -1].into_iter().for_each(|id| push_lease(&mut listed, LeaseId(id)));
        assert_eq!(listed, b"\x0a\0\x12\x02\x08\x07\x12\x0b\x08\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01");
    }
}
