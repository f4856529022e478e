//! What goes with a published version, in the words that its root travels with: enough to read it on any core.

use crate::mvcc::index::Root;
use crate::mvcc::store::State;
use crate::pager::{Tag, Version};
use crate::types::{Revision, Seq};

/// A published version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Published {
    /// The tree.
    pub root: Root,
    /// Its revisions.
    pub state: State,
    /// Records of the history below this belong to it.
    pub next_seq: Seq,
}

impl Published {
    /// A store in which there never was anything.
    const EMPTY: Published = Published { root: Root::EMPTY, state: State::INITIAL, next_seq: Seq(1) };

    /// The words; the root's page goes by itself.
    pub fn tag(&self) -> Tag {
        [
            u64::from(self.root.height),
            self.root.live,
            self.root.entries,
            self.state.revision.0 as u64,
            self.state.compacted.0 as u64,
            self.next_seq.0,
        ]
    }

    /// Reads them back.
    pub fn of(version: &Version) -> Published {
        let Some(page) = version.root else { return Published::EMPTY };
        let [height, live, entries, revision, compacted, next_seq] = version.tag;
        Published {
            root: Root { page, height: height as u32, live, entries },
            state: State { revision: Revision(revision as i64), compacted: Revision(compacted as i64) },
            next_seq: Seq(next_seq),
        }
    }
}
