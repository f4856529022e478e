//! Probes that each determine one property of the host.
//!
//! - [`ring`]: whether this process can use io_uring.
//! - [`limits`]: the limits on locked memory and open files.
//! - [`memory`]: the amount of memory available to the process.
//! - [`direct`]: whether a directory supports direct I/O, and with which alignment.
//! - [`cpus`]: the usable CPUs, and the one that handles the disk's interrupts.
//! - [`flush`]: the latency of a durable write, with `O_DSYNC` and with `fdatasync`.

pub mod ring;

pub mod limits;

pub mod memory;

pub mod direct;

pub mod cpus;

pub mod flush;

#[allow(unsafe_code)]
mod ring_driver;
