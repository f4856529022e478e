//! The subcommands of the `kontiki` program, and its top-level help.
//!
//! | Command | Purpose |
//! |---|---|
//! | `kontiki put`, `get`, `del`, `watch` | Write, read, delete and watch the keys of a running cluster. |
//! | `kontiki history` | Lists the versions of a key in a cluster or a backup. |
//! | `kontiki undo` | Brings deleted or overwritten keys back, from the cluster's history, a backup or a snapshot. |
//! | `kontiki status` | Shows the state of each member, and whether the cluster is healthy. |
//! | `kontiki top` | Shows the busiest clients and key prefixes. |
//! | `kontiki du` | Shows the space that the keys and their old versions take under each prefix. |
//! | `kontiki backup` | Backs up a running cluster, and restores it to a revision or a time. |
//! | `kontiki recover` | Chooses the newest data of a cluster that is down, and restores it on every host. |
//! | `kontiki utl` | Inspects, repairs or restores a data directory while no server is running on it. |
//! | `kontiki check-config` | Validates the server's configuration without starting a server. |
//! | `kontiki migrate` | Checks and rehearses the switch of a running etcd member to Kontiki, and rolls it back. |
//! | `kontiki debug` | Collects the state of a cluster for a bug report. |
//! | `kontiki tune` | Checks whether a host and its disk are suitable for a server. |
//! | `kontiki bench` | Measures the throughput and latency of a running server. |
//! | `kontiki chart` | Starts, adds and removes members in the pods of the Helm chart. |
//!
//! This crate defines the arguments of all commands with `clap`, and formats their output. Where the logic of a command
//! is depends on what it works on:
//!
//! - The commands that work on a running cluster are its clients, and have their logic here. Among them are `undo`,
//!   `history`, `status`, `top`, `du` and `chart`. The exceptions are `backup` and `bench`, whose work is done by the
//!   crates `backup` and `load`.
//! - The work on the data of a stopped member is in the crate `recovery`: the offline tools, the reader of snapshot files,
//!   and the choice of a source in `recovery::plan`. The simulator may use that crate but not this one. `recover` and `utl`
//!   add the files, the paths, the questions to the operator, and the refusal to replace the wrong directory.
//! - `check-config` and `migrate` run the code of the crate `server`, and `tune` runs that of `tuning`.
//!
//! The server's own flags are not parsed here: they follow Go's syntax, and `server::config` parses them.
//!
//! To add a subcommand, add a variant to `Command` with an example in `after_help`, and name it in a group in
//! `help.rs`. The doc comments of the clap types are the help text. Then regenerate `docs/reference/cli.md` with
//! `UPDATE_DOCS=1 cargo test -p kontiki-cli command_reference`.
//!
//! The glossary, `docs/internals/glossary.md`, defines the terms that are specific to Kontiki.
//!
//! # Example
//!
//! ```
//! use std::process::ExitCode;
//!
//! // Prints the help of one subcommand to standard output.
//! assert_eq!(cli::run(["kontiki", "help", "utl", "snapshot", "export"]), ExitCode::SUCCESS);
//!
//! // A usage error is printed to standard error and has exit status 2.
//! assert_eq!(cli::run(["kontiki", "tune", "disk"]), ExitCode::from(2));
//! ```

// These macros panic if the reader of a pipe has gone. The `output` module has replacements.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod backup;
mod backup_source;
mod bench;
mod chart;
mod check_config;
mod cluster;
mod confirm;
mod connection;
mod debug;
mod du;
mod exit;
mod flag_order;
mod help;
mod history;
mod json;
mod kubernetes;
mod kv;
mod man;
mod migrate;
mod new_file;
mod other_tools;
mod output;
mod owner;
mod recover;
mod server_flags;
mod status;
mod top;
mod tune;
mod undo;
mod utl;

use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::io::{self, Write};
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use server::telemetry::logging::has_private_key;

use crate::cluster::CommandError;
use crate::output::note;

const COMPLETION_EXAMPLES: &str = "\
Examples:
  kontiki completion bash > ~/.local/share/bash-completion/completions/kontiki
  kontiki completion zsh > ~/.zfunc/_kontiki
  kontiki completion fish > ~/.config/fish/completions/kontiki.fish";

/// The subcommands of etcd that start a proxy instead of a server.
const ETCD_PROXIES: [&str; 2] = ["gateway", "grpc-proxy"];

const MISPLACED_KEY: &str = "\
error: an argument holds the contents of a key file, which are not repeated here.
Give the name of the file instead. --recipient takes the public key that `age-keygen -y FILE` prints.";

/// Kontiki is a drop-in replacement for the etcd v3 server. Without a command, it starts the server.
#[derive(Debug, Parser)]
#[command(
    name = "kontiki",
    bin_name = "kontiki",
    verbatim_doc_comment,
    override_usage = "kontiki [SERVER FLAGS]\n       kontiki <COMMAND>",
    after_help = help::EXAMPLES,
    // If a flag is repeated, the last value wins, as in etcd's tools.
    args_override_self = true
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Write a key.
    ///
    /// The write is sent once, to one member. If no response arrives, the error says that its
    /// outcome is unknown.
    #[command(verbatim_doc_comment, after_help = kv::PUT_EXAMPLES)]
    Put(kv::PutArgs),

    /// Read a key or a range of keys.
    ///
    /// A large range is read in pages, all at the same revision. Control characters and invisible
    /// characters are escaped on a terminal, and a binary Kubernetes object is shown by its kind and
    /// name. A file or a pipe receives the exact bytes.
    #[command(verbatim_doc_comment, after_help = kv::GET_EXAMPLES)]
    Get(kv::GetArgs),

    /// Delete a key or a range of keys.
    ///
    /// The command prints the revision of the deletion. Until the history is compacted, the keys
    /// can still be read at the revision before it, and "kontiki undo" can bring them back.
    #[command(verbatim_doc_comment, after_help = kv::DEL_EXAMPLES)]
    Del(kv::DelArgs),

    /// Print the changes to a key or a range of keys as they happen.
    ///
    /// If the member fails, the watch continues on the next endpoint without losing or repeating
    /// a change. Press Ctrl-C to stop it.
    #[command(verbatim_doc_comment, after_help = kv::WATCH_EXAMPLES)]
    Watch(kv::WatchArgs),

    /// List the versions of a key, including its deletions, oldest first.
    ///
    /// A cluster has the versions since its last compaction. A backup usually reaches further back,
    /// and also has their times. The JSON output has one line for each version, with the whole value.
    /// The exit status is 3 if a part of the backup is damaged, missing or encrypted to another key.
    #[command(verbatim_doc_comment, after_help = history::EXAMPLES)]
    History(history::HistoryArgs),

    /// Bring back keys that were deleted or overwritten by mistake.
    ///
    /// The command reads the cluster's own history, which reaches back to the last compaction, or
    /// the backup or snapshot file in --from. It lists the deletions of the selected keys, and undoes
    /// those that you choose. It creates only keys that are absent, so newer writes stay. With
    /// --to-revision or --to-time, it sets the keys back to that point instead, which overwrites
    /// newer values. For a Kubernetes namespace that is gone or terminating, it finds the point.
    ///
    /// The command shows its changes, and asks before it writes. It skips keys that have or had a
    /// lease, deleted values that a newer one has followed, and objects that Kubernetes would delete
    /// again. It leaves out any key that changes meanwhile, and stops before the cluster reaches its
    /// quota. It lists what it has left out, and then exits with status 3, or with 1 if it could
    /// write no key. The status is also 3 if --from may lack later values.
    #[command(verbatim_doc_comment, after_help = undo::EXAMPLES)]
    Undo(Box<undo::UndoArgs>),

    /// Show the state of each member, and whether the cluster is healthy.
    ///
    /// One endpoint is enough to find all members. The exit status is 1 if a member does not
    /// respond, has no leader, is stuck or is repairing its data, or if an alarm is active. It is
    /// also 1 if an endpoint does not lead to a member of that one cluster. The command also says
    /// how many more members the cluster can lose.
    ///
    /// With --can-stop, the exit status is 0 only if the other members keep a quorum of voters that
    /// are connected, caught up, and neither stuck nor repairing. An alarm does not count. The
    /// member's own TLS files must also be usable.
    ///
    /// With --web, the command instead serves the members' status pages to a browser on this host,
    /// until you press Ctrl-C. It prints a secret URL, which gives read-only access to those pages
    /// with the command's certificate and user. This does not work with etcd.
    #[command(verbatim_doc_comment, after_help = status::EXAMPLES)]
    Status(status::StatusArgs),

    /// Show the space that the keys and their old versions take under each prefix.
    ///
    /// The command reads every key and value under PREFIX, and their history since the last
    /// compaction. Reading the history would load etcd heavily, so there it estimates the old
    /// versions from each key's size and the rise of its version.
    #[command(verbatim_doc_comment, after_help = du::EXAMPLES)]
    Du(du::DuArgs),

    /// Show the busiest clients and key prefixes, updated every second.
    ///
    /// One endpoint is enough to find all members. The rates are their sum, averaged over the last
    /// five seconds, and are estimates under load. If authentication is enabled, the command needs
    /// the root role. It does not work with etcd. Press q to quit.
    ///
    /// The exit status of a single report is 3 if it lacks a member.
    #[command(verbatim_doc_comment, after_help = top::EXAMPLES)]
    Top(top::TopArgs),

    /// Back up a cluster continuously, and restore it to a revision or a time.
    #[command(subcommand, verbatim_doc_comment, after_help = backup::EXAMPLES)]
    Backup(backup::Command),

    /// Restore a cluster that is down from the newest data that is left.
    ///
    /// Use these commands if no majority of the members can run with its data, or to take the whole
    /// cluster back in time. They compare the members' data, backups and snapshot files, and delete
    /// nothing. If a majority works and has your keys, repair only the other members instead.
    #[command(subcommand, verbatim_doc_comment, after_help = recover::ROUTE)]
    Recover(recover::Command),

    /// Check the server's flags or configuration file without starting a server.
    ///
    /// The command reads the flags, the ETCD_* variables or --config-file as a server would. It also
    /// checks the TLS files, the data directory and the initial cluster. It binds no port, contacts no
    /// member and creates no file. Run it as the server's user.
    ///
    /// The exit status is 1 if a server would not start, or if it would start with a certificate
    /// that is not valid now or that its peers would reject. It is also 1 if a flag that demands or
    /// restricts certificates has no effect, or would trust every CA of the host.
    #[command(verbatim_doc_comment, after_help = check_config::EXAMPLES)]
    CheckConfig(check_config::CheckConfigArgs),

    /// Prepare the switch of a cluster from etcd to Kontiki, or roll it back.
    #[command(subcommand, verbatim_doc_comment, after_help = migrate::EXAMPLES)]
    Migrate(migrate::Command),

    /// Collect information for diagnosing a problem.
    #[command(subcommand, verbatim_doc_comment, after_help = debug::EXAMPLES)]
    Debug(debug::Command),

    /// Inspect, repair or restore a data directory while its server is stopped.
    #[command(subcommand, verbatim_doc_comment, after_help = utl::EXAMPLES)]
    Utl(utl::Command),

    /// Check whether this host and its disk are suitable for a server.
    #[command(subcommand, verbatim_doc_comment, after_help = tune::EXAMPLES)]
    Tune(tune::Command),

    /// Measure the throughput and latency of a running Kontiki or etcd server.
    ///
    /// The benchmark says what it will write, sends requests for random keys under the prefix
    /// kontiki-bench/ to the first endpoint that works, and prints the results. It deletes the keys
    /// afterwards, also after Ctrl-C, but their history stays until the next compaction.
    ///
    /// It does not start if an alarm is active, if the prefix has keys, or if its writes would come
    /// close to the quota. Without --rate, it stops early instead. The exit status is 1 if a request
    /// failed or the server could not sustain the rate. It is 3 if the measurement ended early, or if
    /// the keys could not be deleted after it.
    #[command(verbatim_doc_comment, after_help = bench::EXAMPLES)]
    Bench(bench::BenchArgs),

    /// Manage the members of the Helm chart. The chart's pods run these commands.
    ///
    /// --endpoints must list the client URL of every pod that the StatefulSet can have, in order.
    #[command(subcommand, verbatim_doc_comment, after_help = chart::EXAMPLES)]
    Chart(chart::Command),

    /// Print a script that completes the commands and their flags in a shell.
    #[command(verbatim_doc_comment, after_help = COMPLETION_EXAMPLES)]
    Completion {
        /// Shell for which to print the script
        shell: Shell,
    },

    /// Write the manual pages of the server and of all commands to a directory.
    #[command(verbatim_doc_comment, after_help = man::EXAMPLES)]
    Man(man::ManArgs),
}

/// Returns whether `args` names a subcommand, so that it is meant for [`run`] and not for the server.
///
/// The first element of `args` is the program name. As in etcdctl, the name of the subcommand may follow
/// connection flags such as `--endpoints`. The server has none of those flags.
pub fn is_command(args: &[OsString]) -> bool {
    flag_order::command_position(args).is_some()
}

/// Runs the subcommand that `args` names, or prints the help that it requests, and returns the exit status.
///
/// The first element of `args` is the program name. The status is 0 if everything was done, 1 if the command
/// fails, 2 for a usage error, and 3 for a partial result. Results and help go to standard output, and errors go
/// to standard error.
pub fn run(args: impl IntoIterator<Item: Into<OsString> + Clone>) -> ExitCode {
    let args: Vec<OsString> = args.into_iter().map(Into::into).collect();
    let program = Cli::command();
    if let Some(advice) = other_tools::advice(&args, &program) {
        note(format_args!("error: {advice}"));
        return ExitCode::from(2);
    }
    let args = flag_order::command_first(args, &program);
    if has_misplaced_key(&args) {
        note(MISPLACED_KEY);
        return ExitCode::from(2);
    }
    if let Some(name) = args.get(1).and_then(|name| name.to_str()).filter(|name| ETCD_PROXIES.contains(name))
    {
        return report_error(format_args!(
            "Kontiki does not include {name}. It is one of etcd's own programs, and works in front of \
             Kontiki. Run `etcd {name}` with the same arguments."
        ));
    }
    match parse(args) {
        Ok(Command::Put(args)) => kv::put(args).unwrap_or_else(report_command_error),
        Ok(Command::Get(args)) => kv::get(&args).unwrap_or_else(report_command_error),
        Ok(Command::Del(args)) => kv::del(&args).unwrap_or_else(report_command_error),
        Ok(Command::Watch(args)) => kv::watch(&args).unwrap_or_else(report_command_error),
        Ok(Command::History(args)) => history::run(&args).unwrap_or_else(report_error),
        Ok(Command::Undo(args)) => undo::run(&args).unwrap_or_else(report_error),
        Ok(Command::Status(args)) => status::run(&args).unwrap_or_else(report_command_error),
        Ok(Command::Top(args)) => top::run(&args).unwrap_or_else(report_command_error),
        Ok(Command::Du(args)) => du::run(&args).unwrap_or_else(report_command_error),
        Ok(Command::Completion { shell }) => print_completion(shell).unwrap_or_else(report_command_error),
        Ok(Command::Backup(command)) => backup::run(command).unwrap_or_else(report_error),
        Ok(Command::Recover(command)) => recover::run(command).unwrap_or_else(report_error),
        Ok(Command::CheckConfig(args)) => check_config::run(args).unwrap_or_else(report_error),
        Ok(Command::Migrate(command)) => migrate::run(command).unwrap_or_else(report_error),
        Ok(Command::Debug(command)) => debug::run(command).unwrap_or_else(report_error),
        Ok(Command::Utl(command)) => utl::run(command).unwrap_or_else(report_error),
        Ok(Command::Tune(command)) => tune::run(command).unwrap_or_else(report_error),
        Ok(Command::Bench(args)) => bench::run(&args).unwrap_or_else(report_error),
        Ok(Command::Chart(command)) => chart::run(command).unwrap_or_else(report_error),
        Ok(Command::Man(args)) => man::run(args, program).unwrap_or_else(report_error),
        // A usage error repeats the user's argument, which `note` makes safe to print.
        Err(error) if error.use_stderr() => {
            note(error.to_string().trim_end());
            ExitCode::from(2)
        }
        // clap also represents a request for help as an error, with exit status 0.
        Err(help) => exit::success_if(output::is_delivered(help.print())),
    }
}

/// Returns whether a command other than `put`, which may store one, is given a private key. It would otherwise become
/// the name of a file, or be quoted in pieces by a usage error. `args[1]` is the name of the command.
fn has_misplaced_key(args: &[OsString]) -> bool {
    // A shell splits a key that is not quoted into several arguments.
    let line = args.join(OsStr::new(" "));
    args.get(1).is_some_and(|command| command != "put") && has_private_key(&line.to_string_lossy())
}

fn parse(args: impl IntoIterator<Item: Into<OsString> + Clone>) -> Result<Command, clap::Error> {
    let matches = help::attach(Cli::command()).try_get_matches_from(args)?;
    let command = Cli::from_arg_matches(&matches)?.command;
    let usage_error = match &command {
        Command::Backup(backup::Command::Restore(args)) => {
            args.usage_error().map(|message| (ErrorKind::ArgumentConflict, message))
        }
        Command::Utl(utl::Command::Snapshot(utl::SnapshotCommand::Restore(args))) => {
            args.usage_error().map(|message| (ErrorKind::MissingRequiredArgument, message))
        }
        _ => None,
    };
    usage_error.map_or(Ok(command), |(kind, message)| Err(clap::Error::raw(kind, message)))
}

fn print_completion(shell: Shell) -> Result<ExitCode, CommandError> {
    // The generator panics if a write fails, so it does not get standard output.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "kontiki", &mut script);
    io::stdout().write_all(&script)?;
    io::stdout().flush()?;
    Ok(ExitCode::SUCCESS)
}

/// Reports `error`, unless it only means that the reader of the output has seen enough, as `head` does.
fn report_command_error(error: CommandError) -> ExitCode {
    match error {
        CommandError::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => ExitCode::SUCCESS,
        error => report_error(error),
    }
}

fn report_error(error: impl Display) -> ExitCode {
    note(format_args!("error: {error}"));
    ExitCode::FAILURE
}

#[cfg(test)]
mod tests;
