//! Installs a received Raft snapshot when the replica is opened.
//!
//! The spool has already written the new history to its own files. Installation builds the index from the
//! hints in the spool file and writes it to free pages. A meta page is written only after those pages are
//! durable, and the old state remains intact until then.

use std::collections::BTreeMap;
use std::ops::Range;

use super::build::Build;
use super::chunk::{Head, PREFIX, Piece};
use super::hint::Hint;
use crate::disk::{self, Disk, DiskError, FileName, Op};
use crate::pager::{self, MapError};
use crate::replica::maintenance::checkpoint_meta::Payload;

/// An error installing a Raft snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A file operation failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The index could not be opened or written.
    #[error(transparent)]
    Index(MapError),
    /// The disk cannot hold the new index next to the old state. Retry once there is free space.
    #[error("cannot install the Raft snapshot: the disk is full. Free disk space to continue")]
    NoRoom,
    /// The member's existing checkpoint could not be read.
    #[error("{0}")]
    Store(String),
    /// The snapshot is corrupt or inconsistent. Call [`discard`], and the leader will send it again.
    #[error("the received Raft snapshot is corrupt: {0}")]
    Damaged(String),
}

/// Installs the snapshot in the spool file if it is committed and newer than the index, and then removes the
/// spool file.
///
/// This function blocks on the disk and must be called before the index is opened. Returns the snapshot's
/// applied index if it was installed.
///
/// # Errors
///
/// Returns an [`Error`] if the snapshot is corrupt or the index cannot be read or written. The spool file is
/// kept in that case.
pub fn install(disk: &mut dyn Disk, limits: pager::Limits) -> Result<Option<u64>, Error> {
    let Some((_, len)) = disk.list()?.into_iter().find(|(file, _)| *file == FileName::Incoming) else {
        return Ok(None);
    };
    let installed = match committed(disk, len)? {
        None => None,
        Some((head, behind)) => {
            let opened = pager::open_anew(disk, limits).map_err(Error::Index)?;
            let found = Payload::found(&opened).map_err(Error::Store)?;
            let has = found.map_or(0, |payload| payload.applied.index);
            let index = head.applied.index;
            if index > has {
                build(disk, behind..len, &head, opened.writer)?;
            }
            (index > has).then_some(index)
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
/// Returns [`Error::Disk`] if the file cannot be removed.
pub fn discard(disk: &mut dyn Disk) -> Result<(), Error> {
    disk.run(Op::Remove { file: FileName::Incoming })?;
    Ok(())
}

/// Returns the snapshot header and the offset of the chunk after it, if the spool file ends with a commit
/// chunk.
///
/// Chunk boundaries are followed from the start of the file. Checking only the last bytes would be wrong,
/// because rows and hints contain client data, which can look like a commit chunk.
fn committed(disk: &mut dyn Disk, len: u64) -> Result<Option<(Box<Head>, u64)>, Error> {
    let (mut last, mut at) = (0, 0);
    while at + PREFIX as u64 <= len {
        let rest = Piece::len_of(&read_prefix(disk, at)?);
        // No chunk has an empty body. These are zeroes left by a power failure.
        if rest == 0 {
            return Ok(None);
        }
        (last, at) = (at, at + (PREFIX + rest) as u64);
    }
    let commit = Piece::Commit.encode();
    let fits = at == len && len - last == commit.len() as u64;
    if !fits || disk::read(disk, FileName::Incoming, last, commit.len())? != commit {
        return Ok(None);
    }
    match read_piece(disk, 0, len)? {
        (Piece::Head(head), behind) => Ok(Some((head, behind))),
        _ => Err(Error::Damaged("the spool file does not start with a header".into())),
    }
}

/// Reads the chunk at offset `at`, and returns it with the offset of the next chunk.
fn read_piece(disk: &mut dyn Disk, at: u64, len: u64) -> Result<(Piece, u64), Error> {
    let damaged = || Error::Damaged(format!("invalid chunk at offset {at} of {}", FileName::Incoming));
    if at + PREFIX as u64 > len {
        return Err(damaged());
    }
    let whole = PREFIX + Piece::len_of(&read_prefix(disk, at)?);
    if at + whole as u64 > len {
        return Err(damaged());
    }
    let bytes = disk::read(disk, FileName::Incoming, at, whole)?;
    Ok((Piece::decode(&bytes).ok_or_else(damaged)?, at + whole as u64))
}

fn read_prefix(disk: &mut dyn Disk, at: u64) -> Result<[u8; PREFIX], DiskError> {
    let prefix = disk::read(disk, FileName::Incoming, at, PREFIX)?;
    Ok(prefix[..].try_into().expect("a whole prefix was read"))
}

/// Builds the store from `header` and the chunks in the byte range `rest` of the spool file.
fn build(disk: &mut dyn Disk, mut rest: Range<u64>, head: &Head, writer: pager::Writer) -> Result<(), Error> {
    let mut build = Build::begin(writer, head.floor);
    let chunks = loop {
        let (piece, behind) = read_piece(disk, rest.start, rest.end)?;
        match piece {
            Piece::Hints(hints) => add_all(&mut build, &hints)?,
            Piece::Chunks(chunks) => break chunks,
            _ => return Err(Error::Damaged("the list of history chunks is missing".into())),
        }
        rest.start = behind;
    };
    let lens: BTreeMap<FileName, u64> = disk.list()?.into_iter().collect();
    for info in &chunks {
        if lens.get(&info.file()).is_none_or(|len| len.saturating_sub(info.offset) < info.region.into()) {
            return Err(Error::Damaged(format!("{} is missing or too short", info.file())));
        }
    }
    let (last_seq, last_main) = build.last();
    if last_seq != head.last_seq || last_main > head.state.revision {
        return Err(Error::Damaged(format!(
            "its last record {:?} does not match its header {:?}",
            build.last(),
            head.state
        )));
    }
    for (table, key, value) in &head.rows {
        build.row(*table, key, value);
    }
    build.finish(disk, &chunks, head.state, head.applied, &head.members)
}

fn add_all(build: &mut Build, mut hints: &[u8]) -> Result<(), Error> {
    while !hints.is_empty() {
        let damaged = || Error::Damaged(format!("invalid hint after record {:?}", build.last()));
        build.add(Hint::take(&mut hints).ok_or_else(damaged)?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use raft::{ConfState, MemberId};

    use super::*;
    use crate::disk::mem::MemDisk;
    use crate::mvcc::store::State;
    use crate::replica::maintenance::checkpoint_meta::Members;
    use crate::types::{Revision, Seq};
    use crate::wal::EntryId;

    fn head() -> Piece {
        let members = Members { conf_state: ConfState::new([MemberId(1), MemberId(2)], []), index: 2 };
        Piece::Head(Box::new(Head {
            applied: EntryId { index: 9, term: 3 },
            state: State { revision: Revision(7), compacted: Revision(-1) },
            floor: Revision(3),
            last_seq: Seq(8),
            members,
            rows: Vec::new(),
        }))
    }

    /// Returns the header if a spool file with these contents is committed.
    fn committed_in(pieces: &[&[u8]]) -> Option<Box<Head>> {
        let mut disk = MemDisk::new();
        let spool = pieces.concat();
        let len = spool.len() as u64;
        disk.put(FileName::Incoming, spool);
        committed(&mut disk, len).unwrap().map(|(head, _)| head)
    }

    #[test]
    fn commit_is_recognized_only_at_a_chunk_boundary() {
        let (head, commit) = (head().encode(), Piece::Commit.encode());
        // A client can store the bytes of a commit chunk, so another chunk can end with them.
        let forged = Piece::Records { at: Seq(1), behind: Seq(9), bytes: commit.clone() }.encode();
        assert!(committed_in(&[&head, &forged, &commit]).is_some());
        for pieces in [
            &[] as &[&[u8]],
            &[&head],
            &[&head, &forged],
            &[&head, &forged[..forged.len() - 1]],
            &[&head, &[0; 4096]],
            &[&head, &commit, &[0; 9]],
        ] {
            assert_eq!(committed_in(pieces), None, "{pieces:?}");
        }
    }
}
