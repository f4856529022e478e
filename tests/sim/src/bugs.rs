//! Checks that the simulator detects bugs, by enabling the seeded bugs one at a time.
//!
//! A seeded bug is a deliberate fault in Raft, the engine or the service layer that exists only with the
//! `seeded-bugs` feature. [`find_bug`] enables one and tries seeds until a run fails.

use raft::seeded::Bug as RaftBug;
use storage::seeded::Bug;

use crate::catch_up;
use crate::cluster;
use crate::directed::{self, Scenario};
use crate::fairness;
use crate::faults;
use crate::joins;
use crate::links;
use crate::liveness;
use crate::operator;
use crate::outcome::Summary;
use crate::seeds;
use crate::trace::Trace;

/// Number of seeds to try before a bug is reported as not found.
pub const SEEDS_MAX: u64 = 2_000;

/// Number of seeds to try for a bug that has a directed scenario or needs a fairness or writer run. One of the
/// first should be enough.
const DIRECTED_SEEDS_MAX: u64 = 10;

/// A seeded bug in either of the crates under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeededBug {
    /// A bug in the storage engine, the replica or the service layer.
    Engine(Bug),
    /// A bug in the Raft implementation.
    Raft(RaftBug),
}

/// Engine bugs without a directed scenario that only have an effect in a cluster of several members.
const CLUSTER_ONLY_BUGS: [Bug; 10] = [
    Bug::SendUnverifiedEntries,
    Bug::ForgetTruncation,
    Bug::ReadAtFollower,
    Bug::ProcessChunkTwice,
    Bug::SnapshotIndexTooHigh,
    Bug::SnapshotWithoutLeases,
    Bug::SnapshotWithoutUsers,
    Bug::RepairDropsEntries,
    Bug::SleepWithMessages,
    Bug::SleepWithProposals,
];

/// Bugs that only have an effect on a slow link.
const SLOW_LINK_BUGS: &[SeededBug] =
    &[SeededBug::Engine(Bug::ResendChunksAfterSilence), SeededBug::Raft(RaftBug::RepeatProbeEntries)];

/// Bugs that only have an effect after a member has lost data.
const DATA_LOSS_BUGS: &[SeededBug] = &[
    SeededBug::Raft(RaftBug::RecoverWithoutReports),
    SeededBug::Raft(RaftBug::IgnoreLostEntries),
    SeededBug::Engine(Bug::RepairDropsEntries),
];

/// Bugs that only have an effect after an operator's mistake or a read error.
const OPERATOR_BUGS: &[SeededBug] = &[
    SeededBug::Raft(RaftBug::TrustBootstrapEntries),
    SeededBug::Engine(Bug::IgnoreRestoredPeer),
    SeededBug::Engine(Bug::ImportWithoutFounding),
    SeededBug::Engine(Bug::ForgetFounding),
    SeededBug::Engine(Bug::ReuseRestoredFounding),
    SeededBug::Engine(Bug::IgnoreSettledIndex),
    SeededBug::Engine(Bug::DiscardFilesWithoutIndex),
    SeededBug::Engine(Bug::FailOnUnreadableWal),
    SeededBug::Engine(Bug::ServeUnverifiedRepair),
    SeededBug::Engine(Bug::AwaitHashOfLaggingPeer),
    SeededBug::Engine(Bug::ResendOversizedSnapshot),
    SeededBug::Engine(Bug::ExportWithoutSalvage),
    SeededBug::Engine(Bug::RankRevisionBeforeLog),
    SeededBug::Engine(Bug::RankAcrossFoundings),
    SeededBug::Engine(Bug::BumpFromChosenSource),
];

/// Bugs in the state machine of the peer connections.
const LINK_BUGS: &[SeededBug] = &[
    SeededBug::Engine(Bug::IgnoreSilence),
    SeededBug::Engine(Bug::CountPauseAsSilence),
    SeededBug::Engine(Bug::KeepConnectionsOfOldProcess),
    SeededBug::Engine(Bug::FixedHandshakeLimit),
    SeededBug::Engine(Bug::LookUpNameTwice),
    SeededBug::Engine(Bug::SendOnlyOnDialledSockets),
    SeededBug::Engine(Bug::CountFailedDialAsLoss),
    SeededBug::Engine(Bug::MoveLaneToNewestSocket),
];

/// Bugs that only have an effect while a host joins by itself.
const JOIN_BUGS: &[SeededBug] = &[SeededBug::Engine(Bug::ReplaceHeardMember)];

/// Bugs that only have an effect while a fault stays in place, or while a cluster is slow.
const LIVENESS_BUGS: &[SeededBug] = &[
    SeededBug::Engine(Bug::IgnoreFullDisk),
    SeededBug::Engine(Bug::IgnoreHungWal),
    SeededBug::Engine(Bug::IgnoreHungHistory),
    SeededBug::Engine(Bug::IgnoreHungReads),
    SeededBug::Engine(Bug::IgnoreMissingEntries),
    SeededBug::Engine(Bug::IgnoreLostProposals),
    SeededBug::Engine(Bug::IgnoreStalledFollowers),
    SeededBug::Engine(Bug::IgnorePartialMessages),
    SeededBug::Engine(Bug::CountIdleAsStuck),
    SeededBug::Engine(Bug::TrustIdleUplink),
    SeededBug::Engine(Bug::ReportOnlyToLeader),
    SeededBug::Engine(Bug::ShedWithoutMajority),
    SeededBug::Engine(Bug::ReplaceEquallySlowMember),
    SeededBug::Engine(Bug::KeepShedding),
    SeededBug::Engine(Bug::KeepLeadingWhenStuck),
    SeededBug::Engine(Bug::ResignOnlyByTransfer),
    SeededBug::Engine(Bug::RelyOnStuckMember),
    SeededBug::Engine(Bug::TransferToStuckMember),
    SeededBug::Engine(Bug::ShedWithoutGoAway),
    SeededBug::Engine(Bug::KeepStreamsWhileShedding),
    SeededBug::Raft(RaftBug::IgnoreCampaignDelay),
];

/// Bugs that only have an effect while a hostile client competes with a well-behaved one.
const FAIRNESS_BUGS: &[SeededBug] = &[
    SeededBug::Engine(Bug::ShrinkLargestConnection),
    SeededBug::Engine(Bug::UnlimitedInput),
    SeededBug::Engine(Bug::FifoQueues),
    SeededBug::Engine(Bug::UnchargedLockSteps),
];

/// Bugs that only have an effect while a hostile client writes.
const WRITER_BUGS: &[SeededBug] = &[
    SeededBug::Engine(Bug::UnlimitedForwardedInput),
    SeededBug::Engine(Bug::UnchargedApply),
    SeededBug::Engine(Bug::ProposeForUnknownUser),
];

/// The bugs that random faults rarely expose, each with the directed scenario that does.
const DIRECTED_BUGS: &[(SeededBug, Scenario)] = &[
    (SeededBug::Engine(Bug::VoteNotWritten), directed::elections::RESTART_BETWEEN_VOTES),
    (SeededBug::Raft(RaftBug::RequestVotesBeforeDurable), directed::elections::CAMPAIGN_WITH_STALLED_DISK),
    (SeededBug::Raft(RaftBug::ReadWithoutRound), directed::elections::READ_AT_OLD_LEADER),
    (SeededBug::Raft(RaftBug::ReadBeforeCommitInTerm), directed::elections::READ_AT_NEW_LEADER),
    (SeededBug::Engine(Bug::LocalReadWithOtherVoters), directed::elections::READ_AT_OLD_LEADER),
    (SeededBug::Raft(RaftBug::CountAckOfOlderTerm), directed::replication::ACK_FROM_OLDER_TERM),
    (SeededBug::Raft(RaftBug::CommitBeyondAppend), directed::replication::APPEND_BEFORE_CONFLICT),
    (SeededBug::Engine(Bug::CommitSnapshotBeforeMark), directed::replication::POWER_CUT_BEFORE_MARK),
    (SeededBug::Engine(Bug::ReadReplacedEntries), directed::replication::CATCH_UP_FROM_TRUNCATED_WAL),
    (SeededBug::Engine(Bug::KeepLeaseCheckpoint), directed::leases::RENEWAL_AFTER_CHECKPOINT),
    (SeededBug::Engine(Bug::KeepRevocation), directed::leases::EXPIRY_DURING_TRANSFER),
    (SeededBug::Engine(Bug::ExpireWithoutLeadership), directed::leases::DEADLINE_OF_OLD_LEADER),
    (SeededBug::Engine(Bug::DenyLeaseWithoutRound), directed::leases::RENEWAL_AT_OLD_LEADER),
    (SeededBug::Raft(RaftBug::CountLearnerAck), directed::membership::LEADER_WITH_LEARNER),
    (SeededBug::Raft(RaftBug::CountLearnerVote), directed::membership::LEADER_WITH_LEARNER),
    (SeededBug::Raft(RaftBug::CountRemovedMember), directed::membership::LEADER_WITH_REMOVED_MEMBER),
    (SeededBug::Raft(RaftBug::OverlapConfChanges), directed::membership::TWO_REMOVALS),
    (SeededBug::Engine(Bug::ApplyConfChangeTwice), directed::membership::REPLAY_OF_REMOVAL),
    (SeededBug::Raft(RaftBug::ConfirmReadByMinority), directed::shortcuts::READ_IN_MINORITY),
    (SeededBug::Raft(RaftBug::RequestConfirmsSharedRound), directed::shortcuts::DELAYED_READ_REQUEST),
    (SeededBug::Raft(RaftBug::EchoConfirmsLaterRounds), directed::shortcuts::DELAYED_ECHO),
    (SeededBug::Raft(RaftBug::AnnounceUnwritten), directed::shortcuts::FORWARD_TO_STALLED_DISK),
    (SeededBug::Raft(RaftBug::KeepAnnouncement), directed::shortcuts::ANNOUNCEMENT_FROM_OLDER_TERM),
    (SeededBug::Raft(RaftBug::ReadBelowAnnouncement), directed::shortcuts::READ_AFTER_FOLLOWER_COMMIT),
    (SeededBug::Engine(Bug::RenewDuringRevocation), directed::shortcuts::RENEWAL_AFTER_FOLLOWER_COMMIT),
    (SeededBug::Engine(Bug::KeepUncommittedReads), directed::shortcuts::READ_OF_LOST_ENTRIES),
    (
        SeededBug::Engine(Bug::AdministerWithoutReadIndex),
        directed::stale_members::SNAPSHOT_AFTER_FOLLOWER_COMMIT,
    ),
    (SeededBug::Engine(Bug::IgnoreUnappliedAuthChange), directed::stale_members::CALLS_AFTER_AUTH_CHANGE),
    (SeededBug::Engine(Bug::ReportCurrentTerm), directed::stale_members::READ_AT_LAGGING_FOLLOWER),
    (SeededBug::Engine(Bug::RenewWithoutRound), directed::stale_members::RENEWAL_OF_REVOKED_LEASE),
    (SeededBug::Raft(RaftBug::AnnounceToLaggingFollowers), directed::stale_members::FORWARD_BEHIND_BACKLOG),
    (SeededBug::Raft(RaftBug::TrustWeakEvidence), directed::stale_members::PROXY_RESTART),
];

impl SeededBug {
    /// Returns all seeded bugs, starting with those that a single member can exhibit.
    pub fn all() -> Vec<SeededBug> {
        let engine_bugs = |needs_cluster: bool| {
            let all = Bug::ALL.iter().map(|bug| SeededBug::Engine(*bug));
            all.filter(move |bug| bug.needs_cluster() == needs_cluster)
        };
        let raft_bugs = RaftBug::ALL.iter().map(|bug| SeededBug::Raft(*bug));
        engine_bugs(false).chain(engine_bugs(true)).chain(raft_bugs).collect()
    }

    /// Returns the name of the enum variant, which is also the name that `--bugs` accepts.
    pub fn name(self) -> String {
        match self {
            SeededBug::Engine(bug) => format!("{bug:?}"),
            SeededBug::Raft(bug) => format!("{bug:?}"),
        }
    }

    /// Returns whether the bug only has an effect in a cluster of several members.
    pub fn needs_cluster(self) -> bool {
        match self {
            _ if SLOW_LINK_BUGS.contains(&self) || LINK_BUGS.contains(&self) => true,
            _ if LIVENESS_BUGS.contains(&self) || JOIN_BUGS.contains(&self) => true,
            SeededBug::Engine(bug) => {
                CLUSTER_ONLY_BUGS.contains(&bug) || OPERATOR_BUGS.contains(&self) || self.scenario().is_some()
            }
            SeededBug::Raft(_) => true,
        }
    }

    /// Returns the directed scenario that exposes the bug, if it has one.
    fn scenario(self) -> Option<Scenario> {
        DIRECTED_BUGS.iter().find(|(bug, _)| *bug == self).map(|(_, scenario)| *scenario)
    }

    /// Enables `chosen` and disables every other seeded bug.
    fn enable(chosen: Option<SeededBug>) {
        let (mut engine, mut raft) = (None, None);
        match chosen {
            Some(SeededBug::Engine(bug)) => engine = Some(bug),
            Some(SeededBug::Raft(bug)) => raft = Some(bug),
            None => {}
        }
        storage::seeded::choose(engine);
        raft::seeded::choose(raft);
    }
}

/// The first failure that a seeded bug caused.
#[derive(Clone, Debug)]
pub struct Detection {
    /// A description of the failing run, including its seed.
    pub case: String,
    /// The failure message.
    pub message: String,
}

impl Detection {
    /// Returns the name of the check that failed, or `"other"` if the message is not recognized.
    pub fn failed_check(&self) -> &'static str {
        let known = CHECK_BY_PHRASE.iter().find(|(phrase, _)| self.message.contains(phrase));
        known.map_or("other", |(_, name)| name)
    }
}

/// Maps a phrase of a failure message to the name of the check that produces it. The first match wins.
const CHECK_BY_PHRASE: &[(&str, &str)] = &[
    ("panicked", "assertion"),
    ("sleeps with work left", "no thread sleeps with work left"),
    ("a request was lost", "clients are served"),
    ("an acknowledged write is ignored", "calls see acknowledged writes"),
    ("a header hides stale data", "headers have the applied term"),
    ("a stream is silent", "no stream stays silent"),
    ("without GOAWAY", "load balancers can choose again"),
    ("a lease does not expire", "leases expire"),
    ("hides that it is stuck", "a stuck member says so"),
    ("is stuck without a reason", "a healthy member is not stuck"),
    ("does not know that node", "peers know a stuck member"),
    ("sheds its clients for", "shedding needs a better majority"),
    ("leadership has moved", "leadership is stable"),
    ("serves clients again", "a repaired member comes back"),
    ("relies on a stuck member", "removals keep a working majority"),
    ("hands over to the stuck", "no stuck transferee"),
    ("has campaigned before", "stuck members campaign last"),
    ("the last copy of", "the last copy survives"),
    ("has not listed a loss", "an export lists its losses"),
    ("cannot be exported", "every directory can be exported"),
    ("at the same applied index", "equal indexes have equal hashes"),
    ("the data of its founding", "members serve the data of their founding"),
    ("an intact store was quarantined", "intact stores are kept"),
    ("from its intact WAL", "an intact WAL can be read"),
    ("that does not fit", "snapshots back off"),
    ("was sent twice", "data is sent once"),
    ("did not catch up", "every member catches up"),
    ("a silent connection is still open", "silence is detected"),
    ("a healthy connection was closed", "healthy connections stay open"),
    ("with an earlier process", "a restart replaces connections"),
    ("twice in a row", "connection events alternate"),
    ("the members did not connect", "members connect"),
    ("two lookups in flight", "one lookup per name"),
    ("reported as lost on a healthy lane", "healthy lanes lose nothing"),
    ("off an open socket", "a lane keeps its order"),
    ("a client of a real member", "clients are served"),
    ("the leader must not propose", "joins remove only silent members"),
    ("a twin has served", "twins serve nothing"),
    ("client memory exceeds", "client memory is limited"),
    ("all clients have gone", "client memory is released"),
    ("an ordinary client was refused", "hostile clients harm only themselves"),
    ("an ordinary client was delayed", "delays are bounded"),
    ("caused an election", "leadership is stable"),
    ("without valid credentials", "only valid callers reach the log"),
    ("exceeded its budget", "iterations are bounded"),
    ("a class is starving", "no class starves"),
    ("voted for both", "one vote per term"),
    ("forgot its vote", "votes are durable"),
    ("has been a candidate", "every term has a candidate"),
    ("in contact with its leader", "leader stickiness"),
    ("no messages from a majority", "check quorum"),
    ("but its log ends at", "acknowledged entries are durable"),
    ("has lost no data", "only a loss starts a recovery"),
    ("both leader in term", "one leader per term"),
    ("entries are committed", "leader completeness"),
    ("of its own term", "leaders commit entries of their own term"),
    ("which no majority of", "majority rule"),
    ("without a majority of", "majority rule"),
    ("an older configuration", "configurations only advance"),
    ("is committed there", "committed entries match"),
    ("went back from", "terms and indexes only increase"),
    ("has applied index", "only committed entries are applied"),
    ("did not converge", "convergence"),
    ("not written by any call", "every revision has a cause"),
    ("is missing, but", "only obsolete records are reclaimed"),
    ("reclaim up to", "reclaim finishes"),
    ("watcher", "watch guarantees"),
    ("the previous value", "watch guarantees"),
    ("the other meta page is intact", "recovery from either meta page"),
    ("cannot open the data directory", "the data directory opens"),
    ("the process exited", "the process keeps running"),
    ("acknowledged write was lost", "acknowledged writes are durable"),
    ("was stored earlier", "stored revisions are durable"),
    ("changed from", "stored revisions are durable"),
    ("two calls were acknowledged", "one call per revision"),
    ("stale reply", "real-time order"),
    ("started after revision", "real-time order"),
    ("before it was written", "real-time order"),
    ("the compaction revision is", "compactions are durable"),
    ("alarm", "alarms are durable"),
    ("expired at", "no lease expires early"),
    ("a renewal response", "leases are durable"),
    ("is not stored", "leases are durable"),
    ("lease key lists", "lease key lists"),
    ("pinned version", "pinned versions are immutable"),
    ("the tree counts", "index key counts"),
    ("users and roles", "users and roles are durable"),
    ("the model expects", "replies match the model"),
];

/// Enables `bug` and tries up to [`SEEDS_MAX`] seeds. Returns the first failure, or `None` if all runs pass.
///
/// A bug that has a directed scenario is tested with a few seeds of that scenario. A bug that needs a data
/// loss is tested with recovery runs, one that needs an operator with operator runs, one that needs competing
/// clients with fairness or writer runs, one that needs a lasting fault with liveness runs,
/// and one that needs a cluster with cluster runs. Any other bug is tested with
/// single-member runs, and every tenth seed also tries some crash points, bit flips and lost files.
pub fn find_bug(bug: SeededBug) -> Option<Detection> {
    let try_seed = if DATA_LOSS_BUGS.contains(&bug) {
        try_recovery_seed
    } else if SLOW_LINK_BUGS.contains(&bug) {
        try_catch_up_seed
    } else if OPERATOR_BUGS.contains(&bug) {
        try_operator_seed
    } else if FAIRNESS_BUGS.contains(&bug) {
        try_fairness_seed
    } else if WRITER_BUGS.contains(&bug) {
        try_writers_seed
    } else if LINK_BUGS.contains(&bug) {
        try_links_seed
    } else if bug == SeededBug::Engine(Bug::NewestIncarnationWins) {
        try_twins_seed
    } else if JOIN_BUGS.contains(&bug) {
        try_joins_seed
    } else if LIVENESS_BUGS.contains(&bug) {
        try_liveness_seed
    } else if bug.needs_cluster() {
        try_cluster_seed
    } else {
        try_single_member_seed
    };
    let run = |enabled, seed| {
        SeededBug::enable(enabled);
        let detection =
            bug.scenario().map_or_else(|| try_seed(seed), |scenario| try_directed_seed(scenario, seed));
        SeededBug::enable(None);
        detection
    };
    let is_targeted = bug.scenario().is_some() || FAIRNESS_BUGS.contains(&bug) || WRITER_BUGS.contains(&bug);
    let seeds = if is_targeted { DIRECTED_SEEDS_MAX } else { SEEDS_MAX };
    // A seed that also fails without the bug has not detected it.
    (0..seeds).find_map(|seed| run(Some(bug), seed).filter(|_| run(None, seed).is_none()))
}

/// A script that misses a step has detected nothing, so only the failure of a check counts.
fn try_directed_seed(scenario: Scenario, seed: u64) -> Option<Detection> {
    let message = scenario.run(seed).err()?;
    Some(Detection { case: format!("directed {}:{seed}", scenario.name), message })
}

fn try_recovery_seed(seed: u64) -> Option<Detection> {
    let message = cluster::recovery::run(seed).err()?;
    Some(Detection { case: format!("recovery {seed}"), message })
}

fn try_catch_up_seed(seed: u64) -> Option<Detection> {
    let message = catch_up::run(seed).err()?;
    Some(Detection { case: format!("catch-up {seed}"), message })
}

fn try_operator_seed(seed: u64) -> Option<Detection> {
    let message = operator::run(seed).err()?;
    Some(Detection { case: format!("operator {seed}"), message })
}

fn try_links_seed(seed: u64) -> Option<Detection> {
    let message = links::run(seed, &mut Trace::default()).err()?;
    Some(Detection { case: format!("links {seed}"), message })
}

fn try_twins_seed(seed: u64) -> Option<Detection> {
    let message = links::twins::run(seed, &mut Trace::default()).err()?;
    Some(Detection { case: format!("twins {seed}"), message })
}

fn try_joins_seed(seed: u64) -> Option<Detection> {
    let message = joins::run(seed, &mut Trace::default()).err()?;
    Some(Detection { case: format!("joins {seed}"), message })
}

fn try_liveness_seed(seed: u64) -> Option<Detection> {
    let message = liveness::run(seed).err()?;
    Some(Detection { case: format!("liveness {seed}"), message })
}

fn try_fairness_seed(seed: u64) -> Option<Detection> {
    let message = fairness::run(seed).err()?;
    Some(Detection { case: format!("fairness {seed}"), message })
}

fn try_writers_seed(seed: u64) -> Option<Detection> {
    let message = fairness::writers::run(seed).err()?;
    Some(Detection { case: format!("writers {seed}"), message })
}

fn try_cluster_seed(seed: u64) -> Option<Detection> {
    let message = cluster::run(seed).err()?;
    Some(Detection { case: format!("cluster {seed}"), message })
}

fn try_single_member_seed(seed: u64) -> Option<Detection> {
    if let Err(message) = seeds::run(seed) {
        return Some(Detection { case: format!("single member, seed {seed}"), message });
    }
    if !seed.is_multiple_of(10) {
        return None;
    }
    let mut summaries = faults::crash::crash_points_for_seed(seed, 20);
    summaries.extend(
        faults::bit_rot::Region::ALL.map(|region| faults::bit_rot::bit_flips_for_seed(region, seed, 10)),
    );
    summaries.push(faults::lost_files::lost_files_for_seed(seed, 20));
    summaries.into_iter().find_map(|Summary { name, failures, .. }| {
        let (case, message) = failures.first()?.split_once(": ")?;
        Some(Detection { case: format!("{name}, {case}"), message: message.to_owned() })
    })
}
