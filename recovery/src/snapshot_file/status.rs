//! Summarizes a snapshot file with the same numbers as `etcdutl snapshot status`.

use std::collections::BTreeSet;

use engine::mvcc::RowKey;
use engine::wire::KeyValue;

use super::read::{Database, Error};

/// The summary of a snapshot file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// The CRC-32C of the names and rows of all buckets. It is unrelated to `HashKV`.
    pub hash: u32,
    /// The revision of the last row of the `key` bucket, or 0 if that bucket is empty.
    pub revision: i64,
    /// The number of keys that exist at that revision. The row left by `--bump-revision` counts as a key.
    pub total_keys: u64,
    /// The size of the pages in use, in bytes.
    pub total_bytes: u64,
    /// The storage version, such as `3.6.0`. It is empty for a file of etcd 3.5 or older.
    pub version: String,
}

/// Reads all rows of `database` and summarizes them. The names of all keys are held in memory.
///
/// # Errors
///
/// Returns an [`Error`] if a page cannot be read, or if a page or a row of the `key` bucket is malformed.
pub fn status(database: &Database<'_>) -> Result<SnapshotStatus, Error> {
    let mut status = SnapshotStatus { total_bytes: database.size_bytes(), ..SnapshotStatus::default() };
    let mut live_keys = BTreeSet::<Box<[u8]>>::new();
    for bucket in database.bucket_names() {
        status.hash = crc32c::crc32c_append(status.hash, bucket);
        database.for_each_row(bucket, |key, value| {
            status.hash = crc32c::crc32c_append(crc32c::crc32c_append(status.hash, key), value);
            if bucket == b"key" {
                let row = RowKey::parse(key).zip(KeyValue::parse(value));
                let ((main, _, is_tombstone), kv) = row.ok_or_else(|| Error::malformed_row("key", key))?;
                status.revision = main.0;
                if is_tombstone {
                    live_keys.remove(kv.key)
                } else {
                    live_keys.insert(kv.key.into())
                };
            } else if bucket == b"meta" && key == b"storageVersion" {
                status.version = String::from_utf8_lossy(value).into_owned();
            }
            Ok::<_, Error>(())
        })?;
    }
    status.total_keys = live_keys.len() as u64;
    Ok(status)
}
