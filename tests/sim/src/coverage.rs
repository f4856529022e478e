//! Coverage points: situations that a large set of runs must reach at least once.
//!
//! A passing run proves little if nothing interesting happened in it. For example, a simulator that never
//! elects a second leader does not test elections. The idea and the name of [`sometimes!`](crate::sometimes)
//! come from Antithesis.

use std::fmt;

/// Defines [`CoveragePoint`] and the list of all its variants.
macro_rules! coverage_points {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A situation that some runs are expected to reach.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum CoveragePoint {
            $($(#[$doc])* $name,)*
        }

        impl CoveragePoint {
            /// All coverage points, in declaration order.
            pub const ALL: [CoveragePoint; [$(CoveragePoint::$name),*].len()] = [$(CoveragePoint::$name),*];
        }
    };
}

coverage_points! {
    /// A member is elected while another member still considers itself the leader.
    ConcurrentLeaders,
    /// Two members are candidates in the same term.
    SplitVote,
    /// A leader steps down within its term, as it does when it loses contact with a majority.
    SteppedDown,
    /// A leader commits an entry that is not yet durable on its own disk.
    CommitBeforeOwnDisk,
    /// A member truncates entries that conflict with the leader's log.
    TailReplaced,
    /// A member restarts with fewer entries than it had before.
    TailLost,
    /// A member restarts in an earlier term than it had before.
    TermLost,
    /// A leader loses power and restarts.
    LeaderLostPower,
    /// A member installs a Raft snapshot.
    SnapshotInstalled,
    /// A leader sends a chunk of a Raft snapshot.
    SnapshotChunkSent,
    /// A chunk of a Raft snapshot is sent more than once.
    SnapshotChunkResent,
    /// A leader reads entries from its WAL for a lagging follower.
    WalRead,
    /// A read from the WAL fails or returns corrupt data.
    WalReadDamaged,
    /// A follower repeats a read index request that received no response.
    ReadIndexRetried,
    /// The network drops a write that a follower forwarded to the leader.
    ForwardLost,
    /// A forwarded write reaches the leader twice.
    ForwardRepeated,
    /// A write that was forwarded to one leader is forwarded again in a later term.
    ForwardedAgain,
    /// A client receives the error that its request timed out, possibly because the leader failed.
    TimeoutLeaderFailed,
    /// A call takes effect although its client never learns the outcome.
    UnknownOutcomeApplied,
    /// A member sends the hash of its store to another member for a corruption check.
    HashSent,
    /// A lease expires after an election that followed its last grant or renewal.
    ExpiredUnderNewLeader,
    /// A snapshot transfer starts from the beginning again because the receiver restarted.
    SnapshotRestarted,
    /// A member that has lost entries finishes recovering them from the leader.
    LogRepaired,
    /// A member's disk is emptied.
    Wiped,
    /// A rolled-back member receives a heartbeat that names an entry that it has lost.
    RollbackFoundByHeartbeat,
    /// A rolled-back member learns of its loss from a peer's handshake.
    RollbackFoundByHandshake,
    /// A member exits or fails to start because a disk operation failed.
    DiskFailed,
    /// A member quarantines its damaged index and history.
    CorruptionDetected,
    /// A running member finds damage in its index or history.
    DamageFoundWhileRunning,
    /// The member that finds damage is the leader.
    LeaderDamaged,
    /// A quarantined member restarts before its repair has completed.
    RepairInterrupted,
    /// A snapshot replaces a member's quarantined index and history.
    StoreRepaired,
    /// A repaired member keeps WAL entries that are newer than the snapshot.
    RepairKeptEntries,
    /// A file of a stopped member's WAL is deleted, truncated or zeroed.
    WalFileLost,
    /// Another file of a stopped member is deleted, truncated or zeroed.
    StoreFileLost,
    /// A member's disk is full or nearly full.
    DiskFull,
    /// A client retries a request with an unknown outcome, on another member if one is running.
    ClientRetried,
    /// A frontend thread serves a read.
    FrontendRead,
    /// A frontend thread forwards a call to the replica thread and passes on its response.
    FrontendForwarded,
    /// A frontend thread asks the replica thread for a read index or for data that is not in memory.
    FrontendRequest,
    /// A call stays open while its member installs a Raft snapshot, and is served afterwards.
    CallWaitedForSnapshot,
    /// The server ends a call of a hostile client, or closes its connection, to protect itself.
    HostileCallRefused,
}

impl CoveragePoint {
    /// The coverage points that are required only of runs with disk faults.
    pub const DISK_FAULTS_ONLY: &[CoveragePoint] = &[
        CoveragePoint::SnapshotRestarted,
        CoveragePoint::LogRepaired,
        CoveragePoint::Wiped,
        CoveragePoint::RollbackFoundByHeartbeat,
        CoveragePoint::RollbackFoundByHandshake,
        CoveragePoint::DiskFailed,
        CoveragePoint::CorruptionDetected,
        CoveragePoint::DamageFoundWhileRunning,
        CoveragePoint::LeaderDamaged,
        CoveragePoint::RepairInterrupted,
        CoveragePoint::StoreRepaired,
        CoveragePoint::RepairKeptEntries,
        CoveragePoint::WalFileLost,
        CoveragePoint::StoreFileLost,
        CoveragePoint::DiskFull,
        CoveragePoint::ClientRetried,
    ];
}

/// Counts how often each coverage point was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Coverage([u64; CoveragePoint::ALL.len()]);

impl Default for Coverage {
    fn default() -> Coverage {
        Coverage([0; CoveragePoint::ALL.len()])
    }
}

impl Coverage {
    /// Counts `point` once if `reached` is true.
    pub fn record(&mut self, point: CoveragePoint, reached: bool) {
        self.0[point as usize] += u64::from(reached);
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: Coverage) {
        self.0.iter_mut().zip(other.0).for_each(|(count, more)| *count += more);
    }

    /// Returns how often `point` was reached.
    pub fn count(&self, point: CoveragePoint) -> u64 {
        self.0[point as usize]
    }

    /// Returns the coverage points that were never reached.
    pub fn missed(&self) -> Vec<CoveragePoint> {
        CoveragePoint::ALL.into_iter().filter(|point| self.count(*point) == 0).collect()
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let each = CoveragePoint::ALL.map(|point| format!("{point:?} {}", self.count(point)));
        f.write_str(&each.join(", "))
    }
}

/// Counts a coverage point if a condition is true, as in `sometimes!(coverage, SplitVote, condition)`.
#[macro_export]
macro_rules! sometimes {
    ($coverage:expr, $point:ident, $reached:expr) => {
        $coverage.record($crate::coverage::CoveragePoint::$point, $reached)
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coverage_is_counted_and_missed_points_are_reported() {
        let mut coverage = Coverage::default();
        assert_eq!(coverage.missed(), CoveragePoint::ALL);
        sometimes!(coverage, TailLost, true);
        sometimes!(coverage, TermLost, false);
        coverage.add(coverage);
        assert_eq!(
            (coverage.count(CoveragePoint::TailLost), coverage.count(CoveragePoint::TermLost)),
            (2, 0)
        );
        assert_eq!(coverage.missed().len(), CoveragePoint::ALL.len() - 1);
        assert!(coverage.to_string().contains("TailLost 2, TermLost 0"));
    }
}
