//! `kontiki migrate prepare`: rehearses beside a running etcd member, and leaves a store for the switch.
//!
//! The crate `migration` does the work. This module only presents its events and its result.

use std::ffi::OsString;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use datadir::{links, member_dir};
use migration::rehearsal::{
    PrepareError, Rehearsal, RehearsalEnd, RehearsalEvent, RehearsalReport, remove_preparation,
};
use server::checks::EtcdProbe;
use server::lifecycle::apply_limits;
use server::process::signals::Signals;
use server::telemetry::resident_bytes;

use crate::exit;
use crate::output::{Progress, counted, note, print_line, print_report, size};
use crate::owner::{ReadAccess, become_owner_of};
use crate::server_flags::{self, FlagsError};

pub(super) const EXAMPLES: &str = "\
Examples:
  kontiki migrate prepare --follow --config-file /etc/etcd/etcd.yaml
  kontiki migrate prepare --name m1 --data-dir /var/lib/etcd
  kontiki migrate prepare --remove --data-dir /var/lib/etcd";

/// The time between two lines of status while the operator is probably watching, and for how long that is assumed.
const EARLY_STATUS_INTERVAL: Duration = Duration::from_secs(1);
const EARLY_PERIOD: Duration = Duration::from_secs(60);
/// The time between two later lines of status.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);

const LIMITS: &str = "\
A rehearsal shows that Kontiki reads this member's files, and applies its writes as etcd does. Only
the writes since the build count, so let --follow run through a typical day. It does not show how
Kontiki serves clients: their latency, watches, TLS and logins, the expiry of leases, or the
replication between members. The memory is that of this command, and a server needs more for its
clients. Before the switch, run `kontiki migrate check` with the same flags.";

#[derive(Debug, Args)]
pub(crate) struct PrepareArgs {
    /// Keep applying and comparing until the switch or a signal, and print the status
    #[arg(long)]
    follow: bool,

    /// Stop a running preparation, and remove all its files
    #[arg(long, conflicts_with = "follow")]
    remove: bool,

    /// The flags with which etcd is running
    #[arg(value_name = "ETCD FLAGS", allow_hyphen_values = true, trailing_var_arg = true)]
    flags: Vec<OsString>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum PrepareToolError {
    #[error("--follow and --remove cannot be used together")]
    FollowAndRemove,
    #[error(transparent)]
    Flags(#[from] FlagsError),
    #[error("cannot continue as the owner of {0}: {1}")]
    Owner(PathBuf, io::Error),
    #[error("cannot install the signal handlers: {0}")]
    Signals(io::Error),
    #[error(transparent)]
    Prepare(#[from] PrepareError),
}

impl PrepareArgs {
    /// Takes the command's own options from among etcd's flags, where the parser does not look for them.
    fn separate(mut self) -> PrepareArgs {
        self.follow |= self.flags.iter().any(|flag| flag == "--follow");
        self.remove |= self.flags.iter().any(|flag| flag == "--remove");
        self.flags.retain(|flag| flag != "--follow" && flag != "--remove");
        self
    }
}

pub(super) fn run(args: PrepareArgs) -> Result<ExitCode, PrepareToolError> {
    let PrepareArgs { follow, remove, flags } = args.separate();
    if follow && remove {
        return Err(PrepareToolError::FollowAndRemove);
    }
    let config = match server_flags::read(flags, "migrate prepare")? {
        ControlFlow::Continue(config) => config,
        ControlFlow::Break(status) => return Ok(status),
    };
    // The owner of the data may not be allowed to read the TLS files.
    let probe = EtcdProbe::new(&config);
    let (data_dir, wal_dir) = act_as_owner(&config.data_dir, config.wal_dir.as_deref())?;
    if remove {
        return Ok(exit::success_if(print_report(remove_files(&data_dir)?)));
    }
    let signals = Signals::install().map_err(PrepareToolError::Signals)?;
    signals.enable_graceful_shutdown();
    let rehearsal = Rehearsal {
        data_dir: &data_dir,
        wal_dir: wal_dir.as_deref(),
        limits: apply_limits(&config),
        follows: follow,
        is_signalled: &|| signals.pending().is_some(),
        ask_member: Arc::new(move |member| probe.ask(member)),
    };
    let mut display = EventDisplay { prints_status: follow, ..EventDisplay::default() };
    let end = rehearsal.run(&mut |event| display.show(event));
    let memory = display.memory();
    drop(display);
    let text = match end? {
        RehearsalEnd::Prepared(report) => describe(&report, &memory),
        RehearsalEnd::GivenUp => {
            "The switch or --remove has asked for the prepared store, so the rehearsal ends.\n".into()
        }
        RehearsalEnd::Switched => {
            "The member has been switched without the prepared store, which has been removed.\n".into()
        }
    };
    Ok(exit::success_if(print_report(text)))
}

/// Makes root continue as the owner of the member, and returns the paths under which to use the two directories.
fn act_as_owner(
    data_dir: &Path,
    wal_dir: Option<&Path>,
) -> Result<(PathBuf, Option<PathBuf>), PrepareToolError> {
    // The links in the flags are the operator's own, and so are followed once.
    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let resolved = (resolve(data_dir), wal_dir.map(resolve));
    let member = member_dir(&resolved.0);
    match become_owner_of(&member).map_err(|error| PrepareToolError::Owner(member.clone(), error))? {
        ReadAccess::Everything => {
            links::refuse();
            return Ok(resolved);
        }
        ReadAccess::Owner => note(format_args!(
            "This command can read only what the owner of {} can, because that directory has a symbolic link, or root \
             lacks CAP_DAC_READ_SEARCH.",
            member.display()
        )),
        ReadAccess::Unchanged => {}
    }
    Ok((data_dir.to_owned(), wal_dir.map(Path::to_owned)))
}

fn remove_files(data_dir: &Path) -> Result<String, PrepareError> {
    if remove_preparation(data_dir)? {
        Ok(format!("The preparation in {} has been removed.\n", data_dir.display()))
    } else {
        Ok(format!("{} has no preparation. Nothing was changed.\n", data_dir.display()))
    }
}

/// Shows the events of a rehearsal.
#[derive(Default)]
struct EventDisplay {
    prints_status: bool,
    progress: Option<Progress>,
    /// When the first and the last line of status were printed, and the index and the lag in the last one.
    status: Option<(Instant, Instant, (u64, u64))>,
    has_warned_of_quota: bool,
    /// The resident memory of this process after the last round, when the store was open.
    memory_bytes: Option<u64>,
}

impl EventDisplay {
    fn show(&mut self, event: RehearsalEvent<'_>) {
        if !matches!(event, RehearsalEvent::Read(..) | RehearsalEvent::Verified(_)) {
            self.progress = None;
        }
        match event {
            RehearsalEvent::Building(reason) => {
                self.status = None;
                note(format_args!("Building the store from etcd's database, because {reason}."));
            }
            RehearsalEvent::AwaitingCompaction => note("Waiting until etcd has finished its compaction."),
            RehearsalEvent::Read(done, total) => {
                self.show_progress("Building the store", done.min(total), total)
            }
            RehearsalEvent::Verified(permille) => {
                self.show_progress("Verifying the store", permille.into(), 1000)
            }
            RehearsalEvent::Warning(text) => note(format_args!("warning: {text}")),
            RehearsalEvent::Compared(report) => {
                self.memory_bytes = resident_bytes();
                if self.prints_status {
                    self.show_status(report);
                }
            }
        }
    }

    fn memory(&self) -> String {
        self.memory_bytes.map_or("unknown".to_owned(), size)
    }

    fn show_progress(&mut self, label: &str, done: u64, total: u64) {
        self.progress.get_or_insert_with(|| Progress::new(label)).update(done, total);
    }

    fn show_status(&mut self, report: &RehearsalReport) {
        let (now, position) = (Instant::now(), (report.index, report.lag_entries));
        let is_due = self.status.is_none_or(|(first_at, last_at, last_position)| {
            let interval =
                if now - first_at < EARLY_PERIOD { EARLY_STATUS_INTERVAL } else { STATUS_INTERVAL };
            position != last_position && now - last_at >= interval
        });
        if !is_due {
            return;
        }
        self.status = Some((self.status.map_or(now, |(first_at, ..)| first_at), now, position));
        // A failure to print the status must not end the rehearsal.
        let _ = print_line(format_args!(
            "{} {}",
            humantime::format_rfc3339_seconds(SystemTime::now()),
            status(report, &self.memory())
        ));
        if report.usage.deserves_warning() && !std::mem::replace(&mut self.has_warned_of_quota, true) {
            note(format_args!("warning: {}", report.usage));
        }
    }
}

fn status(report: &RehearsalReport, memory: &str) -> String {
    let RehearsalReport { index, applied_entries, compared_versions, lag_entries, .. } = report;
    format!(
        "prepared at entry {index}: applied {applied_entries}, compared {compared_versions}, lag {lag_entries}, store {}, \
         memory {memory}",
        size(report.usage.store_bytes),
    )
}

fn describe(report: &RehearsalReport, memory: &str) -> String {
    let RehearsalReport { member_id, index, revision, usage, .. } = report;
    let entries = |count| if count == 1 { "1 entry".to_owned() } else { format!("{count} entries") };
    let quota = usage
        .quota_bytes
        .map_or("there is no quota".to_owned(), |quota| format!("the quota is {}", size(quota)));
    let warning = if usage.deserves_warning() { format!("Warning   {usage}\n") } else { String::new() };
    format!(
        "Member {member_id:x} is prepared at entry {index}, revision {revision}.\n\
         Applied   {} of etcd's log since the store was built\n\
         Compared  {} of keys, and the revision, leases, users, alarms and members, with no difference\n\
         Lag       {} behind this member's WAL\n\
         Store     {}; etcd's database has {}, and {quota}\n\
         Memory    {memory}\n\
         {warning}\n\
         {LIMITS}\n",
        entries(report.applied_entries),
        counted(report.compared_versions, "version"),
        entries(report.lag_entries),
        size(usage.store_bytes),
        size(report.database_bytes),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_options_may_follow_the_flags_of_etcd() {
        let flags = "--data-dir /data --follow --name a".split(' ').map(OsString::from).collect();
        let args = PrepareArgs { follow: false, remove: false, flags }.separate();
        assert_eq!((args.follow, args.remove), (true, false));
        assert_eq!(args.flags, ["--data-dir", "/data", "--name", "a"]);
    }
}
