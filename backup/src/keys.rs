//! Reads individual keys from a snapshot file, whose rows are ordered by revision and not by key.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use engine::mvcc::rows::RowKey;
use engine::snapshot::bbolt::read::{self, Database};
use engine::wire;

use crate::ReportProgress;
use crate::error::Error;
use crate::merge::MergeError;

/// Some of the keys that exist at the last revision of a snapshot. Their values stay in a temporary file.
pub struct SavedKeys {
    /// The keys by their names.
    pub keys: BTreeMap<Bytes, SavedKey>,
    values: File,
}

/// One key of [`SavedKeys`].
#[derive(Clone, Copy, Debug, Default)]
pub struct SavedKey {
    /// The revision at which the key was created.
    pub create_revision: i64,
    /// The ID of the key's lease, or 0.
    pub lease: i64,
    /// The size of the value.
    pub value_bytes: usize,
    offset: u64,
}

impl SavedKeys {
    /// Collects the keys that `is_selected` accepts from a file that [`rebuild`](crate::rebuild()) has written.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TemporaryFile`] if `snapshot` cannot be read, or if the values cannot be written.
    pub fn read(
        snapshot: &File,
        is_selected: impl Fn(&[u8]) -> bool,
        progress: ReportProgress<'_>,
    ) -> Result<SavedKeys, Error> {
        let mut collect = || {
            let (values, total) = (tempfile::tempfile()?, snapshot.metadata()?.len());
            let (mut keys, mut offset, mut done) = (BTreeMap::<Bytes, SavedKey>::new(), 0, 0);
            let read_at = |buffer: &mut [u8], offset: u64| snapshot.read_exact_at(buffer, offset);
            for_each_version(&Database::open(&read_at, total, false)?, |kv| {
                let wire::KeyValue { key, value, create_revision, lease, .. } = kv;
                done += (key.len() + value.len()) as u64;
                progress("Selecting the keys", done, total);
                if kv.version == 0 {
                    keys.remove(key);
                } else if is_selected(key) {
                    values.write_all_at(value, offset)?;
                    let saved = SavedKey { create_revision, lease, value_bytes: value.len(), offset };
                    keys.insert(Bytes::copy_from_slice(key), saved);
                    offset += value.len() as u64;
                }
                Ok::<_, MergeError>(())
            })?;
            Ok(SavedKeys { keys, values })
        };
        collect().map_err(|error: MergeError| Error::TemporaryFile(io::Error::other(error)))
    }

    /// Returns the value of one of the keys.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TemporaryFile`] if the value cannot be read.
    pub fn value(&self, key: &SavedKey) -> Result<Bytes, Error> {
        let mut value = vec![0; key.value_bytes];
        self.values.read_exact_at(&mut value, key.offset).map_err(Error::TemporaryFile)?;
        Ok(value.into())
    }
}

/// Visits all versions of all keys, oldest first. As in a watch event, a deletion has only a key and a revision.
pub(crate) fn for_each_version<E: From<read::Error>>(
    database: &Database<'_>,
    mut visit: impl FnMut(wire::KeyValue<'_>) -> Result<(), E>,
) -> Result<(), E> {
    database.for_each_row("key", |row, value| match (RowKey::parse(row), wire::KeyValue::parse(value)) {
        (Some((revision, _, true)), Some(kv)) => {
            visit(wire::KeyValue { key: kv.key, mod_revision: revision.0, ..Default::default() })
        }
        (Some(_), Some(kv)) => visit(kv),
        _ => Err(read::Error::Corrupt("a version of a key is malformed".into()).into()),
    })
}
