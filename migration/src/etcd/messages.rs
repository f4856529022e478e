//! The protobuf messages that etcd stores in its WAL and in its `.snap` files. The import decodes them, and the
//! rollback encodes them. The messages of etcd's API, which they contain, are in [`net::pb`].
//!
//! Only the fields that Kontiki uses are declared. Names are bytes, because etcd 3.6 does not require UTF-8.

use bytes::Bytes;
use net::pb::authpb::{Permission, UserAddOptions};
use net::pb::etcdserverpb::LeaseCheckpointRequest;
use net::pb::wire::{Fields, Malformed};
use prost::{Message, Oneof};

/// A record of the WAL (`walpb.Record`). [`RecordView`] reads it.
#[derive(Message)]
pub(crate) struct WalRecord {
    #[prost(uint64, tag = "1")]
    pub kind: u64,
    #[prost(uint32, tag = "2")]
    pub checksum: u32,
    #[prost(bytes = "bytes", tag = "3")]
    pub data: Bytes,
}

/// An entry of the Raft log (`raftpb.Entry`). [`EntryView`] reads it.
#[derive(Message)]
pub(crate) struct RaftEntry {
    #[prost(uint64, tag = "1")]
    pub kind: u64,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    #[prost(uint64, tag = "3")]
    pub index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub data: Bytes,
}

/// A [`WalRecord`] that borrows its data.
///
/// Every byte of the WAL is in a record, and nearly every byte in an entry that has already been applied. A derived
/// decoder would copy all of them, so these two messages are read by hand.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RecordView<'a> {
    pub kind: u64,
    /// The checksum, which has more than 32 bits only in a damaged record.
    pub checksum: u64,
    pub data: &'a [u8],
}

impl<'a> RecordView<'a> {
    pub(crate) fn decode(message: &'a [u8]) -> Result<RecordView<'a>, Malformed> {
        let (mut fields, mut record) = (Fields::new(message, "Record"), RecordView::default());
        while let Some(tag) = fields.next_tag()? {
            match tag.number {
                1 => record.kind = fields.int64(tag, "Type")? as u64,
                2 => record.checksum = fields.int64(tag, "Crc")? as u64,
                3 => record.data = fields.bytes(tag, "Data")?,
                _ => fields.skip(tag)?,
            }
        }
        Ok(record)
    }
}

/// A [`RaftEntry`] that borrows its data, for the same reason as [`RecordView`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct EntryView<'a> {
    pub kind: u64,
    pub term: u64,
    pub index: u64,
    pub data: &'a [u8],
}

impl<'a> EntryView<'a> {
    pub(crate) fn decode(message: &'a [u8]) -> Result<EntryView<'a>, Malformed> {
        let (mut fields, mut entry) = (Fields::new(message, "Entry"), EntryView::default());
        while let Some(tag) = fields.next_tag()? {
            match tag.number {
                1 => entry.kind = fields.int64(tag, "Type")? as u64,
                2 => entry.term = fields.int64(tag, "Term")? as u64,
                3 => entry.index = fields.int64(tag, "Index")? as u64,
                4 => entry.data = fields.bytes(tag, "Data")?,
                _ => fields.skip(tag)?,
            }
        }
        Ok(entry)
    }
}

/// The owner of a WAL (`etcdserverpb.Metadata`).
#[derive(Message)]
pub(crate) struct WalMetadata {
    #[prost(uint64, tag = "1")]
    pub member: u64,
    #[prost(uint64, tag = "2")]
    pub cluster: u64,
}

/// The term, the vote and the commit index (`raftpb.HardState`).
#[derive(Message)]
pub(crate) struct RaftState {
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The ID of the member that has the vote, or 0.
    #[prost(uint64, tag = "2")]
    pub vote: u64,
    #[prost(uint64, tag = "3")]
    pub commit: u64,
}

/// The record of a Raft snapshot in the WAL (`walpb.Snapshot`).
#[derive(Message)]
pub(crate) struct WalSnapshot {
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    #[prost(message, required, tag = "3")]
    pub configuration: Configuration,
}

/// The IDs of the voters and the learners (`raftpb.ConfState`).
#[derive(Message)]
pub(crate) struct Configuration {
    #[prost(uint64, repeated, packed = "false", tag = "1")]
    pub voters: Vec<u64>,
    #[prost(uint64, repeated, packed = "false", tag = "2")]
    pub learners: Vec<u64>,
}

impl From<Configuration> for raft::ConfState {
    fn from(Configuration { voters, learners }: Configuration) -> raft::ConfState {
        let ids = |ids: Vec<u64>| ids.into_iter().map(raft::MemberId);
        raft::ConfState::new(ids(voters), ids(learners))
    }
}

/// The contents of a `.snap` file (`snappb.Snapshot`).
#[derive(Message)]
pub(crate) struct SnapFile {
    /// The CRC-32C of `snapshot`.
    #[prost(uint32, tag = "1")]
    pub checksum: u32,
    /// An encoded [`RaftSnapshot`].
    #[prost(bytes = "bytes", tag = "2")]
    pub snapshot: Bytes,
}

/// A Raft snapshot (`raftpb.Snapshot`).
#[derive(Message)]
pub(crate) struct RaftSnapshot {
    /// The v2 store as JSON.
    #[prost(bytes = "bytes", tag = "1")]
    pub v2_store: Bytes,
    #[prost(message, required, tag = "2")]
    pub position: SnapshotPosition,
}

/// The last entry of a [`RaftSnapshot`], and the configuration after it (`raftpb.SnapshotMetadata`).
#[derive(Message)]
pub(crate) struct SnapshotPosition {
    #[prost(message, required, tag = "1")]
    pub configuration: Configuration,
    #[prost(uint64, tag = "2")]
    pub index: u64,
    #[prost(uint64, tag = "3")]
    pub term: u64,
}

/// The payload of an entry that changes the membership (`raftpb.ConfChange`).
#[derive(Message)]
pub(crate) struct ConfChange {
    /// One of the constants of this type.
    #[prost(uint64, tag = "2")]
    pub kind: u64,
    #[prost(uint64, tag = "3")]
    pub member: u64,
    /// The member as JSON. A removal needs none.
    #[prost(bytes = "bytes", tag = "4")]
    pub context: Bytes,
}

impl ConfChange {
    /// Adds a voter, or promotes a learner if the context says so.
    pub(crate) const ADD_VOTER: u64 = 0;
    pub(crate) const REMOVE: u64 = 1;
    pub(crate) const UPDATE: u64 = 2;
    pub(crate) const ADD_LEARNER: u64 = 3;
}

/// A request of the v2 API (`etcdserverpb.Request`).
#[derive(Message)]
pub(crate) struct V2Request {
    #[prost(bytes = "bytes", tag = "2")]
    pub method: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub path: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    pub value: Bytes,
}

/// The one field that tells whether the payload of an entry holds a [`V2Request`].
#[derive(Message)]
pub(crate) struct V2Probe {
    /// The method of a bare v2 request, or the encoded v2 request within an [`InternalRaftRequest`].
    #[prost(bytes = "bytes", tag = "2")]
    pub method_or_request: Bytes,
}

/// The payload of an entry that holds a request of the v3 API, or one that a member makes itself.
#[derive(Message)]
pub(crate) struct InternalRaftRequest {
    /// The caller. Decoding a request without a header gives that of an anonymous one.
    #[prost(message, required, tag = "100")]
    pub header: RequestHeader,
    /// The request, or `None` if its type is unknown.
    #[prost(
        oneof = "Request",
        tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 1000, 1011, 1012, 1013, 1100, 1101, 1102, 1103,
                1104, 1105, 1106, 1107, 1200, 1201, 1202, 1203, 1204, 1300, 1301, 1302"
    )]
    pub request: Option<Request>,
}

impl InternalRaftRequest {
    /// The numbers of the fields that do not select the type of the request, which are its ID and its header.
    pub(crate) const ENVELOPE_FIELDS: [i32; 2] = [1, 100];
}

/// The caller of an [`InternalRaftRequest`].
#[derive(Message)]
pub(crate) struct RequestHeader {
    /// The name of the user, which is empty for an anonymous request.
    #[prost(bytes = "bytes", tag = "2")]
    pub user: Bytes,
    #[prost(uint64, tag = "3")]
    pub auth_revision: u64,
}

/// The request in an [`InternalRaftRequest`]. A new variant must also be added to the list of tags there.
///
/// A variant with [`Bytes`] holds the encoded message of etcd's API. The import either ignores it, or passes it to the
/// decoder that the service uses for a client's request. `prost` would refuse transactions that are nested half as deeply.
#[derive(Oneof)]
pub(crate) enum Request {
    #[prost(bytes = "bytes", tag = "3")]
    Range(Bytes),
    #[prost(bytes = "bytes", tag = "4")]
    Put(Bytes),
    #[prost(bytes = "bytes", tag = "5")]
    DeleteRange(Bytes),
    #[prost(bytes = "bytes", tag = "6")]
    Txn(Bytes),
    #[prost(bytes = "bytes", tag = "7")]
    Compaction(Bytes),
    #[prost(bytes = "bytes", tag = "8")]
    LeaseGrant(Bytes),
    #[prost(bytes = "bytes", tag = "9")]
    LeaseRevoke(Bytes),
    #[prost(bytes = "bytes", tag = "10")]
    Alarm(Bytes),
    #[prost(message, tag = "11")]
    LeaseCheckpoint(LeaseCheckpointRequest),
    #[prost(bytes = "bytes", tag = "1000")]
    AuthEnable(Bytes),
    #[prost(bytes = "bytes", tag = "1011")]
    AuthDisable(Bytes),
    #[prost(bytes = "bytes", tag = "1012")]
    Authenticate(Bytes),
    #[prost(bytes = "bytes", tag = "1013")]
    AuthStatus(Bytes),
    #[prost(message, tag = "1100")]
    UserAdd(UserAdd),
    #[prost(message, tag = "1101")]
    UserDelete(Named),
    #[prost(bytes = "bytes", tag = "1102")]
    UserGet(Bytes),
    #[prost(message, tag = "1103")]
    UserChangePassword(PasswordChange),
    #[prost(message, tag = "1104")]
    UserGrantRole(UserRole),
    #[prost(message, tag = "1105")]
    UserRevokeRole(UserRole),
    #[prost(bytes = "bytes", tag = "1106")]
    UserList(Bytes),
    #[prost(bytes = "bytes", tag = "1107")]
    RoleList(Bytes),
    #[prost(message, tag = "1200")]
    RoleAdd(Named),
    #[prost(message, tag = "1201")]
    RoleDelete(Named),
    #[prost(bytes = "bytes", tag = "1202")]
    RoleGet(Bytes),
    #[prost(message, tag = "1203")]
    RoleGrant(RoleGrant),
    #[prost(message, tag = "1204")]
    RoleRevoke(RoleRevoke),
    #[prost(bytes = "bytes", tag = "1300")]
    ClusterVersionSet(Bytes),
    #[prost(message, tag = "1301")]
    MemberAttributesSet(MemberAttributesSet),
    #[prost(message, tag = "1302")]
    DowngradeInfoSet(DowngradeInfoSet),
}

/// A request that has only the name of a user or a role.
#[derive(Message)]
pub(crate) struct Named {
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
}

/// A request to add a user.
#[derive(Message)]
pub(crate) struct UserAdd {
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    /// The plain password, which etcd clears before it proposes the request.
    #[prost(bytes = "bytes", tag = "2")]
    pub password: Bytes,
    #[prost(message, required, tag = "3")]
    pub options: UserAddOptions,
    /// The bcrypt hash in base64.
    #[prost(bytes = "bytes", tag = "4")]
    pub hash: Bytes,
}

/// A request to change a password. The fields have the same meaning as in [`UserAdd`].
#[derive(Message)]
pub(crate) struct PasswordChange {
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub password: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub hash: Bytes,
}

/// A request to grant a role to a user, or to revoke it.
#[derive(Message)]
pub(crate) struct UserRole {
    #[prost(bytes = "bytes", tag = "1")]
    pub user: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub role: Bytes,
}

/// A request to grant a permission to a role.
#[derive(Message)]
pub(crate) struct RoleGrant {
    #[prost(bytes = "bytes", tag = "1")]
    pub role: Bytes,
    #[prost(message, optional, tag = "2")]
    pub permission: Option<Permission>,
}

/// A request to revoke a permission from a role.
#[derive(Message)]
pub(crate) struct RoleRevoke {
    #[prost(bytes = "bytes", tag = "1")]
    pub role: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub range_end: Bytes,
}

/// The request with which a member registers (`membershippb.ClusterMemberAttrSetRequest`).
#[derive(Message)]
pub(crate) struct MemberAttributesSet {
    #[prost(uint64, tag = "1")]
    pub member: u64,
    #[prost(message, required, tag = "2")]
    pub attributes: MemberAttributes,
}

/// The name and the client URLs of a member (`membershippb.Attributes`).
#[derive(Message)]
pub(crate) struct MemberAttributes {
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub client_urls: Vec<Bytes>,
}

/// A request to enable or to cancel a downgrade (`membershippb.DowngradeInfoSetRequest`).
#[derive(Message)]
pub(crate) struct DowngradeInfoSet {
    #[prost(bool, tag = "1")]
    pub is_enabled: bool,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn views_read_what_the_derived_types_encode(kind: u64, term: u64, index: u64, checksum: u32, data: Vec<u8>) {
            let record = WalRecord { kind, checksum, data: data.clone().into() }.encode_to_vec();
            let expected = RecordView { kind, checksum: checksum.into(), data: &data };
            prop_assert_eq!(RecordView::decode(&record), Ok(expected));
            let entry = RaftEntry { kind, term, index, data: data.clone().into() }.encode_to_vec();
            prop_assert_eq!(EntryView::decode(&entry), Ok(EntryView { kind, term, index, data: &data }));
        }
    }
}
