//! Describes a *source*, which is anything from which a cluster can be restored.
//!
//! A member, a snapshot file and a chain of a backup are all first turned into a snapshot file. [`Contents`] adds to the
//! [`SourceSummary`] of that file what a plan needs: its hash, its members, and the evidence by which an operator
//! recognizes a founding.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use ::backup::Time;
use engine::membership::attributes::FoundingId;
use engine::mvcc::rows::RowKey;
use engine::snapshot::bbolt::contents::SourceCluster;
use engine::snapshot::bbolt::read::{Database, Error, hashed_len};
use engine::types::Revision;
use engine::wire::KeyValue;
use serde::{Deserialize, Serialize};
use storage::disk::DiskError;

use crate::du::default_prefix;
use crate::output::{Progress, printable};
use crate::utl::summary::SourceSummary;

/// The number of prefixes that describe a source.
const SHOWN_PREFIXES_MAX: usize = 3;

/// The number of prefixes whose keys are counted. Prefixes that first appear after these are left out.
const COUNTED_PREFIXES_MAX: usize = 100_000;

#[derive(Debug)]
pub(super) struct Source {
    /// The name of the member, the path of the file, or `URL#CHAIN`.
    pub name: String,
    pub kind: Kind,
    pub contents: Contents,
}

/// The origin of a source, and the place of its snapshot.
#[derive(Debug)]
pub(super) enum Kind {
    /// A stopped member. Its export belongs at this path, and is needed only if it is chosen.
    Member(PathBuf),
    Snapshot(PathBuf),
    /// A chain that was rebuilt into a temporary file. The backup received its last revision at `time`.
    Backup {
        file: File,
        time: Time,
    },
}

impl Source {
    pub(super) fn is_member(&self) -> bool {
        matches!(self.kind, Kind::Member(_))
    }

    pub(super) fn is_backup(&self) -> bool {
        matches!(self.kind, Kind::Backup { .. })
    }
}

/// A member or a chain of a backup of which nothing can be read.
#[derive(Debug)]
pub(super) struct Unreadable {
    pub name: String,
    pub reason: String,
}

/// A member of a cluster. The aliases are the names in the bucket `members` of a snapshot file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Member {
    /// The name, which is empty if the data knows only the member's URL.
    #[serde(default)]
    pub name: String,
    #[serde(alias = "peerURLs")]
    pub peer_urls: Vec<String>,
    #[serde(default, alias = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    pub is_learner: bool,
}

/// The last entry of a Raft log. The order is that of an election: by term, and then by index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct LastEntry {
    pub term: u64,
    pub index: u64,
}

/// The description of the snapshot of a source.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Contents {
    pub cluster_id: Option<u64>,
    pub founding_id: Option<u64>,
    /// The earliest time at which the source shows that its founding existed, in milliseconds since the Unix epoch.
    pub first_seen_ms: Option<i64>,
    pub last_entry: Option<LastEntry>,
    pub revision: i64,
    /// The highest revision that is known to be committed. It is below `revision` only in a member.
    pub confirmed_revision: i64,
    /// The revision of the snapshot's last row. It is below `revision` if a compaction has removed the newest rows.
    pub last_row_revision: i64,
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
    /// Describes the snapshot in `file`, which has already been checked and has the given `summary`.
    pub(super) fn read(file: &File, summary: &SourceSummary) -> Result<Contents, Error> {
        let len = file.metadata().map_err(read_error)?.len();
        let read_at = |buffer: &mut [u8], offset: u64| file.read_exact_at(buffer, offset);
        let database = Database::open(&read_at, len, true)?;
        let mut progress = Progress::new("Counting the keys");
        let mut read_bytes = 0;
        let mut prefixes = PrefixCounter::default();
        let mut last_row_revision = 0;
        database.for_each_row("key", |row, value| {
            let parsed = RowKey::parse(row).zip(KeyValue::parse(value));
            let ((revision, _, is_tombstone), kv) =
                parsed.ok_or_else(|| Error::Corrupt("a version of a key is malformed".into()))?;
            last_row_revision = revision.0;
            prefixes.add(kv.key, is_tombstone);
            read_bytes += value.len() as u64;
            progress.update(read_bytes, len);
            Ok::<(), Error>(())
        })?;
        // A restore does not need these rows, so one that cannot be parsed does not make the file useless.
        let rows = database.rows("members")?;
        let members = rows.values().filter_map(|row| serde_json::from_slice(row).ok()).collect();
        let founding = summary.cluster.and_then(|cluster| cluster.founding);
        Ok(Contents {
            cluster_id: summary.cluster.map(|cluster| cluster.id),
            founding_id: founding.map(|id| FoundingId::encode(Some(id))),
            first_seen_ms: None,
            last_entry: summary.last_entry.map(|last| LastEntry { term: last.term, index: last.index }),
            revision: summary.revision.0,
            confirmed_revision: summary.confirmed.unwrap_or(summary.revision).0,
            last_row_revision,
            keys: summary.keys,
            damaged_keys: 0,
            may_have_other_writes: false,
            largest_prefixes: prefixes.largest(),
            members,
            losses: summary.losses.clone(),
            sha256: recorded_hash(file)?,
        })
    }

    pub(super) fn cluster(&self) -> Option<SourceCluster> {
        let founding = self.founding_id.and_then(FoundingId::decode);
        self.cluster_id.map(|id| SourceCluster { id, founding })
    }

    /// Returns whether the store has never had a key.
    pub(super) fn is_empty(&self) -> bool {
        self.revision <= Revision::INITIAL.0
    }

    /// Returns whether the source has everything that it has ever received.
    pub(super) fn is_intact(&self) -> bool {
        self.losses.is_empty()
    }
}

/// Returns the revision of the last write to a key in the snapshot in `file`, whose store is at `revision`. That is
/// `revision` itself, unless a restore has skipped to it.
pub(super) fn last_write(file: &File, revision: i64) -> Result<i64, Error> {
    let len = file.metadata().map_err(read_error)?.len();
    let read_at = |buffer: &mut [u8], offset: u64| file.read_exact_at(buffer, offset);
    let mut last_version = 0;
    let mut is_skipped_to = false;
    Database::open(&read_at, len, true)?.for_each_row("key", |row, value| {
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

/// Returns the SHA-256 hash at the end of the snapshot in `file`, in hexadecimal. It does not verify the hash.
pub(super) fn recorded_hash(file: &File) -> Result<String, Error> {
    let offset = hashed_len(file.metadata().map_err(read_error)?.len())?;
    let mut digest = [0; 32];
    file.read_exact_at(&mut digest, offset).map_err(read_error)?;
    Ok(digest.map(|byte| format!("{byte:02x}")).concat())
}

/// Returns when the file at `path` was last modified, in milliseconds since the Unix epoch.
pub(super) fn modified_ms(path: &Path) -> Option<i64> {
    let since_epoch = path.metadata().ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
    since_epoch.as_millis().try_into().ok()
}

/// Describes a failed read of a snapshot file.
pub(super) fn read_error(error: io::Error) -> Error {
    Error::Disk(DiskError::new("read the snapshot", &error))
}

/// Counts the keys that exist under each prefix, given their versions in the order of the revisions.
#[derive(Default)]
struct PrefixCounter {
    hasher: RandomState,
    /// The hashes of the keys that exist, which take less memory than the keys.
    existing: HashSet<u64>,
    counts: BTreeMap<Vec<u8>, u64>,
}

impl PrefixCounter {
    fn add(&mut self, key: &[u8], is_tombstone: bool) {
        // The row that `--bump-revision` writes has no key.
        if key.is_empty() {
            return;
        }
        let prefix = default_prefix(key);
        if !self.counts.contains_key(prefix) && self.counts.len() < COUNTED_PREFIXES_MAX {
            self.counts.insert(prefix.to_vec(), 0);
        }
        let Some(count) = self.counts.get_mut(prefix) else { return };
        let hash = self.hasher.hash_one(key);
        if is_tombstone {
            let existed = self.existing.remove(&hash);
            *count = count.saturating_sub(u64::from(existed));
        } else {
            let is_new = self.existing.insert(hash);
            *count += u64::from(is_new);
        }
    }

    fn largest(self) -> Vec<(String, u64)> {
        let mut counts: Vec<_> = self.counts.into_iter().filter(|(_, keys)| *keys > 0).collect();
        counts.sort_by_key(|(_, keys)| Reverse(*keys));
        counts.truncate(SHOWN_PREFIXES_MAX);
        counts.into_iter().map(|(prefix, keys)| (printable(&prefix), keys)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_count_each_existing_key_once() {
        let mut counter = PrefixCounter::default();
        for key in ["/a/1", "/a/1", "/b/1", "/b/2", "/c/1", "", "/registry/pods/x/y"] {
            counter.add(key.as_bytes(), false);
        }
        for deleted in ["/c/1", "/b/compacted"] {
            counter.add(deleted.as_bytes(), true);
        }
        assert_eq!(counter.largest(), [("/b/".into(), 2), ("/a/".into(), 1), ("/registry/pods/".into(), 1)]);
    }
}
