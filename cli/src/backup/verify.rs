//! `kontiki backup verify`, which reads a whole backup, and can compare its newest point with the cluster.

use std::process::ExitCode;

use ::backup::{Comparison, Verification};
use clap::builder::Resettable;
use clap::{Arg, Args};
use serde_json::json;

use super::inspect::InspectArgs;
use super::{BackupError, describe_undecrypted, print, show_progress};
use crate::connection::ConnectionArgs;
use crate::exit::PARTIAL;
use crate::output::{Format, printable};

pub(super) const EXAMPLES: &str = "\
Examples:
  kontiki backup verify --from s3://backups/kontiki
  kontiki backup verify --from s3://backups/kontiki --endpoints 10.0.0.1:2379";

const NOT_COMPARED: &str = "No cluster was compared with the backup, because --endpoints was not given.";

#[derive(Debug, Args)]
#[command(mut_arg("endpoints", only_as_flag))]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    backup: InspectArgs,

    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Removes the variable and the default of `--endpoints`. A backup must be verifiable while its cluster is down, also in
/// a shell that is set up for etcdctl.
fn only_as_flag(endpoints: Arg) -> Arg {
    endpoints
        .env(Resettable::Reset)
        .default_value(Resettable::Reset)
        .help_heading(None)
        .help("Compare the backup with the cluster that has these client URLs, separated by commas")
}

pub(super) fn run(VerifyArgs { backup, connection }: &VerifyArgs) -> Result<ExitCode, BackupError> {
    let target = backup.identities.open(&backup.from)?;
    let client = (!connection.endpoints.is_empty()).then(|| connection.client()).transpose()?;
    let report = client::block_on(::backup::verify(&target, &mut show_progress()))?;
    let compared = client
        .filter(|_| report.chain_without_snapshot.is_none())
        .map(|client| client::block_on(::backup::compare(&target, &client, &mut show_progress())))
        .transpose();
    // What has been found in the objects is printed also if the comparison has failed.
    let comparison = compared.as_ref().ok().and_then(Option::as_ref);
    let (status, verdict) = verdict(&report, comparison);
    match backup.output.format {
        Format::Json => {
            let mut document = json!(report);
            document["comparison"] = json!(comparison);
            print(document)?;
        }
        Format::Table => {
            let mut lines = describe_undecrypted(&report.undecrypted);
            lines.extend(report.problems.iter().map(|problem| printable(problem.as_bytes())));
            let Verification { snapshots, segments, .. } = report;
            lines.push(format!("Intact snapshots: {snapshots}. Intact segments of changes: {segments}."));
            lines.extend(connection.endpoints.is_empty().then(|| NOT_COMPARED.to_owned()));
            lines.extend(comparison.into_iter().flat_map(describe));
            lines.extend(compared.is_ok().then(|| verdict.to_owned()));
            print(lines.join("\n"))?;
        }
    }
    compared?;
    Ok(ExitCode::from(status))
}

/// Returns the lines that say what has been compared, and with which result.
fn describe(comparison: &Comparison) -> Vec<String> {
    let Comparison {
        chain, revision, cluster_id, cluster_revision, keys, equal_keys, different_keys, ..
    } = comparison;
    let endpoint = printable(comparison.endpoint.as_bytes());
    let mut lines = vec![format!("Rebuilt revision {revision} of chain {chain}. Keys: {keys}.")];
    lines.extend(
        comparison.warnings.iter().map(|warning| format!("warning: {}", printable(warning.as_bytes()))),
    );
    if !comparison.is_compacted || equal_keys + different_keys > 0 {
        lines.extend([
            format!("Compared the keys, their values, revisions and lease IDs with cluster {cluster_id} at {endpoint}."),
            "Earlier versions, the TTLs of leases, users and roles were not compared.".to_owned(),
            format!("Equal keys: {equal_keys}. Different keys: {different_keys}."),
        ]);
    }
    lines.extend(comparison.differences.iter().map(|difference| format!("  {difference}")));
    lines.push(format!("The cluster is now at revision {cluster_revision}."));
    lines
}

/// Returns the exit status, and the sentences that explain it. The worst finding decides.
fn verdict(report: &Verification, comparison: Option<&Comparison>) -> (u8, &'static str) {
    let holds = |condition: fn(&Comparison) -> bool| comparison.is_some_and(condition);
    if holds(|comparison| comparison.different_keys > 0) {
        let text = "The backup differs from the cluster. Keep it, check with `etcdctl endpoint hashkv --cluster` that \
                    the members agree, and start a backup to a new target.";
        (1, text)
    } else if !report.problems.is_empty() {
        (1, "The backup is damaged. Restores that need none of these objects still work.")
    } else if report.chain_without_snapshot.is_some() {
        let text = "No damage was found, but the newest chain has no snapshot yet, so its revisions cannot be restored.";
        (PARTIAL, text)
    } else if holds(|comparison| comparison.is_compacted) {
        let text = "No damage was found, but the comparison is impossible, because the cluster has compacted the \
                    newest revision of the backup. Check that `kontiki backup run` is running, and try again.";
        (PARTIAL, text)
    } else if holds(|comparison| comparison.is_restore_partial) {
        (PARTIAL, "The keys match the cluster, but a restore may be incomplete, as the warning above says.")
    } else if !report.undecrypted.is_empty() {
        (PARTIAL, "The backup is only partly verified. No damage was found.")
    } else if comparison.is_some() {
        (0, "The backup is intact, and its newest point matches the cluster.")
    } else {
        (0, "The backup is intact.")
    }
}
