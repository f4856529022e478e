//! The kinds of scan: reads that may visit too many keys to finish in one event-loop iteration.
//!
//! This module advances one scan by one slice. The dispatcher's `Reads` component decides which scan runs.

use std::time::Instant;

use engine::apply::ReadTxn;
use engine::mvcc::hash::{HashTask, KvHash};
use engine::mvcc::range::{Progress, RangeTask};
use engine::replica::view::ReadStore;
use engine::response::Response;
use engine::snapshot::bbolt::LeaseCopy;
use engine::types::Revision;
use storage::sched::Budget;

use super::header::{Header, HeaderIds};
use super::lease::scans::{LeaseKeyScan, LeaseListScan};
use super::maintenance::{self, snapshot::Snapshot};
use super::{HandlerStop, Reply, replica_of};
use crate::version::EtcdVersion;

/// The work that a scan performs, and its progress.
///
/// A scan of one revision keeps the [`HeaderIds`] from its start, because the member may apply a later term meanwhile.
#[derive(Debug)]
pub enum ScanKind {
    /// A range over several keys.
    Range(Box<RangeTask>, HeaderIds),
    /// A read-only transaction.
    Txn(Box<ReadTxn>, HeaderIds),
    /// A hash of all keys, and the encoder of the response to `Hash` or to `HashKV`.
    Hash(Box<HashTask>, HeaderIds, fn(Header, KvHash) -> Vec<u8>),
    /// Copying the leases for a snapshot whose messages report this version.
    SnapshotLeases(Box<LeaseCopy>, EtcdVersion),
    /// Computing the size of a snapshot before it is sent. The snapshot is taken out by the last slice.
    SnapshotSize(Option<Box<Snapshot>>),
    /// Listing the keys attached to a lease.
    LeaseKeys(Box<LeaseKeyScan>),
    /// Listing all leases.
    Leases(Box<LeaseListScan>),
}

/// The result of one slice.
#[derive(Debug)]
pub enum Slice {
    /// The budget is used up.
    More,
    /// The call continues with another scan.
    Next(ScanKind),
    /// The scan has computed the response.
    Done(Reply),
}

impl ScanKind {
    /// Returns the revision that must stay pinned while the scan runs, if it reads an old one.
    pub fn pinned_revision(&self) -> Option<Revision> {
        match self {
            ScanKind::Range(range, _) => Some(range.pinned()),
            ScanKind::Txn(txn, _) => Some(txn.pinned()),
            ScanKind::Hash(task, ..) => Some(task.pin()),
            ScanKind::SnapshotSize(snapshot) => snapshot.as_ref().map(|snapshot| snapshot.pinned_revision()),
            ScanKind::SnapshotLeases(..) | ScanKind::LeaseKeys(_) | ScanKind::Leases(_) => None,
        }
    }

    /// Returns an estimate of the memory that the scan has collected for its response, in bytes.
    pub fn held_bytes(&self) -> usize {
        match self {
            ScanKind::Range(range, _) => range.held_bytes(),
            ScanKind::Txn(txn, _) => txn.held_bytes(),
            ScanKind::Hash(task, ..) => task.held_bytes(),
            ScanKind::SnapshotLeases(copy, _) => copy.held_bytes(),
            ScanKind::SnapshotSize(snapshot) => snapshot.as_ref().map_or(0, |snapshot| snapshot.held_bytes()),
            ScanKind::LeaseKeys(listing) => listing.held_bytes(),
            ScanKind::Leases(listing) => listing.held_bytes(),
        }
    }

    /// Continues the scan until it is complete or `budget` is used up.
    ///
    /// # Errors
    ///
    /// Returns the error with which the call fails, or a cache miss. The scan can continue after a cache
    /// miss.
    pub fn advance(
        &mut self,
        now: Instant,
        store: &mut impl ReadStore,
        budget: &mut Budget,
    ) -> Result<Slice, HandlerStop> {
        let progress = match self {
            ScanKind::Range(range, ids) => range
                .advance(&store.view(), budget)?
                .map(|range| Reply::Scanned(Response::Range(range), *ids)),
            ScanKind::Txn(txn, ids) => txn.advance(&store.view(), budget)?.map(|response| {
                response.map_or_else(Reply::from, |response| Reply::Scanned(Response::Txn(response), *ids))
            }),
            ScanKind::Hash(task, ids, encode) => {
                let header = ids.at(task.current());
                let hashed = task.advance(&store.view(), budget)?;
                hashed.map(|hash| Reply::Message(encode(header, hash)))
            }
            ScanKind::SnapshotLeases(copy, version) => {
                let replica = replica_of(store)?;
                let Progress::Done(leases) = copy.advance(replica.store(), budget)? else {
                    return Ok(Slice::More);
                };
                let snapshot = maintenance::snapshot_of(replica, leases, *version);
                return Ok(Slice::Next(ScanKind::SnapshotSize(Some(Box::new(snapshot)))));
            }
            ScanKind::SnapshotSize(slot) => {
                const TAKEN: &str = "a complete scan is not advanced again";
                // Only sending counts as maintenance, because the client sees no progress before that.
                let sized = slot.as_mut().expect(TAKEN).compute_size(&store.view(), budget)?;
                sized.map(|()| Reply::Snapshot(slot.take().expect(TAKEN)))
            }
            ScanKind::LeaseKeys(listing) => {
                listing.advance(now, replica_of(store)?, budget)?.map(Reply::Message)
            }
            ScanKind::Leases(listing) => listing.advance(replica_of(store)?, budget)?.map(Reply::Message),
        };
        Ok(match progress {
            Progress::More => Slice::More,
            Progress::Done(reply) => Slice::Done(reply),
        })
    }
}
