//! Raft consensus as a state machine that does no I/O.
//!
//! This crate decides the order of opaque log entries among the members of a cluster. It follows Diego
//! Ongaro's thesis, "Consensus: Bridging Theory and Practice" (2014); section numbers in the comments refer
//! to that text. It has no clock, disk, socket or thread, and its random numbers come from a seed. The caller
//! supplies events and carries out the resulting work, so the server and the simulator run the same code.
//!
//! The glossary, `docs/internals/glossary.md`, defines the terms that are specific to Kontiki.
//!
//! # Driving a member
//!
//! Create a [`Raft`] with [`Raft::bootstrap`] for a new cluster, or with [`Raft::new`] after a restart or to
//! join an existing cluster. After every input, poll each output until it returns `None`.
//!
//! 1. **Provide input.** Call [`tick`](Raft::tick) once per heartbeat interval, [`step`](Raft::step) for each
//!    incoming message, and [`propose`](Raft::propose) or [`read_index`](Raft::read_index) for each batch of
//!    requests. These calls never block, and a call that fails has no partial effect.
//! 2. **Write.** [`poll_append`](Raft::poll_append) returns everything that must become durable as one
//!    [`Append`] with an increasing [`LogPosition`]. Write them in that order; several may be in flight. Call
//!    [`persisted(p)`](Raft::persisted) when *all* writes up to `p` are durable.
//! 3. **Send.** [`poll_message`](Raft::poll_message) returns only messages that are safe to send now. A
//!    leader sends entries while it is still writing them. Acknowledgements, rejections, votes and vote
//!    requests are held until the write that they depend on is durable, so steps 2 and 3 can run in either
//!    order.
//! 4. **Apply.** [`poll_committed`](Raft::poll_committed) returns each committed entry once, in order, even
//!    while earlier entries are still being applied. An entry can be committed before it is durable on this
//!    member, so state derived from it must not reach the disk before the entry does. Pass membership changes
//!    to [`apply_conf_change`](Raft::apply_conf_change), then report progress with
//!    [`applied`](Raft::applied).
//! 5. **Read.** [`poll_read`](Raft::poll_read) confirms batches of linearizable reads. Serve them once the
//!    returned index has been applied.
//! 6. **Compact.** [`compact`](Raft::compact) discards applied entries from the log. A follower that still
//!    needs them is reported by [`poll_snapshot_request`](Raft::poll_snapshot_request).
//! 7. **Evict.** Optionally, [`evict`](Raft::evict) drops applied entries from memory but keeps them in the
//!    log. [`poll_entry_read`](Raft::poll_entry_read) asks for them when a follower needs them.
//!
//! [`Config`] holds the limits on memory use. A proposal that exceeds them is rejected with
//! [`ProposeError::TooManyRequests`], and no input makes an output grow without a bound.
//!
//! # Failures
//!
//! A member survives a crash at any point, provided that [`Restored`] then contains at least the writes that
//! were reported as persisted. If the disk has lost some of them, the member restarts in a *recovering* state
//! in which it does not count toward a quorum; see [`Restored::recovering`].
//!
//! Data from a peer or from the disk is validated, and invalid data results in an error. A violation of
//! Raft's own invariants causes a panic that prints the values, because stopping is safer than an incorrect
//! result.
//!
//! # Example
//!
//! A single voter elects itself and commits a proposal:
//!
//! ```
//! use bytes::Bytes;
//! use raft::{ConfChange, Config, EntryKind, MemberId, Raft};
//!
//! /// Completes all writes, applies all committed entries, and returns the commands among them.
//! fn drive(raft: &mut Raft) -> Vec<Bytes> {
//!     let mut commands = Vec::new();
//!     loop {
//!         if let Some(write) = raft.poll_append() {
//!             // A real caller first makes `write` durable, and also sends messages to its peers.
//!             raft.persisted(write.position);
//!         } else if let Some(entries) = raft.poll_committed(u64::MAX) {
//!             for entry in entries {
//!                 if entry.kind == EntryKind::ConfChange {
//!                     raft.apply_conf_change(&ConfChange::decode(&entry.data).unwrap());
//!                 } else if !entry.data.is_empty() {
//!                     commands.push(entry.data);
//!                 }
//!                 raft.applied(entry.index);
//!             }
//!         } else {
//!             return commands;
//!         }
//!     }
//! }
//!
//! let id = MemberId(1);
//! let mut raft = Raft::bootstrap(Config::new(id, 42), [(id, Bytes::new())])?;
//!
//! // The member becomes leader once its vote for itself is durable.
//! raft.campaign();
//! drive(&mut raft);
//! assert!(raft.is_leader());
//!
//! let proposed = raft.propose([Bytes::from("put a 1")])?;
//! assert_eq!(drive(&mut raft), [Bytes::from("put a 1")]);
//! assert_eq!(raft.commit_index(), proposed.last);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Source layout
//!
//! | Modules | Contents |
//! |---|---|
//! | `types`, `message` | terms, indexes, entries, and the messages between members |
//! | `config`, `restore` | the settings and the stored state from which a member starts |
//! | `raft`, `step` | the [`Raft`] type, and the dispatch of incoming messages |
//! | `election`, `propose`, `replicate`, `confchange`, `read_index` | the protocol rules |
//! | `follower_commit` | commits on a follower that precede the leader's |
//! | `evicted` | entries that are only in the WAL, and their reads for lagging followers |
//! | `recovery` | the state of a member that has lost acknowledged data |
//! | `divergence` | the detection of committed entries that the cluster lacks |
//! | `log`, `progress`, `inflights`, `quorum`, `random` | the data structures that the rules use |
//! | `outbox`, `status` | pending outputs, and diagnostics |
//! | [`seeded`](mod@seeded) | deliberate bugs for testing the simulator |
//! | `cases` | a macro for table-driven tests |

#![forbid(unsafe_code)]

#[cfg_attr(test, macro_use)]
mod cases;

mod confchange;
mod config;
mod divergence;
mod election;
mod evicted;
mod failover;
mod follower_commit;
mod inflights;
mod log;
mod lost_state;
mod message;
mod outbox;
mod progress;
mod propose;
mod quorum;
mod raft;
mod random;
mod read_index;
mod recovery;
mod replicate;
mod restart;
mod restore;
pub mod seeded;
mod status;
mod step;
mod types;

pub use crate::confchange::{ConfChange, ConfChangeError, ConfChangeOp, MalformedConfChange};
pub use crate::config::{Config, ConfigError};
pub use crate::election::TransferError;
pub use crate::evicted::EntryRead;
pub use crate::failover::Evidence;
pub use crate::message::{AppendOutcome, Message, Payload};
pub use crate::outbox::Append;
pub use crate::progress::ProgressState;
pub use crate::propose::{ForwardId, ProposeError, Proposed};
pub use crate::raft::{Raft, Role};
pub use crate::read_index::{ReadError, ReadState};
pub use crate::recovery::RecoveryTarget;
pub use crate::restore::{RestoreError, Restored};
pub use crate::status::{FollowerStatus, Status};
pub use crate::step::StepError;
pub use crate::types::{
    ConfState, Entry, EntryKind, HardState, LogIndex, LogPosition, MemberId, ReadRound, SnapshotMeta, Term,
};
