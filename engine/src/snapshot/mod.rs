//! Exports and imports the complete state of a member.
//!
//! There are two kinds of snapshot, with different formats:
//!
//! - [`bbolt`] writes etcd's snapshot file. It serves `etcdctl snapshot save`, and is the way to move data between
//!   etcd and Kontiki. The `recovery` crate reads and restores such files.
//! - `transfer` implements Raft snapshots, which a leader sends to a follower that is too far behind to
//!   catch up from the log. They use Kontiki's own record format.
//!
//! Both kinds of import, and a salvage, create the new store with a [`StoreBuilder`].

pub mod bbolt;
pub(crate) mod builder;
pub(crate) mod transfer;

pub use builder::hint::Hint;
pub use builder::{BuildError, NewIndex, StoreBuilder};
pub use transfer::install::install;
pub use transfer::{SnapshotChunk, SnapshotHeader};
