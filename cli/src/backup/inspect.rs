//! `kontiki backup list` and `kontiki backup verify`.

use std::process::ExitCode;

use ::backup::ChainSummary;
use clap::Args;
use serde_json::json;

use super::{BackupError, IdentityArgs, describe_undecrypted, print, show_progress};
use crate::exit;
use crate::output::{Format, OutputArgs, printable, size, table};

#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    /// Directory or s3://BUCKET/PREFIX that holds the backup
    #[arg(long, value_name = "URL")]
    from: String,

    #[command(flatten)]
    identities: IdentityArgs,

    #[command(flatten)]
    output: OutputArgs,
}

pub(super) fn list(args: &InspectArgs) -> Result<ExitCode, BackupError> {
    let chains = client::block_on(::backup::list(&args.identities.open(&args.from)?))?;
    if chains.is_empty() {
        return Err(BackupError::NoBackup(args.from.clone()));
    }
    match args.output.format {
        Format::Json => print(json!({ "chains": chains }))?,
        Format::Table => print(tables(&chains))?,
    }
    Ok(exit::complete_if(chains.iter().all(|chain| chain.problems.is_empty())))
}

fn tables(chains: &[ChainSummary]) -> String {
    let (mut snapshots, mut ranges) = (Vec::new(), Vec::new());
    for chain in chains {
        let (number, cluster) = (chain.chain.to_string(), chain.cluster_id.as_deref().unwrap_or("unknown"));
        for snapshot in &chain.snapshots {
            let (revision, time) = (snapshot.revision.to_string(), snapshot.time.to_string());
            snapshots.push(vec![
                number.clone(),
                revision,
                time,
                size(snapshot.size_bytes),
                snapshot.path.clone(),
            ]);
        }
        for range in &chain.restorable {
            let revisions = format!("{} to {}", range.first_revision, range.last_revision);
            let (first, last) = (range.first_time.to_string(), range.last_time.to_string());
            ranges.push(vec![number.clone(), cluster.into(), revisions, first, last]);
        }
        if chain.restorable.is_empty() {
            ranges.push(vec![number, cluster.into(), "no snapshot".into(), "-".into(), "-".into()]);
        }
    }
    let abandoned = chains.iter().filter(|chain| chain.is_abandoned).map(|ChainSummary { chain, .. }| {
        format!(
            "\nChain {chain} is the last backup of a store that has been restored, emptied or replaced. It is kept \
             until you remove it."
        )
    });
    let problems = chains.iter().flat_map(|ChainSummary { chain, problems, .. }| {
        problems.iter().map(move |problem| {
            format!("\nwarning: Chain {chain} is not shown in full: {}", printable(problem.as_bytes()))
        })
    });
    format!(
        "Snapshots:\n{}\n\nRestorable:\n{}\n\nThe backup takes {}.{}",
        table(&["CHAIN", "REVISION", "TIME", "SIZE", "FILE"], &[0, 1, 3], snapshots),
        table(&["CHAIN", "CLUSTER", "REVISIONS", "FROM", "UNTIL"], &[0], ranges),
        size(chains.iter().map(|chain| chain.size_bytes).sum()),
        abandoned.chain(problems).collect::<String>(),
    )
}

pub(super) fn verify(args: &InspectArgs) -> Result<ExitCode, BackupError> {
    let report =
        client::block_on(::backup::verify(&args.identities.open(&args.from)?, &mut show_progress()))?;
    let intact =
        format!("Intact snapshots: {}. Intact segments of changes: {}.", report.snapshots, report.segments);
    let (status, result) = match (report.problems.is_empty(), report.undecrypted.is_empty()) {
        (true, _) if report.chain_without_snapshot.is_some() => (
            ExitCode::from(exit::PARTIAL),
            "No damage was found, but the newest chain has no snapshot yet, so its revisions cannot be restored.",
        ),
        (true, true) => (ExitCode::SUCCESS, "The backup is intact."),
        (true, false) => {
            (ExitCode::from(exit::PARTIAL), "The backup is only partly verified. No damage was found.")
        }
        (false, _) => {
            (ExitCode::FAILURE, "The backup is damaged. Restores that need none of these objects still work.")
        }
    };
    match args.output.format {
        Format::Json => print(json!(report))?,
        Format::Table => {
            describe_undecrypted(&report.undecrypted).iter().try_for_each(print)?;
            report.problems.iter().try_for_each(|problem| print(printable(problem.as_bytes())))?;
            print(format_args!("{intact}\n{result}"))?;
        }
    }
    Ok(status)
}
