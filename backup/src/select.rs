//! Chooses the chain and the snapshot from which a restore starts.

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

/// Returns the chain that contains `point`, and the snapshots of it from which a restore can start, best first.
///
/// `only` restricts the choice to one chain. Without it, a point that follows an abandoned timeline is ambiguous,
/// because the newer timeline may be an accident. So is a revision that the abandoned one has had.
pub(crate) fn candidates(
    chains: &[Chain],
    point: RestorePoint,
    only: Option<u32>,
) -> Result<(&Chain, Vec<SnapshotName>), Error> {
    let is_allowed = |chain: &&Chain| only.is_none_or(|number| chain.number == number);
    if let Some(number) = only.filter(|_| !chains.iter().any(|chain| is_allowed(&chain))) {
        return Err(Error::NoSuchChain(number));
    }
    let times =
        chains.iter().filter(is_allowed).flat_map(|chain| &chain.snapshots).map(|snapshot| snapshot.time);
    let earliest = times.min().ok_or(Error::NoSnapshot)?;
    let mut found = Vec::new();
    for chain in chains.iter().filter(is_allowed) {
        let mut snapshots = chain.snapshots.clone();
        snapshots.retain(|snapshot| point.includes_snapshot(snapshot));
        if matches!(point, RestorePoint::Time(_)) {
            // A snapshot that was taken while the clock was far behind seems to be before every time.
            snapshots.sort_by_key(|snapshot| snapshot.time);
        }
        snapshots.reverse();
        let Some(best) = snapshots.first() else { continue };
        let end = chain.end.filter(|end| end.is_last).map(|end| end.revision.max(best.revision));
        if !matches!((point, end), (RestorePoint::Revision(revision), Some(end)) if end < revision) {
            found.push((chain, snapshots));
        }
    }
    let (chain, snapshots) = match point {
        RestorePoint::Latest => found.pop().ok_or(Error::NoSnapshot)?,
        RestorePoint::Time(requested) => {
            let closest = found.into_iter().max_by_key(|(_, snapshots)| snapshots[0].time);
            closest.ok_or(Error::TimeNotCovered { requested, earliest })?
        }
        RestorePoint::Revision(revision) if found.len() > 1 => {
            let chains = found.iter().map(|(chain, _)| chain.number).collect();
            return Err(Error::AmbiguousRevision { revision, chains });
        }
        RestorePoint::Revision(revision) => found.pop().ok_or(Error::RevisionNotCovered(revision))?,
    };
    let mut earlier = timeline::last_backups(chains).take_while(|other| other.number < chain.number);
    let may_be_meant = |other: &Chain| {
        timeline::of(other) != timeline::of(chain)
            && !matches!(point, RestorePoint::Revision(revision) if revision > other.highest_revision())
    };
    if only.is_none() && earlier.any(may_be_meant) {
        let mut choices: Vec<&Chain> = timeline::last_backups(chains).chain([chain]).collect();
        choices.sort_by_key(|chain| chain.number);
        choices.dedup_by_key(|chain| chain.number);
        let describe = |chain: &Chain| format!("--chain {}: {}", chain.number, chain.describe());
        return Err(Error::AmbiguousTimeline(choices.into_iter().map(describe).collect()));
    }
    Ok((chain, snapshots))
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
}
