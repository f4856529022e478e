//! Seeded bugs: deliberate faults that tests can switch on to verify that the simulator detects them.
//!
//! With the `seeded-bugs` feature, `choose` activates one bug at a time on the current thread. The faulty
//! code is in [`seeded!`](crate::seeded!) statements, and nowhere else.

/// Runs a faulty statement while a seeded [`Bug`] is active. **Skip these statements when you read the code:**
/// what remains is exactly what a release does.
///
/// The first argument names the bug, optionally followed by `&&` and a further condition. The second is the
/// fault, which usually overwrites the result of the correct rule above it, or leaves before a necessary step.
///
/// ```
/// use raft::seeded;
///
/// fn may_commit(entry_term: u64, current_term: u64) -> bool {
///     let mut is_current_term = entry_term == current_term;
///     seeded!(CommitOlderTerm, is_current_term = true);
///     is_current_term
/// }
///
/// assert!(!may_commit(1, 2));
/// ```
///
/// Neither the condition nor the fault is evaluated unless the bug is active. Both are type-checked in every
/// build, but they generate code only with the `seeded-bugs` feature.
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

/// Defines a `Bug` enum with the given variants, the function `choose`, and the hidden items that `seeded!`
/// expands to. The invoking crate must have a `seeded-bugs` feature. It also needs its own `seeded!`, because
/// `$crate` in a macro that is defined here would name this crate.
#[doc(hidden)]
#[macro_export]
macro_rules! seeded_bugs {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A deliberate fault that a test can activate.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Bug {
            $($(#[$doc])* $name,)*
        }

        impl Bug {
            /// Every seeded bug of this crate.
            pub const ALL: &'static [Bug] = &[$(Bug::$name,)*];
        }

        /// Whether the bugs are compiled in. A constant lets even an unoptimized build drop the faulty code.
        #[doc(hidden)]
        pub const __IS_ENABLED: bool = cfg!(feature = "seeded-bugs");

        thread_local! {
            static CHOSEN: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
        }

        /// Activates `bug` on the current thread, replacing the previous one. `None` restores correct
        /// behaviour.
        #[cfg(feature = "seeded-bugs")]
        pub fn choose(bug: Option<Bug>) {
            CHOSEN.set(bug);
        }

        /// Returns whether `bug` is active on the current thread. Only `seeded!` may call this.
        #[doc(hidden)]
        pub fn __is_active(bug: Bug) -> bool {
            CHOSEN.get() == Some(bug)
        }
    };
}

seeded_bugs! {
    /// A voter sends its vote before the vote is durable.
    VoteBeforeDurable,
    /// A candidate requests votes before its own vote is durable.
    RequestVotesBeforeDurable,
    /// A follower acknowledges entries that are not durable.
    AckUnwritten,
    /// A member forgets its vote when it restarts.
    ForgetVote,
    /// A voter grants its vote to a candidate whose log is less up to date than its own.
    IgnoreCompleteness,
    /// A pre-vote request raises the receiver's term.
    PreVoteRaisesTerm,
    /// A member processes vote requests although it has an active leader.
    IgnoreActiveLeader,
    /// A leader does not step down when a majority stops responding.
    LeadWithoutQuorum,
    /// The leader counts its own entries toward a quorum before they are durable.
    CountUnwritten,
    /// The quorum for commits and reads is one member smaller than a majority.
    CountMinority,
    /// The leader commits an entry from an earlier term by counting its replicas.
    CommitOlderTerm,
    /// Heartbeats carry the leader's full commit index, so a follower commits entries that may differ from
    /// the leader's.
    HeartbeatCommitsAll,
    /// A follower accepts entries without checking the term of the preceding entry.
    SkipConsistencyCheck,
    /// A follower keeps entries that conflict with the leader's log.
    KeepConflict,
    /// The leader repeats the entries of a probe after each heartbeat.
    RepeatProbeEntries,
    /// A late or duplicated `Append` truncates the entries after it.
    TruncateRepeated,
    /// Entries are applied as soon as they are durable locally, even if they are not committed.
    ApplyUncommitted,
    /// A read joins a round that has already been closed.
    JoinClosedRound,
    /// The leader confirms reads without waiting for a quorum.
    ReadWithoutRound,
    /// The leader proposes a forwarded write again for each duplicate of its message.
    ProposeDuplicateForwards,
    /// A member that has lost an unknown amount of data counts again after its first successful append.
    RecoverWithoutReports,
    /// A follower trusts a heartbeat although it lacks the entry that the leader says it has acknowledged.
    IgnoreLostEntries,
    /// A new leader confirms reads before it has committed an entry in its term.
    ReadBeforeCommitInTerm,
    /// A follower commits entries beyond those that an `Append` carries. The leader also takes any
    /// acknowledgement for the reply to its probe, because it otherwise never sends an `Append` that ends
    /// before a follower's conflicting entries.
    CommitBeyondAppend,
    /// The leader counts acknowledgements that were sent in an earlier term.
    CountAckOfOlderTerm,
    /// The leader counts learners in the quorum for commits.
    CountLearnerAck,
    /// A candidate requests the votes of learners and counts them.
    CountLearnerVote,
    /// The leader keeps replicating to a removed member and counts it in the quorum for commits. The replica
    /// also passes that member's messages to Raft, because it otherwise discards them.
    CountRemovedMember,
    /// The leader proposes a membership change while an earlier one is unapplied.
    OverlapConfChanges,
    /// An emptied member takes its own bootstrap entries for the restored state at the start of the leader's
    /// log.
    TrustBootstrapEntries,
    /// The leader responds to a follower's read at once, even if the two are not a majority.
    ConfirmReadByMinority,
    /// A follower's `ReadIndex` request counts as its echo of the leader's newest round.
    RequestConfirmsSharedRound,
    /// The echo of a round also confirms the later rounds that overlap with it.
    EchoConfirmsLaterRounds,
    /// The leader announces entries before they are durable.
    AnnounceUnwritten,
    /// A follower takes an announcement from an earlier term for one of the current leader.
    KeepAnnouncement,
    /// A read index covers only the leader's commit index, and not its announcements.
    ReadBelowAnnouncement,
    /// The leader announces an entry although no follower can store it soon.
    AnnounceToLaggingFollowers,
    /// A member gives up its leader as soon as their connection closes.
    TrustWeakEvidence,
    /// A member campaigns after its usual timeout although it was told to let the others go first.
    IgnoreCampaignDelay,
}
