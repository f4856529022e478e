//! Decides which objects of a target are no longer needed.

use std::time::Duration;

use crate::catalog::{Chain, SnapshotName};
use crate::time::Time;

/// The number of snapshots of each timeline that are kept whatever their age, so that one damaged snapshot loses
/// nothing.
const SNAPSHOTS_MIN: usize = 2;

/// A pause of this length between two snapshots always counts in full, however short their interval is.
const COUNTED_PAUSE_MIN: Duration = Duration::from_secs(3600);

/// Returns the earliest time to which a restore must stay possible, which is `retain` before `now` if a snapshot has been
/// taken at every `interval`.
///
/// A long pause between two snapshots means that the backup was not running, or that its clock has jumped ahead. Neither
/// has produced newer backups that could replace the old ones, so a pause counts as two intervals at most.
pub(crate) fn window_start(chains: &[Chain], now: Time, retain: Duration, interval: Duration) -> Time {
    let pause_max = interval.saturating_mul(2).max(COUNTED_PAUSE_MIN);
    let (mut later, mut rest) = (now, retain);
    for snapshot in chains.iter().flat_map(|chain| &chain.snapshots).rev() {
        let pause = later.since(snapshot.time).min(pause_max);
        if pause >= rest {
            break;
        }
        later = snapshot.time;
        rest -= pause;
    }
    later.minus(rest).min(now.minus(retain))
}

/// The objects of one timeline that are no longer needed, provided that certain snapshots are intact.
#[derive(Debug, Default)]
pub(crate) struct Expiry {
    /// Snapshots come first. If the paths are deleted in order, every remaining snapshot has its segments at all times.
    pub paths: Vec<String>,
    /// The oldest snapshots that remain, which take the place of the deleted ones. They must be read back first.
    pub successors: Vec<SnapshotName>,
}

/// Returns the objects of the timeline `chains` that no restore to `window_start` or a later time needs. The last
/// backup of a timeline never expires. The snapshots in `unusable` take the place of no other.
///
/// No snapshot from between `window_start` and `now` expires, even if a later one has an earlier time because the clock
/// was wrong.
pub(crate) fn expired(chains: &[Chain], unusable: &[SnapshotName], window_start: Time, now: Time) -> Expiry {
    let all = || chains.iter().flat_map(|chain| &chain.snapshots).copied();
    let is_outside = |snapshot: &SnapshotName| snapshot.time <= window_start || snapshot.time > now;
    let is_usable = |snapshot: &SnapshotName| !unusable.contains(snapshot);
    let usable: Vec<SnapshotName> = all().filter(is_usable).collect();
    let before_window = &usable[..all().take_while(is_outside).filter(is_usable).count()];
    let Some(needed) = before_window.iter().rposition(|snapshot| snapshot.time <= window_start) else {
        return Expiry::default();
    };
    let kept = &usable[needed.min(usable.len().saturating_sub(SNAPSHOTS_MIN))..];
    let oldest_kept = kept[0];
    let mut paths: Vec<String> =
        all().take_while(|snapshot| *snapshot != oldest_kept).map(|snapshot| snapshot.path()).collect();
    for chain in chains.iter().filter(|chain| chain.number <= oldest_kept.chain) {
        let kept =
            if chain.number == oldest_kept.chain { chain.segments_after(oldest_kept.revision) } else { &[] };
        paths
            .extend(chain.segments[..chain.segments.len() - kept.len()].iter().map(|segment| segment.path()));
    }
    let successors = kept.iter().take(if paths.is_empty() { 0 } else { SNAPSHOTS_MIN }).copied().collect();
    Expiry { paths, successors }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::catalog::tests::{chain, ending};
    use crate::select::{RestorePoint, candidates};
    use crate::timeline;

    /// Returns the expired paths of all timelines if every snapshot is intact.
    pub(crate) fn expired(chains: &[Chain], window_start: Time, now: Time) -> Vec<String> {
        timeline::split(chains)
            .flat_map(|chains| super::expired(chains, &[], window_start, now).paths)
            .collect()
    }

    fn example() -> Vec<Chain> {
        let chains = [
            chain(1, &[(5, 100), (25, 200)], &[0, 5, 10, 20, 30]),
            chain(2, &[], &[0, 40]),
            chain(3, &[(12, 300), (12, 400), (31, 500), (45, 600)], &[0, 10, 20, 30, 40, 50]),
            chain(4, &[], &[0]),
        ];
        chains.into_iter().map(|chain| ending(chain, 1, 99)).collect()
    }

    fn after_retention(window_start: i64) -> Vec<Chain> {
        let mut chains = example();
        let expired = expired(&chains, Time(window_start), Time(i64::MAX));
        for chain in &mut chains {
            chain.snapshots.retain(|snapshot| !expired.contains(&snapshot.path()));
            chain.segments.retain(|segment| !expired.contains(&segment.path()));
        }
        chains
    }

    #[test]
    fn every_time_in_the_window_is_restored_from_the_same_objects_as_before() {
        let needed = |chains: &[Chain], time| {
            let (chain, snapshots) = candidates(chains, RestorePoint::Time(Time(time)), None).ok()?;
            Some((snapshots[0], chain.segments_after(snapshots[0].revision).to_vec()))
        };
        for start in (0..800).step_by(50) {
            for time in (start..800).step_by(50) {
                assert_eq!(needed(&after_retention(start), time), needed(&example(), time), "{start} {time}");
            }
        }
    }

    #[test]
    fn two_snapshots_and_the_newest_chain_remain_at_any_age() {
        let counts = |start| -> Vec<_> {
            after_retention(start).iter().map(|chain| (chain.snapshots.len(), chain.segments.len())).collect()
        };
        assert_eq!(counts(99), [(2, 5), (0, 2), (4, 6), (0, 1)]);
        assert_eq!(counts(250), [(1, 2), (0, 2), (4, 6), (0, 1)]);
        assert_eq!(counts(i64::MAX), [(0, 0), (0, 0), (2, 3), (0, 1)]);
        assert_eq!(expired(&[chain(1, &[], &[0, 5])], Time(i64::MAX), Time(i64::MAX)), [""; 0]);
    }

    #[test]
    fn unusable_snapshots_displace_no_usable_one() {
        let chains =
            [chain(1, &[(5, 100), (15, 200), (25, 300), (35, 400), (45, 500)], &[0, 10, 20, 30, 40])];
        let all = &chains[0].snapshots;
        for (mask, start) in (0..32).flat_map(|mask| [50, 250, 450, 900].map(|start| (mask, Time(start)))) {
            let (unusable, usable): (Vec<SnapshotName>, Vec<_>) =
                all.iter().partition(|snapshot| (mask >> (snapshot.revision / 10)) & 1 == 1);
            let Expiry { paths, successors } = super::expired(&chains, &unusable, start, Time(999));
            let kept: Vec<_> = usable.iter().filter(|name| !paths.contains(&name.path())).copied().collect();
            assert!(kept.len() >= usable.len().min(SNAPSHOTS_MIN), "{mask} {start}");
            let needed = usable.iter().rfind(|name| name.time <= start);
            assert!(needed.map_or(paths.is_empty(), |name| kept.contains(name)), "{mask} {start}");
            if !paths.is_empty() {
                assert_eq!(successors, kept[..kept.len().min(SNAPSHOTS_MIN)]);
                let segments = chains[0].segments_after(kept[0].revision);
                assert!(segments.iter().all(|name| !paths.contains(&name.path())));
            }
        }
    }

    #[test]
    fn snapshots_of_another_timeline_never_displace_the_last_backup() {
        let lost = ending(chain(1, &[(5, 100), (25, 200), (35, 300)], &[0, 10, 20, 30]), 1, 40);
        let old = [lost.snapshots[0].path(), lost.segments[0].path(), lost.segments[1].path()];
        let empty = chain(2, &[(1, 400), (1, 500)], &[0]);
        for next in [ending(empty.clone(), 2, 1), empty] {
            assert_eq!(expired(&[lost.clone(), next], Time(9000), Time(9999)), old);
        }
    }

    #[test]
    fn snapshot_with_a_wrong_time_neither_expires_the_window_nor_stops_the_retention() {
        let count = |times: [i64; 6]| {
            let snapshots: Vec<_> = (1..).zip(times).collect();
            expired(&[chain(1, &snapshots, &[])], Time(250), Time(700)).len()
        };
        assert_eq!(count([100, 200, 300, 400, 1, 600]), 1);
        assert_eq!(count([100, 9999, 200, 300, 400, 600]), 2);
    }

    #[test]
    fn jump_of_the_clock_shortens_the_window_by_two_intervals_at_most() {
        const HOUR: i64 = 3_600_000;
        let start = |hours: &[i64], now: i64| {
            let snapshots: Vec<_> = (1..).zip(hours.iter().map(|hour| hour * HOUR)).collect();
            let (retain, interval) = (Duration::from_secs(5 * 3600), Duration::from_secs(3600));
            window_start(&[chain(1, &snapshots, &[])], Time(now * HOUR), retain, interval).0 / HOUR
        };
        assert_eq!(start(&[], 16), 11);
        assert_eq!(start(&[10, 11, 12, 13, 14, 15, 16], 16), 11);
        assert_eq!(start(&[10, 11, 12, 13, 14, 15, 16], 900), 13);
        assert_eq!(start(&[10, 11, 12, 13, 14, 15, 16, 900, 901], 901), 14);
        // The retention is exact again once the jump has left the window.
        assert_eq!(start(&[15, 16, 900, 901, 902, 903, 904, 905, 906], 906), 901);
        // Snapshots from the future shorten nothing.
        assert_eq!(start(&[10, 11, 12, 900, 901, 902, 903, 904, 905], 13), 8);
    }
}
