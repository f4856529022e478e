//! Kontiki's extension of `Maintenance.Status`, with which a client asks which members cannot store and apply.
//!
//! Every user may call `Status`, also on a port that serves only gRPC. As with [`founding`](super::founding), etcd
//! ignores the additional field of the request, and other clients get etcd's response byte for byte. The `errors`
//! of that response are not used, because tools take them as a sign that the responding member is unhealthy.

use prost::Message;
use serde::{Deserialize, Serialize};

/// A `StatusRequest` with one more field.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct HealthRequest {
    /// Whether the response should have the fields of [`HealthResponse`].
    #[prost(bool, tag = "1001")]
    pub wants_health: bool,
}

/// The fields that are added to a `StatusResponse`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct HealthResponse {
    /// The responding member, and each peer from which it has a recent report. etcd lists none.
    #[prost(message, repeated, tag = "1001")]
    pub members: Vec<MemberHealth>,
    /// A random number that tells two processes with the same member ID apart. It is 0 for etcd.
    #[prost(fixed64, tag = "1002")]
    pub process_id: u64,
    /// The identifier of the cluster's [`founding`](super::founding), which may be provisional, or 0 if it is unknown.
    #[prost(fixed64, tag = "1003")]
    pub founding_id: u64,
    /// The index of the last Raft entry that the responding member has on its disk. It may have applied later ones.
    #[prost(uint64, optional, tag = "1004")]
    pub durable_index: Option<u64>,
}

/// The health that one member has reported about itself.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct MemberHealth {
    /// The member's ID.
    #[prost(uint64, tag = "1")]
    pub member_id: u64,
    /// The cause, if the member is stuck.
    #[prost(message, optional, tag = "2")]
    pub stuck: Option<StuckReport>,
    /// Whether the member is fetching lost or damaged data from the others.
    #[prost(bool, tag = "3")]
    pub is_repairing: bool,
}

impl MemberHealth {
    /// Returns whether the member can store and apply entries, so that a quorum can count on it.
    pub fn is_working(&self) -> bool {
        self.stuck.is_none() && !self.is_repairing
    }
}

/// The reason why a member is stuck. It includes the texts, so that a reader needs no list of the causes.
#[derive(Clone, PartialEq, Eq, Message, Serialize, Deserialize)]
pub struct StuckReport {
    /// The name of the cause, such as `disk_full`, as in the metric `kontiki_member_stuck`.
    #[prost(string, tag = "1")]
    pub cause: String,
    /// A clause that describes the cause, such as `the disk is full`.
    #[prost(string, tag = "2")]
    pub description: String,
    /// A sentence that says what the operator should check.
    #[prost(string, tag = "3")]
    pub remedy: String,
}
