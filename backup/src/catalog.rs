//! The names of the objects in a target, and what a listing of them reveals.
//!
//! ```text
//! chain-000001/changes-0000000012-after-345                     segment 12, which begins with revision 346
//! chain-000001/snapshot-20261226T164500.123Z-rev-340-auth-7-on-5f3a9c01.db.zst.age
//! chain-000002/removed-at-rev-9000                              all that is left of a chain after `remove`
//! ```
//!
//! The name of a segment depends only on the segment before it. Two processes that continue the same chain
//! therefore try to create the same object, and only one of them succeeds. Objects with other names are
//! ignored, and never deleted.

use std::collections::BTreeMap;
use std::time::Duration;

use engine::membership::FoundingId;
use engine::snapshot::bbolt::SourceCluster;
use jiff::civil::DateTime;
use jiff::tz::Offset;

use crate::time::Time;

const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";

/// The time between two checks for a change of users or roles while no keys are written.
pub(crate) const AUTH_INTERVAL: Duration = Duration::from_secs(10);

/// The result of `AuthStatus`. Every change of users or roles changes one of the fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AuthState {
    pub revision: u64,
    pub is_enabled: bool,
}

/// The state of a cluster that a watch does not reveal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Unwatched {
    /// The compaction revision, or 0 if there is none or it is unknown.
    pub compacted: i64,
    pub auth: AuthState,
}

/// The name of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentName {
    pub chain: u32,
    /// The position in the chain, from 0.
    pub sequence: u64,
    /// The last revision of the previous segment. It is 0 in the first segment, which holds no changes.
    pub after_revision: i64,
}

impl SegmentName {
    pub(crate) fn path(&self) -> String {
        let SegmentName { chain, sequence, after_revision } = self;
        format!("chain-{chain:06}/changes-{sequence:010}-after-{after_revision}")
    }

    fn parse(chain: u32, file: &str) -> Option<SegmentName> {
        let (sequence, revision) = file.strip_prefix("changes-")?.split_once("-after-")?;
        Some(SegmentName { chain, sequence: number(sequence)?, after_revision: number(revision)? })
    }

    /// Returns whether this segment is the direct successor of `previous`.
    pub(crate) fn follows(&self, previous: &SegmentName) -> bool {
        self.sequence == previous.sequence + 1
    }
}

/// The name and the size of a snapshot. Snapshots of a chain sort from the oldest to the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SnapshotName {
    pub chain: u32,
    pub revision: i64,
    /// When the first bytes arrived. The snapshot holds nothing that was written later.
    pub time: Time,
    /// The state of users and roles just before the snapshot.
    pub auth: AuthState,
    /// Whether the object is encrypted. It is always compressed.
    pub is_encrypted: bool,
    /// The CRC-32 of the object. It reveals damage without a private key, and tells damage from a wrong key.
    pub checksum: u32,
    /// The size of the object.
    pub size_bytes: u64,
}

impl SnapshotName {
    pub(crate) fn path(&self) -> String {
        // The size comes from the listing of the objects.
        let SnapshotName { chain, revision, time, auth, is_encrypted, checksum, size_bytes: _ } = self;
        let AuthState { revision: auth_revision, is_enabled } = auth;
        let time = time.timestamp().strftime(TIME_FORMAT);
        let enabled = if *is_enabled { "on" } else { "off" };
        let suffix = format!("-{checksum:08x}.db.zst{}", if *is_encrypted { ".age" } else { "" });
        format!("chain-{chain:06}/snapshot-{time}-rev-{revision}-auth-{auth_revision}-{enabled}{suffix}")
    }

    fn parse(chain: u32, file: &str, size_bytes: u64) -> Option<SnapshotName> {
        let (stem, extension) = file.split_once(".db.zst")?;
        let parts: Vec<&str> = stem.split('-').collect();
        let ["snapshot", time, "rev", revision, "auth", auth, enabled, checksum] = parts[..] else {
            return None;
        };
        let time = Offset::UTC.to_timestamp(DateTime::strptime(TIME_FORMAT, time).ok()?).ok()?;
        let auth = AuthState { revision: number(auth)?, is_enabled: enabled == "on" };
        Some(SnapshotName {
            chain,
            revision: number(revision)?,
            time: Time(time.as_millisecond()),
            auth,
            is_encrypted: extension == ".age",
            checksum: u32::from_str_radix(checksum, 16).ok()?,
            size_bytes,
        })
    }
}

/// Parses a number that is small enough for its successor not to overflow.
fn number<T: TryFrom<u64>>(text: &str) -> Option<T> {
    let number: u64 = text.parse().ok()?;
    T::try_from(number.checked_add(1)?).ok().and(T::try_from(number).ok())
}

/// Returns the path of the empty object that records the last revision of a chain that the operator has removed.
pub(crate) fn removal_path(chain: u32, revision: i64) -> String {
    format!("chain-{chain:06}/removed-at-rev-{revision}")
}

/// The state of a chain in its last readable segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ChainEnd {
    pub sequence: u64,
    pub is_encrypted: bool,
    pub cluster_id: u64,
    /// The founding of the cluster, or 0 if it is unknown.
    pub founding_id: u64,
    /// The number of the first chain of the timeline.
    pub timeline: u32,
    pub revision: i64,
    /// The chain holds every write that was acknowledged before this time.
    pub complete: Time,
    pub auth: AuthState,
    /// Whether this is the last segment that the listing has.
    pub is_last: bool,
}

/// The objects of one chain, each kind from the oldest to the newest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Chain {
    pub number: u32,
    pub snapshots: Vec<SnapshotName>,
    pub segments: Vec<SegmentName>,
    /// The total size of the objects.
    pub size_bytes: u64,
    /// The last revision, if the operator has removed the chain.
    pub removed_revision: Option<i64>,
    /// It is `None` if no segment is readable. A listing alone does not reveal it.
    pub end: Option<ChainEnd>,
    /// The message of the error with which the storage has refused to deliver the end.
    pub read_error: Option<String>,
}

impl Chain {
    /// Returns whether the chain has neither snapshots nor segments.
    pub(crate) fn is_empty(&self) -> bool {
        self.snapshots.is_empty() && self.segments.is_empty()
    }

    /// Returns the highest revision that the chain is known to have reached.
    pub(crate) fn highest_revision(&self) -> i64 {
        let known = [
            self.end.map(|end| end.revision),
            self.removed_revision,
            self.snapshots.last().map(|snapshot| snapshot.revision),
            self.segments.last().map(|segment| segment.after_revision),
        ];
        known.into_iter().flatten().max().unwrap_or(0)
    }

    /// Returns whether the last writer of the chain has encrypted it, or `None` if nothing shows that.
    pub(crate) fn is_encrypted(&self) -> Option<bool> {
        let snapshot = self.snapshots.last().filter(|_| !self.end.is_some_and(|end| end.is_last));
        self.end.map(|end| end.is_encrypted).max(snapshot.map(|name| name.is_encrypted))
    }

    /// Describes the chain so that the operator can tell it from the others.
    pub(crate) fn describe(&self) -> String {
        let Some(snapshot) = self.snapshots.last() else { return "it has no snapshot".into() };
        let cluster = self.cluster().map_or("unknown".to_owned(), |cluster| cluster.to_string());
        let until = self.end.map_or(snapshot.time, |end| end.complete.max(snapshot.time));
        format!("cluster {cluster}, up to revision {} at {until}", self.highest_revision())
    }

    /// Returns the cluster that the chain records, unless none of its segments is readable.
    pub(crate) fn cluster(&self) -> Option<SourceCluster> {
        self.end
            .map(|end| SourceCluster { id: end.cluster_id, founding: FoundingId::decode(end.founding_id) })
    }

    /// Returns the segments that are needed to continue from `revision`.
    pub(crate) fn segments_after(&self, revision: i64) -> &[SegmentName] {
        let first = self.segments.iter().rposition(|segment| segment.after_revision <= revision);
        &self.segments[first.unwrap_or(0)..]
    }

    /// Divides the segments at the places where one is missing.
    pub(crate) fn unbroken_runs(&self) -> impl DoubleEndedIterator<Item = &[SegmentName]> {
        self.segments.chunk_by(|previous, next| next.follows(previous))
    }

    /// Returns the newest snapshot, unless a segment between it and the end of the chain is missing.
    pub(crate) fn current_snapshot(&self) -> Option<SnapshotName> {
        let first = self.unbroken_runs().next_back()?.first()?;
        self.snapshots.last().copied().filter(|snapshot| snapshot.revision >= first.after_revision)
    }
}

/// Sorts a listing of paths and sizes into chains, from the oldest to the newest.
pub(crate) fn chains(listing: impl IntoIterator<Item = (String, u64)>) -> Vec<Chain> {
    let mut chains = BTreeMap::<u32, Chain>::new();
    for (path, size_bytes) in listing {
        let Some((chain, file)) = path.strip_prefix("chain-").and_then(|rest| rest.split_once('/')) else {
            continue;
        };
        let Some(number) = number(chain) else { continue };
        let segment = SegmentName::parse(number, file).filter(|name| name.path() == path);
        let snapshot = SnapshotName::parse(number, file, size_bytes).filter(|name| name.path() == path);
        let removed = file.strip_prefix("removed-at-rev-").and_then(self::number);
        let removed = removed.filter(|&revision| removal_path(number, revision) == path);
        if segment.is_some() || snapshot.is_some() || removed.is_some() {
            let chain = chains.entry(number).or_insert_with(|| Chain { number, ..Chain::default() });
            chain.removed_revision = chain.removed_revision.max(removed);
            chain.segments.extend(segment);
            chain.snapshots.extend(snapshot);
            chain.size_bytes = chain.size_bytes.saturating_add(size_bytes);
        }
    }
    for chain in chains.values_mut() {
        chain.segments.sort();
        chain.snapshots.sort();
    }
    chains.into_values().collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns a chain with `snapshots` as (revision, time), and a segment after each revision in `segments`.
    pub(crate) fn chain(number: u32, snapshots: &[(i64, i64)], segments: &[i64]) -> Chain {
        let snapshot = |&(revision, time)| SnapshotName {
            chain: number,
            revision,
            time: Time(time),
            auth: AuthState::default(),
            is_encrypted: false,
            checksum: 0,
            size_bytes: 0,
        };
        let segment = |(sequence, &after_revision)| SegmentName { chain: number, sequence, after_revision };
        Chain {
            number,
            snapshots: snapshots.iter().map(snapshot).collect(),
            segments: (0..).zip(segments).map(segment).collect(),
            ..Chain::default()
        }
    }

    /// Returns `chain` as a part of `timeline` that ends at `revision`.
    pub(crate) fn ending(chain: Chain, timeline: u32, revision: i64) -> Chain {
        Chain { end: Some(ChainEnd { timeline, revision, is_last: true, ..ChainEnd::default() }), ..chain }
    }

    #[test]
    fn names_are_parsed_and_sorted_and_other_objects_are_ignored() {
        let paths = [
            "chain-000002/changes-0000000001-after-9",
            "chain-000002/snapshot-19700101T000001.500Z-rev-9-auth-0-off-00000000.db.zst",
            "chain-000002/snapshot-19700101T000001.500Z-rev-9-auth-0-off.db",
            "chain-000002/changes-0000000000-after-0",
            "chain-000002/changes-0000000002-after-9#1",
            "chain-000002/changes-3-after-9",
            "chain-000002/changes-18446744073709551615-after-9",
            "chain-000002/snapshot-19700101T000001.500Z-rev-9-auth-0-maybe-00000000.db.zst",
            "chain-000002/snapshot-19700101T000001.500Z-rev-9-auth-0-off-0000abcd.db.zst#1",
            "chain-000002/snapshot-19700101T000001.500Z-rev-9-auth-0-off-0000abcd.db",
            "chain-4294967295/changes-0000000000-after-0",
            "chain-000003/notes.txt",
            "other/chain-000004/changes-0000000000-after-0",
        ];
        assert_eq!(chains(paths.map(|path| (path.to_owned(), 0))), [chain(2, &[(9, 1500)], &[0, 9])]);
    }

    #[test]
    fn snapshot_is_not_current_if_a_later_segment_is_missing() {
        let mut chain = chain(1, &[(12, 0)], &[0, 5, 10, 15, 20]);
        assert_eq!(chain.segments_after(12), &chain.segments[2..]);
        chain.segments.remove(1);
        assert!(chain.current_snapshot().is_some());
        chain.segments.remove(2);
        assert_eq!(chain.current_snapshot(), None);
    }
}
