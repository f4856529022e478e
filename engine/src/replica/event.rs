//! The types that the replica exchanges with its driver: events, work, notices and fatal errors.

use std::collections::VecDeque;

use raft::MemberId;
use storage::disk::{DiskError, Op, Token};
use storage::pager;
use storage::wal::WalFailure;

use super::condition::StuckCause;
use super::message::LeaseTimes;
use super::{CheckpointJob, WriteTimings};
use crate::apply::ApplyResult;
use crate::caller::{CallId, Caller};
use crate::error::ApiError;
use crate::membership::version::TooOld;
use crate::mvcc::history::HistoryError;
use crate::types::Revision;

/// The outcome of a call.
///
/// The driver receives events addressed by [`CallId`]. Inside the replica they are addressed by [`Caller`].
#[derive(Debug)]
pub enum Event<C = CallId> {
    /// A write has completed or failed. Each admitted write produces exactly one such event.
    Applied {
        /// The call that proposed the write.
        call: C,
        /// The response to the write, or its error.
        result: ApplyResult,
        /// When the write passed through its stages.
        timings: WriteTimings,
    },
    /// A waiting call may continue: its read index is published, the data that it missed may now be in
    /// memory, or another condition that it waited for holds.
    Resume {
        /// The waiting call.
        call: C,
    },
    /// The leader has reported the TTL of a lease, after renewing the lease if that was requested.
    Lease {
        /// The call that made the lease request.
        call: C,
        /// The TTLs of the lease, or `None` if the lease does not exist.
        times: Option<LeaseTimes>,
    },
    /// A waiting call other than a write has failed.
    Failed {
        /// The waiting call.
        call: C,
        /// The error to return to the client.
        error: ApiError,
    },
}

/// Events that components have emitted and that have not been delivered yet, oldest first.
pub(super) type EventQueue = VecDeque<Event<Caller>>;

/// I/O or blocking work that the driver performs for the replica.
#[derive(Debug)]
pub enum Work {
    /// A disk operation. The driver passes the token and the outcome to
    /// [`Replica::on_disk`](super::Replica::on_disk).
    Disk(Token, Op),
    /// A checkpoint to write on a background thread and return to
    /// [`Replica::on_checkpoint`](super::Replica::on_checkpoint).
    Checkpoint(CheckpointJob),
    /// Memory to fault in on a background thread before it is needed. The result goes to
    /// [`Replica::on_prefaulted`](super::Replica::on_prefaulted).
    Prefault(pager::Prefault),
    /// Mapped index pages to fault in on a background thread. The result goes to
    /// [`Replica::on_populated`](super::Replica::on_populated).
    Populate(pager::Populate),
}

/// An event that the driver should log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// This member has lost an unknown amount of data, and has started to recover.
    DataLost,
    /// This member is still recovering. The notice is repeated every ten seconds.
    StillRecovering {
        /// The voters that have to report their term. If there are none, the member is waiting for a leader
        /// or is catching up with it.
        awaited_voters: Vec<MemberId>,
        /// Whether there is a leader, and the voters that are not awaited can form a quorum without this
        /// member. Only then can a membership change remove an awaited voter.
        has_quorum: bool,
    },
    /// This member has finished recovering.
    Recovered,
    /// The follower with this ID has reported to this leader that it lost data.
    FollowerLostData(MemberId),
    /// The follower with this ID counts toward the quorum again.
    FollowerRecovered(MemberId),
    /// A message was rejected because its term is too far ahead. At most one notice is produced in ten
    /// seconds.
    TermRejected {
        /// The member ID of the sender.
        from: MemberId,
        /// The term of the message.
        term: u64,
    },
    /// Entries for a follower could not be read from the WAL, so the follower gets a snapshot.
    WalReadFailed {
        /// The member ID of the follower.
        follower: MemberId,
        /// The index of the first entry that was to be read.
        index: u64,
        /// The error of the read.
        reason: String,
    },
    /// WAL segments that a follower needs have been freed, so the follower will need a new snapshot.
    WalBudgetExceeded {
        /// The member ID of the follower that is furthest behind.
        follower: MemberId,
        /// The size of the WAL that could be kept for followers, in bytes.
        bytes_max: u64,
        /// Whether the free disk space set that limit, and not the configuration.
        is_disk_short: bool,
    },
    /// This member is quarantined and has no leader, and its WAL does not reach back to the state of an intact
    /// member. At most one notice is produced in 30 seconds.
    IntactMemberTooFarBehind {
        /// The ID of the intact member.
        member: MemberId,
        /// The index of the last entry that the intact member has applied.
        applied: u64,
        /// The index of the first entry in this member's log.
        first_index: u64,
    },
    /// A member, which may be this one, is stuck. The notice is repeated every minute.
    MemberStuck {
        /// The ID of the member.
        member: MemberId,
        /// The reason that the member reports.
        cause: StuckCause,
    },
    /// The member with this ID is no longer stuck.
    MemberUnstuck(MemberId),
    /// This leader has started a leader transfer or has stepped down, because it is stuck.
    Resigning(StuckCause),
    /// This member has begun to send its clients elsewhere, because it is stuck.
    SheddingBegan(StuckCause),
    /// This member serves clients again.
    SheddingEnded,
    /// The member with this ID disputes the founding, so the cluster serves no keys. The notice is repeated every minute.
    Disputed(MemberId),
    /// The member that disputed the founding has been removed, or has joined.
    DisputeEnded,
    /// The purge waits for free disk space. Each purge produces at most one such notice.
    PurgePaused,
    /// No file of the history holds a record that is obsolete at this compaction revision.
    PurgeCompleted(Revision),
    /// This imported member has voted or followed a leader, so it can no longer be given back to etcd.
    RollbackClosed,
    /// This member has compared its data with that of a peer, as it does after each start.
    DataCompared {
        /// The member ID of the peer.
        peer: MemberId,
        /// Whether the data is equal.
        is_equal: bool,
    },
    /// Several attempts to create or remove a marker have failed. They continue
    /// without further notices.
    MarkerFailed {
        /// The error of the last attempt, which names the file.
        reason: String,
    },
}

/// An error after which the replica must not be used again. The process must exit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fatal {
    /// An operation on the WAL failed.
    #[error("{0}")]
    Wal(WalFailure),
    /// An operation on the history files or the reserve file failed, or the history is corrupt.
    #[error("{0}")]
    History(HistoryError),
    /// An operation on the index file or an incoming snapshot failed, or the index is corrupt.
    #[error("{0}")]
    Index(pager::PagerError),
    /// The index or the history is corrupt. The text describes which data.
    #[error("{0}")]
    Corrupt(String),
    /// A committed entry raises the cluster version above what this release supports.
    #[error("{0}")]
    TooOld(TooOld),
    /// The committed entry with this index cannot be decoded. Every member has the same entry.
    #[error("cannot decode committed Raft entry {0}: it is corrupt, or a newer version of kontiki wrote it")]
    UndecodableEntry(u64),
    /// The marker that allows an imported member's return to etcd could not be removed.
    #[error("cannot record that rollback to etcd is closed: {0}")]
    Rollback(DiskError),
    /// This member has committed an entry at this index that the cluster lacks.
    #[error("committed Raft entry {0} of this member conflicts with the leader's")]
    Diverged(u64),
    /// A majority of the voters agrees on other data than this member, which has the given ID. The text begins like etcd's.
    #[error("{0:x} found data inconsistency with peers: a majority of the voters agrees on another hash")]
    Outvoted(MemberId),
}

/// The advice for the operator of a cluster in which no majority is sound. It is the end of a sentence.
pub const RESTORE_ADVICE: &str = "follow \"Restore the cluster\" in the disaster recovery guide: stop all members, \
    and let `kontiki recover` compare them with your backups and restore the newest data on every host";

/// The sentence that precedes any advice to compact, without its full stop. The status page has a copy of it.
pub const BEFORE_COMPACTION_ADVICE: &str = "A compaction discards deleted keys and old values for good, so first save \
    them with `etcdctl snapshot save NEW_FILE`";

/// Returns the advice for the operator of a member that has diverged, without its last full stop. `directories` are the
/// quoted arguments with which `kontiki utl` finds the member's files.
pub fn divergence_advice(directories: &str) -> String {
    format!(
        "That happens if members were put back to older copies of their disks, or if two processes have run with one \
         member ID, of which you must stop one. The data directory may hold acknowledged writes that the cluster lacks, \
         so save them with `kontiki utl snapshot export --accept-data-loss {directories} diverged.db`. To keep the data \
         of the other members, if they have a quorum, then move the directory away, and start again with \
         --initial-cluster-state=existing. To keep this member's data instead, follow \"Restore the cluster\" in the \
         disaster recovery guide with the exported file as the source"
    )
}

impl Fatal {
    /// Returns whether this member may hold writes that its cluster lacks. The driver must then create
    /// [`FileName::Diverged`](storage::disk::FileName::Diverged) before it exits, and print [`divergence_advice`].
    pub fn is_divergence(&self) -> bool {
        matches!(self, Fatal::Diverged(_) | Fatal::Outvoted(_))
    }

    /// Returns whether this member's index or history is corrupt, unreadable, truncated or missing. A Raft
    /// snapshot from another member repairs such *damage*.
    pub fn is_damage(&self) -> bool {
        match self {
            Fatal::History(error) => error.is_damage(),
            Fatal::Index(error) => error.is_damage(),
            Fatal::Corrupt(_) => true,
            Fatal::Wal(_)
            | Fatal::UndecodableEntry(_)
            | Fatal::TooOld(_)
            | Fatal::Rollback(_)
            | Fatal::Diverged(_)
            | Fatal::Outvoted(_) => false,
        }
    }
}
