//! A disk that reads from another disk and keeps all changes in memory.
//!
//! Opening a data directory writes to it. The offline tools open it through an [`OverlayDisk`], so that they
//! run the server's own startup code and still leave every file unchanged.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::ops::Range;

use rustix::io::Errno;

use super::lenient::LenientDisk;
use super::{BLOCK_SIZE, Disk, DiskError, FileName, Op, Outcome, Output};

const BLOCK_BYTES: u64 = BLOCK_SIZE as u64;

/// A copy-on-write view of a disk. It only lists and reads the files of that disk.
pub struct OverlayDisk<'a> {
    base: &'a mut dyn Disk,
    files: BTreeMap<FileName, OverlayFile>,
}

#[derive(Default)]
struct OverlayFile {
    /// The name and length of the file on the base disk, or `None` if the file was created in the overlay.
    origin: Option<(FileName, u64)>,
    len: u64,
    /// The blocks that have been written, by block number.
    blocks: BTreeMap<u64, Vec<u8>>,
}

impl<'a> OverlayDisk<'a> {
    /// Creates an overlay that starts with the files of `base`.
    ///
    /// # Errors
    ///
    /// Returns an error if the files cannot be listed.
    pub fn new(base: &'a mut dyn Disk) -> Result<OverlayDisk<'a>, DiskError> {
        let file = |(name, len)| (name, OverlayFile { origin: Some((name, len)), len, ..Default::default() });
        let files = base.list()?.into_iter().map(file).collect();
        Ok(OverlayDisk { base, files })
    }
}

impl OverlayFile {
    /// Returns the bytes in `range`. Bytes that were never written are zero.
    fn read(&self, base: &mut dyn Disk, range: Range<u64>) -> Result<Vec<u8>, DiskError> {
        let mut bytes = Vec::new();
        if let Some((name, len)) = self.origin.filter(|(_, len)| range.start < *len) {
            let mut lenient = LenientDisk::new(base);
            let len = (range.end.min(len) - range.start) as usize;
            bytes = super::read(&mut lenient, name, range.start, len)?.into();
            // A write makes an unreadable block readable again, as it does on a real disk.
            if lenient.unreadable().iter().any(|(_, at)| !self.blocks.contains_key(&(at / BLOCK_BYTES))) {
                bytes = super::read(base, name, range.start, len)?.into();
            }
        }
        bytes.resize((range.end - range.start) as usize, 0);
        for (number, block) in self.blocks.range(block_numbers(&range)) {
            let (in_block, in_range) = overlap(*number, &range);
            bytes[in_range].copy_from_slice(&block[in_block]);
        }
        Ok(bytes)
    }

    fn write(&mut self, base: &mut dyn Disk, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        let range = offset..offset + data.len() as u64;
        for number in block_numbers(&range) {
            let (in_block, in_range) = overlap(number, &range);
            let mut block = match in_block.len() {
                BLOCK_SIZE => vec![0; BLOCK_SIZE],
                _ => self.read(base, number * BLOCK_BYTES..(number + 1) * BLOCK_BYTES)?,
            };
            block[in_block].copy_from_slice(&data[in_range]);
            self.blocks.insert(number, block);
        }
        self.len = self.len.max(range.end);
        Ok(())
    }
}

fn block_numbers(range: &Range<u64>) -> Range<u64> {
    range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES)
}

/// Returns the bytes that block `number` and `range` share, relative to the block and relative to `range`.
fn overlap(number: u64, range: &Range<u64>) -> (Range<usize>, Range<usize>) {
    let block_start = number * BLOCK_BYTES;
    let (start, end) = (range.start.max(block_start), range.end.min(block_start + BLOCK_BYTES));
    let relative_to = |origin: u64| (start - origin) as usize..(end - origin) as usize;
    (relative_to(block_start), relative_to(range.start))
}

impl Disk for OverlayDisk<'_> {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        Ok(self.files.iter().map(|(name, file)| (*name, file.len)).collect())
    }

    fn run(&mut self, op: Op) -> Outcome {
        let error = |error: io::Error| DiskError::new(op.to_string(), &error);
        if let Op::Create { file: new_name, .. } | Op::Rename { to: new_name, .. } = &op
            && self.files.contains_key(new_name)
        {
            return Err(error(Errno::EXIST.into()));
        }
        if let Op::Create { file, len } = op {
            self.files.insert(file, OverlayFile { len, ..OverlayFile::default() });
        }
        let file = self.files.get_mut(&op.file()).ok_or_else(|| error(Errno::NOENT.into()))?;
        match &op {
            Op::Create { .. } | Op::Sync { .. } => {}
            Op::Write { offset, data, .. } => file.write(self.base, *offset, data)?,
            Op::Read { offset, len, .. } | Op::Map { offset, len, .. } => {
                let end = offset.checked_add(*len as u64).filter(|end| *end <= file.len);
                let end = end.ok_or_else(|| error(ErrorKind::UnexpectedEof.into()))?;
                return Ok(Output::Data(file.read(self.base, *offset..end)?.into()));
            }
            Op::Rename { from, to } => {
                let file = std::mem::take(file);
                self.files.remove(from);
                self.files.insert(*to, file);
            }
            Op::Remove { file } => drop(self.files.remove(file)),
        }
        Ok(Output::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::mem::MemDisk;
    use crate::disk::{Durability, read};

    #[test]
    fn changes_are_visible_in_the_overlay_only() {
        let (old, new) = (FileName::History(1), FileName::History(2));
        let mut base = MemDisk::new();
        base.put(old, vec![1; 5000]);
        let mut overlay = OverlayDisk::new(&mut base).unwrap();
        for offset in [4095, 9000] {
            let data = vec![2; 2].into();
            overlay.run(Op::Write { file: old, offset, data, durability: Durability::Cached }).unwrap();
        }
        overlay.run(Op::Rename { from: old, to: new }).unwrap();
        assert_eq!(overlay.list().unwrap(), [(new, 9002)]);
        let expected = [vec![1; 4094], vec![2; 2], vec![1; 903], vec![0; 4000], vec![2; 2]].concat();
        assert_eq!(read(&mut overlay, new, 1, 9001).unwrap(), expected);
        assert!(read(&mut overlay, new, 1, 9002).is_err());
        assert!(read(&mut overlay, old, 0, 1).unwrap_err().is_missing());
        assert_eq!(base.content(old), Some(&[1; 5000][..]));
    }
}
