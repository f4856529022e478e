//! Reads the data directory of a stopped member without modifying it.
//!
//! - [`verify`] checks all files for damage.
//! - [`export`] writes the member's data as an etcd snapshot file.
//! - [`rollback`] reads the state from which etcd can continue as the member.
//! - [`peers`] finds the URLs of the other members.
//!
//! All block on a [`Disk`](storage::disk::Disk), which they only list and read. They run the server's startup
//! code on an [`OverlayDisk`](storage::disk::overlay::OverlayDisk), and therefore see the state that the server
//! would start with. `docs/internals/recovery.md#offline-tools` describes the design.

pub mod export;
pub mod peers;
pub mod rollback;
pub mod verify;
mod versions;

#[cfg(test)]
mod tests;
