//! The exit statuses of the subcommands.
//!
//! Status 0 means that everything asked for was done. A failure has status 1, and a usage error has status 2.
//! The server has its own statuses.

/// The status of a command that did only a part of what was asked for, and has said which part is missing.
pub(crate) const PARTIAL: u8 = 3;
