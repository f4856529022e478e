//! Infers from the sources of one founding how far each of them follows the committed history.
//!
//! A revision alone proves nothing. A member that is cut off keeps logging writes, which raise its revision, while the
//! majority commits other writes at the same revisions. Only a last entry or a commit index tells the two apart.

use engine::membership::FoundingId;
use engine::types::Revision;

use crate::source::{LastEntry, Member, Source, SourceKind};

/// Returns the last entry of `source`, if it is known in which founding's log that entry is.
pub(super) fn last_entry(source: &Source) -> Option<LastEntry> {
    source.contents.last_entry.filter(|_| source.contents.founding_id.is_some())
}

/// Returns whether `source` may have begun a second history from the data with which that of `settled` began.
///
/// A provisional founding counts as the same as those that were settled from it. If its log is the later one, either the
/// entry that settled the other was never committed, or its member has been restored or imported again and has held an
/// election since. In the second case, neither source has the writes of the other.
pub(super) fn may_have_begun_again(source: &Source, settled: &Source) -> bool {
    let is_provisional =
        |source: &Source| source.contents.cluster()?.founding.map(FoundingId::is_provisional);
    is_provisional(source) == Some(true)
        && is_provisional(settled) == Some(false)
        && last_entry(source).zip(last_entry(settled)).is_some_and(|(theirs, ours)| theirs > ours)
}

/// Returns the revision up to which `source` is taken to have every committed write, given `all` sources.
///
/// A snapshot file is taken at its word, because most are saved from a running member, which sends only committed writes.
pub(super) fn complete_revision(source: &Source, all: &[&Source]) -> i64 {
    source.contents.confirmed_revision.max(confirmed_by_members(source, all))
}

/// Returns whether the sources leave open that `other`, which has no higher revision, has committed writes in place of
/// those that `chosen` has at the same revisions.
pub(super) fn may_differ(other: &Source, chosen: &Source, all: &[&Source]) -> bool {
    // Logs that end in one term are copies of one leader's log, and a later leader has every committed entry.
    let terms = last_entry(other).zip(last_entry(chosen)).map(|(theirs, ours)| (theirs.term, ours.term));
    let is_on_same_history = terms.is_some_and(|(theirs, ours)| theirs <= ours);
    // A file of Kontiki does not say whether it is an export, which has uncommitted writes too.
    let may_be_export = chosen.kind == SourceKind::Snapshot && chosen.contents.founding_id.is_some();
    let certain =
        if may_be_export { confirmed_by_members(chosen, all) } else { complete_revision(chosen, all) };
    !is_on_same_history
        && certain < other.contents.revision
        && other.contents.revision <= chosen.contents.revision
}

/// Returns the intact voters among `all` that lack writes which `source` takes for committed, if they are a majority.
///
/// A majority logs every committed write, so these members have probably been put back to older copies of their disks. They
/// have then used the same revisions, and possibly the same terms, for other writes.
pub(super) fn majority_behind<'a>(source: &Source, all: &[&'a Source]) -> Option<Vec<&'a Source>> {
    let voters: Vec<&Member> = source.contents.members.iter().filter(|member| !member.is_learner).collect();
    let is_behind = |other: &&Source| {
        other.is_member()
            && other.contents.is_intact()
            && other.contents.revision < source.contents.confirmed_revision
            && voters.iter().any(|voter| voter.is(&other.name, &other.peer_urls))
    };
    let behind: Vec<&Source> = all.iter().copied().filter(is_behind).collect();
    (2 * behind.len() > voters.len()).then_some(behind)
}

/// Returns the revision up to which the members among `all` show that `source` has every committed write.
///
/// A log has every entry that a member with an older log knows to be committed. Moreover, other writes can have been
/// committed in place of its own only by a majority that has a later log (Raft thesis, section 3.6.1).
fn confirmed_by_members(source: &Source, all: &[&Source]) -> i64 {
    let has_no_later_log = |other: &&Source| {
        other.is_member()
            && last_entry(other).zip(last_entry(source)).is_some_and(|(theirs, ours)| theirs <= ours)
    };
    let older: Vec<&Source> = all.iter().copied().filter(has_no_later_log).collect();
    let may_have_later_log = |member: &&Member| {
        !older.iter().any(|other| other.contents.is_intact() && member.is(&other.name, &other.peer_urls))
    };
    // The list can have members that were removed since the last checkpoint, so any two may be a majority by now.
    let members = &source.contents.members;
    if !members.is_empty() && members.iter().filter(may_have_later_log).count() < 2 {
        return source.contents.revision;
    }
    older.iter().map(|other| other.contents.confirmed_revision).fold(Revision::INITIAL.0, i64::max)
}
