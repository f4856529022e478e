//! Reads the snapshot file of a source.
//!
//! The `recovery` crate describes what a plan depends on. This module adds the hash that identifies the file, and the
//! evidence by which an operator recognizes a founding.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use recovery::snapshot_file::read::{Database, Error, hashed_len};
use recovery::source::{Contents, OnVersion};

use crate::du::default_prefix;
use crate::output::{Progress, printable};
use crate::utl::summary::read_error;

/// The number of prefixes that describe a source.
const SHOWN_PREFIXES_MAX: usize = 3;

/// The number of prefixes whose keys are counted. Prefixes that first appear after these are left out.
const COUNTED_PREFIXES_MAX: usize = 100_000;

/// Opens the snapshot in `file`, whose hash has already been checked, and calls `read` with it.
pub(super) fn with_database<T>(
    file: &File,
    read: impl FnOnce(&Database<'_>) -> Result<T, Error>,
) -> Result<T, Error> {
    let len = file.metadata().map_err(read_error)?.len();
    read(&Database::open(&|buffer, offset| file.read_exact_at(buffer, offset), len, true)?)
}

/// Describes the snapshot in `file` with the function `read`, and adds its hash and its largest prefixes.
pub(super) fn describe(
    file: &File,
    read: impl FnOnce(&Database<'_>, OnVersion<'_>) -> Result<Contents, Error>,
) -> Result<Contents, Error> {
    let mut progress = Progress::new("Counting the keys");
    let mut read_bytes = 0;
    let mut prefixes = PrefixCounter::default();
    let contents = with_database(file, |database| {
        read(database, &mut |kv, is_tombstone| {
            prefixes.add(kv.key, is_tombstone);
            read_bytes += (kv.key.len() + kv.value.len()) as u64;
            progress.update(read_bytes, database.size_bytes());
        })
    })?;
    Ok(Contents { largest_prefixes: prefixes.largest(), sha256: recorded_hash(file)?, ..contents })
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
