//! `kontiki migrate check`: predicts whether a running etcd member can be switched to Kontiki.
//!
//! The server's own code makes the checks. This module only presents the results.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Args;
use server::checks::{CheckResult, CheckStatus, check_migration};
use server::config::Loaded;
use server::lifecycle::load_config;
use server::telemetry::logging::{Logger, OpenError, Options, redact_secrets};

use crate::exit;
use crate::output::{counted, print_report, printable};

pub(super) const EXAMPLES: &str = "\
Examples:
  kontiki migrate check --config-file /etc/etcd/etcd.yaml
  kontiki migrate check --name m1 --data-dir /var/lib/etcd";

#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// The flags with which etcd is running
    #[arg(value_name = "ETCD FLAGS", allow_hyphen_values = true, trailing_var_arg = true)]
    flags: Vec<OsString>,
}

/// The logger for the warnings of the server's code could not be opened.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct LogError(OpenError);

pub(super) fn run(args: CheckArgs) -> Result<ExitCode, LogError> {
    let (mut statuses, mut is_printed) = (Vec::new(), true);
    let mut report = |result: CheckResult| {
        is_printed = is_printed && print_report(line(&result) + "\n");
        statuses.push(result.status);
    };
    match load_config([vec!["kontiki".into()], args.flags].concat()) {
        Loaded::Serve(config) => {
            let log = Logger::open(&Options::for_terminal()).map_err(LogError)?;
            check_migration(&config, &log, &mut report);
            log.flush();
        }
        Loaded::Failed(failure, _) => report(CheckResult::failed("Flags", failure.cause())),
        Loaded::EarlyExit(early) if early.code == 0 => {
            return Ok(exit::success_if(print_report(early.stdout)));
        }
        // The first line names the flag that was rejected, and the usage follows.
        Loaded::EarlyExit(exit) => {
            report(CheckResult::failed("Flags", exit.stderr.lines().next().unwrap_or_default()))
        }
        Loaded::Help => {
            return Ok(exit::success_if(print_report(format_args!(
                "{}\n",
                server::config::flags::help_text()
            ))));
        }
    }
    let (text, status) = verdict(&statuses);
    Ok(if is_printed && print_report(format_args!("\n{text}\n")) { status } else { ExitCode::FAILURE })
}

fn line(result: &CheckResult) -> String {
    let status = match result.status {
        CheckStatus::Passed => "ok",
        CheckStatus::Warning => "WARNING",
        CheckStatus::Unchecked => "UNKNOWN",
        CheckStatus::Failed => "FAILED",
    };
    format!("{status:<9}{:<16}{}", result.subject, printable(redact_secrets(&result.detail).as_bytes()))
}

/// Returns the last line of the output, and the exit status.
fn verdict(statuses: &[CheckStatus]) -> (String, ExitCode) {
    let worst = statuses.iter().copied().max().unwrap_or(CheckStatus::Passed);
    let count = |noun| counted(statuses.iter().filter(|status| **status == worst).count() as u64, noun);
    match worst {
        CheckStatus::Passed => ("This member can be switched to Kontiki.".to_owned(), ExitCode::SUCCESS),
        CheckStatus::Warning => (
            format!("This member can be switched to Kontiki, but read the {} first.", count("warning")),
            ExitCode::SUCCESS,
        ),
        CheckStatus::Unchecked => (
            format!("No check failed, but {} could not be made. Check that yourself first.", count("check")),
            ExitCode::from(exit::PARTIAL),
        ),
        CheckStatus::Failed => {
            (format!("Do not switch this cluster yet: {} failed.", count("check")), ExitCode::FAILURE)
        }
    }
}

#[cfg(test)]
mod tests {
    use CheckStatus::*;

    use super::*;

    #[test]
    fn worst_result_decides_the_exit_status() {
        for (statuses, status) in
            [([Warning, Passed], 0), ([Unchecked, Warning], 3), ([Failed, Unchecked], 1)]
        {
            assert_eq!(verdict(&statuses).1, ExitCode::from(status), "{statuses:?}");
        }
    }
}
