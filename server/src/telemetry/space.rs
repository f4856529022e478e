//! Describes what has filled the store: the writes that the member refuses, and what would make room.
//!
//! A prefix is users' text, so it leaves this module only in printable form, and cut to `--kontiki-key-prefix-depth`.
//! It goes to the log and to the status report, which needs the root role. Metrics need no user, so they get only a
//! count. `service::http::status::space` turns the findings into advice.

use engine::mvcc::{Prefix, WriteKind};
use engine::replica::{Filler, Replica};
use engine::request::AlarmKind;
use net::status::{FillerReport, SpaceRemedy};
use net::usage::KeyHead;

use super::logging::printable;

/// The number of fillers that a report or the log names at a time.
pub(crate) const NAMED_FILLERS_MAX: usize = 5;

/// The percentage of the quota from which a member looks for a remedy.
const NEAR_PERCENT: u64 = 80;

/// The causes of a full store on one member.
#[derive(Clone, Debug, Default)]
pub(crate) struct SpaceStatus {
    /// The writes that are refused, largest first.
    pub fillers: Vec<FillerStatus>,
    /// Whether more than a fifth of the stored versions are old, or `None` if the store is far from its quota.
    has_many_old_versions: Option<bool>,
}

/// A copy of a [`Filler`] that does not borrow from the replica.
#[derive(Clone, Debug)]
pub(crate) struct FillerStatus {
    target: Target,
    kind: WriteKind,
    growth_bytes: u64,
    superseded_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Target {
    Prefix(Box<[u8]>),
    KeysWithoutPrefix,
    Leases,
}

impl From<Filler<'_>> for FillerStatus {
    fn from(Filler { prefix, kind, growth_bytes, superseded_bytes }: Filler<'_>) -> FillerStatus {
        let target = match prefix {
            Prefix::Keys(prefix) => Target::Prefix(prefix.into()),
            Prefix::Missing => Target::KeysWithoutPrefix,
            Prefix::Leases => Target::Leases,
        };
        FillerStatus { target, kind, growth_bytes, superseded_bytes }
    }
}

impl FillerStatus {
    /// Describes the writes with at most `depth` parts of their prefix.
    pub(crate) fn report(&self, depth: usize) -> FillerReport {
        let what = match self.kind {
            WriteKind::Creation => "new keys",
            WriteKind::Overwrite => "updates of keys",
        };
        let writes = match &self.target {
            Target::Prefix(prefix) => format!("{what} under {}", describe_prefix(prefix, depth)),
            Target::KeysWithoutPrefix => format!("{what} without a slash"),
            Target::Leases => "new leases".to_owned(),
        };
        FillerReport { writes, growth_bytes: self.growth_bytes }
    }
}

fn describe_prefix(prefix: &[u8], depth: usize) -> String {
    let mut head = KeyHead::default();
    head.set(prefix);
    let shown = head.prefix(depth).map(|shown| shown.to_text()).unwrap_or_default();
    match printable(shown.as_bytes()) {
        shown if shown.is_empty() => "a hidden prefix".to_owned(),
        shown if shown == printable(prefix) => format!("\"{shown}\""),
        shown => format!("a prefix within \"{shown}\""),
    }
}

impl SpaceStatus {
    /// Captures the state of `replica`, whose quota is `quota_bytes`.
    pub(crate) fn capture(replica: &Replica, quota_bytes: Option<i64>) -> SpaceStatus {
        let store = replica.store();
        // The alarm stops every prefix, so all but the largest may be innocent.
        let has_alarm = store.alarms().any(|(_, kind)| kind == AlarmKind::NoSpace);
        let fillers = replica.fillers().into_iter().take(if has_alarm { 1 } else { usize::MAX });
        let fillers: Vec<_> = fillers.map(FillerStatus::from).collect();
        let is_near = quota_bytes.is_some_and(|quota| store.db_size() >= quota as u64 / 100 * NEAR_PERCENT);
        let has_many_old_versions = (is_near || !fillers.is_empty())
            .then(|| has_many_old_versions(count_versions(replica), store.published_root().live));
        SpaceStatus { fillers, has_many_old_versions }
    }

    /// Returns what would shrink the store, or `None` if it is far from its quota. `needs_compaction` says that nothing
    /// compacts it regularly.
    ///
    /// The store knows the number of its old versions, but their size only for the fillers. Under regular compactions,
    /// many old versions are normal and mostly small, such as those of the leases of Kubernetes' nodes.
    pub(crate) fn remedy(&self, needs_compaction: bool) -> Option<SpaceRemedy> {
        let has_many_old_versions = self.has_many_old_versions?;
        Some(match self.fillers.first() {
            Some(filler) if filler.target == Target::Leases => SpaceRemedy::RevokeLeases,
            Some(filler) if filler.superseded_bytes >= filler.growth_bytes / 4 => SpaceRemedy::Compact,
            Some(_) if !needs_compaction => SpaceRemedy::DeleteKeys,
            _ if has_many_old_versions => SpaceRemedy::Compact,
            _ => SpaceRemedy::DeleteKeys,
        })
    }
}

/// Counts the versions that no compaction has discarded, apart from the newest few. It visits every chunk's description.
pub(crate) fn count_versions(replica: &Replica) -> u64 {
    let chunks = replica.store().history().records().chunks();
    chunks.map(|chunk| u64::from(chunk.records - chunk.obsolete)).sum()
}

/// Returns whether more than a fifth of the stored `versions` are not the current version of one of the `keys`.
pub(crate) fn has_many_old_versions(versions: u64, keys: u64) -> bool {
    versions.saturating_sub(keys) > versions / 5
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filler(prefix: Prefix<'_>, superseded_bytes: u64) -> FillerStatus {
        Filler { prefix, kind: WriteKind::Creation, growth_bytes: 100, superseded_bytes }.into()
    }

    #[test]
    fn prefix_is_printable_and_no_longer_than_the_setting_allows() {
        for (prefix, depth, expected) in [
            (&b"/registry/pods/"[..], 2, r#""/registry/pods/""#),
            (b"/registry/example.io/reports/", 2, r#"a prefix within "/registry/example.io/""#),
            (b"/registry/example.io/reports/", 3, r#""/registry/example.io/reports/""#),
            (b"/registry/pods/", 0, "a hidden prefix"),
            (b"a\n\xff/", 2, r#""a\n\xff/""#),
        ] {
            let writes = filler(Prefix::Keys(prefix), 0).report(depth).writes;
            assert_eq!(writes, format!("new keys under {expected}"));
        }
    }

    #[test]
    fn compaction_is_the_remedy_only_if_old_versions_take_the_space() {
        use SpaceRemedy::{Compact, DeleteKeys, RevokeLeases};
        let keys = |superseded_bytes| vec![filler(Prefix::Keys(b"a/"), superseded_bytes)];
        for (fillers, has_many_old_versions, needs_compaction, expected) in [
            (vec![], None, false, None),
            (vec![], Some(true), false, Some(Compact)),
            (vec![], Some(false), true, Some(DeleteKeys)),
            (keys(90), Some(false), false, Some(Compact)),
            (keys(0), Some(true), false, Some(DeleteKeys)),
            (keys(0), Some(true), true, Some(Compact)),
            (keys(0), Some(false), true, Some(DeleteKeys)),
            (vec![filler(Prefix::Leases, 0)], Some(true), true, Some(RevokeLeases)),
        ] {
            let space = SpaceStatus { fillers, has_many_old_versions };
            assert_eq!(space.remedy(needs_compaction), expected, "{space:?} {needs_compaction}");
        }
    }
}
