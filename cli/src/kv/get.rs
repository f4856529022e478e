//! `kontiki get`: reads a key or a range of keys.

use std::io::{self, Write};
use std::process::ExitCode;

use clap::{Args, ValueEnum, value_parser};
use net::pb::etcdserverpb::{RangeRequest, RangeResponse};
use net::pb::mvccpb::KeyValue;

use super::lines::Lines;
use super::pages::Pages;
use super::range::RangeArgs;
use crate::cluster::CommandError;
use crate::connection::ConnectionArgs;
use crate::output::{printable, size, table};
use crate::{json, kubernetes};

pub(crate) const EXAMPLES: &str = "\
Examples:
  kontiki get greeting
  kontiki get /config/ --prefix -w table
  kontiki get /config/ --prefix --rev 41";

/// The number of characters of a value that a table shows.
const TABLE_VALUE_CHARS_MAX: usize = 60;

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    range: RangeArgs,

    /// Read the keys as they were at this revision
    #[arg(long, value_name = "REVISION", value_parser = value_parser!(i64).range(0..))]
    rev: Option<i64>,

    /// Read at most this many keys
    #[arg(long, value_name = "N", value_parser = value_parser!(i64).range(0..))]
    limit: Option<i64>,

    /// Print only the keys
    #[arg(long, conflicts_with_all = ["count_only", "print_value_only"])]
    keys_only: bool,

    /// Print only the number of keys
    #[arg(long, conflicts_with = "print_value_only")]
    count_only: bool,

    /// Print only the values, in the simple format
    #[arg(long)]
    print_value_only: bool,

    /// l for a linearizable read, or s for a serializable one, which needs no quorum but may be stale
    #[arg(long, value_name = "l|s", default_value = "l", hide_possible_values = true)]
    consistency: Consistency,

    /// Output format
    #[arg(short = 'w', long = "write-out", env = "ETCDCTL_WRITE_OUT", hide_env_values = true)]
    #[arg(value_name = "FORMAT", default_value = "simple")]
    format: GetFormat,

    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Consistency {
    #[value(name = "l", alias = "linearizable")]
    Linearizable,
    #[value(name = "s", alias = "serializable")]
    Serializable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum GetFormat {
    Simple,
    Table,
    Json,
}

pub(crate) fn get(args: &GetArgs) -> Result<ExitCode, CommandError> {
    let range = args.range.range();
    let request = RangeRequest {
        key: range.key,
        range_end: range.end,
        limit: args.limit.unwrap_or(0),
        revision: args.rev.unwrap_or(0),
        serializable: args.consistency == Consistency::Serializable,
        keys_only: args.keys_only,
        count_only: args.count_only,
        ..RangeRequest::default()
    };
    let client = args.connection.client()?;
    client::block_on(async {
        let mut pages = Pages::open(client, request).await?;
        let mut lines = Lines::stdout();
        match args.format {
            GetFormat::Json => print_json(&mut pages, &mut lines.out).await?,
            GetFormat::Table if !args.count_only => print_table(args, &mut pages, &mut lines.out).await?,
            _ => {
                while let Some(page) = pages.next().await? {
                    print_lines(args, &page, &mut lines)?;
                }
            }
        }
        lines.out.flush()?;
        Ok(ExitCode::SUCCESS)
    })
}

fn print_lines(args: &GetArgs, page: &RangeResponse, lines: &mut Lines) -> io::Result<()> {
    if args.count_only {
        return writeln!(lines.out, "{}", page.count);
    }
    page.kvs.iter().try_for_each(|kv| match (args.keys_only, args.print_value_only) {
        (true, _) => lines.line(&kv.key),
        // A value keeps its line breaks here, because no key can be mistaken for one of its lines.
        (_, true) => kv.value.split(|&byte| byte == b'\n').try_for_each(|line| lines.line(line)),
        _ => lines.key_value(kv),
    })
}

/// Prints all pages as one response, without holding more than one of them in memory.
async fn print_json(pages: &mut Pages, out: &mut impl Write) -> Result<(), CommandError> {
    let (mut count, mut more, mut has_keys) = (None, false, false);
    while let Some(page) = pages.next().await? {
        if count.is_none() {
            write!(out, r#"{{"header":{}"#, json::header(page.header.as_ref()))?;
            count = Some(page.count);
        }
        for kv in &page.kvs {
            write!(out, "{}{}", if has_keys { "," } else { r#","kvs":["# }, json::key_value(kv))?;
            has_keys = true;
        }
        more = page.more;
    }
    if has_keys {
        write!(out, "]")?;
    }
    if more {
        write!(out, r#","more":true"#)?;
    }
    if let Some(count @ 1..) = count {
        write!(out, r#","count":{count}"#)?;
    }
    Ok(writeln!(out, "}}")?)
}

async fn print_table(args: &GetArgs, pages: &mut Pages, out: &mut impl Write) -> Result<(), CommandError> {
    let header = ["KEY", "REVISION", "VERSION", "LEASE", "SIZE", "VALUE"];
    // etcd 3.7 leaves the lease out of a response that has only keys.
    let columns = if args.keys_only { 3 } else { header.len() };
    let mut rows = Vec::new();
    while let Some(page) = pages.next().await? {
        rows.extend(page.kvs.iter().map(|kv| table_row(kv).into_iter().take(columns).collect()));
    }
    Ok(writeln!(out, "{}", table(&header[..columns], &[1, 2, 4], rows))?)
}

/// Returns the key, the revision, the version, the lease, the size and the start of the value.
pub(crate) fn table_row(kv: &KeyValue) -> [String; 6] {
    // A character has at most four bytes, so these bytes are enough to tell whether the value is cut off.
    let mut value = printable(&kv.value[..kv.value.len().min(4 * (TABLE_VALUE_CHARS_MAX + 1))]);
    if let Some((end, _)) = value.char_indices().nth(TABLE_VALUE_CHARS_MAX) {
        value.replace_range(end.., "...");
    }
    let value = kubernetes::describe(&kv.value).unwrap_or(value);
    let lease = if kv.lease == 0 { "-".to_owned() } else { format!("{:x}", kv.lease) };
    let value_size = size(kv.value.len() as u64);
    [printable(&kv.key), kv.mod_revision.to_string(), kv.version.to_string(), lease, value_size, value]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_cuts_long_values_between_characters() {
        let shown =
            |value: String| table_row(&KeyValue { value: value.into(), ..Default::default() })[5].clone();
        assert_eq!(shown("é".repeat(60)), "é".repeat(60));
        assert_eq!(shown("é".repeat(500)), "é".repeat(60) + "...");
    }
}
