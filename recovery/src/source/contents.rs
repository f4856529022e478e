//! The description of a source by which a plan ranks it. A member's summary file stores it as JSON, so the names of the
//! fields are part of that format, which `docs/reference/recovery.md` describes.

use engine::membership::FoundingId;
use engine::mvcc::RowKey;
use engine::snapshot::bbolt::SourceCluster;
use engine::types::Revision;
use engine::wire::KeyValue;
use serde::{Deserialize, Serialize};

use super::summary::SourceSummary;
use crate::snapshot_file::read::{Database, Error};

/// Receives each version of each key in the order of the revisions, and whether it is a tombstone.
pub type OnVersion<'a> = &'a mut dyn FnMut(&KeyValue<'_>, bool);

/// A member of a cluster. The aliases are the names in the bucket `members` of a snapshot file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The name, which is empty if the data knows only the member's URL.
    #[serde(default)]
    pub name: String,
    /// The URLs at which the other members reach this one.
    #[serde(alias = "peerURLs")]
    pub peer_urls: Vec<String>,
    /// Whether the member has no vote.
    #[serde(default, alias = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    pub is_learner: bool,
}

impl Member {
    /// Returns whether a host with these settings takes the place of this member. A host may have been renamed, or have
    /// moved to another address.
    pub(crate) fn is(&self, name: &str, peer_urls: &[String]) -> bool {
        self.name == name || self.peer_urls.iter().any(|url| peer_urls.contains(url))
    }
}

/// The last entry of a Raft log. The order is that of an election: by term, and then by index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LastEntry {
    /// The term of the leader that has appended the entry.
    pub term: u64,
    /// The position of the entry in the log.
    pub index: u64,
}

/// The description of the snapshot of a source.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Contents {
    /// The ID of the cluster that has written the data. A snapshot of etcd does not record it.
    pub cluster_id: Option<u64>,
    /// The founding of that cluster as [`FoundingId::encode`] gives it, if it is known.
    pub founding_id: Option<u64>,
    /// The earliest time at which the source shows that its founding existed, in milliseconds since the Unix epoch.
    pub first_seen_ms: Option<i64>,
    /// The last Raft entry that the data includes, if it is known.
    pub last_entry: Option<LastEntry>,
    /// The current revision of the store.
    pub revision: i64,
    /// The highest revision that is known to be committed. It is below `revision` only in a member.
    pub confirmed_revision: i64,
    /// The revision of the snapshot's last row. It is below `revision` if a compaction has removed the newest rows.
    pub last_row_revision: i64,
    /// The number of keys that exist at `revision`.
    pub keys: u64,
    /// The number of keys that a salvage has lost or could not confirm.
    pub damaged_keys: u64,
    /// Whether the source has had writes that are not in its snapshot, or that conflict with those of its cluster.
    pub may_have_other_writes: bool,
    /// The prefixes that have the most keys, each with that number.
    pub largest_prefixes: Vec<(String, u64)>,
    /// The members of the cluster, as far as the data records them.
    pub members: Vec<Member>,
    /// Complete sentences about data that the source has had, and may lack now.
    pub losses: Vec<String>,
    /// The hash at the end of the snapshot file, in hexadecimal.
    pub sha256: String,
}

impl Contents {
    /// Describes the snapshot in `database`, which has already been checked and has the given `summary`.
    ///
    /// No decision depends on `first_seen_ms`, `largest_prefixes` or `sha256`, so they are left to the caller.
    ///
    /// # Errors
    ///
    /// Returns an error if the file cannot be read, or if a version of a key is malformed.
    pub fn read(
        database: &Database<'_>,
        summary: &SourceSummary,
        on_version: OnVersion<'_>,
    ) -> Result<Contents, Error> {
        let SourceSummary { cluster, last_entry, revision, confirmed, keys, losses } = summary;
        let mut last_row_revision = 0;
        database.for_each_row("key", |row, value| {
            let parsed = RowKey::parse(row).zip(KeyValue::parse(value));
            let ((revision, _, is_tombstone), kv) =
                parsed.ok_or_else(|| Error::Corrupt("a version of a key is malformed".into()))?;
            last_row_revision = revision.0;
            on_version(&kv, is_tombstone);
            Ok::<(), Error>(())
        })?;
        // A restore does not need these rows, so one that cannot be parsed does not make the file useless.
        let rows = database.rows("members")?;
        let members = rows.values().filter_map(|row| serde_json::from_slice(row).ok()).collect();
        let founding = cluster.and_then(|cluster| cluster.founding);
        Ok(Contents {
            cluster_id: cluster.map(|cluster| cluster.id),
            founding_id: founding.map(|id| FoundingId::encode(Some(id))),
            first_seen_ms: None,
            last_entry: last_entry.map(|last| LastEntry { term: last.term, index: last.index }),
            revision: revision.0,
            confirmed_revision: confirmed.unwrap_or(*revision).0,
            last_row_revision,
            keys: *keys,
            damaged_keys: 0,
            may_have_other_writes: false,
            largest_prefixes: Vec::new(),
            members,
            losses: losses.clone(),
            sha256: String::new(),
        })
    }

    /// Returns the cluster and the founding that have written the data, as far as they are known.
    pub fn cluster(&self) -> Option<SourceCluster> {
        let founding = self.founding_id.and_then(FoundingId::decode);
        self.cluster_id.map(|id| SourceCluster { id, founding })
    }

    /// Returns whether the store has never had a key.
    pub fn is_empty(&self) -> bool {
        self.revision <= Revision::INITIAL.0
    }

    /// Returns whether the source has everything that it has ever received.
    pub fn is_intact(&self) -> bool {
        self.losses.is_empty()
    }
}

/// Returns the revision of the last write to a key in the snapshot in `database`, whose store is at `revision`. That is
/// `revision` itself, unless a restore has skipped to it.
///
/// # Errors
///
/// Returns an error if the file cannot be read, or if a revision in it is malformed.
pub fn last_write(database: &Database<'_>, revision: i64) -> Result<i64, Error> {
    let mut last_version = 0;
    let mut is_skipped_to = false;
    database.for_each_row("key", |row, value| {
        let (main, ..) =
            RowKey::parse(row).ok_or_else(|| Error::Corrupt("a revision is malformed".into()))?;
        // The row that `--bump-revision` writes is empty.
        if value.is_empty() {
            is_skipped_to = main.0 == revision;
        } else {
            last_version = main.0;
        }
        Ok::<(), Error>(())
    })?;
    Ok(if is_skipped_to { last_version } else { revision })
}
