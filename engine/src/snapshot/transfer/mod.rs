//! A member's whole state, from one that leads to one that is too far behind for its log.
//!
//! ```text
//!   leader                                     follower
//!   pins: revision, compaction, applied  ──►   spool: new files of history, the rest in `incoming`
//!   small tables, then records in order        synced ─► raft hears of it ─► mark in the log, durable
//!                                              ─► `commit` in the spool ─► the member is opened again,
//!                                              and opening builds the index that names the new history
//! ```
//! Records go as they are stored, whole chunks at a time, and the follower packs them into chunks of its own as they
//! arrive: each is written once, and none is read back. Writes go on meanwhile: what comes after the pin is in the
//! leader's log.
//!
//! A piece names where it begins and where the next one does ([`Piece::at`], [`Piece::behind`]), so that one that was
//! lost is sent again, and a connection that broke goes on where it was. Whatever happens before the meta page of the
//! new index is durable leaves the old state whole; a spool without its commit is thrown away.

// Pieces as bytes.
pub mod chunk;

// Records without their values.
pub mod hint;

// Pieces into files.
pub mod spool;

// Hints, in order, into an index.
pub mod build;

// The files into a store.
pub mod install;

#[cfg(test)]
mod tests;

pub use chunk::{Head, Piece};
