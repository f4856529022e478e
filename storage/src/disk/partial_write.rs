//! Continues a write that the kernel has performed only in part, or has asked to be repeated.
//!
//! A short write, `EINTR` and `EAGAIN` say nothing against the disk or against the bytes that have been written.
//! [`PartialWrite`] is the one rule for them. It performs no I/O, so that blocking system calls, io_uring and the
//! simulated disk all follow it.

use std::fs::File;
use std::io::{self, ErrorKind, IoSlice};
use std::os::unix::fs::FileExt;

use bytes::Bytes;

/// A write fails once this many attempts in a row have written nothing. They take a second or more.
const FRUITLESS_ATTEMPTS_MAX: u32 = 1_000_000;

/// The progress of a write that may need several system calls.
#[derive(Clone, Copy, Debug)]
pub struct PartialWrite {
    offset: u64,
    len: usize,
    written: usize,
    fruitless_attempts: u32,
}

impl PartialWrite {
    /// Begins a write of `len` bytes at `offset` of a file.
    pub fn new(offset: u64, len: usize) -> PartialWrite {
        PartialWrite { offset, len, written: 0, fruitless_attempts: 0 }
    }

    /// Returns where the next attempt begins, as an offset in the file and a position in the data, or `None` if the
    /// write is complete.
    #[inline]
    pub fn next_attempt(&self) -> Option<(u64, usize)> {
        (self.written < self.len).then(|| (self.offset + self.written as u64, self.written))
    }

    /// Handles the result of an attempt, and returns the number of bytes that it has written.
    ///
    /// # Errors
    ///
    /// Returns the error that ends the write. Any part of the data may then have been written.
    pub fn on_attempt(&mut self, result: io::Result<usize>) -> io::Result<usize> {
        match result {
            Ok(0) => Err(ErrorKind::WriteZero.into()),
            Ok(bytes) => {
                self.written += bytes;
                self.fruitless_attempts = 0;
                Ok(bytes)
            }
            Err(error) => {
                self.fruitless_attempts += 1;
                let is_transient = matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::WouldBlock);
                let may_repeat = is_transient && self.fruitless_attempts < FRUITLESS_ATTEMPTS_MAX;
                if may_repeat { Ok(0) } else { Err(error) }
            }
        }
    }
}

/// Writes all of `data` at `offset` with blocking system calls.
pub(super) fn write_all(file: &File, data: &[u8], offset: u64) -> io::Result<()> {
    let mut write = PartialWrite::new(offset, data.len());
    while let Some((offset, from)) = write.next_attempt() {
        write.on_attempt(file.write_at(&data[from..], offset))?;
    }
    Ok(())
}

/// Writes `buffers` back to back at `offset`, normally with one blocking system call.
pub(super) fn write_all_vectored(file: &File, buffers: &[Bytes], offset: u64) -> io::Result<()> {
    let mut slices: Vec<IoSlice<'_>> = buffers.iter().map(|buffer| IoSlice::new(buffer)).collect();
    let mut unwritten = &mut slices[..];
    let mut write = PartialWrite::new(offset, buffers.iter().map(Bytes::len).sum());
    while let Some((offset, _)) = write.next_attempt() {
        let result = rustix::io::pwritev(file, unwritten, offset).map_err(io::Error::from);
        IoSlice::advance_slices(&mut unwritten, write.on_attempt(result)?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn write_continues_where_a_short_or_interrupted_attempt_has_left_it() {
        let mut write = PartialWrite::new(8192, 4096);
        for (result, next) in [
            (Err(Errno::AGAIN), Some((8192, 0))),
            (Ok(512), Some((8704, 512))),
            (Err(Errno::INTR), Some((8704, 512))),
            (Ok(3584), None),
        ] {
            assert_eq!(write.on_attempt(result.map_err(io::Error::from)).unwrap(), result.unwrap_or(0));
            assert_eq!(write.next_attempt(), next);
        }
    }

    #[test]
    fn other_errors_and_an_empty_write_end_the_write_at_once() {
        for errno in [Errno::IO, Errno::NOSPC, Errno::DQUOT, Errno::INVAL] {
            let error = PartialWrite::new(0, 1).on_attempt(Err(errno.into())).unwrap_err();
            assert_eq!(Errno::from_io_error(&error), Some(errno));
        }
        assert_eq!(PartialWrite::new(0, 1).on_attempt(Ok(0)).unwrap_err().kind(), ErrorKind::WriteZero);
    }

    #[test]
    fn only_fruitless_attempts_in_a_row_are_limited() {
        let almost_exhausted =
            PartialWrite { fruitless_attempts: FRUITLESS_ATTEMPTS_MAX - 1, ..PartialWrite::new(0, 2) };
        let [mut stalled, mut advancing] = [almost_exhausted; 2];
        stalled.on_attempt(Err(Errno::AGAIN.into())).unwrap_err();
        advancing.on_attempt(Ok(1)).unwrap();
        advancing.on_attempt(Err(Errno::AGAIN.into())).unwrap();
    }
}
