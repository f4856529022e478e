//! Finds out whether kube-controller-manager was running during an undo, in which case it may delete the objects again.
//!
//! The active instance renews a Lease object every two seconds. An undo often takes less, and may itself write that
//! object, so the Lease is observed after the last write. An instance without leader election has no Lease, and stays
//! unnoticed.

use std::time::Duration;

use bytes::Bytes;

use super::advice::{Advice, Omissions};
use super::cluster_history::{Cluster, is_denied};
use super::plan::Step;
use crate::cluster::RequestError;

/// The key of the Lease, below the root of Kubernetes' keys.
const LEASE: &str = "leases/kube-system/kube-controller-manager";

/// Twice the default of `--leader-elect-retry-period`, at which the Lease is renewed.
const OBSERVATION: Duration = Duration::from_secs(4);
const POLL_COUNT: u32 = 20;

/// Returns an omission if the written `steps` include objects of Kubernetes, and the controller manager is running.
pub(super) async fn check(cluster: &mut Cluster<'_>, advice: &Advice<'_>, steps: &[Step]) -> Omissions {
    let (root, mut omissions) = (advice.selection.kubernetes_root(), Omissions::default());
    if !steps.iter().any(|step| step.action.puts() && step.key.starts_with(root.as_bytes())) {
        return omissions;
    }
    match is_renewed(cluster, format!("{root}{LEASE}").into()).await {
        Ok(true) => omissions.add_commands(
            "kube-controller-manager is running, and may delete the restored objects again. Stop it on every control \
             plane node, and look for new deletions before you start it again. To list them, run this",
            [advice.command_without_source(format_args!("{} --dry-run", advice.selection.flags()))],
        ),
        Err(error) if !is_denied(&error) => omissions.add(format!(
            "The command cannot check whether kube-controller-manager is running, which may delete the restored \
             objects again: {error}"
        )),
        _ => {}
    }
    omissions
}

async fn is_renewed(cluster: &mut Cluster<'_>, key: Bytes) -> Result<bool, RequestError> {
    let Some(first) = cluster.get(key.clone(), 0).await? else { return Ok(false) };
    for _ in 0..POLL_COUNT {
        tokio::time::sleep(OBSERVATION / POLL_COUNT).await;
        if cluster.get(key.clone(), 0).await?.is_some_and(|lease| lease.mod_revision != first.mod_revision) {
            return Ok(true);
        }
    }
    Ok(false)
}
