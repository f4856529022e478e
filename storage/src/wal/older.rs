//! Reads the newest of the entries that the checkpoint already contains.
//!
//! Recovery does not need them, but a follower does that has stopped a little earlier than this member. They are read
//! backwards from the applied entry. Of several entries with one index, the one that was written last is in the Raft
//! log. A read that fails only makes the result shorter.

use super::extent::DurableBlock;
use super::frame::{self, Frame, SegmentStart};
use super::scan::ValidBlock;
use super::{Entry, EntryId};
use crate::disk::Disk;

/// The most that is read for older entries, in bytes. It bounds the time that they add to a start.
const READ_BYTES_MAX: u64 = 16 << 20;

/// The accepted blocks that may hold the last entries up to the applied one. They form an unbroken chain, newest first.
#[derive(Clone, Debug)]
pub(super) struct OlderBlocks(Vec<ValidBlock>);

impl OlderBlocks {
    pub(super) fn new(accepted: &[ValidBlock], applied: u64) -> OlderBlocks {
        let (mut blocks, mut bytes) = (Vec::<ValidBlock>::new(), 0);
        for block in accepted.iter().rev().skip_while(|block| block.header.first_index > applied) {
            bytes += u64::from(block.header.length);
            let is_chained = blocks.last().is_none_or(|later| later.header.previous == block.header_crc);
            if !is_chained || bytes > READ_BYTES_MAX {
                break;
            }
            blocks.push(block.clone());
        }
        OlderBlocks(blocks)
    }

    /// Returns about `count` consecutive entries that end with `applied`, or fewer if there are no more, and the blocks
    /// that were read for them. Both are in the order of the log.
    pub(super) fn read(
        &self,
        disk: &mut dyn Disk,
        applied: EntryId,
        count: u64,
    ) -> (Vec<Entry>, Vec<DurableBlock>) {
        let (mut entries, mut blocks) = (Vec::new(), Vec::new());
        // The next entry to find, and its term if a later frame or the checkpoint has named it.
        let (mut index, mut term) = (applied.index, Some(applied.term));
        'blocks: for block in &self.0 {
            if index == 0 || entries.len() as u64 >= count {
                break;
            }
            let body = block.read_body(disk).ok().flatten();
            let Some(frames) = body.and_then(|body| frame::decode(&body).ok()) else { break };
            let index_of =
                |frame: &Frame| if let Frame::Entry(entry) = frame { Some(entry.index) } else { None };
            let lowest = frames.iter().filter_map(index_of).min();
            blocks.push((block.run(), lowest));
            for frame in frames.into_iter().rev() {
                match frame {
                    Frame::Entry(entry) if entry.index > index => {}
                    Frame::Entry(entry)
                        if entry.index == index && term.is_none_or(|term| term == entry.term) =>
                    {
                        index = index.saturating_sub(1);
                        term = None;
                        entries.push(entry);
                    }
                    Frame::Entry(_) => break 'blocks,
                    Frame::Truncate(last) | Frame::SegmentStart(SegmentStart { last, .. }) => {
                        if last.index < index {
                            break 'blocks;
                        } else if last.index == index {
                            term = term.or(Some(last.term));
                        }
                    }
                    // The entries that follow a mark may never have been in the Raft log.
                    Frame::SnapshotMark(_) => return (Vec::new(), Vec::new()),
                    Frame::ConfState(_) | Frame::Seal => {}
                }
            }
        }
        entries.reverse();
        blocks.reverse();
        (entries, blocks)
    }
}
