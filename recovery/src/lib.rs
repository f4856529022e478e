//! The tools that work on the data of a member that is not running.
//!
//! This crate checks a data directory, exports it, chooses among the copies that a cluster has left, and creates a new
//! directory from a snapshot file. These steps decide which data survives a disaster, so they lie below the command
//! line, where the simulator can run them too. Like the [`engine`], they read no clock and open no path: the caller
//! passes in the time, and a [`Disk`](storage::disk::Disk) or a function that reads a file. Unlike the engine's state
//! machines, they block until they are done.
//!
//! Three related things are elsewhere:
//!
//! - What a member does to repair itself when it starts is in the engine, which cannot use this crate. That includes
//!   [`engine::salvage`] and [`engine::replica::force_new_cluster`].
//! - Paths, locks, flags, questions to the operator and output are in the `cli` and `server` crates.
//! - `kontiki undo` works on a running cluster, and is in `cli`.
//!
//! # Modules
//!
//! - [`offline`] verifies and exports the data directory of a stopped member, and reads it for a rollback to etcd.
//! - [`snapshot_file`] reads etcd's snapshot file, and restores a data directory from it.
//! - [`source`] describes a member or a snapshot file as something from which a cluster can be restored.
//! - [`plan`] chooses the source, the members and the revision of a restore, and lists what that loses.
//!
//! Two private modules serve [`offline`]. `store` applies entries to a store and reads it without a replica. `replay`
//! uses that to apply the WAL of a damaged member, so that each entry has the result that it first had.

#![forbid(unsafe_code)]

pub mod offline;
pub mod plan;
mod replay;
pub mod snapshot_file;
pub mod source;
mod store;
