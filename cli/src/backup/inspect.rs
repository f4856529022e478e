//! `kontiki backup list`, and the flags that it shares with `kontiki backup verify`.

use std::process::ExitCode;

use ::backup::ChainSummary;
use clap::Args;
use serde_json::json;

use super::{BackupError, IdentityArgs, print};
use crate::exit;
use crate::output::{Format, OutputArgs, printable, size, table};

#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    /// Directory or s3://BUCKET/PREFIX that holds the backup
    #[arg(long, value_name = "URL")]
    pub(super) from: String,

    #[command(flatten)]
    pub(super) identities: IdentityArgs,

    #[command(flatten)]
    pub(super) output: OutputArgs,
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
