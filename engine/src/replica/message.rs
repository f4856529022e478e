//! The messages that replicas exchange, and the queue of outgoing ones.
//!
//! The transport may lose, duplicate, delay and reorder messages, and the replica tolerates all of that. The
//! transport is responsible for encoding messages and for rejecting members of other clusters.
//!
//! Each variant has one meaning. A request ID or a transfer ID only matches a response to its request, so
//! its value says nothing about the message.

use std::collections::VecDeque;

use bytes::Bytes;
use raft::{ConfChange, LogIndex, Raft, Term};

use super::condition::HealthReport;
pub use crate::lease::lessor::LeaseTimes;
use crate::membership::ChangeRejection;
use crate::mvcc::hash::KvHash;
use crate::types::{LeaseId, MemberId, Revision, Seq};

/// The size from which a message fills several packets on any network, even one with jumbo frames, in bytes.
pub const LARGE_MESSAGE_BYTES: usize = 16 << 10;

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
    /// A message about whether the sender is able to store entries or to lead.
    Health {
        /// The member ID of the sender.
        from: MemberId,
        /// The member ID of the recipient.
        to: MemberId,
        /// The content of the message.
        body: HealthBody,
    },
    /// A request for a hash of the store, or its response. The corruption check and the verification of an
    /// imported or repaired store use these.
    Hash {
        /// The member ID of the sender.
        from: MemberId,
        /// The member ID of the recipient.
        to: MemberId,
        /// The ID that the requesting member chose. The response repeats it.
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
        transfer_id: u64,
        /// The leader's chunk or probe, or the recipient's response.
        body: SnapshotBody,
    },
    /// Asks for a snapshot, because the sender's index or history is damaged. It goes to the leader if there is one.
    SnapshotRequest {
        /// The member ID of the sender.
        from: MemberId,
        /// The member ID of the recipient.
        to: MemberId,
    },
}

/// The content of a snapshot transfer message. The leader sends chunks and probes, and the recipient of the
/// snapshot sends the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotBody {
    /// One chunk of the snapshot.
    Chunk {
        /// Raft's snapshot message, which the recipient passes to its Raft once it has every chunk.
        meta: raft::Message,
        /// The estimated disk space that the whole snapshot needs, in bytes.
        size_bytes: u64,
        /// An encoded [`SnapshotChunk`](crate::snapshot::transfer::SnapshotChunk).
        bytes: Bytes,
    },
    /// Asks a silent recipient how far it has got. The response shows whether chunks were lost.
    Probe {
        /// Raft's snapshot message, by which the recipient recognizes an outdated leader or snapshot.
        meta: raft::Message,
    },
    /// Acknowledges the chunks before this [position](crate::snapshot::transfer::SnapshotChunk::start).
    Ack(Seq),
    /// Responds to a probe: every chunk has arrived, but not all of them are durable yet.
    Syncing,
    /// Reports that the recipient has no data of this transfer. It has missed the header, or has discarded
    /// what it had received.
    UnknownTransfer,
    /// Ends the transfer successfully, because the recipient already has everything in the snapshot.
    Obsolete,
    /// Ends the transfer, because the snapshot does not fit on the recipient's disk.
    Refused(SpaceShortage),
}

/// The disk space that a snapshot needs, and the space that its recipient has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceShortage {
    /// The estimated size of the snapshot, in bytes.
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
    Rejected {
        /// The request ID of the change.
        request_id: u64,
        /// The reason, which determines the error that the client receives.
        reason: ChangeRejection,
    },
    /// Informs the recipient that it has been removed. It is the response to any message from a removed
    /// member, such as its next health report.
    Removed,
}

/// The content of a health message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthBody {
    /// Reports the health of the sender. The report expires unless it is repeated.
    Report(HealthReport),
    /// Tests whether large messages reach the leader, which says so in its next report. The transport pads this
    /// message to [`LARGE_MESSAGE_BYTES`], and sends it behind the forwarded writes.
    Probe,
    /// Tells the followers that their leader has stepped down.
    Resigned,
    /// Reports that the sender's disk is no reason to keep the NOSPACE alarm. The report expires unless it is
    /// repeated.
    DiskHasRoom,
    /// Tells the leader that the sender will not take over, so that it can try another voter at once.
    TransferDeclined,
}

/// The content of a hash message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashBody {
    /// Requests a hash. The recipient sends nothing until it has the hash or knows that it cannot provide it.
    Request(HashOf),
    /// The requested hash.
    Response(KvHash),
    /// Responds that the sender no longer has the revision, or the hash of the compaction.
    Compacted,
    /// Responds that the sender has not verified its own store, so that its hash would prove nothing.
    Unverified,
}

/// The state of which a hash is requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashOf {
    /// The compaction at this revision. Its hash can differ from that of the revision, even if both are
    /// relative to the same earlier compaction.
    Compaction(Revision),
    /// This revision, as clients see it.
    Revision(Revision),
    /// The recipient's current revision, once it has applied the entry at this index.
    AfterIndex(LogIndex),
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
            | Message::Health { from, .. }
            | Message::Snapshot { from, .. }
            | Message::SnapshotRequest { from, .. } => *from,
        }
    }

    /// Returns the member ID of the recipient.
    pub fn to(&self) -> MemberId {
        match self {
            Message::Raft(message) => message.to,
            Message::Lease { to, .. }
            | Message::Membership { to, .. }
            | Message::Hash { to, .. }
            | Message::Health { to, .. }
            | Message::Snapshot { to, .. }
            | Message::SnapshotRequest { to, .. } => *to,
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
            Message::Health { body, .. } => *body != HealthBody::Probe,
            Message::Lease { .. } | Message::Membership { .. } | Message::Hash { .. } => true,
            Message::Snapshot { .. } | Message::SnapshotRequest { .. } => false,
        }
    }
}

/// The outgoing messages that do not come from Raft, in one queue per priority.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    local_id: MemberId,
    lease: VecDeque<Message>,
    membership: VecDeque<Message>,
    health: VecDeque<Message>,
    hash: VecDeque<Message>,
    snapshot: VecDeque<Message>,
}

impl Outbox {
    pub(super) fn new(local_id: MemberId) -> Outbox {
        Outbox { local_id, ..Outbox::default() }
    }

    pub(super) fn send_lease(&mut self, to: MemberId, request_id: u64, body: LeaseBody) {
        self.lease.push_back(Message::Lease { from: self.local_id, to, request_id, body });
    }

    pub(super) fn send_membership(&mut self, to: MemberId, body: MembershipBody) {
        self.membership.push_back(Message::Membership { from: self.local_id, to, body });
    }

    pub(super) fn send_health(&mut self, to: MemberId, body: HealthBody) {
        self.health.push_back(Message::Health { from: self.local_id, to, body });
    }

    pub(super) fn send_hash(&mut self, to: MemberId, request_id: u64, body: HashBody) {
        self.hash.push_back(Message::Hash { from: self.local_id, to, request_id, body });
    }

    pub(super) fn send_snapshot(&mut self, to: MemberId, transfer_id: u64, body: SnapshotBody) {
        self.snapshot.push_back(Message::Snapshot { from: self.local_id, to, transfer_id, body });
    }

    pub(super) fn send_snapshot_request(&mut self, to: MemberId) {
        self.snapshot.push_back(Message::SnapshotRequest { from: self.local_id, to });
    }

    /// Queues a Raft message that the snapshot sender had to take out of Raft to reach the one behind it.
    pub(super) fn send_displaced(&mut self, message: raft::Message) {
        self.snapshot.push_back(Message::Raft(message));
    }

    /// Returns whether [`Outbox::poll`] has anything to do.
    pub(super) fn has_messages(&self, raft: &Raft) -> bool {
        let Outbox { local_id: _, lease, membership, health, hash, snapshot } = self;
        [lease, membership, health, hash, snapshot].iter().any(|queue| !queue.is_empty())
            || raft.has_messages()
    }

    /// Returns the next message. Lease messages come first, then membership messages, Raft's, health messages, hashes
    /// and snapshots. A leader's last heartbeat therefore precedes the message that it has stepped down.
    pub(super) fn poll(&mut self, raft: &mut Raft) -> Option<Message> {
        self.lease
            .pop_front()
            .or_else(|| self.membership.pop_front())
            .or_else(|| raft.poll_message().map(Message::Raft))
            .or_else(|| self.health.pop_front())
            .or_else(|| self.hash.pop_front())
            .or_else(|| self.snapshot.pop_front())
    }
}
