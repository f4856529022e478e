//! Chooses the chain and the snapshot from which a restore starts.
//!
//! [`candidates`] decides from the listing of the target, in four steps:
//!
//! 1. [`allowed_chains`] applies the operator's choice of a chain.
//! 2. [`Candidate::of`] keeps each chain that may contain the restore point, and orders its usable snapshots.
//! 3. [`choose_candidate`] picks one of these chains.
//! 4. [`check_timeline`] refuses that chain if the operator may have meant an earlier [`timeline`].
//!
//! # Invariants
//!
//! - The chains are in ascending order of their numbers, and every step keeps that order.
//! - A [`Candidate`] has at least one snapshot, and none of its snapshots is later than the restore point.
//! - If the operator has named a chain, no other chain is returned, and the choice is never ambiguous.

use crate::catalog::{Chain, SnapshotName};
use crate::error::Error;
use crate::segment::Change;
use crate::time::Time;
use crate::timeline;

/// The state to which a restore returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestorePoint {
    /// The last revision of the newest chain that has a snapshot.
    Latest,
    /// Exactly this revision.
    Revision(i64),
    /// The last revision that the backup had received at this time.
    Time(Time),
}

impl RestorePoint {
    pub(crate) fn includes(self, revision: i64, received: Time) -> bool {
        match self {
            RestorePoint::Latest => true,
            RestorePoint::Revision(last) => revision <= last,
            RestorePoint::Time(last) => received <= last,
        }
    }

    pub(crate) fn includes_snapshot(self, snapshot: &SnapshotName) -> bool {
        self.includes(snapshot.revision, snapshot.time)
    }

    pub(crate) fn includes_change(self, change: &Change) -> bool {
        self.includes(change.revision(), Time(change.received_ms))
    }
}

/// A chain that may contain the restore point.
struct Candidate<'a> {
    chain: &'a Chain,
    /// The snapshots from which a restore can start, best first. There is at least one.
    snapshots: Vec<SnapshotName>,
}

impl<'a> Candidate<'a> {
    /// Returns `None` if `chain` has no snapshot up to `point`, or is known to end before the requested revision.
    fn of(chain: &'a Chain, point: RestorePoint) -> Option<Candidate<'a>> {
        let snapshots = usable_snapshots(chain, point);
        let best = snapshots.first()?;
        if let RestorePoint::Revision(revision) = point
            && ends_before(chain, best, revision)
        {
            return None;
        }
        Some(Candidate { chain, snapshots })
    }

    fn best_snapshot(&self) -> &SnapshotName {
        self.snapshots.first().expect("a candidate has a snapshot")
    }
}

/// Returns the chain that contains `point`, and the snapshots of it from which a restore can start, best first.
///
/// `only` restricts the choice to one chain. Without it, a point that follows an abandoned timeline is ambiguous,
/// because the newer timeline may be an accident. So is a revision that the abandoned one has had.
pub(crate) fn candidates(
    chains: &[Chain],
    point: RestorePoint,
    only: Option<u32>,
) -> Result<(&Chain, Vec<SnapshotName>), Error> {
    let allowed = allowed_chains(chains, only)?;
    let earliest = earliest_snapshot_time(&allowed).ok_or(Error::NoSnapshot)?;
    let found = allowed.into_iter().filter_map(|chain| Candidate::of(chain, point)).collect();
    let Candidate { chain, snapshots } = choose_candidate(found, point, earliest)?;
    match only {
        Some(number) => assert_eq!(chain.number, number, "a chain other than the requested one was chosen"),
        None => check_timeline(chains, chain, point)?,
    }
    Ok((chain, snapshots))
}

/// Returns the chain with the number `only`, which must exist, or all chains if that is `None`.
fn allowed_chains(chains: &[Chain], only: Option<u32>) -> Result<Vec<&Chain>, Error> {
    let Some(number) = only else { return Ok(chains.iter().collect()) };
    let allowed: Vec<&Chain> = chains.iter().filter(|chain| chain.number == number).collect();
    if allowed.is_empty() {
        return Err(Error::NoSuchChain(number));
    }
    Ok(allowed)
}

/// Returns the time of the earliest snapshot in `chains`, or `None` if they have no snapshot.
fn earliest_snapshot_time(chains: &[&Chain]) -> Option<Time> {
    chains.iter().flat_map(|chain| &chain.snapshots).map(|snapshot| snapshot.time).min()
}

/// Returns the snapshots of `chain` that are not later than `point`, starting with the one that is closest to it.
fn usable_snapshots(chain: &Chain, point: RestorePoint) -> Vec<SnapshotName> {
    let mut snapshots = chain.snapshots.clone();
    snapshots.retain(|snapshot| point.includes_snapshot(snapshot));
    if matches!(point, RestorePoint::Time(_)) {
        // A snapshot that was taken while the clock was far behind seems to be before every time.
        snapshots.sort_by_key(|snapshot| snapshot.time);
    }
    snapshots.reverse();
    snapshots
}

/// Returns whether it is certain that neither the segments of `chain` nor its snapshot `best` reach `revision`.
///
/// If the last segment is unreadable, the end of the chain is unknown, and the chain may contain any revision.
fn ends_before(chain: &Chain, best: &SnapshotName, revision: i64) -> bool {
    let Some(end) = chain.end else { return false };
    end.is_last && end.revision < revision && best.revision < revision
}

/// Picks the chain for `point` from `found`, which is ordered from the oldest chain to the newest.
///
/// `earliest` is the time of the earliest snapshot, which the error for an earlier time reports.
fn choose_candidate(
    mut found: Vec<Candidate<'_>>,
    point: RestorePoint,
    earliest: Time,
) -> Result<Candidate<'_>, Error> {
    match point {
        RestorePoint::Latest => found.pop().ok_or(Error::NoSnapshot),
        RestorePoint::Time(requested) => {
            // The chain with the last snapshot before that time was the current one. A tie goes to the newer chain.
            let closest = found.into_iter().max_by_key(|candidate| candidate.best_snapshot().time);
            closest.ok_or(Error::TimeNotCovered { requested, earliest })
        }
        RestorePoint::Revision(revision) => {
            // A restored cluster can use a revision again, for other contents.
            if found.len() > 1 {
                let chains = found.iter().map(|candidate| candidate.chain.number).collect();
                return Err(Error::AmbiguousRevision { revision, chains });
            }
            found.pop().ok_or(Error::RevisionNotCovered(revision))
        }
    }
}

/// Fails if the operator may have meant a timeline that precedes the one of `chosen`.
fn check_timeline(chains: &[Chain], chosen: &Chain, point: RestorePoint) -> Result<(), Error> {
    for other in timeline::last_backups(chains) {
        if other.number >= chosen.number {
            break;
        }
        if timeline::of(other) != timeline::of(chosen) && may_be_meant(other, point) {
            return Err(Error::AmbiguousTimeline(describe_choices(chains, chosen)));
        }
    }
    Ok(())
}

/// Returns whether `point` may refer to the abandoned timeline whose last backup is `abandoned`.
///
/// Only a revision that the timeline has never reached rules it out.
fn may_be_meant(abandoned: &Chain, point: RestorePoint) -> bool {
    match point {
        RestorePoint::Latest | RestorePoint::Time(_) => true,
        RestorePoint::Revision(revision) => revision <= abandoned.highest_revision(),
    }
}

/// Returns one line for `chosen` and for the last backup of each timeline, in the order of their numbers.
fn describe_choices(chains: &[Chain], chosen: &Chain) -> Vec<String> {
    let mut choices: Vec<&Chain> = timeline::last_backups(chains).collect();
    choices.push(chosen);
    choices.sort_by_key(|chain| chain.number);
    choices.dedup_by_key(|chain| chain.number);
    choices.into_iter().map(|chain| format!("--chain {}: {}", chain.number, chain.describe())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::tests::{chain, ending};

    /// Chain 2 follows a gap. Chain 3 belongs to a cluster that was restored to revision 20. Chain 4 has just begun.
    fn choose(point: RestorePoint, only: Option<u32>) -> Result<(u32, Vec<i64>), Error> {
        let chains = [
            ending(chain(1, &[(5, 100), (25, 200)], &[]), 1, 30),
            ending(chain(2, &[(50, 300)], &[]), 1, 60),
            ending(chain(3, &[(20, 400), (20, 500)], &[]), 3, 28),
            ending(chain(4, &[], &[0]), 3, 70),
        ];
        let (chain, snapshots) = candidates(&chains, point, only)?;
        Ok((chain.number, snapshots.iter().map(|snapshot| snapshot.time.0).collect()))
    }

    #[test]
    fn time_selects_the_history_that_was_current_and_no_later_snapshot() {
        let at = |time| choose(RestorePoint::Time(Time(time)), None);
        assert!(matches!(at(99), Err(Error::TimeNotCovered { earliest: Time(100), .. })));
        assert_eq!(at(299).unwrap(), (1, vec![200, 100]));
        assert_eq!(at(300).unwrap(), (2, vec![300]));
        assert_eq!(choose(RestorePoint::Time(Time(499)), Some(3)).unwrap(), (3, vec![400]));
        assert_eq!(choose(RestorePoint::Latest, Some(3)).unwrap(), (3, vec![500, 400]));
        assert_eq!(choose(RestorePoint::Latest, Some(2)).unwrap(), (2, vec![300]));
    }

    #[test]
    fn point_after_an_abandoned_timeline_needs_a_chain() {
        for point in [RestorePoint::Latest, RestorePoint::Time(Time(400))] {
            let Err(Error::AmbiguousTimeline(choices)) = choose(point, None) else { panic!("{point:?}") };
            assert_eq!(
                choices,
                [
                    "--chain 2: cluster 0, founding unknown, up to revision 60 at 1970-01-01T00:00:00.300Z",
                    "--chain 3: cluster 0, founding unknown, up to revision 28 at 1970-01-01T00:00:00.500Z",
                ]
            );
        }
    }

    #[test]
    fn revision_that_has_expired_in_an_abandoned_timeline_is_not_taken_from_a_later_one() {
        let chains = [ending(chain(1, &[(40, 100)], &[]), 1, 47), ending(chain(2, &[(1, 200)], &[]), 2, 99)];
        let at = |revision| candidates(&chains, RestorePoint::Revision(revision), None);
        assert!(matches!(at(25), Err(Error::AmbiguousTimeline(_))));
        assert_eq!(at(48).unwrap().0.number, 2);
    }

    #[test]
    fn later_snapshot_from_a_clock_that_was_behind_is_not_chosen_for_a_time() {
        let chains = [chain(1, &[(5, 100), (25, 200), (35, 1)], &[]), chain(2, &[(50, 2)], &[])];
        let (_, snapshots) = candidates(&chains, RestorePoint::Time(Time(150)), None).unwrap();
        assert_eq!(snapshots[0].revision, 5);
    }

    #[test]
    fn revision_that_two_histories_have_needs_a_chain() {
        let at = |revision, only| choose(RestorePoint::Revision(revision), only);
        assert_eq!(at(19, None).unwrap(), (1, vec![100]));
        assert!(matches!(at(22, None), Err(Error::AmbiguousRevision { chains, .. }) if chains == [1, 3]));
        assert_eq!(at(22, Some(1)).unwrap(), (1, vec![100]));
        assert_eq!(at(60, None).unwrap(), (2, vec![300]));
        for revision in [4, 31, 49, 61] {
            assert!(matches!(at(revision, None), Err(Error::RevisionNotCovered(_))), "{revision}");
        }
        assert!(matches!(at(70, Some(4)), Err(Error::NoSnapshot)));
        assert!(matches!(at(70, Some(5)), Err(Error::NoSuchChain(5))));
    }

    #[test]
    fn chain_ends_before_a_revision_only_if_its_last_segment_and_its_snapshot_do() {
        let mut known = ending(chain(1, &[(5, 100), (40, 200)], &[]), 1, 30);
        let early = known.snapshots[0];
        let late = known.snapshots[1];
        assert!(!ends_before(&known, &early, 30));
        assert!(ends_before(&known, &early, 31));
        assert!(!ends_before(&known, &late, 40));
        assert!(ends_before(&known, &late, 41));
        known.end.as_mut().unwrap().is_last = false;
        assert!(!ends_before(&known, &late, 41));
        known.end = None;
        assert!(!ends_before(&known, &late, 41));
    }
}
