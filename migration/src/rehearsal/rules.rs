//! The state machine that decides what a rehearsal does next. It does no I/O and reads no clock.
//!
//! `run` builds the store and makes the rounds, and reports their outcomes here with the time. The rules guarantee this:
//!
//! - A difference disqualifies a store only if [`CONFIRMATIONS`] rounds have found it, and none has succeeded in between.
//! - A failure that a write of etcd can explain is retried, but only for a limited time.
//! - A run ends after [`BUILDS_MAX`] builds that have led to no successful round, and each works harder than the last.
//! - A single run ends, and leaves a checkpoint and a record of its last round.

use std::time::{Duration, Instant};

use super::error::{CatchUpError, PrepareError, Unfit};
use crate::error::ImportError;

/// The percentage of the time for which a first build works. It doubles with each build that is discarded, because a build
/// must fit between two compactions.
const BUILD_PERCENT: u64 = 25;
/// The percentage of the time for which the rounds may work. Applying an entry costs far less here than in etcd.
pub(super) const ROUND_PERCENT: u64 = 50;

/// The number of builds without a successful round after which the command gives up.
const BUILDS_MAX: u32 = 5;

/// The pause after a round. The switch has to apply and compare what etcd writes meanwhile.
pub(super) const ROUND_PAUSE: Duration = Duration::from_millis(500);
/// The pause after an attempt that has failed because etcd was changing its files, or may have been.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The number of rounds in a row that must find a difference before it counts.
const CONFIRMATIONS: u32 = 3;

/// How long etcd's database may be out of the store's reach. etcd writes its WAL and its database independently, so either
/// can be ahead for a moment, and after a restart.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long every attempt to read etcd's files may fail.
const UNREADABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The time between two writes of the record. The switch compares again what the record lacks.
const RECORD_INTERVAL: Duration = Duration::from_secs(3);

/// A single run ends after the first round that is shorter than this, or after [`SINGLE_RUN_ROUNDS_MAX`] rounds.
const SHORT_ROUND: Duration = Duration::from_secs(1);
const SINGLE_RUN_ROUNDS_MAX: u32 = 10;

/// The way in which a round has ended.
#[derive(Debug)]
pub(super) enum RoundOutcome {
    /// The store equals etcd's database.
    Equal(RecordState),
    /// The store equals the database, but it is doubtful whether etcd still uses that.
    Doubtful,
    /// The WAL does not lead to the index of the database, or not yet.
    Unreachable,
    Failed(CatchUpError),
}

/// How the record's file compares with the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordState {
    Current,
    Outdated,
    /// The switch would soon prefer a full import to the WAL that it has to read.
    FarBehind,
}

/// The state that must be made durable after a successful round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Save {
    Nothing,
    Record,
    CheckpointAndRecord,
}

/// The step that follows a round.
#[derive(Debug)]
pub(super) enum Next {
    /// The round counts. The next one begins after the pause, or the run has succeeded if there is none.
    Accept { save: Save, pause: Option<Duration> },
    /// The round is repeated after this pause.
    Retry(Duration),
    /// The store cannot be continued.
    Rebuild(Unfit),
    /// The difference with this description is real.
    Disqualify(String),
    /// The member cannot be imported.
    Fail(ImportError),
}

/// The rules of one run.
#[derive(Debug, Default)]
pub(super) struct Rules {
    follows: bool,
    /// The number of builds since the last successful round.
    builds: u32,
    /// Since when the current build has been waiting for etcd's first leader.
    leaderless_since: Option<Instant>,
    /// The number of rounds on the current store.
    rounds: u32,
    /// When the rounds on the current store have last written the record.
    saved_at: Option<Instant>,
    failures: Failures,
}

/// The failures since the last successful round.
#[derive(Debug, Default)]
struct Failures {
    differences: u32,
    unreachable_since: Option<Instant>,
    unreadable_since: Option<Instant>,
}

impl Rules {
    /// Creates the rules of a single run, or of one that `follows` etcd until it is stopped.
    pub(super) fn new(follows: bool) -> Rules {
        Rules { follows, ..Rules::default() }
    }

    /// Returns whether the store that is being opened is one of an earlier run, whose checksums must be verified.
    pub(super) fn must_verify(&self) -> bool {
        self.builds == 0
    }

    /// Records that there is no store to continue. Returns the percentage of the time for which a build may work, or
    /// `None` if the run must give up.
    pub(super) fn handle_unfit(&mut self) -> Option<u64> {
        let builds = Some(self.builds).filter(|builds| *builds < BUILDS_MAX)?;
        *self = Rules { builds: builds + 1, ..Rules::new(self.follows) };
        Some((BUILD_PERCENT << builds).min(100))
    }

    /// Records that a build has found no entry of a leader, and returns the pause before it looks again. etcd serves
    /// before its database has that entry.
    pub(super) fn handle_no_leader(&mut self, now: Instant) -> Result<Duration, PrepareError> {
        let is_over = has_lasted(&mut self.leaderless_since, now, UNREACHABLE_TIMEOUT);
        if is_over { Err(PrepareError::NoLeaderYet) } else { Ok(RETRY_PAUSE) }
    }

    /// Takes the `outcome` of a round that has taken `duration`, and has ended at `now`.
    pub(super) fn handle_round(&mut self, now: Instant, duration: Duration, outcome: RoundOutcome) -> Next {
        self.rounds = self.rounds.saturating_add(1);
        let failures = &mut self.failures;
        match outcome {
            RoundOutcome::Equal(record) => return self.accept(now, duration, record),
            RoundOutcome::Doubtful => return Next::Retry(ROUND_PAUSE),
            RoundOutcome::Unreachable => {
                if has_lasted(&mut failures.unreachable_since, now, UNREACHABLE_TIMEOUT) {
                    return Next::Rebuild(Unfit::Discontinued);
                }
            }
            RoundOutcome::Failed(CatchUpError::Unfit(reason)) => return Next::Rebuild(reason),
            RoundOutcome::Failed(CatchUpError::Etcd(error)) => {
                let is_final = matches!(error, ImportError::Version(..) | ImportError::Downgrade(_));
                if is_final || has_lasted(&mut failures.unreadable_since, now, UNREADABLE_TIMEOUT) {
                    return Next::Fail(error);
                }
            }
            RoundOutcome::Failed(CatchUpError::Different(description)) => {
                failures.differences += 1;
                if failures.differences >= CONFIRMATIONS {
                    return Next::Disqualify(description);
                }
            }
        }
        Next::Retry(RETRY_PAUSE)
    }

    fn accept(&mut self, now: Instant, duration: Duration, record: RecordState) -> Next {
        self.failures = Failures::default();
        self.builds = 0;
        let is_last = !self.follows && (duration < SHORT_ROUND || self.rounds >= SINGLE_RUN_ROUNDS_MAX);
        let is_record_due = self.saved_at.is_none_or(|at| now >= at + RECORD_INTERVAL);
        let save = match record {
            _ if is_last => Save::CheckpointAndRecord,
            RecordState::FarBehind => Save::CheckpointAndRecord,
            RecordState::Outdated if is_record_due => Save::Record,
            RecordState::Outdated | RecordState::Current => Save::Nothing,
        };
        if save != Save::Nothing {
            self.saved_at = Some(now);
        }
        let pause = if self.follows { ROUND_PAUSE } else { Duration::ZERO };
        Next::Accept { save, pause: (!is_last).then_some(pause) }
    }
}

fn has_lasted(since: &mut Option<Instant>, now: Instant, timeout: Duration) -> bool {
    now >= *since.get_or_insert(now) + timeout
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rules whose rounds take a second each.
    struct Run {
        rules: Rules,
        now: Instant,
    }

    impl Run {
        fn new(follows: bool) -> Run {
            Run { rules: Rules::new(follows), now: Instant::now() }
        }

        fn round(&mut self, outcome: RoundOutcome) -> Next {
            self.now += SHORT_ROUND;
            self.rules.handle_round(self.now, SHORT_ROUND, outcome)
        }

        /// Repeats `outcome` for as long as it is retried. Returns the number of rounds, and the last decision.
        fn repeat(&mut self, outcome: fn() -> RoundOutcome) -> (u64, Next) {
            let mut decisions = (1..1000).map(|number| (number, self.round(outcome())));
            decisions.find(|(_, next)| !matches!(next, Next::Retry(_))).expect("the retries must end")
        }
    }

    fn equal() -> RoundOutcome {
        RoundOutcome::Equal(RecordState::Outdated)
    }

    fn different() -> RoundOutcome {
        RoundOutcome::Failed(CatchUpError::Different("a key".into()))
    }

    fn unreadable() -> RoundOutcome {
        RoundOutcome::Failed(ImportError::Changing("db".into()).into())
    }

    #[test]
    fn each_kind_of_failure_is_retried_up_to_its_own_limit() {
        let repeat = |outcome: fn() -> RoundOutcome| Run::new(true).repeat(outcome);
        assert!(matches!(repeat(different), (3, Next::Disqualify(_))));
        assert!(matches!(repeat(|| RoundOutcome::Unreachable), (11, Next::Rebuild(Unfit::Discontinued))));
        assert!(matches!(repeat(unreadable), (61, Next::Fail(_))));
        let downgrade = || RoundOutcome::Failed(ImportError::Downgrade("db".into()).into());
        assert!(matches!(repeat(downgrade), (1, Next::Fail(_))));
        assert!(matches!(repeat(|| RoundOutcome::Failed(Unfit::Absent.into())), (1, Next::Rebuild(_))));
    }

    #[test]
    fn successful_round_and_new_store_each_forget_all_failures() {
        for is_rebuilt in [false, true] {
            let mut run = Run::new(true);
            for _ in 0..2 {
                for outcome in [different(), RoundOutcome::Unreachable, unreadable(), different()] {
                    assert!(matches!(run.round(outcome), Next::Retry(_)));
                }
                run.now += UNREADABLE_TIMEOUT;
                if is_rebuilt {
                    assert!(run.rules.handle_unfit().is_some());
                } else {
                    assert!(matches!(run.round(equal()), Next::Accept { .. }));
                }
            }
        }
    }

    #[test]
    fn builds_work_harder_until_a_round_succeeds_or_the_run_gives_up() {
        let mut run = Run::new(true);
        assert!(run.rules.must_verify());
        assert_eq!([(); 2].map(|()| run.rules.handle_unfit()), [Some(25), Some(50)]);
        assert!(!run.rules.must_verify());
        run.round(equal());
        let percents: Vec<u64> = std::iter::from_fn(|| run.rules.handle_unfit()).collect();
        assert_eq!(percents, [25, 50, 100, 100, 100]);
    }

    #[test]
    fn build_waits_for_a_first_leader_for_a_limited_time() {
        let (mut rules, start) = (Rules::new(true), Instant::now());
        let end =
            (0..100).find(|second| rules.handle_no_leader(start + Duration::from_secs(*second)).is_err());
        assert_eq!(end, Some(10));
    }

    #[test]
    fn record_is_written_at_intervals_and_at_once_when_it_is_far_behind() {
        use RecordState::{Current, FarBehind, Outdated};
        let mut run = Run::new(true);
        for (number, (record, expected)) in [
            (Outdated, Save::Record),
            (Outdated, Save::Nothing),
            (Outdated, Save::Nothing),
            (Current, Save::Nothing),
            (Outdated, Save::Record),
            (FarBehind, Save::CheckpointAndRecord),
            (Outdated, Save::Nothing),
        ]
        .into_iter()
        .enumerate()
        {
            let next = run.round(RoundOutcome::Equal(record));
            assert!(
                matches!(next, Next::Accept { save, pause: Some(_) } if save == expected),
                "{number}: {next:?}"
            );
        }
    }

    #[test]
    fn single_run_ends_with_a_checkpoint_after_a_short_round_or_ten_long_ones() {
        let is_end = |next| matches!(next, Next::Accept { save: Save::CheckpointAndRecord, pause: None });
        let mut run = Run::new(false);
        assert_eq!((1..100).find(|_| is_end(run.round(equal()))), Some(10));
        for follows in [false, true] {
            let next = Rules::new(follows).handle_round(run.now, Duration::ZERO, equal());
            assert_eq!(is_end(next), !follows);
        }
    }

    #[test]
    fn run_does_not_succeed_on_a_doubtful_directory() {
        let next = Rules::new(false).handle_round(Instant::now(), Duration::ZERO, RoundOutcome::Doubtful);
        assert!(matches!(next, Next::Retry(_)), "{next:?}");
    }
}
