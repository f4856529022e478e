//! Removes a chain at the request of the operator, given evidence that nothing writes it and that a backup remains.

use storage::shell;

use crate::ReportProgress;
use crate::catalog::{Chain, SegmentName, SnapshotName, removal_path};
use crate::deletion::Evidence;
use crate::error::Error;
use crate::inspect::check_snapshot;
use crate::target::Target;
use crate::time::Time;
use crate::timeline;

/// The removal of a chain that has been checked, and waits for the operator's confirmation.
#[derive(Debug)]
pub struct Removal<'a> {
    target: &'a Target,
    chain: Chain,
    /// Another chain, and its newest intact snapshot. It is `None` if `chain` has no snapshot to lose.
    remaining: Option<(Chain, SnapshotName)>,
}

impl<'a> Removal<'a> {
    /// Checks that chain `number` may be removed. This reads a whole snapshot of another chain. If that is encrypted
    /// and the target has no identities, only its checksum is verified.
    ///
    /// # Errors
    ///
    /// Fails if the chain does not exist or cannot be read, if a process may still be writing it, if no other chain has
    /// an intact snapshot, if only an empty store would remain, or if the target fails.
    pub async fn prepare(
        target: &'a Target,
        number: u32,
        progress: ReportProgress<'_>,
    ) -> Result<Removal<'a>, Error> {
        let mut others = target.chains().await?;
        others.retain(|chain| !chain.is_empty());
        let index =
            others.iter().position(|chain| chain.number == number).ok_or(Error::NoSuchChain(number))?;
        let chain = others.remove(index);
        // Only its end shows which cluster a chain records and how far. An interrupted removal has seen that.
        if !chain.end.is_some_and(|end| end.is_last) && chain.removed_revision.is_none() {
            let reason = chain.read_error.unwrap_or_else(|| "its last segment is damaged or missing".into());
            return Err(Error::UnreadableChain(number, reason));
        }
        let remaining = if chain.snapshots.is_empty() {
            None
        } else {
            Some(find_intact(target, &others, &chain, progress).await?)
        };
        if index == others.len() && may_have_writer(target, &chain).await? {
            return Err(Error::ChainInUse(number));
        }
        Ok(Removal { target, chain, remaining })
    }

    /// Says what would be lost and what would remain.
    pub fn describe(&self) -> String {
        let mut text = format!("Chain {} will be deleted: {}.", self.chain.number, self.chain.describe());
        if let Some((other, SnapshotName { chain, revision, time, .. })) = &self.remaining {
            text += &format!(
                "\nChain {chain} remains, with an intact snapshot of revision {revision} at {time}. Its later changes \
                 have not been checked; `kontiki backup verify` does that."
            );
            if timeline::of(other) != timeline::of(&self.chain) {
                text += &format!(
                    "\nThe store may have been emptied or replaced between them, so the data may exist nowhere else. To \
                     keep its last state, first run `kontiki backup restore --from {} --chain {} --snapshot-file NEW_FILE`.",
                    shell::word(self.target.url()),
                    self.chain.number
                );
            }
        }
        text
    }

    /// Deletes the snapshots and segments of the chain, and passes a description of each deletion to `log`.
    ///
    /// An empty object remains. It records the last revision, which later restores must stay above, and keeps the
    /// number from being used again. A removal that was interrupted can be repeated.
    ///
    /// # Errors
    ///
    /// Fails if the chain has grown or the remaining one has gone since [`Removal::prepare`], or if the target fails.
    pub async fn execute(self, log: &dyn Fn(&str)) -> Result<(), Error> {
        let Removal { target, chain, remaining } = self;
        let chains = target.listed_chains().await?;
        let current = |earlier: &Chain| chains.iter().find(|chain| chain.number == earlier.number);
        let has_grown = |now: &Chain| {
            now.segments.last() > chain.segments.last() || now.snapshots.last() > chain.snapshots.last()
        };
        if current(&chain).is_some_and(has_grown) {
            return Err(Error::ChainInUse(chain.number));
        }
        if remaining.is_some_and(|(remaining, _)| !current(&remaining).is_some_and(is_backup)) {
            return Err(Error::OnlyBackup(chain.number));
        }
        target.put_new(&removal_path(chain.number, chain.highest_revision()), Default::default()).await?;
        let snapshots = chain.snapshots.iter().map(SnapshotName::path);
        let paths: Vec<String> = snapshots.chain(chain.segments.iter().map(SegmentName::path)).collect();
        target.remove(&paths, Evidence::Operator, log).await
    }
}

/// Returns whether `chain` has a snapshot, and its removal has not begun.
fn is_backup(chain: &Chain) -> bool {
    !chain.snapshots.is_empty() && chain.removed_revision.is_none()
}

async fn may_have_writer(target: &Target, chain: &Chain) -> Result<bool, Error> {
    let Some(&last) = chain.segments.last() else { return Ok(false) };
    Ok(target.header(last).await?.may_have_writer(Time::now()))
}

/// Returns whether the store of `chain` has ever been written to. An empty store is at revision 1.
fn has_data(chain: &Chain) -> bool {
    chain.highest_revision() > 1
}

/// Returns the newest intact snapshot of `chains` with its chain, or the reason why `removed` must stay.
async fn find_intact(
    target: &Target,
    chains: &[Chain],
    removed: &Chain,
    progress: ReportProgress<'_>,
) -> Result<(Chain, SnapshotName), Error> {
    let (mut failure, mut empty) = (None, None);
    for chain in chains.iter().rev().filter(|chain| is_backup(chain)) {
        if has_data(removed) && !has_data(chain) {
            empty = empty.or(Some(chain.number));
            continue;
        }
        for name in chain.snapshots.iter().rev() {
            let report = |done| progress("Checking the backup that remains", done, name.size_bytes);
            let result = if name.is_encrypted && !target.has_identities() {
                target.check_stored(name, report).await
            } else {
                check_snapshot(target, name, report).await
            };
            match result {
                Ok(()) => return Ok((chain.clone(), *name)),
                Err(error @ (Error::Damaged { .. } | Error::Target { .. })) => {
                    failure = failure.or(Some(error))
                }
                Err(error) => return Err(error),
            }
        }
    }
    Err(match (failure, empty) {
        (Some(cause), _) => Error::OnlyIntactBackup(removed.number, Box::new(cause)),
        (None, Some(empty)) => Error::OnlyBackupWithData(removed.number, empty),
        (None, None) => Error::OnlyBackup(removed.number),
    })
}
