//! `kontiki du`: shows the number and size of the keys under each prefix.
//!
//! The command reads the keys through the ordinary API, so it needs only read permission and also works against
//! etcd. Its memory does not depend on the number of keys or prefixes: keys arrive in order, so a prefix is
//! complete as soon as a key does not start with it, and only the largest complete prefixes are kept.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::process::ExitCode;

use clap::Args;
use clap::builder::{NonEmptyStringValueParser, RangedU64ValueParser};
use serde_json::{Value, json};

use crate::cluster::CommandError;
use crate::connection::ConnectionArgs;
use crate::kubernetes;
use crate::kv::{KeyRange, Pages};
use crate::output::{Format, OutputArgs, Progress, print_line, printable, size, table};

pub(crate) const EXAMPLES: &str = "\
Examples:
  kontiki du
  kontiki du /registry/ --depth 2 --limit 10";

#[derive(Debug, Args)]
pub(crate) struct DuArgs {
    /// Count only the keys that start with this prefix
    prefix: Option<OsString>,

    /// Number of levels below PREFIX by which the keys are grouped
    /// (default: 1; without PREFIX, the keys of Kubernetes are grouped by resource)
    #[arg(long, value_name = "N")]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    depth: Option<usize>,

    /// Text that separates the levels of a key
    #[arg(long, value_name = "TEXT", default_value = "/", value_parser = NonEmptyStringValueParser::new())]
    separator: String,

    /// Number of prefixes to show; the smaller ones are added up in one row
    #[arg(long, value_name = "N", default_value_t = 50)]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    limit: usize,

    #[command(flatten)]
    output: OutputArgs,

    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(crate) fn run(args: &DuArgs) -> Result<ExitCode, CommandError> {
    let prefix = args.prefix.as_ref().map_or(&[][..], |prefix| prefix.as_encoded_bytes());
    let request = KeyRange::prefix(prefix).request();
    let client = args.connection.client()?;
    let grouping = Grouping { start: prefix.len(), separator: args.separator.as_bytes(), depth: args.depth };
    let mut tally = Tally::new(grouping, args.limit);
    let revision = client::block_on(async {
        let mut pages = Pages::open(client, request).await?;
        let mut progress = Progress::new("Reading the keys");
        let mut first_page = None;
        while let Some(page) = pages.next().await? {
            let (revision, count) = (page.header.unwrap_or_default().revision, page.count as u64);
            let (_, total) = *first_page.get_or_insert((revision, count));
            page.kvs.iter().for_each(|kv| tally.add(&kv.key, kv.value.len()));
            progress.update(tally.total.keys, total);
        }
        Ok::<_, CommandError>(first_page.map_or(0, |(revision, _)| revision))
    })?;
    tally.close_groups(|_| true);
    match args.output.format {
        Format::Json => print_line(tally.to_json(revision))?,
        Format::Table => print_line(format_args!(
            "{}\n\nThese are the keys and values at revision {revision}. Their history is not counted.",
            tally.to_table()
        ))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the prefix under which `kontiki du` counts `key` if it has no arguments.
pub(crate) fn default_prefix(key: &[u8]) -> &[u8] {
    Grouping { start: 0, separator: b"/", depth: None }.group_of(key).0
}

/// The rule that assigns each key to one group.
struct Grouping<'a> {
    /// The length of the prefix that all keys share.
    start: usize,
    separator: &'a [u8],
    /// The number of levels, if the user has chosen one.
    depth: Option<usize>,
}

impl Grouping<'_> {
    /// Returns the prefix of the group of `key`, and whether the key has fewer levels than the depth.
    fn group_of<'k>(&self, key: &'k [u8]) -> (&'k [u8], bool) {
        let is_default = self.start == 0 && self.depth.is_none() && self.separator == b"/";
        if is_default && key.starts_with(kubernetes::ROOT.as_bytes()) {
            let resource = kubernetes::resource_prefix(kubernetes::ROOT, key);
            return (resource.unwrap_or(kubernetes::ROOT.as_bytes()), resource.is_none());
        }
        let mut end = self.start.min(key.len());
        // A leading separator is not a level, or else `/a/1` and `/b/2` would both be in the group `/`.
        if key[end..].starts_with(self.separator) {
            end += self.separator.len();
        }
        for _ in 0..self.depth.unwrap_or(1) {
            match key[end..].windows(self.separator.len()).position(|window| window == self.separator) {
                Some(offset) => end += offset + self.separator.len(),
                None => return (&key[..end], true),
            }
        }
        (&key[..end], false)
    }
}

/// The size of some keys and their values in bytes, and their number. The order of the fields is the sort order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Usage {
    bytes: u64,
    keys: u64,
}

impl Usage {
    fn add(&mut self, other: Usage) {
        self.bytes += other.bytes;
        self.keys += other.keys;
    }
}

/// One row of the result. Groups sort by descending size.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Group {
    usage: Reverse<Usage>,
    prefix: Vec<u8>,
    /// Whether the group has only the keys directly under `prefix`, because deeper levels have their own groups.
    is_direct: bool,
}

/// Adds up keys that arrive in ascending order.
struct Tally<'a> {
    grouping: Grouping<'a>,
    /// The groups that later keys may still belong to. Each is a prefix of the latest key.
    open: Vec<Group>,
    /// The largest complete groups, at most `limit` of them.
    largest: BTreeSet<Group>,
    limit: usize,
    /// The sum of the complete groups that are not in `largest`.
    other: Usage,
    total: Usage,
}

impl<'a> Tally<'a> {
    fn new(grouping: Grouping<'a>, limit: usize) -> Tally<'a> {
        let (other, total) = Default::default();
        Tally { grouping, open: Vec::new(), largest: BTreeSet::new(), limit, other, total }
    }

    fn add(&mut self, key: &[u8], value_len: usize) {
        let usage = Usage { bytes: (key.len() + value_len) as u64, keys: 1 };
        self.total.add(usage);
        self.close_groups(|group| !key.starts_with(&group.prefix));
        let (prefix, is_direct) = self.grouping.group_of(key);
        match self.open.iter_mut().find(|group| group.prefix == prefix) {
            Some(group) => group.usage.0.add(usage),
            None => self.open.push(Group { usage: Reverse(usage), prefix: prefix.to_vec(), is_direct }),
        }
    }

    fn close_groups(&mut self, is_complete: impl Fn(&Group) -> bool) {
        for group in self.open.extract_if(.., |group| is_complete(group)) {
            self.largest.insert(group);
            if self.largest.len() > self.limit
                && let Some(smallest) = self.largest.pop_last()
            {
                self.other.add(smallest.usage.0);
            }
        }
    }

    fn to_table(&self) -> String {
        let row = |label: String, usage: Usage| {
            let share = 100.0 * usage.bytes as f64 / self.total.bytes.max(1) as f64;
            vec![label, usage.keys.to_string(), size(usage.bytes), format!("{share:.0}%")]
        };
        let groups = self.largest.iter().map(|group| {
            let label = match (printable(&group.prefix), group.is_direct) {
                (prefix, _) if prefix.is_empty() => "(no prefix)".to_owned(),
                (prefix, true) => format!("{prefix} (this level)"),
                (prefix, false) => prefix,
            };
            row(label, group.usage.0)
        });
        let other = (self.other.keys > 0).then(|| row("(other prefixes)".to_owned(), self.other));
        let rows = groups.chain(other).chain([row("Total".to_owned(), self.total)]);
        table(&["PREFIX", "KEYS", "SIZE", "SHARE"], &[1, 2, 3], rows)
    }

    fn to_json(&self, revision: i64) -> Value {
        let usage = |usage: Usage| json!({ "keys": usage.keys, "bytes": usage.bytes });
        let groups = self.largest.iter().map(|Group { usage: Reverse(usage), prefix, is_direct }| {
            json!({ "prefix": printable(prefix), "direct": is_direct, "keys": usage.keys, "bytes": usage.bytes })
        });
        json!({
            "revision": revision,
            "prefixes": Value::from_iter(groups),
            "other": usage(self.other),
            "total": usage(self.total),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_grouped_by_its_first_levels_below_the_prefix() {
        for (prefix, separator, depth, key, group, is_direct) in [
            ("", "/", 1, "a/b/c", "a/", false),
            ("", "/", 1, "/a/b/c", "/a/", false),
            ("", "/", 2, "/a/b/c", "/a/b/", false),
            ("", "/", 3, "/a/b/c", "/a/b/", true),
            ("", "/", 1, "a", "", true),
            ("/a", "/", 1, "/a/b/c", "/a/b/", false),
            ("/a/", "/", 1, "/a/b/c", "/a/b/", false),
            ("/a/", "/", 1, "/a/", "/a/", true),
            ("", "::", 1, "a:b::c", "a:b::", false),
        ] {
            let grouping =
                Grouping { start: prefix.len(), separator: separator.as_bytes(), depth: Some(depth) };
            assert_eq!(
                grouping.group_of(key.as_bytes()),
                (group.as_bytes(), is_direct),
                "{prefix} {depth} {key}"
            );
        }
    }

    #[test]
    fn keys_of_kubernetes_are_grouped_by_resource_unless_a_depth_is_given() {
        for (depth, key, group, is_direct) in [
            (None, "/registry/pods/shop/web", "/registry/pods/", false),
            (None, "/registry/example.com/widgets/a", "/registry/example.com/widgets/", false),
            (None, "/registry/health", "/registry/", true),
            (None, "/app/a/b", "/app/", false),
            (Some(1), "/registry/pods/shop/web", "/registry/", false),
        ] {
            let grouping = Grouping { start: 0, separator: b"/", depth };
            assert_eq!(grouping.group_of(key.as_bytes()), (group.as_bytes(), is_direct), "{key}");
        }
    }

    #[test]
    fn keys_of_one_level_are_added_up_across_the_prefixes_between_them() {
        let mut tally = Tally::new(Grouping { start: 0, separator: b"/", depth: None }, 2);
        for (key, value_len) in [("a", 9), ("b/1", 27), ("b/2", 27), ("c", 19), ("d/1", 2), ("e/1", 2)] {
            tally.add(key.as_bytes(), value_len);
        }
        tally.close_groups(|_| true);
        let expected = "\
PREFIX            KEYS   SIZE  SHARE
b/                   2   60 B    60%
(no prefix)          2   30 B    30%
(other prefixes)     2   10 B    10%
Total                6  100 B   100%";
        assert_eq!(tally.to_table(), expected);
    }

    #[test]
    fn memory_does_not_grow_with_the_number_of_prefixes() {
        let mut tally = Tally::new(Grouping { start: 0, separator: b"/", depth: Some(2) }, 3);
        for number in 0..1000 {
            for key in [format!("{number:04}/a"), format!("{number:04}/b/c")] {
                tally.add(key.as_bytes(), number);
                assert!(tally.open.len() <= 2 && tally.largest.len() <= 3);
            }
        }
        tally.close_groups(|_| true);
        assert_eq!(tally.largest.first().unwrap().prefix, b"0999/b/");
        assert_eq!((tally.other.keys, tally.total.keys), (1997, 2000));
    }
}
