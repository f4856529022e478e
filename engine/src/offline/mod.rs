//! Reads the data directory of a stopped member without modifying it.
//!
//! - [`verify`] checks all files for damage.
//! - [`export`] writes the member's data as an etcd snapshot file.
//!
//! Both block on a [`Disk`](crate::disk::Disk), which they only list and read. They run the server's startup
//! code on an [`OverlayDisk`](crate::disk::overlay::OverlayDisk), and therefore see the state that the server
//! would start with. `docs/internals/offline-tools.md` describes the design.

pub mod export;
mod pages;
mod salvaged;
mod store;
pub mod verify;
mod versions;

#[cfg(test)]
mod tests;

/// How far an offline tool has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StageProgress {
    /// A description of the current stage, such as `checking the history`.
    pub stage: &'static str,
    /// The amount of work done in this stage, in the same unit as `total`.
    pub done: u64,
    /// The amount of work in this stage, or 0 if it is not known.
    pub total: u64,
}

/// A callback that receives progress. It is called often, so it must limit its own output.
pub type OnProgress<'a> = &'a mut dyn FnMut(StageProgress);
