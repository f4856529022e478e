//! Decides which checks run at once.
//!
//! The checks in the foreground have real timers, so together they may not demand more CPUs than the host has. Most of
//! them also wait much of the time. The checks in the background fill those gaps, at the lowest priority. Among the
//! checks that can start, the first in the list does.

use crate::checks::{Check, Load};

/// The number of checks in the background that run at once. Most of them can use every CPU, and the second one covers
/// the phases in which the first cannot.
const BACKGROUND_CHECKS_MAX: usize = 2;

/// The checks of one run that have not ended.
pub(super) struct Scheduler<'a> {
    waiting: Vec<&'a Check>,
    running: Vec<&'a Check>,
    /// The CPU time of the host, as a percentage of one CPU.
    capacity_percent: usize,
}

impl<'a> Scheduler<'a> {
    /// Creates a scheduler for `checks` on a host with `cpus`. A needed build that is not among them counts as done.
    pub(super) fn new(checks: Vec<&'a Check>, cpus: usize) -> Scheduler<'a> {
        Scheduler { waiting: checks, running: Vec::new(), capacity_percent: cpus * 100 }
    }

    /// Returns a check that the caller must start now, if there is one.
    pub(super) fn start_next(&mut self) -> Option<&'a Check> {
        let index = self.waiting.iter().position(|check| self.can_start(check))?;
        let check = self.waiting.remove(index);
        self.running.push(check);
        Some(check)
    }

    /// Records the end of `check`. Returns the checks that will never start because it has failed.
    pub(super) fn finish(&mut self, check: &Check, passed: bool) -> Vec<&'a Check> {
        self.running.retain(|other| other.name != check.name);
        self.waiting.extract_if(.., |other| !passed && other.needs.contains(&check.name)).collect()
    }

    /// Returns whether no check is running. If none can start either, the run is over.
    pub(super) fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    fn can_start(&self, check: &Check) -> bool {
        let demands = self.running.iter().filter_map(|other| match other.load {
            Load::Foreground(percent) => Some(percent as usize),
            Load::Background => None,
        });
        let (in_foreground, used_percent) = (demands.clone().count(), demands.sum::<usize>());
        let has_room = match check.load {
            Load::Background => self.running.len() - in_foreground < BACKGROUND_CHECKS_MAX,
            // A check that demands more than the host has runs alone.
            Load::Foreground(percent) => {
                in_foreground == 0 || used_percent + percent as usize <= self.capacity_percent
            }
        };
        let is_locked = check.lock.is_some() && self.running.iter().any(|other| other.lock == check.lock);
        let lacks_build =
            self.waiting.iter().chain(&self.running).any(|build| check.needs.contains(&build.name));
        has_room && !is_locked && !lacks_build
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::{self, check};

    fn start_all<'a>(scheduler: &mut Scheduler<'a>) -> Vec<&'a str> {
        std::iter::from_fn(|| scheduler.start_next()).map(|check| check.name.as_str()).collect()
    }

    #[test]
    fn foreground_stays_within_the_cpus_whatever_runs_in_the_background() {
        let foreground =
            [("a", 130), ("b", 100), ("c", 70), ("huge", 900)].map(|(name, cpu)| check(name, []).uses(cpu));
        let background = ["x", "y", "z"].map(|name| check(name, []));
        let mut scheduler = Scheduler::new(background.iter().chain(&foreground).collect(), 2);
        assert_eq!(start_all(&mut scheduler), ["x", "y", "a", "c"]);
        for (ended, started) in [(0, &["b"][..]), (1, &[]), (2, &["huge"])] {
            scheduler.finish(&foreground[ended], true);
            assert_eq!(start_all(&mut scheduler), started);
        }
        scheduler.finish(&background[0], false);
        assert_eq!(start_all(&mut scheduler), ["z"]);
    }

    #[test]
    fn checks_wait_for_their_builds_and_locks_and_are_dropped_if_a_build_fails() {
        let test = |name, build| check(name, []).uses(10).after(&[build]).locks("lab");
        let checks =
            [check("good", []), check("bad", []), test("a", "good"), test("b", "good"), test("c", "bad")];
        let mut scheduler = Scheduler::new(checks.iter().collect(), 2);
        assert_eq!(start_all(&mut scheduler), ["good", "bad"]);
        assert_eq!(scheduler.finish(&checks[1], false)[0].name, "c");
        assert!(scheduler.finish(&checks[0], true).is_empty());
        assert_eq!(start_all(&mut scheduler), ["a"]);
        scheduler.finish(&checks[2], false);
        assert_eq!(start_all(&mut scheduler), ["b"]);
    }

    #[test]
    fn every_check_of_the_release_runs_on_any_host() {
        let checks = checks::release();
        for cpus in [1, 2, 64] {
            let (mut scheduler, mut started) = (Scheduler::new(checks.iter().collect(), cpus), 0);
            loop {
                started += start_all(&mut scheduler).len();
                let Some(&oldest) = scheduler.running.first() else { break };
                scheduler.finish(oldest, true);
            }
            assert_eq!(started, checks.len());
        }
    }
}
