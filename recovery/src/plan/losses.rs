//! Lists everything that a restore of the chosen source loses or may lose. The operator confirms this list.

use std::fmt;

use storage::shell;

use super::findings::{EarlierData, Findings, Unreadable};
use super::founding::{Founding, founding_name};
use super::history::{majority_behind, may_differ, may_have_begun_again};
use super::members::Membership;
use super::rank::{self, Choice, Rule};
use crate::source::Source;

/// Data that a restore loses or may lose. It is displayed as a complete sentence.
#[derive(Clone, Debug)]
pub enum Loss<'a> {
    /// The chosen source has lost data itself, as this sentence says.
    InChosenSource(&'a str),
    /// This source of the same founding has a higher revision.
    LaterWrites(&'a Source),
    /// This source has the same revision and a later log, but has lost more keys.
    LaterEntries(&'a Source),
    /// The sources of another founding have their own writes.
    OtherFounding {
        /// The name of that founding.
        name: String,
        /// The newest source of that founding.
        newest: &'a Source,
    },
    /// The chosen source does not record its founding, so it may not have the writes of the one that it was compared with.
    AssumedFounding {
        /// The name of that founding.
        name: String,
        /// The chosen source.
        chosen: &'a Source,
    },
    /// A backup has seen this revision, which no source has.
    SeenByBackup(i64),
    /// The host of the member with this name has data from before an earlier recovery.
    SetAside(&'a str, &'a EarlierData),
    /// The member with this name has no summary.
    NoSummary(String),
    /// Nothing can be read of this member or chain.
    Unreadable(&'a Unreadable),
    /// This member belongs to another founding now, and has not kept its data of the chosen one.
    Refounded(&'a Source),
    /// The log of this source is incomplete, or may have diverged from that of the chosen one.
    OtherWrites(&'a Source),
    /// The chosen source may have writes that were never committed, in place of those of another source.
    MayDiffer {
        /// The source that may have the committed writes.
        other: &'a Source,
        /// The chosen source.
        chosen: &'a Source,
    },
    /// A majority of the members lacks committed writes of the chosen source, so it may have gone on with others.
    MajorityBehind {
        /// The newest member of that majority.
        newest: &'a Source,
        /// The chosen source.
        chosen: &'a Source,
    },
}

impl fmt::Display for Loss<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Loss::InChosenSource(sentence) => f.write_str(sentence),
            Loss::LaterWrites(Source { name, contents, .. }) => {
                write!(f, "The later writes of {name}, up to revision {}.", contents.revision)
            }
            Loss::LaterEntries(Source { name, .. }) => {
                write!(f, "Any changes of leases or users that only {name} has logged.")
            }
            Loss::OtherFounding { name, newest: Source { contents, .. } } => {
                let (keys, revision) = (contents.keys, contents.revision);
                let noun = if keys == 1 { "key" } else { "keys" };
                write!(f, "The writes of founding {name}, which has {keys} {noun} at revision {revision}.")
            }
            Loss::AssumedFounding { name, chosen } => write!(
                f,
                "Unknown: {} does not record its founding. If it is from another, all writes of founding {name} are lost.",
                chosen.name
            ),
            Loss::SeenByBackup(revision) => {
                write!(f, "Later writes, of which a backup has seen revision {revision}.")
            }
            Loss::SetAside(member, data) => {
                write!(f, "Any writes that only {} on the host of {member} has.", data.path)
            }
            Loss::NoSummary(name) => write!(f, "Unknown: {name} has no summary, and may have later writes."),
            Loss::Unreadable(Unreadable { name, reason }) => {
                write!(f, "Unknown: {name} may have had later writes, but {}.", reason.trim_end_matches('.'))
            }
            Loss::Refounded(Source { name, .. }) => {
                write!(
                    f,
                    "Unknown: {name} no longer has this founding's data, and may have had later writes."
                )
            }
            Loss::OtherWrites(Source { name, .. }) => write!(
                f,
                "Unknown: {name} may have had other writes, because its log is incomplete or has diverged."
            ),
            Loss::MayDiffer { other, chosen } => write!(
                f,
                "Unknown: {} may have other writes at the same revisions, if {} has the data of a member that was cut \
                 off from the others while clients wrote to it.",
                other.name, chosen.name
            ),
            Loss::MajorityBehind { newest, chosen } => write!(
                f,
                "Unknown: most members are behind {}. If they have been put back to older copies of their disks, any \
                 writes since then are lost. To keep those instead, add --source {}.",
                chosen.name,
                shell::word(&newest.name)
            ),
        }
    }
}

/// Returns the losses of `choice`. The certain ones come first.
pub(super) fn list<'a>(
    findings: &'a Findings,
    foundings: &[Founding<'a>],
    choice: &Choice<'a>,
    membership: &Membership,
) -> Vec<Loss<'a>> {
    let chosen = &choice.source.contents;
    let mut losses: Vec<Loss<'a>> = chosen.losses.iter().map(|loss| Loss::InChosenSource(loss)).collect();
    for other in choice.founding.sources.iter().filter(|other| other.contents.revision > chosen.revision) {
        losses.push(Loss::LaterWrites(other));
    }
    for (other, rule) in &choice.rejected {
        if *rule == Rule::LostKeys && other.contents.last_entry > chosen.last_entry {
            losses.push(Loss::LaterEntries(other));
        }
    }
    // A source that does not record its founding is in several, but has the writes of only one.
    for other in foundings.iter().filter(|other| other.cluster != choice.founding.cluster) {
        losses.push(Loss::OtherFounding { name: other.name(), newest: rank::newest(other.own_sources()).0 });
    }
    if findings.sources.iter().all(|source| source.contents.revision < findings.backup_revision) {
        losses.push(Loss::SeenByBackup(findings.backup_revision));
    }
    let founding = chosen.founding_id.map(|_| founding_name(chosen.cluster()));
    let is_of_founding = |data: &EarlierData| founding.is_some() && data.founding == founding;
    let is_included =
        |data: &EarlierData| chosen.is_intact() && is_of_founding(data) && data.revision <= chosen.revision;
    for (member, earlier) in &findings.set_aside {
        losses.extend(
            earlier.iter().filter(|data| !is_included(data)).map(|data| Loss::SetAside(member, data)),
        );
    }

    if founding.is_none() && choice.founding.cluster != chosen.cluster() {
        losses.push(Loss::AssumedFounding { name: choice.founding.name(), chosen: choice.source });
    }
    losses.extend(membership.without_summary.iter().cloned().map(Loss::NoSummary));
    losses.extend(findings.unreadable.iter().map(Loss::Unreadable));
    for other in findings.sources.iter().filter(|other| other.name != choice.source.name) {
        if !choice.founding.contains(other) {
            // Data of this founding that a restore has set aside has been accounted for above.
            let on_host = findings.set_aside.iter().filter(|(member, _)| *member == other.name);
            let has_set_it_aside = on_host.flat_map(|(_, earlier)| earlier).any(is_of_founding);
            if other.is_member() && !has_set_it_aside {
                losses.push(Loss::Refounded(other));
            }
        } else if other.contents.may_have_other_writes
            || may_have_begun_again(other, choice.source)
            || may_have_begun_again(choice.source, other)
        {
            losses.push(Loss::OtherWrites(other));
        } else if may_differ(other, choice.source, &choice.founding.sources) {
            losses.push(Loss::MayDiffer { other, chosen: choice.source });
        }
    }
    if let Some(behind) = majority_behind(choice.source, &choice.founding.sources) {
        losses.push(Loss::MajorityBehind { newest: rank::newest(behind).0, chosen: choice.source });
    }
    losses
}
