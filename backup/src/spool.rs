//! A temporary file that holds one snapshot.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::rand::{self, SystemRandom};
use bytes::Bytes;
use engine::mvcc::RowKey;
use recovery::snapshot_file::read::{self, Database};

use crate::codec::BUFFER_BYTES;
use crate::error::Error;

/// The size of the blocks of an encrypted spool. Each can be decrypted alone, and is usually one page of bbolt.
const BLOCK_BYTES: usize = 4096;

/// A file in `TMPDIR` that has no name, so that it disappears even if the process is killed. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Spool {
    file: Arc<File>,
    key: Option<Arc<LessSafeKey>>,
}

impl Spool {
    pub(crate) fn new() -> Result<Spool, Error> {
        Ok(Spool { file: Arc::new(tempfile::tempfile().map_err(Error::TemporaryFile)?), key: None })
    }

    /// Creates a spool that is encrypted with a key which exists only in memory. The blocks of a deleted file stay
    /// on the disk, where they would reveal what the backup encrypts.
    pub(crate) fn encrypted() -> Result<Spool, Error> {
        let key: [u8; 32] =
            rand::generate(&SystemRandom::new()).expect("the kernel has random bytes").expose();
        let key = UnboundKey::new(&AES_256_GCM, &key).expect("the key has the right length");
        Ok(Spool { key: Some(Arc::new(LessSafeKey::new(key))), ..Spool::new()? })
    }

    /// Encrypts or decrypts the `bytes` at `offset`, which is the same operation in a stream cipher.
    ///
    /// The number of a block is its nonce. That is safe because each spool has its own key, and no byte is written
    /// twice. The tags are not kept, because a snapshot has its own digest.
    fn apply_keystream(&self, mut bytes: &mut [u8], offset: u64) {
        let Some(key) = &self.key else { return };
        let (mut number, mut start) = (offset / BLOCK_BYTES as u64, offset as usize % BLOCK_BYTES);
        let (mut block, mut nonce) = ([0; BLOCK_BYTES], [0; 12]);
        while !bytes.is_empty() {
            let end = BLOCK_BYTES.min(start + bytes.len());
            let (piece, rest) = bytes.split_at_mut(end - start);
            block[start..end].copy_from_slice(piece);
            nonce[..8].copy_from_slice(&number.to_le_bytes());
            let _tag = key
                .seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut block)
                .expect("a block is not too long for the cipher");
            piece.copy_from_slice(&block[start..end]);
            bytes = rest;
            number += 1;
            start = 0;
        }
    }

    pub(crate) fn len(&self) -> Result<u64, Error> {
        Ok(self.file.metadata().map_err(Error::TemporaryFile)?.len())
    }

    pub(crate) async fn append(&self, bytes: Bytes) -> Result<(), Error> {
        let mut spool = self.clone();
        unblock(move || spool.write_all(&bytes)).await.map_err(Error::TemporaryFile)
    }

    pub(crate) async fn read(&self, offset: u64, len: u64) -> Result<Bytes, Error> {
        let (spool, mut bytes) = (self.clone(), vec![0; len as usize]);
        unblock(move || spool.read_at(&mut bytes, offset).map(|()| bytes.into()))
            .await
            .map_err(Error::TemporaryFile)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)?;
        self.apply_keystream(buffer, offset);
        Ok(())
    }

    /// Returns a blocking reader of the whole contents, which passes its offset to `progress` after each read.
    pub(crate) fn reader(&self, progress: impl FnMut(u64)) -> impl BufRead {
        BufReader::with_capacity(BUFFER_BYTES, SpoolReader { spool: self, offset: 0, progress })
    }

    /// Returns the CRC-32 of the contents. This function blocks.
    pub(crate) fn checksum(&self) -> io::Result<u32> {
        let (mut reader, mut hasher) = (self.reader(drop), crc32fast::Hasher::new());
        let mut buffer = vec![0; BUFFER_BYTES];
        while let len @ 1.. = reader.read(&mut buffer)? {
            hasher.update(&buffer[..len]);
        }
        Ok(hasher.finalize())
    }

    /// Verifies the SHA-256 digest of the snapshot, and calls `work` with its database. This function blocks.
    pub(crate) fn open<T, E: From<read::Error>>(
        &self,
        work: impl FnOnce(&Database<'_>) -> Result<T, E>,
    ) -> Result<T, E> {
        let read_at = |buffer: &mut [u8], offset: u64| self.read_at(buffer, offset);
        work(&Database::open(&read_at, self.len().unwrap_or(0), false)?)
    }
}

/// A write appends to the file, and blocks.
impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (offset, mut bytes) = (self.file.metadata()?.len(), bytes.to_vec());
        self.apply_keystream(&mut bytes, offset);
        self.file.write_at(&bytes, offset)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct SpoolReader<'a, F> {
    spool: &'a Spool,
    offset: u64,
    progress: F,
}

impl<F: FnMut(u64)> Read for SpoolReader<'_, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.spool.file.read_at(buffer, self.offset)?;
        self.spool.apply_keystream(&mut buffer[..len], self.offset);
        self.offset += len as u64;
        (self.progress)(self.offset);
        Ok(len)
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

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn encrypted_spool_is_read_at_any_offset_and_repeats_nothing_on_disk() {
        let plain = b"a secret".repeat(2 * BLOCK_BYTES);
        let mut seen = HashSet::from([plain[..16].to_vec()]);
        for piece_bytes in [1000, 3 * BLOCK_BYTES + 1] {
            let mut spool = Spool::encrypted().unwrap();
            plain.chunks(piece_bytes).for_each(|piece| spool.write_all(piece).unwrap());
            assert_eq!(spool.checksum().unwrap(), crc32fast::hash(&plain));
            let mut bytes = vec![0; plain.len()];
            for (offset, len) in [(0, 1), (BLOCK_BYTES - 1, 2), (BLOCK_BYTES, BLOCK_BYTES), (77, 20_000)] {
                spool.read_at(&mut bytes[..len], offset as u64).unwrap();
                assert!(bytes[..len] == plain[offset..][..len], "{len} bytes at {offset}");
            }
            spool.file.read_exact_at(&mut bytes, 0).unwrap();
            assert!(bytes.chunks(16).all(|piece| seen.insert(piece.to_vec())));
        }
    }
}
