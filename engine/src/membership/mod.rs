//! Cluster membership as replicated state.
//!
//! The `raft` crate tracks only member IDs and voting rights (`raft/src/confchange.rs`). This module adds
//! names and URLs. They are changed by the same configuration change entries (`change`), held in
//! [`ClusterMembers`], and stored as rows of the index (`record`). [`id`] computes member and cluster IDs.
//! The cluster's own `attributes`, which include its `version`, are changed and stored in the same way.
//! [`join`] has the requests with which a new host brings about such changes by itself.
//!
//! As in etcd, a change is validated twice. Before proposing it, the leader checks that it is safe given the
//! members that it can reach (`guards`). When it is applied, every member runs the same deterministic check
//! ([`ClusterMembers::check`]).

pub(crate) mod attributes;
pub(crate) mod change;
mod cluster_members;
pub(crate) mod guards;
pub mod id;
pub mod join;
pub(crate) mod record;
mod rejection;
pub(crate) mod version;

pub use attributes::{ClusterAttributes, Founding, FoundingId, Origin};
pub use change::{MemberChange, MemberProposal};
pub use cluster_members::ClusterMembers;
pub use record::MemberRow;
pub use rejection::ChangeRejection;
pub use version::{ClusterVersion, EntryType, TooOld, VersionSupport};
