//! A new file is filled with zeroes past the page cache, in short pieces with pauses.
//!
//! Nobody will read them. In the cache they would take memory, and each direct write of the log would have to drop its pages
//! first, which io_uring leaves to a worker thread.

#![allow(
    clippy::disallowed_methods,
    reason = "it runs on a background thread, and pauses for the disk's sake"
)]

use std::io;
use std::os::unix::fs::FileExt;
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};

use super::BLOCK_SIZE;
use super::writeback::Paced;

/// Written at a time: the next flush of the log waits for as much.
const PIECE: usize = 128 << 10;

/// After one that was `SLOW`: on a busy or distant disk short ones would not stay ahead of the log.
const LONG_PIECE: usize = 512 << 10;
const SLOW: Duration = Duration::from_millis(1);

/// Left to others after each.
const PAUSE: Duration = Duration::from_micros(300);

/// Writes `len` of them from the beginning of a file that nobody else has yet. They are not durable.
pub(super) fn write(handle: &Paced, len: u64) -> io::Result<()> {
    let flags = fcntl_getfl(&handle.file)?;
    if len > 0 && fcntl_setfl(&handle.file, flags | OFlags::DIRECT).is_ok() {
        let written = write_pieces(handle, len);
        fcntl_setfl(&handle.file, flags)?;
        // A file system may refuse the flag, or only writes with it.
        if !written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidInput) {
            return written;
        }
    }
    write_pieces(handle, len)
}

fn write_pieces(handle: &Paced, len: u64) -> io::Result<()> {
    let buffer = vec![0; LONG_PIECE + BLOCK_SIZE];
    let aligned = &buffer[buffer.as_ptr().align_offset(BLOCK_SIZE)..];
    let (mut at, mut piece_len) = (0, PIECE);
    while at < len {
        if at > 0 {
            thread::sleep(PAUSE);
        }
        let (piece, begun) = (&aligned[..(len - at).min(piece_len as u64) as usize], Instant::now());
        handle.file.write_all_at(piece, at)?;
        handle.on_written(piece.len())?;
        at += piece.len() as u64;
        piece_len = if begun.elapsed() > SLOW { LONG_PIECE } else { PIECE };
    }
    Ok(())
}
