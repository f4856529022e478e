//! The terms in which members describe their health, to each other and to the operator.
//!
//! `replica::health` derives these values from the progress of a member.

use std::fmt;

use raft::LogIndex;

/// The reason why a member is *stuck*: its disk is full, or it has work pending of which nothing has advanced for
/// [`Config::stuck_timeout`](super::Config::stuck_timeout).
///
/// If several reasons apply, the member reports the first one in this order, because it explains the later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StuckCause {
    /// A write of the WAL, the history or a checkpoint is waiting for disk space, or the member needs a snapshot that
    /// does not fit.
    DiskFull,
    /// Writes of the WAL do not complete, or those of the history do not and applying has to wait for them.
    DiskWrites,
    /// An entry or a client's request waits for a read of the disk that does not complete.
    DiskReads,
    /// The cluster has a leader or has committed entries, but they do not reach this member.
    NotReceiving,
    /// This follower's messages do not reach the leader, or only the small ones do.
    NotForwarding,
    /// This leader's entries do not reach the disks of a majority, or the writes of a majority do not reach it.
    NotCommitting,
    /// The installation of a snapshot advances, but keeps the clients waiting for long. The member sheds them for this
    /// reason. It is never a member's [`Condition`].
    Installing,
}

impl StuckCause {
    /// Every cause that a [`Condition`] can have, in order of precedence.
    pub const ALL: [StuckCause; 6] = [
        StuckCause::DiskFull,
        StuckCause::DiskWrites,
        StuckCause::DiskReads,
        StuckCause::NotReceiving,
        StuckCause::NotForwarding,
        StuckCause::NotCommitting,
    ];

    /// Returns the stable name of the cause, for metric labels and JSON.
    pub fn name(self) -> &'static str {
        match self {
            StuckCause::DiskFull => "disk_full",
            StuckCause::DiskWrites => "disk_writes",
            StuckCause::DiskReads => "disk_reads",
            StuckCause::NotReceiving => "not_receiving",
            StuckCause::NotForwarding => "not_forwarding",
            StuckCause::NotCommitting => "not_committing",
            StuckCause::Installing => "installing",
        }
    }

    /// Returns what the operator should do, as a sentence without the final full stop.
    pub fn remedy(self) -> &'static str {
        match self {
            StuckCause::DiskFull => "Free space on the member's disk, or enlarge it",
            StuckCause::DiskWrites | StuckCause::DiskReads => {
                "Check the member's disk and the kernel log, and replace the member if the disk has failed"
            }
            StuckCause::NotReceiving | StuckCause::NotForwarding => {
                "Check the network between the member and the leader, including its MTU"
            }
            StuckCause::Installing => "Wait until the member has installed the snapshot",
            StuckCause::NotCommitting => {
                "Check the disks of the followers, and the leader's network, including its MTU"
            }
        }
    }

    /// Returns whether the member cannot store or apply entries. The other causes concern its links to other
    /// members, so the fault may be at either end.
    pub fn is_disk(self) -> bool {
        matches!(self, StuckCause::DiskFull | StuckCause::DiskWrites | StuckCause::DiskReads)
    }
}

impl fmt::Display for StuckCause {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            StuckCause::DiskFull => "the disk is full",
            StuckCause::DiskWrites => "writes to the disk do not complete",
            StuckCause::DiskReads => "reads from the disk do not complete",
            StuckCause::NotReceiving => "committed entries do not arrive from the leader",
            StuckCause::NotForwarding => "requests do not reach the leader",
            StuckCause::NotCommitting => "the leader cannot commit writes",
            StuckCause::Installing => "a snapshot from the leader is being installed",
        })
    }
}

/// The health state of one member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// The member is idle, or its work advances. It may be far behind.
    #[default]
    Prompt,
    /// The member is not stuck, but has recently waited for its disk for a third of the stuck timeout or longer.
    Slow,
    /// The member is recovering from a loss of data, or has no store that it may serve.
    Repairing,
    /// The member is stuck.
    Stuck(StuckCause),
}

impl Condition {
    /// Returns why the member is stuck, or `None` if it is not.
    pub fn stuck(self) -> Option<StuckCause> {
        if let Condition::Stuck(cause) = self { Some(cause) } else { None }
    }
}

/// How well a majority of the voters does without one particular member. Later variants are better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Majority {
    /// No majority is known to make progress.
    Absent,
    /// A majority makes progress, but only together with members that are [`Condition::Slow`].
    Slow,
    /// A majority is [`Condition::Prompt`].
    Prompt,
}

/// The report that a member regularly sends to each of its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthReport {
    /// The condition of the sender.
    pub condition: Condition,
    /// The majority that the sender forms with the voters from which it has reports, apart from the recipient.
    pub majority: Majority,
    /// The sender's commit index, or `None` unless the sender is in contact with a leader that has reached it.
    pub commit: Option<LogIndex>,
    /// Whether the sender has a recent report from the recipient.
    pub hears_recipient: bool,
    /// Whether large messages from the recipient have advanced since the previous report, or the sender has
    /// chosen not to read them for the moment.
    pub is_receiving: bool,
}
