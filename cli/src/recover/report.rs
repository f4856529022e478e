//! Describes the sources and the choice, so that the operator can confirm the plan.

use ::backup::Time;
use recovery::plan::{
    Choice, EarlierData, Founding, Limits, Membership, Rule, Unreadable, founding_name, newest,
};
use recovery::source::{Contents, Source};
use storage::shell;

use super::gather::Gathered;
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
pub(super) fn sources(gathered: &Gathered) -> String {
    let Gathered { findings, missing_wals, .. } = gathered;
    let lacks_wal = |name: &str| missing_wals.iter().any(|(member, _)| member == name);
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
    let own = founding.own_sources();
    let first_seen = own.iter().filter_map(|source| source.contents.first_seen_ms).min();
    let began =
        first_seen.map_or("at an unknown time".into(), |time| format!("no later than {}", Time(time)));
    let names: Vec<&str> = own.iter().map(|source| source.name.as_str()).collect();
    let contents = &newest(own.clone()).0.contents;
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

/// Returns the chosen source, and the reasons for it. If the source is a backup, `received` is when it has received its
/// last revision.
pub(super) fn recommendation(choice: &Choice<'_>, limits: Limits<'_>, received: Option<Time>) -> String {
    let Source { name, contents, .. } = choice.source;
    let mut lines = Vec::new();
    if limits.source.is_some() {
        lines.push("You have chosen it with --source.".to_owned());
    } else if limits.is_earlier_point {
        lines.push("It has the point that you have asked for.".to_owned());
    } else if choice.rejected.is_empty() {
        lines.push("It is the only source of its founding.".to_owned());
    }
    lines.extend(choice.rejected.iter().map(|(source, rule)| format!("{} {}.", source.name, reason(*rule))));
    if let Some(time) = received {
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
        let other = newest(intact).0;
        lines.push(format!(
            "{name} may lack data. To restore the intact revision {} instead, add --source {}.",
            other.contents.revision,
            shell::word(&other.name)
        ));
    }
    if contents.damaged_keys > 0 && !choice.rejected.is_empty() {
        lines.push(GET_LOST_KEYS_BACK.into());
    }
    let keys = counted(contents.keys, "key");
    let heading = if limits.source.is_some() { "Chosen" } else { "Recommended" };
    paragraph(&format!("{heading} source: {name}, with {keys} at revision {}.", contents.revision), &lines)
}

/// Returns the end of a sentence whose subject is the source that `rule` has rejected.
fn reason(rule: Rule) -> &'static str {
    match rule {
        Rule::LostKeys => "has lost more keys than another source of the same revision",
        Rule::OlderLog => "has an older log than another source",
        Rule::DamagedCopy => "is damaged, and an intact source has the same log",
        Rule::Unconfirmed => "seems to have been cut off, so the cluster may have replaced its last writes",
        Rule::LowerRevision => "has a lower revision",
        Rule::Damaged => "has the same revision, but is damaged",
        Rule::MoreDamaged => "has the same revision, but has lost more keys",
        Rule::NotAMember => "has the same revision, but a member has the exact leases and users",
        Rule::Equal => "is just as new",
    }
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
