//! Decides which members the restored cluster has.
//!
//! The summaries show the hosts that exist, with their current names and URLs. The data shows the other members. Such
//! a member stays in the cluster unless the operator says that it is gone, because its host may only be down.

use storage::shell;

use crate::source::{Member, Source};

/// The members of a restored cluster.
#[derive(Debug, PartialEq, Eq)]
pub struct Membership {
    /// The voters of the new cluster, sorted by name.
    pub members: Vec<Member>,
    /// The names or URLs of the old members that have no summary, whether or not they are in the new cluster.
    pub without_summary: Vec<String>,
    /// Complete sentences about the ways in which the new cluster differs from the old one.
    pub remarks: Vec<String>,
}

/// The reason why the summaries and the operator's list of lost members do not make a cluster.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembersError {
    /// Two summaries have this name.
    #[error(
        "two summaries are of a member named {0}. Correct the names in the settings. If both are of one member, \
         the older may have data that the newer lacks, so name its export {0}.db in place of that summary"
    )]
    DuplicateName(String),
    /// The first name, which the operator has given, is not in the list of known members that follows it.
    #[error("--gone names {0}, but the sources know no such member. They know {1}")]
    UnknownName(String, String),
    /// All members are gone.
    #[error("no member is left for the new cluster. Add the summary of a host that is to run one")]
    NoMembers,
}

/// Returns the members that the newest of `sources` records. A member's own list is more recent than that of a backup,
/// which comes from its last snapshot.
pub(super) fn recorded<'a>(sources: &[&'a Source]) -> &'a [Member] {
    let with_members = sources.iter().filter(|source| !source.contents.members.is_empty());
    let newest = with_members.max_by_key(|source| (source.contents.revision, source.is_member()));
    newest.map_or(&[], |source| &source.contents.members)
}

/// Combines the `summarized` members with the `recorded` ones, and leaves out those that are named in `gone`.
pub(super) fn select(
    summarized: &[Member],
    recorded: &[Member],
    gone: &[String],
) -> Result<Membership, MembersError> {
    let mut members: Vec<Member> = Vec::new();
    for member in summarized {
        if members.iter().any(|earlier| earlier.name == member.name) {
            return Err(MembersError::DuplicateName(member.name.clone()));
        }
        members.push(member.clone());
    }
    let mut without_summary = Vec::new();
    let mut remarks = Vec::new();
    for old in recorded {
        let name = if old.name.is_empty() { old.peer_urls.join(",") } else { old.name.clone() };
        match summarized.iter().find(|new| old.is(&new.name, &new.peer_urls)) {
            Some(new) if gone.contains(&new.name) => {}
            Some(new) => remarks.extend(describe_changes(old, new)),
            None => {
                if old.is_learner || old.name.is_empty() {
                    remarks
                        .push(format!("{name} is left out, because it is not known to have been a voter."));
                } else {
                    members.push(old.clone());
                }
                without_summary.push(name);
            }
        }
    }
    let is_known =
        |name: &&String| without_summary.contains(name) || members.iter().any(|known| known.name == **name);
    if let Some(name) = gone.iter().find(|name| !is_known(name)) {
        return Err(MembersError::UnknownName(name.clone(), member_names(&members)));
    }
    members.retain(|member| !gone.contains(&member.name));
    if members.is_empty() {
        return Err(MembersError::NoMembers);
    }
    members.sort_by(|first, second| first.name.cmp(&second.name));
    for absent in members.iter().filter(|member| without_summary.contains(&member.name)) {
        remarks.push(format!(
            "{} has no summary, but counts towards the majority. If it will not return, add --gone {}.",
            absent.name,
            shell::word(&absent.name)
        ));
    }
    Ok(Membership { members, without_summary, remarks })
}

/// Returns the names of `members`, separated by commas.
pub fn member_names(members: &[Member]) -> String {
    members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ")
}

fn describe_changes(old: &Member, new: &Member) -> Vec<String> {
    let name = &new.name;
    let mut changes = Vec::new();
    if old.is_learner {
        let word = shell::word(name);
        changes
            .push(format!("{name} was a learner, and becomes a voter. To leave it out, add --gone {word}."));
    }
    if !old.peer_urls.iter().all(|url| new.peer_urls.contains(url)) {
        changes
            .push(format!("{name} was at {}, but its settings have another URL.", old.peer_urls.join(",")));
    }
    changes
}
