//! The description of a published store version that is passed to other threads.
//!
//! The pager publishes the root page of each version together with a [`Tag`] of seven 64-bit words. This module
//! defines what the store puts in those words, which is everything that a frontend thread needs in order to
//! read the version.

use storage::pager::{Tag, Version};

use crate::mvcc::index::Root;
use crate::mvcc::store::StoreState;
use crate::types::{Revision, Seq};

/// One published version of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Published {
    /// The root of the index.
    pub root: Root,
    /// The current revision and the compaction revision.
    pub state: StoreState,
    /// The sequence number of the first history record that is not part of this version.
    pub next_seq: Seq,
    /// Identifies the users and roles of this version. It increases, wrapping around, whenever they change.
    pub auth_generation: u32,
    /// The Raft term of the last entry that this version includes.
    pub term: u64,
}

impl Published {
    /// The version of a store that has never been written.
    pub(crate) const EMPTY: Published = Published {
        root: Root::EMPTY,
        state: StoreState::INITIAL,
        next_seq: Seq(1),
        auth_generation: 0,
        term: 0,
    };

    /// Encodes every field except the root page number, which the pager publishes separately.
    pub(crate) fn tag(&self) -> Tag {
        [
            u64::from(self.auth_generation) << 32 | u64::from(self.root.height),
            self.root.live,
            self.root.entries,
            self.state.revision.0 as u64,
            self.state.compacted.0 as u64,
            self.next_seq.0,
            self.term,
        ]
    }

    /// Decodes a version that was published with [`Published::tag`].
    pub(crate) fn of(version: &Version) -> Published {
        let Some(page) = version.root else { return Published::EMPTY };
        let [generation_and_height, live, entries, revision, compacted, next_seq, term] = version.tag;
        Published {
            root: Root { page, height: generation_and_height as u32, live, entries },
            state: StoreState { revision: Revision(revision as i64), compacted: Revision(compacted as i64) },
            next_seq: Seq(next_seq),
            auth_generation: (generation_and_height >> 32) as u32,
            term,
        }
    }
}
