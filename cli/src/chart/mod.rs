//! `kontiki chart`, the commands that the pods of the Helm chart run.
//!
//! `start` decides how a member starts, `prepare` is the hook that runs before Helm changes a release, and `control`
//! adds members and enables authentication. `plan` and `state` hold their decisions and do no I/O. `members` talks
//! to the cluster, and `kubernetes` to the API server. `docs/internals/helm-chart.md` explains why they are safe
//! together.

mod control;
mod error;
mod kubernetes;
mod members;
mod plan;
mod prepare;
mod start;
mod state;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use clap::Subcommand;
use tokio::signal::unix::{SignalKind, signal};

use error::ChartError;

pub(crate) const EXAMPLES: &str = "\
Example:
  kontiki chart control --statefulset kontiki";

const START_EXAMPLES: &str = "\
Example:
  kontiki chart start --name kontiki-0 --data-dir /var/lib/kontiki/data \\
    --bootstrap-file /etc/kontiki/state/bootstrap -- --listen-peer-urls https://0.0.0.0:2380";

const PREPARE_EXAMPLES: &str = "\
Example:
  kontiki chart prepare --statefulset kontiki --members 3 --volume-size 8Gi";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Wait until this pod may be a member, and then run the server.
    #[command(verbatim_doc_comment, after_help = START_EXAMPLES)]
    Start(start::StartArgs),

    /// Check a change of the release, enlarge the volumes, and remove surplus members.
    #[command(verbatim_doc_comment, after_help = PREPARE_EXAMPLES)]
    Prepare(prepare::PrepareArgs),

    /// Keep adding missing members as learners and promoting them, and enable authentication.
    #[command(verbatim_doc_comment, after_help = EXAMPLES)]
    Control(control::ControlArgs),
}

pub(crate) fn run(command: Command) -> Result<ExitCode, ChartError> {
    let work = async {
        match &command {
            Command::Start(args) => start::run(args).await,
            Command::Prepare(args) => prepare::run(args).await,
            Command::Control(args) => control::run(args).await,
        }
    };
    client::block_on(async {
        // The first process of a container ignores a signal for which it has no handler.
        let mut terminate = signal(SignalKind::terminate()).map_err(client::Error::Runtime)?;
        tokio::select! {
            result = work => result.map(|()| ExitCode::SUCCESS),
            _ = terminate.recv() => Err(ChartError::Terminated),
        }
    })
}
