//! Installs a received Raft snapshot when the replica is opened.
//!
//! The spool has already written the new history to its own files. Installation builds the index from the
//! hints in the spool file and writes it to free pages. A meta page is written only after those pages are
//! durable, and the old state remains intact until then.
//!
//! A quarantined index cannot be opened, so the new index is then built in a file of its own, which replaces
//! the old file once it is durable.

use std::collections::BTreeMap;
use std::ops::Range;

use storage::deletion::{self, Evidence};
use storage::disk::{self, Disk, DiskError, FileName};
use storage::pager;

use super::chunk::{PREFIX_LEN, SnapshotChunk, SnapshotHeader};
use crate::checkpoint_meta::CheckpointMeta;
use crate::quarantine::{self, StagedIndex};
use crate::snapshot::builder::hint::Hint;
use crate::snapshot::builder::{BuildError, StoreBuilder};

/// Installs the snapshot in the spool file if it is committed and the index is older or quarantined, and then
/// removes the spool file.
///
/// This function blocks on the disk and must be called before the index is opened. Returns the snapshot's
/// applied index if it was installed.
///
/// # Errors
///
/// Returns a [`BuildError`] if the snapshot is corrupt or the index cannot be read or written. The spool file is
/// kept in that case.
pub fn install(disk: &mut dyn Disk, limits: pager::Limits) -> Result<Option<u64>, BuildError> {
    let Some((_, len)) = disk.list()?.into_iter().find(|(file, _)| *file == FileName::Incoming) else {
        return Ok(None);
    };
    let installed = match committed_header(disk, len)? {
        None => None,
        Some((header, next_offset)) if quarantine::is_active(disk)? => {
            let mut staged = StagedIndex::new(disk)?;
            let opened = pager::open_for_rebuild(&mut staged, limits).map_err(BuildError::Index)?;
            build_store(&mut staged, next_offset..len, &header, opened.writer)?;
            quarantine::require_verification(disk)?;
            quarantine::finish(disk)?;
            Some(header.applied.index)
        }
        Some((header, next_offset)) => {
            let opened = pager::open_for_rebuild(disk, limits).map_err(BuildError::Index)?;
            let found =
                CheckpointMeta::from_index(&opened).map_err(|error| BuildError::Store(error.to_string()))?;
            let current_index = found.map_or(0, |payload| payload.applied.index);
            let index = header.applied.index;
            if index > current_index {
                build_store(disk, next_offset..len, &header, opened.writer)?;
            }
            (index > current_index).then_some(index)
        }
    };
    discard(disk)?;
    Ok(installed)
}

/// Removes the spool file.
///
/// Unless the snapshot was installed, its history files become unreferenced, and a marker for it in the WAL
/// refers to a snapshot that was never installed.
///
/// # Errors
///
/// Returns [`BuildError::Disk`] if the file cannot be removed.
pub(crate) fn discard(disk: &mut dyn Disk) -> Result<(), BuildError> {
    disk.run(deletion::remove(FileName::Incoming, Evidence::UnfinishedCopy))?;
    Ok(())
}

/// Returns the snapshot header and the offset of the chunk after it, if the spool file ends with a commit
/// chunk.
///
/// Chunk boundaries are followed from the start of the file. Checking only the last bytes would be wrong,
/// because rows and hints contain client data, which can look like a commit chunk.
fn committed_header(disk: &mut dyn Disk, len: u64) -> Result<Option<(Box<SnapshotHeader>, u64)>, BuildError> {
    let (mut last, mut at) = (0, 0);
    while at + PREFIX_LEN as u64 <= len {
        let rest = SnapshotChunk::body_len(&read_prefix(disk, at)?);
        // No chunk has an empty body. These are zeroes left by a power failure.
        if rest == 0 {
            return Ok(None);
        }
        last = at;
        at += (PREFIX_LEN + rest) as u64;
    }
    let commit = SnapshotChunk::Commit.encode();
    let ends_at_commit = at == len && len - last == commit.len() as u64;
    if !ends_at_commit || disk::read(disk, FileName::Incoming, last, commit.len())? != commit {
        return Ok(None);
    }
    match read_chunk(disk, 0, len)? {
        (SnapshotChunk::Header(header), next_offset) => Ok(Some((header, next_offset))),
        _ => Err(BuildError::Corrupt("the spool file does not start with a header".into())),
    }
}

/// Reads the chunk at offset `at`, and returns it with the offset of the next chunk.
fn read_chunk(disk: &mut dyn Disk, at: u64, len: u64) -> Result<(SnapshotChunk, u64), BuildError> {
    let corrupt = || BuildError::Corrupt(format!("invalid chunk at offset {at} of {}", FileName::Incoming));
    if at + PREFIX_LEN as u64 > len {
        return Err(corrupt());
    }
    let chunk_len = PREFIX_LEN + SnapshotChunk::body_len(&read_prefix(disk, at)?);
    if at + chunk_len as u64 > len {
        return Err(corrupt());
    }
    let bytes = disk::read(disk, FileName::Incoming, at, chunk_len)?;
    Ok((SnapshotChunk::decode(&bytes).ok_or_else(corrupt)?, at + chunk_len as u64))
}

fn read_prefix(disk: &mut dyn Disk, at: u64) -> Result<[u8; PREFIX_LEN], DiskError> {
    let prefix = disk::read(disk, FileName::Incoming, at, PREFIX_LEN)?;
    Ok(prefix[..].try_into().expect("a whole prefix was read"))
}

/// Builds the store from `header` and the chunks in the byte range `rest` of the spool file.
fn build_store(
    disk: &mut dyn Disk,
    mut rest: Range<u64>,
    header: &SnapshotHeader,
    writer: pager::Writer,
) -> Result<(), BuildError> {
    let mut builder = StoreBuilder::begin(writer, header.watermark);
    let history_chunks = loop {
        let (chunk, next_offset) = read_chunk(disk, rest.start, rest.end)?;
        match chunk {
            SnapshotChunk::Hints(hints) => add_hints(&mut builder, &hints)?,
            SnapshotChunk::HistoryChunks(history_chunks) => break history_chunks,
            _ => return Err(BuildError::Corrupt("the list of history chunks is missing".into())),
        }
        rest.start = next_offset;
    };
    let lens: BTreeMap<FileName, u64> = disk.list()?.into_iter().collect();
    for info in &history_chunks {
        if lens.get(&info.file()).is_none_or(|len| len.saturating_sub(info.offset) < info.region.into()) {
            return Err(BuildError::Corrupt(format!("{} is missing or too short", info.file())));
        }
    }
    let (last_seq, last_main) = builder.last();
    if last_seq != header.last_seq || last_main > header.state.revision {
        return Err(BuildError::Corrupt(format!(
            "its last record {:?} does not match its header {:?}",
            builder.last(),
            header.state
        )));
    }
    let mut index = builder.build_index()?;
    for (table, key, value) in &header.rows {
        index.put_row(*table, key, value);
    }
    index.finish(disk, &history_chunks, header.state, header.applied, &header.members)
}

fn add_hints(builder: &mut StoreBuilder, mut hints: &[u8]) -> Result<(), BuildError> {
    while !hints.is_empty() {
        let corrupt = || BuildError::Corrupt(format!("invalid hint after record {:?}", builder.last()));
        builder.add(Hint::decode_next(&mut hints).ok_or_else(corrupt)?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use raft::{ConfState, MemberId};
    use storage::disk::mem::MemDisk;
    use storage::wal::EntryId;

    use super::*;
    use crate::checkpoint_meta::IndexedConfState;
    use crate::mvcc::store::StoreState;
    use crate::types::{Revision, Seq};

    fn sample_header() -> SnapshotChunk {
        let members =
            IndexedConfState { conf_state: ConfState::new([MemberId(1), MemberId(2)], []), index: 2 };
        SnapshotChunk::Header(Box::new(SnapshotHeader {
            applied: EntryId { index: 9, term: 3 },
            state: StoreState { revision: Revision(7), compacted: Revision(-1) },
            watermark: Revision(3),
            last_seq: Seq(8),
            members,
            rows: Vec::new(),
        }))
    }

    /// Returns the header if a spool file with these contents is committed.
    fn committed_in(chunks: &[&[u8]]) -> Option<Box<SnapshotHeader>> {
        let mut disk = MemDisk::new();
        let spool = chunks.concat();
        let len = spool.len() as u64;
        disk.put(FileName::Incoming, spool);
        committed_header(&mut disk, len).unwrap().map(|(header, _)| header)
    }

    #[test]
    fn commit_is_recognized_only_at_a_chunk_boundary() {
        let (header, commit) = (sample_header().encode(), SnapshotChunk::Commit.encode());
        // A client can store the bytes of a commit chunk, so another chunk can end with them.
        let forged = SnapshotChunk::Records { start: Seq(1), end: Seq(9), bytes: commit.clone() }.encode();
        assert!(committed_in(&[&header, &forged, &commit]).is_some());
        for chunks in [
            &[] as &[&[u8]],
            &[&header],
            &[&header, &forged],
            &[&header, &forged[..forged.len() - 1]],
            &[&header, &[0; 4096]],
            &[&header, &commit, &[0; 9]],
        ] {
            assert_eq!(committed_in(chunks), None, "{chunks:?}");
        }
    }
}
