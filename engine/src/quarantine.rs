//! The files that record the repair of a damaged index or history.
//!
//! Quarantined files are neither moved nor changed, so offline tools find them in their usual place. The
//! *marker*, [`FileName::Quarantine`], declares that the server must not use them. Only its existence
//! matters for that. Its contents are text:
//!
//! ```text
//! index.db is corrupt at page 7, offset 28672: ...     the error that revealed the damage
//! last history segment 0000000000000003 5c1f0a9e       its number, and the CRC-32 of those 16 digits
//! ```
//!
//! The second line is added when the directory is next opened. History files with higher numbers belong to
//! snapshots that were received since then.
//!
//! When a snapshot has replaced the damaged files, the marker is renamed to a [`FileName::Repaired`] file.
//! These files count the recent repairs, so that a disk that keeps corrupting data is not repaired for ever.
//! All functions block on the disk.

use bytes::Bytes;

use crate::disk::{self, Disk, DiskError, Durability, FileName, Op, Outcome};

const MARKER: FileName = FileName::Quarantine;

const SEGMENT_PREFIX: &str = "last history segment ";

/// A marker that is longer than this many bytes is not read.
const MARKER_BYTES_MAX: u64 = 64 << 10;

/// The contents of the marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Marker {
    /// The error that revealed the damage.
    pub reason: String,
    /// The highest number of a quarantined history segment.
    pub last_segment: u64,
}

/// Durably quarantines the index and the history, unless they already are. `reason` describes the damage.
///
/// # Errors
///
/// Returns an error if the marker cannot be created.
pub fn begin(disk: &mut dyn Disk, reason: &str) -> Result<(), DiskError> {
    match disk.run(Op::Create { file: MARKER, len: 0 }) {
        Err(error) if error.kind == std::io::ErrorKind::AlreadyExists => return Ok(()),
        created => created?,
    };
    // The reason is only information for the operator, so a full disk must not prevent the repair.
    let _ = write_durably(disk, 0, reason.replace('\n', " ") + "\n");
    Ok(())
}

/// Returns whether the index and the history are quarantined.
///
/// # Errors
///
/// Returns an error if the directory cannot be listed.
pub fn is_active(disk: &mut dyn Disk) -> Result<bool, DiskError> {
    Ok(file_len(disk, MARKER)?.is_some())
}

/// Reads and completes the marker, and deletes the history files of interrupted snapshot transfers.
pub(crate) fn resume(disk: &mut dyn Disk) -> Result<Marker, DiskError> {
    let len = file_len(disk, MARKER)?.unwrap_or(0);
    let bytes = disk::read(disk, MARKER, 0, len.min(MARKER_BYTES_MAX) as usize).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let reason = text.lines().next().map(|line| line.trim_matches('\0')).filter(|line| !line.is_empty());
    let reason = reason.unwrap_or("the index or the history is damaged").to_owned();
    let segments: Vec<u64> = (disk.list()?.into_iter())
        .filter_map(|(file, _)| if let FileName::History(segment) = file { Some(segment) } else { None })
        .collect();
    let Some(last_segment) = text.lines().find_map(parse_segment_line) else {
        let last_segment = segments.last().copied().unwrap_or(0);
        write_durably(disk, len, format!("\n{}\n", segment_line(last_segment)))?;
        return Ok(Marker { reason, last_segment });
    };
    for segment in segments.into_iter().filter(|segment| *segment > last_segment) {
        disk.run(Op::Remove { file: FileName::History(segment) })?;
    }
    Ok(Marker { reason, last_segment })
}

/// Ends the quarantine without a repair, because no other member could supply a snapshot.
pub(crate) fn cancel(disk: &mut dyn Disk) -> Result<(), DiskError> {
    remove_if_present(disk, FileName::NewIndex)?;
    remove_if_present(disk, MARKER)
}

/// Replaces the quarantined index with the one that was built through a [`StagedIndex`], and ends the
/// quarantine. After a crash, the marker still exists and the caller builds the index again.
pub(crate) fn finish(disk: &mut dyn Disk) -> Result<(), DiskError> {
    remove_if_present(disk, FileName::Index)?;
    disk.run(Op::Rename { from: FileName::NewIndex, to: FileName::Index })?;
    let to = next_record(disk)?;
    disk.run(Op::Rename { from: MARKER, to }).map(drop)
}

/// Counts a repair that failed because the received snapshot was corrupt when it was read back.
pub(crate) fn record_failure(disk: &mut dyn Disk) -> Result<(), DiskError> {
    let file = next_record(disk)?;
    disk.run(Op::Create { file, len: 0 }).map(drop)
}

/// Returns the records of recent repairs, oldest first.
pub(crate) fn records(disk: &mut dyn Disk) -> Result<Vec<FileName>, DiskError> {
    let files = disk.list()?.into_iter().map(|(file, _)| file);
    Ok(files.filter(|file| matches!(file, FileName::Repaired(_))).collect())
}

fn next_record(disk: &mut dyn Disk) -> Result<FileName, DiskError> {
    let records = records(disk)?;
    let mut names = (1..).map(FileName::Repaired);
    Ok(names.find(|name| !records.contains(name)).expect("a finite list leaves a number unused"))
}

fn segment_line(segment: u64) -> String {
    let digits = format!("{segment:016x}");
    format!("{SEGMENT_PREFIX}{digits} {:08x}", crc32fast::hash(digits.as_bytes()))
}

fn parse_segment_line(line: &str) -> Option<u64> {
    let (digits, _) = line.strip_prefix(SEGMENT_PREFIX)?.split_once(' ')?;
    u64::from_str_radix(digits, 16).ok().filter(|segment| segment_line(*segment) == line)
}

fn write_durably(disk: &mut dyn Disk, offset: u64, text: String) -> Result<(), DiskError> {
    disk.run(Op::Write { file: MARKER, offset, data: Bytes::from(text), durability: Durability::Cached })?;
    disk.run(Op::Sync { file: MARKER }).map(drop)
}

fn file_len(disk: &mut dyn Disk, file: FileName) -> Result<Option<u64>, DiskError> {
    Ok(disk.list()?.into_iter().find(|(name, _)| *name == file).map(|(_, len)| len))
}

fn remove_if_present(disk: &mut dyn Disk, file: FileName) -> Result<(), DiskError> {
    match file_len(disk, file)? {
        Some(_) => disk.run(Op::Remove { file }).map(drop),
        None => Ok(()),
    }
}

/// A view of a data directory in which [`FileName::Index`] refers to [`FileName::NewIndex`], so that a new
/// index can be built without touching the quarantined one.
pub(crate) struct StagedIndex<'a>(&'a mut dyn Disk);

impl<'a> StagedIndex<'a> {
    /// Deletes the new index of any earlier attempt.
    pub fn new(disk: &'a mut dyn Disk) -> Result<StagedIndex<'a>, DiskError> {
        remove_if_present(disk, FileName::NewIndex)?;
        Ok(StagedIndex(disk))
    }
}

impl Disk for StagedIndex<'_> {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        let mut files = self.0.list()?;
        files.retain(|(file, _)| *file != FileName::Index);
        files
            .iter_mut()
            .filter(|(file, _)| *file == FileName::NewIndex)
            .for_each(|(f, _)| *f = FileName::Index);
        files.sort_unstable();
        Ok(files)
    }

    fn run(&mut self, mut op: Op) -> Outcome {
        let (Op::Write { file, .. }
        | Op::Sync { file }
        | Op::Read { file, .. }
        | Op::Map { file, .. }
        | Op::Create { file, .. }
        | Op::Rename { from: file, .. }
        | Op::Remove { file }) = &mut op;
        if *file == FileName::Index {
            *file = FileName::NewIndex;
        }
        self.0.run(op)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::mem::MemDisk;

    fn has_segment(disk: &MemDisk, segment: u64) -> bool {
        disk.content(FileName::History(segment)).is_some()
    }

    #[test]
    fn only_history_files_that_arrived_during_the_quarantine_are_deleted() {
        let mut disk = MemDisk::new();
        disk.put(FileName::History(3), vec![1]);
        begin(&mut disk, "first error").unwrap();
        begin(&mut disk, "second error").unwrap();
        let marker = Marker { reason: "first error".into(), last_segment: 3 };
        assert_eq!(resume(&mut disk).unwrap(), marker);
        disk.put(FileName::History(4), vec![1]);
        assert_eq!(resume(&mut disk).unwrap(), marker);
        assert!(has_segment(&disk, 3) && !has_segment(&disk, 4));
    }

    #[test]
    fn corrupt_marker_never_causes_a_quarantined_file_to_be_deleted() {
        let mut intact = MemDisk::new();
        intact.put(FileName::History(3), vec![1]);
        begin(&mut intact, "error").unwrap();
        resume(&mut intact).unwrap();
        for bit in 0..8 * intact.content(MARKER).unwrap().len() as u64 {
            let mut disk = intact.clone();
            disk.flip_bit(MARKER, bit / 8, (bit % 8) as u8);
            assert_eq!(resume(&mut disk).unwrap().last_segment, 3, "bit {bit}");
            assert!(has_segment(&disk, 3), "bit {bit}");
        }
    }
}
