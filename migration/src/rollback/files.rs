//! Encodes etcd's WAL and its `.snap` file. `etcd::wal` draws the format of the WAL.
//!
//! A `.snap` file is one [`SnapFile`]. etcd 3.6 needs the file in order to start from a snapshot record, and
//! keeps the members in the v2 store too.

use std::io::{self, Write};

use bytes::Bytes;
use engine::membership::ClusterMembers;
use engine::types::Member;
use prost::Message;
use raft::{ConfState, MemberId};
use recovery::offline::rollback::LogTail;
use serde_json::{Map, Value, json};
use storage::wal::{EntryId, HardState, Identity};

use super::entry;
use crate::etcd::messages::{
    Configuration, RaftEntry, RaftSnapshot, RaftState, SnapFile, SnapshotPosition, WalMetadata, WalRecord,
    WalSnapshot,
};
use crate::etcd::wal::{CHECKSUM, ENTRY, METADATA, SNAPSHOT, STATE};

/// The name of the only segment. etcd starts to read at the last segment whose index is not above its snapshot's.
pub(super) const SEGMENT_NAME: &str = "0000000000000000-0000000000000000.wal";

/// Writes a WAL segment with a snapshot record at `applied`, followed by `tail`.
pub(super) fn write_segment(
    out: &mut dyn Write,
    identity: Identity,
    applied: EntryId,
    conf_state: &ConfState,
    tail: &LogTail,
) -> io::Result<()> {
    let mut checksum = 0;
    let mut append = |kind: u64, data: Vec<u8>| {
        checksum = crc32c::crc32c_append(checksum, &data);
        let record = WalRecord { kind, checksum, data: data.into() }.encode_to_vec();
        let (len, padding) = (record.len() as u64, record.len().wrapping_neg() % 8);
        let word = if padding == 0 { len } else { len | (0x80 | padding as u64) << 56 };
        [&word.to_le_bytes()[..], &record, &[0; 8][..padding]].iter().try_for_each(|part| out.write_all(part))
    };
    append(CHECKSUM, Vec::new())?;
    let Identity { member, cluster } = identity;
    append(METADATA, WalMetadata { member: member.0, cluster }.encode_to_vec())?;
    let EntryId { index, term } = applied;
    append(SNAPSHOT, WalSnapshot { index, term, configuration: configuration(conf_state) }.encode_to_vec())?;
    for &(EntryId { index, term }, ref action) in &tail.entries {
        let (kind, payload) = entry::encode(action);
        append(ENTRY, RaftEntry { kind, term, index, data: payload.into() }.encode_to_vec())?;
    }
    let HardState { term, vote, commit } = tail.hard_state;
    append(STATE, RaftState { term, vote: vote.map_or(0, |member| member.0), commit }.encode_to_vec())
}

/// Returns the name and the contents of the `.snap` file at `applied`. `version` is etcd's cluster version.
pub(super) fn snap_file(
    applied: EntryId,
    conf_state: &ConfState,
    members: &ClusterMembers,
    version: &str,
) -> (String, Vec<u8>) {
    let EntryId { index, term } = applied;
    let position = SnapshotPosition { configuration: configuration(conf_state), index, term };
    let snapshot = RaftSnapshot { v2_store: v2_store(members, version).to_string().into(), position };
    let snapshot = Bytes::from(snapshot.encode_to_vec());
    let file = SnapFile { checksum: crc32c::crc32c(&snapshot), snapshot };
    (format!("{term:016x}-{index:016x}.snap"), file.encode_to_vec())
}

fn configuration(ConfState { voters, learners }: &ConfState) -> Configuration {
    let numbers = |ids: &[MemberId]| ids.iter().map(|id| id.0).collect();
    Configuration { voters: numbers(voters), learners: numbers(learners) }
}

/// Returns a v2 store that holds only the members and the cluster version.
fn v2_store(members: &ClusterMembers, version: &str) -> Value {
    let mut root = json!({ "Path": "/", "Children": { "1": { "Path": "/1", "Children": {} } } });
    let mut insert = |path: String, value: String| {
        let (mut node, mut walked) = (&mut root, String::new());
        for name in path.split('/') {
            walked = format!("{walked}/{name}");
            node = &mut node["Children"][name];
            if node.is_null() {
                *node = Map::from_iter([("Path".to_owned(), walked.as_str().into())]).into();
            }
        }
        node["Value"] = value.into();
    };
    insert("0/version".to_owned(), version.to_owned());
    for Member { id, name, peer_urls, client_urls, is_learner } in members.members() {
        let raft_attributes = json!({ "peerURLs": peer_urls, "isLearner": is_learner });
        let attributes = json!({ "name": name, "clientURLs": client_urls });
        insert(format!("0/members/{id:x}/raftAttributes"), raft_attributes.to_string());
        insert(format!("0/members/{id:x}/attributes"), attributes.to_string());
    }
    members.removed().for_each(|id| insert(format!("0/removed_members/{id:x}"), String::new()));
    json!({ "Root": root, "CurrentVersion": 2 })
}
