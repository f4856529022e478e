//! Decides when the log says that a member is stuck, and that it no longer is.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use raft::MemberId;

use crate::replica::Notice;
use crate::replica::condition::StuckCause;

/// Minimum time between a notice that a member is stuck and the next notice about it. A disk that is just slow
/// enough is stuck once per write.
const CHANGE_INTERVAL_MIN: Duration = Duration::from_secs(5);

/// The time after which a notice is repeated for a member that is still stuck.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of notices that wait for the driver. Further ones are dropped.
const QUEUED_MAX: usize = 64;

/// The notices of the health part.
#[derive(Debug, Default)]
pub(super) struct Notices {
    /// The members of which the latest notice says that they are stuck, with its time and cause.
    stuck: BTreeMap<MemberId, (Instant, StuckCause)>,
    queue: VecDeque<Notice>,
}

impl Notices {
    /// Records whether `member` is stuck, and queues a notice if one is due.
    pub(super) fn observe(&mut self, now: Instant, member: MemberId, cause: Option<StuckCause>) {
        let is_due = self.stuck.get(&member).map_or(cause.is_some(), |(at, logged)| {
            now >= *at + if cause == Some(*logged) { REPEAT_INTERVAL } else { CHANGE_INTERVAL_MIN }
        });
        if !is_due {
            return;
        }
        if let Some(cause) = cause {
            self.stuck.insert(member, (now, cause));
            self.push(Notice::MemberStuck { member, cause });
        } else {
            self.stuck.remove(&member);
            self.push(Notice::MemberUnstuck(member));
        }
    }

    pub(super) fn push(&mut self, notice: Notice) {
        if self.queue.len() < QUEUED_MAX {
            self.queue.push_back(notice);
        }
    }

    pub(super) fn poll(&mut self) -> Option<Notice> {
        self.queue.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::Clock;

    #[test]
    fn lasting_cause_is_repeated_each_minute_and_a_flickering_one_is_limited() {
        let clock = Clock::new();
        let seconds_logged = |count: u64, is_stuck: fn(u64) -> bool| {
            let mut notices = Notices::default();
            let is_logged = |second: &u64| {
                let cause = is_stuck(*second).then_some(StuckCause::DiskWrites);
                notices.observe(clock.at(second * 1000), MemberId(2), cause);
                notices.poll().is_some()
            };
            (0..count).filter(is_logged).collect::<Vec<_>>()
        };
        assert_eq!(seconds_logged(200, |second| (1..130).contains(&second)), [1, 61, 121, 130]);
        assert_eq!(seconds_logged(12, |second| second % 2 == 0), [0, 5, 6, 11]);
    }
}
