//! Finds each [`Part`] in a member's directory, and damages it.
//!
//! WAL and history segments are told apart by the values that they contain, so their formats need not be
//! known. Only the meta and bitmap pages of the index are decoded (see `storage/src/pager/layout.rs`).

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};

use super::data::{Phase, UNCHANGED_KEY_TEXT};
use super::image::{BLOCK_BYTES, Contents, Image};
use super::table::{Damage, Part};

const INDEX: &str = "index.db";
const MANIFEST: &str = "wal.manifest";
/// The offset of the list of segments in the manifest, and the size of each entry, which starts with a
/// number.
const MANIFEST_SEGMENTS_AT: usize = 68;
const MANIFEST_SEGMENT_BYTES: usize = 12;
const META_GENERATION_AT: usize = 16;
const META_BITMAP_SLOT_AT: usize = 1072;
const PAGE_HEADER_BYTES: usize = 16;
/// The first bytes of the second block of a segment that has not been written yet.
const STAMP_MAGIC: &[u8] = b"KontiSeg";

/// The kinds of files in `member`, by their directory and the end of their name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileKind {
    /// A file that is the only one of its kind.
    Unique(Part),
    WalSegment,
    WalSpare,
    HistorySegment,
}

impl FileKind {
    fn of(path: &Path) -> Option<FileKind> {
        let extension = path.extension().unwrap_or_default().to_str()?;
        Some(match (path.parent()?.to_str()?, path.file_stem()?.to_str()?, extension) {
            ("", "identity", "") => FileKind::Unique(Part::Identity),
            ("", "snap", "") => FileKind::Unique(Part::Guard),
            ("", "reserve", "") => FileKind::Unique(Part::Reserve),
            ("", "wal", "manifest") => FileKind::Unique(Part::WalManifest),
            ("", "index", "db") => FileKind::Unique(Part::Index),
            ("", "founding", _) => FileKind::Unique(Part::Founding),
            ("", _, "stamp") => FileKind::Unique(Part::Stamp),
            ("log", _, "stamp") => FileKind::Unique(Part::WalStamp),
            ("log", _, "walseg") => FileKind::WalSegment,
            ("log", _, "spare") => FileKind::WalSpare,
            ("history", _, "seg") => FileKind::HistorySegment,
            _ => return None,
        })
    }
}

/// Fails if `image` has a file of a kind that the table does not cover.
pub(super) fn check_kinds(image: &Image) -> Result<()> {
    if let Some((path, _)) = image.files().find(|(path, _)| FileKind::of(path).is_none()) {
        bail!("member/{} is a new kind of file; add it to the damage table", path.display());
    }
    Ok(())
}

/// The place of a [`Part`] in one directory.
#[derive(Clone, Debug)]
pub(super) struct Location {
    /// The path relative to `member`.
    pub path: PathBuf,
    /// The offset of a byte that is in use, or `None` for a directory.
    used_at: Option<u64>,
    /// The bytes of the part if it is a page of a file.
    page: Option<Range<u64>>,
}

impl Location {
    fn dir(path: &str) -> Location {
        Location { path: path.into(), used_at: None, page: None }
    }

    fn file(path: &Path, used_at: u64) -> Location {
        Location { path: path.to_owned(), used_at: Some(used_at), page: None }
    }

    fn index_page(used_at: u64) -> Location {
        let start = used_at - used_at % BLOCK_BYTES;
        Location { page: Some(start..start + BLOCK_BYTES), ..Location::file(INDEX.as_ref(), used_at) }
    }
}

fn segment_number(path: &Path) -> Option<u64> {
    u64::from_str_radix(path.file_stem()?.to_str()?, 16).ok()
}

/// Returns the numbers of the WAL segments in `image`.
pub(super) fn wal_segments(image: &Image) -> impl Iterator<Item = u64> {
    let paths = image.files().map(|(path, _)| path);
    paths.filter(|path| FileKind::of(path) == Some(FileKind::WalSegment)).filter_map(segment_number)
}

/// Returns whether the manifest lists the WAL segment at `path`. Until it does, the segment is not used.
fn is_listed(image: &Image, path: &Path) -> bool {
    let number = segment_number(path);
    let list = image.file(MANIFEST.as_ref()).and_then(|file| file.block(0)?.get(MANIFEST_SEGMENTS_AT..));
    let (Some(number), Some(list)) = (number, list) else { return false };
    list.chunks(MANIFEST_SEGMENT_BYTES).any(|entry| entry.starts_with(&number.to_le_bytes()))
}

/// Deletes the oldest WAL segments of the stopped member in `dir`, as far as its manifest no longer lists them. A
/// shutdown does not wait until they have been recycled, and they would still serve an older index.
pub(super) fn remove_free_segments(dir: &Path) -> io::Result<()> {
    let image = Image::capture(dir)?;
    let segments =
        image.files().map(|(path, _)| path).filter(|path| FileKind::of(path) == Some(FileKind::WalSegment));
    segments.take_while(|path| !is_listed(&image, path)).try_for_each(|path| fs::remove_file(dir.join(path)))
}

/// Overwrites the values of [`Part::HistoryOld`] that recycled WAL files of the stopped member in `dir` still hold.
/// Whether there are any depends on timing, and a salvage would rebuild a damaged record from them.
pub(super) fn spoil_recycled_values(dir: &Path) -> io::Result<()> {
    let image = Image::capture(dir)?;
    for (path, contents) in image.files().filter(|(path, _)| path.starts_with("log")) {
        let file = File::options().write(true).open(dir.join(path))?;
        contents.find(Phase::Unchanged.tag()).try_for_each(|at| file.write_all_at(b"-", at))?;
    }
    Ok(())
}

/// Returns the place of `part` in `image`, or `None` if there is no such part.
pub(super) fn locate(image: &Image, part: Part) -> Option<Location> {
    let files = |kind| image.files().filter(move |(path, _)| FileKind::of(path) == Some(kind));
    let with_values = |kind, phase: Phase| {
        files(kind).filter_map(move |(path, file)| Some(Location::file(path, file.find(phase.tag()).next()?)))
    };
    // A recycled segment still has its old head block, so only the stamp shows that it has not been written.
    let is_unused = |file: &Contents| file.block(1).is_some_and(|block| block.starts_with(STAMP_MAGIC));
    let index = || image.file(INDEX.as_ref());
    match part {
        Part::Identity
        | Part::Founding
        | Part::Guard
        | Part::Stamp
        | Part::WalStamp
        | Part::Reserve
        | Part::WalManifest => files(FileKind::Unique(part)).next().map(|(path, _)| Location::file(path, 20)),
        Part::WalObsolete => with_values(FileKind::WalSegment, Phase::Checkpointed).next(),
        Part::WalNeeded => with_values(FileKind::WalSegment, Phase::Recent).next(),
        Part::WalActive => {
            let mut segments = with_values(FileKind::WalSegment, Phase::Recent);
            segments.next().and_then(|_needed| segments.last())
        }
        Part::WalUnused => {
            let (path, _) = files(FileKind::WalSegment)
                .last()
                .filter(|(path, file)| is_unused(file) && is_listed(image, path))?;
            Some(Location::file(path, 2 * BLOCK_BYTES))
        }
        Part::WalSpare => files(FileKind::WalSpare).next().map(|(path, _)| Location::file(path, BLOCK_BYTES)),
        Part::HistoryOld => {
            let newest = locate(image, Part::HistoryNewest)?;
            with_values(FileKind::HistorySegment, Phase::Unchanged).find(|old| old.path != newest.path)
        }
        // The WAL always retains the second half of these values. The last ones are in the chunk that a running
        // member holds in memory.
        Part::HistoryNewest => files(FileKind::HistorySegment).find_map(|(path, file)| {
            let offsets: Vec<u64> = file.find(Phase::Checkpointed.tag()).collect();
            Some(Location::file(path, *offsets.get(offsets.len() * 5 / 8)?))
        }),
        // A truncation within a page would change the mapped page in memory, which is a documented limit.
        Part::Index => Some(Location::file(INDEX.as_ref(), locate(image, Part::IndexTree)?.page?.start)),
        Part::IndexMeta | Part::IndexOldMeta => {
            let slot = newest_checkpoint(index()?)?.meta_slot ^ u64::from(part == Part::IndexOldMeta);
            Some(Location::index_page(slot * BLOCK_BYTES + META_GENERATION_AT as u64))
        }
        Part::IndexBitmap => {
            let slot = newest_checkpoint(index()?)?.bitmap_slot;
            Some(Location::index_page(slot * BLOCK_BYTES + PAGE_HEADER_BYTES as u64))
        }
        Part::IndexTree => {
            let bitmap = &index()?.block(newest_checkpoint(index()?)?.bitmap_slot)?[PAGE_HEADER_BYTES..];
            let is_used = |slot: u64| bitmap[slot as usize / 8] >> (slot % 8) & 1 == 1;
            index()?.find(UNCHANGED_KEY_TEXT).find(|at| is_used(at / BLOCK_BYTES)).map(Location::index_page)
        }
        Part::WalDir => Some(Location::dir("log")),
        Part::HistoryDir => Some(Location::dir("history")),
        Part::MemberDir => Some(Location::dir("")),
    }
}

struct Checkpoint {
    generation: u64,
    meta_slot: u64,
    /// The slot of the first bitmap page, which covers all of a small index.
    bitmap_slot: u64,
}

fn newest_checkpoint(index: &Contents) -> Option<Checkpoint> {
    let decode = |meta_slot| {
        let meta = index.block(meta_slot)?;
        Some(Checkpoint {
            generation: u64::from_le_bytes(*meta.get(META_GENERATION_AT..)?.first_chunk()?),
            meta_slot,
            bitmap_slot: u32::from_le_bytes(*meta.get(META_BITMAP_SLOT_AT..)?.first_chunk()?).into(),
        })
    };
    (0..2).filter_map(decode).max_by_key(|checkpoint| checkpoint.generation)
}

/// Returns the generation of the newest checkpoint in `image`.
pub(super) fn checkpoint_generation(image: &Image) -> Option<u64> {
    Some(newest_checkpoint(image.file(INDEX.as_ref())?)?.generation)
}

/// Gives the directory `member` a spare, because the server keeps one only at times. Like a real spare,
/// it is a former WAL segment, which is taken from `older`.
pub(super) fn add_spare(member: &Path, older: &Image) -> io::Result<()> {
    let mut segments = older.files().filter(|(path, _)| FileKind::of(path) == Some(FileKind::WalSegment));
    let (_, segment) =
        segments.next().ok_or_else(|| io::Error::other("the older copy has no WAL segment"))?;
    segment.write(&member.join("log/0000000000000001.spare"))
}

/// Applies `damage` at `location` in the directory `member`. `older` is the source of an older copy.
pub(super) fn apply(member: &Path, location: &Location, damage: Damage, older: &Image) -> io::Result<()> {
    let path = member.join(&location.path);
    let no_copy = || io::Error::other(format!("there is no older copy of {}", path.display()));
    let Some(used_at) = location.used_at else {
        fs::remove_dir_all(&path)?;
        return match damage {
            Damage::Missing => Ok(()),
            Damage::Empty => fs::create_dir(&path),
            Damage::Older => older.restore(member, &location.path),
            _ => unreachable!("a directory cannot be {damage:?}"),
        };
    };
    let file = File::options().read(true).write(true).open(&path)?;
    match (damage, &location.page) {
        (Damage::Missing, None) => fs::remove_file(&path),
        (Damage::Empty, None) => file.set_len(0),
        (Damage::Truncated, None) => file.set_len(used_at),
        (Damage::Zeroed, None) => {
            let len = file.metadata()?.len();
            file.set_len(0)?;
            file.set_len(len)
        }
        (Damage::Older, None) => older.file(&location.path).ok_or_else(no_copy)?.write(&path),
        (Damage::Flipped, _) => {
            let mut byte = [0];
            file.read_exact_at(&mut byte, used_at)?;
            file.write_all_at(&[!byte[0]], used_at)
        }
        (Damage::Zeroed, Some(page)) => file.write_all_at(&[0; BLOCK_BYTES as usize], page.start),
        (Damage::Older, Some(page)) => {
            let copy = older.file(&location.path).and_then(|file| file.block(page.start / BLOCK_BYTES));
            file.write_all_at(copy.ok_or_else(no_copy)?, page.start)
        }
        (_, Some(_)) => unreachable!("a page cannot be {damage:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kontiki_tests::harness::scratch::Scratch;

    #[test]
    fn file_of_an_unknown_kind_fails_the_check() {
        let scratch = Scratch::new("kinds").unwrap();
        fs::create_dir(scratch.path().join("history")).unwrap();
        fs::write(scratch.path().join("history/0000000000000001.seg"), "x").unwrap();
        assert!(check_kinds(&Image::capture(scratch.path()).unwrap()).is_ok());

        fs::write(scratch.path().join("history/0000000000000001.new"), "x").unwrap();
        let failure = check_kinds(&Image::capture(scratch.path()).unwrap()).unwrap_err();
        assert!(failure.to_string().starts_with("member/history/0000000000000001.new is a new kind"));
    }
}
