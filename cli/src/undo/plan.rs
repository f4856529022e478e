//! Compares the wanted versions of keys with those of the cluster, and decides what happens to each key. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use ::backup::{KeyState, LastVersion, SavedKey, SavedKeys, ValueDigest};
use bytes::Bytes;
use clap::Args;

use crate::kubernetes;

/// The operator's choices for an undo.
#[derive(Clone, Copy, Debug, Default, Args)]
pub(super) struct Options {
    /// Create the keys of the chosen point that are missing, but leave all existing ones as they are
    #[arg(long, conflicts_with = "delete_new_keys")]
    only_missing: bool,

    /// Also delete the selected keys that did not exist at the chosen point
    #[arg(long)]
    delete_new_keys: bool,

    /// Accept the data of a cluster with another ID
    #[arg(long)]
    pub(super) allow_other_cluster: bool,

    /// Write the keys even if they may exceed the storage quota, which can stop the writes of other clients
    #[arg(long)]
    pub(super) ignore_quota: bool,

    /// List every key that differs, and write nothing
    #[arg(long)]
    pub(super) dry_run: bool,

    /// Do not ask for confirmation
    #[arg(long)]
    pub(super) yes: bool,
}

/// The state of a key in the cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct LiveKey {
    pub(super) mod_revision: i64,
    pub(super) lease: i64,
    pub(super) digest: ValueDigest,
    pub(super) is_terminating: bool,
}

/// The versions that the operator wants back.
#[derive(Debug)]
pub(super) struct Wanted {
    /// The version of each key, or `None` if its value has been compacted.
    pub(super) keys: BTreeMap<Bytes, Option<SavedKey>>,
    pub(super) existing: ExistingKeys,
    /// The revision whose state is wanted. Without one, the last values are wanted, and no older ones are written.
    pub(super) point: Option<i64>,
    /// The revision after which no write is in `keys`, if such a write counts as missing. It does not if the operator
    /// has ruled out all later writes, by naming the last deletion or by having new keys deleted.
    pub(super) lacks_writes_after: Option<i64>,
}

/// The treatment of the selected keys that the cluster has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExistingKeys {
    /// The keys stay. With a point, an object that Kubernetes is deleting counts as missing.
    Keep,
    /// The wanted versions replace newer ones.
    SetBack,
    /// The wanted versions replace newer ones, and all other keys are deleted.
    SetBackOrDelete,
}

impl Wanted {
    /// Returns the keys that existed at `point`, which must be the point of `saved`.
    pub(super) fn at_point(saved: &SavedKeys, point: i64, options: Options) -> Wanted {
        let existing = if options.only_missing {
            ExistingKeys::Keep
        } else if options.delete_new_keys {
            ExistingKeys::SetBackOrDelete
        } else {
            ExistingKeys::SetBack
        };
        Wanted {
            keys: saved.keys.iter().map(|(key, version)| (key.clone(), Some(*version))).collect(),
            existing,
            point: Some(point),
            lacks_writes_after: (!options.delete_new_keys).then_some(point),
        }
    }

    /// Returns whether it counts as missing if a wanted key had a later value.
    fn reports_later_writes(&self) -> bool {
        self.point.is_none() || self.lacks_writes_after.is_some()
    }

    /// Decides about one key. Returns `None` if the undo does not concern it.
    fn action(&self, key: &Bytes, last: Option<&LastVersion>, live: Option<&LiveKey>) -> Option<Action> {
        match (self.keys.get(key), live) {
            (Some(Some(saved)), None) => Some(self.action_for_absent(saved, last)),
            (Some(Some(saved)), Some(live)) => Some(self.action_for_existing(saved, live)),
            (Some(None), None) => Some(Action::SkipCompacted),
            (Some(None), Some(_)) => Some(Action::KeepChanged),
            (None, None) => {
                let action = if last?.lease == 0 { Action::SkipLater } else { Action::SkipLeased };
                (last?.revision > self.lacks_writes_after?).then_some(action)
            }
            (None, Some(live)) => match self.existing {
                ExistingKeys::Keep => None,
                ExistingKeys::SetBack => Some(Action::KeepNew),
                ExistingKeys::SetBackOrDelete if live.lease != 0 => Some(Action::SkipLeased),
                ExistingKeys::SetBackOrDelete => Some(Action::Delete),
            },
        }
    }

    fn action_for_existing(&self, saved: &SavedKey, live: &LiveKey) -> Action {
        let stays = !(live.is_terminating && self.point.is_some());
        if stays && saved.digest == live.digest && saved.lease == live.lease {
            Action::KeepEqual
        } else if stays && self.existing == ExistingKeys::Keep {
            Action::KeepChanged
        } else if saved.lease != 0 || live.lease != 0 {
            Action::SkipLeased
        } else if saved.state != KeyState::Active {
            Action::SkipTerminating
        } else {
            Action::Replace
        }
    }

    fn action_for_absent(&self, saved: &SavedKey, last: Option<&LastVersion>) -> Action {
        if saved.lease != 0 {
            Action::SkipLeased
        } else if saved.state != KeyState::Active {
            Action::SkipTerminating
        } else if last.is_none_or(|last| last.digest == saved.digest) || !self.reports_later_writes() {
            Action::Create
        } else if self.point.is_some() {
            Action::CreateOlder
        } else {
            Action::SkipLater
        }
    }
}

/// The action that an undo takes for one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    Create,
    /// The key is absent, and its last value was another one than that at the point.
    CreateOlder,
    Replace,
    Delete,
    /// The key has a lease in the source or in the cluster. Without its lease, it would never expire. With it, it
    /// could bring back a lock that its owner has released. Only the owner can know, so the key is left alone.
    SkipLeased,
    /// The key was deleted at the revision of the compaction, which has removed its value.
    SkipCompacted,
    /// The key is absent, and its last value was written after the wanted versions.
    SkipLater,
    /// The wanted version is an object that Kubernetes was deleting.
    SkipTerminating,
    /// The key is an object in a namespace, or of a resource, that Kubernetes is deleting.
    SkipInTerminating,
    /// The key is an Event of Kubernetes. It has a lease, and nothing depends on it.
    SkipEvent,
    KeepChanged,
    KeepNew,
    KeepEqual,
}

impl Action {
    /// Returns a verb, and the reason for it.
    pub(super) fn words(self) -> (&'static str, &'static str) {
        match self {
            Action::Create => ("Create", "missing from the cluster"),
            Action::CreateOlder => ("Create", "missing, but had a newer value before the last deletion"),
            Action::Replace => ("Replace", "changed since then; the newer value is overwritten"),
            Action::Delete => ("Delete", "created since then"),
            Action::SkipLeased => ("Skip", "attached to a lease, then or now"),
            Action::SkipCompacted => ("Skip", "the value has been compacted"),
            Action::SkipLater => ("Skip", "missing, but the last value was written later"),
            Action::SkipTerminating => ("Skip", "already terminating in that version"),
            Action::SkipInTerminating => ("Skip", "the namespace or the resource definition is terminating"),
            Action::SkipEvent => ("Skip", "Events, which expire anyway"),
            Action::KeepChanged => ("Keep", "changed since then"),
            Action::KeepNew => ("Keep", "created since then"),
            Action::KeepEqual => ("Keep", "unchanged"),
        }
    }

    /// Returns whether the action writes a value.
    pub(super) fn puts(self) -> bool {
        matches!(self, Action::Create | Action::CreateOlder | Action::Replace)
    }

    /// Returns whether the action destroys a value that the cluster has.
    pub(super) fn overwrites(self) -> bool {
        matches!(self, Action::Replace | Action::Delete)
    }

    /// Returns whether the cluster lacks the last value of the key after the action.
    pub(super) fn loses_a_value(self) -> bool {
        !matches!(self, Action::Create | Action::KeepChanged | Action::KeepNew | Action::KeepEqual)
    }
}

/// The plan for one key.
#[derive(Clone, Debug)]
pub(super) struct Step {
    pub(super) action: Action,
    pub(super) key: Bytes,
    pub(super) saved: Option<SavedKey>,
    /// The revision that the key must still have when it is written, or 0 if it must still be absent.
    pub(super) mod_revision: i64,
}

/// Returns one step for each key that the undo concerns, sorted by action and then by key. The keys of Kubernetes begin
/// with `kubernetes_root`.
pub(super) fn plan(
    wanted: &Wanted,
    last_versions: &BTreeMap<Bytes, LastVersion>,
    live: &BTreeMap<Bytes, LiveKey>,
    kubernetes_root: &str,
) -> Vec<Step> {
    let step = |key: &Bytes| {
        let action = match wanted.action(key, last_versions.get(key), live.get(key))? {
            Action::SkipLeased if kubernetes::is_event(kubernetes_root, key) => Action::SkipEvent,
            action => action,
        };
        Some(Step {
            action,
            key: key.clone(),
            saved: wanted.keys.get(key).copied().flatten(),
            mod_revision: live.get(key).map_or(0, |live| live.mod_revision),
        })
    };
    let keys: BTreeSet<&Bytes> = wanted.keys.keys().chain(last_versions.keys()).chain(live.keys()).collect();
    let mut steps: Vec<Step> = keys.into_iter().filter_map(step).collect();
    steps.sort_by_key(|step| step.action);
    steps
}

/// Returns the steps that write, in the order in which their keys were first created, and deletions last.
///
/// An object is usually created after those that it refers to. The garbage collector of Kubernetes would delete a
/// Pod that came back before its ReplicaSet.
pub(super) fn writes(mut steps: Vec<Step>) -> Vec<Step> {
    steps.retain(|step| step.action.puts() || step.action == Action::Delete);
    steps.sort_by_key(|step| step.saved.map_or(i64::MAX, |saved| saved.create_revision));
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    const POINT: i64 = 8;

    fn saved(create_revision: i64, lease: i64) -> Option<SavedKey> {
        let mut key = SavedKey::default();
        key.create_revision = create_revision;
        key.lease = lease;
        key.digest = ValueDigest::of(b"old");
        Some(key)
    }

    fn live(value: &str, lease: i64) -> LiveKey {
        LiveKey { mod_revision: 9, lease, digest: ValueDigest::of(value.as_bytes()), is_terminating: false }
    }

    fn last_version(revision: i64, value: &str) -> LastVersion {
        let digest = ValueDigest::of(value.as_bytes());
        LastVersion { revision, lease: 0, state: KeyState::Active, digest, deleted_at: Some(revision + 1) }
    }

    fn wanted(keys: BTreeMap<Bytes, Option<SavedKey>>, existing: ExistingKeys) -> Wanted {
        Wanted { keys, existing, point: Some(POINT), lacks_writes_after: Some(POINT) }
    }

    #[test]
    fn key_with_a_lease_on_either_side_is_never_written() {
        for other in [None, Some(0), Some(7), Some(8)] {
            for (then, now, value) in ["old", "new"]
                .into_iter()
                .flat_map(|value| [(Some(7), other, value), (other, Some(7), value)])
            {
                let then = BTreeMap::from_iter(then.map(|lease| ("k".into(), saved(2, lease))));
                let now = BTreeMap::from_iter(now.map(|lease| ("k".into(), live(value, lease))));
                let steps =
                    writes(plan(&wanted(then, ExistingKeys::SetBackOrDelete), &BTreeMap::new(), &now, "/"));
                assert!(steps.is_empty(), "{steps:?}");
            }
        }
    }

    #[test]
    fn options_choose_the_writes_which_follow_the_order_of_creation() {
        let then = [("a", 5), ("b", 4), ("c", 3), ("d", 2)].map(|(key, at)| (key.into(), saved(at, 0)));
        let now = [("0", "new"), ("b", "new"), ("d", "old")]
            .map(|(key, value)| (key.into(), live(value, 0)))
            .into();
        let written = |existing| -> Vec<u8> {
            let steps = plan(&wanted(then.clone().into(), existing), &BTreeMap::new(), &now, "/");
            writes(steps).into_iter().flat_map(|step| step.key).collect()
        };
        assert_eq!(written(ExistingKeys::SetBack), b"cba");
        assert_eq!(written(ExistingKeys::Keep), b"ca");
        assert_eq!(written(ExistingKeys::SetBackOrDelete), b"cba0");
    }

    #[test]
    fn absent_key_that_was_written_after_the_point_is_never_passed_over_silently() {
        let action = |version: Option<Option<SavedKey>>, revision, value: &str| {
            let last = last_version(revision, value);
            let keys = BTreeMap::from_iter(version.map(|version| ("k".into(), version)));
            wanted(keys, ExistingKeys::SetBack).action(&"k".into(), Some(&last), None)
        };
        assert_eq!(action(None, POINT + 1, "new"), Some(Action::SkipLater));
        assert_eq!(action(None, POINT, "old"), None);
        assert_eq!(action(Some(saved(2, 0)), POINT + 1, "new"), Some(Action::CreateOlder));
        assert_eq!(action(Some(saved(2, 0)), POINT + 1, "old"), Some(Action::Create));
        assert_eq!(action(Some(None), POINT, "old"), Some(Action::SkipCompacted));
    }

    #[test]
    fn older_value_is_never_written_without_a_point() {
        for lacks_writes_after in [None, Some(POINT)] {
            let keys = BTreeMap::from([("k".into(), saved(2, 0))]);
            let wanted = Wanted { keys, existing: ExistingKeys::Keep, point: None, lacks_writes_after };
            let action = |value| wanted.action(&"k".into(), Some(&last_version(POINT + 1, value)), None);
            assert_eq!(action("new"), Some(Action::SkipLater));
            assert_eq!(action("old"), Some(Action::Create));
        }
    }
}
