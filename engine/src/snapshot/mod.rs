//! The store as a bbolt file, which etcd's own tools accept and etcd serves, and the way back.
//!
//! `etcdctl snapshot save` writes down what `Maintenance.Snapshot` streams: an image of etcd's database file and its
//! SHA-256. Ours is written as it is sent, front to back, without a file and in bounded memory. The format wants to know
//! at its beginning where it ends, so the walk over the rows is made twice at one revision: once to count pages, once
//! to send them.
//!
//! This knows the format and what belongs in it; messages and connections are `net`'s. Idea and names:
//! go.etcd.io/bbolt (`page.go`, `meta.go`) and etcd's `server/storage/schema`.

// A member's state for another.
pub mod transfer;

pub mod bbolt;
