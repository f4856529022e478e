//! Exchanges health reports with the peers.
//!
//! Every member reports to every other, whatever their roles, so that a member that has lost its leader still
//! learns whether the cluster moves on.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft::{LogIndex, MemberId, Raft};
use storage::seeded;

use crate::replica::Config;
use crate::replica::condition::{Condition, HealthReport, Majority};
use crate::replica::message::{HealthBody, Outbox};

/// The number of report intervals for which a report is valid. That is less than the stuck timeout, so a member
/// that is cut off has forgotten its peers by the time it is stuck.
const VALID_INTERVALS: u32 = 3;

/// The reports that this member has received and sent.
#[derive(Debug)]
pub(super) struct Reports {
    local_id: MemberId,
    interval: Duration,
    /// The latest valid report of each peer, and the time of its arrival.
    received: BTreeMap<MemberId, (Instant, HealthReport)>,
    links: BTreeMap<MemberId, Link>,
    /// The highest commit index of the reports that have been valid since the leader's latest one.
    highest_commit: LogIndex,
}

/// The state of the exchange with one peer.
#[derive(Debug, Default)]
struct Link {
    /// The latest report to the peer, and the time at which the next one is due even if nothing changes.
    sent: Option<(Instant, HealthReport)>,
    /// Whether large messages from the peer have advanced since that report.
    is_receiving: bool,
    /// The number of the peer's reports which said that it is receiving from this member.
    receipt_count: u64,
}

impl Reports {
    pub(super) fn new(config: &Config) -> Reports {
        Reports {
            local_id: config.member,
            interval: config.retry_interval(),
            received: BTreeMap::new(),
            links: BTreeMap::new(),
            highest_commit: LogIndex(0),
        }
    }

    pub(super) fn on_report(&mut self, now: Instant, peer: MemberId, report: HealthReport) {
        self.received.insert(peer, (now, report));
        self.highest_commit = self.highest_commit.max(report.commit.unwrap_or_default());
        self.links.entry(peer).or_default().receipt_count += u64::from(report.is_receiving);
    }

    /// Records that a large message from `peer` has advanced.
    pub(super) fn on_receiving(&mut self, peer: MemberId) {
        self.links.entry(peer).or_default().is_receiving = true;
    }

    /// Makes the next tick answer a probe from `peer`.
    pub(super) fn on_probe(&mut self, peer: MemberId) {
        let link = self.links.entry(peer).or_default();
        link.is_receiving = true;
        link.sent = None;
    }

    /// Forgets the reports that are too old, and those of the peers for which `is_gone` holds.
    pub(super) fn expire(&mut self, now: Instant, is_gone: impl Fn(MemberId) -> bool) {
        self.received.retain(|peer, (at, _)| now < *at + VALID_INTERVALS * self.interval && !is_gone(*peer));
    }

    /// Makes the latest reports count as if they had arrived at `now`.
    pub(super) fn renew(&mut self, now: Instant) {
        self.received.values_mut().for_each(|(at, _)| *at = now);
    }

    pub(super) fn get(&self, peer: MemberId) -> Option<&HealthReport> {
        self.received.get(&peer).map(|(_, report)| report)
    }

    pub(super) fn conditions(&self) -> impl Iterator<Item = (MemberId, Condition)> {
        self.received.iter().map(|(peer, (_, report))| (*peer, report.condition))
    }

    /// Returns whether `peer` makes progress, and hears members that could vote for it.
    pub(super) fn is_electable(&self, peer: MemberId) -> bool {
        self.get(peer).is_some_and(|report| {
            matches!(report.condition, Condition::Prompt | Condition::Slow)
                && (report.hears_recipient || report.majority != Majority::Absent)
        })
    }

    /// Returns a number that grows while `peer` is receiving large messages from this member.
    pub(super) fn receipt_count(&self, peer: MemberId) -> u64 {
        self.links.get(&peer).map_or(0, |link| link.receipt_count)
    }

    /// Returns the highest commit index of the peers that are in contact with a leader, if any is.
    pub(super) fn commit_index(&self) -> Option<LogIndex> {
        self.received.values().filter_map(|(_, report)| report.commit).max()
    }

    /// Returns the highest commit index that any peer has reported, even if that report has expired since the leader's.
    pub(super) fn highest_commit(&self) -> LogIndex {
        self.highest_commit
    }

    /// Limits [`Reports::highest_commit`] to the valid reports, because the leader has reported. An index that a diverged
    /// member has named must not be waited for.
    pub(super) fn forget_expired_commits(&mut self) {
        self.highest_commit = self.commit_index().unwrap_or_default();
    }

    /// Returns the best majority that a peer forms without this member.
    ///
    /// The peers are asked, and not counted here, because they can replace this member only if they also reach
    /// each other.
    pub(super) fn majority(&self) -> Majority {
        self.received.values().map(|(_, report)| report.majority).max().unwrap_or(Majority::Absent)
    }

    /// Sends a report to each peer whose report has changed or is due. `is_pausing` means that this member does
    /// not read its bulk lanes at the moment.
    pub(super) fn send(
        &mut self,
        now: Instant,
        condition: Condition,
        is_pausing: bool,
        raft: &Raft,
        outbox: &mut Outbox,
    ) {
        // A member that is far behind may not know the current members yet, so it also answers those that it hears.
        let is_member = |peer: MemberId| raft.conf_state().members().any(|member| member == peer);
        self.links.retain(|peer, _| is_member(*peer) || self.received.contains_key(peer));
        for peer in raft.conf_state().members().filter(|peer| *peer != self.local_id) {
            self.links.entry(peer).or_default();
        }
        let mut links = std::mem::take(&mut self.links);
        for (&peer, link) in &mut links {
            seeded!(ReportOnlyToLeader && !raft.is_leader() && raft.leader() != Some(peer), continue);
            let report = HealthReport {
                condition,
                majority: self.majority_without(peer, condition, raft),
                commit: raft.confirmed_commit_index(),
                hears_recipient: self.received.contains_key(&peer),
                is_receiving: link.is_receiving || is_pausing,
            };
            let state = |report: &HealthReport| (report.condition, report.majority, report.commit.is_some());
            if link.sent.is_none_or(|(due, sent)| now >= due || state(&sent) != state(&report)) {
                link.sent = Some((now + self.interval, report));
                link.is_receiving = false;
                outbox.send_health(peer, HealthBody::Report(report));
            }
        }
        self.links = links;
    }

    /// Returns the majority that this member, whose condition is `local`, forms without `peer`.
    fn majority_without(&self, peer: MemberId, local: Condition, raft: &Raft) -> Majority {
        let rate = |condition| match condition {
            Condition::Prompt => Majority::Prompt,
            Condition::Slow => Majority::Slow,
            // A member that has trouble only with its link to the leader would do well without that leader.
            Condition::Stuck(cause) if !cause.is_disk() && raft.leader() == Some(peer) => Majority::Prompt,
            Condition::Stuck(_) | Condition::Repairing => Majority::Absent,
        };
        let conf = raft.conf_state();
        let conditions = || self.conditions().chain([(self.local_id, local)]);
        let is_formed = |majority: &Majority| {
            let counts =
                |(id, condition): &_| *id != peer && conf.is_voter(*id) && rate(*condition) >= *majority;
            counts(&(self.local_id, local)) && conditions().filter(counts).count() > conf.voters.len() / 2
        };
        [Majority::Prompt, Majority::Slow].into_iter().find(is_formed).unwrap_or(Majority::Absent)
    }
}
