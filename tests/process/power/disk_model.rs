//! A model of a disk that distinguishes durable from cached data, and computes what a power failure may
//! leave.
//!
//! The model follows the guarantees in `storage/src/disk/mod.rs`:
//!
//! - A durable write is stable once it completes. A cached write is stable once a sync completes that started
//!   after the write had completed. Until then, each of its 512-byte sectors may or may not survive.
//! - A file that has grown may fall back to any length down to its last stable one.
//! - A create, rename or remove is stable once it completes. While it is in flight, it takes effect entirely
//!   or not at all.
//!
//! Killing a process does not lose cached data. [`DiskModel::reconcile`] looks up the effect of its in-flight
//! operations in the real files, and from then on treats it like any other unsynced data.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use kontiki_tests::harness::random::Random;

use super::recording::{Event, EventKind, Op};
use crate::file_tree::read_tree;

/// The size in bytes of the unit that a disk writes atomically.
const SECTOR_BYTES: u64 = 512;
/// The size in bytes of the chunks in which an image is written. Chunks of zeros become holes.
const CHUNK_BYTES: usize = 64 << 10;

/// The index of a file in creation order. Like an inode number, it survives a rename.
type FileId = usize;

/// The files and directory entries of a simulated disk.
#[derive(Debug, Default)]
pub(super) struct DiskModel {
    files: Vec<FileState>,
    /// The directory entries that a running server sees.
    visible: BTreeMap<String, FileId>,
    /// The directory entries that are guaranteed to survive a power failure.
    stable: BTreeMap<String, FileId>,
    /// The operations in flight, by ID. IDs increase in the order in which operations start.
    in_flight: BTreeMap<u64, InFlight>,
    /// The directory changes that a killed process left in flight and that no sync has covered since.
    unsynced: Vec<DirChange>,
}

#[derive(Debug, Default)]
struct FileState {
    stable: Vec<u8>,
    /// The writes that are not stable yet, in the order in which they started.
    pending: Vec<PendingWrite>,
}

#[derive(Debug)]
struct PendingWrite {
    id: u64,
    offset: u64,
    data: Vec<u8>,
    ended: bool,
}

impl PendingWrite {
    fn overlaps(&self, other: &PendingWrite) -> bool {
        let end = |pending: &PendingWrite| pending.offset + pending.data.len() as u64;
        self.offset < end(other) && other.offset < end(self)
    }
}

/// An operation that has started but not completed. A sync `covers` the writes that had completed when it
/// started.
#[derive(Debug)]
enum InFlight {
    Write { file_id: FileId, durable: bool },
    Sync { file_id: FileId, covers: Vec<u64> },
    DirChange(DirChange),
}

/// A change to a directory.
#[derive(Clone, Debug)]
enum DirChange {
    Create { path: String, file_id: FileId, len: u64 },
    Rename { from: String, to: String },
    Remove { path: String },
}

/// The amount of a file's unsynced data that a power failure destroys.
#[derive(Clone, Copy, Debug)]
enum Loss {
    Nothing,
    Everything,
    /// Each sector is lost with this probability, in percent.
    Sectors(u64),
}

/// The contents of a data directory, by relative path.
pub(super) type Image = BTreeMap<String, Vec<u8>>;

impl DiskModel {
    /// Creates a disk on which `files` are stable.
    pub(super) fn new(files: Image) -> DiskModel {
        let mut disk = DiskModel::default();
        for (path, stable) in files {
            disk.stable.insert(path, disk.files.len());
            disk.files.push(FileState { stable, pending: Vec::new() });
        }
        disk.visible = disk.stable.clone();
        disk
    }

    /// Applies the next event of a recording.
    ///
    /// # Panics
    ///
    /// Panics if the recording is inconsistent: an operation ends without having started, refers to a missing
    /// file, or is a durable write that overlaps a write in flight.
    pub(super) fn handle(&mut self, event: &Event) {
        match &event.kind {
            EventKind::Begin(op) => {
                let operation = self.begin(event.id, op);
                self.in_flight.insert(event.id, operation);
            }
            // A failed operation stops the server. It stays in flight, because it may have had a partial
            // effect.
            EventKind::End(false) => {}
            EventKind::End(true) => {
                let operation = self.in_flight.remove(&event.id);
                self.end(event.id, operation.unwrap_or_else(|| panic!("operation {} never began", event.id)));
            }
        }
    }

    fn begin(&mut self, id: u64, op: &Op) -> InFlight {
        let file_id = |path: &String| {
            *self
                .visible
                .get(path)
                .unwrap_or_else(|| panic!("operation {id} refers to {path}, which does not exist"))
        };
        match op {
            Op::Write { path, offset, data, durable } => {
                let file_id = file_id(path);
                let pending = PendingWrite { id, offset: *offset, data: data.clone(), ended: false };
                // A completed write, possibly from a killed process, is ordered before this one. Only an
                // overlap with a write in flight has an undefined result.
                let overlaps = |other: &PendingWrite| *durable && !other.ended && other.overlaps(&pending);
                let overlaps = self.files[file_id].pending.iter().any(overlaps);
                assert!(!overlaps, "durable write {id} to {path} overlaps a write in flight");
                self.files[file_id].pending.push(pending);
                InFlight::Write { file_id, durable: *durable }
            }
            Op::Sync { path } => {
                let file_id = file_id(path);
                let ended = self.files[file_id].pending.iter().filter(|pending| pending.ended);
                InFlight::Sync { file_id, covers: ended.map(|pending| pending.id).collect() }
            }
            Op::Create { path, len } => {
                self.files.push(FileState::default());
                InFlight::DirChange(DirChange::Create {
                    path: path.clone(),
                    file_id: self.files.len() - 1,
                    len: *len,
                })
            }
            Op::Rename { from, to } => {
                InFlight::DirChange(DirChange::Rename { from: from.clone(), to: to.clone() })
            }
            Op::Remove { path } => InFlight::DirChange(DirChange::Remove { path: path.clone() }),
        }
    }

    fn end(&mut self, id: u64, operation: InFlight) {
        match operation {
            InFlight::Write { file_id, durable: true } => {
                self.files[file_id].supersede(id);
                self.files[file_id].make_stable(&[id]);
            }
            InFlight::Write { file_id, durable: false } => {
                let pending = self.files[file_id].pending.iter_mut().find(|pending| pending.id == id);
                pending.expect("a write is pending from its start").ended = true;
            }
            InFlight::Sync { file_id, covers } => self.files[file_id].make_stable(&covers),
            InFlight::DirChange(change) => {
                // The operation synced its directory, which also made the changes of earlier processes in
                // that directory stable.
                let (synced, others) =
                    self.unsynced.drain(..).partition(|earlier| earlier.directory() == change.directory());
                self.unsynced = others;
                let synced: Vec<DirChange> = synced;
                synced.iter().chain([&change]).for_each(|change| change.apply(&mut self.stable));
                change.apply(&mut self.visible);
                if let DirChange::Create { file_id, len, .. } = change {
                    self.files[file_id].stable = vec![0; len as usize];
                }
            }
        }
    }

    /// Updates the model after the process has exited, using the real files in `directory`.
    ///
    /// Operations that were in flight take the effect that is found in the files. Everything else must be
    /// exactly as recorded.
    pub(super) fn reconcile(&mut self, directory: &Path) -> io::Result<Result<(), String>> {
        let found = read_tree(directory)?;
        for (id, operation) in std::mem::take(&mut self.in_flight) {
            match operation {
                InFlight::Write { file_id, .. } => {
                    let path = self.visible.iter().find(|(_, of)| **of == file_id).map(|(path, _)| path);
                    let bytes = path.and_then(|path| found.get(path)).map_or(&[][..], Vec::as_slice);
                    let pending = self.files[file_id].pending.iter_mut().find(|pending| pending.id == id);
                    let pending = pending.expect("a write is pending from its start");
                    let start = bytes.len().min(pending.offset as usize);
                    let end = bytes.len().min(start + pending.data.len());
                    pending.data = bytes[start..end].to_vec();
                    pending.ended = true;
                }
                InFlight::Sync { .. } => {}
                InFlight::DirChange(change) if change.has_happened(&found) => {
                    let mut change = change;
                    if let DirChange::Create { path, file_id, len } = &mut change {
                        *len = found[path].len() as u64;
                        self.files[*file_id].pending =
                            vec![PendingWrite { id, offset: 0, data: vec![0; *len as usize], ended: true }];
                    }
                    change.apply(&mut self.visible);
                    self.unsynced.push(change);
                }
                InFlight::DirChange(_) => {}
            }
        }
        // Renumber the pending writes, because the next process starts its IDs from the beginning.
        for (id, pending) in self.files.iter_mut().flat_map(|file| &mut file.pending).enumerate() {
            pending.id = RECONCILED_ID_BASE + id as u64;
        }
        Ok(self.compare(&found))
    }

    /// Checks that `found` equals the files that a running server would see according to the model.
    fn compare(&self, found: &Image) -> Result<(), String> {
        let expected: Image = self
            .visible
            .iter()
            .map(|(path, file_id)| (path.clone(), self.files[*file_id].contents_with(|| true, true)))
            .collect();
        let names = |image: &Image| image.keys().cloned().collect::<Vec<_>>();
        if names(&expected) != names(found) {
            return Err(format!(
                "the recording has files {:?}, but found {:?}",
                names(&expected),
                names(found)
            ));
        }
        for (path, bytes) in expected {
            let other = &found[&path];
            if bytes != *other {
                let at = bytes.iter().zip(other).position(|(a, b)| a != b);
                return Err(format!(
                    "{path} differs from the recording: {} bytes, recorded {}, first difference at \
                     {at:?}",
                    other.len(),
                    bytes.len()
                ));
            }
        }
        Ok(())
    }

    /// Returns one image that a power failure could leave at this point, chosen by `random`.
    pub(super) fn power_failure(&self, random: &mut Random) -> Image {
        let mut names = self.stable.clone();
        let in_flight = self.in_flight.values().filter_map(|operation| match operation {
            InFlight::DirChange(change) => Some(change),
            _ => None,
        });
        let mut skipped = BTreeSet::new();
        let mut lengths = BTreeMap::new();
        for change in self.unsynced.iter().chain(in_flight) {
            // A change cannot survive unless all earlier changes to the same paths do.
            if random.percent(50) || change.paths().iter().any(|path| skipped.contains(path)) {
                skipped.extend(change.paths());
                continue;
            }
            change.apply(&mut names);
            if let DirChange::Create { file_id, len, .. } = change {
                lengths.insert(*file_id, length_between(0, *len, random));
            }
        }
        let mut image = Image::new();
        for (path, file_id) in names {
            let loss = match random.below(4) {
                0 => Loss::Nothing,
                1 => Loss::Everything,
                _ => Loss::Sectors(random.below(101)),
            };
            let file = &self.files[file_id];
            let mut bytes = match loss {
                Loss::Nothing => file.contents_with(|| true, false),
                Loss::Everything => file.stable.clone(),
                Loss::Sectors(percent) => file.contents_with(|| !random.percent(percent), false),
            };
            let len = length_between(file.stable.len() as u64, bytes.len() as u64, random);
            bytes.truncate(len as usize);
            if let Some(len) = lengths.get(&file_id) {
                bytes.resize(bytes.len().max(*len as usize), 0);
            }
            image.insert(path, bytes);
        }
        image
    }
}

/// Chooses the length of a file that was growing from `min` to `max` bytes, favoring the two extremes.
fn length_between(min: u64, max: u64, random: &mut Random) -> u64 {
    match random.below(3) {
        0 => max,
        1 => min,
        _ => min + random.below(max - min + 1),
    }
}

/// The first ID for the pending writes of processes that have exited. It is above every recorded ID.
const RECONCILED_ID_BASE: u64 = 1 << 63;

impl FileState {
    /// Removes the bytes that write `id` overwrites from all earlier pending writes.
    fn supersede(&mut self, id: u64) {
        let newer = self.pending.iter().rposition(|pending| pending.id == id).expect("the write is pending");
        let (from, len) = (self.pending[newer].offset, self.pending[newer].data.len());
        let later = self.pending.split_off(newer);
        for PendingWrite { id, offset, data, ended } in std::mem::take(&mut self.pending) {
            let first = data.len().min(from.saturating_sub(offset) as usize);
            let last = data.len().min((from + len as u64).saturating_sub(offset) as usize).max(first);
            let rest = [(offset, &data[..first]), (offset + last as u64, &data[last..])];
            for (offset, data) in rest.into_iter().filter(|(_, data)| !data.is_empty()) {
                self.pending.push(PendingWrite { id, offset, data: data.to_vec(), ended });
            }
        }
        self.pending.extend(later);
    }

    /// Makes the pending writes with the given IDs stable.
    fn make_stable(&mut self, ids: &[u64]) {
        for pending in self.pending.extract_if(.., |pending| ids.contains(&pending.id)) {
            overlay(&mut self.stable, pending.offset, &pending.data);
        }
    }

    /// Returns the stable contents, overlaid with each pending sector for which `keeps` returns true. If
    /// `ended_only` is set, writes in flight are ignored.
    fn contents_with(&self, mut keeps: impl FnMut() -> bool, ended_only: bool) -> Vec<u8> {
        let mut bytes = self.stable.clone();
        for PendingWrite { offset, data, .. } in
            self.pending.iter().filter(|pending| pending.ended || !ended_only)
        {
            let end = offset + data.len() as u64;
            let mut at = *offset;
            while at < end {
                let sector_end = end.min((at / SECTOR_BYTES + 1) * SECTOR_BYTES);
                // A lost sector may still have extended the file.
                bytes.resize(bytes.len().max(sector_end as usize), 0);
                if keeps() {
                    overlay(&mut bytes, at, &data[(at - offset) as usize..(sector_end - offset) as usize]);
                }
                at = sector_end;
            }
        }
        bytes
    }
}

fn overlay(bytes: &mut Vec<u8>, offset: u64, data: &[u8]) {
    if data.is_empty() {
        return;
    }
    let (start, end) = (offset as usize, offset as usize + data.len());
    if bytes.len() < end {
        bytes.resize(end, 0);
    }
    bytes[start..end].copy_from_slice(data);
}

impl DirChange {
    fn paths(&self) -> Vec<String> {
        match self {
            DirChange::Create { path, .. } | DirChange::Remove { path } => vec![path.clone()],
            DirChange::Rename { from, to } => vec![from.clone(), to.clone()],
        }
    }

    /// Returns the directory that the change modifies. The server never renames across directories.
    fn directory(&self) -> String {
        let path = self.paths().remove(0);
        path.rsplit_once('/').map_or(String::new(), |(directory, _)| directory.to_owned())
    }

    fn apply(&self, names: &mut BTreeMap<String, FileId>) {
        match self {
            DirChange::Create { path, file_id, .. } => {
                names.insert(path.clone(), *file_id);
            }
            DirChange::Rename { from, to } => {
                if let Some(file_id) = names.remove(from) {
                    names.insert(to.clone(), file_id);
                }
            }
            DirChange::Remove { path } => {
                names.remove(path);
            }
        }
    }

    fn has_happened(&self, found: &Image) -> bool {
        match self {
            DirChange::Create { path, .. } => found.contains_key(path),
            DirChange::Rename { from, to } => found.contains_key(to) && !found.contains_key(from),
            DirChange::Remove { path } => !found.contains_key(path),
        }
    }
}

/// Writes `image` to the new directory `target`.
pub(super) fn write_tree(image: &Image, target: &Path) -> io::Result<()> {
    for directory in ["log", "history"] {
        fs::create_dir_all(target.join(directory))?;
    }
    for (path, bytes) in image {
        let file = File::create_new(target.join(path))?;
        file.set_len(bytes.len() as u64)?;
        for (chunk, at) in bytes.chunks(CHUNK_BYTES).zip((0..).step_by(CHUNK_BYTES)) {
            if chunk != &[0; CHUNK_BYTES][..chunk.len()] {
                file.write_all_at(chunk, at)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk_after(events: &[(u64, Option<Op>)]) -> DiskModel {
        let mut disk = DiskModel::new([("old".to_owned(), vec![b'o'; 1024])].into());
        for (id, op) in events {
            let kind = op.clone().map_or(EventKind::End(true), EventKind::Begin);
            disk.handle(&Event { time_ns: 0, id: *id, kind });
        }
        disk
    }

    fn write(offset: u64, byte: u8, durable: bool) -> Option<Op> {
        Some(Op::Write { path: "old".into(), offset, data: vec![byte; 1024], durable })
    }

    /// Returns the distinct images of 400 power failures, with each sector shown as its first byte.
    fn possible_images(disk: &DiskModel) -> BTreeSet<String> {
        let mut random = Random::new(1);
        let letters = |bytes: &Vec<u8>| -> String {
            bytes.chunks(SECTOR_BYTES as usize).map(|sector| char::from(sector[0].max(b'0'))).collect()
        };
        (0..400)
            .map(|_| {
                let image = disk.power_failure(&mut random);
                image
                    .iter()
                    .map(|(path, bytes)| format!("{path}={}", letters(bytes)))
                    .collect::<Vec<_>>()
                    .join(" ")
            })
            .collect()
    }

    #[test]
    fn durable_write_supersedes_the_cached_data_it_overwrites() {
        let half = |offset, byte| {
            Some(Op::Write { path: "old".into(), offset, data: vec![byte; 512], durable: true })
        };
        let cached = disk_after(&[(1, write(0, b'c', false)), (1, None), (2, half(512, b'd')), (2, None)]);
        assert_eq!(possible_images(&cached), BTreeSet::from(["old=od".to_owned(), "old=cd".to_owned()]));
        let whole =
            disk_after(&[(1, write(0, b'c', false)), (1, None), (2, write(0, b'd', true)), (2, None)]);
        assert_eq!(possible_images(&whole), BTreeSet::from(["old=dd".to_owned()]));
    }

    #[test]
    fn power_failure_leaves_exactly_the_allowed_images() {
        let sync = || Some(Op::Sync { path: "old".into() });
        let create = || Some(Op::Create { path: "new".into(), len: 512 });
        let rename = || Some(Op::Rename { from: "old".into(), to: "new".into() });
        let torn = &["old=oo", "old=no", "old=on", "old=nn"][..];
        type Case<'a> = (&'a str, &'a [(u64, Option<Op>)], &'a [&'a str]);
        let cases: &[Case<'_>] = &[
            ("a durable write in flight", &[(1, write(0, b'n', true))], torn),
            ("a durable write", &[(1, write(0, b'n', true)), (1, None)], &["old=nn"]),
            ("a cached write", &[(1, write(0, b'n', false)), (1, None)], torn),
            (
                "a sync that began too early",
                &[(2, sync()), (1, write(0, b'n', false)), (1, None), (2, None)],
                torn,
            ),
            ("a sync in flight", &[(1, write(0, b'n', false)), (1, None), (2, sync())], torn),
            ("a synced write", &[(1, write(0, b'n', false)), (1, None), (2, sync()), (2, None)], &["old=nn"]),
            (
                "a file that grows",
                &[(1, write(512, b'n', false)), (1, None)],
                &["old=oo", "old=on", "old=oo0", "old=on0", "old=oon", "old=onn"],
            ),
            ("a create in flight", &[(1, create())], &["old=oo", "new= old=oo", "new=0 old=oo"]),
            ("a create", &[(1, create()), (1, None)], &["new=0 old=oo"]),
            ("a rename in flight", &[(1, rename())], &["old=oo", "new=oo"]),
            ("a rename", &[(1, rename()), (1, None)], &["new=oo"]),
            ("a remove in flight", &[(1, Some(Op::Remove { path: "old".into() }))], &["old=oo", ""]),
        ];
        for (name, events, expected) in cases {
            assert_eq!(
                possible_images(&disk_after(events)),
                expected.iter().map(|&text| text.to_owned()).collect(),
                "{name}"
            );
        }
    }
}
