//! Loads the checklist of behaviours and the list of intended differences.
//!
//! A *row* of `tests/differential/rows.toml` describes one behaviour of etcd that a client can observe. Every
//! row that is in scope must be covered by a case. `known.toml` lists the rows in which Kontiki differs from
//! etcd on purpose.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use serde::Deserialize;

use crate::harness::scratch::workspace;

/// One client-visible behaviour.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Row {
    /// The ID by which cases refer to this row.
    pub id: String,
    /// A short description of the behaviour.
    pub text: String,
    /// The reason why `differential cases` does not cover this row, or `None` if the row is in scope.
    pub later: Option<String>,
}

/// An intended difference from etcd.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct KnownDifference {
    row: String,
    reason: String,
}

/// The contents of `rows.toml` and `known.toml`.
#[derive(Clone, Debug)]
pub struct Rows {
    rows: BTreeMap<String, Row>,
    known: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct RowsFile {
    row: Vec<Row>,
}

#[derive(Deserialize)]
struct KnownFile {
    #[serde(default)]
    known: Vec<KnownDifference>,
}

impl Rows {
    /// Reads both files from `tests/differential`.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read or parsed, if a row ID occurs twice, or if `known.toml` names an
    /// unknown row.
    pub fn load() -> io::Result<Rows> {
        let folder = workspace().join("tests/differential");
        let rows: RowsFile = read(&folder.join("rows.toml"))?;
        let known: KnownFile = read(&folder.join("known.toml"))?;
        let mut by_id = BTreeMap::new();
        for row in rows.row {
            if let Some(duplicate) = by_id.insert(row.id.clone(), row) {
                return Err(invalid(format!("rows.toml: duplicate row ID {}", duplicate.id)));
            }
        }
        if let Some(stray) = known.known.iter().find(|known| !by_id.contains_key(&known.row)) {
            return Err(invalid(format!("known.toml: row {} is not in rows.toml", stray.row)));
        }
        let known = known.known.into_iter().map(|known| (known.row, known.reason)).collect();
        Ok(Rows { rows: by_id, known })
    }

    /// Returns the number of rows in scope.
    pub fn in_scope(&self) -> usize {
        self.rows.values().filter(|row| row.later.is_none()).count()
    }

    /// Returns the number of rows that are out of scope, by reason.
    pub fn out_of_scope(&self) -> BTreeMap<&str, usize> {
        let mut counts = BTreeMap::new();
        for later in self.rows.values().filter_map(|row| row.later.as_deref()) {
            *counts.entry(later).or_default() += 1;
        }
        counts
    }

    /// Returns the rows in scope whose IDs are not in `covered`.
    pub fn without_case<'a>(&'a self, covered: &BTreeSet<&str>) -> Vec<&'a Row> {
        self.rows.values().filter(|row| row.later.is_none() && !covered.contains(row.id.as_str())).collect()
    }

    /// Returns the IDs in `covered` that do not belong to any row.
    pub fn unknown<'a>(&self, covered: &BTreeSet<&'a str>) -> Vec<&'a str> {
        covered.iter().copied().filter(|&id| !self.rows.contains_key(id)).collect()
    }

    /// Returns the reason for an intended difference, if `known.toml` lists any of `rows`.
    pub fn reason(&self, rows: &[String]) -> Option<&str> {
        rows.iter().find_map(|row| self.known.get(row)).map(String::as_str)
    }
}

fn read<T: for<'de> Deserialize<'de>>(path: &Path) -> io::Result<T> {
    let text = fs::read_to_string(path)?;
    toml::from_str(&text).map_err(|error| invalid(format!("{}: {error}", path.display())))
}

fn invalid(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

#[cfg(test)]
mod tests {
    use super::super::cases::covered_rows;
    use super::*;

    #[test]
    fn rows_in_scope_have_cases_and_cases_name_existing_rows() {
        let rows = Rows::load().unwrap();
        let covered = covered_rows();
        let missing = rows.without_case(&covered);
        assert!(missing.is_empty(), "rows without a case: {missing:#?}");
        assert_eq!(rows.unknown(&covered), [""; 0], "cases name rows that are not in rows.toml");
    }
}
