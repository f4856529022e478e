//! `kontiki backup restore --into-cluster`, which writes some keys of a backup to a running cluster.
//!
//! The command reads the keys of a `selection` from both sides, shows a `plan`, and has `write` send it in
//! `batches`, for as long as the `quotas` of the members leave `room`. Each write is conditional on the revision that
//! its key had when the plan was made. Nothing else depends on the state of the cluster at that time, so the question
//! may stay open across compactions and restarts. The command keeps no state either: after an interruption, another
//! run finds the differences that remain.

mod batches;
mod plan;
mod quotas;
mod room;
mod selection;
mod write;

use std::collections::BTreeMap;
use std::fs::File;
use std::process::ExitCode;

use ::backup::{Error, Rebuilt, SavedKeys};
use bytes::Bytes;
use clap::Args;
use client::{Client, Connection};
use net::pb::etcdserverpb::{RangeRequest, RangeResponse};
use net::pb::mvccpb::KeyValue;

use self::plan::{Action, LiveKey, Options, Step};
use self::quotas::{QuotaError, Quotas};
use self::selection::{OTHER_DESTINATIONS, Selection};
use self::write::{StopCause, Tally};
use crate::backup::{BackupError, print, show_progress};
use crate::cluster::{self, CommandError};
use crate::connection::ConnectionArgs;
use crate::exit::{self, PARTIAL};
use crate::kubernetes::is_terminating_container;
use crate::kv::Pages;
use crate::output::{counted, note, printable, size};

/// The number of keys that are listed for each action, except in a dry run.
const LISTED_KEYS_MAX: usize = 20;

#[derive(Debug, Args)]
#[command(next_help_heading = "Restore into a running cluster")]
pub(crate) struct IntoClusterArgs {
    /// Write the selected keys to the cluster at --endpoints, instead of creating a data directory
    #[arg(long, requires = "selected", conflicts_with_all = OTHER_DESTINATIONS)]
    pub(crate) into_cluster: bool,

    #[command(flatten)]
    selection: Selection,

    #[command(flatten)]
    options: Options,

    #[command(flatten)]
    connection: ConnectionArgs,
}

/// The reason why keys were not restored.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IntoClusterError {
    #[error(
        "the endpoints belong to cluster {live:x}, but the backup is of {}. Check --from and --endpoints. If the \
         cluster has been restored since, or if you mean to copy the keys, add --allow-other-cluster",
        .saved.map_or("an unknown cluster".to_owned(), |id| format!("cluster {id:x}"))
    )]
    OtherCluster { saved: Option<u64>, live: u64 },
    #[error("the endpoints now lead to another cluster, {0:x}, so nothing was written. Check --endpoints")]
    ClusterChanged(u64),
    #[error(
        "nothing was written, because no key at revision {revision} matches {}. Check the spelling, or choose \
         another point with --to-time or --to-revision. `kontiki history KEY --from URL` shows when a key existed",
        .flags.join(" or ")
    )]
    Unmatched { flags: Vec<String>, revision: i64 },
    #[error(
        "the backup may lack writes from before that time, and this restore would undo them. Find the revision \
         with `kontiki history KEY --from URL` and give --to-revision, or restore with --only-missing"
    )]
    UncertainTime,
    #[error(
        "nothing was written, because the newest state cannot be restored. To write the older one, give \
         --chain {chain} --to-revision {revision}"
    )]
    Outdated { chain: u32, revision: i64 },
    #[error(
        "{0} was already terminating at that point, so Kubernetes would delete it again with all its objects. \
         Choose a point before the deletion began; `kontiki history {0} --from URL` shows its versions"
    )]
    Terminating(String),
    #[error(transparent)]
    Quota(#[from] QuotaError),
    #[error(
        "the NOSPACE alarm is active, so the cluster would reject the keys. Run `kontiki status` to see what to do"
    )]
    Alarm,
    #[error(
        "{cause}\nThe restore has stopped after {written} of {total} keys. {}Run the command again to see what \
         remains, and to write it.",
        if *unknown == 0 { String::new() } else { format!("Another {unknown} may or may not have been written. ") }
    )]
    Stopped { cause: Box<StopCause>, written: u64, unknown: u64, total: u64 },
    #[error(
        "the restore has left out {}, as listed above. Another run would replace a key that has changed, so look \
         at it with `kontiki history` first",
        counted(*left_out, "key")
    )]
    Incomplete { written: u64, left_out: u64 },
    #[error(
        "the restore skips {} with a lease, as listed above. Only the owner of such a key can write it again; \
         `kontiki history KEY --from URL` shows its value",
        counted(*skipped, "key")
    )]
    Skipped { written: u64, skipped: u64 },
}

impl IntoClusterError {
    /// Returns whether the restore has changed some keys, may have, or would without `--dry-run`.
    fn is_partial(&self) -> bool {
        match *self {
            IntoClusterError::Stopped { written, unknown, .. } => written + unknown > 0,
            IntoClusterError::Incomplete { written, .. } | IntoClusterError::Skipped { written, .. } => {
                written > 0
            }
            _ => false,
        }
    }
}

/// Runs the command. `rebuild` writes the chosen state to a file as a snapshot.
pub(crate) fn run(
    args: &IntoClusterArgs,
    rebuild: impl FnOnce(&File) -> Result<Rebuilt, BackupError>,
) -> Result<ExitCode, BackupError> {
    let mut may_lack_writes = false;
    match restore(args, |file| rebuild(file).inspect(|rebuilt| may_lack_writes = rebuilt.may_lack_writes)) {
        Err(BackupError::IntoCluster(error)) if error.is_partial() => {
            note(format_args!("error: {error}"));
            Ok(ExitCode::from(PARTIAL))
        }
        result => result.map(|()| exit::complete_if(!may_lack_writes)),
    }
}

fn restore(
    args: &IntoClusterArgs,
    rebuild: impl FnOnce(&File) -> Result<Rebuilt, BackupError>,
) -> Result<(), BackupError> {
    let IntoClusterArgs { selection, options, .. } = args;
    let client = Pages::limit_responses(args.connection.client()?);
    // Wrong connection flags are reported before the download.
    let (_, cluster_id) = client::block_on(connect(&client, selection))?;
    // The download and the question may each outlast a connection and its token.
    let reconnect = async || match connect(&client, selection).await? {
        (connection, id) if id == cluster_id => Ok(connection),
        (_, id) => Err(BackupError::from(IntoClusterError::ClusterChanged(id))),
    };

    let file = tempfile::tempfile().map_err(Error::TemporaryFile)?;
    let rebuilt = rebuild(&file)?;
    let saved = rebuilt.cluster.map(|cluster| cluster.id);
    if saved != Some(cluster_id) && !options.allow_other_cluster {
        return Err(IntoClusterError::OtherCluster { saved, live: cluster_id }.into());
    }
    if rebuilt.is_outdated {
        return Err(IntoClusterError::Outdated { chain: rebuilt.chain, revision: rebuilt.revision }.into());
    }
    let saved = SavedKeys::read(&file, selection.matcher(), &mut show_progress())?;
    drop(file);

    let steps = client::block_on(async { compare(args, &reconnect().await?, &saved).await })?;
    let flags = selection
        .unmatched(steps.iter().filter(|step| step.action != Action::KeepNew).map(|step| &step.key[..]));
    if !flags.is_empty() {
        return Err(IntoClusterError::Unmatched { flags, revision: rebuilt.revision }.into());
    }
    show(&steps, if options.dry_run { usize::MAX } else { LISTED_KEYS_MAX })?;
    let skipped = steps.iter().filter(|step| step.action == Action::SkipLeased).count() as u64;
    let steps = plan::writes(steps);
    if rebuilt.may_lack_writes && steps.iter().any(|step| step.action != Action::Create) {
        return Err(IntoClusterError::UncertainTime.into());
    }
    for step in &steps {
        if let Some(key) = &step.saved
            && is_terminating_container(&saved.value(key)?)
        {
            return Err(IntoClusterError::Terminating(printable(&step.key)).into());
        }
    }
    let keys = counted(steps.len() as u64, "key");
    if steps.iter().any(|step| selection.is_of_kubernetes(&step.key)) {
        note(
            "warning: Stop kube-controller-manager until the keys are written. Its garbage collector remembers \
             deleted owners, and may delete their restored dependents again.",
        );
    }
    if steps.is_empty() && skipped > 0 {
        return Err(IntoClusterError::Skipped { written: 0, skipped }.into());
    } else if steps.is_empty() {
        return print(
            "There is nothing to change. To get earlier values back, choose an earlier point with --to-time.",
        );
    }
    let mut quotas = client::block_on(async {
        Ok::<_, BackupError>(match options.ignore_quota {
            true => Quotas::ignored(&steps),
            false => Quotas::check(&client, cluster_id, &steps).await.map_err(IntoClusterError::Quota)?,
        })
    })?;
    if options.dry_run {
        // A real run learns of the alarm from its first transaction.
        if quotas.room.has_alarm() && steps.iter().any(|step| step.action != Action::Delete) {
            return Err(IntoClusterError::Alarm.into());
        }
        let growth = size(quotas.room.rest_bytes());
        print(format_args!("Without --dry-run, this would change {keys} and add about {growth}."))?;
        return match skipped {
            0 => Ok(()),
            _ => Err(IntoClusterError::Skipped { written: steps.len() as u64, skipped }.into()),
        };
    } else if !options.yes {
        crate::confirm::confirm(&format!("Change {keys} in cluster {cluster_id:x}?"))?;
    }
    client::block_on(async {
        let (connection, mut tally) = (reconnect().await?, Tally::default());
        quotas.connect(&client, &connection).await;
        let end = write::write(connection, &steps, &saved, &mut quotas, &mut tally).await;
        conclude(&tally, end, steps.len() as u64, skipped)
    })
}

/// Connects to a member, and returns the ID of its cluster. A read needs no permission beyond the selection.
async fn connect(client: &Client, selection: &Selection) -> Result<(Connection, u64), CommandError> {
    let mut connection = cluster::connect(client).await?;
    let request = RangeRequest { count_only: true, ..selection.first_range().request() };
    let response: RangeResponse = cluster::call(&mut connection, "/etcdserverpb.KV/Range", request).await?;
    Ok((connection, response.header.unwrap_or_default().cluster_id))
}

async fn compare(
    args: &IntoClusterArgs,
    connection: &Connection,
    saved: &SavedKeys,
) -> Result<Vec<Step>, BackupError> {
    let mut live = BTreeMap::new();
    let add = |kv: &KeyValue| {
        let value = saved.keys.get(&kv.key).map(|key| saved.value(key)).transpose()?;
        let has_saved_value = value.is_some_and(|value| value == kv.value);
        let key = LiveKey { mod_revision: kv.mod_revision, lease: kv.lease, has_saved_value };
        // A clone of the key would keep the whole response in memory.
        live.insert(Bytes::copy_from_slice(&kv.key), key);
        Ok::<_, BackupError>(())
    };
    args.selection.read_cluster(connection, add).await?;
    Ok(plan::plan(&saved.keys, &live, args.options))
}

fn show(steps: &[Step], listed_max: usize) -> Result<(), BackupError> {
    for group in steps.chunk_by(|previous, next| previous.action == next.action) {
        let ((verb, reason), keys) = (group[0].action.words(), counted(group.len() as u64, "key"));
        if group[0].action == Action::KeepEqual {
            print(format_args!("{verb} {keys} ({reason})."))?;
            continue;
        }
        print(format_args!("{verb} {keys} ({reason}):"))?;
        group
            .iter()
            .take(listed_max)
            .try_for_each(|step| print(format_args!("  {}", printable(&step.key))))?;
        if group.len() > listed_max {
            print(format_args!("  and {} more, which --dry-run lists", group.len() - listed_max))?;
        }
    }
    Ok(())
}

/// Says what has been written, and fails unless that is all `total` keys and none was `skipped`.
fn conclude(
    tally: &Tally<'_>,
    end: Result<(), StopCause>,
    total: u64,
    skipped: u64,
) -> Result<(), BackupError> {
    let &Tally { written, revisions, unknown } = tally;
    let keys = counted(written, "key");
    let printed = match revisions {
        Some((first, last)) if first == last => print(format_args!("Changed {keys} at revision {last}.")),
        Some((first, last)) => print(format_args!("Changed {keys} at revisions {first} to {last}.")),
        None => Ok(()),
    };
    if !unknown.is_empty() {
        note("The outcome of one transaction is unknown. It has changed all of these keys or none:");
        unknown.iter().for_each(|step| note(format_args!("  {}", printable(&step.key))));
    }
    let unknown = unknown.len() as u64;
    match end {
        Err(cause) => Err(IntoClusterError::Stopped { cause: cause.into(), written, unknown, total }.into()),
        Ok(()) if written < total => {
            Err(IntoClusterError::Incomplete { written, left_out: total - written }.into())
        }
        Ok(()) if skipped > 0 => Err(IntoClusterError::Skipped { written, skipped }.into()),
        Ok(()) => printed,
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::parse_line;

    #[test]
    fn no_flag_is_ignored_and_the_keys_have_no_default() {
        let is_valid = |flags: &str| parse_line(&format!("backup restore --from x {flags}")).is_ok();
        assert!(is_valid("--into-cluster --to-revision 5 --prefix a --prefix b --exact-key c"));
        assert!(is_valid("--into-cluster --prefix a"));
        for flags in ["--to-revision 5", "--to-revision 5 --prefix="] {
            assert!(!is_valid(&format!("--into-cluster {flags}")), "{flags}");
        }
        for flag in
            ["--prefix a", "--kubernetes-namespace a", "--dry-run", "--ignore-quota", "--into-cluster"]
        {
            for other in ["", "--data-dir d", "--snapshot-file f", "--auto-bump-revision"] {
                assert!(!is_valid(&format!("--to-revision 5 {flag} {other}")), "{flag} {other}");
            }
        }
    }
}
