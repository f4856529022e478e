//! An in-memory disk that can simulate power failures, for unit tests and the simulator.
//!
//! The disk keeps two images of each file: the contents that reads observe, and the contents that are
//! durable. Writes that are in flight or not yet synced are tracked separately, and [`MemDisk::crash`] lets
//! an arbitrary subset of their 512-byte sectors survive. Directory operations are atomic: one that is in
//! flight during a crash either happens entirely or not at all.
//!
//! This is exactly the contract of the [`disk`](super) module. Faults that violate the contract (lost writes,
//! misdirected writes and bit rot) occur only when a test injects them.
//!
//! There are two ways to use the disk. [`Disk::run`] executes one operation immediately. [`MemDisk::submit`]
//! and [`MemDisk::complete`] keep several operations in flight and complete them in an order that the caller
//! chooses. All random choices come from a generator that the caller passes in.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Error, ErrorKind};

use bytes::Bytes;

use super::pcg::Pcg;
use super::{
    BLOCK_SIZE, Caching, Disk, DiskError, Durability, FileName, Op, Outcome, Output, PartialWrite, Token,
};

/// The number of bytes that are written atomically during a power failure.
const SECTOR: usize = 512;

/// A fault that can be injected into one operation with [`MemDisk::inject`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The operation fails with this error. Parts of a failed write may still survive a crash. After a failed
    /// sync, no later sync makes the affected writes durable.
    Fail(ErrorKind),
    /// A write or a sync reports success but has no effect.
    LoseWrite,
    /// A write or a read reports success but accesses this offset of its file instead of the requested one.
    Misdirect(u64),
    /// Power fails. This operation stays in flight and all later ones fail, until [`MemDisk::crash`] is
    /// called.
    PowerCut,
}

/// An in-memory [`Disk`] with simulated power failures and fault injection.
#[derive(Clone, Debug, Default)]
pub struct MemDisk {
    files: BTreeMap<FileName, MemFile>,
    in_flight: Vec<InFlight>,
    faults: BTreeMap<u64, Fault>,
    /// The number of operations submitted so far.
    operations: u64,
    /// A logical clock that orders writes relative to syncs.
    clock: u64,
    /// The limit on the total length of all files, in bytes.
    capacity: Option<u64>,
    is_copy_on_write: bool,
    power_is_off: bool,
}

#[derive(Clone, Debug, Default)]
struct MemFile {
    /// The contents that reads observe.
    visible: Vec<u8>,
    /// The contents that are guaranteed to survive a power failure.
    stable: Vec<u8>,
    unsynced: Vec<UnsyncedWrite>,
    /// The numbers of the blocks whose reads fail until they are overwritten.
    unreadable: BTreeSet<usize>,
}

impl MemFile {
    /// Makes `data`, written at logical time `at`, durable.
    ///
    /// The overlapping parts of earlier unsynced writes are discarded, so that a crash cannot apply them on
    /// top of the newer data.
    fn make_stable(&mut self, offset: usize, data: &[u8], at: u64) {
        store(&mut self.stable, offset, data);
        let end = offset + data.len();
        let mut remaining = Vec::new();
        for write in std::mem::take(&mut self.unsynced) {
            let until = write.offset + write.data.len();
            if write.written_at > at || write.offset >= end || until <= offset {
                remaining.push(write);
                continue;
            }
            let mut keep = |from: usize, to: usize| {
                let data = write.data.slice(from - write.offset..to - write.offset);
                remaining.push(UnsyncedWrite { offset: from, data, ..write.clone() });
            };
            if write.offset < offset {
                keep(write.offset, offset);
            }
            if until > end {
                keep(end, until);
            }
        }
        self.unsynced = remaining;
    }
}

/// A write that is not durable yet.
#[derive(Clone, Debug)]
struct UnsyncedWrite {
    offset: usize,
    data: Bytes,
    /// The logical time at which the write completed. A sync submitted later makes it durable. `u64::MAX`
    /// means that no sync ever will.
    completed_at: u64,
    /// The logical time at which the write was executed, whether or not it succeeded.
    written_at: u64,
}

/// An operation that has been submitted to a [`MemDisk`] and has not completed.
#[derive(Clone, Debug)]
pub struct InFlight {
    /// The token that was submitted with the operation.
    pub token: Token,
    /// The requested operation.
    pub op: Op,
    number: u64,
    submitted_at: u64,
    /// The progress of a write that has been [interrupted](MemDisk::interrupt).
    progress: Option<PartialWrite>,
}

impl MemDisk {
    /// Creates an empty disk with unlimited capacity.
    pub fn new() -> MemDisk {
        MemDisk::default()
    }

    /// Limits the total length of all files to `bytes`, or removes the limit. An operation that would exceed
    /// the limit fails with [`ErrorKind::StorageFull`].
    pub fn set_capacity(&mut self, bytes: Option<u64>) {
        self.capacity = bytes;
    }

    /// Sets whether the disk needs free space for every byte that is written, and for a rename. The space of the
    /// overwritten bytes is free again afterwards.
    pub fn set_copy_on_write(&mut self, is_copy_on_write: bool) {
        self.is_copy_on_write = is_copy_on_write;
    }

    /// Returns the number of operations submitted so far, which is also the number of the next operation.
    pub fn operations(&self) -> u64 {
        self.operations
    }

    /// Injects `fault` into the operation with the given number. See [`MemDisk::operations`].
    pub fn inject(&mut self, operation: u64, fault: Fault) {
        self.faults.insert(operation, fault);
    }

    /// Simulates bit rot by flipping bit `bit` (0 to 7) of the byte at `offset`.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist or `offset` is past its end.
    pub fn flip_bit(&mut self, file: FileName, offset: u64, bit: u8) {
        let file = self.files.get_mut(&file).unwrap_or_else(|| panic!("{file} does not exist"));
        file.visible[offset as usize] ^= 1 << bit;
        // Data that was appended but not synced does not exist in the durable image yet.
        if let Some(byte) = file.stable.get_mut(offset as usize) {
            *byte ^= 1 << bit;
        }
    }

    /// Makes every read of the block at `offset` fail as with `EIO`, until the block is overwritten.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist.
    pub fn make_unreadable(&mut self, file: FileName, offset: u64) {
        let file = self.files.get_mut(&file).unwrap_or_else(|| panic!("{file} does not exist"));
        file.unreadable.insert(offset as usize / BLOCK_SIZE);
    }

    /// Returns the number of bytes that can still be written, or `None` if the capacity is unlimited.
    pub fn free_bytes(&self) -> Option<u64> {
        let used = || self.files.values().map(|file| file.visible.len() as u64).sum();
        self.capacity.map(|capacity| capacity.saturating_sub(used()))
    }

    /// Returns the contents of `file` as reads observe them, or `None` if it does not exist.
    pub fn content(&self, file: FileName) -> Option<&[u8]> {
        self.files.get(&file).map(|file| file.visible.as_slice())
    }

    /// Creates or replaces `file` with `content`, which is durable immediately.
    pub fn put(&mut self, file: FileName, content: Vec<u8>) {
        self.files.insert(file, MemFile { stable: content.clone(), visible: content, ..MemFile::default() });
    }

    /// Submits an operation. It has no effect until it completes, except that a crash may apply parts of it.
    ///
    /// An operation that is submitted while the power is off is discarded.
    pub fn submit(&mut self, token: Token, op: Op) {
        let number = self.operations;
        self.operations += 1;
        self.clock += 1;
        if self.faults.get(&number) == Some(&Fault::PowerCut) {
            self.power_is_off = true;
        } else if self.power_is_off {
            return;
        }
        self.in_flight.push(InFlight { token, op, number, submitted_at: self.clock, progress: None });
    }

    /// Returns the operations in flight, in the order in which they were submitted.
    pub fn in_flight(&self) -> &[InFlight] {
        &self.in_flight
    }

    /// Ends one attempt of the write at position `nth` of [`MemDisk::in_flight`] with `result`, which is the length
    /// of a short write or an error. The write stays in flight, and continues as a [`PartialWrite`].
    ///
    /// Returns false and does nothing if the operation is no write or has an injected fault, or if the attempt would
    /// complete it or make it fail.
    pub fn interrupt(&mut self, nth: usize, result: Result<usize, ErrorKind>) -> bool {
        let InFlight { op, number, progress, .. } = self.in_flight[nth].clone();
        let Op::Write { file, offset, data, durability } = op else { return false };
        let mut progress = progress.unwrap_or(PartialWrite::new(offset, data.len()));
        let Some((offset, from)) = progress.next_attempt() else { return false };
        let Ok(len) = progress.on_attempt(result.map_err(Error::from)) else { return false };
        if self.faults.contains_key(&number) || progress.next_attempt().is_none() {
            return false;
        }
        self.clock += 1;
        if len > 0 && self.write(file, offset, data.slice(from..from + len), durability).is_err() {
            return false;
        }
        self.in_flight[nth].progress = Some(progress);
        true
    }

    /// Executes the operation at position `nth` of [`MemDisk::in_flight`] and returns its completion.
    ///
    /// # Panics
    ///
    /// Panics if the power is off or `nth` is out of range.
    pub fn complete(&mut self, nth: usize) -> (Token, Outcome) {
        assert!(!self.power_is_off, "cannot complete an operation while the power is off");
        let InFlight { token, mut op, number, submitted_at, progress } = self.in_flight.remove(nth);
        if let Op::Write { offset, data, .. } = &mut op
            && let Some((next_offset, from)) = progress.and_then(|progress| progress.next_attempt())
        {
            *offset = next_offset;
            *data = data.slice(from..);
        }
        self.clock += 1;
        let fault = self.faults.remove(&number);
        (token, self.execute(op, fault, submitted_at))
    }

    /// Simulates a process crash without a power failure.
    ///
    /// Each operation in flight is executed with probability one half. Unsynced data remains readable, as it
    /// would in the page cache. Pending injected faults are cleared.
    pub fn kill(&mut self, rng: &mut Pcg) {
        for InFlight { op, submitted_at, .. } in std::mem::take(&mut self.in_flight) {
            self.clock += 1;
            if rng.one_in(2) {
                // The process is dead, so there is no caller to report an error to.
                let _ = self.execute(op, None, submitted_at);
            }
        }
        self.faults.clear();
    }

    /// Simulates a power failure followed by a reboot.
    ///
    /// An arbitrary subset of the sectors that were not durable survives. Pending injected faults are
    /// cleared.
    pub fn crash(&mut self, rng: &mut Pcg) {
        for InFlight { op, .. } in std::mem::take(&mut self.in_flight) {
            match op {
                Op::Write { file, offset, data, .. } => {
                    if let Some(file) = self.files.get_mut(&file) {
                        let offset = offset as usize;
                        let (completed_at, written_at) = (u64::MAX, u64::MAX);
                        file.unsynced.push(UnsyncedWrite { offset, data, completed_at, written_at });
                    }
                }
                Op::Create { .. } | Op::Rename { .. } | Op::Remove { .. } if rng.one_in(2) => {
                    // If the operation fails, it did not happen, which is also a valid outcome.
                    let _ = self.execute(op, None, 0);
                }
                _ => {}
            }
        }
        for file in self.files.values_mut() {
            for write in std::mem::take(&mut file.unsynced) {
                apply_surviving_sectors(&mut file.stable, &write, rng);
            }
            file.visible.clone_from(&file.stable);
        }
        self.faults.clear();
        self.power_is_off = false;
    }

    fn execute(&mut self, op: Op, fault: Option<Fault>, submitted_at: u64) -> Outcome {
        match fault {
            Some(Fault::Fail(kind)) => return self.fail(op, kind),
            Some(Fault::LoseWrite) if matches!(op, Op::Write { .. } | Op::Sync { .. }) => {
                return Ok(Output::Done);
            }
            _ => {}
        }
        let effective_offset = |offset| match fault {
            Some(Fault::Misdirect(wrong_offset)) => wrong_offset,
            _ => offset,
        };
        match op {
            Op::Write { file, offset, data, durability } => {
                let offset = effective_offset(offset);
                self.write(file, offset, data, durability)
            }
            Op::Sync { file } => {
                let file = self.file(file)?;
                let (covered, remaining) = std::mem::take(&mut file.unsynced)
                    .into_iter()
                    .partition::<Vec<_>, _>(|write| write.completed_at < submitted_at);
                file.unsynced = remaining;
                covered
                    .iter()
                    .for_each(|write| file.make_stable(write.offset, &write.data, write.completed_at));
                Ok(Output::Done)
            }
            Op::Read { file, offset, len, .. } => {
                let MemFile { visible: content, unreadable, .. } = &*self.file(file)?;
                let from = effective_offset(offset) as usize;
                let blocks = from / BLOCK_SIZE..from.saturating_add(len).div_ceil(BLOCK_SIZE);
                if unreadable.range(blocks).next().is_some() {
                    return Err(error(
                        ErrorKind::InvalidData,
                        format!("read {len} bytes at {offset} of {file}"),
                    ));
                }
                match content.get(from..from.saturating_add(len)) {
                    Some(bytes) => Ok(Output::Data(Bytes::copy_from_slice(bytes))),
                    None => Err(error(
                        ErrorKind::UnexpectedEof,
                        format!("read {len} bytes at {offset} of {file}"),
                    )),
                }
            }
            Op::Map { file, offset, len } => {
                self.execute(Op::Read { file, offset, len, caching: Caching::Buffered }, fault, submitted_at)
            }
            Op::Create { file, len } => {
                if self.files.contains_key(&file) {
                    return Err(error(ErrorKind::AlreadyExists, format!("create {file}")));
                }
                self.check_capacity(len, || format!("create {file}"))?;
                self.put(file, vec![0; len as usize]);
                Ok(Output::Done)
            }
            Op::Rename { from, to } => {
                if self.files.contains_key(&to) {
                    return Err(error(ErrorKind::AlreadyExists, format!("rename {from} to {to}")));
                }
                self.file(from)?;
                self.check_capacity(u64::from(self.is_copy_on_write), || format!("rename {from} to {to}"))?;
                let file = self.files.remove(&from).expect("the file was just found");
                self.files.insert(to, file);
                Ok(Output::Done)
            }
            Op::Remove { file } => {
                self.file(file)?;
                self.files.remove(&file);
                Ok(Output::Done)
            }
        }
    }

    fn write(&mut self, name: FileName, offset: u64, data: Bytes, durability: Durability) -> Outcome {
        let end = offset + data.len() as u64;
        let growth = end.saturating_sub(self.file(name)?.visible.len() as u64);
        let needed = if self.is_copy_on_write { growth.max(data.len() as u64) } else { growth };
        self.check_capacity(needed, || format!("write {} bytes at {offset} of {name}", data.len()))?;
        let clock = self.clock;
        let file = self.file(name)?;
        let offset = offset as usize;
        store(&mut file.visible, offset, &data);
        let overwritten = offset.div_ceil(BLOCK_SIZE)..end as usize / BLOCK_SIZE;
        file.unreadable.retain(|block| !overwritten.contains(block));
        match durability {
            Durability::Synced => file.make_stable(offset, &data, clock),
            Durability::Cached | Durability::DropBehind => {
                file.unsynced.push(UnsyncedWrite { offset, data, completed_at: clock, written_at: clock })
            }
        }
        Ok(Output::Done)
    }

    /// Fails `op` with an error of the given kind, with the side effects described at [`Fault::Fail`].
    fn fail(&mut self, op: Op, kind: ErrorKind) -> Outcome {
        let context = op.to_string();
        match op {
            Op::Write { file, offset, data, .. } => {
                let (offset, written_at) = (offset as usize, self.clock);
                let write = UnsyncedWrite { offset, data, completed_at: u64::MAX, written_at };
                self.file(file)?.unsynced.push(write);
            }
            Op::Sync { file } => {
                self.file(file)?.unsynced.iter_mut().for_each(|write| write.completed_at = u64::MAX);
            }
            _ => {}
        }
        Err(error(kind, context))
    }

    fn file(&mut self, name: FileName) -> Result<&mut MemFile, DiskError> {
        self.files.get_mut(&name).ok_or_else(|| error(ErrorKind::NotFound, format!("open {name}")))
    }

    fn check_capacity(&self, additional_bytes: u64, context: impl Fn() -> String) -> Result<(), DiskError> {
        match self.free_bytes() {
            Some(free) if additional_bytes > free => Err(error(ErrorKind::StorageFull, context())),
            _ => Ok(()),
        }
    }
}

impl Disk for MemDisk {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        Ok(self.files.iter().map(|(&name, file)| (name, file.visible.len() as u64)).collect())
    }

    fn run(&mut self, op: Op) -> Outcome {
        self.submit(Token { owner: super::Owner::Index, id: u64::MAX }, op);
        if self.power_is_off {
            return Err(error(ErrorKind::Other, "the power is off".into()));
        }
        self.complete(self.in_flight.len() - 1).1
    }
}

/// Copies a random subset of the sectors of `write` into `image`: none, all, a prefix, or each sector with
/// probability one half.
fn apply_surviving_sectors(image: &mut Vec<u8>, write: &UnsyncedWrite, rng: &mut Pcg) {
    let sectors = write.data.len().div_ceil(SECTOR);
    let mode = rng.below(4);
    let prefix = rng.below(sectors as u64 + 1) as usize;
    for sector in 0..sectors {
        let survives = match mode {
            0 => false,
            1 => true,
            2 => sector < prefix,
            _ => rng.one_in(2),
        };
        if survives {
            let from = sector * SECTOR;
            let to = (from + SECTOR).min(write.data.len());
            store(image, write.offset + from, &write.data[from..to]);
        }
    }
}

fn store(image: &mut Vec<u8>, offset: usize, data: &[u8]) {
    let end = offset + data.len();
    if image.len() < end {
        image.resize(end, 0);
    }
    image[offset..end].copy_from_slice(data);
}

fn error(kind: ErrorKind, context: String) -> DiskError {
    DiskError::new(context, &Error::from(kind))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Owner, read};

    const FILE: FileName = FileName::Wal(1);

    fn write(fill: u8, offset: u64, durability: Durability) -> Op {
        Op::Write { file: FILE, offset, data: vec![fill; 4096].into(), durability }
    }

    fn token(id: u64) -> Token {
        Token { owner: Owner::Wal, id }
    }

    fn disk() -> MemDisk {
        let mut disk = MemDisk::new();
        disk.run(Op::Create { file: FILE, len: 8192 }).unwrap();
        disk
    }

    /// Returns the distinct values that the byte at `offset` has after a crash, over 64 seeds.
    fn outcomes(disk: &MemDisk, offset: usize) -> Vec<u8> {
        let mut values: Vec<u8> = (0..64)
            .map(|seed| {
                let mut disk = disk.clone();
                disk.crash(&mut Pcg::new(seed));
                disk.content(FILE).unwrap()[offset]
            })
            .collect();
        values.sort_unstable();
        values.dedup();
        values
    }

    #[test]
    fn synced_writes_always_survive_a_crash_and_cached_writes_may_be_lost() {
        let mut disk = disk();
        disk.run(write(1, 0, Durability::Synced)).unwrap();
        disk.run(write(2, 4096, Durability::Cached)).unwrap();
        assert_eq!(read(&mut disk, FILE, 4096, 1).unwrap()[0], 2, "reads see completed writes");
        assert_eq!(outcomes(&disk, 0), [1]);
        assert_eq!(outcomes(&disk, 4096), [0, 2]);
        disk.run(Op::Sync { file: FILE }).unwrap();
        assert_eq!(outcomes(&disk, 4096), [2]);
    }

    #[test]
    fn sync_covers_only_writes_that_completed_before_it_was_submitted() {
        let mut disk = disk();
        disk.submit(token(1), write(1, 0, Durability::Cached));
        disk.submit(token(2), write(2, 4096, Durability::Cached));
        assert_eq!(disk.complete(0).0, token(1));
        disk.submit(token(3), Op::Sync { file: FILE });
        disk.complete(0).1.unwrap();
        disk.complete(0).1.unwrap();
        assert_eq!(outcomes(&disk, 0), [1]);
        assert_eq!(outcomes(&disk, 4096), [0, 2], "this write completed after the sync was submitted");
    }

    #[test]
    fn later_sync_does_not_repair_a_failed_sync() {
        let mut disk = disk();
        disk.run(write(1, 0, Durability::Cached)).unwrap();
        disk.inject(disk.operations(), Fault::Fail(ErrorKind::Other));
        disk.run(Op::Sync { file: FILE }).unwrap_err();
        disk.run(Op::Sync { file: FILE }).unwrap();
        assert_eq!(outcomes(&disk, 0), [0, 1]);
    }

    #[test]
    fn directory_operations_are_atomic_in_a_crash() {
        let mut disk = disk();
        disk.submit(token(1), Op::Rename { from: FILE, to: FileName::Wal(2) });
        let names = |seed| {
            let mut disk = disk.clone();
            disk.crash(&mut Pcg::new(seed));
            disk.list().unwrap()
        };
        let all: Vec<_> = (0..16).map(names).collect();
        assert!(all.contains(&vec![(FILE, 8192)]) && all.contains(&vec![(FileName::Wal(2), 8192)]));
        assert!(all.iter().all(|names| names.len() == 1));
    }

    #[test]
    fn injected_faults_and_the_capacity_limit_take_effect() {
        let mut disk = disk();
        disk.inject(disk.operations(), Fault::LoseWrite);
        disk.run(write(1, 0, Durability::Synced)).unwrap();
        disk.inject(disk.operations(), Fault::Misdirect(4096));
        disk.run(write(2, 0, Durability::Synced)).unwrap();
        disk.flip_bit(FILE, 4097, 0);
        assert_eq!(
            (disk.content(FILE).unwrap()[0], &disk.content(FILE).unwrap()[4096..4098]),
            (0, &[2, 3][..])
        );
        disk.set_capacity(Some(8192));
        let full = disk.run(Op::Create { file: FileName::Wal(2), len: 1 }).unwrap_err();
        assert_eq!(full.kind, ErrorKind::StorageFull);
        disk.run(write(3, 0, Durability::Synced)).unwrap();
        disk.inject(disk.operations(), Fault::PowerCut);
        disk.run(write(4, 0, Durability::Synced)).unwrap_err();
        disk.run(Op::Sync { file: FILE }).unwrap_err();
        assert_eq!(outcomes(&disk, 0), [3, 4]);
    }

    #[test]
    fn interrupted_write_continues_after_its_written_part_unless_a_copy_on_write_disk_is_full() {
        for is_copy_on_write in [false, true] {
            let mut disk = disk();
            disk.set_copy_on_write(is_copy_on_write);
            disk.submit(token(1), write(1, 4096, Durability::Synced));
            let results = [Err(ErrorKind::WouldBlock), Ok(512), Ok(3584), Err(ErrorKind::Other), Ok(512)];
            assert_eq!(results.map(|result| disk.interrupt(0, result)), [true, true, false, false, true]);
            disk.set_capacity(Some(8192));
            assert_eq!(disk.complete(0).1.is_err_and(|error| error.is_full()), is_copy_on_write);
            let mut expected = [vec![0; 4096], vec![1; if is_copy_on_write { 1024 } else { 4096 }]].concat();
            expected.resize(8192, 0);
            assert!(disk.content(FILE).unwrap() == expected);
        }
    }
}
