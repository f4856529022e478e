//! Compares Kontiki's runs with etcd's, and decides which misses count.

use std::time::Duration;

use anyhow::Result;

use super::single_run::{Call, Outcome};

/// The number of consecutive runs in which the same target must be missed for the miss to count.
const RUNS_MAX: usize = 3;

/// One run of a row against each server.
#[derive(Debug)]
pub(super) struct Comparison {
    pub(super) kontiki: Outcome,
    pub(super) etcd: Outcome,
    /// The run of an earlier Kontiki, which is needed only if both others have lost their lease.
    pub(super) previous: Option<Outcome>,
}

/// A target that one [`Comparison`] has missed.
#[derive(Debug)]
pub(super) struct Miss {
    /// The name of the target, which is the same in every run.
    pub(super) target: String,
    pub(super) detail: String,
}

impl Comparison {
    /// Returns Kontiki's and etcd's figures for each kind of call.
    pub(super) fn calls(&self) -> impl Iterator<Item = (&Call, &Call)> {
        self.kontiki.calls.iter().zip(&self.etcd.calls)
    }

    /// Returns Kontiki's and etcd's figures for the call that has used the largest part of its allowed wait.
    pub(super) fn worst_call(&self) -> (&Call, &Call) {
        let used =
            |(kontiki, etcd): &(&Call, &Call)| kontiki.longest_wait.div_duration_f64(allowed_wait(etcd));
        self.calls().max_by(|a, b| used(a).total_cmp(&used(b))).expect("a run has calls")
    }

    fn misses(&self) -> Vec<Miss> {
        let mut misses = Vec::new();
        for (kontiki, etcd) in self.calls() {
            if let (Some(error), None) = (&kontiki.first_error, &etcd.first_error) {
                misses.push(Miss { target: format!("failure ({})", kontiki.name), detail: error.clone() });
            }
            if kontiki.longest_wait > allowed_wait(etcd) {
                let detail =
                    format!("{:.2?} against {:.2?} on etcd", kontiki.longest_wait, etcd.longest_wait);
                misses.push(Miss { target: format!("wait ({})", kontiki.name), detail });
            }
        }
        let is_kept_by_previous = self.previous.as_ref().is_some_and(|previous| !previous.has_lost_lease);
        if self.kontiki.has_lost_lease && (!self.etcd.has_lost_lease || is_kept_by_previous) {
            let keeper = if is_kept_by_previous { "the earlier Kontiki" } else { "etcd" };
            misses.push(Miss { target: "lost lease".to_owned(), detail: format!("{keeper} keeps it") });
        }
        misses
    }
}

fn allowed_wait(etcd: &Call) -> Duration {
    etcd.longest_wait * 3 / 2 + Duration::from_millis(500)
}

/// The result of a row.
#[derive(Debug)]
pub(super) struct Verdict {
    pub(super) runs: usize,
    pub(super) last: Comparison,
    /// The misses of the last run that all earlier runs had too.
    pub(super) misses: Vec<Miss>,
}

impl Verdict {
    /// Calls `compare` until each target has been met at least once, but at most [`RUNS_MAX`] times.
    pub(super) fn reach(mut compare: impl FnMut() -> Result<Comparison>) -> Result<Verdict> {
        let first = compare()?;
        let mut verdict = Verdict { runs: 1, misses: first.misses(), last: first };
        while !verdict.misses.is_empty() && verdict.runs < RUNS_MAX {
            let last = compare()?;
            let mut misses = last.misses();
            misses.retain(|miss| verdict.misses.iter().any(|earlier| earlier.target == miss.target));
            verdict = Verdict { runs: verdict.runs + 1, last, misses };
        }
        Ok(verdict)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "0\tfalse\nget\t1000000\t";
    const JUST_IN_TIME: &str = "0\tfalse\nget\t2000000\t";
    const LATE: &str = "0\tfalse\nget\t2000001\t";
    const FAILED: &str = "0\tfalse\nget\t1000000\tunavailable";
    const LOST_LEASE: &str = "0\ttrue\nget\t1000000\t";

    /// Returns the missed targets, and checks that exactly the runs in `kontiki` were needed.
    fn missed(kontiki: &[&str], etcd: &str, previous: Option<&str>) -> Vec<String> {
        let mut runs = kontiki.iter();
        let compare = || {
            Ok(Comparison {
                kontiki: Outcome::parse(runs.next().unwrap())?,
                etcd: Outcome::parse(etcd)?,
                previous: previous.map(Outcome::parse).transpose()?,
            })
        };
        let verdict = Verdict::reach(compare).unwrap();
        assert_eq!(verdict.runs, kontiki.len());
        verdict.misses.into_iter().map(|miss| miss.target).collect()
    }

    #[test]
    fn miss_counts_only_if_three_runs_have_it() {
        assert!(missed(&[JUST_IN_TIME], GOOD, None).is_empty());
        assert!(missed(&[LATE, LATE, GOOD], GOOD, None).is_empty());
        assert!(missed(&[LATE, FAILED], GOOD, None).is_empty());
        assert_eq!(missed(&[LATE; 3], GOOD, None), ["wait (get)"]);
    }

    #[test]
    fn failure_counts_only_if_etcd_succeeds() {
        assert!(missed(&[FAILED], FAILED, None).is_empty());
        assert_eq!(missed(&[FAILED; 3], GOOD, None), ["failure (get)"]);
    }

    #[test]
    fn lost_lease_counts_if_either_other_server_keeps_it() {
        assert!(missed(&[LOST_LEASE], LOST_LEASE, Some(LOST_LEASE)).is_empty());
        assert_eq!(missed(&[LOST_LEASE; 3], GOOD, None), ["lost lease"]);
        assert_eq!(missed(&[LOST_LEASE; 3], LOST_LEASE, Some(GOOD)), ["lost lease"]);
    }
}
