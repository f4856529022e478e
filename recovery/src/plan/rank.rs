//! Chooses the source of a restore.
//!
//! The operator chooses the [founding](Founding) if there are several. Within it, each [`Rule`] in turn rejects the sources
//! that another remaining source beats.

use storage::seeded;
use storage::shell;

use super::founding::Founding;
use super::history::{complete_revision, last_entry, may_have_begun_again};
use crate::source::{Source, SourceKind};

/// The limits that the operator has set on the choice.
#[derive(Clone, Copy, Debug, Default)]
pub struct Limits<'a> {
    /// The value of `--founding`.
    pub founding: Option<&'a str>,
    /// The value of `--source`.
    pub source: Option<&'a str>,
    /// Whether the operator has asked for an earlier point, which only a backup can provide.
    pub is_earlier_point: bool,
}

/// The result of the ranking.
#[derive(Debug)]
pub struct Choice<'a> {
    /// The source to restore.
    pub source: &'a Source,
    /// The founding within which it was chosen.
    pub founding: Founding<'a>,
    /// The sources that were compared with the chosen one, each with the rule by which it has lost.
    pub rejected: Vec<(&'a Source, Rule)>,
}

/// The reason why no source was chosen.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RankError {
    /// Every source is empty.
    #[error("no source has any data. Add a backup, a snapshot file, or the summary of another member")]
    NoData,
    /// An earlier point was asked for, but no source is a backup.
    #[error("--to-time and --to-revision need a continuous backup that has that point among the sources")]
    NoBackup,
    /// The operator must choose one of the foundings with these names.
    #[error("the sources belong to several foundings. Choose the one that has your keys, with {}", flags(.0))]
    SeveralFoundings(Vec<String>),
    /// The first name, which the operator has given, is not among the others.
    #[error("no source that could be used has the founding {0}. Choose one with {flags}", flags = flags(.1))]
    NoSuchFounding(String, Vec<String>),
    /// No source that the limits allow has this name.
    #[error("{0} is not a source that could be used. Give --source a name from the column SOURCE")]
    NoSuchSource(String),
    /// The operator must choose between two sources, because they do not show whether they have the same writes.
    #[error(
        "{damaged} has the later log but is damaged, and {intact} is intact at the same revision. Add --source {}, \
         unless {intact} was cut off from the other members while clients wrote to it. In that case, add --source {}",
        shell::word(.intact),
        shell::word(.damaged)
    )]
    Undecided {
        /// The name of the source that the rules prefer.
        damaged: String,
        /// The name of an intact source with the same revision.
        intact: String,
    },
    /// The operator must choose between two histories, because the sources do not show which one was committed.
    #[error(
        "{copy} has the higher revision, but {later} has the later log. If the members have been put back to older \
         copies of their disks since {copy} was saved, add --source {}. If {copy} is the export of a member that \
         was cut off from the others while clients wrote to it, add --source {}",
        shell::word(.copy),
        shell::word(.later)
    )]
    Forked {
        /// The name of the source that the rules prefer.
        later: String,
        /// The name of a snapshot file or a backup that has a higher revision.
        copy: String,
    },
}

fn flags(foundings: &[String]) -> String {
    foundings.iter().map(|name| format!("--founding {}", shell::word(name))).collect::<Vec<_>>().join(" or ")
}

/// Chooses the newest source that `limits` allow.
pub(super) fn choose<'a>(foundings: &[Founding<'a>], limits: Limits<'_>) -> Result<Choice<'a>, RankError> {
    let is_allowed = |source: &&Source| {
        (source.kind == SourceKind::Backup || !limits.is_earlier_point)
            && limits.source.is_none_or(|name| name == source.name)
    };
    let mut possible: Vec<_> =
        foundings.iter().filter(|founding| founding.sources.iter().any(is_allowed)).collect();
    if possible.is_empty() {
        return Err(match limits.source {
            Some(name) => RankError::NoSuchSource(name.into()),
            None if limits.is_earlier_point => RankError::NoBackup,
            None => RankError::NoData,
        });
    }
    let names: Vec<String> = possible.iter().map(|founding| founding.name()).collect();
    if let Some(name) = limits.founding {
        possible.retain(|founding| founding.name() == name);
        if possible.is_empty() {
            return Err(RankError::NoSuchFounding(name.into(), names));
        }
    }
    // A source that the operator has named needs no comparison, so it does not matter which founding it belongs to.
    if possible.len() > 1 && limits.source.is_none() {
        return Err(RankError::SeveralFoundings(names));
    }
    let founding = possible[0].clone();
    let (source, rejected) = newest(founding.sources.iter().copied().filter(is_allowed).collect());
    // The later log may have only an election, or else other writes at the same revisions. The sources do not show which.
    let is_intact_equal =
        |other: &&Source| other.contents.is_intact() && other.contents.revision == source.contents.revision;
    let intact_equal = rejected.iter().map(|(other, _)| *other).find(is_intact_equal);
    if let Some(intact) = intact_equal.filter(|_| !source.contents.is_intact()) {
        return Err(RankError::Undecided { damaged: source.name.clone(), intact: intact.name.clone() });
    }
    // A member says how many of its writes are committed, but a file does not.
    let is_higher_copy = |(other, rule): &&(&Source, Rule)| {
        *rule == Rule::OlderLog && !other.is_member() && other.contents.revision > source.contents.revision
    };
    let higher: Vec<&Source> = rejected.iter().filter(is_higher_copy).map(|(other, _)| *other).collect();
    if !higher.is_empty() {
        return Err(RankError::Forked { later: source.name.clone(), copy: newest(higher).0.name.clone() });
    }
    Ok(Choice { source, founding, rejected })
}

/// Returns the newest of `sources`, and the rule by which each of the others loses. The sources must belong to one
/// founding.
///
/// # Panics
///
/// Panics if there is no source.
pub fn newest(sources: Vec<&Source>) -> (&Source, Vec<(&Source, Rule)>) {
    let mut order = Rule::ORDER;
    seeded!(RankRevisionBeforeLog, order.swap(1, 4));
    newest_by(&order, sources)
}

/// Works like [`newest`], with the given `rules` in their order.
pub(super) fn newest_by<'a>(
    rules: &[Rule],
    sources: Vec<&'a Source>,
) -> (&'a Source, Vec<(&'a Source, Rule)>) {
    let mut remaining = sources.clone();
    let mut rejected = Vec::new();
    for &rule in rules {
        let loses_to = |rivals: &[&Source], source: &Source| {
            rivals.iter().any(|rival| rule.prefers(rival, source, &sources))
        };
        loop {
            let mut rivals = remaining.clone();
            if rule == Rule::Unconfirmed {
                // A source that may have been cut off itself does not show how far the cluster has gone on.
                rivals.retain(|rival| !loses_to(&remaining, rival));
            }
            let losers: Vec<_> = remaining.extract_if(.., |source| loses_to(&rivals, source)).collect();
            if losers.is_empty() {
                break;
            }
            rejected.extend(losers.into_iter().map(|source| (source, rule)));
        }
    }
    // No rule prefers sources to each other in a circle, so each rule leaves at least one.
    let (first, equal) = remaining.split_first().expect("a founding has a source");
    rejected.extend(equal.iter().map(|source| (*source, Rule::Equal)));
    (first, rejected)
}

/// A reason why one source loses against another of the same founding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Two sources have the same writes to keys, and one has lost fewer of them. This comes before the comparison of
    /// the logs, because every election adds an entry, and members that are stopped one by one hold elections.
    LostKeys,
    /// Of two sources, the one with the later last entry has every committed entry of the other, as in an election
    /// (Raft thesis, section 3.6.1). Their revisions say nothing, because uncommitted entries raise them too. That is
    /// also true of a snapshot file, which may be the export of a member that was cut off. The exception is
    /// a later log that may be from a second restore or import, which does not win against a member's higher revision.
    OlderLog,
    /// Two sources with the same last entry have received the same writes, so the intact one is better.
    DamagedCopy,
    /// A member that was cut off has logged writes that the majority may have replaced. A source whose revision lies
    /// among those writes shows that the cluster has gone on without this member.
    Unconfirmed,
    /// Of two sources on the same history, the one with the higher revision has all writes of the other.
    LowerRevision,
    /// Of two sources that are equally new, an intact one is better than a damaged one.
    Damaged,
    /// Of two sources that are equally new, the one with more keys, and then with fewer doubtful ones, is better.
    MoreDamaged,
    /// A member has the exact leases and users, which a backup notices only afterwards.
    NotAMember,
    /// No rule tells the sources apart, and the first one is taken.
    Equal,
}

impl Rule {
    pub(super) const ORDER: [Rule; 8] = [
        Rule::LostKeys,
        Rule::OlderLog,
        Rule::DamagedCopy,
        Rule::Unconfirmed,
        Rule::LowerRevision,
        Rule::Damaged,
        Rule::MoreDamaged,
        Rule::NotAMember,
    ];

    /// Returns whether this rule rejects `source` in favour of `rival`. `all` are the sources that are being compared.
    fn prefers(self, rival: &Source, source: &Source, all: &[&Source]) -> bool {
        let (theirs, ours) = (&rival.contents, &source.contents);
        let entries = last_entry(rival).zip(last_entry(source));
        let has_later_entry = entries.is_some_and(|(theirs, ours)| theirs > ours);
        let has_same_entry = entries.is_some_and(|(theirs, ours)| theirs == ours);
        let is_more_intact = theirs.is_intact() && !ours.is_intact();
        match self {
            Rule::LostKeys => {
                let has_lost_less = theirs.damaged_keys < ours.damaged_keys && theirs.keys >= ours.keys;
                let is_same_term = entries.is_some_and(|(theirs, ours)| theirs.term == ours.term);
                let is_same_history = is_same_term || complete_revision(rival, all) >= theirs.revision;
                theirs.revision == ours.revision
                    && is_same_history
                    && has_lost_less
                    && !theirs.may_have_other_writes
            }
            Rule::OlderLog => {
                // A damaged store that ends before a committed revision has lost what its log promises.
                let has_committed_writes = theirs.is_intact() || theirs.revision >= ours.confirmed_revision;
                // Against a file or a backup, the later log still wins, so that `choose` asks the operator.
                let may_lack_writes = source.is_member()
                    && may_have_begun_again(rival, source)
                    && theirs.revision < ours.revision;
                has_later_entry && has_committed_writes && !may_lack_writes
            }
            Rule::DamagedCopy => has_same_entry && is_more_intact,
            Rule::Unconfirmed => {
                let is_in_own_log = entries.is_some() && !has_later_entry;
                !is_in_own_log
                    && complete_revision(source, all) < theirs.revision
                    && theirs.revision < ours.revision
            }
            Rule::LowerRevision => theirs.revision > ours.revision,
            Rule::Damaged => is_more_intact,
            Rule::MoreDamaged => (theirs.keys, ours.damaged_keys) > (ours.keys, theirs.damaged_keys),
            Rule::NotAMember => rival.is_member() && !source.is_member(),
            Rule::Equal => false,
        }
    }
}
