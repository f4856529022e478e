//! `kontiki put` and `kontiki del`. Each sends its write exactly once.

use std::ffi::OsString;
use std::io::{self, IsTerminal, Read, Write};
use std::num::ParseIntError;
use std::process::ExitCode;

use clap::Args;
use client::Client;
use net::pb::etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse};
use prost::Message;

use super::lines::Lines;
use super::range::RangeArgs;
use crate::cluster::{self, CommandError};
use crate::connection::ConnectionArgs;
use crate::output::{Format, OutputArgs, counted, is_delivered, note};
use crate::{exit, json};

pub(crate) const PUT_EXAMPLES: &str = "\
Examples:
  kontiki put greeting hello
  kontiki put /config/app < app.yaml
  kontiki put -- offset -5";

pub(crate) const DEL_EXAMPLES: &str = "\
Examples:
  kontiki del greeting
  kontiki del /config/ --prefix --prev-kv";

#[derive(Debug, Args)]
pub(crate) struct PutArgs {
    /// Key to write
    #[arg(id = "written_key", value_name = "KEY")]
    key: OsString,

    /// Value to write; if it is omitted, it is read from standard input
    value: Option<OsString>,

    /// Attach the key to the lease with this ID, in hexadecimal
    #[arg(long, value_name = "ID", value_parser = parse_lease)]
    lease: Option<i64>,

    /// Also print the key and the value that were replaced
    #[arg(long)]
    prev_kv: bool,

    #[command(flatten)]
    output: OutputArgs,

    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Debug, Args)]
pub(crate) struct DelArgs {
    #[command(flatten)]
    range: RangeArgs,

    /// Also print the keys and the values that were deleted
    #[arg(long)]
    prev_kv: bool,

    #[command(flatten)]
    output: OutputArgs,

    #[command(flatten)]
    connection: ConnectionArgs,
}

fn parse_lease(text: &str) -> Result<i64, ParseIntError> {
    i64::from_str_radix(text, 16)
}

pub(crate) fn put(args: PutArgs) -> Result<ExitCode, CommandError> {
    let client = args.connection.client()?;
    let value = args.value.map_or_else(read_value, |value| Ok(value.into_encoded_bytes()))?;
    let request = PutRequest {
        key: args.key.into_encoded_bytes().into(),
        value: value.into(),
        lease: args.lease.unwrap_or(0),
        prev_kv: args.prev_kv,
        ..PutRequest::default()
    };
    let response: PutResponse = write_once(&client, "/etcdserverpb.KV/Put", request)?;
    Ok(report_write(|lines| match args.output.format {
        Format::Json => writeln!(lines.out, "{}", json::put(&response)),
        Format::Table => {
            writeln!(lines.out, "Wrote 1 key at revision {}", response.header.unwrap_or_default().revision)?;
            response.prev_kv.iter().try_for_each(|kv| lines.key_value(kv))
        }
    }))
}

/// Prints the result of a write that has been applied. If that fails, the status must not invite a second write.
fn report_write(print: impl FnOnce(&mut Lines) -> io::Result<()>) -> ExitCode {
    let mut lines = Lines::stdout();
    let is_printed = is_delivered(print(&mut lines).and_then(|()| lines.out.flush()));
    if !is_printed {
        note("The write has been applied. Only its output is missing.");
    }
    exit::complete_if(is_printed)
}

/// Reads standard input to its end. Empty input is an error, because it usually comes from a command that failed.
fn read_value() -> Result<Vec<u8>, CommandError> {
    if io::stdin().is_terminal() {
        note("Type the value, and end it with Ctrl-D.");
    }
    let mut value = Vec::new();
    match io::stdin().read_to_end(&mut value).map_err(CommandError::Input)? {
        0 => Err(CommandError::EmptyInput),
        _ => Ok(value),
    }
}

pub(crate) fn del(args: &DelArgs) -> Result<ExitCode, CommandError> {
    // An empty prefix is far more often an unset shell variable than a wish to delete everything.
    if args.range.is_empty_prefix() {
        return Err(CommandError::EmptyPrefix);
    }
    let range = args.range.range();
    let request = DeleteRangeRequest { key: range.key, range_end: range.end, prev_kv: args.prev_kv };
    let response: DeleteRangeResponse =
        write_once(&args.connection.client()?, "/etcdserverpb.KV/DeleteRange", request)?;
    Ok(report_write(|lines| match args.output.format {
        Format::Json => writeln!(lines.out, "{}", json::delete(&response)),
        Format::Table if response.deleted == 0 => writeln!(lines.out, "Deleted 0 keys"),
        Format::Table => {
            let (keys, header) =
                (counted(response.deleted as u64, "key"), response.header.unwrap_or_default());
            writeln!(lines.out, "Deleted {keys} at revision {}", header.revision)?;
            response.prev_kvs.iter().try_for_each(|kv| lines.key_value(kv))
        }
    }))
}

/// Sends `request` to one member. It is not repeated after a failure, because it may have been applied, and a
/// second attempt could then overwrite the later write of another client.
fn write_once<Response: Message + Default + 'static>(
    client: &Client,
    path: &'static str,
    request: impl Message + Clone + 'static,
) -> Result<Response, CommandError> {
    client::block_on(async {
        let mut connection = cluster::connect(client).await?;
        cluster::call(&mut connection, path, request).await.map_err(|error| {
            if error.is_rejection() { error.into() } else { CommandError::OutcomeUnknown(error) }
        })
    })
}
