//! Lists the deletions that an undo can reverse, and finds the keys of those that the operator chooses. It does no I/O.
//!
//! A backup or a snapshot file does not have the deletions after its end. The keys that the cluster lacks, and that the
//! source has at its end or that were written after it, stand in for them as one more row of the list. Only a range without
//! an end includes that row.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::str::FromStr;

use ::backup::{LastVersion, SavedKey, Time};
use bytes::Bytes;

use super::plan::{ExistingKeys, Wanted};
use super::reading::Reading;
use crate::output::{counted, printable, table};

/// The number of deletions that are listed, except in a dry run.
const LISTED_DELETIONS_MAX: usize = 20;
/// The number of lines in which the other deletions are summarized.
const SUMMARY_LINES_MAX: usize = 10;

/// A range of revisions whose deletions are to be undone. A bound that is `None` is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Choice {
    first: Option<i64>,
    last: Option<i64>,
}

impl Choice {
    const ALL: Choice = Choice { first: None, last: None };
}

impl FromStr for Choice {
    type Err = ChoiceError;

    fn from_str(text: &str) -> Result<Choice, ChoiceError> {
        if text == "all" {
            return Ok(Choice::ALL);
        }
        let revision = |text: &str| text.trim().parse::<i64>().map_err(|_| ChoiceError::Syntax);
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let first = revision(first)?;
        let last = if last.is_empty() { None } else { Some(revision(last)?) };
        if last.is_some_and(|last| last < first) {
            return Err(ChoiceError::Syntax);
        }
        Ok(Choice { first: Some(first), last })
    }
}

/// The reason why a choice of deletions cannot be undone.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ChoiceError {
    #[error("expected a revision such as 4711, a range such as 4711-4750 or 4711-, or all")]
    Syntax,
    #[error(
        "the source lacks the deletions before revision {0}. Choose later ones, or give a backup or a snapshot file \
         that reaches further back with --from"
    )]
    BeforeStart(i64),
    #[error(
        "the source ends at revision {0}, so it cannot tell later deletions apart. To bring back all keys that it has \
         and the cluster lacks, choose {next}-",
        next = .0 + 1
    )]
    AfterEnd(i64),
    #[error("none of the selected keys was deleted at those revisions. Choose a revision from the list")]
    NoDeletion,
    #[error(
        "nothing was written, because the source has no deleted key to bring back. If the deletion has been compacted, \
         give a backup or a snapshot file with --from. Otherwise check the spelling of the keys, or try the cluster's \
         own history. To get overwritten values back, give --to-revision"
    )]
    NothingDeleted,
}

/// One deletion after which the cluster still lacks keys without a lease.
struct Row<'a> {
    /// The revision of the deletion. For the deletions after the end of the source, it is the first possible one.
    revision: i64,
    time: Option<Time>,
    keys: usize,
    /// The number of keys that are absent and had no lease.
    missing: usize,
    first_missing: &'a Bytes,
}

/// The deletions of the selected keys.
pub(super) struct Deletions<'a> {
    reading: &'a Reading,
    /// The rows of the list, oldest first.
    rows: Vec<Row<'a>>,
    /// The number of deletions that have no row. Most of them are leases that have ended.
    unlisted: u64,
    /// The last revision whose deletion of a key without a lease has been reversed.
    last_reversed: i64,
}

impl<'a> Deletions<'a> {
    pub(super) fn new(reading: &'a Reading) -> Deletions<'a> {
        let mut deletions = Deletions { reading, rows: Vec::new(), unlisted: 0, last_reversed: 0 };
        for (&revision, deletion) in &reading.saved.deletions {
            let has_lease = |version: &Option<SavedKey>| version.is_some_and(|version| version.lease != 0);
            let keys: Vec<_> = deletion.keys.iter().map(|(key, version)| (key, has_lease(version))).collect();
            deletions.add(revision, deletion.time, &keys);
        }
        let is_later = |key, last: &LastVersion| {
            reading.saved.keys.contains_key(key) || last.revision > reading.last_revision
        };
        let later: Vec<_> = (reading.saved.last_versions.iter())
            .filter(|(key, last)| is_later(*key, last) && !reading.live.contains_key(*key))
            .map(|(key, last)| (key, last.lease != 0))
            .collect();
        if !later.is_empty() {
            deletions.add(reading.last_revision + 1, None, &later);
        }
        deletions
    }

    /// Adds a deletion of `keys`, each of which comes with whether it had a lease.
    fn add(&mut self, revision: i64, time: Option<Time>, keys: &[(&'a Bytes, bool)]) {
        let live = &self.reading.live;
        let mut missing = keys.iter().filter(|(key, has_lease)| !has_lease && !live.contains_key(*key));
        if keys.iter().any(|(key, has_lease)| !has_lease && live.contains_key(*key)) {
            self.last_reversed = revision;
        }
        match missing.next() {
            Some(&(first_missing, _)) => {
                self.rows.push(Row {
                    revision,
                    time,
                    keys: keys.len(),
                    missing: 1 + missing.count(),
                    first_missing,
                });
            }
            None => self.unlisted += 1,
        }
    }

    /// Returns the choice that leaves no row out, unless there are several. If there is no row, the plan for all deletions
    /// shows why no key can be written.
    pub(super) fn only_choice(&self) -> Option<Choice> {
        match &self.rows[..] {
            [] => Some(Choice::ALL),
            [row] => {
                let last = self.later_row().is_none().then_some(row.revision);
                Some(Choice { first: Some(row.revision), last })
            }
            _ => None,
        }
    }

    /// Returns whether keys that were deleted after the last row exist again, so that the mistake may have been undone.
    pub(super) fn may_be_undone(&self) -> bool {
        self.rows.last().is_some_and(|row| row.revision < self.last_reversed)
    }

    /// Returns the row of the deletions after the end of the source.
    fn later_row(&self) -> Option<&Row<'a>> {
        self.rows.last().filter(|row| row.revision > self.reading.last_revision)
    }

    /// Returns the versions that the deletions of `choice` have removed. Of several deletions of a key, the last counts.
    pub(super) fn wanted(&self, choice: Choice) -> Result<Wanted, ChoiceError> {
        let Reading { ref saved, last_revision, is_copy, .. } = *self.reading;
        let first = choice.first.unwrap_or(saved.first_revision);
        if first < saved.first_revision && saved.first_revision > 1 {
            return Err(ChoiceError::BeforeStart(saved.first_revision));
        }
        if is_copy && (first > last_revision + 1 || choice.last.is_some_and(|last| last > last_revision)) {
            return Err(ChoiceError::AfterEnd(last_revision));
        }
        let mut keys = BTreeMap::new();
        for (_, deletion) in saved.deletions.range(first..=choice.last.unwrap_or(i64::MAX)) {
            keys.extend(deletion.keys.iter().cloned());
        }
        let includes_later = is_copy && choice.last.is_none();
        if includes_later {
            keys.extend(deleted_later(self.reading).map(|(key, version)| (key.clone(), version)));
        }
        if keys.is_empty() && !(includes_later && self.later_row().is_some()) {
            return Err(if self.rows.is_empty() {
                ChoiceError::NothingDeleted
            } else {
                ChoiceError::NoDeletion
            });
        }
        Ok(Wanted {
            keys,
            existing: ExistingKeys::Keep,
            point: None,
            lacks_writes_after: includes_later.then_some(last_revision),
        })
    }

    /// Returns the list, and sentences about what is not in it. Unless `lists_all` is set, it has only the largest rows.
    pub(super) fn describe(&self, lists_all: bool) -> String {
        let (first, last) = (self.reading.saved.first_revision, self.reading.last_revision);
        let mut lines = vec![if self.reading.is_copy {
            format!("The source has the revisions {first} to {last}.")
        } else if first > 1 {
            format!(
                "The history has the revisions {first} to {last}. Earlier ones are compacted, and need --from."
            )
        } else {
            format!("The history has the revisions {first} to {last}.")
        }];
        let (mut listed, mut others): (Vec<&Row<'_>>, _) = (self.rows.iter().collect(), Vec::new());
        if !lists_all {
            listed.sort_by_key(|row| Reverse((row.revision > last, row.missing, row.revision)));
            others = listed.split_off(LISTED_DELETIONS_MAX.min(listed.len()));
            others.sort_by_key(|row| row.revision);
            listed.sort_by_key(|row| row.revision);
        }
        if !listed.is_empty() {
            lines.push(self.table(&listed));
        }
        if self.later_row().is_some() {
            lines.push(format!(
                "The row {}- has the keys that were deleted after the end of the source, which cannot know when or why.",
                last + 1
            ));
        }
        if !others.is_empty() {
            lines.push(format!(
                "The list leaves out {} of the same size or smaller. These lines summarize them by the prefixes of \
                 their keys:\n{}\nA range also has all other deletions within it. To see each one, select fewer keys, \
                 or add --dry-run.",
                counted(others.len() as u64, "deletion"),
                summarize(&others)
            ));
        }
        if self.unlisted > 0 {
            let deletions = counted(self.unlisted, "deletion");
            lines.push(format!("The list omits {deletions} whose keys had a lease or exist again."));
        }
        lines.join("\n")
    }

    fn table(&self, rows: &[&Row<'_>]) -> String {
        let mut header = vec!["REVISION", "DELETED", "MISSING", "FIRST KEY"];
        let has_times = rows.iter().any(|row| row.time.is_some());
        if has_times {
            header.insert(3, "TIME");
        }
        let cells = |row: &&Row<'_>| {
            let open_end = if row.revision > self.reading.last_revision { "-" } else { "" };
            let mut cells =
                vec![format!("{}{open_end}", row.revision), row.keys.to_string(), row.missing.to_string()];
            if has_times {
                cells.push(row.time.map_or("unknown".to_owned(), |time| time.to_string()));
            }
            cells.push(printable(row.first_missing));
            cells
        };
        table(&header, &[0, 1, 2], rows.iter().map(cells))
    }
}

/// Returns a table of `rows`, which are in the order of their revisions, with one line for each prefix of their keys.
/// The prefixes are as long as the number of lines allows.
fn summarize(rows: &[&Row<'_>]) -> String {
    let group = |depth| {
        let mut groups: BTreeMap<&[u8], Vec<&Row<'_>>> = BTreeMap::new();
        for row in rows {
            let slashes = row.first_missing.iter().enumerate().filter(|(_, byte)| **byte == b'/');
            let len = slashes.take(depth).last().map_or(0, |(index, _)| index + 1);
            groups.entry(&row.first_missing[..len]).or_default().push(row);
        }
        groups
    };
    let deeper = (0..SUMMARY_LINES_MAX).map(group).take_while(|groups| groups.len() <= SUMMARY_LINES_MAX);
    let cells = |rows: Vec<&Row<'_>>| {
        vec![
            format!("{}-{}", rows[0].revision, rows[rows.len() - 1].revision),
            rows.len().to_string(),
            rows.iter().map(|row| row.missing).sum::<usize>().to_string(),
            printable(rows[0].first_missing),
        ]
    };
    let header = ["REVISIONS", "DELETIONS", "MISSING", "FIRST KEY"];
    table(&header, &[0, 1, 2], deeper.last().unwrap_or_default().into_values().map(cells))
}

/// Returns the keys that the source has at its end, and that the cluster lacks.
fn deleted_later(reading: &Reading) -> impl Iterator<Item = (&Bytes, Option<SavedKey>)> {
    let absent = reading.saved.keys.iter().filter(|(key, _)| !reading.live.contains_key(*key));
    absent.map(|(key, version)| (key, Some(*version)))
}

#[cfg(test)]
mod tests {
    use ::backup::{SavedKeys, ValueDigest};
    use net::pb::mvccpb::KeyValue;

    use super::super::plan::LiveKey;
    use super::*;

    /// Returns a backup with one revision for each word, from 2 on. `a=x` is a write, and `a` a deletion. The value
    /// `lock` has a lease. The cluster has the keys in `live`.
    fn backup(first_revision: i64, versions: &str, live: &[&'static str]) -> Reading {
        let mut saved = SavedKeys::new(first_revision, |_| false).unwrap();
        let mut last_revision = 1;
        for word in versions.split_whitespace() {
            last_revision += 1;
            let (key, value) = word.split_once('=').unwrap_or((word, ""));
            let kv = KeyValue {
                key: key.to_owned().into(),
                value: value.to_owned().into(),
                mod_revision: last_revision,
                version: i64::from(!value.is_empty()),
                lease: i64::from(value == "lock"),
                ..KeyValue::default()
            };
            saved.add(&kv, None).unwrap();
        }
        let state =
            LiveKey { mod_revision: 99, lease: 0, digest: ValueDigest::default(), is_terminating: false };
        Reading {
            saved,
            live: live.iter().map(|key| (Bytes::from(*key), state)).collect(),
            cluster_id: 1,
            endpoint: client::Endpoint::parse("localhost:2379", false),
            cluster_revision: 99,
            chain: Some(1),
            point: None,
            last_revision,
            is_copy: true,
            gap: None,
            may_lack_writes: false,
        }
    }

    fn chosen(reading: &Reading, choice: &str) -> Result<String, ChoiceError> {
        let wanted = Deletions::new(reading).wanted(choice.parse()?)?;
        let describe = |(key, version): (&Bytes, &Option<SavedKey>)| {
            let value = version.map_or("?".into(), |version| reading.saved.value(&version).unwrap());
            format!("{}={}", printable(key), printable(&value))
        };
        Ok(wanted.keys.iter().map(describe).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn last_chosen_deletion_of_a_key_gives_its_value() {
        let reading = backup(1, "a=1 a=2 a a=3 b=1 b a a=4 c=1", &["c"]);
        for (choice, expected) in [
            ("4", "a=2"),
            ("4-7", "a=2 b=1"),
            ("0-8", "a=3 b=1"),
            ("7-", "a=4 b=1"),
            ("11-", "a=4"),
            ("all", "a=4 b=1"),
        ] {
            assert_eq!(chosen(&reading, choice).as_deref(), Ok(expected), "{choice}");
        }
    }

    #[test]
    fn choice_that_the_source_cannot_satisfy_is_rejected() {
        let reading = backup(4, "a=1 b=1 a b c=1", &[]);
        assert_eq!(chosen(&reading, "4-5").as_deref(), Ok("a=? b=1"));
        assert_eq!(chosen(&reading, "3-5"), Err(ChoiceError::BeforeStart(4)));
        assert_eq!(chosen(&reading, "6"), Err(ChoiceError::NoDeletion));
        for choice in ["7", "5-7", "8-"] {
            assert_eq!(chosen(&reading, choice), Err(ChoiceError::AfterEnd(6)), "{choice}");
        }
        for choice in ["", "-", "-5", "5-4", "5--6", "x", "4-5-6"] {
            assert_eq!(chosen(&reading, choice), Err(ChoiceError::Syntax), "{choice}");
        }
        assert_eq!(chosen(&backup(1, "a=1", &["a"]), "all"), Err(ChoiceError::NothingDeleted));
    }

    #[test]
    fn ended_leases_and_keys_that_exist_again_leave_no_choice_to_make() {
        let only_choice =
            |live| Deletions::new(&backup(1, "l=lock l a=1 a b=1 b b=2 c=1", live)).only_choice();
        assert_eq!(only_choice(&["b", "c"]), "5".parse().ok());
        assert_eq!(only_choice(&["a", "b"]), "10-".parse().ok());
        assert_eq!(only_choice(&["a", "b", "c"]), Some(Choice::ALL));
        assert_eq!(only_choice(&["b"]), None);
    }

    #[test]
    fn long_list_is_shortened_and_summarizes_the_rest() {
        let mistaken = (0..300).map(|number| format!("/app/users/{number}/name"));
        let keys = mistaken.chain((0..30).map(|number| format!("/app/jobs/{number}")));
        let versions: Vec<String> = keys.map(|key| format!("{key}=1 {key}")).collect();
        let reading = backup(1, &versions.join(" "), &[]);
        let rows = |list: &str| list.lines().filter(|line| line.contains("  /app/")).count();
        let list = Deletions::new(&reading).describe(false);
        assert_eq!(rows(&list), LISTED_DELETIONS_MAX + 2);
        assert!(list.contains("leaves out 310 deletions"), "{list}");
        assert!(list.contains("    3-601        300      300  /app/users/0/name\n"), "{list}");
        assert!(list.contains("  603-621         10       10  /app/jobs/0\n"), "{list}");
        assert_eq!(rows(&Deletions::new(&reading).describe(true)), 330);
    }
}
