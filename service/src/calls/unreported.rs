//! Remembers the revisions of the writes that have taken effect after their call had failed or ended.
//!
//! No client has learnt the outcome of such a write. If it has created the key of a `Lock` or `Campaign` call, no
//! client holds the lock through it, and the call may delete that key.

use std::collections::VecDeque;

use engine::response::{OpResponse, TxnResponse};
use engine::types::Revision;

/// The number of revisions that are kept. It is ten times the number of writes that a member has in flight.
const REVISIONS_MAX: usize = 1 << 16;

/// The newest revisions that this member has written without reporting them to their caller.
#[derive(Debug, Default)]
pub(crate) struct UnreportedRevisions(VecDeque<Revision>);

impl UnreportedRevisions {
    pub(crate) fn insert(&mut self, revision: Revision) {
        if self.0.len() == REVISIONS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(revision);
    }

    /// Records the revision of a transaction whose call has ended, if it begins with a put as that of a contender does.
    /// The revision of a transaction that writes nothing belongs to another call.
    pub(crate) fn on_dropped(&mut self, response: &TxnResponse) {
        if let Some(OpResponse::Put(_)) = response.ops.first() {
            self.insert(response.revision);
        }
    }

    pub(crate) fn contains(&self, revision: Revision) -> bool {
        self.0.contains(&revision)
    }
}
