//! Describes the sources, the choice and its losses, so that the operator can confirm the plan.

use ::backup::Time;

use super::files::EarlierData;
use super::gather::Findings;
use super::members::Membership;
use super::rank::{self, Choice, Founding, Limits, Rule, founding_name};
use super::source::{Contents, Kind, Source, Unreadable};
use crate::output::{counted, printable, table};

/// The advice for a chosen source that has lost keys, which damage to other sources is unlikely to have hit too.
const GET_LOST_KEYS_BACK: &str = "Another source may have the keys that it has lost. After the restore, and before you \
                                  start the clients, get each back with:\n  \
                                  kontiki undo --exact-key KEY --from OTHER.db --allow-other-cluster";

/// The warning for a plan whose sources are only copies.
pub(super) const UNKNOWN_REVISION: &str = "No member shows which revision its clients have seen. If the cluster was \
                                           restored after these sources were saved, its revision may go back, so \
                                           restart all its clients.";

/// Returns a table of all sources.
pub(super) fn sources(findings: &Findings) -> String {
    let lacks_wal = |name: &str| findings.missing_wals.iter().any(|(member, _)| member == name);
    let state_of = |name: &str, state| if lacks_wal(name) { "WAL missing" } else { state };
    let mut rows = Vec::new();
    for Source { name, contents, .. } in &findings.sources {
        rows.push(vec![
            printable(name.as_bytes()),
            founding_name(contents.cluster()),
            contents.last_entry.map_or("-".into(), |last| last.term.to_string()),
            contents.last_entry.map_or("-".into(), |last| last.index.to_string()),
            contents.revision.to_string(),
            contents.keys.to_string(),
            state_of(name, state(contents)).into(),
        ]);
    }
    for Unreadable { name, .. } in &findings.unreadable {
        let state = state_of(name, "no data");
        let cells = [printable(name.as_bytes()).as_str(), "-", "-", "-", "-", "-", state].map(String::from);
        rows.push(cells.into());
    }
    table(&["SOURCE", "FOUNDING", "TERM", "INDEX", "REVISION", "KEYS", "STATE"], &[2, 3, 4, 5], rows)
}

fn state(contents: &Contents) -> &'static str {
    if contents.is_empty() {
        "empty"
    } else if contents.is_intact() {
        "intact"
    } else {
        "damaged"
    }
}

/// Returns the advice for the member `name`, whose WAL directory `wal` is absent or empty.
pub(super) fn missing_wal(name: &str, wal: &str) -> String {
    format!(
        "The WAL of {name} is missing, because {wal} is absent or empty. The member may be intact, and its settings may \
         be wrong. Check that they have its --wal-dir and that this volume is mounted, and then summarize {name} \
         again with --overwrite."
    )
}

/// Returns the list of the `earlier` data on the host of the member `name`, unless there is none.
pub(super) fn set_aside(name: &str, earlier: &[EarlierData]) -> Option<String> {
    let lines: Vec<String> = earlier.iter().map(|data| data.description.replace('\n', "\n  ")).collect();
    let heading =
        format!("On the host of {name}, this data is set aside. A plan uses it only if you name it:");
    (!lines.is_empty()).then(|| paragraph(&heading, &lines))
}

/// Returns the evidence by which the operator recognizes `founding`.
pub(super) fn founding(founding: &Founding<'_>) -> String {
    let own = own_sources(founding);
    let first_seen = own.iter().filter_map(|source| source.contents.first_seen_ms).min();
    let began =
        first_seen.map_or("at an unknown time".into(), |time| format!("no later than {}", Time(time)));
    let names: Vec<&str> = own.iter().map(|source| source.name.as_str()).collect();
    let contents = &rank::newest(own.clone()).0.contents;
    let mut lines = vec![
        format!("Began:    {began}"),
        format!("Sources:  {}", names.join(", ")),
        format!("Keys:     {}, at revision {}", contents.keys, contents.revision),
    ];
    for (prefix, keys) in &contents.largest_prefixes {
        let prefix = if prefix.is_empty() { "no prefix" } else { prefix };
        lines.push(format!("Prefix:   {prefix} ({})", counted(*keys, "key")));
    }
    paragraph(&format!("Founding {}:", founding.name()), &lines)
}

/// Returns the sources of `founding` without those that may belong to any cluster, unless it has only those.
fn own_sources<'a>(founding: &Founding<'a>) -> Vec<&'a Source> {
    let is_own = |source: &&Source| source.contents.cluster_id.is_some() == founding.cluster.is_some();
    founding.sources.iter().copied().filter(is_own).collect()
}

/// Returns the chosen source, and the reasons for it.
pub(super) fn recommendation(choice: &Choice<'_>, limits: Limits<'_>) -> String {
    let Source { name, kind, contents } = choice.source;
    let mut lines = Vec::new();
    if limits.source.is_some() {
        lines.push("You have chosen it with --source.".to_owned());
    } else if limits.is_earlier_point {
        lines.push("It has the point that you have asked for.".to_owned());
    } else if choice.rejected.is_empty() {
        lines.push("It is the only source of its founding.".to_owned());
    }
    lines.extend(choice.rejected.iter().map(|(source, rule)| format!("{} {}.", source.name, reason(*rule))));
    if let Kind::Backup { time, .. } = kind {
        lines.push(format!("The backup received this revision at {time}."));
    }
    if contents.founding_id.is_none() {
        lines.push(
            "It does not record its founding. Leave it out unless it is from the history that you need."
                .into(),
        );
    }
    let intact: Vec<_> = choice
        .rejected
        .iter()
        .map(|(source, _)| *source)
        .filter(|source| source.contents.is_intact())
        .collect();
    if !contents.is_intact() && !intact.is_empty() {
        let other = rank::newest(intact).0;
        lines.push(format!(
            "{name} may lack data. To restore the intact revision {} instead, add --source {}.",
            other.contents.revision, other.name
        ));
    }
    if contents.damaged_keys > 0 && !choice.rejected.is_empty() {
        lines.push(GET_LOST_KEYS_BACK.into());
    }
    let keys = counted(contents.keys, "key");
    paragraph(&format!("Recommended source: {name}, with {keys} at revision {}.", contents.revision), &lines)
}

/// Returns the end of a sentence whose subject is the source that `rule` has rejected.
fn reason(rule: Rule) -> &'static str {
    match rule {
        Rule::LostKeys => "has lost more keys than another source of the same revision",
        Rule::OlderLog => "has an older log than another member",
        Rule::DamagedCopy => "is damaged, and an intact member has the same log",
        Rule::Unconfirmed => "seems to have been cut off, so the cluster may have replaced its last writes",
        Rule::LowerRevision => "has a lower revision",
        Rule::EarlierEntry => "has the same revision, but an earlier last entry",
        Rule::Damaged => "has the same revision, but is damaged",
        Rule::MoreDamaged => "has the same revision, but has lost more keys",
        Rule::NotAMember => "has the same revision, but a member has the exact leases and users",
        Rule::Equal => "is just as new",
    }
}

/// Returns a sentence for everything that a restore of `choice` loses or may lose.
pub(super) fn losses(
    findings: &Findings,
    foundings: &[Founding<'_>],
    choice: &Choice<'_>,
    membership: &Membership,
) -> Vec<String> {
    let chosen = choice.source;
    let mut losses = chosen.contents.losses.clone();
    for other in
        choice.founding.sources.iter().filter(|other| other.contents.revision > chosen.contents.revision)
    {
        losses
            .push(format!("The later writes of {}, up to revision {}.", other.name, other.contents.revision));
    }
    for (other, _) in choice.rejected.iter().filter(|(_, rule)| *rule == Rule::LostKeys) {
        if other.contents.last_entry > chosen.contents.last_entry {
            losses.push(format!("Any changes of leases or users that only {} has logged.", other.name));
        }
    }
    for other in foundings.iter().filter(|other| !other.contains(chosen)) {
        let Contents { keys, revision, .. } = rank::newest(own_sources(other)).0.contents;
        let keys = counted(keys, "key");
        losses.push(format!(
            "The writes of founding {}, which has {keys} at revision {revision}.",
            other.name()
        ));
    }
    if findings.sources.iter().all(|source| source.contents.revision < findings.backup_revision) {
        losses
            .push(format!("Later writes, of which a backup has seen revision {}.", findings.backup_revision));
    }
    let founding = chosen.contents.founding_id.map(|_| founding_name(chosen.contents.cluster()));
    let is_included = |data: &&EarlierData| {
        founding.is_some() && data.founding == founding && data.revision <= chosen.contents.revision
    };
    for (name, earlier) in &findings.set_aside {
        for data in earlier.iter().filter(|data| !(chosen.contents.is_intact() && is_included(data))) {
            losses.push(format!("Any writes that only {} on the host of {name} has.", data.path));
        }
    }

    let mut unknown = |name: &str, fact: &str| losses.push(format!("Unknown: {name} {fact}."));
    for name in &membership.without_summary {
        unknown(name, "has no summary, and may have later writes");
    }
    for Unreadable { name, reason } in &findings.unreadable {
        unknown(name, &format!("may have had later writes, but {}", reason.trim_end_matches('.')));
    }
    for other in findings.sources.iter().filter(|other| other.name != chosen.name) {
        if !choice.founding.contains(other) {
            // Data of this founding that a restore has set aside has been accounted for above.
            let mut earlier =
                findings.set_aside.iter().filter(|(name, _)| *name == other.name).flat_map(|(_, all)| all);
            let has_set_it_aside = founding.is_some() && earlier.any(|data| data.founding == founding);
            if other.is_member() && !has_set_it_aside {
                unknown(&other.name, "no longer has this founding's data, and may have had later writes");
            }
        } else if other.contents.may_have_other_writes {
            unknown(&other.name, "may have had other writes, because its log is incomplete or has diverged");
        }
    }
    losses
}

/// Returns the members and the starting revision of the new cluster.
pub(super) fn new_cluster(membership: &Membership, revision: i64) -> String {
    let members =
        membership.members.iter().map(|member| format!("{}={}", member.name, member.peer_urls.join(",")));
    let lines: Vec<String> = members.chain(membership.remarks.iter().cloned()).collect();
    paragraph(&format!("The new cluster starts at revision {revision}, with these members:"), &lines)
}

/// Returns `heading`, followed by the indented `lines`.
pub(super) fn paragraph(heading: &str, lines: &[String]) -> String {
    lines.iter().fold(heading.to_owned(), |text, line| format!("{text}\n  {}", line.replace('\n', "\n  ")))
}
