//! Read views, with which frontend threads serve reads and watches without involving the replica thread.
//!
//! The *replica thread* owns the [`Replica`](super::Replica). Each *frontend thread* serves client
//! connections and owns a [`ReadView`]. The view reads the same index pages as the replica, through a
//! `pager::Reader`. It keeps its own [`Records`](crate::mvcc::history::Records), the directory of the
//! history, which it updates from the *deltas* that the replica thread sends. It sends a request to the
//! replica thread only for a read index or after a cache miss. The frontend thread forwards all other calls
//! (writes, leases, membership) to the replica thread as a client would.
//!
//! ```text
//!   frontend thread                                 replica thread
//!   ReadView ── pin ─► ReadGuard (a ReadStore)      ViewPublisher, inside the replica
//!      │  requests ───────── Mailbox ─────────► served in the next iteration
//!      │  deltas, replies ◄─ Mailbox ────────── deltas are sent before each publication
//!      └─ watermark ──────── Mailbox ─────────► limits reclaim
//! ```
//!
//! # Reads are never too old
//!
//! 1. The replica thread puts deltas into the mailbox and then publishes the version that they belong to. A
//!    view pins a version and then takes the deltas. Its records therefore reach at least as far as its
//!    index.
//! 2. The reply that resumes a read is taken from the mailbox *before* the version that serves the read is
//!    pinned.
//! 3. While the member is the leader and the only voter, every acknowledged write is published, so a
//!    linearizable read needs no read index. A flag in the mailbox signals this. The view checks the flag
//!    after pinning a version, and the replica thread clears it before this member's vote can be sent.
//!
//! # Reads are authorized against the version that they read
//!
//! New users and roles are put into the mailbox before the version that they belong to is published, like
//! deltas, and the version names their generation. Simple tokens are in a table that all threads share, which
//! is also updated before the version is published. A change is acknowledged after that, so it is in effect
//! for every request that arrives later, on any thread.
//!
//! # Nothing is reclaimed under a reader
//!
//! A view first stores the newest compaction revision that it knows as its watermark, and then pins the
//! newest version. The replica thread first publishes a compaction, and then reads the watermarks. Each side
//! has a fence between its two steps, so at least one sees the other's first step. Either reclaim stays below
//! the watermark, or the view sees the compaction and reads nothing below it.

mod backend;
mod mailbox;
mod publisher;
mod reader;
mod recent_auth;

pub use backend::{MemberStatus, ReadStore, StartupPhase, StoreHandle};
pub(super) use publisher::ViewPublisher;
pub use reader::{ReadGuard, ReadView};
