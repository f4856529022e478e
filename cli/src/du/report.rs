//! Formats the result of `kontiki du` as a table or as JSON.

use serde_json::{Value, json};

use super::tally::Totals;
use super::usage::Usage;
use crate::output::{printable, size, table};

/// How the old versions were counted.
#[derive(Clone, Copy, Debug)]
pub(super) struct HistoryScope {
    /// The oldest revision that had not been compacted.
    pub(super) since: i64,
    pub(super) is_estimate: bool,
    /// The most that a prefix lacks because there were too many to count them all, in bytes.
    pub(super) error_bytes_max: u64,
}

/// The result of the command.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) totals: Totals,
    pub(super) revision: i64,
    /// `None` if only the current versions were counted.
    pub(super) history: Option<HistoryScope>,
    /// Whether some keys were read at a later revision, because of a compaction.
    pub(super) is_mixed: bool,
}

impl Report {
    pub(super) fn to_table(&self) -> String {
        let (total, other) = (self.totals.total(), self.totals.other);
        let row = |label: String, usage: Usage| {
            let mut row = vec![label, usage.current.versions.to_string(), size(usage.current.bytes)];
            if self.history.is_some() {
                row.extend([usage.old.versions.to_string(), size(usage.old.bytes), size(usage.sum().bytes)]);
            }
            row.push(format!("{:.0}%", 100.0 * usage.sum().bytes as f64 / total.sum().bytes.max(1) as f64));
            row
        };
        let groups = self.totals.largest.iter().map(|group| {
            let label = match (printable(&group.prefix), group.is_direct) {
                (prefix, _) if prefix.is_empty() => "(no prefix)".to_owned(),
                (prefix, true) => format!("{prefix} (this level)"),
                (prefix, false) => prefix,
            };
            row(label, group.usage)
        });
        let other = (other != Usage::default()).then(|| row("(other prefixes)".to_owned(), other));
        let rows = groups.chain(other).chain([row("Total".to_owned(), total)]);
        let header: &[&str] = match self.history {
            Some(_) => &["PREFIX", "KEYS", "SIZE", "OLD VERSIONS", "OLD SIZE", "TOTAL", "SHARE"],
            None => &["PREFIX", "KEYS", "SIZE", "SHARE"],
        };
        table(header, &[1, 2, 3, 4, 5, 6], rows)
    }

    /// Returns the lines that say what the table counts, and how exactly.
    pub(super) fn explanation(&self) -> String {
        let keys = format!("These are the keys and values at revision {}", self.revision);
        let mut lines = Vec::new();
        if let Some(HistoryScope { since, is_estimate, error_bytes_max }) = self.history {
            lines.push(format!(
                "{keys}, and their old versions since revision {since}, which a compaction frees."
            ));
            if is_estimate {
                lines.push(
                    "The old versions are estimated from each key's size and the rise of its version, because reading them\n\
                     would load etcd heavily. Keys that were both created and deleted since then are missing."
                        .to_owned(),
                );
            }
            if error_bytes_max > 0 {
                lines.push(format!(
                    "With so many prefixes, up to {} of the old versions of each are counted under other prefixes.",
                    size(error_bytes_max)
                ));
            }
        } else {
            lines.push(format!("{keys}. Their history is not counted."));
        }
        if self.is_mixed {
            lines.push(
                "The history was compacted meanwhile, so some keys were read at a later revision.".to_owned(),
            );
        }
        lines.join("\n")
    }

    pub(super) fn to_json(&self) -> Value {
        let fields = |usage: Usage| {
            let mut object = json!({ "keys": usage.current.versions, "bytes": usage.current.bytes });
            if self.history.is_some() {
                object["old_versions"] = json!(usage.old.versions);
                object["old_bytes"] = json!(usage.old.bytes);
            }
            object
        };
        let groups = self.totals.largest.iter().map(|group| {
            let mut object = fields(group.usage);
            object["prefix"] = json!(printable(&group.prefix));
            object["direct"] = json!(group.is_direct);
            object
        });
        let history = self.history.map(|HistoryScope { since, is_estimate, error_bytes_max }| {
            json!({ "since_revision": since, "estimated": is_estimate, "error_bytes_max": error_bytes_max })
        });
        json!({
            "revision": self.revision,
            "compacted_meanwhile": self.is_mixed,
            "history": history,
            "prefixes": Value::from_iter(groups),
            "other": fields(self.totals.other),
            "total": fields(self.totals.total()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::du::grouping::Grouping;
    use crate::du::tally::Tally;
    use crate::du::unordered::UnorderedSums;
    use crate::du::usage::Amount;

    /// Returns a report with two rows, for some fixed keys and the `old` versions, each with its size.
    fn report(old: &[(&str, u64)], history: Option<HistoryScope>) -> Report {
        let grouping = Grouping { start: 0, separator: b"/", depth: None };
        let mut sums = UnorderedSums::new(grouping);
        old.iter().for_each(|&(key, bytes)| sums.add(key.as_bytes(), Amount { bytes, versions: 1 }));
        let mut tally = Tally::new(grouping, 2, sums);
        for (key, bytes) in [("a", 10), ("b/1", 30), ("b/2", 30), ("c", 20), ("d/1", 5), ("e/1", 5)] {
            tally.add(key.as_bytes(), Usage { current: Amount { bytes, versions: 1 }, ..Usage::default() });
        }
        Report { totals: tally.finish(), revision: 9, history, is_mixed: false }
    }

    #[test]
    fn keys_of_one_level_are_added_up_across_the_prefixes_between_them() {
        let expected = "\
PREFIX            KEYS   SIZE  SHARE
b/                   2   60 B    60%
(no prefix)          2   30 B    30%
(other prefixes)     2   10 B    10%
Total                6  100 B   100%";
        assert_eq!(report(&[], None).to_table(), expected);
    }

    #[test]
    fn prefixes_are_ranked_with_their_old_versions_even_if_no_key_is_left() {
        let history = HistoryScope { since: 1, is_estimate: false, error_bytes_max: 0 };
        let report = report(&[("e/1", 100), ("gone/1", 90), ("b/1", 10), ("e/2", 100)], Some(history));
        let expected = "\
PREFIX            KEYS   SIZE  OLD VERSIONS  OLD SIZE  TOTAL  SHARE
e/                   1    5 B             2     200 B  205 B    51%
gone/                0    0 B             1      90 B   90 B    22%
(other prefixes)     5   95 B             1      10 B  105 B    26%
Total                6  100 B             4     300 B  400 B   100%";
        assert_eq!(report.to_table(), expected);
        assert_eq!(
            report.to_json()["total"],
            json!({ "keys": 6, "bytes": 100, "old_versions": 4, "old_bytes": 300 })
        );
    }
}
