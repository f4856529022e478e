//! `kontiki backup restore --into-cluster`, which writes some keys of a backup to a running cluster.
//!
//! The command reads the keys of a `selection` from both sides, shows a `plan`, and writes it in `batches`. Each
//! write is conditional on the revision that its key had when the plan was made. Nothing else depends on the state of
//! the cluster at that time, so the question may stay open across compactions and restarts. The command keeps no
//! state either: after an interruption, another run finds the differences that remain.

mod batches;
mod plan;
mod selection;

use std::collections::BTreeMap;
use std::fs::File;

use ::backup::{Error, Rebuilt, SavedKeys};
use bytes::Bytes;
use clap::Args;
use client::{Client, Connection};
use net::pb::etcdserverpb::compare::{CompareTarget, TargetUnion};
use net::pb::etcdserverpb::request_op::Request;
use net::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use net::pb::mvccpb::KeyValue;

use self::batches::Batches;
use self::plan::{Action, LiveKey, Options, Step};
use self::selection::{OTHER_DESTINATIONS, Selection};
use super::{BackupError, print, show_progress};
use crate::cluster::{self, CommandError, RequestError};
use crate::connection::ConnectionArgs;
use crate::kubernetes::is_terminating_container;
use crate::kv::Pages;
use crate::output::{Progress, counted, note, printable};

/// The number of keys that are listed for each action, except in a dry run.
const LISTED_KEYS_MAX: usize = 20;

/// Parts of the errors with which a server rejects a transaction for its size.
const LIMIT_ERRORS: [&str; 3] = ["too many operations", "request is too large", "larger than max"];

#[derive(Debug, Args)]
#[command(next_help_heading = "Restore into a running cluster")]
pub(super) struct IntoClusterArgs {
    /// Write the selected keys to the cluster at --endpoints, instead of creating a data directory
    #[arg(long, requires = "selected", requires = "point", conflicts_with_all = OTHER_DESTINATIONS)]
    pub(super) into_cluster: bool,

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
        "none of the selected keys existed at revision {0}. Check their spelling, or choose another point. \
         `kontiki history KEY --from URL` shows when a key existed"
    )]
    NothingSaved(i64),
    #[error(
        "the backup may lack writes from before that time, and this restore would undo them. Find the revision \
         with `kontiki history KEY --from URL` and give --to-revision, or restore with --only-missing"
    )]
    UncertainTime,
    #[error(
        "{0} was already terminating at that point, so Kubernetes would delete it again with all its objects. \
         Choose a point before the deletion began; `kontiki history {0} --from URL` shows its versions"
    )]
    Terminating(String),
    #[error(
        "{cause}\nThe restore has stopped after {written} of {total} keys. {}Run the command again to see what \
         remains, and to write it.",
        if cause.is_rejection() { "" } else { "One more transaction may or may not have been applied. " }
    )]
    Stopped { cause: Box<RequestError>, written: u64, total: u64 },
    #[error(
        "the restore has left out {}, as listed above. Another run would replace a key that has changed, so look \
         at it with `kontiki history` first",
        counted(*.0, "key")
    )]
    Incomplete(u64),
}

/// Runs the command. `rebuild` writes the chosen state to a file as a snapshot.
pub(super) fn run(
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
    if rebuilt.cluster_id != Some(cluster_id) && !options.allow_other_cluster {
        return Err(IntoClusterError::OtherCluster { saved: rebuilt.cluster_id, live: cluster_id }.into());
    }
    let saved = SavedKeys::read(&file, selection.matcher(), &mut show_progress())?;
    drop(file);
    if saved.keys.is_empty() && !options.delete_new_keys {
        return Err(IntoClusterError::NothingSaved(rebuilt.revision).into());
    }

    let steps = client::block_on(async { compare(args, &reconnect().await?, &saved).await })?;
    show(&steps, if options.dry_run { usize::MAX } else { LISTED_KEYS_MAX })?;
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
    if steps.is_empty() {
        return print("There is nothing to change.");
    } else if options.dry_run {
        return print(format_args!("Without --dry-run, this would change {keys}."));
    } else if !options.yes {
        crate::confirm::confirm(&format!("Change {keys} in cluster {cluster_id:x}?"))?;
    }
    client::block_on(async { write(reconnect().await?, &steps, &saved).await })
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

/// Sends each transaction once. One whose outcome is unknown is not repeated, because that could create a key again
/// which another client has deleted in between.
async fn write(mut connection: Connection, steps: &[Step], saved: &SavedKeys) -> Result<(), BackupError> {
    let (mut batches, mut progress) = (Batches::new(steps), Progress::new("Writing the keys"));
    let (total, mut written, mut revisions) = (steps.len() as u64, 0, None);
    while let batch @ [_, ..] = batches.current() {
        let result = cluster::call(&mut connection, "/etcdserverpb.KV/Txn", transaction(batch, saved)?).await;
        let reason = match result {
            Ok(TxnResponse { succeeded: true, header, .. }) => {
                let revision = header.unwrap_or_default().revision;
                revisions.get_or_insert((revision, revision)).1 = revision;
                written += batch.len() as u64;
                batches.applied();
                progress.update(written, total);
                continue;
            }
            Ok(_) => "has changed meanwhile",
            Err(cause) if exceeds_a_limit(&cause) => "needs a higher --max-request-bytes on the server",
            Err(cause) => {
                return Err(IntoClusterError::Stopped { cause: cause.into(), written, total }.into());
            }
        };
        if let Some(step) = batches.rejected() {
            progress.suspend(|| note(format_args!("Left out {}, which {reason}.", printable(&step.key))));
        }
    }
    drop(progress);
    let keys = counted(written, "key");
    match revisions {
        Some((first, last)) if first == last => print(format_args!("Changed {keys} at revision {last}."))?,
        Some((first, last)) => print(format_args!("Changed {keys} at revisions {first} to {last}."))?,
        None => {}
    }
    if written == total { Ok(()) } else { Err(IntoClusterError::Incomplete(total - written).into()) }
}

fn exceeds_a_limit(failure: &RequestError) -> bool {
    failure.error.server_message().is_some_and(|text| LIMIT_ERRORS.iter().any(|part| text.contains(part)))
}

fn transaction(batch: &[Step], saved: &SavedKeys) -> Result<TxnRequest, Error> {
    let mut txn = TxnRequest::default();
    for step in batch {
        let key = step.key.clone();
        txn.compare.push(Compare {
            key: key.clone(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(step.mod_revision)),
            ..Compare::default()
        });
        let request = match step.saved.map(|key| saved.value(&key)).transpose()? {
            Some(value) => Request::RequestPut(PutRequest { key, value, ..Default::default() }),
            None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
        };
        txn.success.push(RequestOp { request: Some(request) });
    }
    Ok(txn)
}

#[cfg(test)]
mod tests {
    use crate::tests::parse_line;

    #[test]
    fn no_flag_is_ignored_and_neither_the_keys_nor_the_point_have_a_default() {
        let is_valid = |flags: &str| parse_line(&format!("backup restore --from x {flags}")).is_ok();
        assert!(is_valid("--into-cluster --to-revision 5 --prefix a --prefix b --exact-key c"));
        for flags in ["--prefix a", "--to-revision 5", "--to-revision 5 --prefix="] {
            assert!(!is_valid(&format!("--into-cluster {flags}")), "{flags}");
        }
        for flag in ["--prefix a", "--kubernetes-namespace a", "--dry-run", "--into-cluster"] {
            for other in ["", "--data-dir d", "--snapshot-file f", "--auto-bump-revision"] {
                assert!(!is_valid(&format!("--to-revision 5 {flag} {other}")), "{flag} {other}");
            }
        }
    }
}
