//! Derives the founding identifier of a restored cluster.
//!
//! The members of a cluster are restored separately, so they cannot agree on a random number. They agree on a
//! hash instead, which differs if they are given different snapshots or different flags.

use sha1::{Digest, Sha1};

use crate::membership::attributes::{Founding, FoundingId, Origin};
use crate::mvcc::store::StoreState;
use crate::snapshot::bbolt::read::{Database, Error};

/// The buckets whose rows a restore keeps.
const BUCKETS: [&str; 6] = ["key", "lease", "alarm", "auth", "authUsers", "authRoles"];

/// Returns the founding of the cluster `cluster_id` that is restored from `database` with the revisions in
/// `state`. The cluster ID covers the members and the token, and `state` covers `--bump-revision`.
pub(super) fn derive(database: &Database<'_>, cluster_id: u64, state: StoreState) -> Result<Founding, Error> {
    let mut hash = Sha1::new();
    hash.update(cluster_id.to_le_bytes());
    hash.update(state.revision.0.to_le_bytes());
    hash.update(state.compacted.0.to_le_bytes());
    for bucket in BUCKETS {
        hash.update(bucket);
        database.for_each_row(bucket, |key, value| {
            // Hashing a checksum of each row is much faster than hashing the row.
            hash.update(crc32c::crc32c_append(crc32c::crc32c(key), value).to_le_bytes());
            Ok::<(), Error>(())
        })?;
    }
    let prefix = *hash.finalize().first_chunk().expect("a SHA-1 digest has 20 bytes");
    Ok(Founding { id: FoundingId::new(u64::from_be_bytes(prefix)), origin: Origin::Restore })
}
