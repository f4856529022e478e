//! Derives the provisional founding identifier of a restored or imported cluster.
//!
//! The members of a cluster are restored separately, so they cannot agree on a random number. They agree on a
//! hash instead, which differs if they are given different snapshots or different flags.

use engine::membership::{Founding, FoundingId, Origin};
use engine::mvcc::StoreState;
use sha1::{Digest, Sha1};
use storage::wal::EntryId;

use super::{BOOTSTRAP_TERM, RestorePlan};
use crate::snapshot_file::read::{Database, Error};

/// The buckets other than `key` whose rows a restore keeps.
const SMALL_BUCKETS: [&str; 5] = ["lease", "alarm", "auth", "authUsers", "authRoles"];

/// Computes the founding of a restored cluster. The caller passes in the rows of the bucket `key`, which it reads anyway.
pub(super) struct FoundingHasher(Sha1);

impl FoundingHasher {
    /// Begins the founding of the cluster `cluster_id` that is restored with the revisions in `state`. The cluster ID
    /// covers the members and the token, and `state` covers `--bump-revision`.
    pub(super) fn new(cluster_id: u64, state: StoreState) -> FoundingHasher {
        let mut hash = Sha1::new();
        hash.update(cluster_id.to_le_bytes());
        hash.update(state.revision.0.to_le_bytes());
        hash.update(state.compacted.0.to_le_bytes());
        hash.update("key");
        FoundingHasher(hash)
    }

    /// Adds the next row of the bucket `key`.
    pub(super) fn add_key_row(&mut self, key: &[u8], value: &[u8]) {
        // `etcdutl` records a bump as an empty row, which the revisions already cover.
        if !value.is_empty() {
            self.add_row(key, value);
        }
    }

    /// Adds the other buckets of `database`, and returns the founding.
    pub(super) fn finish(mut self, database: &Database<'_>) -> Result<Founding, Error> {
        for bucket in SMALL_BUCKETS {
            self.0.update(bucket);
            database.for_each_row(bucket, |key, value| {
                self.add_row(key, value);
                Ok::<(), Error>(())
            })?;
        }
        Ok(from_hash(self.0))
    }

    fn add_row(&mut self, key: &[u8], value: &[u8]) {
        // Hashing a checksum of each row is much faster than hashing the row.
        self.0.update(crc32c::crc32c_append(crc32c::crc32c(key), value).to_le_bytes());
    }
}

/// Returns the founding of a member of the etcd cluster `cluster_id` that is imported with the store in
/// `plan` and a log that ends at `last`.
///
/// Members that have followed a leader share a log, so the cluster ID is enough. Members that `etcdutl` has
/// restored and that have never had a leader may hold different snapshots under the same ID. They get the
/// founding that Kontiki's own restore would give them.
///
/// # Errors
///
/// Returns an error if the database cannot be read.
pub fn of_import(plan: &RestorePlan<'_>, cluster_id: u64, last: EntryId) -> Result<Founding, Error> {
    if last.term == BOOTSTRAP_TERM && !plan.is_empty() {
        let mut hasher = FoundingHasher::new(cluster_id, plan.state);
        plan.database.for_each_row("key", |key, value| {
            hasher.add_key_row(key, value);
            Ok::<(), Error>(())
        })?;
        return hasher.finish(plan.database);
    }
    Ok(from_hash(Sha1::new_with_prefix("import").chain_update(cluster_id.to_le_bytes())))
}

fn from_hash(hash: Sha1) -> Founding {
    let prefix = *hash.finalize().first_chunk().expect("a SHA-1 digest has 20 bytes");
    Founding {
        id: FoundingId::provisional(u32::from_be_bytes(prefix)),
        origin: Origin::Restore { settled_index: 0 },
    }
}
