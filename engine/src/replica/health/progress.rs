//! Measures how long each stage of a member's work has gone without progress, and derives its condition.
//!
//! Waits are counted in ticks, and ticks that were missed do not count. A process that was paused, or an event
//! loop that is overloaded, has not yet seen the completions and messages that wait for it, and must not blame
//! its disk or its peers.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use raft::MemberId;
use storage::seeded;

use crate::replica::Config;
use crate::replica::condition::{Condition, StuckCause};

/// A member holds up its clients if it lags behind the cluster by the stuck timeout divided by this. The time can be
/// short, because it matters only to a member that is stuck already.
const LAG_DIVISOR: u32 = 5;

/// The state of one stage at a tick. It is `None` if no work is pending. Otherwise it is a number that changes
/// whenever any part of that work advances.
pub(super) type Stage = Option<u64>;

/// The stages of a member at one tick.
#[derive(Clone, Debug, Default)]
pub(super) struct Stages {
    pub is_disk_full: bool,
    /// Whether the leader's snapshot does not fit on the disk, which explains why entries do not arrive.
    pub is_refusing_snapshot: bool,
    pub is_repairing: bool,
    /// The operations of the WAL, including the preparation of a segment for which a write may wait.
    pub wal_operations: Stage,
    /// The positions of the WAL that have been written and are not durable yet.
    pub wal_pending: Range<u64>,
    /// The writing of the history, once so much is unwritten that it holds up entries.
    pub history: Stage,
    pub apply: Stage,
    /// The loads for which requests wait.
    pub loads: Stage,
    /// The reads of the WAL for lagging followers.
    pub wal_reads: Stage,
    /// The arrival of entries that a peer knows to be committed.
    pub receive: Stage,
    /// The index that this member has published, and the highest that it or a peer knows to be committed.
    pub unpublished: Range<u64>,
    /// On a follower, the writes that it has forwarded.
    pub forward: Stage,
    /// On the leader, the replication to each of the other voters.
    pub followers: Option<Vec<FollowerStage>>,
}

/// The replication to one voter.
#[derive(Clone, Copy, Debug)]
pub(super) struct FollowerStage {
    pub id: MemberId,
    pub replicate: Stage,
    /// Whether the voter reports that its writes do not reach the leader.
    pub is_not_forwarding: bool,
}

/// The time for which one stage has had work pending without progress.
#[derive(Clone, Copy, Debug, Default)]
struct Wait {
    stage: Stage,
    elapsed: Duration,
}

impl Wait {
    fn tick(&mut self, interval: Duration, stage: Stage) -> Duration {
        let mut is_waiting = stage.is_some() && stage == self.stage;
        seeded!(CountIdleAsStuck, is_waiting = stage == self.stage);
        self.elapsed = if is_waiting { self.elapsed + interval } else { Duration::ZERO };
        self.stage = stage;
        self.elapsed
    }
}

/// The time that a write of the WAL takes, sampled for one write at a time.
///
/// The wait of a stage would not show a slow disk that has several writes in flight, or none.
#[derive(Debug, Default)]
struct WriteLatency {
    /// The position at which the sampled write ends, and for how long it has been pending.
    sample: Option<(u64, Duration)>,
    /// The positions that were pending at the last tick.
    pending: Range<u64>,
    /// The time that the latest completed write has taken.
    latest: Duration,
}

impl WriteLatency {
    /// Returns the time of the latest completed write, or that of the pending one if it is longer.
    fn tick(&mut self, interval: Duration, pending: &Range<u64>) -> Duration {
        let before = std::mem::replace(&mut self.pending, pending.clone());
        if let Some((_, elapsed)) = self.sample.take_if(|(end, _)| pending.start >= *end) {
            self.latest = elapsed;
        } else if pending.start > before.end {
            // A write has begun and completed since the last tick.
            self.latest = Duration::ZERO;
        }
        match &mut self.sample {
            Some((_, elapsed)) => *elapsed += interval,
            None if pending.end > before.end.max(pending.start) => {
                self.sample = Some((pending.end, Duration::ZERO))
            }
            None => {}
        }
        self.sample.map_or(self.latest, |(_, elapsed)| elapsed.max(self.latest))
    }
}

/// The waits of all stages of the local member.
#[derive(Debug, Default)]
pub(super) struct Progress {
    interval: Duration,
    stuck_timeout: Duration,
    wal_operations: Wait,
    wal_position: Wait,
    wal_latency: WriteLatency,
    history: Wait,
    apply: Wait,
    loads: Wait,
    wal_reads: Wait,
    receive: Wait,
    forward: Wait,
    followers: BTreeMap<MemberId, Wait>,
    /// The wait until a committed index is published, for one index at a time.
    publish: Wait,
    is_holding_up_clients: bool,
    /// Whether the link to the leader counts as broken until a probe has crossed it. Without this, a member that
    /// has sent its clients away would have nothing pending, and would call them back.
    is_uplink_broken: bool,
    /// Whether that has been so since this member stepped down, and no leader has resigned since.
    has_stepped_down: bool,
    /// The time for which this member has been the leader.
    led_for: Duration,
    /// For how much longer the member counts as slow.
    slow_for: Duration,
    condition: Condition,
}

impl Progress {
    pub(super) fn new(config: &Config) -> Progress {
        Progress { interval: config.heartbeat, stuck_timeout: config.stuck_timeout(), ..Progress::default() }
    }

    pub(super) fn condition(&self) -> Condition {
        self.condition
    }

    /// Returns whether entries have waited for the stuck timeout to arrive, to be stored or to be applied, for whatever reason.
    pub(super) fn is_holding_up_entries(&self) -> bool {
        [self.wal_position, self.history, self.apply, self.receive]
            .iter()
            .any(|wait| wait.elapsed >= self.stuck_timeout)
    }

    /// Returns whether calls have to wait, or are about to. A WAL that waits and a disk that is full do not imply that,
    /// because a follower applies what the other voters have committed.
    pub(super) fn is_holding_up_clients(&self) -> bool {
        self.is_holding_up_clients
    }

    /// Returns whether committed entries have failed to arrive for the stuck timeout.
    pub(super) fn is_cut_off(&self) -> bool {
        self.receive.elapsed >= self.stuck_timeout
    }

    /// Returns whether the link to the leader must be tested. A forwarded write that gets no answer proves
    /// nothing, because the leader may have dropped it or may be unable to commit it.
    pub(super) fn needs_probe(&self) -> bool {
        self.is_uplink_broken || self.forward.elapsed >= self.slow_timeout()
    }

    /// Returns whether this member has stepped down, and its link to a later leader has not worked yet.
    pub(super) fn has_stepped_down(&self) -> bool {
        self.has_stepped_down
    }

    /// Records that the link to the leader works.
    pub(super) fn trust_uplink(&mut self) {
        self.is_uplink_broken = false;
        self.forward = Wait::default();
    }

    /// Records that the leader has taken the blame for the link to it.
    ///
    /// That does not excuse its predecessor, whose link failed earlier. The next resignation does, because a majority
    /// of former leaders would otherwise depose every leader, even in an idle cluster.
    pub(super) fn on_leader_resigned(&mut self) {
        if self.has_stepped_down {
            self.has_stepped_down = false;
        } else {
            self.trust_uplink();
        }
    }

    /// Takes over what `old`, the progress of a replica that has been reopened, knew about the link to the leader.
    pub(super) fn inherit(&mut self, old: &Progress) {
        self.is_uplink_broken = old.is_uplink_broken;
        self.has_stepped_down = old.has_stepped_down;
    }

    /// Makes the link to the next leader count as broken until a probe has crossed it.
    pub(super) fn distrust_uplink(&mut self) {
        self.is_uplink_broken = true;
        self.has_stepped_down = true;
    }

    /// Advances the waits by one tick, and updates the condition.
    pub(super) fn tick(&mut self, stages: &Stages) {
        let interval = self.interval;
        let timeout = self.stuck_timeout;
        let write_wait = (self.wal_operations.tick(interval, stages.wal_operations))
            .max(self.history.tick(interval, stages.history));
        let read_wait = (self.apply.tick(interval, stages.apply))
            .max(self.loads.tick(interval, stages.loads))
            .max(self.wal_reads.tick(interval, stages.wal_reads));
        let wal_position = (!stages.wal_pending.is_empty()).then_some(stages.wal_pending.start);
        let is_wal_waiting = !self.wal_position.tick(interval, wal_position).is_zero();
        // A retry can take seconds to find the disk full again, so only a durable write shows that it is not.
        let was_full = self.condition == Condition::Stuck(StuckCause::DiskFull);
        self.receive.tick(interval, stages.receive);
        let is_cut_off = self.is_cut_off();
        let is_full = stages.is_disk_full
            || (was_full && is_wal_waiting)
            || (is_cut_off && stages.is_refusing_snapshot);

        self.is_uplink_broken |= self.forward.tick(interval, stages.forward) >= timeout;
        self.is_uplink_broken &= stages.followers.is_none();
        seeded!(TrustIdleUplink && stages.forward.is_none(), self.is_uplink_broken = false);
        self.has_stepped_down &= self.is_uplink_broken;
        self.led_for = if stages.followers.is_some() { self.led_for + interval } else { Duration::ZERO };
        let causes = [
            (StuckCause::DiskFull, is_full),
            (StuckCause::DiskWrites, write_wait >= timeout),
            (StuckCause::DiskReads, read_wait >= timeout),
            (StuckCause::NotReceiving, is_cut_off),
            (StuckCause::NotForwarding, self.is_uplink_broken),
            (StuckCause::NotCommitting, self.tick_followers(stages.followers.as_deref().unwrap_or_default())),
        ];

        let Range { start: published, end: committed } = stages.unpublished;
        let awaited = self.publish.stage.into_iter().chain([committed]).find(|index| *index > published);
        // A leader is about to resign, and its successor sends it entries only once it has stored the new term.
        let leader_wait = if stages.followers.is_some() { self.wal_position.elapsed } else { Duration::ZERO };
        let is_of_writes = |cause| matches!(cause, StuckCause::DiskFull | StuckCause::DiskWrites);
        self.is_holding_up_clients = self.publish.tick(interval, awaited).max(leader_wait)
            >= timeout / LAG_DIVISOR
            || self.history.elapsed >= timeout
            || causes.iter().any(|&(cause, applies)| applies && !is_of_writes(cause));

        let is_slow = is_full || write_wait.max(read_wait) >= self.slow_timeout();
        self.slow_for = if is_slow { timeout } else { self.slow_for.saturating_sub(interval) };
        let has_slow_writes = self.wal_latency.tick(interval, &stages.wal_pending) >= self.slow_timeout();
        self.condition = match causes.into_iter().find(|(_, applies)| *applies) {
            Some((cause, _)) => Condition::Stuck(cause),
            None if stages.is_repairing => Condition::Repairing,
            None if self.slow_for.is_zero() && !has_slow_writes => Condition::Prompt,
            None => Condition::Slow,
        };
    }

    /// Advances the waits of the other voters. Returns whether the leader and the voters with which it can
    /// exchange entries in both directions are no majority.
    fn tick_followers(&mut self, followers: &[FollowerStage]) -> bool {
        self.followers.retain(|id, _| followers.iter().any(|follower| follower.id == *id));
        let mut stalled_count = 0;
        for follower in followers {
            let wait = self.followers.entry(follower.id).or_default().tick(self.interval, follower.replicate);
            // An earlier report is about the link to a previous leader.
            let is_not_forwarding = follower.is_not_forwarding && self.led_for >= self.stuck_timeout;
            stalled_count += usize::from(wait >= self.stuck_timeout || is_not_forwarding);
        }
        stalled_count > followers.len() / 2
    }

    /// Returns the wait from which a member is slow. If all disks are equally slow, then by the time one member is
    /// stuck, each of the others has waited for half of the stuck timeout. A third leaves time for their reports.
    fn slow_timeout(&self) -> Duration {
        self.stuck_timeout / 3
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::config;

    /// Runs `count` ticks of 100 ms with the stages that `stages` returns for each, and returns the last condition.
    fn run(progress: &mut Progress, count: u64, stages: impl Fn(u64) -> Stages) -> Condition {
        (0..count).for_each(|tick| progress.tick(&stages(tick)));
        progress.condition()
    }

    fn followers(stages: &[Stage], not_forwarding_count: u64) -> Stages {
        let follower = |(n, replicate): (u64, &Stage)| FollowerStage {
            id: MemberId(2 + n),
            replicate: *replicate,
            is_not_forwarding: n < not_forwarding_count,
        };
        Stages { followers: Some((0..).zip(stages).map(follower).collect()), ..Stages::default() }
    }

    #[test]
    fn each_stage_is_stuck_after_two_seconds_without_progress_and_never_while_it_advances() {
        type MakeStages = fn(Stage) -> Stages;
        let cases: [(StuckCause, MakeStages); 9] = [
            (StuckCause::DiskFull, |receive| Stages {
                receive,
                is_refusing_snapshot: true,
                ..Stages::default()
            }),
            (StuckCause::DiskWrites, |wal_operations| Stages { wal_operations, ..Stages::default() }),
            (StuckCause::DiskWrites, |history| Stages { history, ..Stages::default() }),
            (StuckCause::DiskReads, |apply| Stages { apply, ..Stages::default() }),
            (StuckCause::DiskReads, |loads| Stages { loads, ..Stages::default() }),
            (StuckCause::DiskReads, |wal_reads| Stages { wal_reads, ..Stages::default() }),
            (StuckCause::NotReceiving, |receive| Stages { receive, ..Stages::default() }),
            (StuckCause::NotForwarding, |forward| Stages { forward, ..Stages::default() }),
            (StuckCause::NotCommitting, |stage| followers(&[stage, stage], 0)),
        ];
        for (cause, stages) in cases {
            let mut progress = Progress::new(&config());
            assert_eq!(run(&mut progress, 100, |_| stages(None)), Condition::Prompt, "{cause:?}");
            for tick in 0..100 {
                progress.tick(&stages(Some(tick / 20)));
                assert_eq!(progress.condition().stuck(), None, "{cause:?} at tick {tick}");
            }
            assert_eq!(run(&mut progress, 1, |_| stages(Some(4))), Condition::Stuck(cause));
        }
    }

    #[test]
    fn member_is_slow_from_a_long_wait_for_its_disk_until_two_seconds_after_it() {
        let mut progress = Progress::new(&config());
        let waiting = |_| Stages { wal_operations: Some(0), ..Stages::default() };
        assert_eq!(run(&mut progress, 7, waiting), Condition::Prompt);
        assert_eq!(run(&mut progress, 1, waiting), Condition::Slow);
        assert_eq!(run(&mut progress, 19, |_| Stages::default()), Condition::Slow);
        assert_eq!(run(&mut progress, 1, |_| Stages::default()), Condition::Prompt);
    }

    #[test]
    fn member_with_slow_writes_is_slow_while_they_overlap_and_while_it_is_idle() {
        let mut progress = Progress::new(&config());
        let writing = |wal_pending| Stages { wal_pending, ..Stages::default() };
        assert_eq!(run(&mut progress, 50, |tick| writing(tick..tick + 6)), Condition::Prompt);
        assert_eq!(run(&mut progress, 50, |tick| writing(50 + tick..60 + tick)), Condition::Slow);
        assert_eq!(run(&mut progress, 10, |tick| writing(100 + tick..109)), Condition::Slow);
        assert_eq!(run(&mut progress, 100, |_| writing(109..109)), Condition::Slow);
        assert_eq!(run(&mut progress, 1, |_| writing(110..110)), Condition::Prompt);
    }

    #[test]
    fn leader_is_stuck_if_some_followers_do_not_receive_and_the_others_do_not_forward() {
        let stages = followers(&[None, None, Some(0), None], 2);
        let condition = run(&mut Progress::new(&config()), 30, |_| stages.clone());
        assert_eq!(condition, Condition::Stuck(StuckCause::NotCommitting));
    }

    #[test]
    fn disk_stays_full_while_retries_run_until_the_wal_advances() {
        let mut progress = Progress::new(&config());
        let retrying = |tick, position| Stages {
            is_disk_full: tick == 0,
            wal_operations: Some(tick),
            wal_pending: position..9,
            ..Stages::default()
        };
        assert_eq!(run(&mut progress, 50, |tick| retrying(tick, 7)), Condition::Stuck(StuckCause::DiskFull));
        assert!(progress.is_holding_up_entries());
        assert_eq!(run(&mut progress, 1, |_| retrying(50, 8)), Condition::Slow);
    }

    #[test]
    fn broken_uplink_outlasts_the_writes_that_revealed_it() {
        let mut progress = Progress::new(&config());
        run(&mut progress, 21, |_| Stages { forward: Some(0), ..Stages::default() });
        assert_eq!(
            run(&mut progress, 100, |_| Stages::default()),
            Condition::Stuck(StuckCause::NotForwarding)
        );
        assert!(progress.needs_probe());
        progress.trust_uplink();
        assert_eq!(run(&mut progress, 1, |_| Stages::default()), Condition::Prompt);
    }

    #[test]
    fn resignation_excuses_every_follower_except_the_previous_leader() {
        let mut progress = Progress::new(&config());
        progress.distrust_uplink();
        progress.on_leader_resigned();
        assert_eq!(run(&mut progress, 1, |_| Stages::default()).stuck(), Some(StuckCause::NotForwarding));
        progress.on_leader_resigned();
        assert_eq!(run(&mut progress, 1, |_| Stages::default()), Condition::Prompt);
        assert!(
            run(&mut progress, 21, |_| Stages { forward: Some(0), ..Stages::default() }).stuck().is_some()
        );
        progress.on_leader_resigned();
        assert_eq!(run(&mut progress, 1, |_| Stages::default()), Condition::Prompt);
    }

    #[test]
    fn new_leader_is_not_blamed_for_the_links_to_its_predecessor() {
        let (mut progress, stages) = (Progress::new(&config()), followers(&[None, None], 2));
        for _ in 0..2 {
            run(&mut progress, 1, |_| Stages::default());
            assert_eq!(run(&mut progress, 19, |_| stages.clone()), Condition::Prompt);
            assert_eq!(run(&mut progress, 1, |_| stages.clone()).stuck(), Some(StuckCause::NotCommitting));
        }
    }

    #[test]
    fn leader_is_stuck_only_without_a_majority() {
        for (voters, faulty, is_stuck) in
            [(2, 1, true), (3, 1, false), (3, 2, true), (4, 2, true), (5, 2, false)]
        {
            let stalled: Vec<Stage> = (1..voters).map(|n| (n <= faulty).then_some(0)).collect();
            for stages in [followers(&stalled, 0), followers(&vec![None; stalled.len()], faulty)] {
                let condition = run(&mut Progress::new(&config()), 30, |_| stages.clone());
                assert_eq!(condition.stuck().is_some(), is_stuck, "{stages:?}");
            }
        }
    }
}
