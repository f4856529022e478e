//! Kontiki's extension of `Maintenance.Status`, with which a client asks for the founding of the cluster.
//!
//! Protobuf ignores unknown fields, so etcd accepts the request and responds without the founding. Other clients
//! do not ask, and get etcd's response byte for byte.

use prost::Message;

/// A `StatusRequest` with one more field.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct FoundingRequest {
    /// Whether the response should have [`FoundingResponse::founding_id`].
    #[prost(bool, tag = "1000")]
    pub wants_founding: bool,
}

/// The Raft indexes of a `StatusResponse`, and one more field.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct FoundingResponse {
    /// The commit index.
    #[prost(uint64, tag = "5")]
    pub raft_index: u64,
    /// The index of the last applied entry.
    #[prost(uint64, tag = "7")]
    pub raft_applied_index: u64,
    /// The identifier of the founding, or 0 if it is unknown or not settled yet.
    #[prost(fixed64, tag = "1000")]
    pub founding_id: u64,
}
