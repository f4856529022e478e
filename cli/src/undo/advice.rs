//! Says what an undo does not bring back, and composes the commands that do. It does no I/O.
//!
//! Operators follow this advice as it is printed, so no command in it may destroy a version that exists nowhere else.
//! The commands lack the connection flags, which may hold a password.

use std::collections::BTreeSet;
use std::fmt;

use storage::shell;

use super::plan::{Action, ExistingKeys, Options, Step, Wanted};
use super::reading::Reading;
use super::selection::Selection;
use crate::output::counted;

/// The parts of what the operator wants that an undo does not bring back. Each is a paragraph with its remedy.
#[derive(Clone, Debug, Default)]
pub(crate) struct Omissions(Vec<String>);

impl Omissions {
    pub(super) fn add(&mut self, paragraph: String) {
        self.0.push(paragraph);
    }

    /// Adds a sentence that introduces `commands`, and then one line for each of them.
    pub(super) fn add_commands(&mut self, sentence: &str, commands: impl IntoIterator<Item = String>) {
        let commands: String = commands.into_iter().map(|command| format!("\n  {command}")).collect();
        self.add(format!("{sentence}, with the same connection flags:{commands}"));
    }

    pub(super) fn extend(&mut self, other: Omissions) {
        self.0.extend(other.0);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for Omissions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|paragraph| write!(f, "\n{paragraph}"))
    }
}

/// The omissions and the warnings that a check of the plan has found.
#[derive(Default)]
pub(super) struct Remarks {
    pub(super) omissions: Omissions,
    /// Sentences that the operator must read before the keys are written.
    pub(super) warnings: Vec<String>,
}

/// Composes further runs of `kontiki undo` from the flags of this one.
pub(super) struct Advice<'a> {
    pub(super) selection: &'a Selection,
    /// The flags that name the source, each after a space. The cluster's history has none.
    source_flags: String,
}

impl<'a> Advice<'a> {
    pub(super) fn new(selection: &'a Selection, mut source_flags: String, options: Options) -> Advice<'a> {
        if options.allow_other_cluster && !source_flags.is_empty() {
            source_flags += " --allow-other-cluster";
        }
        Advice { selection, source_flags }
    }

    /// Returns the command with `flags` that reads the source of this run.
    pub(super) fn command(&self, flags: fmt::Arguments<'_>) -> String {
        self.command_without_source(flags) + &self.source_flags
    }

    /// Returns the command with `flags` that reads the cluster's history.
    pub(super) fn command_without_source(&self, flags: fmt::Arguments<'_>) -> String {
        format!("kontiki undo {flags}{}", self.selection.kubernetes_root_flag())
    }

    /// Returns the omissions of `steps`, apart from those that only concern Kubernetes.
    pub(super) fn omissions(&self, steps: &[Step], wanted: &Wanted, reading: &Reading) -> Omissions {
        let keys_with = |action| {
            let count = steps.iter().filter(|step| step.action == action).count() as u64;
            (count > 0).then(|| counted(count, "key"))
        };
        let mut omissions = Omissions::default();
        if let Some(keys) = keys_with(Action::SkipLeased) {
            omissions.add(format!(
                "The command skips {keys} with a lease, as listed above. Only its owner can write such a key."
            ));
        }
        if let Some(keys) = keys_with(Action::SkipCompacted) {
            omissions.add(format!(
                "A compaction has removed the value of {keys}. Give an older snapshot or a backup with --from."
            ));
        }
        if let Some(keys) = keys_with(Action::SkipLater) {
            let sentence = format!(
                "The cluster still lacks {keys} whose last value was written later. To get that value, run this"
            );
            omissions.add_commands(&sentence, [self.command_for_later_values(steps, reading)]);
        }
        if let Some(keys) = keys_with(Action::CreateOlder) {
            omissions.add(format!(
                "The command brings back {keys} with an older value than the last. To get the last one, find its \
                 revision with `kontiki history KEY`, and give that to --to-revision, with --exact-key KEY."
            ));
        }
        // The state at a point is known in full, so a gap after it only causes a warning.
        if let (Some(gap), None) = (reading.gap, wanted.point) {
            omissions.add(describe_gap(gap));
        }
        omissions
    }

    /// Returns the command that undoes the last deletions of the keys that `steps` skip for their later values.
    fn command_for_later_values(&self, steps: &[Step], reading: &Reading) -> String {
        let skipped = steps.iter().filter(|step| step.action == Action::SkipLater);
        let deletions = skipped.map(|step| reading.saved.last_versions[&step.key].deleted_at);
        let deletions = Vec::from_iter(BTreeSet::from_iter(deletions));
        // Of several deletions, only the operator knows which were mistakes.
        let choice = match deletions[..] {
            [Some(revision)] => format!(" --deleted-at {revision}"),
            _ => String::new(),
        };
        let keys = self.selection.flags();
        if deletions.last().copied().flatten() > Some(reading.last_revision) {
            self.command_without_source(format_args!("{keys}{choice}"))
        } else {
            self.command(format_args!("{keys}{choice}"))
        }
    }
}

/// Returns what the operator must know before the writes of `steps`, because another run cannot simply correct it.
pub(super) fn warnings(steps: &[Step], wanted: &Wanted, reading: &Reading) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(gap) = reading.gap {
        warnings.push(format!("{} If you have a newer source, use that first.", describe_gap(gap)));
    }
    let older = steps.iter().filter(|step| step.action == Action::CreateOlder).count() as u64;
    if older > 0 {
        let keys = counted(older, "key");
        let flags = if reading.point.is_some() { "a point" } else { "--from" };
        warnings.push(format!(
            "This creates {keys} with an older value than the last. Without {flags}, the command writes no such value."
        ));
    }
    let overwritten = steps.iter().filter(|step| step.action.overwrites()).count() as u64;
    if overwritten > 0 {
        let values = counted(overwritten, "newer value");
        let hint = if wanted.existing == ExistingKeys::Keep {
            ""
        } else {
            " With --only-missing, existing keys stay."
        };
        warnings.push(format!(
            "This overwrites or deletes {values}, which the history keeps until the next compaction.{hint}"
        ));
    }
    warnings
}

fn describe_gap((first, last): (i64, i64)) -> String {
    format!(
        "Neither the source nor the cluster's history has the revisions {first} to {last}. If keys were written then \
         and deleted since, they stay missing or get an older value, and cannot be listed."
    )
}

/// Returns the remedy for a lack of space.
///
/// The snapshot comes from the member that has been read, so it has every revision that the compaction removes. Its
/// name is new each time, because etcdctl would replace an earlier snapshot by one that lacks the history.
pub(super) fn make_room(reading: &Reading) -> String {
    let file = format!("history-{}.db", jiff::Timestamp::now().strftime("%Y%m%dT%H%M%S%.3fZ"));
    let endpoint = shell::word(reading.endpoint.to_string());
    let source = match (reading.is_copy, reading.point) {
        (false, _) => format!(" with --from {file}"),
        (true, None) => {
            format!(" with --from {file}, which has the newer values, and then with your first source")
        }
        (true, Some(_)) => String::new(),
    };
    format!(
        "Deleted keys take space until a compaction, but a compaction also destroys the history from which they come \
         back. These commands save the history first, and then free the space. They need your TLS settings and the \
         user root:\n  (export ETCDCTL_ENDPOINTS={endpoint}\n  etcdctl snapshot save {file} && \
         etcdctl compaction --physical {revision}\n  etcdctl defrag --cluster && etcdctl alarm disarm)\n\
         Then repeat this command{source}. You can also raise --quota-backend-bytes on every member, or select fewer \
         keys.",
        revision = reading.cluster_revision
    )
}
