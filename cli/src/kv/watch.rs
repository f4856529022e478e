//! `kontiki watch`: prints the changes to a key or a range of keys.

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, value_parser};
use client::Watcher;
use net::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use server::telemetry::logging::printable_document;

use super::lines::Lines;
use super::range::RangeArgs;
use crate::cluster::{CommandError, RequestError};
use crate::connection::ConnectionArgs;
use crate::json;
use crate::output::{Format, OutputArgs, note};

pub(crate) const EXAMPLES: &str = "\
Examples:
  kontiki watch greeting
  kontiki watch /config/ --prefix --rev 42 --prev-kv";

/// The pause after the watch has failed on every endpoint.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    #[command(flatten)]
    range: RangeArgs,

    /// Start with the changes of this revision, instead of the next change
    #[arg(long, value_name = "REVISION", value_parser = value_parser!(i64).range(0..))]
    rev: Option<i64>,

    /// Print the previous key and value before the new ones
    #[arg(long)]
    prev_kv: bool,

    #[command(flatten)]
    output: OutputArgs,

    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Prints changes until the process is stopped or the watch cannot continue.
///
/// A watch that has never worked fails after one attempt on each endpoint, because the flags are probably wrong.
/// A watch that has worked waits for the cluster for as long as it takes.
pub(crate) fn watch(args: &WatchArgs) -> Result<ExitCode, CommandError> {
    let range = args.range.range();
    let request = WatchCreateRequest {
        key: range.key,
        range_end: range.end,
        start_revision: args.rev.unwrap_or(0),
        prev_kv: args.prev_kv,
        ..WatchCreateRequest::default()
    };
    let client = args.connection.client()?;
    let endpoints = client.endpoints.len();
    let mut watcher = Watcher::new(client, request);
    let mut lines = Lines::stdout();
    let (mut has_started, mut is_connected, mut errors) = (false, false, Vec::new());
    client::block_on(async {
        loop {
            let endpoint = watcher.endpoint().ok_or(client::Error::NoEndpoints)?.clone();
            let error = match watcher.next().await {
                Ok(response) if response.created => {
                    if has_started || io::stderr().is_terminal() {
                        note(format_args!(
                            "Watching on {endpoint} from revision {}.",
                            watcher.next_revision()
                        ));
                    }
                    has_started = true;
                    is_connected = true;
                    continue;
                }
                Ok(response) => {
                    print(&response, args.output.format, &mut lines)?;
                    continue;
                }
                Err(client::Error::Compacted(compacted)) => {
                    return Err(CommandError::WatchCompacted { next: watcher.next_revision(), compacted });
                }
                Err(error) => RequestError::new(&endpoint, error),
            };
            if is_connected {
                is_connected = false;
                note(format_args!("The watch was interrupted, and is reconnecting: {}", error.summary()));
            }
            errors.push(error);
            if errors.len() == endpoints {
                if !has_started || errors.iter().all(is_permanent) {
                    return Err(CommandError::Request(std::mem::take(&mut errors)));
                }
                errors.clear();
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    })
}

/// Returns whether another attempt would fail in the same way, for example because the user has lost a permission.
fn is_permanent(failure: &RequestError) -> bool {
    failure.is_rejection()
        || failure.error.is_response_too_large()
        || matches!(failure.error.cause(), client::Error::WatchCancelled(_))
}

fn print(response: &WatchResponse, format: Format, lines: &mut Lines) -> io::Result<()> {
    match format {
        Format::Json => writeln!(lines.out, "{}", printable_document(&json::watch(response).to_string()))?,
        Format::Table => {
            for event in &response.events {
                writeln!(lines.out, "{}", event.r#type().as_str_name())?;
                event.prev_kv.iter().chain(&event.kv).try_for_each(|kv| lines.key_value(kv))?;
            }
        }
    }
    lines.out.flush()
}
