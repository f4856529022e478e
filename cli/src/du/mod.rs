//! `kontiki du`: shows the space that the keys under each prefix and their old versions take.
//!
//! The command uses the ordinary API, so it needs only read permission and also works against etcd. Its memory does not
//! depend on the number of keys, versions or prefixes.
//!
//! `history` counts the old versions of a Kontiki member, and `estimate` those of etcd. `keys` reads the current
//! versions, `tally` adds everything up by `grouping`, and `report` formats the result.

mod estimate;
mod grouping;
mod history;
mod keys;
mod report;
mod tally;
mod unordered;
mod usage;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Args;
use clap::builder::{NonEmptyStringValueParser, RangedU64ValueParser};
use client::{Client, Connection};

use crate::cluster::{self, CommandError};
use crate::connection::ConnectionArgs;
use crate::kv::{KeyRange, Pages};
use crate::output::{Format, OutputArgs, Progress, print_line};
use grouping::Grouping;
use keys::{Keys, current_revision};
use report::{HistoryScope, Report};
use tally::Tally;
use unordered::UnorderedSums;
use usage::{Amount, Usage};

pub(crate) use grouping::default_prefix;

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

    /// Count only the current versions, which is faster
    #[arg(long)]
    no_history: bool,

    #[command(flatten)]
    output: OutputArgs,

    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(crate) fn run(args: &DuArgs) -> Result<ExitCode, CommandError> {
    let client = Pages::limit_responses(args.connection.client()?);
    let report = client::block_on(measure(&client, args))?;
    match args.output.format {
        Format::Json => print_line(report.to_json())?,
        Format::Table => print_line(format_args!("{}\n\n{}", report.to_table(), report.explanation()))?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn measure(client: &Client, args: &DuArgs) -> Result<Report, CommandError> {
    let prefix = args.prefix.as_ref().map_or(&[][..], |prefix| prefix.as_encoded_bytes());
    let grouping = Grouping { start: prefix.len(), separator: args.separator.as_bytes(), depth: args.depth };
    let mut connection = cluster::connect(client).await?;
    let revision = current_revision(&mut connection, &KeyRange::prefix(prefix).key).await?;
    let (mut old, mut history, mut earlier) = (UnorderedSums::new(grouping), None, None);
    if !args.no_history {
        let is_estimate = !is_kontiki(&mut connection).await?;
        let since = if is_estimate {
            earlier.insert(Keys::oldest(connection.clone(), prefix).await?).revision()
        } else {
            history::count(client, connection.endpoint(), prefix, revision, &mut old).await?
        };
        history = Some(HistoryScope { since, is_estimate, error_bytes_max: old.error_bytes_max() });
    }
    let mut current = Keys::at(connection, prefix, revision);
    let mut tally = Tally::new(grouping, args.limit, old);
    let mut progress = Progress::new("Reading the keys");
    match &mut earlier {
        Some(earlier) => estimate::add_keys(earlier, &mut current, &mut tally, &mut progress).await?,
        None => {
            while let Some(kv) = current.next().await? {
                tally.add(&kv.key, Usage { current: Amount::of(&kv), ..Usage::default() });
                current.show(&mut progress);
            }
        }
    }
    let is_mixed = current.was_overtaken() || earlier.is_some_and(|earlier| earlier.was_overtaken());
    Ok(Report { totals: tally.finish(), revision, history, is_mixed })
}

/// Returns whether the member is known to be Kontiki. etcd may deny its status to a user who can read keys.
async fn is_kontiki(connection: &mut Connection) -> Result<bool, CommandError> {
    match cluster::member_health(connection).await {
        Ok((_, health)) => Ok(!health.members.is_empty()),
        Err(failure) if failure.is_from_server() => Ok(false),
        Err(failure) => Err(failure.into()),
    }
}
