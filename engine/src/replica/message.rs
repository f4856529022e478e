//! The messages that replicas exchange, and the queue of outgoing ones.
//!
//! The transport may lose, duplicate, delay and reorder messages, and the replica tolerates all of that. The
//! transport is responsible for encoding messages and for rejecting members of other clusters.

use std::collections::VecDeque;

use bytes::Bytes;
use raft::{ConfChange, Raft, Term};

use crate::error::ApiError;
pub use crate::lease::lessor::LeaseTimes;
use crate::mvcc::hash::KvHash;
use crate::types::{LeaseId, MemberId, Revision, Seq};

/// A message from one replica to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// A Raft message. This includes forwarded proposals and read index requests.
    Raft(raft::Message),
    /// A lease request to the leader, which alone knows the remaining TTLs, or the leader's response.
    Lease {
        /// The member ID of the sender.
        from: MemberId,
        /// The member ID of the recipient.
        to: MemberId,
        /// The ID that the requesting member chose. The response repeats it.
        request_id: u64,
        /// The request or response.
        body: LeaseBody,
    },
    /// A message about cluster membership.
    Membership {
        /// The member ID of the sender.
        from: MemberId,
        /// The member ID of the recipient.
        to: MemberId,
        /// The content of the message.
        body: MembershipBody,
    },
    /// A request or response of the corruption check.
    Hash {
        /// The member ID of the sender.
        from: MemberId,
        /// The member ID of the recipient.
        to: MemberId,
        /// The ID that the requesting member chose. An odd ID requests the hash of a compaction, and an even
        /// ID the hash of a revision. The response repeats it.
        request_id: u64,
        /// The request or response.
        body: HashBody,
    },
    /// Part of the transfer of a Raft snapshot to a member that is too far behind to catch up from the log.
    Snapshot {
        /// The member ID of the sender.
        from: MemberId,
        /// The member ID of the recipient.
        to: MemberId,
        /// The ID that the leader chose for the transfer.
        request_id: u64,
        /// A chunk or an acknowledgement.
        body: SnapshotBody,
    },
}

/// The content of a snapshot transfer message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotBody {
    /// One chunk of the snapshot, from the leader.
    Chunk {
        /// Raft's snapshot message, which the recipient passes to its Raft once it has every chunk.
        meta: raft::Message,
        /// The estimated disk space that the whole snapshot needs, in bytes, or 0 if it is not known.
        size_bytes: u64,
        /// An encoded [`SnapshotChunk`](crate::snapshot::transfer::SnapshotChunk).
        bytes: Bytes,
    },
    /// Acknowledges the header and all records before this sequence number. Zero means that the recipient
    /// does not have the header. The position of a probe means that it has every chunk, but has not made them
    /// durable yet.
    Ack(Seq),
    /// Ends the transfer, because the snapshot does not fit on the recipient's disk.
    NoSpace(SpaceShortage),
    /// Asks the leader for a snapshot, because the sender's index or history is damaged.
    Request,
}

/// The disk space that a snapshot needs, and the space that its recipient has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceShortage {
    /// The estimated size of the snapshot, in bytes. It is not zero.
    pub needed_bytes: u64,
    /// The free space before the transfer, in bytes. It exceeds `needed_bytes` if the disk has filled up
    /// during a transfer all the same.
    pub free_bytes: u64,
}

/// The content of a membership message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipBody {
    /// Forwards a membership change to the leader. The leader responds only if it rejects the change.
    Change {
        /// The term of the intended leader. A leader of any other term ignores the message.
        term: Term,
        /// The request ID, which the sender never uses for another request.
        request_id: u64,
        /// The change, with names and URLs encoded in its context.
        change: ConfChange,
    },
    /// Reports that the leader will not propose a forwarded change.
    ///
    /// With request ID zero, it is instead a notice that older versions ignore. [`ApiError::NoSpace`] then reports
    /// that the sender's disk is full, and [`ApiError::Compacted`] that it has room.
    /// [`ApiError::BadLeaderTransferee`] declines a leader transfer.
    Rejected {
        /// The request ID of the change.
        request_id: u64,
        /// The error to return to the client.
        error: ApiError,
    },
    /// Checks whether the sender is still a member. The recipient responds only if it is not.
    Probe,
    /// Informs the recipient that it has been removed. It is the response to any message from a removed
    /// member.
    Removed,
}

impl MembershipBody {
    /// Reports to the leader that the sender's disk is full. No request has ID zero, so older versions ignore
    /// it.
    pub(super) const DISK_FULL: MembershipBody =
        MembershipBody::Rejected { request_id: 0, error: ApiError::NoSpace };

    /// Reports that the sender's disk is no reason to keep the NOSPACE alarm.
    pub(super) const DISK_HAS_ROOM: MembershipBody =
        MembershipBody::Rejected { request_id: 0, error: ApiError::Compacted };

    /// Tells the leader that the sender will not take over, so that it can try another voter at once.
    pub(super) const TRANSFER_DECLINED: MembershipBody =
        MembershipBody::Rejected { request_id: 0, error: ApiError::BadLeaderTransferee };
}

/// The content of a corruption check message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashBody {
    /// Requests the recipient's hash at this revision. The recipient responds once it has computed the hash.
    Request(Revision),
    /// The requested hash, or `None` if the revision has been compacted or the sender's store is unverified.
    Response(Option<KvHash>),
}

impl HashBody {
    /// Requests the hash of the recipient's current revision, once it has applied the entry whose index is
    /// half the request ID.
    pub const CURRENT_REVISION: HashBody = HashBody::Request(Revision(0));
}

/// The content of a lease message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseBody {
    /// Requests the TTLs of a lease from the leader.
    Request {
        /// The ID of the lease.
        id: LeaseId,
        /// Whether to renew the lease first.
        renew: bool,
    },
    /// The TTLs of the lease, or `None` if the lease does not exist.
    Response(Option<LeaseTimes>),
}

impl Message {
    /// Returns the member ID of the sender.
    pub fn from(&self) -> MemberId {
        match self {
            Message::Raft(message) => message.from,
            Message::Lease { from, .. }
            | Message::Membership { from, .. }
            | Message::Hash { from, .. }
            | Message::Snapshot { from, .. } => *from,
        }
    }

    /// Returns the member ID of the recipient.
    pub fn to(&self) -> MemberId {
        match self {
            Message::Raft(message) => message.to,
            Message::Lease { to, .. }
            | Message::Membership { to, .. }
            | Message::Hash { to, .. }
            | Message::Snapshot { to, .. } => *to,
        }
    }

    /// Returns whether this kind of message is sent only by a leader.
    pub(super) fn is_from_leader(&self) -> bool {
        match self {
            Message::Raft(message) => {
                matches!(message.payload, raft::Payload::Append { .. } | raft::Payload::Heartbeat { .. })
            }
            Message::Snapshot { body, .. } => matches!(body, SnapshotBody::Chunk { .. }),
            Message::Lease { .. } | Message::Membership { .. } | Message::Hash { .. } => false,
        }
    }

    /// Returns the number of entries if this is a Raft append. An append without entries only updates the
    /// commit index.
    pub fn appended_entry_count(&self) -> Option<usize> {
        match self {
            Message::Raft(raft::Message { payload: raft::Payload::Append { entries, .. }, .. }) => {
                Some(entries.len())
            }
            _ => None,
        }
    }

    /// Returns whether the transport should send this message ahead of bulk data. Urgent messages are small
    /// and lose their value when they are late.
    pub fn is_urgent(&self) -> bool {
        match self {
            Message::Raft(message) => message.payload.is_urgent(),
            Message::Lease { .. } | Message::Membership { .. } | Message::Hash { .. } => true,
            Message::Snapshot { .. } => false,
        }
    }
}

/// The outgoing messages that do not come from Raft, in one queue per kind.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    local_id: MemberId,
    lease: VecDeque<Message>,
    membership: VecDeque<Message>,
    hash: VecDeque<Message>,
    snapshot: VecDeque<Message>,
}

impl Outbox {
    pub fn new(local_id: MemberId) -> Outbox {
        Outbox { local_id, ..Outbox::default() }
    }

    pub fn send_lease(&mut self, to: MemberId, request_id: u64, body: LeaseBody) {
        self.lease.push_back(Message::Lease { from: self.local_id, to, request_id, body });
    }

    pub fn send_membership(&mut self, to: MemberId, body: MembershipBody) {
        self.membership.push_back(Message::Membership { from: self.local_id, to, body });
    }

    pub fn send_hash(&mut self, to: MemberId, request_id: u64, body: HashBody) {
        self.hash.push_back(Message::Hash { from: self.local_id, to, request_id, body });
    }

    pub fn send_snapshot(&mut self, to: MemberId, transfer_id: u64, body: SnapshotBody) {
        self.snapshot.push_back(Message::Snapshot { from: self.local_id, to, request_id: transfer_id, body });
    }

    /// Queues a Raft message that the snapshot sender had to take out of Raft to reach the one behind it.
    pub fn send_displaced(&mut self, message: raft::Message) {
        self.snapshot.push_back(Message::Raft(message));
    }

    /// Returns the next message. Lease and membership messages come first, then Raft's, then hashes, then
    /// snapshots.
    pub fn poll(&mut self, raft: &mut Raft) -> Option<Message> {
        self.lease
            .pop_front()
            .or_else(|| self.membership.pop_front())
            .or_else(|| raft.poll_message().map(Message::Raft))
            .or_else(|| self.hash.pop_front())
            .or_else(|| self.snapshot.pop_front())
    }
}
