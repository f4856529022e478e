//! A disk on which an unreadable block looks like a corrupt one.
//!
//! A device reports some damage with an error such as `EIO` instead of returning wrong bytes. Code that reads
//! through a [`LenientDisk`] handles both with its checksums, and still gets the blocks around the damage.

use std::collections::BTreeSet;
use std::io::ErrorKind;

use super::{BLOCK_SIZE, Disk, DiskError, FileName, Op, Outcome, Output};

/// The byte that stands in for unreadable data. It is not zero, because zeroes mean "never written" in every
/// file.
const FILLER: u8 = 0xa5;

/// A view of a disk that replaces each unreadable block with bytes that pass no checksum.
pub struct LenientDisk<'a> {
    base: &'a mut dyn Disk,
    unreadable: BTreeSet<(FileName, u64)>,
}

impl<'a> LenientDisk<'a> {
    /// Creates a view of `base`. Operations other than reads pass through unchanged.
    pub fn new(base: &'a mut dyn Disk) -> LenientDisk<'a> {
        LenientDisk { base, unreadable: BTreeSet::new() }
    }

    /// Returns the file and the byte offset of each block that has been replaced so far.
    pub fn unreadable(&self) -> &BTreeSet<(FileName, u64)> {
        &self.unreadable
    }

    fn read_by_block(&mut self, file: FileName, offset: u64, len: usize) -> Outcome {
        let mut bytes = Vec::with_capacity(len);
        while bytes.len() < len {
            let at = offset + bytes.len() as u64;
            let within_block = at % BLOCK_SIZE as u64;
            let piece_len = (BLOCK_SIZE - within_block as usize).min(len - bytes.len());
            match super::read(self.base, file, at, piece_len) {
                Ok(piece) => bytes.extend_from_slice(&piece),
                Err(error) if error.kind == ErrorKind::InvalidData => {
                    self.unreadable.insert((file, at - within_block));
                    bytes.resize(bytes.len() + piece_len, FILLER);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Output::Data(bytes.into()))
    }
}

impl Disk for LenientDisk<'_> {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        self.base.list()
    }

    fn run(&mut self, op: Op) -> Outcome {
        let Op::Read { file, offset, len, .. } = op else { return self.base.run(op) };
        match self.base.run(op) {
            Err(error) if error.kind == ErrorKind::InvalidData => self.read_by_block(file, offset, len),
            outcome => outcome,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::mem::MemDisk;
    use crate::disk::read;

    #[test]
    fn only_the_unreadable_block_is_replaced() {
        let (mut base, file) = (MemDisk::new(), FileName::Index);
        base.put(file, vec![1; 3 * BLOCK_SIZE]);
        base.make_unreadable(file, 5000);
        assert!(read(&mut base, file, 4000, 100).unwrap_err().is_damage());
        let mut disk = LenientDisk::new(&mut base);
        let expected = [vec![1; 96], vec![FILLER; BLOCK_SIZE], vec![1; 8]].concat();
        assert_eq!(read(&mut disk, file, 4000, expected.len()).unwrap(), expected);
        assert_eq!(disk.unreadable(), &[(file, 4096)].into());
        assert!(read(&mut disk, FileName::Reserve, 0, 1).unwrap_err().is_missing());
    }
}
