//! `kontiki check-config`: validates the server's flags or configuration file without starting a server.
//!
//! The server's own code reads and checks the configuration. This module only presents the result.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::UNIX_EPOCH;

use clap::Args;
use datadir::DirState;
use server::checks::{DryRun, dry_run};
use server::config::{Config, Loaded};
use server::lifecycle::load_config;
use server::telemetry::logging::{Logger, OpenError, Options, redact_urls};

use crate::exit::success_if;
use crate::output::{note, print_report, printable};

pub(crate) const EXAMPLES: &str = "\
Examples:
  kontiki check-config --config-file /etc/kontiki/kontiki.yaml
  kontiki check-config --name m1 --data-dir /var/lib/kontiki/data";

const FORCE_WARNING: &str =
    "--force-new-cluster removes all other members at every start, unless they have a leader";

#[derive(Debug, Args)]
pub(crate) struct CheckConfigArgs {
    /// The flags with which the server would be started
    #[arg(value_name = "SERVER FLAGS", allow_hyphen_values = true, trailing_var_arg = true)]
    flags: Vec<OsString>,
}

/// The reason why the check did not pass.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckConfigError {
    #[error("a server would not start: {0}")]
    Invalid(String),
    #[error("{0}")]
    Log(OpenError),
}

pub(crate) fn run(args: CheckConfigArgs) -> Result<ExitCode, CheckConfigError> {
    let config = match load_config([vec!["kontiki".into()], args.flags].concat()) {
        Loaded::Serve(config) => config,
        Loaded::Failed(failure, _) => return Err(CheckConfigError::Invalid(failure.cause())),
        Loaded::EarlyExit(exit) if exit.code == 0 => return Ok(success_if(print_report(exit.stdout))),
        Loaded::EarlyExit(exit) => return Ok(exit.print()),
        Loaded::Help => {
            return Ok(success_if(print_report(format_args!("{}\n", server::config::flags::help_text()))));
        }
    };
    let log = Logger::open(&Options::for_terminal()).map_err(CheckConfigError::Log)?;
    let checked = dry_run(&config, &log);
    log.flush();
    let found = checked.map_err(|failure| CheckConfigError::Invalid(failure.cause()))?;
    let is_printed = print_report(summary(&config, &found));
    let mut problems = config.open_port_warnings.clone();
    problems.extend(found.certificate_problems.iter().map(ToString::to_string));
    for problem in &problems {
        note(format_args!("error: {}", printable(problem.as_bytes())));
    }
    Ok(success_if(is_printed && problems.is_empty()))
}

fn summary(config: &Config, found: &DryRun) -> String {
    let start = match &found.state {
        DirState::Initialized(identity) => {
            format!("Restarts member {:x} of cluster {:x}", identity.member_id, identity.cluster_id)
        }
        DirState::Etcd => "Imports the data of an etcd member".to_owned(),
        _ if found.may_found => "Creates a member of a new cluster".to_owned(),
        _ if !config.join_urls.is_empty() => {
            format!("Joins the cluster at {}", redact_urls(&net::gocompat::url::join(&config.join_urls)))
        }
        _ => "Joins an existing cluster".to_owned(),
    };
    let urls = |urls| redact_urls(&net::gocompat::url::join(urls)).into_owned();
    let rows = [
        ("Name", config.name.clone()),
        ("Clients", urls(&config.listen_client_urls)),
        ("Peers", urls(&config.listen_peer_urls)),
        ("Data directory", config.data_dir.display().to_string()),
        ("Next start", start),
    ];
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let expiry = found.first_expiry.as_ref().map(|expiry| ("Next expiry", expiry.describe(now)));
    let warning = config.force_new_cluster.then(|| ("Warning", FORCE_WARNING.to_owned()));
    let line = |(label, value): (&str, String)| format!("  {label:<16}{}\n", printable(value.as_bytes()));
    let rows: String = rows.into_iter().chain(warning).chain(expiry).map(line).collect();
    let verdict = if !config.open_port_warnings.is_empty() {
        "A server would start, but would not check certificates as its settings demand."
    } else if found.certificate_problems.is_empty() {
        "The configuration is valid."
    } else {
        "A server would start, but its TLS connections would fail."
    };
    format!(
        "{verdict}\n\n{rows}\n\
         This command did not try the ports, the other members, the I/O backend or the stored data.\n"
    )
}
