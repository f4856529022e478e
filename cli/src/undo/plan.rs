//! Compares the keys of a backup with those of a cluster, and decides what happens to each. It does no I/O.

use std::collections::BTreeMap;

use ::backup::SavedKey;
use bytes::Bytes;
use clap::Args;

use super::selection::OTHER_DESTINATIONS;

/// The operator's choices for a restore into a cluster.
#[derive(Clone, Copy, Debug, Default, Args)]
#[group(requires = "into_cluster", conflicts_with_all = OTHER_DESTINATIONS)]
pub(super) struct Options {
    /// Create the missing keys, but leave all existing ones as they are
    #[arg(long, conflicts_with = "delete_new_keys")]
    only_missing: bool,

    /// Also delete the selected keys that did not exist at the chosen point
    #[arg(long)]
    delete_new_keys: bool,

    /// Accept a backup of a cluster with another ID
    #[arg(long)]
    pub(super) allow_other_cluster: bool,

    /// Write the keys even if they may exceed the storage quota, which stops the writes of all clients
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
    /// Whether the value is the same as in the backup.
    pub(super) has_saved_value: bool,
}

/// The action that a restore takes for one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    Create,
    Replace,
    Delete,
    /// The key has a lease in the backup or in the cluster. Without its lease, it would never expire. With it, it
    /// could bring back a lock that its owner has released. Only the owner can know, so the key is left alone.
    SkipLeased,
    KeepChanged,
    KeepNew,
    KeepEqual,
}

impl Action {
    fn choose(saved: Option<&SavedKey>, live: Option<&LiveKey>, options: Options) -> Action {
        let (saved_lease, live_lease) = (saved.map_or(0, |key| key.lease), live.map_or(0, |key| key.lease));
        match (saved, live) {
            (Some(_), Some(live)) if live.has_saved_value && saved_lease == live_lease => Action::KeepEqual,
            (None, _) if !options.delete_new_keys => Action::KeepNew,
            (Some(_), Some(_)) if options.only_missing => Action::KeepChanged,
            _ if saved_lease != 0 || live_lease != 0 => Action::SkipLeased,
            (None, _) => Action::Delete,
            (_, None) => Action::Create,
            _ => Action::Replace,
        }
    }

    /// Returns a verb, and the reason for it.
    pub(super) fn words(self) -> (&'static str, &'static str) {
        match self {
            Action::Create => ("Create", "missing from the cluster"),
            Action::Replace => ("Replace", "changed since then"),
            Action::Delete => ("Delete", "created since then"),
            Action::SkipLeased => ("Skip", "attached to a lease, then or now"),
            Action::KeepChanged => ("Keep", "changed since then"),
            Action::KeepNew => ("Keep", "created since then"),
            Action::KeepEqual => ("Keep", "unchanged"),
        }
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

/// Returns one step for each key, sorted by action and then by key.
pub(super) fn plan(
    saved: &BTreeMap<Bytes, SavedKey>,
    live: &BTreeMap<Bytes, LiveKey>,
    options: Options,
) -> Vec<Step> {
    let step = |key: &Bytes| {
        let (saved, live) = (saved.get(key), live.get(key));
        let mod_revision = live.map_or(0, |live| live.mod_revision);
        Step {
            action: Action::choose(saved, live, options),
            key: key.clone(),
            saved: saved.copied(),
            mod_revision,
        }
    };
    let new_keys = live.keys().filter(|key| !saved.contains_key(*key));
    let mut steps: Vec<Step> = saved.keys().chain(new_keys).map(step).collect();
    steps.sort_by_key(|step| step.action);
    steps
}

/// Returns the steps that write, in the order in which their keys were first created, and deletions last.
///
/// An object is usually created after those that it refers to. The garbage collector of Kubernetes would delete a
/// Pod that came back before its ReplicaSet.
pub(super) fn writes(mut steps: Vec<Step>) -> Vec<Step> {
    steps.retain(|step| matches!(step.action, Action::Create | Action::Replace | Action::Delete));
    steps.sort_by_key(|step| step.saved.map_or(i64::MAX, |saved| saved.create_revision));
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    fn saved(create_revision: i64, lease: i64) -> SavedKey {
        let mut key = SavedKey::default();
        (key.create_revision, key.lease) = (create_revision, lease);
        key
    }

    #[test]
    fn key_with_a_lease_on_either_side_is_never_written() {
        let options = Options { delete_new_keys: true, ..Options::default() };
        for other in [None, Some(0), Some(7), Some(8)] {
            for (then, now, has_saved_value) in
                [false, true].into_iter().flat_map(|same| [(Some(7), other, same), (other, Some(7), same)])
            {
                let then = BTreeMap::from_iter(then.map(|lease| ("k".into(), saved(2, lease))));
                let now = now.map(|lease| ("k".into(), LiveKey { mod_revision: 9, lease, has_saved_value }));
                let steps = writes(plan(&then, &BTreeMap::from_iter(now), options));
                assert!(steps.is_empty(), "{steps:?}");
            }
        }
    }

    #[test]
    fn options_choose_the_writes_which_follow_the_order_of_creation() {
        let then =
            [("a", 5), ("b", 4), ("c", 3), ("d", 2)].map(|(key, at)| (key.into(), saved(at, 0))).into();
        let live = |has_saved_value| LiveKey { mod_revision: 9, lease: 0, has_saved_value };
        let now =
            [("0", false), ("b", false), ("d", true)].map(|(key, same)| (key.into(), live(same))).into();
        let written = |options| -> Vec<u8> {
            writes(plan(&then, &now, options)).into_iter().flat_map(|step| step.key).collect()
        };
        assert_eq!(written(Options::default()), b"cba");
        assert_eq!(written(Options { only_missing: true, ..Options::default() }), b"ca");
        assert_eq!(written(Options { delete_new_keys: true, ..Options::default() }), b"cba0");
    }
}
