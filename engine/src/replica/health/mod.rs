//! The health state of this member, and the decisions that follow from it.
//!
//! Health is derived from progress and not from heartbeats, which still pass when a disk hangs or a link drops
//! large packets. A member that is [stuck](StuckCause) says so to its peers. It gets out of the way only if a
//! majority of the voters does better without it: it gives up leadership, and *sheds* its clients if it cannot serve them.
//! `docs/internals/replica.md#health` describes the design.
//!
//! | module | responsibility |
//! |---|---|
//! | `progress` | measure the waits of this member, and derive its [`Condition`] |
//! | `reports` | exchange conditions with the peers, and find the majorities among them |
//! | `resignation` | give up leadership, and delay campaigns |
//! | `notices` | tell the operator |

mod notices;
mod progress;
mod reports;
mod resignation;

use std::time::{Duration, Instant};

use raft::{Evidence, LogIndex, MemberId, Raft};
use storage::disk::{Outcome, Output, Owner, Token};
use storage::seeded;

use super::catch_up::WalReader;
use super::condition::{Condition, HealthReport, Majority, StuckCause};
use super::message::{HealthBody, LARGE_MESSAGE_BYTES};
use super::peers::Peers;
use super::shared::SharedState;
use super::space::Space;
use super::writes::Writes;
use super::{Config, Notice};
use crate::request::AlarmKind;
use notices::Notices;
use progress::{FollowerStage, Progress, Stages};
use reports::Reports;
use resignation::{Resignation, Successors};

/// The number of stuck timeouts for which a stuck member waits if the other voters are slow themselves. If they
/// keep making progress for that long and it makes none, it is not merely as slow as they are.
const SLOW_MAJORITY_TIMEOUTS: u32 = 4;

/// The number of stuck timeouts for which clients wait for an installation that advances, if they have an alternative.
const INSTALL_TIMEOUTS: u32 = 2;

/// The longest wait for a read index that a call can do without. It does not depend on the election timeout, because
/// `etcdctl` gives up after five seconds in any case.
const OPTIONAL_READ_WAIT_MAX: Duration = Duration::from_secs(2);

/// The part of a replica that knows which members are stuck.
#[derive(Debug)]
pub struct Health {
    progress: Progress,
    reports: Reports,
    resignation: Resignation,
    notices: Notices,
    /// The number of completed operations that have shown the WAL to advance.
    wal_operation_count: u64,
    /// The value of `wal_operation_count` at the last tick.
    ticked_wal_operation_count: u64,
    /// The number of completed operations of the history, apart from its reads. The size of the unwritten history
    /// would not do, because apply may replace exactly what has been written.
    history_write_count: u64,
    /// The number of times that a large message from the leader, or the storing of its snapshot, has advanced.
    receive_count: u64,
    probed_at: Option<Instant>,
    /// The time for which this member has been stuck while a majority has made progress.
    outpaced_for: Duration,
    is_outpaced: bool,
    /// The time for which the replica has been closed to install a snapshot.
    closed_for: Duration,
    /// Whether a peer had reported a majority without this member at the last tick.
    is_replaceable: bool,
    /// Whether a valid report says that its sender is stuck.
    is_peer_stuck: bool,
    /// The time for which this member has had no leader, and has heard too few voters to elect one.
    isolated_for: Duration,
    shedding: Option<Shedding>,
}

/// A period in which this member sends its clients elsewhere.
#[derive(Clone, Copy, Debug)]
struct Shedding {
    cause: StuckCause,
    /// The cluster's commit index when the member was last stuck. Clients would wait until it has applied that.
    catch_up_to: LogIndex,
    /// Whether the replica has been reopened since, and no peer has reported the current commit index yet.
    is_outdated: bool,
    /// The time for which the member has been able to serve again, although it is still stuck.
    able_for: Duration,
}

/// How far the driver has got in installing a snapshot; see [`Replica::tick_closed`](super::Replica::tick_closed).
#[derive(Clone, Copy, Debug)]
pub struct InstallProgress {
    /// A number that changes whenever the installation advances.
    pub step_count: u64,
    /// Whether the installation is waiting for disk space.
    pub is_disk_full: bool,
}

impl Health {
    pub(super) fn new(config: &Config) -> Health {
        Health {
            progress: Progress::new(config),
            reports: Reports::new(config),
            resignation: Resignation::new(config),
            notices: Notices::default(),
            wal_operation_count: 0,
            ticked_wal_operation_count: 0,
            history_write_count: 0,
            receive_count: 0,
            probed_at: None,
            outpaced_for: Duration::ZERO,
            is_outpaced: false,
            closed_for: Duration::ZERO,
            is_replaceable: false,
            is_peer_stuck: false,
            isolated_for: Duration::ZERO,
            shedding: None,
        }
    }

    /// Returns the condition of this member as of the last tick.
    pub fn condition(&self) -> Condition {
        self.progress.condition()
    }

    /// Returns the condition of each peer that has reported it within the last one and a half election timeouts,
    /// in order of ID.
    pub fn peers(&self) -> impl Iterator<Item = (MemberId, Condition)> {
        self.reports.conditions()
    }

    /// Returns why this member must send its clients elsewhere, or `None` if it must serve them.
    ///
    /// A member sheds its clients from the time it is stuck and cannot serve them until it has caught up again, but
    /// only while a majority of the voters makes progress without it.
    #[inline]
    pub fn shedding(&self) -> Option<StuckCause> {
        self.shedding.map(|shedding| shedding.cause)
    }

    /// Returns whether this member is stuck, and a majority of the voters clearly does better without it. It then fails
    /// its readiness checks, even if it can still serve.
    pub fn is_outpaced(&self) -> bool {
        self.is_outpaced
    }

    /// Returns whether a majority of the voters makes progress without this member.
    #[inline]
    pub(super) fn is_replaceable(&self) -> bool {
        self.is_replaceable
    }

    /// Returns whether this member sheds its clients because its links have cost it the leadership, and still fail.
    #[inline]
    pub(super) fn is_cut_off_from_successor(&self) -> bool {
        self.shedding().is_some_and(|cause| !cause.is_disk()) && self.progress.has_stepped_down()
    }

    /// Returns whether another member is stuck.
    #[inline]
    pub(super) fn is_peer_stuck(&self) -> bool {
        self.is_peer_stuck
    }

    /// Returns whether this member is stuck because it cannot store or apply entries.
    pub(super) fn is_disk_stuck(&self) -> bool {
        self.condition().stuck().is_some_and(StuckCause::is_disk)
    }

    /// Returns how long a call that can do without a read index should wait for one.
    pub(super) fn optional_read_wait(&self) -> Duration {
        let keeps_up = self.is_replaceable && !self.progress.is_holding_up_clients();
        if self.shedding.is_some() || (self.condition().stuck().is_some() && !keeps_up) {
            return Duration::ZERO;
        }
        OPTIONAL_READ_WAIT_MAX.saturating_sub(self.isolated_for)
    }

    /// Records that the disk operation with `token` has completed. Call this before its owner learns of that.
    #[inline]
    pub(super) fn on_disk(&mut self, token: Token, outcome: &Outcome, shared: &SharedState) {
        let owner = token.owner;
        self.wal_operation_count += u64::from(owner == Owner::Wal && shared.log.wal().shows_progress(token));
        self.history_write_count += u64::from(owner == Owner::History && matches!(outcome, Ok(Output::Done)));
        self.receive_count += u64::from(owner == Owner::Incoming && self.trusts_snapshot(shared));
    }

    /// Records that a chunk of a snapshot has arrived from `peer`.
    pub(super) fn on_snapshot_chunk(&mut self, peer: MemberId, shared: &SharedState) {
        if self.trusts_snapshot(shared) {
            self.on_receiving(peer, shared);
        }
    }

    /// Returns whether the steps of a snapshot transfer count as progress.
    ///
    /// The first chunks are small enough for a link that drops large packets, and every new attempt sends them
    /// again. They must not make a member at which entries do not arrive look healthy.
    fn trusts_snapshot(&self, shared: &SharedState) -> bool {
        let transfer = shared.snapshot_receiver.progress(shared.next_tick);
        !self.progress.is_cut_off()
            || transfer.is_some_and(|transfer| transfer.bytes >= LARGE_MESSAGE_BYTES as u64)
    }

    /// Counts the work of a follower's WAL as receiving. It acknowledges a batch of entries only when all of them are
    /// durable, which can take many operations. Neither the follower nor its leader may blame the link for that.
    fn tick_wal(&mut self, shared: &SharedState) {
        let count_before = std::mem::replace(&mut self.ticked_wal_operation_count, self.wal_operation_count);
        let raft = &shared.raft;
        if let Some(leader) = raft.leader().filter(|_| !raft.is_leader())
            && self.wal_operation_count > count_before
            && raft.durable_index() < raft.last_index()
            && !self.is_disk_stuck()
        {
            self.on_receiving(leader, shared);
        }
    }

    /// Records that a large message from `peer` has arrived, in whole or in part.
    fn on_receiving(&mut self, peer: MemberId, shared: &SharedState) {
        self.reports.on_receiving(peer);
        self.receive_count += u64::from(shared.raft.leader() == Some(peer) && !shared.raft.is_leader());
    }

    pub(super) fn on_report(
        &mut self,
        now: Instant,
        peer: MemberId,
        mut report: HealthReport,
        shared: &SharedState,
    ) {
        // A leader has every committed entry, so a higher index belongs to a diverged log, or to a later leader.
        if shared.raft.is_leader() && report.commit > Some(shared.raft.last_index()) {
            report.commit = None;
        }
        if shared.raft.leader() == Some(peer) && report.commit.is_some() {
            self.reports.forget_expired_commits();
        }
        if report.is_receiving && report.hears_recipient && shared.raft.leader() == Some(peer) {
            self.progress.trust_uplink();
        }
        if let (Some(shedding), Some(commit)) = (&mut self.shedding, report.commit)
            && shedding.is_outdated
        {
            shedding.is_outdated = false;
            shedding.catch_up_to = shedding.catch_up_to.max(commit);
        }
        // The clients of that member arrive before the next tick.
        self.is_peer_stuck |= report.condition.stuck().is_some();
        self.reports.on_report(now, peer, report);
    }

    pub(super) fn on_probe(&mut self, peer: MemberId) {
        self.reports.on_probe(peer);
    }

    /// Starts an early election if `peer`, which has stepped down, was this member's leader.
    pub(super) fn on_resigned(&mut self, peer: MemberId, shared: &mut SharedState) {
        if shared.raft.leader() == Some(peer) {
            self.progress.on_leader_resigned();
            shared.raft.report_leader_loss(peer, Evidence::Resigned);
        }
    }

    pub(super) fn poll_notice(&mut self) -> Option<Notice> {
        self.notices.poll()
    }

    /// Updates the condition of this member, and acts on it. Call this once whenever Raft's ticks are due, however
    /// many they are. `is_repairing` means that the member has no store that it may serve.
    pub(super) fn tick(
        &mut self,
        now: Instant,
        is_repairing: bool,
        shared: &mut SharedState,
        peers: &mut Peers,
        (space, writes, wal_reader): (&Space, &Writes, &WalReader),
    ) {
        let members = shared.store.members();
        self.reports.expire(now, |peer| members.is_removed(peer) || peers.liveness().has_closed(peer));
        self.is_peer_stuck = self.reports.conditions().any(|(_, condition)| condition.stuck().is_some());
        self.tick_wal(shared);
        let mut stages = self.observe(now, is_repairing, space.is_disk_full(), shared, writes, wal_reader);
        seeded!(IgnoreFullDisk, stages.is_disk_full = false);
        seeded!(IgnoreHungWal, stages.wal_operations = None);
        seeded!(IgnoreHungHistory, stages.history = None);
        seeded!(IgnoreHungReads, {
            stages.apply = None;
            stages.loads = None;
            stages.wal_reads = None;
        });
        seeded!(IgnoreMissingEntries, stages.receive = None);
        seeded!(IgnoreLostProposals, stages.forward = None);
        seeded!(IgnoreStalledFollowers, stages.followers.iter_mut().for_each(Vec::clear));
        self.progress.tick(&stages);
        self.act(now, shared, peers);
    }

    /// Replaces [`Health::tick`] while the replica is closed to install a snapshot.
    ///
    /// The member has no connections then, so the last reports of its peers stay valid. Its clients lose nothing if
    /// those are out of date, because it cannot serve them anyway.
    pub(super) fn tick_closed(&mut self, now: Instant, install: InstallProgress, shared: &SharedState) {
        let InstallProgress { step_count, is_disk_full } = install;
        self.progress.tick(&Stages { is_disk_full, wal_operations: Some(step_count), ..Stages::default() });
        let cause = self.condition().stuck();
        self.notices.observe(now, shared.config.member, cause);
        self.closed_for += shared.config.heartbeat;
        let is_long = self.closed_for > INSTALL_TIMEOUTS * shared.config.stuck_timeout();
        let cause = cause.or(is_long.then_some(StuckCause::Installing));
        if cause.is_some() {
            self.update_shedding(cause, true, false, shared);
        }
    }

    /// Continues where `old`, the health of the replica that has been reopened, has stopped. A member that sheds its
    /// clients must not call them back before it has caught up, and may need another snapshot for that.
    pub(super) fn inherit(&mut self, now: Instant, old: &mut Health) {
        std::mem::swap(&mut self.reports, &mut old.reports);
        std::mem::swap(&mut self.notices, &mut old.notices);
        self.reports.renew(now);
        self.progress.inherit(&old.progress);
        self.is_replaceable = old.is_replaceable;
        self.shedding = old.shedding.map(|shedding| Shedding { is_outdated: true, ..shedding });
    }

    /// Returns the work that is pending in each stage, and how far it has got.
    fn observe(
        &self,
        now: Instant,
        is_repairing: bool,
        is_disk_full: bool,
        shared: &SharedState,
        writes: &Writes,
        wal_reader: &WalReader,
    ) -> Stages {
        let SharedState { config, raft, log, loader, applies, .. } = shared;
        let is_wal_pending = log.durable() < log.position();
        // A member that installs a snapshot leaves its store and its log alone until it is reopened.
        let is_active = !shared.mode().is_installing();
        let is_behind = self.is_behind(raft);
        let stored = if raft.is_leader() { LogIndex(0) } else { raft.last_index() };
        let leader = raft.leader().filter(|_| raft.has_active_leader() && !raft.is_leader());
        let is_unheard = |leader| self.reports.get(leader).is_some_and(|report| !report.hears_recipient);
        let follower = |&id: &MemberId| {
            let matched = raft.matched(id).unwrap_or_default();
            let cause = self.reports.get(id).and_then(|report| report.condition.stuck());
            FollowerStage {
                id,
                replicate: (matched < raft.last_index()).then(|| matched.0 + self.reports.receipt_count(id)),
                is_not_forwarding: cause == Some(StuckCause::NotForwarding),
            }
        };
        let other_voters = raft.conf_state().voters.iter().filter(|id| **id != config.member);
        Stages {
            is_disk_full,
            is_refusing_snapshot: shared.snapshot_receiver.is_refusing(now),
            is_repairing: is_repairing || raft.is_recovering(),
            wal_operations: is_wal_pending.then_some(self.wal_operation_count),
            wal_pending: log.durable().0..log.position().0,
            history: (is_active && shared.exceeds_unwritten_limit()).then_some(self.history_write_count),
            apply: applies.progress().filter(|_| is_active && !shared.is_history_behind()),
            loads: loader.progress(&shared.store).filter(|_| is_active),
            wal_reads: wal_reader.progress().filter(|_| is_active),
            // A member that holds back its input has a reason of its own, which the stages above measure.
            receive: (is_active && is_behind && !shared.needs_backpressure())
                .then_some(raft.commit_index().0 + stored.0 + self.receive_count),
            unpublished: applies.published().index..raft.commit_index().max(self.reports.highest_commit()).0,
            forward: leader
                .filter(|leader| is_active && (writes.pending_count() > 0 || is_unheard(*leader)))
                .map(|_| writes.applied_count()),
            followers: raft.is_leader().then(|| other_voters.map(follower).collect()),
        }
    }

    /// Returns whether the cluster has a leader or committed entries that this member lacks.
    ///
    /// The peers report no commit index during an election. That excuses a member that has only just fallen behind,
    /// but not one that was stuck before, which would otherwise call its clients back.
    fn is_behind(&self, raft: &Raft) -> bool {
        match self.reports.commit_index() {
            Some(commit) if commit > raft.commit_index() || !raft.has_active_leader() => true,
            _ => self.progress.is_cut_off() && self.reports.highest_commit() > raft.commit_index(),
        }
    }

    /// Carries out everything that follows from the conditions of this member and its peers.
    fn act(&mut self, now: Instant, shared: &mut SharedState, peers: &mut Peers) {
        let condition = self.condition();
        let conditions = || self.reports.conditions().chain([(shared.config.member, condition)]);
        peers.set_stuck(conditions().filter_map(|(member, condition)| Some((member, condition.stuck()?))));
        conditions().for_each(|(member, condition)| self.notices.observe(now, member, condition.stuck()));

        // While the NOSPACE alarm is active, nothing grows. A full disk then matters only if entries wait for it.
        let is_tolerable = |cause: &StuckCause| {
            *cause == StuckCause::DiskFull
                && shared.store.has_alarm(AlarmKind::NoSpace)
                && !self.progress.is_holding_up_entries()
        };
        let cause = condition.stuck().filter(|cause| !is_tolerable(cause));
        let is_outpaced = self.tick_outpaced(cause, &shared.config);
        self.is_outpaced = is_outpaced;
        // A full disk rarely heals soon, so the clients move before the leader's window is full and their calls wait.
        let is_running_out = cause == Some(StuckCause::DiskFull)
            && shared.log.wal().queued_bytes() as u64 > shared.config.raft.inflight_bytes_max / 2;
        let can_serve = !is_running_out && !self.progress.is_holding_up_clients();
        self.update_shedding(cause, is_outpaced, can_serve, shared);
        if let Some(cause) = cause.filter(|_| shared.raft.is_leader()) {
            self.resign(now, cause, is_outpaced, shared, peers);
        }

        let is_pausing = shared.needs_backpressure();
        let SharedState { config, raft, outbox, .. } = shared;
        let voters = &raft.conf_state().voters;
        let is_heard = |id: &&MemberId| **id == config.member || self.reports.get(**id).is_some();
        let is_isolated =
            raft.leader().is_none() && voters.iter().filter(is_heard).count() <= voters.len() / 2;
        self.isolated_for = if is_isolated { self.isolated_for + config.heartbeat } else { Duration::ZERO };
        let has_rival = voters.iter().any(|voter| self.reports.is_electable(*voter));
        self.resignation.delay_campaigns(now, condition.stuck().is_some(), has_rival, raft);
        self.reports.send(now, condition, is_pausing, raft, outbox);
        if let Some(leader) = raft.leader().filter(|_| self.progress.needs_probe() && !raft.is_leader())
            && self.probed_at.is_none_or(|at| now >= at + config.retry_interval())
        {
            self.probed_at = Some(now);
            outbox.send_health(leader, HealthBody::Probe);
        }
    }

    /// Returns whether this member is stuck because of `cause`, and a majority of the voters clearly does better
    /// without it.
    fn tick_outpaced(&mut self, cause: Option<StuckCause>, config: &Config) -> bool {
        let mut majority = self.reports.majority();
        seeded!(ReplaceEquallySlowMember && majority == Majority::Slow, majority = Majority::Prompt);
        if cause.is_none() || majority == Majority::Absent {
            self.outpaced_for = Duration::ZERO;
            return false;
        }
        self.outpaced_for += config.heartbeat;
        let delay = match cause {
            _ if majority == Majority::Slow => SLOW_MAJORITY_TIMEOUTS * config.stuck_timeout(),
            // If the fault is at the leader's end, the other followers are about to say so, and the leader steps down.
            Some(StuckCause::NotReceiving | StuckCause::NotForwarding) => config.retry_interval(),
            _ => Duration::ZERO,
        };
        self.outpaced_for > delay
    }

    fn update_shedding(
        &mut self,
        cause: Option<StuckCause>,
        is_outpaced: bool,
        can_serve: bool,
        shared: &SharedState,
    ) {
        self.is_replaceable = self.reports.majority() != Majority::Absent;
        let was_shedding = self.shedding.is_some();
        seeded!(KeepShedding && was_shedding, return);
        let catch_up_to = self.reports.highest_commit();
        let begin = |cause| Shedding { cause, catch_up_to, is_outdated: false, able_for: Duration::ZERO };
        self.shedding = match cause {
            _ if !self.is_replaceable => None,
            // A member that keeps up only for moments must not call its clients back each time.
            Some(cause) if can_serve => self
                .shedding
                .map(|old| Shedding { cause, able_for: old.able_for + shared.config.heartbeat, ..old })
                .filter(|shedding| shedding.able_for < shared.config.stuck_timeout()),
            Some(cause) => (was_shedding || is_outpaced).then(|| begin(cause)),
            None => {
                let published = shared.applies.published().index;
                self.shedding.filter(|shedding| shedding.is_outdated || published < shedding.catch_up_to.0)
            }
        };
        seeded!(ShedWithoutMajority, self.shedding = cause.map(begin));
        if was_shedding != self.shedding.is_some() {
            self.notices.push(self.shedding().map_or(Notice::SheddingEnded, Notice::SheddingBegan));
        }
    }

    /// Gives up the leadership of this member, which is stuck because of `cause`, if another voter would do better.
    fn resign(
        &mut self,
        now: Instant,
        cause: StuckCause,
        is_outpaced: bool,
        shared: &mut SharedState,
        peers: &Peers,
    ) {
        seeded!(KeepLeadingWhenStuck, return);
        let SharedState { config, raft, outbox, .. } = shared;
        // Equal disks fill up at the same time, and a member whose disk is full may be unable to record a vote. A
        // full leader commits through its followers, so it can afford to see whether they keep their space.
        if cause == StuckCause::DiskFull && self.outpaced_for <= config.election_timeout() {
            return;
        }
        // If the others are too few to replace this member, only one that is prompt is sure to do better.
        let is_prompt =
            |id: &MemberId| self.reports.get(*id).is_some_and(|report| report.condition == Condition::Prompt);
        let mut excluded = raft.conf_state().voters.clone();
        excluded.retain(|id| !is_outpaced && !is_prompt(id));
        let transferee = peers.liveness().choose_transferee(now, raft, &excluded);
        let successors = Successors { transferee, are_majority: is_outpaced };
        if self.resignation.advance(now, cause, successors, raft, outbox) {
            self.notices.push(Notice::Resigning(cause));
            // A leader that could not hand over may have a faulty link, even if `cause` names its disk.
            if !raft.is_leader() {
                self.progress.distrust_uplink();
            }
        }
    }
}

/// The driver's access to [`Health`], from [`Replica::health_mut`](super::Replica::health_mut).
pub struct HealthHandle<'a> {
    pub(super) health: &'a mut Health,
    pub(super) shared: &'a mut SharedState,
}

impl HealthHandle<'_> {
    /// Reports that a read on the bulk lane from `peer` has left `received_bytes` of an incomplete message.
    ///
    /// This tells a slow link from one that delivers nothing. The first [`LARGE_MESSAGE_BYTES`] do not count,
    /// because the header of a message can cross a link that drops large packets.
    #[inline]
    pub fn on_partial_message(&mut self, peer: MemberId, received_bytes: usize) {
        seeded!(IgnorePartialMessages, return);
        if received_bytes >= LARGE_MESSAGE_BYTES {
            self.health.on_receiving(peer, self.shared);
            self.shared.snapshot_receiver.on_partial_message(self.shared.next_tick, peer);
        }
    }
}

#[cfg(test)]
mod tests;
