//! A temporary file that holds one snapshot.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use engine::mvcc::rows::RowKey;
use engine::snapshot::bbolt::read::{self, Database};

use crate::error::Error;

/// A file in `TMPDIR` that has no name, so that it disappears even if the process is killed. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Spool(Arc<File>);

impl Spool {
    pub fn new() -> Result<Spool, Error> {
        Ok(Spool(Arc::new(tempfile::tempfile().map_err(Error::TemporaryFile)?)))
    }

    pub fn len(&self) -> Result<u64, Error> {
        Ok(self.0.metadata().map_err(Error::TemporaryFile)?.len())
    }

    pub async fn append(&self, bytes: Bytes) -> Result<(), Error> {
        let file = self.0.clone();
        unblock(move || (&*file).write_all(&bytes)).await.map_err(Error::TemporaryFile)
    }

    pub async fn read(&self, offset: u64, len: u64) -> Result<Bytes, Error> {
        let (file, mut bytes) = (self.0.clone(), vec![0; len as usize]);
        let read = move || -> io::Result<Bytes> {
            file.read_exact_at(&mut bytes, offset)?;
            Ok(bytes.into())
        };
        unblock(read).await.map_err(Error::TemporaryFile)
    }

    /// Verifies the SHA-256 digest of the snapshot, and calls `work` with its database. This function blocks.
    pub fn open<T, E: From<read::Error>>(
        &self,
        work: impl FnOnce(&Database<'_>) -> Result<T, E>,
    ) -> Result<T, E> {
        let read_at = |buffer: &mut [u8], offset: u64| self.0.read_exact_at(buffer, offset);
        work(&Database::open(&read_at, self.len().unwrap_or(0), false)?)
    }
}

/// Returns the revision of a snapshot. A compaction may have removed the rows of the newest revisions.
pub(crate) fn snapshot_revision(database: &Database<'_>) -> Result<i64, read::Error> {
    let mut revision = 1;
    let mut include = |key: &[u8]| {
        let (main, ..) =
            RowKey::parse(key).ok_or_else(|| read::Error::Corrupt("a revision is malformed".into()))?;
        revision = revision.max(main.0);
        Ok::<_, read::Error>(())
    };
    database.for_each_row("key", |key, _| include(key))?;
    database.for_each_row("meta", |name, value| match name {
        b"finishedCompactRev" | b"scheduledCompactRev" => include(value),
        _ => Ok(()),
    })?;
    Ok(revision)
}

/// Runs `work` on another thread, so that the watch and the uploads continue meanwhile.
pub(crate) async fn unblock<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}
