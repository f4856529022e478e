//! Finds the point to which a deleted namespace of Kubernetes is set back. It sends no requests.
//!
//! The deletion of a namespace takes many revisions. Kubernetes marks the Namespace as terminating, deletes the objects
//! one by one, and then removes the Namespace. The last revision at which everything is intact is the one before that
//! mark.

use std::collections::BTreeSet;

use ::backup::{KeyState, SavedKey};
use bytes::Bytes;
use storage::shell;

use super::advice::{Advice, Omissions};
use super::plan::{ExistingKeys, Options, Wanted};
use super::reading::Reading;
use super::selection::Selection;
use crate::kubernetes::{Metadata, Unreadable};
use crate::output::{counted, printable, table};

/// The largest distance in revisions between two deletions that count as parts of one mistake. `kubectl delete -f`
/// deletes its objects within milliseconds of each other, but other clients write in between. Only backups have times.
const NEIGHBOUR_REVISIONS_MAX: i64 = 100;

/// The reason why the command does not choose a point for a namespace.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NamespaceError {
    #[error(
        "nothing was written, because {}, so the command cannot tell whether or when its deletion began. \
         `kontiki history {key}` lists its versions. Give the revision before the first terminating one with \
         --to-revision. To undo single deletions in a live namespace, give --deleted-at",
        .reason.describe(&format!("the Namespace {name}"))
    )]
    Unreadable { name: String, key: String, reason: Unreadable },
    #[error(
        "nothing was written, because the Namespace {name} has been created again, with another UID. To add the objects \
         of the old one to it, give --to-revision {point} --only-missing. Without --only-missing, that also replaces \
         the new Namespace and objects of the same names. To undo single deletions in the new one, give --deleted-at"
    )]
    OtherUid { name: String, point: String },
    #[error(
        "nothing was written, because the source has no version of the Namespace {0} from before its deletion began. \
         Give a backup or an older snapshot file with --from. If there is none, --to-revision shows what is left at \
         any revision of this source, with --dry-run"
    )]
    TooLate(String),
    #[error(
        "nothing was written, because the namespace {0} was alive again after the deletion that the source has. Run \
         the command without --from, or with a newer source. To go back to an earlier state, give --to-revision"
    )]
    AliveLater(String),
    #[error(
        "nothing was written, because the namespace {0} was deleted several times. Give one of the points above with \
         --to-revision"
    )]
    Several(String),
    #[error(
        "nothing was written, because the namespace {0} is gone or terminating, and the point before its deletion need \
         not suit the other keys. Run the command with --kubernetes-namespace {word} alone, or choose the point for \
         all keys with --to-revision",
        word = shell::word(.0)
    )]
    NotAlone(String),
    #[error(transparent)]
    Values(#[from] ::backup::Error),
}

impl NamespaceError {
    /// Returns whether the operator may have meant single deletions in a live namespace.
    pub(super) fn offers_deletions(&self) -> bool {
        matches!(self, NamespaceError::Unreadable { .. } | NamespaceError::OtherUid { .. })
    }
}

/// One deletion of a namespace, which may still be in progress.
#[derive(Clone, Debug)]
pub(super) struct NamespaceDeletion {
    pub(super) name: String,
    uid: String,
    /// The last revision before the deletion began, unless the source lacks it.
    pub(super) point: Option<i64>,
    /// Whether the deletion began after the end of the source, whose last revision then stands in for the point.
    pub(super) is_after_source: bool,
}

/// Returns the deletions of the namespace `name`, oldest first, or none if it is alive. `live` is the value that its
/// Namespace has in the cluster.
pub(super) fn deletions(
    reading: &Reading,
    selection: &Selection,
    name: &str,
    live: Option<&[u8]>,
) -> Result<Vec<NamespaceDeletion>, NamespaceError> {
    let key = selection.namespace_key(name);
    let check_readable = |value: Option<&[u8]>| match value.and_then(Unreadable::of) {
        Some(reason) => {
            Err(NamespaceError::Unreadable { name: name.to_owned(), key: shell::word(&key), reason })
        }
        None => Ok(()),
    };
    check_readable(live)?;
    // The version at the end of the source counts as deleted just after it.
    let deleted = all_deleted(reading).filter(|(_, deleted, _)| **deleted == key);
    let last = reading.saved.keys.get(&key).map(|version| (reading.last_revision + 1, &key, Some(*version)));
    let mut deletions = Vec::new();
    for (revision, _, version) in deleted.chain(last) {
        let value = version.map(|version| reading.saved.value(&version)).transpose()?;
        check_readable(value.as_deref())?;
        deletions.push(NamespaceDeletion {
            name: name.to_owned(),
            uid: value.as_deref().and_then(Metadata::of).unwrap_or_default().uid,
            point: version.and_then(|version| point_before(reading, revision, &version)),
            is_after_source: revision > reading.last_revision
                && version.is_some_and(|version| version.state == KeyState::Active),
        });
    }
    let was_alive_later = reading.saved.last_versions.get(&key).is_some_and(|last| match last.state {
        KeyState::Terminating { last_active: Some((first, _)) } => first > reading.last_revision,
        _ => last.revision > reading.last_revision && !reading.saved.keys.contains_key(&key),
    });
    match live.map(|value| Metadata::of(value).unwrap_or_default()) {
        Some(Metadata { uid, is_terminating: false, .. }) => {
            // After an undo, the history may still have the deletion of the live Namespace itself.
            let was_undone = |deletion: &NamespaceDeletion| deletion.uid == uid && !deletion.is_after_source;
            let earlier = deletions.iter().rfind(|deletion| deletion.uid != uid);
            match earlier.filter(|_| !deletions.iter().any(was_undone)) {
                Some(deletion) => Err(deletion.other_uid()),
                None => Ok(Vec::new()),
            }
        }
        _ if was_alive_later && deletions.last().is_some_and(|deletion| !deletion.is_after_source) => {
            Err(NamespaceError::AliveLater(name.to_owned()))
        }
        _ => Ok(deletions),
    }
}

/// Returns whether only one namespace is selected, and `point` is the last revision before its last deletion began.
/// The later writes are then part of that deletion, so it is no loss that they are undone.
pub(super) fn is_deleted_after(reading: &Reading, selection: &Selection, point: i64) -> bool {
    let [name] = selection.namespaces() else { return false };
    let state = reading.saved.last_versions.get(&selection.namespace_key(name)).map(|last| last.state);
    selection.is_one_namespace()
        && matches!(state, Some(KeyState::Terminating { last_active: Some((_, last)) }) if last == point)
}

/// Returns the table from which the operator chooses one of the `deletions` of the namespace `name`.
pub(super) fn describe(name: &str, deletions: &[NamespaceDeletion]) -> String {
    let row = |deletion: &NamespaceDeletion| {
        let point = deletion.point.map_or("unknown".to_owned(), |point| point.to_string());
        vec![point, printable(deletion.uid.as_bytes())]
    };
    format!(
        "The namespace {name} was deleted {} times. These are the revisions before each deletion:\n{}",
        deletions.len(),
        table(&["POINT", "UID"], &[0], deletions.iter().map(row))
    )
}

impl NamespaceDeletion {
    /// Returns the point, unless it is unknown or the value `live` of the cluster's Namespace is of another one.
    pub(super) fn check(&self, live: Option<&[u8]>) -> Result<i64, NamespaceError> {
        let point = self.point.ok_or_else(|| NamespaceError::TooLate(self.name.clone()))?;
        match live {
            Some(value) if Metadata::of(value).unwrap_or_default().uid != self.uid => Err(self.other_uid()),
            _ => Ok(point),
        }
    }

    fn other_uid(&self) -> NamespaceError {
        let point = self.point.map_or("N".to_owned(), |point| point.to_string());
        NamespaceError::OtherUid { name: self.name.clone(), point }
    }

    /// Returns the sentence that shows the `point` to the operator.
    pub(super) fn describe_point(&self, point: i64) -> String {
        let reason = if self.is_after_source {
            format!("The source ends before the deletion of the namespace {}", self.name)
        } else {
            format!("The deletion of the namespace {} began at revision {}", self.name, point + 1)
        };
        format!("{reason}, so the command goes back as with --to-revision {point}.")
    }

    /// Returns the versions to write. `reading` has the keys at `point`.
    pub(super) fn wanted(&self, point: i64, reading: &Reading, options: Options) -> Wanted {
        let mut wanted = Wanted::at_point(&reading.saved, point, options);
        if !self.is_after_source {
            // What is written after the point is part of the deletion.
            wanted.lacks_writes_after = None;
        } else {
            // The operator has not named this point, and the objects that have survived may be far newer.
            wanted.existing = ExistingKeys::Keep;
        }
        wanted
    }

    /// Returns what the namespace lacks at `point`. `reading` is the one in which this deletion was found.
    pub(super) fn omissions(
        &self,
        point: i64,
        reading: &Reading,
        advice: &Advice<'_>,
    ) -> Result<Omissions, NamespaceError> {
        let mut omissions = Omissions::default();
        if self.is_after_source {
            omissions.add(format!(
                "The source ends at revision {point}, before the deletion began, so the objects lack all later changes."
            ));
            let last = reading.saved.last_versions[&advice.selection.namespace_key(&self.name)];
            let exact = match last.state {
                KeyState::Terminating { last_active } => last_active.map(|(_, last)| last),
                KeyState::Active => last.deleted_at.map(|revision| revision - 1),
            };
            if let Some(exact) = exact.filter(|exact| reading.gap.is_none_or(|(_, last)| last < *exact)) {
                let flags = format_args!("{} --to-revision {exact}", advice.selection.flags());
                let sentence = "The cluster's history has the last state until its next compaction. To get that, run this";
                omissions.add_commands(sentence, [advice.command_without_source(flags)]);
            }
            return Ok(omissions);
        }
        let Some((earliest, keys)) = deleted_shortly_before(reading, point)? else { return Ok(omissions) };
        let sentence = format!(
            "The deletion of {} began shortly before that of the namespace, as with `kubectl delete -f`:{}\nIf that \
             was part of the mistake, run this",
            counted(keys.len() as u64, "object"),
            keys.iter().map(|key| format!("\n  {}", printable(key))).collect::<String>()
        );
        let flags = format_args!("{} --to-revision {earliest} --only-missing", advice.selection.flags());
        omissions.add_commands(&sentence, [advice.command(flags)]);
        Ok(omissions)
    }
}

/// Returns the objects that are missing at `point` because of an unbroken run of deletions that leads up to it, and the
/// revision before that run. Objects with owners are left out, because their controllers delete them all the time.
fn deleted_shortly_before(
    reading: &Reading,
    point: i64,
) -> Result<Option<(i64, BTreeSet<&Bytes>)>, ::backup::Error> {
    let mut candidates = Vec::new();
    for (revision, key, version) in all_deleted(reading).filter(|(revision, ..)| *revision <= point) {
        let Some(version) = version.filter(|version| version.lease == 0) else { continue };
        let last = reading.saved.last_versions[key];
        let exists_again = reading.live.contains_key(key) || last.deleted_at != Some(revision);
        let Some(before) = point_before(reading, revision, &version).filter(|_| !exists_again) else {
            continue;
        };
        if !Metadata::of(&reading.saved.value(&version)?).is_some_and(|metadata| metadata.has_owner) {
            candidates.push((revision, before, key));
        }
    }
    let (mut earliest, mut keys) = (point, BTreeSet::new());
    for (revision, before, key) in candidates.into_iter().rev() {
        if earliest - revision >= NEIGHBOUR_REVISIONS_MAX {
            break;
        }
        earliest = earliest.min(before);
        keys.insert(key);
    }
    Ok((!keys.is_empty()).then_some((earliest, keys)))
}

/// Returns each deleted version of the source with its key and the revision of its deletion, oldest first.
fn all_deleted(reading: &Reading) -> impl Iterator<Item = (i64, &Bytes, Option<SavedKey>)> {
    let deletions = reading.saved.deletions.iter();
    deletions.flat_map(|(revision, deletion)| {
        deletion.keys.iter().map(|(key, version)| (*revision, key, *version))
    })
}

/// Returns the last revision before the deletion began that has removed `version` at `revision`.
fn point_before(reading: &Reading, revision: i64, version: &SavedKey) -> Option<i64> {
    match version.state {
        KeyState::Active => Some(revision - 1),
        KeyState::Terminating { .. } => reading.last_active(version).map(|(_, last)| last),
    }
}
