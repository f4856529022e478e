//! The cells of the damage table, and the outcome that each one must have.
//!
//! `docs/reference/damage.md` shows the same table. A test in this module keeps the two identical.

use std::fmt;

use kontiki_tests::harness::scratch::workspace;

use Damage::{Empty, Flipped, Missing, Older, Truncated, Zeroed};
use Outcome::{Refuses, Repairs, Serves, Undetected};

/// The part of the directory `member` that is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Identity,
    Founding,
    Guard,
    Stamp,
    WalStamp,
    Reserve,
    WalManifest,
    /// A WAL segment whose entries are all in the newest checkpoint.
    WalObsolete,
    /// The oldest WAL segment with writes that are not in a checkpoint.
    WalNeeded,
    /// The WAL segment with the newest write.
    WalActive,
    /// A WAL segment that is ready for use and has not been written.
    WalUnused,
    WalSpare,
    /// A history segment that is no longer appended to.
    HistoryOld,
    /// The history segment with the newest revisions.
    HistoryNewest,
    Index,
    /// The meta page of the newest checkpoint.
    IndexMeta,
    /// The meta page of the checkpoint before the newest.
    IndexOldMeta,
    IndexBitmap,
    IndexTree,
    WalDir,
    HistoryDir,
    MemberDir,
}

impl Part {
    /// Returns the name of the part in the names of cells, and its description in the documentation.
    pub(super) fn names(self) -> (&'static str, &'static str) {
        match self {
            Part::Identity => ("identity", "`identity`"),
            Part::Founding => ("founding", "`founding.*`"),
            Part::Guard => ("guard", "`snap`"),
            Part::Stamp => ("stamp", "`*.stamp`"),
            Part::WalStamp => ("wal-stamp", "`log/*.stamp`"),
            Part::Reserve => ("reserve", "`reserve`"),
            Part::WalManifest => ("wal-manifest", "`wal.manifest`"),
            Part::WalObsolete => ("wal-obsolete", "`log/*.walseg`, before the checkpoint"),
            Part::WalNeeded => ("wal-needed", "`log/*.walseg`, oldest needed"),
            Part::WalActive => ("wal-active", "`log/*.walseg`, active"),
            Part::WalUnused => ("wal-unused", "`log/*.walseg`, not yet written"),
            Part::WalSpare => ("wal-spare", "`log/*.spare`"),
            Part::HistoryOld => ("history-old", "`history/*.seg`, old"),
            Part::HistoryNewest => ("history-newest", "`history/*.seg`, newest"),
            Part::Index => ("index-file", "`index.db`"),
            Part::IndexMeta => ("index-meta", "`index.db`, newest meta page"),
            Part::IndexOldMeta => ("index-old-meta", "`index.db`, other meta page"),
            Part::IndexBitmap => ("index-bitmap", "`index.db`, bitmap page"),
            Part::IndexTree => ("index-tree", "`index.db`, tree page"),
            Part::WalDir => ("wal-dir", "all of `log/`"),
            Part::HistoryDir => ("history-dir", "all of `history/`"),
            Part::MemberDir => ("member-dir", "all of `member/`"),
        }
    }
}

/// The kind of damage that is done to a [`Part`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Damage {
    Missing,
    /// A file has length 0, or a directory has no entries.
    Empty,
    /// The file ends before a byte that is in use.
    Truncated,
    /// The file or page keeps its length and holds only zeroes.
    Zeroed,
    /// One byte that is in use is inverted.
    Flipped,
    /// The part is replaced by a copy that was made earlier.
    Older,
}

impl Damage {
    pub(super) fn name(self) -> &'static str {
        match self {
            Missing => "missing",
            Empty => "empty",
            Truncated => "truncated",
            Zeroed => "zeroed",
            Flipped => "flipped",
            Older => "older",
        }
    }
}

/// The role of the member at the time of the damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Single,
    Follower,
    Leader,
}

impl Role {
    const ALL: [Role; 3] = [Role::Single, Role::Follower, Role::Leader];

    fn name(self) -> &'static str {
        match self {
            Role::Single => "single",
            Role::Follower => "follower",
            Role::Leader => "leader",
        }
    }
}

/// When the damage happens, and what finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Moment {
    /// The member has been killed with SIGKILL, and is started again afterwards.
    Stopped,
    /// The member is running, and a client reads all data afterwards.
    Read,
    /// The member is running, and no client reads from it until it has reported the damage.
    Scrub,
}

impl Moment {
    fn name(self) -> &'static str {
        match self {
            Moment::Stopped => "stopped",
            Moment::Read => "read",
            Moment::Scrub => "scrub",
        }
    }
}

/// The reaction of the damaged member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// It serves every acknowledged write, and reports no repair.
    Serves,
    /// It reports a repair from its peers or from its own files, and then serves every acknowledged write.
    Repairs,
    /// It exits with an error that names the damaged part and the next command.
    Refuses,
    /// It serves an earlier state, because nothing is left that shows that there was a later one.
    Undetected,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Serves => "serves",
            Repairs => "repairs",
            Refuses => "refuses",
            Undetected => "undetected",
        })
    }
}

/// Kinds of damage to one part that have the same outcomes, which are in the order of [`Role::ALL`].
type Row = (Part, &'static [Damage], [Outcome; 3]);

const HARMLESS: [Outcome; 3] = [Serves; 3];
const NEEDS_PEERS: [Outcome; 3] = [Refuses, Repairs, Repairs];
const NEEDS_OPERATOR: [Outcome; 3] = [Refuses; 3];
/// The directory is consistent. Only a leader that remembers the member's acknowledgements notices the loss.
const ROLLED_BACK: [Outcome; 3] = [Undetected, Repairs, Serves];

/// The damage to a file that has no older version, because it does not change or its contents do not matter.
const ALL_BUT_OLDER: &[Damage] = &[Missing, Empty, Truncated, Zeroed, Flipped];
const ALL: &[Damage] = &[Missing, Empty, Truncated, Zeroed, Flipped, Older];

const WHILE_STOPPED: &[Row] = &[
    (Part::Identity, ALL_BUT_OLDER, NEEDS_OPERATOR),
    (Part::Founding, &[Missing], HARMLESS),
    (Part::Guard, ALL_BUT_OLDER, HARMLESS),
    (Part::Stamp, &[Missing], HARMLESS),
    (Part::WalStamp, &[Missing], HARMLESS),
    (Part::Reserve, ALL_BUT_OLDER, HARMLESS),
    (Part::WalManifest, ALL, HARMLESS),
    (Part::WalObsolete, ALL_BUT_OLDER, HARMLESS),
    (Part::WalNeeded, ALL, NEEDS_PEERS),
    (Part::WalActive, ALL_BUT_OLDER, NEEDS_PEERS),
    (Part::WalActive, &[Older], ROLLED_BACK),
    (Part::WalUnused, &[Missing, Empty, Truncated, Zeroed], NEEDS_PEERS),
    (Part::WalUnused, &[Flipped], HARMLESS),
    (Part::WalSpare, ALL_BUT_OLDER, HARMLESS),
    (Part::HistoryOld, ALL_BUT_OLDER, NEEDS_PEERS),
    (Part::HistoryNewest, &[Missing, Empty, Zeroed, Older], NEEDS_PEERS),
    (Part::HistoryNewest, &[Truncated, Flipped], [Repairs; 3]),
    (Part::Index, &[Missing, Empty, Zeroed, Older], NEEDS_PEERS),
    (Part::Index, &[Truncated], [Repairs; 3]),
    (Part::IndexMeta, &[Zeroed, Flipped, Older], HARMLESS),
    (Part::IndexOldMeta, &[Zeroed, Flipped, Older], HARMLESS),
    (Part::IndexBitmap, &[Zeroed, Flipped], HARMLESS),
    (Part::IndexTree, &[Zeroed, Flipped], [Repairs; 3]),
    (Part::WalDir, &[Missing], NEEDS_OPERATOR),
    (Part::WalDir, &[Empty, Older], NEEDS_PEERS),
    (Part::HistoryDir, &[Missing, Empty, Older], NEEDS_PEERS),
    (Part::MemberDir, &[Missing, Empty], [Undetected, Repairs, Repairs]),
    (Part::MemberDir, &[Older], ROLLED_BACK),
];

const FOUND_BY_READ: &[Row] = &[
    (Part::HistoryOld, &[Truncated, Flipped], NEEDS_PEERS),
    (Part::HistoryNewest, &[Truncated, Flipped], [Repairs; 3]),
    (Part::Index, &[Truncated], [Repairs; 3]),
];

const FOUND_BY_SCRUB: &[Row] = &[
    (Part::HistoryOld, &[Truncated, Flipped], NEEDS_PEERS),
    (Part::HistoryNewest, &[Truncated, Flipped], [Repairs; 3]),
    (Part::Index, &[Truncated], [Repairs; 3]),
    (Part::IndexTree, &[Flipped], [Repairs; 3]),
];

const TABLES: [(Moment, &[Row]); 3] =
    [(Moment::Stopped, WHILE_STOPPED), (Moment::Read, FOUND_BY_READ), (Moment::Scrub, FOUND_BY_SCRUB)];

/// One experiment. It is displayed as its name, such as `wal-active/flipped/leader/stopped`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cell {
    pub part: Part,
    pub damage: Damage,
    pub role: Role,
    pub moment: Moment,
    pub expected: Outcome,
}

impl Cell {
    /// Returns whether the damage leaves a directory that no offline check can tell from an intact one.
    pub(super) fn is_rollback(&self) -> bool {
        self.damage == Older && matches!(self.part, Part::WalActive | Part::MemberDir)
    }

    /// Returns whether `filter` selects this cell. A filter is a list of alternatives separated by commas. An
    /// alternative is a list of texts separated by slashes, each of which must begin a part of the name.
    pub(super) fn matches(&self, filter: &str) -> bool {
        let name = self.to_string();
        let begins_a_part = |text: &str| name.split('/').any(|part| part.starts_with(text));
        filter.split(',').any(|alternative| alternative.split('/').all(begins_a_part))
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Cell { part, damage, role, moment, .. } = self;
        write!(f, "{}/{}/{}/{}", part.names().0, damage.name(), role.name(), moment.name())
    }
}

/// Returns every cell of the table.
pub(super) fn cells() -> Vec<Cell> {
    let mut cells = Vec::new();
    for (moment, rows) in TABLES {
        for &(part, damages, outcomes) in rows {
            for &damage in damages {
                let roles = Role::ALL.into_iter().zip(outcomes);
                cells.extend(roles.map(|(role, expected)| Cell { part, damage, role, moment, expected }));
            }
        }
    }
    cells
}

/// Checks that the reference page shows each of the named `tables`, or updates it if `UPDATE_DOCS` is set.
pub(super) fn check_reference(tables: &[(&str, String)]) {
    let path = workspace().join("docs/reference/damage.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let mut updated = page.clone();
    for (name, table) in tables {
        let marker = format!("<!-- generated table: {name} -->\n");
        let start = updated.find(&marker).expect(&marker) + marker.len();
        let end = start + updated[start..].find("<!-- end -->").unwrap();
        updated.replace_range(start..end, &format!("\n{table}\n"));
    }
    if page != updated {
        assert!(
            std::env::var_os("UPDATE_DOCS").is_some(),
            "run: UPDATE_DOCS=1 cargo xtask process -j1 damage_reference"
        );
        std::fs::write(&path, updated).unwrap();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn markdown(rows: &[Row]) -> String {
        let mut text =
            "| File | Damage | Single member | Follower | Leader |\n|---|---|---|---|---|\n".to_owned();
        for (part, damages, [single, follower, leader]) in rows {
            let damages = damages.iter().map(|damage| damage.name()).collect::<Vec<_>>().join(", ");
            text += &format!("| {} | {damages} | {single} | {follower} | {leader} |\n", part.names().1);
        }
        text
    }

    #[test]
    fn damage_reference_shows_the_expected_outcomes() {
        check_reference(&TABLES.map(|(moment, rows)| (moment.name(), markdown(rows))));
    }

    #[test]
    fn every_cell_has_one_expected_outcome() {
        let names: BTreeSet<String> = cells().iter().map(Cell::to_string).collect();
        assert_eq!(names.len(), cells().len());
    }

    #[test]
    fn filter_selects_by_the_beginnings_of_name_parts() {
        let selected = |filter: &str| -> Vec<String> {
            cells().iter().filter(|cell| cell.matches(filter)).map(Cell::to_string).collect()
        };
        assert_eq!(
            selected("leader/stamp,ident/zeroed/single"),
            ["identity/zeroed/single/stopped", "stamp/missing/leader/stopped"]
        );
        assert_eq!(selected("entity"), [""; 0]);
    }
}
