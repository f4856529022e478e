//! `kontiki migrate rollback`, which gives the data directory of a stopped member to etcd.

use std::ffi::OsString;
use std::fmt::Write;
use std::ops::ControlFlow;
use std::process::ExitCode;

use clap::Args;
use datadir::LOCK_WAIT;
use migration::rollback::{self, Conversion, RollbackError, RollbackOutcome, RollbackSettings};
use server::config::Config;
use server::version::EtcdVersion;

use crate::exit;
use crate::output::{counted, note, print_line, print_report, size};
use crate::server_flags::{self, FlagsError};
use crate::utl::member::progress_printer;

pub(super) const EXAMPLES: &str = "\
Examples:
  kontiki migrate rollback --etcd-version 3.7 --dry-run --config-file /etc/etcd/etcd.yaml
  kontiki migrate rollback --etcd-version 3.6 --data-dir /var/lib/etcd";

#[derive(Debug, Args)]
pub(crate) struct RollbackArgs {
    /// Version of etcd that will run: 3.6 or 3.7. Use the same one for every member
    #[arg(long, value_name = "VERSION", value_parser = parse_version)]
    etcd_version: Option<EtcdVersion>,

    /// Make the checks and print the flags to change, but change nothing. The member may be running
    #[arg(long)]
    dry_run: bool,

    /// The flags with which the member runs, or only its data directory
    #[arg(value_name = "SERVER FLAGS", allow_hyphen_values = true, trailing_var_arg = true)]
    flags: Vec<OsString>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RollbackToolError {
    #[error(transparent)]
    Flags(#[from] FlagsError),
    #[error("invalid --etcd-version: {0}")]
    Version(UnknownVersion),
    #[error(transparent)]
    Rollback(#[from] RollbackError),
}

#[derive(Debug, thiserror::Error)]
#[error("the version must be 3.6 or 3.7")]
pub(crate) struct UnknownVersion;

/// Parses a version such as `3.6`, `3.6.18` or `v3.6.18`.
fn parse_version(text: &str) -> Result<EtcdVersion, UnknownVersion> {
    let minor: Vec<&str> = text.trim_start_matches('v').split('.').take(2).collect();
    EtcdVersion::from_name(&minor.join(".")).ok_or(UnknownVersion)
}

impl RollbackArgs {
    /// Takes the command's own options from among the server's flags, where the parser does not look for them. A
    /// leading path is the data directory.
    fn separate(mut self) -> Result<RollbackArgs, RollbackToolError> {
        let mut flags = std::mem::take(&mut self.flags).into_iter().peekable();
        if flags.peek().is_some_and(|first| !first.as_encoded_bytes().starts_with(b"-")) {
            self.flags.push("--data-dir".into());
        }
        while let Some(flag) = flags.next() {
            let version = match flag.to_str() {
                Some("--dry-run") => {
                    self.dry_run = true;
                    continue;
                }
                Some("--etcd-version") => {
                    Some(flags.next().unwrap_or_default().to_string_lossy().into_owned())
                }
                text => text.and_then(|text| text.strip_prefix("--etcd-version=")).map(String::from),
            };
            match version {
                Some(text) => {
                    self.etcd_version = Some(parse_version(&text).map_err(RollbackToolError::Version)?)
                }
                None => self.flags.push(flag),
            }
        }
        Ok(self)
    }
}

/// Rolls the member back. All but the end of the report is printed before anything is changed.
pub(crate) fn run(args: RollbackArgs) -> Result<ExitCode, RollbackToolError> {
    let RollbackArgs { etcd_version, dry_run, flags } = args.separate()?;
    let config = match server_flags::read(flags, "migrate rollback")? {
        ControlFlow::Continue(config) => config,
        ControlFlow::Break(status) => return Ok(status),
    };
    let settings = RollbackSettings {
        data_dir: &config.data_dir,
        wal_dir: config.wal_dir.as_deref(),
        etcd_version,
        quota_bytes: config.quota_backend_bytes,
        learners_max: usize::try_from(config.max_learners).unwrap_or(0),
        is_dry_run: dry_run,
        wait: LOCK_WAIT,
    };
    // The final report fails the command if the output cannot be written.
    let _ = print_line(describe_flags(&config, etcd_version));
    let mut on_checked = |conversion: &Conversion| {
        conversion.warnings.iter().for_each(|warning| note(format_args!("warning: {warning}")));
        let _ = print_line(describe_conversion(conversion, &settings));
    };
    let outcome = rollback::roll_back(&settings, &mut on_checked, &mut progress_printer())?;
    Ok(exit::complete_if(print_report(describe_outcome(&outcome, &settings))))
}

fn describe_flags(config: &Config, version: Option<EtcdVersion>) -> String {
    let changes = config.changes_for_etcd(version);
    if changes.is_empty() {
        return "No flag that this command was given needs a change for etcd.".to_owned();
    }
    let lines = changes.iter().map(|change| format!("\n  {change}"));
    format!("Change these flags before you start etcd:{}", lines.collect::<String>())
}

fn describe_conversion(conversion: &Conversion, settings: &RollbackSettings<'_>) -> String {
    let Conversion { identity, revision, database_bytes, entry_count, needed_bytes, .. } = conversion;
    let log = match entry_count {
        Some(1) => "1 later entry in the WAL".to_owned(),
        Some(count) => format!("{count} later entries in the WAL"),
        None => "the member is running, so only its last checkpoint was checked".to_owned(),
    };
    let quota =
        settings.quota_bytes.map_or("no quota".to_owned(), |quota| format!("a quota of {}", size(quota)));
    format!(
        "Member {:x} of cluster {:x} is at revision {}; {log}.\n\
         etcd's database takes {}, with {quota}. All new files need {} of free space.",
        identity.member,
        identity.cluster,
        revision.0,
        size(*database_bytes),
        size(*needed_bytes),
    )
}

fn describe_outcome(outcome: &RollbackOutcome, settings: &RollbackSettings<'_>) -> String {
    let dir = settings.data_dir.display();
    match outcome {
        RollbackOutcome::Unchanged => format!("{dir} already belongs to etcd. Nothing was changed.\n"),
        _ if settings.is_dry_run => format!("{dir} can be rolled back. Nothing was changed.\n"),
        RollbackOutcome::ImportUndone => format!(
            "Kontiki had not used the data in {dir}, so etcd has its own files back. Start the etcd that ran before.\n"
        ),
        RollbackOutcome::Converted(kept) => {
            let count = counted(kept.len() as u64, "folder");
            let mut text = format!(
                "etcd can now start on {dir}. Kontiki's files are kept in {count}, which you can delete when \
                 the etcd cluster is healthy:\n"
            );
            kept.iter()
                .for_each(|path| writeln!(text, "  {}", path.display()).expect("a string has no limit"));
            text
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::parse_line;
    use crate::{Command, migrate};

    #[test]
    fn own_options_may_precede_the_flags_of_the_server() {
        let args = match parse_line("migrate rollback --etcd-version 3.6 --dry-run --name a") {
            Ok(Command::Migrate(migrate::Command::Rollback(args))) => args,
            other => panic!("{other:?}"),
        };
        assert_eq!((args.etcd_version, args.dry_run), (Some(EtcdVersion::V3_6), true));
        assert_eq!(args.flags, ["--name", "a"]);
    }

    #[test]
    fn own_options_may_follow_the_flags_of_the_server() {
        for line in [
            "/data --etcd-version v3.6.18 --name a --dry-run",
            "--data-dir /data --dry-run --name a --etcd-version=3.6",
        ] {
            let flags = line.split(' ').map(OsString::from).collect();
            let args = RollbackArgs { etcd_version: None, dry_run: false, flags }.separate().unwrap();
            assert_eq!((args.etcd_version, args.dry_run), (Some(EtcdVersion::V3_6), true), "{line}");
            assert_eq!(args.flags, ["--data-dir", "/data", "--name", "a"], "{line}");
        }
        assert!(["3.5", "3", "3.60", ""].iter().all(|text| parse_version(text).is_err()));
    }
}
