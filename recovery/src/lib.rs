//! What Kontiki's tools do with the data of a member that is not running.

#![forbid(unsafe_code)]

pub mod plan;
pub mod source;
