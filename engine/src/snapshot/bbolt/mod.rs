//! Writes etcd's snapshot file: a bbolt database, called the *image*, followed by its SHA-256.
//!
//! `etcdctl snapshot save` stores the bytes that `Maintenance.Snapshot` streams. Kontiki has no bbolt file to
//! copy, so it generates the image while sending it, front to back, without a temporary file and in bounded
//! memory. etcd's tools accept the result, and etcd can serve it.
//!
//! - [`layout`] defines bbolt's page format, and `tree` packs sorted rows into such pages.
//! - `contents` produces etcd's buckets other than `key`.
//! - `image` combines them into a complete file.
//!
//! The gRPC messages are in the `service` crate. A running member never reads such a file, so the reader and the restore
//! are in the `recovery` crate. The format and its names come from go.etcd.io/bbolt (`page.go`, `meta.go`) and
//! etcd's `server/storage/schema`.

mod contents;
mod image;
pub mod layout;
mod leases;
mod tree;

pub use contents::{BucketRows, SnapshotMetadata, SourceCluster, lease_value, read_source};
pub use image::{DIGEST_LEN, Image};
pub use leases::{LeaseCopy, Leases, read_all_leases};
pub use tree::{PageOutput, TreeWriter};
