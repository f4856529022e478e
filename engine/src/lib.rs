//! The engine of Kontiki, an etcd v3 compatible server.
//!
//! This crate turns a client's write into a durable, replicated and queryable state change. It contains
//! everything between the Raft state machine (the `raft` crate) and the etcd API (the `service` crate).
//! It keeps its data in the WAL and the pages of the [`storage`] crate, and does not depend on gRPC, HTTP or
//! sockets.
//!
//! The components are sans-IO state machines: they take the current time, bytes and I/O completions as input,
//! and return the work that the caller has to perform. File operations are implemented by the backends in
//! [`storage::disk`]. The server and the deterministic simulator therefore run the same code. The entry point
//! for both is [`replica::Replica`], which represents one member of a cluster.
//!
//! The glossary, `docs/internals/glossary.md`, defines the terms that are specific to Kontiki.
//!
//! # The path of a write
//!
//! 1. The caller builds a [`request::Write`] and checks it with [`validate`].
//! 2. The [`replica`] encodes it as a [`command`] and proposes it to Raft.
//! 3. The [WAL](storage::wal) makes the Raft entry durable.
//! 4. Once the entry is committed, [`apply`] executes it against the [`mvcc`] store. The store consists of
//!    the *history*, which holds one record for each version of each key, and the *index*, a B+tree that maps
//!    each key to its newest record. The [pager](storage::pager) manages the pages of the index file.
//! 5. The replica *publishes* the new version of the store, which makes it visible to readers, and returns a
//!    [`response`] or an [`error::ApiError`]. The [`watch`] module delivers the change to watchers.
//!
//! # Example
//!
//! This example opens a cluster of one member on an in-memory disk, writes a key, and reads it back.
//!
//! ```
//! use std::error::Error;
//! use std::time::Instant;
//!
//! use engine::replica::{CallId, Config, Event, Replica, open::open};
//! use engine::request::{Put, Write};
//! use engine::types::MemberId;
//! use storage::disk::mem::MemDisk;
//!
//! /// Advances the replica once, and performs the work that it requests.
//! fn run_once(replica: &mut Replica, disk: &mut MemDisk) -> Result<(), Box<dyn Error>> {
//!     replica.advance(Instant::now())?;
//!     while let Some(work) = replica.poll_work() {
//!         replica.perform_blocking(work, disk)?;
//!     }
//!     Ok(())
//! }
//!
//! // A server chooses the seed and the nonce at random.
//! let (cluster_id, member_id, seed, nonce) = (0xc1, MemberId(1), 7, 1 << 40);
//! let config = Config::new(cluster_id, member_id, seed);
//! let mut disk = MemDisk::new();
//! let mut replica = open(config, &mut disk, None, nonce, Instant::now())?.replica;
//! while !replica.raft().is_leader() {
//!     run_once(&mut replica, &mut disk)?;
//! }
//!
//! let put = Put { key: b"greeting", value: b"hello", ..Put::default() };
//! let request_bytes = put.key.len() + put.value.len();
//! replica.writes_mut().propose(Instant::now(), CallId(1), &Write::Put(put), request_bytes)?;
//! while !matches!(replica.poll_event(), Some(Event::Applied { .. })) {
//!     run_once(&mut replica, &mut disk)?;
//! }
//!
//! // The index maps the key to a sequence number, which identifies its record in the history.
//! let view = replica.view();
//! let version = view.get(b"greeting").expect("the index is in memory").expect("the key exists");
//! let record = view.history.record(version.seq).expect("the record is in memory").unwrap();
//! assert_eq!(record.fields().value, b"hello");
//! # Ok::<(), Box<dyn Error>>(())
//! ```
//!
//! # The interface
//!
//! The public modules are the boundary of this crate, and each public item has one path. All other modules are private,
//! so their files can be rearranged without a change to another crate. To offer one more item, re-export it from the
//! nearest public module, and leave its own module private.
//!
//! The interface has four parts. The simulator and the benchmarks stand in for the users of all of them.
//!
//! **Every user** shares the vocabulary:
//!
//! - [`types`] defines revisions, sequence numbers and other identifiers.
//! - [`request`], [`request_type`], [`response`] and [`error`] are etcd's requests and their results, without protobuf.
//! - [`lease`], [`auth`] and [`membership`] hold the replicated state other than keys. It is stored in the
//!   *metadata tables* of the index.
//!
//! **The server** runs a member:
//!
//! - [`replica::open`] starts a [`replica::Replica`], whose [work](replica::Work) the server performs.
//! - [`replica::message`] and [`replica::handshake`] are what members say to each other. The `peer` crate encodes them,
//!   with the help of [`crc`].
//! - [`replica::force_new_cluster`] and [`quarantine`] change a data directory before the member starts.
//!
//! **The service layer** answers clients:
//!
//! - [`validate`] checks a request, and the [`replica`] takes writes and confirms linearizable reads.
//! - [`replica::view`] gives any thread a published version of the store. [`mvcc::range`], [`mvcc::hash`] and the
//!   read-only transactions of [`apply`] read it, and [`watch`] follows its changes.
//! - [`snapshot::bbolt`] writes it as an etcd snapshot file.
//!
//! **The tools** in the `recovery` and `backup` crates, and the migration from and to etcd, work on stored data without a
//! running replica. They therefore also see its formats:
//!
//! - [`command`], [`checkpoint_meta`], [`mvcc::history`], [`mvcc::index`] and [`wire`] decode what is stored.
//! - [`apply`] applies entries to a [`mvcc::Store`], and [`snapshot`] builds a new one.
//! - [`salvage`] reads what is left of a damaged store.
//! - [`progress`] reports how far such work has come.

#![forbid(unsafe_code)]
// A type in a public signature belongs to the interface, so it needs a public path.
#![warn(unnameable_types)]

pub mod apply;
pub mod auth;
mod caller;
pub mod checkpoint_meta;
pub mod command;
pub mod crc;
pub mod error;
mod key_range;
pub mod lease;
pub mod membership;
pub mod mvcc;
pub mod progress;
pub mod quarantine;
pub mod replica;
pub mod request;
pub mod request_type;
pub mod response;
pub mod salvage;
pub mod snapshot;
mod steps;
pub mod types;
pub mod validate;
pub mod watch;
pub mod wire;

/// With less memory than this, the caches and buffers of a member shrink in proportion.
pub const AMPLE_MEMORY_BYTES: u64 = 1 << 30;
