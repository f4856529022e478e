//! A model of a disk that distinguishes durable from cached data, and computes what a power failure may
//! leave.
//!
//! The model follows the guarantees in `engine/src/disk/mod.rs`:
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

use crate::harness::random::Random;

use super::recording::{Event, Op, What};

/// The size in bytes of the unit that a disk writes atomically.
const UNIT: u64 = 512;
/// The size in bytes of the chunks in which an image is written. Chunks of zeros become holes.
const PIECE: usize = 64 << 10;

/// The index of a file in creation order. Like an inode number, it survives a rename.
type Number = usize;

/// The files and directory entries of a simulated disk.
#[derive(Debug, Default)]
pub struct Drive {
    files: Vec<Contents>,
    /// The directory entries that a running server sees.
    visible: BTreeMap<String, Number>,
    /// The directory entries that are guaranteed to survive a power failure.
    stable: BTreeMap<String, Number>,
    /// The operations in flight, by ID. IDs increase in the order in which operations start.
    under_way: BTreeMap<u64, UnderWay>,
    /// The directory changes that a killed process left in flight and that no sync has covered since.
    unsynced: Vec<Change>,
}

#[derive(Debug, Default)]
struct Contents {
    stable: Vec<u8>,
    /// The writes that are not stable yet, in the order in which they started.
    pending: Vec<Pending>,
}

#[derive(Debug)]
struct Pending {
    id: u64,
    offset: u64,
    data: Vec<u8>,
    ended: bool,
}

impl Pending {
    fn overlaps(&self, other: &Pending) -> bool {
        let end = |pending: &Pending| pending.offset + pending.data.len() as u64;
        self.offset < end(other) && other.offset < end(self)
    }
}

/// An operation that has started but not completed. A sync `covers` the writes that had completed when it
/// started.
#[derive(Debug)]
enum UnderWay {
    Write { number: Number, durable: bool },
    Sync { number: Number, covers: Vec<u64> },
    Change(Change),
}

/// A change to a directory.
#[derive(Clone, Debug)]
enum Change {
    Create { path: String, number: Number, len: u64 },
    Rename { from: String, to: String },
    Remove { path: String },
}

/// The amount of a file's unsynced data that a power failure destroys.
#[derive(Clone, Copy, Debug)]
enum Loss {
    Nothing,
    Everything,
    /// Each sector is lost with this probability, in percent.
    Units(u64),
}

/// The contents of a data directory, by relative path.
pub type Image = BTreeMap<String, Vec<u8>>;

impl Drive {
    /// Creates a disk on which `files` are stable.
    pub fn new(files: Image) -> Drive {
        let mut drive = Drive::default();
        for (path, stable) in files {
            drive.stable.insert(path, drive.files.len());
            drive.files.push(Contents { stable, pending: Vec::new() });
        }
        drive.visible = drive.stable.clone();
        drive
    }

    /// Applies the next event of a recording.
    ///
    /// # Panics
    ///
    /// Panics if the recording is inconsistent: an operation ends without having started, refers to a missing
    /// file, or is a durable write that overlaps a write in flight.
    pub fn handle(&mut self, event: &Event) {
        match &event.what {
            What::Begin(op) => {
                let begun = self.begin(event.id, op);
                self.under_way.insert(event.id, begun);
            }
            // A failed operation stops the server. It stays in flight, because it may have had a partial
            // effect.
            What::End(false) => {}
            What::End(true) => {
                let begun = self.under_way.remove(&event.id);
                self.end(event.id, begun.unwrap_or_else(|| panic!("operation {} never began", event.id)));
            }
        }
    }

    fn begin(&mut self, id: u64, op: &Op) -> UnderWay {
        let number = |path: &String| {
            *self
                .visible
                .get(path)
                .unwrap_or_else(|| panic!("operation {id} refers to {path}, which does not exist"))
        };
        match op {
            Op::Write { path, offset, data, durable } => {
                let number = number(path);
                let pending = Pending { id, offset: *offset, data: data.clone(), ended: false };
                // A completed write, possibly from a killed process, is ordered before this one. Only an
                // overlap with a write in flight has an undefined result.
                let overlaps = |other: &Pending| *durable && !other.ended && other.overlaps(&pending);
                let overlaps = self.files[number].pending.iter().any(overlaps);
                assert!(!overlaps, "durable write {id} to {path} overlaps a write in flight");
                self.files[number].pending.push(pending);
                UnderWay::Write { number, durable: *durable }
            }
            Op::Sync { path } => {
                let number = number(path);
                let ended = self.files[number].pending.iter().filter(|pending| pending.ended);
                UnderWay::Sync { number, covers: ended.map(|pending| pending.id).collect() }
            }
            Op::Create { path, len } => {
                self.files.push(Contents::default());
                UnderWay::Change(Change::Create {
                    path: path.clone(),
                    number: self.files.len() - 1,
                    len: *len,
                })
            }
            Op::Rename { from, to } => {
                UnderWay::Change(Change::Rename { from: from.clone(), to: to.clone() })
            }
            Op::Remove { path } => UnderWay::Change(Change::Remove { path: path.clone() }),
        }
    }

    fn end(&mut self, id: u64, begun: UnderWay) {
        match begun {
            UnderWay::Write { number, durable: true } => {
                self.files[number].supersede(id);
                self.files[number].harden(&[id]);
            }
            UnderWay::Write { number, durable: false } => {
                let pending = self.files[number].pending.iter_mut().find(|pending| pending.id == id);
                pending.expect("a write is pending from its start").ended = true;
            }
            UnderWay::Sync { number, covers } => self.files[number].harden(&covers),
            UnderWay::Change(change) => {
                // The operation synced its directory, which also made the changes of earlier processes in
                // that directory stable.
                let (synced, others) =
                    self.unsynced.drain(..).partition(|earlier| earlier.directory() == change.directory());
                self.unsynced = others;
                let synced: Vec<Change> = synced;
                synced.iter().chain([&change]).for_each(|change| change.apply(&mut self.stable));
                change.apply(&mut self.visible);
                if let Change::Create { number, len, .. } = change {
                    self.files[number].stable = vec![0; len as usize];
                }
            }
        }
    }

    /// Updates the model after the process has exited, using the real files in `directory`.
    ///
    /// Operations that were in flight take the effect that is found in the files. Everything else must be
    /// exactly as recorded.
    ///
    /// # Errors
    ///
    /// The outer error is a failure to read `directory`. The inner error names the first file that differs
    /// from the recording.
    pub fn settle(&mut self, directory: &Path) -> io::Result<Result<(), String>> {
        let found = read_tree(directory)?;
        for (id, begun) in std::mem::take(&mut self.under_way) {
            match begun {
                UnderWay::Write { number, .. } => {
                    let path = self.visible.iter().find(|(_, of)| **of == number).map(|(path, _)| path);
                    let bytes = path.and_then(|path| found.get(path)).map_or(&[][..], Vec::as_slice);
                    let pending = self.files[number].pending.iter_mut().find(|pending| pending.id == id);
                    let pending = pending.expect("a write is pending from its start");
                    let start = bytes.len().min(pending.offset as usize);
                    let end = bytes.len().min(start + pending.data.len());
                    pending.data = bytes[start..end].to_vec();
                    pending.ended = true;
                }
                UnderWay::Sync { .. } => {}
                UnderWay::Change(change) if change.has_happened(&found) => {
                    let mut change = change;
                    if let Change::Create { path, number, len } = &mut change {
                        *len = found[path].len() as u64;
                        self.files[*number].pending =
                            vec![Pending { id, offset: 0, data: vec![0; *len as usize], ended: true }];
                    }
                    change.apply(&mut self.visible);
                    self.unsynced.push(change);
                }
                UnderWay::Change(_) => {}
            }
        }
        // Renumber the pending writes, because the next process starts its IDs from the beginning.
        for (id, pending) in self.files.iter_mut().flat_map(|file| &mut file.pending).enumerate() {
            pending.id = SETTLED + id as u64;
        }
        Ok(self.compare(&found))
    }

    /// Checks that `found` equals the files that a running server would see according to the model.
    fn compare(&self, found: &Image) -> Result<(), String> {
        let expected: Image = self
            .visible
            .iter()
            .map(|(path, number)| (path.clone(), self.files[*number].after(|| true, true)))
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
    pub fn cut(&self, random: &mut Random) -> Image {
        let mut names = self.stable.clone();
        let under_way = self.under_way.values().filter_map(|begun| match begun {
            UnderWay::Change(change) => Some(change),
            _ => None,
        });
        let mut skipped = BTreeSet::new();
        let mut lengths = BTreeMap::new();
        for change in self.unsynced.iter().chain(under_way) {
            // A change cannot survive unless all earlier changes to the same paths do.
            if random.percent(50) || change.paths().iter().any(|path| skipped.contains(path)) {
                skipped.extend(change.paths());
                continue;
            }
            change.apply(&mut names);
            if let Change::Create { number, len, .. } = change {
                lengths.insert(*number, length_between(0, *len, random));
            }
        }
        let mut image = Image::new();
        for (path, number) in names {
            let loss = match random.below(4) {
                0 => Loss::Nothing,
                1 => Loss::Everything,
                _ => Loss::Units(random.below(101)),
            };
            let file = &self.files[number];
            let mut bytes = match loss {
                Loss::Nothing => file.after(|| true, false),
                Loss::Everything => file.stable.clone(),
                Loss::Units(percent) => file.after(|| !random.percent(percent), false),
            };
            let len = length_between(file.stable.len() as u64, bytes.len() as u64, random);
            bytes.truncate(len as usize);
            if let Some(len) = lengths.get(&number) {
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
const SETTLED: u64 = 1 << 63;

impl Contents {
    /// Removes the bytes that write `id` overwrites from all earlier pending writes.
    fn supersede(&mut self, id: u64) {
        let newer = self.pending.iter().rposition(|pending| pending.id == id).expect("the write is pending");
        let (from, len) = (self.pending[newer].offset, self.pending[newer].data.len());
        let behind = self.pending.split_off(newer);
        for Pending { id, offset, data, ended } in std::mem::take(&mut self.pending) {
            let first = data.len().min(from.saturating_sub(offset) as usize);
            let last = data.len().min((from + len as u64).saturating_sub(offset) as usize).max(first);
            let rest = [(offset, &data[..first]), (offset + last as u64, &data[last..])];
            for (offset, data) in rest.into_iter().filter(|(_, data)| !data.is_empty()) {
                self.pending.push(Pending { id, offset, data: data.to_vec(), ended });
            }
        }
        self.pending.extend(behind);
    }

    /// Makes the pending writes with the given IDs stable.
    fn harden(&mut self, ids: &[u64]) {
        for pending in self.pending.extract_if(.., |pending| ids.contains(&pending.id)) {
            overlay(&mut self.stable, pending.offset, &pending.data);
        }
    }

    /// Returns the stable contents, overlaid with each pending sector for which `keeps` returns true. If
    /// `ended_only` is set, writes in flight are ignored.
    fn after(&self, mut keeps: impl FnMut() -> bool, ended_only: bool) -> Vec<u8> {
        let mut bytes = self.stable.clone();
        for Pending { offset, data, .. } in self.pending.iter().filter(|pending| pending.ended || !ended_only)
        {
            let end = offset + data.len() as u64;
            let mut at = *offset;
            while at < end {
                let unit_end = end.min((at / UNIT + 1) * UNIT);
                // A lost sector may still have extended the file.
                bytes.resize(bytes.len().max(unit_end as usize), 0);
                if keeps() {
                    overlay(&mut bytes, at, &data[(at - offset) as usize..(unit_end - offset) as usize]);
                }
                at = unit_end;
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

impl Change {
    fn paths(&self) -> Vec<String> {
        match self {
            Change::Create { path, .. } | Change::Remove { path } => vec![path.clone()],
            Change::Rename { from, to } => vec![from.clone(), to.clone()],
        }
    }

    /// Returns the directory that the change modifies. The server never renames across directories.
    fn directory(&self) -> String {
        let path = self.paths().remove(0);
        path.rsplit_once('/').map_or(String::new(), |(directory, _)| directory.to_owned())
    }

    fn apply(&self, names: &mut BTreeMap<String, Number>) {
        match self {
            Change::Create { path, number, .. } => {
                names.insert(path.clone(), *number);
            }
            Change::Rename { from, to } => {
                if let Some(number) = names.remove(from) {
                    names.insert(to.clone(), number);
                }
            }
            Change::Remove { path } => {
                names.remove(path);
            }
        }
    }

    fn has_happened(&self, found: &Image) -> bool {
        match self {
            Change::Create { path, .. } => found.contains_key(path),
            Change::Rename { from, to } => found.contains_key(to) && !found.contains_key(from),
            Change::Remove { path } => !found.contains_key(path),
        }
    }
}

/// Reads all files under `directory`, keyed by their relative paths.
///
/// # Errors
///
/// Fails if a directory or file cannot be read.
pub fn read_tree(directory: &Path) -> io::Result<Image> {
    let mut image = Image::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type()?.is_dir() {
            let below = read_tree(&entry.path())?;
            image.extend(below.into_iter().map(|(path, bytes)| (format!("{name}/{path}"), bytes)));
        } else {
            image.insert(name, fs::read(entry.path())?);
        }
    }
    Ok(image)
}

/// Writes `image` to the new directory `target`.
///
/// # Errors
///
/// Fails if a file already exists or cannot be written.
pub fn write_tree(image: &Image, target: &Path) -> io::Result<()> {
    for directory in ["log", "history"] {
        fs::create_dir_all(target.join(directory))?;
    }
    for (path, bytes) in image {
        let file = File::create_new(target.join(path))?;
        file.set_len(bytes.len() as u64)?;
        for (piece, at) in bytes.chunks(PIECE).zip((0..).step_by(PIECE)) {
            if piece != &[0; PIECE][..piece.len()] {
                file.write_all_at(piece, at)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drive(events: &[(u64, Option<Op>)]) -> Drive {
        let mut drive = Drive::new([("old".to_owned(), vec![b'o'; 1024])].into());
        for (id, op) in events {
            let what = op.clone().map_or(What::End(true), What::Begin);
            drive.handle(&Event { at: 0, id: *id, what });
        }
        drive
    }

    fn write(offset: u64, byte: u8, durable: bool) -> Option<Op> {
        Some(Op::Write { path: "old".into(), offset, data: vec![byte; 1024], durable })
    }

    /// Returns the distinct images of 400 power failures, with each sector shown as its first byte.
    fn cuts(drive: &Drive) -> BTreeSet<String> {
        let mut random = Random::new(1);
        let letters = |bytes: &Vec<u8>| -> String {
            bytes.chunks(UNIT as usize).map(|unit| char::from(unit[0].max(b'0'))).collect()
        };
        (0..400)
            .map(|_| {
                let image = drive.cut(&mut random);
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
        let cached = drive(&[(1, write(0, b'c', false)), (1, None), (2, half(512, b'd')), (2, None)]);
        assert_eq!(cuts(&cached), BTreeSet::from(["old=od".to_owned(), "old=cd".to_owned()]));
        let whole = drive(&[(1, write(0, b'c', false)), (1, None), (2, write(0, b'd', true)), (2, None)]);
        assert_eq!(cuts(&whole), BTreeSet::from(["old=dd".to_owned()]));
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
                cuts(&drive(events)),
                expected.iter().map(|&text| text.to_owned()).collect(),
                "{name}"
            );
        }
    }
}
