//! The storage and replication engine of Kontiki, an etcd v3 compatible server.
//!
//! This crate turns a client's write into a durable, replicated and queryable state change. It contains
//! everything between the Raft state machine (the `raft` crate) and the network protocol (the `net` crate).
//! It does not depend on gRPC, HTTP or sockets.
//!
//! The components are sans-IO state machines: they take the current time, bytes and I/O completions as input,
//! and return the work that the caller has to perform. File and io_uring operations are implemented by the
//! backends in [`disk`]. The server and the deterministic simulator therefore run the same code. The entry
//! point for both is [`replica::Replica`], which represents one member of a cluster.
//!
//! # The path of a write
//!
//! 1. The caller builds a [`request::Write`] and checks it with [`validate`].
//! 2. The [`replica`] encodes it as a [`command`] and proposes it to Raft.
//! 3. The [`wal`] makes the Raft entry durable, through the operations defined in [`disk`].
//! 4. Once the entry is committed, [`apply`] executes it against the [`mvcc`] store. The store consists of
//!    the *history*, which holds one record for each version of each key, and the *index*, a B+tree that maps
//!    each key to its newest record. The [`pager`] manages the pages of the index file.
//! 5. The replica *publishes* the new version of the store, which makes it visible to readers, and returns a
//!    [`response`] or an [`error::ApiError`]. The [`watch`] module delivers the change to watchers.
//!
//! # Other modules
//!
//! - [`lease`], [`auth`] and [`membership`] hold the replicated state other than keys. It is stored in the
//!   *metadata tables* of the index.
//! - [`snapshot`] exports and imports the whole store, both as an etcd snapshot file and as a Raft snapshot.
//! - [`types`] defines revisions, sequence numbers and other identifiers.
//! - [`seeded`] lists deliberate bugs that test the simulator.
//!
//! Unsafe code is confined to [`pager`] and to one system call in [`disk`].

pub mod apply;
pub mod auth;
pub mod command;
pub mod disk;
pub mod error;
pub mod lease;
pub mod membership;
pub mod mvcc;
pub mod pager;
pub mod replica;
pub mod request;
pub mod response;
pub mod seeded;
pub mod snapshot;
pub mod types;
pub mod validate;
pub mod wal;
pub mod watch;
