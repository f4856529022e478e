//! What Kontiki's tools do with the data of a member that is not running.

#![forbid(unsafe_code)]

pub mod offline;
pub mod plan;
mod replay;
pub mod snapshot_file;
pub mod source;
mod store;
