//! Parallel direct reads from one thread, with Linux's native asynchronous I/O (`io_submit`).
//!
//! A list of a store that is larger than memory reads hundreds of scattered records. With a blocking read for each,
//! the wake-ups of the threads cost several times as much as the reads. Unlike io_uring, this interface is allowed by
//! the default seccomp profiles of container runtimes, so both I/O backends use it.
//!
//! This module reports no errors. The caller repeats a failed read in the ordinary way, which finds the reason.
#![expect(unsafe_code, reason = "the system calls for asynchronous I/O have no safe wrappers")]

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use bytes::Bytes;
use libc::{c_long, c_ulong};

use super::BLOCK_SIZE;

/// The number of reads that a context is sure to accept at a time.
const DEPTH: c_long = 32;

/// The kernel's `struct iocb`. It describes a read if the unnamed fields are zero.
#[derive(Default)]
#[repr(C)]
struct Request {
    id: u64,
    _key_flags_and_opcode: [u32; 3],
    descriptor: u32,
    address: u64,
    len: u64,
    offset: u64,
    _notification: [u64; 2],
}

/// The kernel's `struct io_event`.
#[derive(Clone, Copy, Default)]
#[repr(C)]
struct Completion {
    id: u64,
    _request: u64,
    /// The number of bytes read, or a negative error number.
    result: i64,
    _secondary_result: i64,
}

/// A queue of requests in the kernel. Dropping it waits for the reads that are in flight.
struct Context(c_ulong);

thread_local! {
    /// The idle context of this thread. It is kept because destroying one takes milliseconds.
    static CONTEXT: Cell<Option<Context>> = const { Cell::new(None) };
}

impl Context {
    fn new() -> Option<Context> {
        let mut id: c_ulong = 0;
        // SAFETY: The call writes only to `id`.
        (unsafe { libc::syscall(libc::SYS_io_setup, DEPTH, &raw mut id) } == 0).then(|| Context(id))
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: The context exists, and is not used again.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.0) };
    }
}

/// Performs `reads`, each of which is a file, an offset and a length, and waits for all of them. They are widened to
/// multiples of `unit` bytes. The result is `None` for each read that has failed or could not be started.
pub(super) fn read_all(reads: &[(File, u64, usize)], unit: usize) -> Vec<Option<Bytes>> {
    let skipped = |offset: u64| (offset % unit as u64) as usize;
    let widened = |offset: u64, len: usize| (skipped(offset) + len).next_multiple_of(unit);
    let total: usize = reads.iter().map(|(_, offset, len)| widened(*offset, *len)).sum();
    let mut buffer = vec![0_u8; total + BLOCK_SIZE];
    let base = buffer.as_mut_ptr();
    let (mut requests, mut start) = (Vec::new(), base.align_offset(BLOCK_SIZE));
    for (file, offset, len) in reads {
        requests.push(Request {
            id: requests.len() as u64,
            descriptor: file.as_raw_fd() as u32,
            address: (base.expose_provenance() + start) as u64,
            len: widened(*offset, *len) as u64,
            offset: offset - skipped(*offset) as u64,
            ..Request::default()
        });
        start += widened(*offset, *len);
    }
    // SAFETY: The requests name separate parts of `buffer`, which nothing else uses during the call.
    let completions = unsafe { run(&mut requests) }.unwrap_or_default();
    let (buffer, mut results) = (Bytes::from(buffer), vec![None; reads.len()]);
    for Completion { id, result, .. } in completions {
        let (request, &(_, offset, len)) = (&requests[id as usize], &reads[id as usize]);
        let start = request.address as usize - base.addr() + skipped(offset);
        results[id as usize] = (result == request.len as i64).then(|| buffer.slice(start..start + len));
    }
    results
}

/// Submits `requests`, and returns the completions of those that the kernel has accepted. No read is in flight
/// afterwards, even if the result is `None`.
///
/// # Safety
///
/// The memory that the requests name must be valid for writes, and must not be accessed during the call.
unsafe fn run(requests: &mut [Request]) -> Option<Vec<Completion>> {
    let context = CONTEXT.take().or_else(Context::new)?;
    let pointers: Vec<*mut Request> = requests.iter_mut().map(std::ptr::from_mut).collect();
    // SAFETY: The pointers are valid, and the caller provides the memory into which the kernel reads.
    let accepted =
        unsafe { libc::syscall(libc::SYS_io_submit, context.0, pointers.len(), pointers.as_ptr()) };
    let (mut completions, mut done) = (vec![Completion::default(); accepted.max(0) as usize], 0);
    while done < completions.len() {
        let (rest, no_timeout) = (&mut completions[done..], std::ptr::null::<libc::timespec>());
        // SAFETY: The call writes at most `rest.len()` completions to `rest`.
        let count = unsafe {
            libc::syscall(
                libc::SYS_io_getevents,
                context.0,
                rest.len(),
                rest.len(),
                rest.as_mut_ptr(),
                no_timeout,
            )
        };
        if count < 0 && io::Error::last_os_error().kind() != io::ErrorKind::Interrupted {
            return None;
        }
        done += count.max(0) as usize;
    }
    CONTEXT.set(Some(context));
    Some(completions)
}
