//! Removes a chain at the request of the operator.

use crate::catalog::{Chain, SegmentName, SnapshotName, removal_path};
use crate::error::Error;
use crate::target::Target;
use crate::time::Time;

/// Deletes the snapshots and segments of chain `number`, and passes a description of each deletion to `log`.
///
/// An empty object remains. It records the last revision, which later restores must stay above, and keeps the number
/// from being used again. A removal that was interrupted can be repeated.
///
/// # Errors
///
/// Fails if the chain does not exist, if a process may still be writing it, if it is the only one that has a
/// snapshot, or if the target fails.
pub async fn remove(target: &Target, number: u32, log: &dyn Fn(&str)) -> Result<(), Error> {
    let chains = target.chains().await?;
    let chain = chains.iter().find(|chain| chain.number == number && !chain.is_empty());
    let chain = chain.ok_or(Error::NoSuchChain(number))?;
    let has_snapshot = |chain: &&Chain| !chain.snapshots.is_empty();
    if chains.iter().filter(has_snapshot).eq([chain]) {
        return Err(Error::OnlyBackup(number));
    }
    if let Some(&last) = chain.segments.last().filter(|_| chains.last() == Some(chain))
        && target.segment(last).await.is_ok_and(|last| last.may_have_writer(Time::now()))
    {
        return Err(Error::ChainInUse(number));
    }
    target.put_new(&removal_path(number, chain.highest_revision()), Default::default()).await?;
    let snapshots = chain.snapshots.iter().map(SnapshotName::path);
    target
        .delete(&snapshots.chain(chain.segments.iter().map(SegmentName::path)).collect::<Vec<_>>(), log)
        .await
}
