//! Fits the output of `kontiki status` into 80 columns.
//!
//! The layout does not depend on the terminal, so the output is the same in a log or a bug report.

use std::ops::Range;

use console::measure_text_width;

use crate::output::table;

const COLUMNS_MAX: usize = 80;

const HEADER: [&str; 7] = ["NAME", "ROLE", "VERSION", "LAG", "SIZE", "QUOTA", "ENDPOINT"];
const NUMERIC_COLUMNS: [usize; 3] = [3, 4, 5];
const NAME: usize = 0;
const STATE: Range<usize> = 1..6;
const ENDPOINT: usize = 6;

/// The cells that describe one member, in the order of [`HEADER`].
pub(super) type Row = [String; HEADER.len()];

/// Formats the table of the members. If it is too wide, the endpoints follow in a table of their own.
pub(super) fn member_table(rows: &[Row]) -> String {
    let whole = table_of(rows, 0..HEADER.len());
    if whole.lines().all(fits) {
        return whole;
    }
    format!("{}\n\n{}", named_table(rows, STATE), named_table(rows, ENDPOINT..HEADER.len()))
}

/// Formats the names and `columns` as a table. If that is too wide, each name gets a line above its other cells.
fn named_table(rows: &[Row], columns: Range<usize>) -> String {
    let side_by_side = table_of(rows, [NAME].into_iter().chain(columns.clone()));
    if side_by_side.lines().all(fits) {
        return side_by_side;
    }
    let names = table_of(rows, [NAME]);
    let cells = table_of(rows, columns);
    let stacked = names.lines().zip(cells.lines()).map(|(name, cells)| format!("{name}\n  {cells}"));
    stacked.collect::<Vec<_>>().join("\n")
}

/// Formats the `columns` of `rows` as a table with a header.
fn table_of(rows: &[Row], columns: impl IntoIterator<Item = usize>) -> String {
    let columns: Vec<usize> = columns.into_iter().collect();
    let header: Vec<&str> = columns.iter().map(|&column| HEADER[column]).collect();
    let numeric: Vec<usize> =
        (0..columns.len()).filter(|&at| NUMERIC_COLUMNS.contains(&columns[at])).collect();
    let cells = |row: &Row| columns.iter().map(|&column| row[column].clone()).collect();
    table(&header, &numeric, rows.iter().map(cells))
}

/// Breaks the long lines of `text` at spaces. A URL, or a command between backticks, stays whole even if it is too long.
pub(super) fn wrap(text: &str) -> String {
    text.split('\n').map(wrap_line).collect::<Vec<_>>().join("\n")
}

/// Formats `paragraphs` as the items of a list.
pub(super) fn list(paragraphs: &[String]) -> String {
    let item = |paragraph: &String| wrap(&format!("- {}", paragraph.replace('\n', "\n  ")));
    paragraphs.iter().map(item).collect::<Vec<_>>().join("\n")
}

/// Wraps one line. If it is indented or is an item of a list, the further lines begin below its first word.
fn wrap_line(line: &str) -> String {
    let unindented = line.trim_start_matches(' ');
    let body = unindented.strip_prefix("- ").unwrap_or(unindented);
    let prefix = &line[..line.len() - body.len()];
    let mut words = words(body);
    let mut current = format!("{prefix}{}", words.next().unwrap_or_default());
    let mut lines = Vec::new();
    for word in words {
        let longer = format!("{current} {word}");
        if fits(&longer) {
            current = longer;
        } else {
            lines.push(current);
            current = format!("{}{word}", " ".repeat(prefix.len()));
        }
    }
    lines.push(current);
    lines.join("\n")
}

/// Splits `text` at the spaces that are not between backticks, or in parentheses as in `(os error 111)`.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let mut closer: Option<char> = None;
    text.split(move |character: char| {
        closer = match (closer, character) {
            (None, '`') => Some('`'),
            (None, '(') => Some(')'),
            _ => closer.filter(|closer| *closer != character),
        };
        character == ' ' && closer.is_none()
    })
}

fn fits(line: &str) -> bool {
    measure_text_width(line) <= COLUMNS_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_endpoints_are_in_the_same_table() {
        let row = ["m1", "leader", "Kontiki 0.2.0", "0", "4.0 KiB", "0%", "https://10.0.0.1:2379"];
        assert_eq!(
            member_table(&[row.map(String::from)]),
            "NAME  ROLE    VERSION        LAG     SIZE  QUOTA  ENDPOINT\n\
             m1    leader  Kontiki 0.2.0    0  4.0 KiB     0%  https://10.0.0.1:2379"
        );
    }

    #[test]
    fn members_of_kubeadm_and_of_the_helm_chart_fit_with_whole_endpoints() {
        for (name, endpoint) in [
            ("control-plane-1", "https://192.168.100.101:2379"),
            ("ip-10-0-1-23.ec2.internal", "https://10.0.1.23:2379"),
            ("kontiki-0", "https://kontiki-0.kontiki-members.kube-system.svc.cluster.local:2379"),
        ] {
            let row = [name, "unreachable", "Kontiki 0.2.0", "100000", "1023.9 MiB", "100%", endpoint];
            let text = member_table(&[row.map(String::from)]);
            assert!(text.lines().all(fits), "{text}");
            assert!(text.ends_with(&format!("\n{name}  {endpoint}")), "{text}");
        }
    }

    #[test]
    fn long_name_or_endpoint_moves_the_name_to_a_line_of_its_own() {
        let table = |name, endpoint| {
            let row = [name, "unreachable", "Kontiki 0.2.0", "0", "4.0 KiB", "0%", endpoint];
            let text = member_table(&[row.map(String::from)]);
            assert!(text.lines().all(fits), "{text}");
            text
        };
        let host = "ip-10-0-101-123.eu-central-1.compute.internal";
        assert_eq!(
            table(host, "https://10.0.101.123:2379").lines().collect::<Vec<_>>(),
            [
                "NAME",
                "  ROLE         VERSION        LAG     SIZE  QUOTA",
                host,
                "  unreachable  Kontiki 0.2.0    0  4.0 KiB     0%",
                "",
                "NAME                                           ENDPOINT",
                "ip-10-0-101-123.eu-central-1.compute.internal  https://10.0.101.123:2379",
            ]
        );
        let url = "https://my-kontiki-0.my-kontiki-members.production.svc.cluster.local:2379";
        let text = table("my-kontiki-0", url);
        assert!(text.ends_with(&format!("\n\nNAME\n  ENDPOINT\nmy-kontiki-0\n  {url}")), "{text}");
    }

    #[test]
    fn lines_that_fit_are_unchanged() {
        let text = format!("\nOne.\n\n- Two  `spaces`.\n  {} b\n", "a".repeat(76));
        assert_eq!(wrap(&text), text);
    }

    #[test]
    fn further_lines_begin_below_the_first_word() {
        let long = "a".repeat(77);
        assert_eq!(wrap(&format!("{long} bbb c")), format!("{long}\nbbb c"));
        assert_eq!(wrap(&format!("- {long} bbb c")), format!("- {long}\n  bbb c"));
        assert_eq!(wrap(&format!("  {long} bbb c")), format!("  {long}\n  bbb c"));
    }

    #[test]
    fn commands_parentheses_and_urls_are_not_broken() {
        let long = "a".repeat(70);
        assert_eq!(wrap(&format!("{long} (os error 111) b")), format!("{long}\n(os error 111) b"));
        assert_eq!(
            wrap(&format!("{long} `etcdctl alarm disarm`.")),
            format!("{long}\n`etcdctl alarm disarm`.")
        );
        let url = format!("https://{long}.example.com:2379");
        assert_eq!(wrap(&format!("At {url} it fails.")), format!("At\n{url}\nit fails."));
    }
}
