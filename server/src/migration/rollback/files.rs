//! Encodes etcd's WAL and its `.snap` file. `import::wal` draws the format of the WAL.
//!
//! A `.snap` file is one protobuf message:
//!
//! ```text
//!  1  CRC-32C of field 2
//!  2  snapshot: 1 the v2 store as JSON, 2 metadata: 1 configuration, 2 index, 3 term
//! ```
//! etcd 3.6 needs the file in order to start from a snapshot record, and keeps the members in the v2 store too.

use std::io::{self, Write};

use engine::membership::ClusterMembers;
use raft::{ConfState, MemberId};
use recovery::offline::rollback::LogTail;
use serde_json::{Map, Value, json};
use storage::wal::{EntryId, Identity};

use super::entry;
use super::message::Message;
use crate::migration::import::{CHECKSUM, ENTRY, METADATA, SNAPSHOT, STATE};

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
    let mut append = |kind: u64, data: Message| {
        checksum = crc32c::crc32c_append(checksum, data.as_ref());
        let record = Message::new().integer(1, kind).integer(2, checksum).optional_bytes(3, data).0;
        let (len, padding) = (record.len() as u64, record.len().wrapping_neg() % 8);
        let word = if padding == 0 { len } else { len | (0x80 | padding as u64) << 56 };
        [&word.to_le_bytes()[..], &record, &[0; 8][..padding]].iter().try_for_each(|part| out.write_all(part))
    };
    append(CHECKSUM, Message::new())?;
    append(METADATA, Message::new().integer(1, identity.member.0).integer(2, identity.cluster))?;
    let position = Message::new().integer(1, applied.index).integer(2, applied.term);
    append(SNAPSHOT, position.bytes(3, configuration(conf_state)))?;
    for (id, action) in &tail.entries {
        let (kind, payload) = entry::encode(action);
        let header = Message::new().integer(1, kind).integer(2, id.term).integer(3, id.index);
        append(ENTRY, header.optional_bytes(4, payload))?;
    }
    let state = tail.hard_state;
    let vote = state.vote.map_or(0, |member| member.0);
    append(STATE, Message::new().integer(1, state.term).integer(2, vote).integer(3, state.commit))
}

/// Returns the name and the contents of the `.snap` file at `applied`. `version` is etcd's cluster version.
pub(super) fn snap_file(
    applied: EntryId,
    conf_state: &ConfState,
    members: &ClusterMembers,
    version: &str,
) -> (String, Vec<u8>) {
    let metadata = Message::new().bytes(1, configuration(conf_state));
    let metadata = metadata.integer(2, applied.index).integer(3, applied.term);
    let snapshot = Message::new().bytes(1, v2_store(members, version).to_string()).bytes(2, metadata);
    let file = Message::new().integer(1, crc32c::crc32c(snapshot.as_ref())).bytes(2, snapshot);
    (format!("{:016x}-{:016x}.snap", applied.term, applied.index), file.0)
}

fn configuration(conf_state: &ConfState) -> Message {
    let add = |message: Message, number, ids: &[MemberId]| {
        ids.iter().fold(message, |message, id| message.integer(number, id.0))
    };
    add(add(Message::new(), 1, &conf_state.voters), 2, &conf_state.learners)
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
    for member in members.members() {
        let raft_attributes = json!({ "peerURLs": member.peer_urls, "isLearner": member.is_learner });
        let attributes = json!({ "name": member.name, "clientURLs": member.client_urls });
        insert(format!("0/members/{:x}/raftAttributes", member.id), raft_attributes.to_string());
        insert(format!("0/members/{:x}/attributes", member.id), attributes.to_string());
    }
    members.removed().for_each(|id| insert(format!("0/removed_members/{id:x}"), String::new()));
    json!({ "Root": root, "CurrentVersion": 2 })
}
