//! Fills a new file with zeroes, in small chunks with pauses, bypassing the page cache where possible.
//!
//! The zeroes are never read. In the page cache they would waste memory, and every direct write to a WAL
//! segment would first have to invalidate the cached pages, which io_uring hands off to a worker thread.

#![allow(clippy::disallowed_methods, reason = "this code runs on a background thread, and times its writes")]

use std::io;
use std::time::{Duration, Instant};

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};

use super::writeback::WritebackFile;
use super::{BLOCK_SIZE, IoLimiter, partial_write};

/// The number of bytes per write. A concurrent WAL flush may have to wait for this much data.
const CHUNK_BYTES: usize = 64 << 10;

/// The number of bytes per write after a slow one that left no time for a pause. On a busy or network-attached disk, small writes would not
/// prepare segments as fast as the WAL fills them.
const LARGE_CHUNK_BYTES: usize = 512 << 10;
/// A write that takes longer than this counts as slow.
const SLOW_WRITE_THRESHOLD: Duration = Duration::from_millis(1);

/// Writes `len` zero bytes at the start of the file, without syncing them.
///
/// No other thread may be using the file, because its `O_DIRECT` flag is changed temporarily.
pub(super) fn write(handle: &WritebackFile, len: u64, limiter: &IoLimiter) -> io::Result<()> {
    let flags = fcntl_getfl(&handle.file)?;
    if len > 0 && fcntl_setfl(&handle.file, flags | OFlags::DIRECT).is_ok() {
        let written = write_chunks(handle, len, limiter);
        fcntl_setfl(&handle.file, flags)?;
        // Some file systems accept the flag and then reject direct writes. In that case, fall back to cached
        // writes.
        if !written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidInput) {
            return written;
        }
    }
    write_chunks(handle, len, limiter)
}

fn write_chunks(handle: &WritebackFile, len: u64, limiter: &IoLimiter) -> io::Result<()> {
    let buffer = vec![0; LARGE_CHUNK_BYTES + BLOCK_SIZE];
    let aligned = &buffer[buffer.as_ptr().align_offset(BLOCK_SIZE)..];
    let (mut at, mut chunk_len) = (0, CHUNK_BYTES);
    let mut pace = limiter.begin_fill(len);
    while at < len {
        let (chunk, started) = (&aligned[..(len - at).min(chunk_len as u64) as usize], Instant::now());
        partial_write::write_all(&handle.file, chunk, at)?;
        handle.on_written(chunk.len())?;
        at += chunk.len() as u64;
        let is_slow = started.elapsed() > SLOW_WRITE_THRESHOLD;
        let has_paused = pace(chunk.len() as u64);
        chunk_len = if is_slow && !has_paused { LARGE_CHUNK_BYTES } else { CHUNK_BYTES };
    }
    Ok(())
}
