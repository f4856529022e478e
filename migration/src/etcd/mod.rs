//! Reads the files of an etcd member, which may be running. Nothing here writes.
//!
//! | module | responsibility |
//! |---|---|
//! | `member` | the state of a whole member, in Kontiki's terms |
//! | `database`, `segments`, `membership`, `v2_store` | its four parts: the bbolt file, the WAL's files, Raft's configuration and the v2 store |
//! | `inspect` | the readers of the WAL on bytes, for the fuzz target |
//! | `ambiguity` | the entries that etcd may have applied differently |
//! | `entry` | the conversion of one entry |
//! | `wal`, `snap_file`, `messages` | the formats of the WAL and the `.snap` files, and etcd's protobuf messages, which a rollback writes too |
//! | `pinned`, `confirm` | consistent reads while etcd writes |

pub(crate) mod ambiguity;
pub(crate) mod confirm;
pub(crate) mod database;
pub(crate) mod entry;
pub(crate) mod inspect;
pub(crate) mod member;
mod membership;
pub(crate) mod messages;
mod pinned;
pub(crate) mod segments;
mod snap_file;
mod v2_store;
pub(crate) mod wal;

#[cfg(test)]
mod tests;
