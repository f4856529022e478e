//! Probes that each determine one property of the host.
//!
//! - [`ring`]: whether this process can use io_uring.
//! - [`limits`]: the limits on locked memory, open files and address space.
//! - [`threads`]: the number of threads that the process can start.
//! - [`memory`]: the amount of memory available to the process.
//! - [`file_system`]: the type of a directory's file system, and the disk below it.
//! - [`direct`]: whether a directory supports direct I/O, and with which alignment.
//! - [`flush`]: the latency of a durable write, with `O_DSYNC` and with `fdatasync`.

pub mod ring;

pub mod limits;

pub mod memory;

pub mod threads;

pub mod file_system;

pub mod direct;

pub mod flush;

pub(crate) mod cgroup;

#[allow(unsafe_code)]
mod allocator;

#[allow(unsafe_code)]
mod ring_driver;
