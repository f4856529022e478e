//! The files that record the repair of a damaged index or history.
//!
//! Quarantined files are neither moved nor changed, so offline tools find them in their usual place. The
//! *marker*, [`FileName::Quarantine`], declares that the server must not use them. Only its existence
//! matters for that. Its contents are text:
//!
//! ```text
//! index.db is corrupt at page 7, offset 28672: ...     the error that revealed the damage
//! found at startup                                     present if the error came from opening the files
//! last history segment 0000000000000003 5c1f0a9e       its number, and the CRC-32 of those 16 digits
//! ```
//!
//! The last line is added when the directory is next opened, and again if an operator has put back history
//! files with higher numbers. A replacement writes its history in the next range of
//! `REPLACEMENT_SEGMENT_GAP` numbers.
//!
//! When a snapshot has replaced the damaged files, the marker is renamed to a [`FileName::Repaired`] file.
//! These files count the recent repairs, so that a disk that keeps corrupting data is not repaired for ever.
//! All functions block on the disk.

use bytes::Bytes;
use storage::deletion::{self, Evidence};
use storage::disk::{self, Disk, DiskError, Durability, FileName, Op, Outcome};

use crate::mvcc::history::REPLACEMENT_SEGMENT_GAP;

const MARKER: FileName = FileName::Quarantine;

const FOUND_AT_STARTUP: &str = "found at startup";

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
    /// Whether opening the files revealed the damage, so that opening them also shows whether it is gone.
    pub was_found_at_startup: bool,
    /// The history segments of a replacement that has been given up.
    unfinished_segments: Vec<u64>,
}

/// Durably quarantines the index and the history, unless they already are. `reason` describes the damage.
///
/// # Errors
///
/// Returns an error if the marker cannot be created.
pub fn begin(disk: &mut dyn Disk, reason: &str) -> Result<(), DiskError> {
    create(disk, reason.replace('\n', " ") + "\n")
}

/// Works like [`begin`], for damage that opening the files has revealed.
pub(crate) fn begin_at_startup(disk: &mut dyn Disk, reason: &str) -> Result<(), DiskError> {
    create(disk, format!("{}\n{FOUND_AT_STARTUP}\n", reason.replace('\n', " ")))
}

fn create(disk: &mut dyn Disk, text: String) -> Result<(), DiskError> {
    match disk.run(Op::Create { file: MARKER, len: 0 }) {
        Err(error) if error.kind == std::io::ErrorKind::AlreadyExists => return Ok(()),
        created => created?,
    };
    // The reason is only information for the operator, so a full disk must not prevent the repair.
    let _ = write_durably(disk, 0, text);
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

/// Returns whether a snapshot transfer or a rebuild has begun to write a replacement for the quarantined
/// files.
pub(crate) fn has_replacement(disk: &mut dyn Disk) -> Result<bool, DiskError> {
    Ok(disk.list()?.iter().any(|(file, _)| is_unfinished_replacement(*file)))
}

/// Returns whether `file` exists only while a snapshot transfer or a rebuild is writing a new store.
pub(crate) fn is_unfinished_replacement(file: FileName) -> bool {
    matches!(file, FileName::Incoming | FileName::NewIndex)
}

/// Returns the length of the marker in bytes, and as much of its text as can be read.
fn read_marker(disk: &mut dyn Disk) -> Result<(u64, String), DiskError> {
    let len = file_len(disk, MARKER)?.unwrap_or(0);
    let bytes = disk::read(disk, MARKER, 0, len.min(MARKER_BYTES_MAX) as usize).unwrap_or_default();
    Ok((len, String::from_utf8_lossy(&bytes).into_owned()))
}

fn reason_in(text: &str) -> &str {
    let reason = text.lines().next().map(|line| line.trim_matches('\0')).filter(|line| !line.is_empty());
    reason.unwrap_or("the index or the history is damaged")
}

/// Reads and completes the marker.
///
/// `had_replacement` says that [`has_replacement`] was true for a replacement that has since been given up.
/// `checkpoint_segment` is the last history segment that the quarantined index refers to, or 0 if that is
/// unknown. The number stays reserved even if the file is missing, because an operator may put it back.
pub(crate) fn resume(
    disk: &mut dyn Disk,
    had_replacement: bool,
    checkpoint_segment: u64,
) -> Result<Marker, DiskError> {
    let (len, text) = read_marker(disk)?;
    let reason = reason_in(&text).to_owned();
    let segments: Vec<u64> = (disk.list()?.into_iter())
        .filter_map(|(file, _)| if let FileName::History(segment) = file { Some(segment) } else { None })
        .collect();
    let was_found_at_startup = text.lines().any(|line| line == FOUND_AT_STARTUP);
    let recorded = text.lines().rev().find_map(parse_segment_line);
    let range_of = |segment: u64| segment / REPLACEMENT_SEGMENT_GAP;
    let unfinished_range = recorded
        .map(|recorded| range_of(recorded) + 1)
        .filter(|range| had_replacement && *range > range_of(checkpoint_segment));
    let (unfinished_segments, kept): (Vec<u64>, Vec<u64>) =
        segments.into_iter().partition(|segment| Some(range_of(*segment)) == unfinished_range);
    let last_segment = kept.into_iter().chain(recorded).fold(checkpoint_segment, u64::max);
    if recorded != Some(last_segment) {
        write_durably(disk, len, format!("\n{}\n", segment_line(last_segment)))?;
    }
    remove_if_present(disk, FileName::NewIndex, Evidence::UnfinishedCopy)?;
    Ok(Marker { reason, last_segment, was_found_at_startup, unfinished_segments })
}

/// Deletes the history of a replacement that has been given up. The caller has made sure that the store
/// cannot be opened with these files, which rules out that an operator has put them back.
pub(crate) fn discard_unfinished(disk: &mut dyn Disk, marker: &Marker) -> Result<(), DiskError> {
    for segment in &marker.unfinished_segments {
        disk.run(deletion::remove(FileName::History(*segment), Evidence::UnfinishedCopy))?;
    }
    Ok(())
}

/// Ends the quarantine without a repair, and leaves the index and the history as they are.
pub(crate) fn cancel(disk: &mut dyn Disk) -> Result<(), DiskError> {
    remove_if_present(disk, MARKER, Evidence::NoUserData)
}

/// Updates the marker, if there is one, after the quarantined files have been opened and written to.
///
/// That ends the quarantine if opening them had revealed the damage. Other damage may still be there, so the next start
/// must check the files. The marker then keeps only its reason, because its last segment is out of date. It is
/// overwritten in place, so that a crash cannot end the quarantine.
pub(crate) fn reset_after_open(disk: &mut dyn Disk) -> Result<(), DiskError> {
    if !is_active(disk)? {
        return Ok(());
    }
    let (_, text) = read_marker(disk)?;
    if text.lines().any(|line| line == FOUND_AT_STARTUP) {
        return cancel(disk);
    }
    let reason = reason_in(&text);
    write_durably(disk, 0, reason.to_owned() + &"\n".repeat(text.len().saturating_sub(reason.len())))
}

/// Ends a quarantine that a read of the history has caused, if no start has acted on it yet.
///
/// A running member reads records without the header of their chunk, so it takes a chunk of another format for a
/// corrupt one. The version that wrote the chunk must not find it quarantined.
pub(crate) fn cancel_after_history_read(disk: &mut dyn Disk) -> Result<(), DiskError> {
    let (_, text) = read_marker(disk)?;
    let is_named = |file: FileName| matches!(file, FileName::History(_)) && text.contains(&file.to_string());
    if text.lines().count() == 1 && disk.list()?.into_iter().any(|(file, _)| is_named(file)) {
        cancel(disk)?;
    }
    Ok(())
}

/// Replaces the quarantined index with the one that was built through a [`StagedIndex`], and ends the
/// quarantine. After a crash, the marker still exists and the caller builds the index again.
pub(crate) fn finish(disk: &mut dyn Disk) -> Result<(), DiskError> {
    remove_if_present(disk, FileName::Index, Evidence::VerifiedSnapshot)?;
    disk.run(Op::Rename { from: FileName::NewIndex, to: FileName::Index })?;
    let to = next_record(disk)?;
    disk.run(Op::Rename { from: MARKER, to }).map(drop)
}

/// Makes sure that the member verifies its store after the quarantine, whose marker requires that only until
/// [`finish`]. The quarantined replica creates the same file, but it may have failed to.
pub(crate) fn require_verification(disk: &mut dyn Disk) -> Result<(), DiskError> {
    let file = FileName::UnverifiedRepair;
    if file_len(disk, file)?.is_none() {
        disk.run(Op::Create { file, len: 0 })?;
    }
    Ok(())
}

/// Gives the new index its final name if a crash has interrupted [`finish`] after it deleted the old one.
/// Without a spool file, the new index is then the only one.
pub(crate) fn keep_only_index(disk: &mut dyn Disk) -> Result<(), DiskError> {
    let files = disk.list()?;
    let has = |name| files.iter().any(|(file, _)| *file == name);
    if has(FileName::NewIndex) && !has(FileName::Index) && !has(FileName::Incoming) {
        disk.run(Op::Rename { from: FileName::NewIndex, to: FileName::Index })?;
    }
    Ok(())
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

fn remove_if_present(disk: &mut dyn Disk, file: FileName, evidence: Evidence) -> Result<(), DiskError> {
    match file_len(disk, file)? {
        Some(_) => disk.run(deletion::remove(file, evidence)).map(drop),
        None => Ok(()),
    }
}

/// A view of a data directory in which [`FileName::Index`] refers to [`FileName::NewIndex`], so that a new
/// index can be built without touching the quarantined one.
pub(crate) struct StagedIndex<'a>(&'a mut dyn Disk);

impl<'a> StagedIndex<'a> {
    /// Deletes the new index of any earlier attempt.
    pub(crate) fn new(disk: &'a mut dyn Disk) -> Result<StagedIndex<'a>, DiskError> {
        remove_if_present(disk, FileName::NewIndex, Evidence::UnfinishedCopy)?;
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
    use storage::disk::mem::MemDisk;

    use super::*;

    fn has_segment(disk: &MemDisk, segment: u64) -> bool {
        disk.content(FileName::History(segment)).is_some()
    }

    /// Resumes the quarantine, deletes what is unfinished, and returns the last quarantined segment.
    fn clean_up(disk: &mut MemDisk, had_replacement: bool, checkpoint_segment: u64) -> u64 {
        let marker = resume(disk, had_replacement, checkpoint_segment).unwrap();
        discard_unfinished(disk, &marker).unwrap();
        marker.last_segment
    }

    #[test]
    fn only_history_files_of_an_unfinished_replacement_are_deleted() {
        let (mut disk, replacement) = (MemDisk::new(), 4 + REPLACEMENT_SEGMENT_GAP);
        disk.put(FileName::History(3), vec![1]);
        begin(&mut disk, "first error").unwrap();
        begin(&mut disk, "second error").unwrap();
        let marker = resume(&mut disk, true, 0).unwrap();
        assert_eq!(
            (&*marker.reason, marker.last_segment, marker.was_found_at_startup),
            ("first error", 3, false)
        );
        disk.put(FileName::History(replacement), vec![1]);
        assert_eq!(clean_up(&mut disk, true, 0), 3);
        assert!(has_segment(&disk, 3) && !has_segment(&disk, replacement));
    }

    #[test]
    fn history_file_that_an_operator_has_put_back_is_kept() {
        // The second member has had a snapshot before, and its index was moved away and put back too.
        for (segment, checkpoint_segment) in
            [(4, 0), (4 + REPLACEMENT_SEGMENT_GAP, 5 + REPLACEMENT_SEGMENT_GAP)]
        {
            for had_replacement in [false, true] {
                let mut disk = MemDisk::new();
                begin_at_startup(&mut disk, "a history file is missing").unwrap();
                assert!(resume(&mut disk, false, 0).unwrap().was_found_at_startup);
                disk.put(FileName::History(segment), vec![1]);
                let last = clean_up(&mut disk, had_replacement, checkpoint_segment);
                assert!(last == segment.max(checkpoint_segment) && has_segment(&disk, segment));
            }
        }
    }

    #[test]
    fn reset_forgets_the_last_segment_without_ever_deleting_the_marker() {
        struct NoDeletions(MemDisk);

        impl Disk for NoDeletions {
            fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
                self.0.list()
            }

            fn run(&mut self, op: Op) -> Outcome {
                let outcome = self.0.run(op);
                assert_eq!(is_active(&mut self.0), Ok(true));
                outcome
            }
        }

        let (mut disk, written) = (NoDeletions(MemDisk::new()), 4 + REPLACEMENT_SEGMENT_GAP);
        begin(&mut disk, "a read failed").unwrap();
        resume(&mut disk, false, 3).unwrap();
        disk.0.put(FileName::History(written), vec![1]);
        reset_after_open(&mut disk).unwrap();
        let marker = resume(&mut disk, true, 0).unwrap();
        assert_eq!((&*marker.reason, marker.last_segment), ("a read failed", written));
    }

    #[test]
    fn corrupt_marker_never_causes_a_quarantined_file_to_be_deleted() {
        let mut intact = MemDisk::new();
        intact.put(FileName::History(3), vec![1]);
        begin(&mut intact, "error").unwrap();
        resume(&mut intact, true, 0).unwrap();
        for bit in 0..8 * intact.content(MARKER).unwrap().len() as u64 {
            let mut disk = intact.clone();
            disk.flip_bit(MARKER, bit / 8, (bit % 8) as u8);
            assert_eq!(clean_up(&mut disk, true, 0), 3, "bit {bit}");
            assert!(has_segment(&disk, 3), "bit {bit}");
        }
    }
}
