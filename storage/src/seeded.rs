//! Deliberate bugs that can be switched on in the engine and in the service layer, to prove that the simulator
//! detects them.
//!
//! They are compiled in only with the `seeded-bugs` feature. Each variant describes the faulty behaviour. See
//! `raft::seeded` for the mechanism.

/// Runs a faulty statement while a seeded [`Bug`] is active. **Skip these statements when you read the code:**
/// what remains is exactly what a release does.
///
/// This is [`raft::seeded!`] for the bugs of this module.
#[macro_export]
macro_rules! seeded {
    ($bug:ident $(&& $condition:expr)?, $fault:expr $(,)?) => {
        if $crate::seeded::__IS_ENABLED
            && $crate::seeded::__is_active($crate::seeded::Bug::$bug)
            $(&& $condition)?
        {
            $fault;
        }
    };
}

raft::seeded_bugs! {
    /// An append is reported to Raft as durable as soon as it has been submitted to the WAL.
    AckBeforeDurable,
    /// A WAL block counts as durable although an earlier block is not yet durable.
    AckOutOfOrder,
    /// In fdatasync mode, a WAL block counts as durable when its write completes, before the sync.
    AckBeforeSync,
    /// The event loop sleeps although a message to a peer has not been sent.
    SleepWithMessages,
    /// The event loop sleeps although a write could be proposed.
    SleepWithProposals,
    /// A WAL block overwrites the end of the previous block.
    RewriteTailBlock,
    /// Recovery truncates corrupt acknowledged blocks as if they were torn writes.
    TruncateAtFirstBadBlock,
    /// Recovery treats a missing, truncated or zeroed segment at the end of the WAL as unused.
    IgnoreLostSegment,
    /// Recovery uses the WAL contents that it read without syncing them first.
    RecoverWithoutSync,
    /// WAL segments are released one checkpoint too early.
    ReleaseWalEarly,
    /// The directory is not synced after a file is created or renamed. This would be a bug in an I/O backend,
    /// so the simulated disk implements it.
    SkipDirectorySync,
    /// The meta page is written before the pages that it references are synced.
    MetaBeforeData,
    /// A checkpoint records an applied index one higher than the last entry that it contains.
    CheckpointIndexTooHigh,
    /// A checkpoint does not wait until the history that it references is durable.
    CheckpointBeforeHistory,
    /// A checkpoint omits the compaction revision.
    ForgetCompaction,
    /// An alarm is not written to the index.
    ForgetAlarm,
    /// A user or role is not written to the index.
    ForgetUser,
    /// Page slots are reused while the older of the two durable checkpoints still references them.
    ReuseSlotEarly,
    /// Pages are reused while a pinned reader can still reach them.
    ReusePinnedPage,
    /// Tombstones are counted as live keys.
    CountTombstones,
    /// A key that is deleted and created again keeps its old create revision and version count.
    KeepGeneration,
    /// A history lookup follows jump pointers past the version that it is searching for.
    JumpOvershoots,
    /// A linearizable read does not wait until its read index is applied.
    ReadBeforeApply,
    /// A response is sent before the write is visible to readers.
    RespondBeforePublish,
    /// Request IDs restart from zero in every process run.
    ReuseRequestIds,
    /// A key that moves from one lease to another is not attached to the new lease.
    ForgetAttachment,
    /// A key that is detached from a lease stays in that lease's key list.
    KeepAttachment,
    /// Revoking a lease deletes its keys in several revisions instead of one.
    SplitRevoke,
    /// A lease is not written to the index.
    ForgetLease,
    /// Leases expire after half their TTL.
    ExpireEarly,
    /// Renewing a lease does not extend its expiry time.
    ForgetRenewal,
    /// A lease is renewed without first clearing its checkpoint, so the log still records a shorter TTL.
    KeepLeaseCheckpoint,
    /// A watcher that becomes unsynced misses the event at which that happened.
    SkipAtBoundary,
    /// A progress request is answered while watchers still have undelivered events.
    ProgressBeforeEvents,
    /// A tracked stream is notified although its watcher still has older events to receive.
    TrackUnsyncedWatcher,
    /// The events of one revision are sent in separate watch responses.
    SplitRevision,
    /// A watcher that starts at a compacted revision is served the remaining events instead of being
    /// cancelled.
    IgnoreWatchCompaction,
    /// The event for a re-created key reports the preceding tombstone as its `prev_kv`.
    TombstoneAsPrevKv,
    /// Reclaim frees records that a pinned reader needs.
    IgnorePins,
    /// Reclaim frees records that a read view on a frontend thread is using.
    IgnoreReadViews,
    /// A frontend thread serves linearizable reads locally although other voters could have elected a new
    /// leader.
    LocalReadWithOtherVoters,
    /// History files are deleted while the older durable checkpoint still references chunks in them.
    RemoveFileEarly,
    /// A tombstone exactly at the compaction revision is freed by that compaction.
    FreeTombstoneAtCompaction,
    /// Reclaim frees a version that was only superseded after the compaction revision.
    FreeVisibleVersion,
    /// The scan for obsolete records passes the watermark, so a version that is visible there is dropped without being read.
    MarkVisibleVersion,
    /// A live record is lost when reclaim rewrites its chunk.
    LoseRewrittenRecord,
    /// The WAL does not record the truncation of entries that a new leader replaced.
    ForgetTruncation,
    /// A follower serves linearizable reads without requesting a read index from the leader.
    ReadAtFollower,
    /// A member keeps expiring leases after it has lost leadership.
    ExpireWithoutLeadership,
    /// A duplicate snapshot chunk is processed a second time.
    ProcessChunkTwice,
    /// A Raft snapshot reports an applied index one higher than the last entry that it contains.
    SnapshotIndexTooHigh,
    /// The snapshot that repairs a damaged member replaces the WAL entries after it too.
    RepairDropsEntries,
    /// A Raft snapshot omits the leases.
    SnapshotWithoutLeases,
    /// A Raft snapshot omits the users and roles.
    SnapshotWithoutUsers,
    /// A read from the WAL for a follower returns entries that a truncation has replaced.
    ReadReplacedEntries,
    /// Entries from the WAL are sent to a follower without verifying the checksum of their block.
    SendUnverifiedEntries,
    /// The WAL records the term but not the vote.
    VoteNotWritten,
    /// A received snapshot is committed before its mark is durable in the WAL.
    CommitSnapshotBeforeMark,
    /// A member that loses leadership keeps the lease revocations that it has not proposed yet, and forwards
    /// them to the next leader.
    KeepRevocation,
    /// A leader reports that a lease does not exist without confirming that it is still the leader.
    DenyLeaseWithoutRound,
    /// The leader renews a lease from memory although its revocation is in the log.
    RenewDuringRevocation,
    /// A response header has Raft's current term instead of that of the last applied entry.
    ReportCurrentTerm,
    /// A member authorizes a call without a read index, although its log holds an unapplied change of roles.
    IgnoreUnappliedAuthChange,
    /// A member serves an administrative call, such as a snapshot, without a read index.
    AdministerWithoutReadIndex,
    /// The leader answers a renewal before a quorum has confirmed its leadership.
    RenewWithoutRound,
    /// A read keeps waiting for an uncommitted read index after the leader has changed.
    KeepUncommittedReads,
    /// WAL replay passes membership changes to Raft although its configuration already includes them.
    ApplyConfChangeTwice,
    /// The scheduler grants work without regard to the budget of the iteration.
    IgnoreIterationBudget,
    /// The scheduler grants nothing to bulk work while writes are active.
    StarveBulk,
    /// The service layer frees nothing when clients hold more memory than the limit.
    IgnoreMemoryLimit,
    /// The memory of a closed connection still counts towards the limit.
    LeakClosedConnection,
    /// When clients hold too much memory, the service layer ends the calls of any connection, not the largest.
    ShrinkAnyConnection,
    /// When clients hold too much memory, the service layer ends the calls of the largest connection,
    /// whichever client it belongs to.
    ShrinkLargestConnection,
    /// All input of a connection is handled at once, without a budget.
    UnlimitedInput,
    /// Waiting writes and password jobs are served in order of arrival, whichever client they belong to.
    FifoQueues,
    /// The steps of locks and elections are charged to no client.
    UnchargedLockSteps,
    /// Forwarded and resumed calls are served at once, without a budget.
    UnlimitedForwardedInput,
    /// The writes in flight are limited by their number and size, but not by the work of applying them.
    UnchargedApply,
    /// A write that names no key is proposed although its user does not exist.
    ProposeForUnknownUser,
    /// A peer connection on which nothing arrives stays open.
    IgnoreSilence,
    /// A peer connection that is paused by backpressure is closed as silent.
    CountPauseAsSilence,
    /// The handshake of a peer that has restarted leaves the connections with its previous process open.
    KeepConnectionsOfOldProcess,
    /// The latest process to use a member's ID becomes that member, even if another one answers at its peer URL.
    NewestIncarnationWins,
    /// The time limit for the handshake with a peer does not grow after a timeout.
    FixedHandshakeLimit,
    /// Each attempt to connect to a peer starts a lookup, even if one of the same name is in flight.
    LookUpNameTwice,
    /// A member sends no messages on a connection that its peer has dialled.
    SendOnlyOnDialledSockets,
    /// A failed attempt to dial a peer counts as a loss of messages, even if another socket carries the lane.
    CountFailedDialAsLoss,
    /// A lane leaves a socket that is still open, so that its messages can overtake each other.
    MoveLaneToNewestSocket,
    /// An empty member votes and campaigns although a peer shows that the cluster was restored or imported.
    IgnoreRestoredPeer,
    /// An imported member has no founding.
    ImportWithoutFounding,
    /// A member whose index is lost does not know its founding.
    ForgetFounding,
    /// Clusters that are restored from the same snapshot at different times keep the same founding.
    ReuseRestoredFounding,
    /// A member that is imported with a log that has diverged is taken for one that is behind.
    IgnoreSettledIndex,
    /// A cluster member whose index is missing or outdated deletes its history and discards its WAL.
    DiscardFilesWithoutIndex,
    /// An unreadable WAL block is an error instead of damage.
    FailOnUnreadableWal,
    /// A member serves clients after a repair without comparing its hash with the leader's.
    ServeUnverifiedRepair,
    /// An unverified leader waits for the hash of a peer to which it does not send the snapshot that it
    /// needs.
    AwaitHashOfLaggingPeer,
    /// The leader sends a snapshot again at once although it does not fit on the recipient's disk.
    ResendOversizedSnapshot,
    /// The leader sends snapshot chunks again after a silence, without evidence that they were lost.
    ResendChunksAfterSilence,
    /// An export gives up at the first damaged record.
    ExportWithoutSalvage,
    /// The choice of a source for a restore compares the revisions of two members before their logs.
    RankRevisionBeforeLog,
    /// The choice of a source for a restore compares sources that belong to different foundings.
    RankAcrossFoundings,
    /// The revision of a restored cluster is derived from the chosen source alone.
    BumpFromChosenSource,
    /// A member whose disk is full does not count as stuck.
    IgnoreFullDisk,
    /// A member whose WAL writes do not complete does not count as stuck.
    IgnoreHungWal,
    /// A member whose entries wait for the writes of the history does not count as stuck.
    IgnoreHungHistory,
    /// A member whose apply or clients wait for a disk read does not count as stuck.
    IgnoreHungReads,
    /// A member at which committed entries do not arrive does not count as stuck.
    IgnoreMissingEntries,
    /// A follower whose writes do not reach the leader does not count as stuck.
    IgnoreLostProposals,
    /// A leader whose entries reach no majority does not count as stuck.
    IgnoreStalledFollowers,
    /// Only a complete message counts as progress, however slow the link is.
    IgnorePartialMessages,
    /// A stage that has no pending work counts as one that makes no progress.
    CountIdleAsStuck,
    /// A follower trusts its link to the leader again as soon as it has no writes to forward.
    TrustIdleUplink,
    /// A follower reports its health only to the leader.
    ReportOnlyToLeader,
    /// A stuck member sheds its clients although no majority makes progress.
    ShedWithoutMajority,
    /// A stuck member gets out of the way at once although the others are just as slow.
    ReplaceEquallySlowMember,
    /// A member keeps shedding its clients after it has recovered.
    KeepShedding,
    /// A stuck leader does not give up leadership.
    KeepLeadingWhenStuck,
    /// A stuck leader stays if it cannot transfer leadership.
    ResignOnlyByTransfer,
    /// The check before a membership change counts a stuck member as healthy.
    RelyOnStuckMember,
    /// The choice of a transferee does not consider which voters are stuck.
    TransferToStuckMember,
    /// A member that sheds its clients does not shut down their connections.
    ShedWithoutGoAway,
    /// A member that sheds its clients leaves their watch and renewal streams open.
    KeepStreamsWhileShedding,
    /// A joiner replaces the member of the same name although the leader has heard that member.
    ReplaceHeardMember,
}
