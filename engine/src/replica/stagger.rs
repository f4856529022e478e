//! Keeps the members of a busy cluster from doing the same maintenance at the same time.
//!
//! All members apply the same log, so a checkpoint or the work after a compaction becomes due on all of them at once,
//! and no quorum is left that is not slowed down. Each member therefore waits one election timeout for every voter that
//! has a lower ID. Work that a client or a shortage of space waits for does not use this.

use std::time::Instant;

use storage::sched::WriteLoad;

use super::shared::SharedState;

/// The wait of one kind of maintenance for this member's turn.
#[derive(Debug, Default)]
pub(super) struct Stagger {
    /// When the turn begins, if the work is due.
    turn_at: Option<Instant>,
}

impl Stagger {
    /// Returns whether work that is due may run. Once it may, that holds until [`Stagger::reset`]. There is no
    /// wait while the member takes no writes, or if the work `is_urgent`.
    pub(super) fn is_turn(&mut self, now: Instant, is_urgent: bool, shared: &SharedState) -> bool {
        let turn_at = self.turn_at.get_or_insert_with(|| {
            let earlier =
                shared.raft.conf_state().voters.iter().filter(|voter| **voter < shared.config.member);
            now + shared.config.election_timeout() * earlier.count() as u32
        });
        if is_urgent || shared.scheduler.load() == WriteLoad::Idle {
            *turn_at = now.min(*turn_at);
        }
        now >= *turn_at
    }

    /// Records that the work is no longer due.
    #[inline]
    pub(super) fn reset(&mut self) {
        self.turn_at = None;
    }
}

#[cfg(test)]
mod tests {
    use raft::MemberId;

    use super::*;
    use crate::replica::tests::fixtures::{Clock, config, follower, shared_state};

    /// Returns the milliseconds for which the member `id` of three waits.
    fn wait_of(id: u64, pending_writes: usize, is_urgent: bool) -> Option<u64> {
        let (clock, mut stagger) = (Clock::new(), Stagger::default());
        let mut shared = shared_state(config(), follower(), clock.at(0));
        shared.config.member = MemberId(id);
        shared.scheduler.begin(clock.at(0), pending_writes);
        (0..5000).find(|millis| stagger.is_turn(clock.at(*millis), is_urgent, &shared))
    }

    #[test]
    fn members_take_turns_only_while_they_take_writes_and_nothing_waits() {
        assert_eq!([1, 2, 3].map(|id| wait_of(id, 1, false)), [0, 1000, 2000].map(Some));
        assert_eq!([wait_of(3, 0, false), wait_of(3, 1, true)], [Some(0); 2]);
    }
}
