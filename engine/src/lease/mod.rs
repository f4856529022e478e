//! Leases, which delete their attached keys unless a client keeps them alive.
//!
//! The durable state of a lease is small: its existence, its TTL and the keys attached to it. It is
//! replicated through the Raft log like any write. `mvcc::store` writes it to the index (`record`) in the
//! transaction that changes it, so opening a store reads the leases but no keys.
//!
//! Expiry times are known only to the leader and are never stored (`lessor`). A renewal is therefore one
//! map lookup and touches neither the log nor the index. Applying an entry never decides that a lease has
//! expired. Instead, the leader proposes a revocation, and all members delete the same keys at the same log
//! position.
//!
//! `ids` generates lease IDs. The design, the limits and the expiry rate follow etcd's `server/lease`.

pub(crate) mod changes;
pub(crate) mod ids;
pub(crate) mod lessor;
pub(crate) mod record;

pub use lessor::{LEASE_CHECKPOINT_INTERVAL, LeaderRound, Lessor, LessorStats, Renewal, RenewalBlocker};
pub use record::{Lease, TTL_MAX, parse_row, row};
