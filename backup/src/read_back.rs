//! Remembers which snapshots a backup process has read back, and deletes old ones only on the strength of those.
//!
//! Nothing of this is stored in the target. A new process reads the snapshots again on which it relies.

use std::cell::RefCell;
use std::collections::BTreeMap;

use crate::catalog::{Chain, SnapshotName};
use crate::deletion::Evidence;
use crate::error::Error;
use crate::retention::{self, Expiry};
use crate::target::Target;
use crate::time::Time;
use crate::timeline;

pub(crate) struct ReadBack<'a> {
    target: &'a Target,
    /// Whether each snapshot that has been read was intact.
    results: RefCell<BTreeMap<SnapshotName, bool>>,
}

impl<'a> ReadBack<'a> {
    pub(crate) fn new(target: &'a Target) -> ReadBack<'a> {
        ReadBack { target, results: RefCell::default() }
    }

    pub(crate) fn is_intact(&self, name: &SnapshotName) -> bool {
        self.results.borrow().get(name) == Some(&true)
    }

    /// Reads a snapshot and compares its checksum, unless that has succeeded before.
    pub(crate) async fn check(&self, name: &SnapshotName) -> Result<(), Error> {
        if self.is_intact(name) {
            return Ok(());
        }
        let result = self.target.check_stored(name, drop).await;
        if matches!(result, Ok(()) | Err(Error::Damaged { .. })) {
            self.results.borrow_mut().insert(*name, result.is_ok());
        }
        result
    }

    /// Deletes the objects of `chains` that no restore to `window_start` or a later time needs, and passes a
    /// description of each deletion to `log`. A snapshot that cannot be read back is passed over, so that older ones
    /// stay, and its error is returned at the end.
    pub(crate) async fn delete_expired(
        &self,
        chains: &[Chain],
        window_start: Time,
        now: Time,
        log: &dyn Fn(&str),
    ) -> Result<(), Error> {
        let mut unusable: Vec<SnapshotName> = self.results.borrow().keys().copied().collect();
        unusable.retain(|name| !self.is_intact(name));
        let mut outcome = Ok(());
        for timeline in timeline::split(chains) {
            let paths = loop {
                let Expiry { paths, successors } = retention::expired(timeline, &unusable, window_start, now);
                let Some(name) = successors.into_iter().find(|name| !self.is_intact(name)) else {
                    break paths;
                };
                if let Err(error) = self.check(&name).await {
                    unusable.push(name);
                    outcome = Err(error);
                }
            };
            self.target.remove(&paths, Evidence::VerifiedSnapshot, log).await?;
        }
        outcome
    }

    /// Forgets the snapshots that are older than `current` and no longer in `chains`.
    pub(crate) fn forget_deleted(&self, chains: &[Chain], current: SnapshotName) {
        let is_listed =
            |name: &SnapshotName| chains.iter().any(|chain| chain.snapshots.binary_search(name).is_ok());
        self.results.borrow_mut().retain(|name, _| *name >= current || is_listed(name));
    }
}
