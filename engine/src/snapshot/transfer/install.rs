//! A committed spool becomes the store, when the member is opened.
//!
//! The new history is in files of its own already. Its index is built from the spool's hints and goes to free pages; that is
//! durable before one meta page is written, and until then the old state is whole.

use std::collections::BTreeMap;
use std::ops::Range;

use super::build::Build;
use super::chunk::{Head, PREFIX, Piece};
use super::hint::Hint;
use crate::disk::{self, Disk, DiskError, FileName, Op};
use crate::pager::{self, MapError};
use crate::replica::maintenance::checkpoint_meta::Payload;

/// Why it could not be installed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// A file.
    Disk(DiskError),
    /// The index.
    Index(MapError),
    /// There is no room for it beside what the member had; to be tried again when there is.
    NoRoom,
    /// What the member had cannot be read.
    Store(String),
    /// What it holds contradicts itself: [`discard`] it, and another member sends it again.
    Damaged(String),
}

impl From<DiskError> for Error {
    fn from(error: DiskError) -> Error {
        Error::Disk(error)
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Error::Disk(error) => error.fmt(f),
            Error::Index(error) => error.fmt(f),
            Error::Store(what) => f.write_str(what),
            Error::NoRoom => f.write_str("the disk has no room for the state received from another member"),
            Error::Damaged(what) => write!(f, "the state received from another member is damaged: {what}"),
        }
    }
}

impl std::error::Error for Error {}

/// Installs what a transfer left, if it was committed and the index is not beyond it, and removes the file.
///
/// Waits for the disk; call it before the index is opened. Returns the entry the state then holds, if one was installed.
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

/// Removes the spool; its history is strays then, unless it was installed. The log says that it never was, if it says anything of it.
pub fn discard(disk: &mut dyn Disk) -> Result<(), Error> {
    disk.run(Op::Remove { file: FileName::Incoming })?;
    Ok(())
}

/// The head of a spool whose last piece is its commit, and where the next piece is. Pieces are counted off from the
/// beginning, because rows and hints hold what clients stored, and that may look like a commit.
fn committed(disk: &mut dyn Disk, len: u64) -> Result<Option<(Box<Head>, u64)>, Error> {
    let (mut last, mut at) = (0, 0);
    while at + PREFIX as u64 <= len {
        let rest = Piece::len_of(&read_prefix(disk, at)?);
        // No piece is empty: here a power cut left zeroes.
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
        _ => Err(Error::Damaged("it has no head".into())),
    }
}

/// The piece at `at`, and where the next one is.
fn read_piece(disk: &mut dyn Disk, at: u64, len: u64) -> Result<(Piece, u64), Error> {
    let damaged = || Error::Damaged(format!("the piece at {at} of {}", FileName::Incoming));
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
    Ok(prefix[..].try_into().expect("a prefix was read"))
}

/// Makes the store of `head` and the `rest` of the spool.
fn build(disk: &mut dyn Disk, mut rest: Range<u64>, head: &Head, writer: pager::Writer) -> Result<(), Error> {
    let mut build = Build::begin(writer, head.floor);
    let chunks = loop {
        let (piece, behind) = read_piece(disk, rest.start, rest.end)?;
        match piece {
            Piece::Hints(hints) => add_all(&mut build, &hints)?,
            Piece::Chunks(chunks) => break chunks,
            _ => return Err(Error::Damaged("it does not say where its records are".into())),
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
        return Err(Error::Damaged(format!("it ends at {:?}, not at {:?}", build.last(), head.state)));
    }
    for (table, key, value) in &head.rows {
        build.row(*table, key, value);
    }
    build.finish(disk, &chunks, head.state, head.applied, &head.members)
}

fn add_all(build: &mut Build, mut hints: &[u8]) -> Result<(), Error> {
    while !hints.is_empty() {
        let damaged = || Error::Damaged(format!("the hint behind {:?}", build.last()));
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

    /// What is committed in a spool of these bytes.
    fn committed_in(pieces: &[&[u8]]) -> Option<Box<Head>> {
        let mut disk = MemDisk::new();
        let spool = pieces.concat();
        let len = spool.len() as u64;
        disk.put(FileName::Incoming, spool);
        committed(&mut disk, len).unwrap().map(|(head, _)| head)
    }

    #[test]
    fn only_a_piece_of_its_own_is_a_commit() {
        let (head, commit) = (head().encode(), Piece::Commit.encode());
        // A client can store these bytes, and a piece can end with them.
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
