//! The storage layer of Kontiki: the disk interface, the write-ahead log, and the pages of the index.
//!
//! This crate makes bytes durable, and finds out after a crash or a disk fault which of them can be trusted.
//! It knows nothing of keys, leases or requests. The `engine` crate builds the key-value store and the
//! replica on top of it. From the `raft` crate it takes only member IDs and the mechanism for seeded bugs.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`disk`] | The operations on a data directory, their guarantees, and the backends that run them. |
//! | [`wal`] | Makes Raft entries and votes durable, and recovers them at startup. |
//! | [`pager`] | Shares the pages of the index between threads, and writes checkpoints of them. |
//! | [`deletion`] | Deletes a durable file, given evidence that a better copy exists. |
//! | [`field`] | Reads the integer fields of on-disk formats. |
//! | [`sched`] | Divides the time of an event loop among requests and background work. |
//! | [`shell`] | Quotes the words of the commands that messages advise. |
//! | [`seeded`](mod@seeded) | Lists the deliberate bugs that test the simulator. |
//!
//! The WAL and the pager are sans-IO state machines. They return a [`disk::Op`] for each read or write that
//! they need, and are later given its [`disk::Outcome`]. The server runs these operations on real files. The
//! simulator runs them on a [`disk::mem::MemDisk`], which can reorder them, fail them and lose power. The
//! glossary, `docs/internals/glossary.md`, defines the terms that are specific to Kontiki.
//!
//! # Unsafe code
//!
//! The pager shares pages through raw pointers, and two modules of [`disk`] make system calls that have no
//! safe wrapper. Keeping this code here lets the `engine` crate forbid unsafe code.
//!
//! # Inlining
//!
//! A build without link-time optimization does not reliably inline a function into another crate. The small
//! functions that the engine calls for each page, key or request are therefore marked `#[inline]`.

pub mod deletion;
pub mod disk;
pub mod field;
pub mod pager;
pub mod sched;
pub mod seeded;
pub mod shell;
pub mod wal;
