//! Reads the files of an etcd member, which may be running. Nothing here writes.
//!
//! | module | responsibility |
//! |---|---|
//! | `source` | the state of a whole member, in Kontiki's terms |
//! | `ambiguity` | the entries that etcd may have applied differently |
//! | `entry` | the conversion of one entry |
//! | `wal`, `messages` | the format of the WAL, and etcd's protobuf messages, which a rollback writes too |
//! | `pinned`, `confirm` | consistent reads while etcd writes |

pub(crate) mod ambiguity;
pub(crate) mod confirm;
pub(crate) mod entry;
pub(crate) mod messages;
mod pinned;
pub(crate) mod source;
pub(crate) mod wal;
