//! Says which Services may come back with an address or a node port that another Service has taken.
//!
//! kube-apiserver allocates both when a Service is created or changed, and an undo bypasses it. The check compares only
//! revisions, so that it also works on encrypted objects.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::advice::Remarks;
use super::cluster_history::{Cluster, is_denied};
use super::error::UndoError;
use super::plan::{Action, Step};
use super::reading::Reading;
use crate::output::printable;

/// Returns the remarks about the Services among `steps`. The keys of Kubernetes begin with `root`.
pub(super) async fn check(
    cluster: &mut Cluster<'_>,
    reading: &Reading,
    root: &str,
    steps: &[Step],
) -> Result<Remarks, UndoError> {
    let (prefix, mut remarks) = (format!("{root}services/specs/"), Remarks::default());
    let services = || steps.iter().filter(|step| step.key.starts_with(prefix.as_bytes()));
    let restored: BTreeMap<&Bytes, i64> = services()
        .filter(|step| step.action.puts())
        .filter_map(|step| Some((&step.key, step.saved?.create_revision)))
        .collect();
    if restored.is_empty() {
        return Ok(remarks);
    }
    // These Services will have their wanted versions, or be gone.
    let settled: BTreeSet<&Bytes> = services()
        .filter(|step| step.action.puts() || matches!(step.action, Action::KeepEqual | Action::Delete))
        .map(|step| &step.key)
        .collect();
    let since = last_held(reading, &restored);
    match cluster.keys_written_after(prefix.as_bytes(), since, settled.len() + 1).await {
        Ok(keys) => {
            if let Some(other) = keys.iter().find(|key| !settled.contains(key)) {
                let names: String = restored.keys().map(|key| format!("\n  {}", printable(key))).collect();
                remarks.omissions.add(format!(
                    "These Services get their old addresses and node ports, which a Service that has been created or \
                     changed since may have taken, such as {}:{names}\nCompare them in `kubectl get services \
                     --all-namespaces`. If two have the same, delete one and create it again.",
                    printable(other)
                ));
            }
        }
        Err(error) if is_denied(&error) => remarks.warnings.push(format!(
            "The command cannot check whether another Service has taken an address, because the user may not read \
             {prefix}."
        )),
        Err(error) => return Err(error.into()),
    }
    Ok(remarks)
}

/// Returns the last revision at which all `restored` Services are known to have held their addresses. Each is given
/// with the revision of its creation.
fn last_held(reading: &Reading, restored: &BTreeMap<&Bytes, i64>) -> i64 {
    let first_deletion = reading.saved.deletions.iter().find(|(_, deletion)| {
        let mut deleted = deletion.keys.iter();
        deleted
            .any(|(key, version)| version.is_some_and(|old| restored.get(key) == Some(&old.create_revision)))
    });
    reading.point.or(first_deletion.map(|(revision, _)| *revision)).unwrap_or(reading.last_revision)
}
