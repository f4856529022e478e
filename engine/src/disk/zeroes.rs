//! Fills a new file with zeroes, in small chunks with pauses, bypassing the page cache where possible.
//!
//! The zeroes are never read. In the page cache they would waste memory, and every direct write to a WAL
//! segment would first have to invalidate the cached pages, which io_uring hands off to a worker thread.

#![allow(
    clippy::disallowed_methods,
    reason = "this code runs on a background thread, which sleeps to limit disk load"
)]

use std::io;
use std::os::unix::fs::FileExt;
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};

use super::BLOCK_SIZE;
use super::writeback::Paced;

/// The number of bytes per write. A concurrent WAL flush may have to wait for this much data.
const PIECE: usize = 128 << 10;

/// The number of bytes per write after a slow one. On a busy or network-attached disk, small writes would not
/// prepare segments as fast as the WAL fills them.
const LONG_PIECE: usize = 512 << 10;
/// A write that takes longer than this counts as slow.
const SLOW: Duration = Duration::from_millis(1);

/// The pause between writes, which leaves the device free for other I/O.
const PAUSE: Duration = Duration::from_micros(300);

/// Writes `len` zero bytes at the start of the file, without syncing them.
///
/// No other thread may be using the file, because its `O_DIRECT` flag is changed temporarily.
pub(super) fn write(handle: &Paced, len: u64) -> io::Result<()> {
    let flags = fcntl_getfl(&handle.file)?;
    if len > 0 && fcntl_setfl(&handle.file, flags | OFlags::DIRECT).is_ok() {
        let written = write_pieces(handle, len);
        fcntl_setfl(&handle.file, flags)?;
        // Some file systems accept the flag and then reject direct writes. In that case, fall back to cached
        // writes.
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
