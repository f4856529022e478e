//! Other cores that serve clients: reads and watchers from what the state core has published, without asking it.
//!
//! An [`Outpost`] lives on such a core. It reads the same pages of the index as the state core (`map::Reader`) and has
//! [`Records`](crate::mvcc::history::Records) of its own, which follow the history. What it cannot know by itself it asks
//! for: the index of a linearizable read, and what it finds cold. Everything else (writes, leases, members) its core passes
//! on as a client of the state core would.
//!
//! ```text
//!   another core                                    state core
//!   Outpost ── visit ─► Visit (a Backend)           Outposts, inside of the replica
//!      │  asks ───────────── Wire ────────────► advance
//!      │  news, answers ◄─── Wire ────────────── tell, before each publication
//!      └─ floor ──────────── Wire ────────────► what reclaim leaves alone
//! ```
//!
//! # Why an answer is never older than it may be
//!
//! 1. The state core puts news into the wire, and then publishes the version that they belong to. An outpost pins a version,
//!    and then takes the news: its records reach at least as far as its index.
//! 2. What tells a read to go on is taken out of the wire *before* the version is pinned that it is served from.
//! 3. As long as one member votes and leads, whatever was answered is published. `Wire::sure` says so, and is looked at
//!    after the version was pinned; it is taken back before this member's vote can leave.
//!
//! # Why nothing is reclaimed under a reader
//!
//! A visit first writes down the compaction it knows of as its floor, then pins the newest version. The state core publishes
//! a compaction first, and then looks at the floors. One of both comes first (each has a fence between its two steps): so
//! either reclaim stays below the floor, or the visit sees the compaction and reads nothing below it.

// What a front needs of the member behind it.
mod backend;

// What reclaim leaves alone for readers.
mod watermark;

// What both sides write to.
mod mailbox;

// The side of the other core.
mod reader;

// The side of the state core.
mod publisher;

pub use backend::{Backend, Host, Standing};
pub(crate) use publisher::Outposts;
pub use reader::{Outpost, Visit};
pub use watermark::Floor;
