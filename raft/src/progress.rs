//! The leader's replication state for one follower, which controls how much the leader may send to it.
//!
//! ```text
//!            ack                    needed entries compacted
//!   Probe ---------> Replicate          any -----------> Snapshot
//!     ^                  |                                  |
//!     +------------------+                                  |
//!     |  reject, unreachable                                |
//!     +-----------------------------------------------------+
//!        sent or failed; an ack within the leader's log goes straight to Replicate
//! ```
//! In `Probe`, the leader sends one message and waits for the reply. In `Replicate`, it pipelines messages
//! within a window (thesis §10.2.1). In `Snapshot`, it sends no entries. `match_index < next` holds in every
//! state.
//!
//! This module corresponds to `tracker/progress.go` in etcd's Raft library.

use crate::config::Config;
use crate::inflights::Inflights;
use crate::seeded;
use crate::types::{LogIndex, ReadRound};

/// The mode in which the leader replicates to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProgressState {
    /// The leader is searching for the last entry that both logs share, and sends one message at a time.
    Probe,
    /// The logs match, and the leader sends new entries without waiting for earlier acknowledgements.
    Replicate,
    /// The follower needs a snapshot, and the leader sends it no entries in the meantime.
    Snapshot,
}

/// The leader's state for one follower. It is reset whenever this member becomes leader.
#[derive(Clone, Debug)]
pub(crate) struct Progress {
    /// The last entry that the follower has acknowledged.
    pub(crate) match_index: LogIndex,
    /// The last entry that the follower has acknowledged while it was not recovering. It is separate from
    /// `match_index` so that a delayed reply from before a data loss cannot make later replies count.
    counted_index: LogIndex,
    /// The next entry to send.
    pub(crate) next: LogIndex,
    pub(crate) state: ProgressState,
    /// Whether the follower has responded since the last quorum check.
    pub(crate) active: bool,
    /// Whether the follower's log counts toward a quorum. It does not while the follower is recovering.
    pub(crate) counts_for_quorum: bool,
    /// The newest read round that was sent to the follower.
    pub(crate) round_sent: ReadRound,
    /// The newest read round that the follower has echoed.
    pub(crate) round_acked: ReadRound,
    /// The commit index in the last message to the follower.
    sent_commit: LogIndex,
    /// Whether a periodic heartbeat is awaiting its reply. That reply triggers a check for lost `Append`
    /// messages.
    awaiting_heartbeat_reply: bool,
    inflights: Inflights,
    /// The ticks for which messages have been in flight without an acknowledgement.
    stalled_ticks: u32,
    /// Whether a probe has been sent for the current value of `next`.
    has_probed: bool,
    /// Whether sending is paused because a probe is outstanding or the window is full. A reply to an `Append`
    /// or to the next periodic heartbeat resumes it.
    paused: bool,
}

impl Progress {
    pub(crate) fn new(config: &Config, next: LogIndex) -> Self {
        Self {
            match_index: LogIndex(0),
            counted_index: LogIndex(0),
            next,
            state: ProgressState::Probe,
            active: false,
            counts_for_quorum: true,
            round_sent: ReadRound(0),
            round_acked: ReadRound(0),
            sent_commit: LogIndex(0),
            awaiting_heartbeat_reply: false,
            inflights: Inflights::new(config.inflight_bytes_max),
            stalled_ticks: 0,
            has_probed: false,
            paused: false,
        }
    }

    /// Creates the state for a member that was just added. It counts as active until the next quorum check,
    /// which gives it time to respond.
    pub(crate) fn for_new_member(config: &Config, next: LogIndex) -> Self {
        Self { active: true, ..Self::new(config, next) }
    }

    /// Returns the match index to use for quorum decisions, which is zero while the follower is recovering.
    pub(crate) fn quorum_match_index(&self) -> LogIndex {
        if self.counts_for_quorum { self.counted_index } else { LogIndex(0) }
    }

    pub(crate) fn is_paused(&self) -> bool {
        match self.state {
            ProgressState::Probe | ProgressState::Replicate => self.paused,
            ProgressState::Snapshot => true,
        }
    }

    /// Returns whether the next `Append` must be empty.
    ///
    /// A probe is repeated after each heartbeat, but only the first carries entries. On a slow link it may
    /// still be on its way, and further copies would arrive faster than the link can deliver them.
    pub(crate) fn takes_no_entries(&self) -> bool {
        match self.state {
            ProgressState::Probe => {
                seeded!(RepeatProbeEntries, return false);
                self.has_probed
            }
            ProgressState::Replicate => self.inflights.is_full(),
            ProgressState::Snapshot => false,
        }
    }

    pub(crate) fn inflight_count(&self) -> usize {
        self.inflights.len()
    }

    /// Returns whether the follower has committed entries that it has not been told are committed.
    pub(crate) fn needs_commit_update(&self, commit: LogIndex) -> bool {
        self.sent_commit < commit.min(self.match_index)
    }

    /// Records the commit index and the read round of a message sent to the follower.
    pub(crate) fn record_sent_state(&mut self, commit: LogIndex, round: ReadRound) {
        self.sent_commit = commit;
        self.round_sent = round;
    }

    /// Records that a periodic heartbeat was sent.
    pub(crate) fn on_tick(&mut self) {
        self.awaiting_heartbeat_reply = true;
        self.stalled_ticks = if self.inflights.len() > 0 { self.stalled_ticks.saturating_add(1) } else { 0 };
    }

    /// Returns whether the entry at `index` is on its way to the follower behind at most `bytes_max` bytes,
    /// including its own, and the follower has not left any message unacknowledged for `ticks_max` ticks.
    pub(crate) fn is_about_to_store(&self, index: LogIndex, bytes_max: u64, ticks_max: u32) -> bool {
        self.counts_for_quorum
            && self.stalled_ticks < ticks_max
            && self.inflights.bytes_through(index).is_some_and(|bytes| bytes <= bytes_max)
    }

    /// Records that an `Append` was sent with `count` entries that total `bytes` bytes.
    pub(crate) fn on_sent(&mut self, count: u64, bytes: u64) {
        match self.state {
            ProgressState::Replicate => {
                if count > 0 {
                    self.next = LogIndex(self.next.0 + count);
                    self.inflights.add(self.next.prev(), bytes);
                }
                // Pause if the window is full. After each periodic heartbeat, one empty message then checks
                // whether the messages in the window were lost.
                self.paused = self.inflights.is_full();
            }
            ProgressState::Probe => {
                self.paused = true;
                self.has_probed = true;
            }
            ProgressState::Snapshot => {
                unreachable!("an Append was sent to a follower that is waiting for a snapshot")
            }
        }
        debug_assert!(
            self.match_index < self.next,
            "match index {} is not before next index {}",
            self.match_index,
            self.next
        );
    }

    /// Records that the follower has all entries up to `index`. Returns whether the match index advanced.
    pub(crate) fn on_matched(&mut self, index: LogIndex) -> bool {
        let advanced = index > self.match_index;
        self.match_index = self.match_index.max(index);
        self.next = self.next.max(index.next());
        self.inflights.free_to(index);
        if advanced {
            self.paused = false;
            self.stalled_ticks = 0;
        }
        advanced
    }

    /// Records that an acknowledgement of `index` counts toward a quorum. Returns whether it is the highest.
    pub(crate) fn on_counted(&mut self, index: LogIndex) -> bool {
        let advanced = index > self.counted_index;
        self.counted_index = self.counted_index.max(index);
        advanced
    }

    /// Handles the follower's rejection of `prev_index`. `hint` is the greatest index at which the logs could
    /// still match. Returns `false` if the rejection is stale and was ignored.
    pub(crate) fn on_rejected(&mut self, prev_index: LogIndex, hint: LogIndex) -> bool {
        match self.state {
            ProgressState::Replicate if prev_index <= self.match_index => false,
            ProgressState::Replicate => {
                self.become_probe();
                true
            }
            _ if self.next.prev() != prev_index => false,
            // The follower rejects an entry that it has acknowledged, so the same probe would fail again. If
            // it has lost that entry, the next heartbeat makes it start recovering.
            _ if prev_index == self.match_index && prev_index > LogIndex(0) => false,
            _ => {
                self.next = prev_index.min(hint.next()).max(self.match_index.next());
                self.paused = false;
                self.has_probed = false;
                true
            }
        }
    }

    /// Lowers the match index of a recovering follower to `index`, because it has lost entries that it had
    /// acknowledged.
    pub(crate) fn on_log_lost(&mut self, index: LogIndex) {
        self.match_index = self.match_index.min(index);
        self.counted_index = self.counted_index.min(index);
    }

    /// Handles a heartbeat reply. Returns `true`, and resumes sending, for the first reply after each tick.
    ///
    /// Resuming ensures that a lost `Append` does not pause the follower forever. It happens only once per
    /// tick because reads can cause many more heartbeats.
    pub(crate) fn on_heartbeat_reply(&mut self) -> bool {
        self.active = true;
        let due = std::mem::take(&mut self.awaiting_heartbeat_reply);
        self.paused &= !due;
        due
    }

    /// Switches to probing, starting just after the last entry that is known to match.
    pub(crate) fn become_probe(&mut self) {
        self.reset_state(ProgressState::Probe);
        self.next = self.match_index.next();
    }

    pub(crate) fn become_replicate(&mut self) {
        self.reset_state(ProgressState::Replicate);
        self.next = self.match_index.next();
    }

    pub(crate) fn become_snapshot(&mut self) {
        self.reset_state(ProgressState::Snapshot);
    }

    /// Switches to probing after a snapshot up to `installed` was sent. `installed` is zero if sending
    /// failed. The first probe waits for the next heartbeat reply.
    pub(crate) fn on_snapshot_done(&mut self, installed: LogIndex) {
        self.become_probe();
        self.next = self.next.max(installed.next());
        self.paused = true;
    }

    fn reset_state(&mut self, state: ProgressState) {
        self.state = state;
        self.paused = false;
        self.has_probed = false;
        self.inflights.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::MemberId;

    fn progress(state: ProgressState, matched: u64, next: u64) -> Progress {
        let mut config = Config::new(MemberId(1), 0);
        config.inflight_bytes_max = 2 * Config::APPEND_OVERHEAD_BYTES;
        let mut progress = Progress::new(&config, LogIndex(next));
        progress.match_index = LogIndex(matched);
        progress.state = state;
        progress
    }

    use ProgressState::{Probe, Replicate, Snapshot};

    fn rejection(
        state: ProgressState,
        matched: u64,
        next: u64,
        rejected: u64,
        hint: u64,
        expected: (bool, u64),
    ) {
        let mut progress = progress(state, matched, next);
        let moved = progress.on_rejected(LogIndex(rejected), LogIndex(hint));
        assert_eq!((moved, progress.next.0), expected);
        assert!(progress.match_index < progress.next);
    }

    cases! {
        rejection {
            at_the_match_index_is_stale: (Replicate, 5, 10, 5, 5, (false, 10));
            below_the_match_index_is_stale: (Replicate, 5, 10, 4, 4, (false, 10));
            in_replicate_resets_next_to_after_the_match_index: (Replicate, 5, 10, 9, 9, (true, 6));
            of_an_earlier_probe_is_stale: (Probe, 0, 10, 8, 3, (false, 10));
            moves_next_to_after_the_hint: (Probe, 0, 10, 9, 2, (true, 3));
            lowers_next_by_at_least_one: (Probe, 0, 10, 9, 20, (true, 9));
            keeps_next_at_one_or_above: (Probe, 0, 1, 0, 0, (true, 1));
            keeps_next_above_the_match_index: (Probe, 4, 10, 9, 2, (true, 5));
            of_an_acknowledged_entry_is_not_retried: (Probe, 9, 10, 9, 2, (false, 10));
            of_an_earlier_probe_during_a_snapshot_is_stale: (Snapshot, 4, 10, 7, 2, (false, 10));
        }
    }

    #[test]
    fn match_index_drops_when_a_recovering_follower_has_lost_entries() {
        let check = |state, next: u64, lost: u64, (matched, after): (u64, u64)| {
            let mut progress = progress(state, 7, next);
            progress.on_log_lost(LogIndex(lost));
            assert!(progress.on_rejected(LogIndex(next - 1), LogIndex(lost)));
            assert_eq!(
                (progress.match_index.0, progress.next.0),
                (matched, after),
                "{state:?} {next} {lost}"
            );
        };
        check(Replicate, 8, 4, (4, 5));
        check(Probe, 8, 4, (4, 5));
        check(Replicate, 10, 9, (7, 8));
    }

    #[test]
    fn probe_sends_once_and_replicate_fills_its_window() {
        let mut probe = progress(Probe, 0, 1);
        probe.on_sent(3, 30);
        assert!(probe.is_paused());
        assert_eq!(probe.next, LogIndex(1), "a probe must not advance the next index");
        assert!(!probe.on_heartbeat_reply(), "only a periodic heartbeat resumes sending");
        assert!(probe.is_paused());
        probe.on_tick();
        assert!(probe.on_heartbeat_reply());
        assert!(!probe.is_paused());
        assert!(probe.takes_no_entries(), "a repeated probe carries no entries");

        let mut replicate = progress(Replicate, 0, 1);
        replicate.on_sent(3, 30);
        assert!(!replicate.is_paused());
        replicate.on_sent(1, 10);
        assert!(replicate.is_paused() && replicate.takes_no_entries());
        assert!(replicate.on_matched(LogIndex(3)));
        assert!(!replicate.is_paused());
        assert_eq!((replicate.match_index, replicate.next), (LogIndex(3), LogIndex(5)));
        assert!(!replicate.on_matched(LogIndex(2)));
    }

    #[test]
    fn probing_resumes_after_the_snapshot_index() {
        let check = |installed: u64, next: u64| {
            let mut progress = progress(Snapshot, 3, 4);
            progress.on_snapshot_done(LogIndex(installed));
            assert_eq!((progress.state, progress.next.0), (Probe, next));
            assert!(progress.is_paused(), "probing waits for the next heartbeat reply");
        };
        check(0, 4);
        check(9, 10);
    }
}
