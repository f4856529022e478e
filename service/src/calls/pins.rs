//! Revision pins, which keep reclaim from freeing records that a read or a response still needs.
//!
//! Scans and streamed responses span several event-loop iterations, during which their revision may be
//! compacted. Each of them holds a [`Pin`]. The event loop reports the oldest pinned revision to the replica
//! before each iteration, and the replica keeps every record that is visible at that revision or later.
//!
//! A client that stops reading loses its pins after a grace period. That period is much shorter for pins
//! that hold up the reclaim of an *urgent* compaction, which is one that a call waits for, or any
//! compaction while a NOSPACE alarm is active.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use engine::response::{OpResponse, Response, TxnResponse};
use engine::types::Revision;

/// The pinned revisions, each with its number of pins. Clones share the same table.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pins(Rc<RefCell<BTreeMap<Revision, u64>>>);

impl Pins {
    /// Pins `revision` until the returned value is dropped.
    pub(crate) fn pin(&self, revision: Revision) -> Pin {
        *self.0.borrow_mut().entry(revision).or_default() += 1;
        Pin { pins: self.clone(), revision }
    }

    /// Returns the number of pins.
    pub(crate) fn count(&self) -> u64 {
        self.0.borrow().values().sum()
    }

    /// Returns the oldest pinned revision.
    pub(crate) fn oldest(&self) -> Option<Revision> {
        self.0.borrow().keys().next().copied()
    }
}

/// Keeps one revision pinned until it is dropped.
#[derive(Debug)]
pub struct Pin {
    pins: Pins,
    revision: Revision,
}

impl Pin {
    /// Returns the pinned revision.
    pub fn revision(&self) -> Revision {
        self.revision
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut pins = self.pins.0.borrow_mut();
        let count = pins.get_mut(&self.revision).expect("a live pin has an entry in the table");
        *count -= 1;
        if *count == 0 {
            pins.remove(&self.revision);
        }
    }
}

/// Returns the revision to pin so that all records in a response stay readable. For a range, this is the
/// revision that it read. For the previous values of a write, it is the revision before the write.
pub(crate) fn revision_to_pin(response: &Response) -> Revision {
    match response {
        Response::Range(range) => range.read_at,
        Response::Put(put) => before(put.revision),
        Response::DeleteRange(deleted) => before(deleted.revision),
        Response::Txn(txn) => txn_revision_to_pin(txn),
        Response::Compact { revision }
        | Response::Alarm { revision, .. }
        | Response::LeaseGrant { revision, .. }
        | Response::LeaseRevoke { revision, .. }
        | Response::LeaseCheckpoint { revision, .. }
        | Response::Members { revision, .. }
        | Response::Auth { revision, .. } => *revision,
    }
}

fn txn_revision_to_pin(txn: &TxnResponse) -> Revision {
    // The transaction may have overwritten records that one of its own ranges returned.
    let oldest_of_txn = before(txn.revision);
    txn.ops.iter().fold(oldest_of_txn, |oldest, op| match op {
        OpResponse::Range(range) => oldest.min(range.read_at),
        OpResponse::Txn(nested) => oldest.min(txn_revision_to_pin(nested)),
        OpResponse::Put(_) | OpResponse::DeleteRange(_) => oldest,
    })
}

fn before(revision: Revision) -> Revision {
    Revision(revision.0 - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_stays_pinned_until_its_last_pin_is_dropped() {
        let pins = Pins::default();
        let pin = |revision| pins.pin(Revision(revision));
        let (a, b, c, d) = (pin(7), pin(3), pin(3), pin(9));
        let mut seen = vec![pins.oldest()];
        for pin in [b, c, a, d] {
            drop(pin);
            seen.push(pins.oldest());
        }
        assert_eq!(seen, [Some(3), Some(3), Some(7), Some(9), None].map(|oldest| oldest.map(Revision)));
    }
}
