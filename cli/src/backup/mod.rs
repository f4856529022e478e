//! `kontiki backup`: the arguments and the output of the commands that the `backup` crate implements.

mod inspect;
mod restore;
mod verify;

use std::io::{self, IsTerminal, Write};
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use ::backup::{Level, Recipients, Removal, RunOptions, Target, Time};
use clap::{Args, Subcommand};
use client::Client;
use rustix::fs::Mode;
use server::telemetry::logging::printable_document;

use crate::backup_source::{FutureTime, IdentityArgs, show_progress};
use crate::cluster::CommandError;
use crate::confirm::{NotConfirmed, confirm};
use crate::connection::{ConnectionArgs, ConnectionError};
use crate::exit;
use crate::new_file::NewFileError;
use crate::output::printable;
use crate::utl::restore::RestoreError;

pub(crate) const EXAMPLES: &str = "\
Examples:
  kontiki backup run --to /mnt/backups/kontiki
  kontiki backup list --from /mnt/backups/kontiki
  kontiki backup restore --from /mnt/backups/kontiki --to-time 2026-03-01T14:29:59Z \\
    --data-dir /var/lib/kontiki/data --initial-cluster-token restore-1";

const RUN_EXAMPLES: &str = "\
Examples:
  kontiki backup run --to /mnt/backups/kontiki
  kontiki backup run --to /mnt/backups/kontiki --recipients-file backup.pub
  kontiki backup run --to s3://backups/kontiki --retain 7d --listen-metrics 0.0.0.0:2382 \\
    --endpoints 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379";

/// The time for which a process that hangs waits for its last message to be written.
const LAST_MESSAGE_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Back up a running Kontiki or etcd cluster until the command is stopped.
    ///
    /// The command saves a snapshot at intervals and after each change of users or roles. In
    /// between, it writes the changes to keys every two seconds. It exits at the start after an
    /// error that only you can correct, and retries after any other failure.
    /// It continues where it stopped when it is restarted. With authentication, it needs the
    /// root role. The settings for S3 come from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY,
    /// AWS_REGION, AWS_ENDPOINT_URL and AWS_CA_BUNDLE. TMPDIR needs room for one snapshot and its
    /// compressed copy.
    ///
    /// After SIGTERM or SIGINT, the command saves the last changes and exits within 20 seconds. The
    /// status is 0 if the backup has all earlier writes and has been read back, and otherwise 3.
    #[command(verbatim_doc_comment, after_help = RUN_EXAMPLES)]
    Run(Box<RunArgs>),

    /// Show the snapshots of a backup, and the revisions and times that can be restored.
    ///
    /// The exit status is 3 if the end of a chain could not be read.
    #[command(
        verbatim_doc_comment,
        after_help = "Example:\n  kontiki backup list --from s3://backups/kontiki"
    )]
    List(inspect::InspectArgs),

    /// Read a whole backup, and check that nothing in it is damaged or missing.
    ///
    /// With --endpoints, the command also rebuilds the newest point in TMPDIR, and compares its keys
    /// with those that the cluster had at that revision. That needs the root role.
    ///
    /// The exit status is 0 if the backup is intact, and 1 if it is damaged or differs. It is 3 if
    /// some objects are encrypted to a key that was not given, or the cluster has compacted that
    /// revision.
    #[command(verbatim_doc_comment, after_help = verify::EXAMPLES)]
    Verify(Box<verify::VerifyArgs>),

    /// Delete one chain of a backup.
    ///
    /// When a cluster has been restored, emptied or replaced, the last backup from before is kept
    /// at any age, and a restore asks which chain is meant. Remove the chain that you no longer
    /// need to end that. The command first checks that another chain has an intact snapshot, and
    /// asks for confirmation. Without --identity, it checks only the checksum of an encrypted one.
    #[command(
        verbatim_doc_comment,
        after_help = "Example:\n  kontiki backup remove --from s3://backups/kontiki --chain 1"
    )]
    Remove(RemoveArgs),

    /// Create a data directory or a snapshot file from a backup.
    ///
    /// Without --to-revision or --to-time, the command restores the newest state. To restore
    /// several members, restore the same revision on each, with the same --initial-cluster and
    /// --initial-cluster-token. A data directory is never overwritten. TMPDIR needs room for two
    /// snapshots.
    ///
    /// A data directory starts far above every revision that the backup has seen, with all earlier ones
    /// compacted, so that watchers read their keys again. --bump-revision 0 keeps the revisions and
    /// the history instead, for a copy that no client of the old cluster will use.
    ///
    /// To bring some keys back while the cluster keeps running, use "kontiki undo".
    #[command(verbatim_doc_comment, after_help = restore::EXAMPLES)]
    Restore(Box<restore::RestoreArgs>),
}

#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// Directory or s3://BUCKET/PREFIX to write to
    #[arg(long, value_name = "URL")]
    to: String,

    /// Time between two full snapshots
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_interval)]
    snapshot_interval: Duration,

    /// How far back a restore must be possible; older backups are deleted
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_interval)]
    retain: Duration,

    /// Encrypt to this public key from age-keygen; may be repeated
    #[arg(long, value_name = "AGE_KEY")]
    recipient: Vec<String>,

    /// Encrypt to the public keys in this file, one on each line; may be repeated
    #[arg(long, value_name = "FILE")]
    recipients_file: Vec<PathBuf>,

    /// Continue an encrypted backup in plain text
    #[arg(long, conflicts_with_all = ["recipient", "recipients_file"])]
    no_encryption: bool,

    /// Let the cluster with this ID take over a target that holds the backup of another cluster;
    /// "kontiki backup restore" or the error message prints the ID
    #[arg(long, value_name = "ID", value_parser = |text: &str| u64::from_str_radix(text, 16))]
    new_cluster_id: Option<u64>,

    /// Serve Prometheus metrics at /metrics, and a readiness check at /readyz, on this address
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
    listen_metrics: Option<SocketAddr>,

    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// Directory or s3://BUCKET/PREFIX that holds the backup
    #[arg(long, value_name = "URL")]
    from: String,

    /// The chain to delete, as numbered by "kontiki backup list"
    #[arg(long, value_name = "N")]
    chain: u32,

    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,

    #[command(flatten)]
    identities: IdentityArgs,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupError {
    #[error(transparent)]
    Backup(#[from] ::backup::Error),
    #[error(transparent)]
    Confirm(#[from] NotConfirmed),
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    #[error(transparent)]
    Restore(#[from] RestoreError),
    #[error(transparent)]
    Cluster(#[from] CommandError),
    #[error(transparent)]
    FutureTime(#[from] FutureTime),
    #[error(
        "with this --bump-revision, the cluster would start at revision {start}, but the backup shows that clients \
         may have seen revision {highest}. They would miss changes without noticing. Leave out --bump-revision, \
         --mark-compacted and any --auto-bump-revision=false. If the other members have been restored and are \
         serving already, start this one with an empty data directory and --initial-cluster-state=existing instead"
    )]
    BumpTooSmall { start: i64, highest: i64 },
    #[error("{0} holds no backup. Check the URL, or start `kontiki backup run`")]
    NoBackup(String),
    #[error(transparent)]
    NewFile(#[from] NewFileError),
    #[error("cannot write the output: {0}")]
    Output(io::Error),
}

impl From<client::Error> for BackupError {
    fn from(error: client::Error) -> BackupError {
        BackupError::Cluster(error.into())
    }
}

pub(crate) fn run(command: Command) -> Result<ExitCode, BackupError> {
    match command {
        Command::Run(args) => back_up(&args),
        Command::List(args) => inspect::list(&args),
        Command::Verify(args) => verify::run(&args),
        Command::Remove(args) => remove(&args).map(|()| ExitCode::SUCCESS),
        Command::Restore(args) => restore::run(&args),
    }
}

fn back_up(args: &RunArgs) -> Result<ExitCode, BackupError> {
    // A backup holds all values and the password hashes, and `object_store` has no setting for file modes.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let RunArgs { snapshot_interval, retain, listen_metrics, new_cluster_id, .. } = *args;
    let recipients =
        Recipients::load(&args.recipient, &args.recipients_file).map_err(::backup::Error::Key)?;
    let client = Client { user_agent: "kontiki-backup", ..args.connection.client()? };
    let target = Target::create(&args.to)?.with_recipients(recipients);
    let may_end_encryption = args.no_encryption;
    let options =
        RunOptions { snapshot_interval, retain, listen_metrics, may_end_encryption, new_cluster_id, on_hang };
    match ::backup::run(&client, &|| Ok(args.connection.tls()?), &target, options, &log) {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(error @ ::backup::Error::Incomplete(_)) => {
            log(Level::Error, &error.to_string());
            Ok(ExitCode::from(exit::PARTIAL))
        }
        Err(error) => Err(error.into()),
    }
}

/// Ends a backup that is blocked after a signal. The log may be what blocks it, so another thread writes the message.
fn on_hang() {
    let message =
        "the backup has stopped, but a file system or its log hangs, so the last changes may be missing";
    let _ = std::thread::Builder::new().spawn(|| log(Level::Error, message));
    std::thread::sleep(LAST_MESSAGE_TIMEOUT);
    std::process::exit(exit::PARTIAL.into());
}

/// Returns the lines that name the objects which the identities of a command do not decrypt.
pub(crate) fn describe_undecrypted(objects: &[String]) -> Vec<String> {
    let heading = "These objects were not read, because they need another --identity:";
    let heading = (!objects.is_empty()).then(|| heading.to_owned());
    heading
        .into_iter()
        .chain(objects.iter().map(|object| format!("  {}", printable(object.as_bytes()))))
        .collect()
}

fn remove(RemoveArgs { from, chain, yes, identities }: &RemoveArgs) -> Result<(), BackupError> {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let log = |deletion: &str| log(Level::Info, deletion);
    let target = identities.open(from)?;
    let removal = client::block_on(Removal::prepare(&target, *chain, &mut show_progress()))?;
    print(removal.describe())?;
    if !yes {
        confirm(&format!("Delete chain {chain} permanently?"))?;
    }
    client::block_on(removal.execute(&log))?;
    print(format_args!("Removed chain {chain}."))
}

/// Writes a line to standard error: as text on a terminal, and otherwise as JSON with the keys of the server's log.
fn log(level: Level, message: &str) {
    let level = match level {
        Level::Info => "info",
        Level::Warn => "warn",
        Level::Error => "error",
    };
    let line = if io::stderr().is_terminal() {
        format!("{} {level}: {}\n", Time::now(), printable(message.as_bytes()))
    } else {
        format!(
            "{{\"level\":\"{level}\",\"ts\":\"{}\",\"msg\":{}}}\n",
            Time::now(),
            printable_document(&serde_json::json!(message).to_string())
        )
    };
    let _ = io::stderr().write_all(line.as_bytes());
}

/// Prints a result. It is not an error if the reader has gone.
fn print(text: impl std::fmt::Display) -> Result<(), BackupError> {
    match crate::output::print_line(text) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(BackupError::Output(error)),
        _ => Ok(()),
    }
}

/// The reason why an interval cannot be used.
#[derive(Debug, thiserror::Error)]
enum IntervalError {
    #[error(transparent)]
    Syntax(#[from] humantime::DurationError),
    #[error("the minimum is 1s")]
    TooShort,
}

fn parse_interval(text: &str) -> Result<Duration, IntervalError> {
    match humantime::parse_duration(text) {
        Ok(duration) if duration < Duration::from_secs(1) => Err(IntervalError::TooShort),
        result => Ok(result?),
    }
}

/// Resolves `HOST:PORT`. An empty host means all IPv4 addresses.
fn parse_address(text: &str) -> io::Result<SocketAddr> {
    let text = if text.starts_with(':') { format!("0.0.0.0{text}") } else { text.to_owned() };
    text.to_socket_addrs()?.next().ok_or_else(|| io::Error::other("the host has no address"))
}
