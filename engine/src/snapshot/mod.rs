//! Exports and imports the complete state of a member.
//!
//! There are two kinds of snapshot, with different formats:
//!
//! - [`bbolt`] writes and reads etcd's snapshot file. It serves `etcdctl snapshot save` and
//!   `kontiki utl snapshot restore`, and is the way to move data between etcd and Kontiki.
//! - [`transfer`] implements Raft snapshots, which a leader sends to a follower that is too far behind to
//!   catch up from the log. They use Kontiki's own record format.
//!
//! Both kinds of import, and a salvage, create the new store with [`build`].

pub mod bbolt;
pub(crate) mod build;
pub(crate) mod transfer;

pub use build::hint::Hint;
pub use build::{BuildError, NewIndex, StoreBuilder};
pub use transfer::install::install;
pub use transfer::{SnapshotChunk, SnapshotHeader};
