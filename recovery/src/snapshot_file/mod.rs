//! Reads etcd's snapshot file, whether etcd or Kontiki has written it.
//!
//! - [`read`] parses the file, which is a bbolt database followed by its SHA-256.
//! - [`restore`] creates a data directory from it.
//! - [`status`] computes the numbers that `etcdutl snapshot status` prints.
//! - [`compare`] compares it with the store that a migration has prepared.
//!
//! A running member only writes such files, so the page format and the writer are in [`engine::snapshot::bbolt`].

pub mod compare;
pub mod read;
pub mod restore;
pub mod status;
