//! Produces the buckets of an etcd database other than `key`: members, leases, alarms, auth and Raft
//! position.
//!
//! Names and encodings follow etcd's `server/storage/schema`. This data is small, so it is collected in one
//! step when a snapshot begins. The exception is the leases, which are copied and written in slices.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Buf;
use raft::ConfState;
use storage::wal::EntryId;

use super::leases::Leases;
use crate::auth::Auth;
use crate::auth::record::{encode_role, encode_user};
use crate::lease::record::Lease;
use crate::membership::attributes::FoundingId;
use crate::mvcc::hash::rows::RowKey;
use crate::request::AlarmKind;
use crate::types::{Member, MemberId, Revision};
use crate::wire;

/// The names of all buckets of etcd 3.6 except `key` and `lease`, in sorted order.
pub(super) const BUCKETS: [&str; 8] =
    ["alarm", "auth", "authRoles", "authUsers", "cluster", "members", "members_removed", "meta"];

/// The row of the bucket `meta` that records the [`SourceCluster`]. etcd has no such row, and ignores it.
///
/// The value of the row has three big-endian numbers of 8 bytes: the cluster ID, the founding or 0, and the applied index.
/// `etcdutl` keeps the row in a restore but resets the index, which shows that the row no longer applies.
const SOURCE_ROW: &[u8] = b"kontikiSource";

/// The cluster from which a snapshot was taken. Only data of the same founding can be compared by its age.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceCluster {
    /// The cluster ID.
    pub id: u64,
    /// The founding, if it is known.
    pub founding: Option<FoundingId>,
}

impl fmt::Display for SourceCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}, founding ", self.id)?;
        match self.founding {
            None => f.write_str("unknown"),
            // The first leader chooses the remaining digits.
            Some(id) if id.is_provisional() => write!(f, "{:x}*", FoundingId::encode(Some(id)) >> 32),
            Some(id) => write!(f, "{id}"),
        }
    }
}

/// Returns the cluster and the last applied entry that the rows of the bucket `meta` record, each if it is known.
pub fn read_source(meta: &BucketRows) -> (Option<SourceCluster>, Option<EntryId>) {
    let number = |row: &[u8]| meta.get(row).and_then(|value| (&value[..]).try_get_u64().ok()).unwrap_or(0);
    let applied = EntryId { index: number(b"consistent_index"), term: number(b"term") };
    let cluster = meta.get(SOURCE_ROW).and_then(|value| {
        let fields = &mut &value[..];
        let (id, founding) = (fields.try_get_u64().ok()?, FoundingId::decode(fields.try_get_u64().ok()?));
        (fields.try_get_u64().ok()? == applied.index).then_some(SourceCluster { id, founding })
    });
    (cluster, Some(applied).filter(|applied| applied.term > 0))
}

/// Everything that a snapshot file contains in addition to the keys.
#[derive(Clone, Debug, Default)]
pub struct SnapshotMetadata {
    /// The cluster from which the snapshot is taken, or `None` in a database on which etcd is to run.
    pub source: Option<SourceCluster>,
    /// The last log entry whose effect the snapshot includes. Its term is 0 if the entry is unknown.
    pub applied: EntryId,
    /// The voters and learners.
    pub conf_state: ConfState,
    /// The compaction revision.
    pub compacted: Revision,
    /// The active alarms as (member ID, kind).
    pub alarms: Vec<(MemberId, AlarmKind)>,
    /// All members of the cluster.
    pub members: Vec<Member>,
    /// The IDs of the removed members. A restore does not need them.
    pub removed: Vec<MemberId>,
    /// All leases.
    pub leases: Leases,
    /// The users and roles.
    pub auth: Auth,
    /// The etcd storage version to declare, such as `3.6.0`.
    pub storage_version: String,
}

/// The key-value pairs of one bucket.
pub type BucketRows = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns the rows of every bucket except `key` and `lease`, by bucket name.
pub(super) fn rows(metadata: &SnapshotMetadata) -> BTreeMap<&'static str, BucketRows> {
    let SnapshotMetadata {
        alarms,
        members,
        removed,
        auth,
        storage_version,
        leases: _,
        // `meta_rows` writes these four.
        source: _,
        applied: _,
        conf_state: _,
        compacted: _,
    } = metadata;
    let mut rows: BTreeMap<_, BucketRows> = BUCKETS.map(|bucket| (bucket, BucketRows::new())).into();
    rows.insert("alarm", alarms.iter().map(|&alarm| (alarm_key(alarm), Vec::new())).collect());
    put_auth(auth, &mut rows);
    let version = storage_version.clone().into_bytes();
    rows.insert("cluster", [(b"clusterVersion".to_vec(), version)].into());
    let member =
        |member: &Member| (format!("{:x}", member.id).into_bytes(), member_json(member).into_bytes());
    rows.insert("members", members.iter().map(member).collect());
    let removal = |id: &MemberId| (format!("{id:x}").into_bytes(), b"removed".to_vec());
    rows.insert("members_removed", removed.iter().map(removal).collect());
    rows.insert("meta", meta_rows(metadata));
    rows
}

fn put_auth(auth: &Auth, rows: &mut BTreeMap<&'static str, BucketRows>) {
    if *auth == Auth::default() {
        return;
    }
    let Auth { enabled, revision, users, roles } = auth;
    let state = [
        (b"authEnabled".to_vec(), vec![u8::from(*enabled)]),
        (b"authRevision".to_vec(), revision.to_be_bytes().to_vec()),
    ];
    let users = users.iter().map(|(name, user)| (name.clone(), encode_user(name, user)));
    let roles = roles.iter().map(|(name, role)| (name.clone(), encode_role(name, role)));
    rows.insert("auth", state.into());
    rows.insert("authUsers", users.collect());
    rows.insert("authRoles", roles.collect());
}

fn meta_rows(metadata: &SnapshotMetadata) -> BucketRows {
    let mut rows: BucketRows = [
        (b"confState".to_vec(), conf_state_json(&metadata.conf_state).into_bytes()),
        (b"consistent_index".to_vec(), metadata.applied.index.to_be_bytes().to_vec()),
        (b"storageVersion".to_vec(), metadata.storage_version.clone().into_bytes()),
        (b"term".to_vec(), metadata.applied.term.to_be_bytes().to_vec()),
    ]
    .into();
    if let Some(SourceCluster { id, founding }) = metadata.source {
        let fields = [id, FoundingId::encode(founding), metadata.applied.index];
        rows.insert(SOURCE_ROW.to_vec(), fields.map(u64::to_be_bytes).concat());
    }
    if metadata.compacted > Revision::NEVER_COMPACTED {
        let compacted = RowKey::new(metadata.compacted, 0, false).to_vec();
        rows.insert(b"finishedCompactRev".to_vec(), compacted.clone());
        rows.insert(b"scheduledCompactRev".to_vec(), compacted);
    }
    rows
}

/// Encodes an `etcdserverpb.AlarmMember`, which etcd uses as the key of an alarm's row.
fn alarm_key((member, kind): (MemberId, AlarmKind)) -> Vec<u8> {
    let mut key = Vec::new();
    wire::put_int_field(&mut key, 1, member.0 as i64);
    wire::put_int_field(&mut key, 2, kind as i64);
    key
}

/// Encodes the value of the lease row with key `row`, which is a `leasepb.Lease`.
pub fn lease_value(row: [u8; 8], lease: &Lease) -> Vec<u8> {
    let Lease { ttl, remaining } = *lease;
    let mut value = Vec::new();
    for (field, number) in [(1, i64::from_be_bytes(row)), (2, ttl), (3, remaining)] {
        wire::put_int_field(&mut value, field, number);
    }
    value
}

fn member_json(member: &Member) -> String {
    let Member { id, name, peer_urls, client_urls, is_learner } = member;
    let mut json = format!(r#"{{"id":{},"peerURLs":{}"#, id, json_list(peer_urls));
    if *is_learner {
        json += r#","isLearner":true"#;
    }
    if !name.is_empty() {
        json += &format!(r#","name":{}"#, json_string(name));
    }
    if !client_urls.is_empty() {
        json += &format!(r#","clientURLs":{}"#, json_list(client_urls));
    }
    json + "}"
}

fn conf_state_json(conf_state: &ConfState) -> String {
    let ConfState { voters, learners } = conf_state;
    let list = |members: &[MemberId]| {
        members.iter().map(|member| member.0.to_string()).collect::<Vec<_>>().join(",")
    };
    let mut json = format!(r#"{{"voters":[{}]"#, list(voters));
    if !learners.is_empty() {
        json += &format!(r#","learners":[{}]"#, list(learners));
    }
    json + r#","auto_leave":false}"#
}

fn json_list(items: &[String]) -> String {
    format!("[{}]", items.iter().map(|item| json_string(item)).collect::<Vec<_>>().join(","))
}

fn json_string(text: &str) -> String {
    let mut json = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => json.extend(['\\', c]),
            c if c < ' ' => json += &format!("\\u{:04x}", c as u32),
            c => json.push(c),
        }
    }
    json + "\""
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::User;
    use raft::MemberId;

    #[test]
    fn source_is_read_back_unless_a_restore_has_reset_the_index() {
        let source = Some(SourceCluster { id: 0xc1, founding: Some(FoundingId::new(0xf0)) });
        let applied = EntryId { index: 258, term: 3 };
        let mut meta = meta_rows(&SnapshotMetadata { source, applied, ..SnapshotMetadata::default() });
        assert_eq!(read_source(&meta), (source, Some(applied)));
        meta.insert(b"consistent_index".to_vec(), 3_u64.to_be_bytes().to_vec());
        assert_eq!(read_source(&meta), (None, Some(EntryId { index: 3, term: 3 })));
        meta.values_mut().for_each(|value| value.truncate(7));
        assert_eq!(read_source(&meta), (None, None));
    }

    #[test]
    fn bucket_rows_match_etcds_encoding() {
        let member = Member {
            id: MemberId(3814096572377887232),
            name: "n1".into(),
            peer_urls: vec!["http://a:2380".into(), "http://b:2380".into()],
            client_urls: vec!["http://a:2379".into()],
            is_learner: false,
        };
        let learner = Member {
            id: MemberId(5),
            peer_urls: vec!["http://c:1".into()],
            is_learner: true,
            ..Member::default()
        };
        let mut auth = Auth { enabled: true, revision: 12, ..Auth::default() };
        let ann = User {
            password: b"hash".to_vec(),
            no_password: false,
            roles: vec!["some".into()],
            ..Default::default()
        };
        auth.users.insert_mut("ann".into(), ann);
        let metadata = SnapshotMetadata {
            source: None,
            applied: EntryId { index: 258, term: 3 },
            conf_state: ConfState::new([MemberId(7)], [MemberId(5)]),
            compacted: Revision(-1),
            alarms: vec![(MemberId(300), AlarmKind::NoSpace)],
            members: vec![member, learner],
            removed: Vec::new(),
            leases: Leases::new(),
            auth,
            storage_version: "3.6.0".into(),
        };
        let all = rows(&metadata);
        assert_eq!(all.keys().copied().collect::<Vec<_>>(), BUCKETS);
        let check = |bucket: &str, key: &[u8], value: &[u8]| {
            let found = all[bucket].get(key).unwrap_or_else(|| panic!("{bucket} has {:?}", all[bucket]));
            assert_eq!(found, value, "{bucket}: {}", String::from_utf8_lossy(found));
        };
        check("alarm", b"\x08\xac\x02\x10\x01", b"");
        check("auth", b"authEnabled", b"\x01");
        check("auth", b"authRevision", b"\0\0\0\0\0\0\0\x0c");
        check("authUsers", b"ann", b"\x0a\x03ann\x12\x04hash\x1a\x04some\x22\0");
        check("cluster", b"clusterVersion", b"3.6.0");
        let lease = Lease { ttl: 60, remaining: 0 };
        assert_eq!(lease_value(*b"\0\0\0\0\0\0\x01\0", &lease), b"\x08\x80\x02\x10\x3c");
        let urls =
            r#""peerURLs":["http://a:2380","http://b:2380"],"name":"n1","clientURLs":["http://a:2379"]"#;
        let json = format!(r#"{{"id":3814096572377887232,{urls}}}"#);
        check("members", b"34ee649fe79e7200", json.as_bytes());
        check("members", b"5", br#"{"id":5,"peerURLs":["http://c:1"],"isLearner":true}"#);
        check("meta", b"confState", br#"{"voters":[7],"learners":[5],"auto_leave":false}"#);
        check("meta", b"consistent_index", b"\0\0\0\0\0\0\x01\x02");
        check("meta", b"term", b"\0\0\0\0\0\0\0\x03");
        assert_eq!(all["meta"].len(), 4, "an uncompacted store has no compaction rows");
        let compacted = rows(&SnapshotMetadata { compacted: Revision(9), ..metadata });
        assert_eq!(compacted["meta"][&b"finishedCompactRev"[..]], b"\0\0\0\0\0\0\0\x09_\0\0\0\0\0\0\0\0");
        assert_eq!(json_string("a\"\\\n\u{e9}"), "\"a\\\"\\\\\\u000a\u{e9}\"");
    }
}
