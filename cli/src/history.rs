//! `kontiki history`: lists the versions of one key, from a cluster or from a backup.
//!
//! Reads at earlier revisions cannot find what a key held before it was last deleted, so the command replays the
//! history of a cluster with a watch.

use std::ffi::OsString;
use std::io;
use std::process::ExitCode;

use ::backup::{HistoryGaps, SavedVersion};
use bytes::Bytes;
use clap::Args;
use client::{Client, Connection};
use net::pb::etcdserverpb::{RangeRequest, RangeResponse};
use net::pb::mvccpb::KeyValue;
use serde_json::json;

use crate::backup::{BackupError, describe_undecrypted};
use crate::backup_source::{IdentityArgs, show_progress};
use crate::cluster::{self, CommandError, RequestError};
use crate::connection::ConnectionArgs;
use crate::kv::{KeyRange, Replay};
use crate::output::{Format, OutputArgs, Progress, note, print_line, table};
use crate::{exit, json, kv};

pub(crate) const EXAMPLES: &str = "\
Examples:
  kontiki history greeting
  kontiki history /registry/namespaces/shop --from s3://backups/kontiki";

#[derive(Debug, Args)]
pub(crate) struct HistoryArgs {
    /// Key whose versions are listed
    #[arg(id = "listed_key", value_name = "KEY")]
    key: OsString,

    /// Read the backup in this directory or s3://BUCKET/PREFIX, instead of the cluster
    #[arg(long, value_name = "URL")]
    from: Option<String>,

    #[command(flatten)]
    identities: IdentityArgs,

    /// Read only this chain of the backup, as numbered by "kontiki backup list"
    #[arg(long, value_name = "N", requires = "from")]
    chain: Option<u32>,

    #[command(flatten)]
    output: OutputArgs,

    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(crate) fn run(args: &HistoryArgs) -> Result<ExitCode, BackupError> {
    let key = Bytes::copy_from_slice(args.key.as_encoded_bytes());
    let mut listing = Listing { format: args.output.format, rows: Vec::new(), printed: Ok(()) };
    let HistoryGaps { compacted, problems, undecrypted } = match &args.from {
        Some(url) => {
            let target = args.identities.open(url)?;
            let visit = &mut |version: SavedVersion| listing.add(&version.kv, Some(&version));
            client::block_on(::backup::history(&target, &key, args.chain, visit, &mut show_progress()))?
        }
        None => {
            let compacted = client::block_on(read_cluster(args.connection.client()?, key, &mut listing))?;
            HistoryGaps { compacted, ..HistoryGaps::default() }
        }
    };
    match listing.finish() {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(BackupError::Output(error)),
        _ => compacted.iter().chain(&problems).chain(&describe_undecrypted(&undecrypted)).for_each(note),
    }
    // Every history begins at a compaction sooner or later, so that does not make the result partial.
    Ok(exit::complete_if(problems.is_empty() && undecrypted.is_empty()))
}

/// Lists the versions up to the current revision, and returns sentences that say where some may be missing.
async fn read_cluster(
    client: Client,
    key: Bytes,
    listing: &mut Listing,
) -> Result<Vec<String>, CommandError> {
    let mut connection = cluster::connect(&client).await?;
    let endpoint = connection.endpoint().clone();
    let current = read_at(&mut connection, &key, 0).await?;
    let last = current.kvs.first().map_or(current.header.unwrap_or_default().revision, |kv| kv.mod_revision);
    let replay_from = |start_revision| {
        let mut replay = Replay::new(&client, &endpoint, KeyRange::single(key.clone()), start_revision);
        // The current version of an existing key marks the end, so only an absent key needs progress requests.
        replay.requests_progress = current.kvs.is_empty();
        replay
    };
    let (mut replay, mut listed, mut compacted) = (replay_from(1), 0, None);
    let mut progress = Progress::new("Reading the history");
    while replay.next_revision() <= last {
        let mut versions = match replay.next().await {
            Ok(versions) => versions,
            // A compaction keeps the version that was current then, but a watch no longer delivers it.
            Err(client::Error::Compacted(revision)) => {
                replay = replay_from(revision);
                compacted = Some(revision);
                read_at(&mut connection, &key, revision).await?.kvs
            }
            Err(error) => return Err(RequestError::new(&endpoint, error).into()),
        };
        versions.retain(|kv| kv.mod_revision > listed);
        listed = versions.last().map_or(listed, |kv| kv.mod_revision);
        progress.suspend(|| versions.iter().for_each(|kv| listing.add(kv, None)));
        progress.update(listed as u64, last as u64);
    }
    Ok(Vec::from_iter(compacted.map(|revision| {
        format!("The history before revision {revision} has been compacted. To search a backup, add --from.")
    })))
}

async fn read_at(
    connection: &mut Connection,
    key: &Bytes,
    revision: i64,
) -> Result<RangeResponse, RequestError> {
    let request = RangeRequest { key: key.clone(), revision, ..RangeRequest::default() };
    cluster::call(connection, "/etcdserverpb.KV/Range", request).await
}

/// The output of the command. JSON is printed at once, and a table keeps only the start of each value.
struct Listing {
    format: Format,
    rows: Vec<Vec<String>>,
    printed: io::Result<()>,
}

impl Listing {
    fn add(&mut self, kv: &KeyValue, saved: Option<&SavedVersion>) {
        let change = match kv.version {
            0 => "delete",
            1 => "create",
            _ => "update",
        };
        if self.format == Format::Table {
            let [_, revision, details @ ..] = kv::table_row(kv);
            let origin =
                saved.into_iter().flat_map(|SavedVersion { chain, time, is_from_snapshot, .. }| {
                    [chain.to_string(), format!("{}{time}", if *is_from_snapshot { "before " } else { "" })]
                });
            let details = details.map(|cell| if kv.version == 0 { String::new() } else { cell });
            self.rows.push(origin.chain([revision, change.to_owned()]).chain(details).collect());
        } else if self.printed.is_ok() {
            let mut object = json!({ "change": change, "kv": json::key_value(kv) });
            if let Some(saved) = saved {
                object["chain"] = json!(saved.chain);
                object[if saved.is_from_snapshot { "before" } else { "time" }] = json!(saved.time);
            }
            self.printed = print_line(object);
        }
    }

    fn finish(self) -> io::Result<()> {
        let header = ["CHAIN", "TIME", "REVISION", "CHANGE", "VERSION", "LEASE", "SIZE", "VALUE"];
        match self.rows.first() {
            _ if self.format == Format::Json => self.printed,
            None => print_line("No version of this key was found."),
            Some(row) if row.len() == header.len() => print_line(table(&header, &[0, 2, 4, 6], self.rows)),
            Some(_) => print_line(table(&header[2..], &[0, 2, 4], self.rows)),
        }
    }
}
