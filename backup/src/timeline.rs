//! Groups the chains of a target by the store whose history they record.
//!
//! A *timeline* is a run of chains of which each is known to continue the one before it after a gap. Any other
//! chain begins a new timeline: that of a restored cluster, of a member that came back empty, or of another
//! cluster. Its snapshots are not better copies of what came before, so they never replace it. PostgreSQL uses the
//! term for the same purpose.

use crate::catalog::Chain;

/// Returns the number of the first chain of the timeline of `chain`. Without evidence, that is the chain itself.
pub(crate) fn of(chain: &Chain) -> u32 {
    chain.end.map_or(chain.number, |end| end.timeline)
}

/// Divides `chains` into timelines, from the oldest to the newest. A removed chain does not interrupt one.
pub(crate) fn split(mut chains: &[Chain]) -> impl Iterator<Item = &[Chain]> {
    std::iter::from_fn(move || {
        let timeline = of(chains.iter().find(|chain| !chain.is_empty())?);
        let len = chains.iter().take_while(|chain| chain.is_empty() || of(chain) == timeline).count();
        chains.split_off(..len)
    })
}

/// Returns the newest chain that has a snapshot of each timeline.
pub(crate) fn last_backups(chains: &[Chain]) -> impl Iterator<Item = &Chain> {
    split(chains).filter_map(|timeline| timeline.iter().rfind(|chain| !chain.snapshots.is_empty()))
}

/// Returns the last backup of each timeline that a newer one has followed. Only the operator removes these.
pub(crate) fn abandoned(chains: &[Chain]) -> impl Iterator<Item = &Chain> {
    let current = chains.iter().rfind(|chain| !chain.is_empty()).map(of);
    last_backups(chains).filter(move |chain| Some(of(chain)) != current)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::tests::{chain, ending};

    #[test]
    fn timeline_is_abandoned_as_soon_as_another_has_begun_and_until_that_is_removed() {
        let numbers = |chains: &[Chain]| abandoned(chains).map(|chain| chain.number).collect::<Vec<_>>();
        let mut chains = vec![
            ending(chain(1, &[(5, 100)], &[0]), 1, 9),
            ending(chain(2, &[(20, 200)], &[0]), 1, 30),
            ending(chain(3, &[], &[0]), 1, 40),
        ];
        assert!(numbers(&chains).is_empty());
        chains.push(ending(chain(4, &[], &[0]), 4, 1));
        assert_eq!(numbers(&chains), [2]);
        chains[3] = Chain { number: 4, removed_revision: Some(1), ..Chain::default() };
        assert!(numbers(&chains).is_empty());
        chains[1].end = None;
        assert_eq!(numbers(&chains), [2], "nothing shows that chain 3 continues an unreadable chain");
    }

    #[test]
    fn removed_chain_neither_divides_nor_joins_timelines() {
        let removed = |number| Chain { number, removed_revision: Some(1), ..Chain::default() };
        let kept = |number, timeline| ending(chain(number, &[(5, 100)], &[0]), timeline, 9);
        let chains = [kept(1, 1), removed(2), kept(3, 1), removed(4), kept(5, 4)];
        assert_eq!(last_backups(&chains).map(|chain| chain.number).collect::<Vec<_>>(), [3, 5]);
    }
}
