//! Construction of the `ResponseHeader` for all responses.
//!
//! The content of the header depends on the kind of response:
//!
//! | response | cluster ID, member ID, term | revision |
//! |---|---|---|
//! | KV, Lease, Alarm, Status, Hash, HashKV, Auth | set | the store's revision at the time of the response |
//! | Cluster | set | omitted |
//! | Defragment, MoveLeader, Snapshot | no header | no header |
//! | an operation inside a transaction | omitted | set |
//! | a nested transaction | omitted (the header is empty) | omitted |

use engine::replica::view::ReadStore;
use engine::types::Revision;
use net::pb::etcdserverpb::ResponseHeader;
use net::pb::wire::{VARINT_LEN_MAX, len_tag, varint_tag, write_varint};

/// The fields of a response header that describe the responding member: everything except the revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeaderIds {
    /// ID of the cluster.
    pub cluster_id: u64,
    /// ID of the responding member.
    pub member_id: u64,
    /// The Raft term of the last entry that the member had applied when it read the response's data. As in etcd, it
    /// is not Raft's current term, so that a client can recognize a member that has missed a leader's writes.
    pub raft_term: u64,
}

impl HeaderIds {
    /// Returns the IDs and the applied term of the member behind `store`.
    #[inline]
    pub fn of(store: &impl ReadStore) -> HeaderIds {
        let status = store.status();
        HeaderIds { cluster_id: status.cluster, member_id: status.member.0, raft_term: status.applied_term }
    }

    /// Returns the header of a response at `revision`.
    pub fn at(self, revision: Revision) -> Header {
        Header { ids: self, revision: revision.0 }
    }

    /// Returns a header without a revision, as the Cluster service uses.
    pub fn without_revision(self) -> Header {
        Header { ids: self, revision: 0 }
    }
}

/// The content of a `ResponseHeader`, which can be encoded by hand or converted to the prost type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    ids: HeaderIds,
    revision: i64,
}

impl Header {
    /// Returns the header of a response at the published revision of `store`.
    pub fn current(store: &impl ReadStore) -> Header {
        HeaderIds::of(store).at(store.view().revision)
    }

    /// Returns the header of an operation inside a transaction, which has only a revision.
    pub fn nested(revision: Revision) -> Header {
        Header { ids: HeaderIds::default(), revision: revision.0 }
    }

    /// Encodes the header as field 1 of a response, including its tag and length, without allocating.
    pub fn field(self) -> EncodedHeader {
        let HeaderIds { cluster_id, member_id, raft_term } = self.ids;
        let mut bytes = [0; FIELD_LEN_MAX];
        let mut len = 2;
        for (number, value) in [(1, cluster_id), (2, member_id), (3, self.revision as u64), (4, raft_term)] {
            if value != 0 {
                bytes[len] = varint_tag(number) as u8;
                len += 1 + write_varint(&mut bytes[len + 1..], value);
            }
        }
        bytes[0] = len_tag(1) as u8;
        bytes[1] = (len - 2) as u8;
        EncodedHeader { bytes, len }
    }

    /// Returns the header as the prost type, for responses that are not on the hot path. The result is always
    /// `Some`, because that is the type of the `header` field.
    pub fn message(self) -> Option<ResponseHeader> {
        let HeaderIds { cluster_id, member_id, raft_term } = self.ids;
        Some(ResponseHeader { cluster_id, member_id, revision: self.revision, raft_term })
    }
}

/// Maximum encoded length of a header: a tag and a length, followed by four fields of a tag and a varint
/// each.
const FIELD_LEN_MAX: usize = 2 + 4 * (1 + VARINT_LEN_MAX);
const _: () = assert!(FIELD_LEN_MAX - 2 < 0x80, "the length of a header must fit in a one-byte varint");

/// A [`Header`] encoded as a protobuf field.
#[derive(Clone, Copy, Debug)]
pub struct EncodedHeader {
    bytes: [u8; FIELD_LEN_MAX],
    len: usize,
}

impl EncodedHeader {
    /// Returns the encoded tag, length and message.
    pub fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use net::pb::etcdserverpb::PutResponse;
    use proptest::prelude::*;
    use prost::Message;

    proptest! {
        #[test]
        fn hand_encoded_header_matches_prost(
            cluster_id: u64, member_id in 0..300u64, raft_term in 0..3u64, revision in -1..i64::MAX,
        ) {
            let header = HeaderIds { cluster_id, member_id, raft_term }.at(Revision(revision));
            let response = PutResponse { header: header.message(), prev_kv: None };
            let field = header.field();
            prop_assert_eq!(field.as_slice(), response.encode_to_vec());
        }
    }

    #[test]
    fn longest_and_shortest_headers_are_encoded_correctly() {
        let longest =
            HeaderIds { cluster_id: u64::MAX, member_id: u64::MAX, raft_term: u64::MAX }.at(Revision(-1));
        assert_eq!(longest.field().as_slice().len(), FIELD_LEN_MAX);
        assert_eq!(Header::default().field().as_slice(), b"\x0a\0");
        assert_eq!(Header::nested(Revision(7)).field().as_slice(), b"\x0a\x02\x18\x07");
    }
}
