//! Transfers of Raft snapshots to members that are too far behind to catch up from the leader's log.
//!
//! A snapshot is a header, which contains the metadata tables, followed by the live records of the history in
//! order of sequence number. The leader sends it in chunks, with a sliding window and cumulative
//! acknowledgements. [`send`] is the leader's side and [`receive`] the follower's. `window` is the flow
//! control, and [`repair`] asks for the snapshot that replaces damaged data.
//!
//! The chunk format, the files on the receiving side and the installation are in
//! [`crate::snapshot::transfer`].

pub(super) mod receive;
pub(super) mod repair;
pub(super) mod send;
pub(super) mod transfers;
mod window;
