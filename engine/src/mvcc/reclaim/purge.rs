//! The purge, which removes every obsolete record from the history's files.
//!
//! Reclaim frees space, and leaves an obsolete record in its file for as long as copying its neighbours is not worth
//! it. Even a rewritten chunk stays in its old segment until all of that is empty. An operator who has overwritten a
//! secret needs more, and gets it from `Defragment`, as in etcd.
//!
//! A purge begins when reclaim has counted the obsolete records up to the requested compaction:
//!
//! 1. It lists the segments that hold anything besides needed records, and ends the appending to them. All other
//!    segments, and whatever is written from now on, have no record that is obsolete at this watermark. The list is
//!    therefore complete, however many writes and compactions follow.
//! 2. It rewrites all chunks of one listed segment, and waits until that file has been deleted. Only then does it
//!    take the next one, so it needs the space of one segment.
//!
//! Nothing of this is stored. A purge that is requested again after a restart lists the segments that are left.

use std::collections::BTreeSet;

use crate::mvcc::history::History;
use crate::types::{Revision, Seq};

/// The limits on the next steps of a purge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PurgeLimits {
    /// The size in bytes up to which a segment may be copied. `None` means that space is scarce, so that a purge does
    /// not even begin.
    pub room_bytes: Option<u64>,
    /// Whether a client waits for reclaim. No segment is copied then, because the client would also wait for its
    /// deletion.
    pub is_reclaim_awaited: bool,
}

/// A purge that has listed its segments.
#[derive(Debug)]
struct RunningPurge {
    /// The watermark at which the segments were listed.
    revision: Revision,
    /// The listed segments whose files may still exist. The first is being emptied.
    segments: BTreeSet<u64>,
}

/// The next step of a purge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PurgeStep {
    /// List the segments.
    Begin,
    /// Rewrite a chunk of this segment.
    Copy(u64),
    /// Go on to the next segment, or complete the purge.
    Continue,
}

/// The state of the requested and the running purge.
#[derive(Debug, Default)]
pub struct Purge {
    /// The compaction revision of the last request, until a purge has covered it.
    requested: Option<Revision>,
    running: Option<RunningPurge>,
    completed: Option<Revision>,
    completed_count: u64,
    limits: PurgeLimits,
    /// First sequence numbers of the chunks that are left in the segment that is being emptied. The set is filled
    /// again whenever it is empty.
    pub(super) chunks: BTreeSet<Seq>,
}

impl Purge {
    /// Asks for the removal of all records that are obsolete at the compaction revision `compacted`.
    ///
    /// A running purge is completed first, so frequent requests cannot keep it from ever ending.
    pub(crate) fn request(&mut self, compacted: Revision) {
        self.requested = Some(reported_revision(compacted));
    }

    pub(crate) fn set_limits(&mut self, limits: PurgeLimits) {
        self.limits = limits;
    }

    /// Returns the compaction revision of the last request, unless a completed purge has covered it. The revision is 0
    /// if there has been no compaction.
    pub fn requested(&self) -> Option<Revision> {
        self.requested
    }

    /// Returns the compaction revision that the last completed purge has covered.
    pub fn completed(&self) -> Option<Revision> {
        self.completed
    }

    /// Returns the number of purges that have completed since the store was opened.
    pub(crate) fn completed_count(&self) -> u64 {
        self.completed_count
    }

    /// Returns whether a purge is requested, and only the progress of reclaim keeps it from beginning.
    pub(crate) fn is_about_to_begin(&self) -> bool {
        self.requested.is_some() && self.running.is_none() && self.limits.room_bytes.is_some()
    }

    /// Returns whether the requested purge cannot go on within [`PurgeLimits::room_bytes`].
    pub(crate) fn lacks_room(&self, history: &History) -> bool {
        let Some(running) = &self.running else {
            return self.requested.is_some() && self.limits.room_bytes.is_none();
        };
        let used_bytes = running.segments.first().and_then(|segment| history.used_bytes(*segment));
        used_bytes > self.limits.room_bytes
    }

    /// Returns the step that can be taken now, given that obsolete records have been counted up to `marked`.
    pub(super) fn next_step(&self, history: &History, marked: Revision) -> Option<PurgeStep> {
        let Some(running) = &self.running else {
            let is_counted = self.requested? <= reported_revision(marked);
            return (is_counted && self.is_about_to_begin()).then_some(PurgeStep::Begin);
        };
        match running.segments.first() {
            Some(&segment) if history.used_bytes(segment).is_some() => {
                let may_copy = !self.limits.is_reclaim_awaited && !self.lacks_room(history);
                may_copy.then_some(PurgeStep::Copy(segment))
            }
            Some(&segment) if history.is_being_deleted(segment) => None,
            _ => Some(PurgeStep::Continue),
        }
    }

    /// Takes the step [`PurgeStep::Begin`]. Returns the first sequence number of the active chunk if that had to be
    /// finished.
    pub(super) fn begin(&mut self, history: &mut History, marked: Revision) -> Option<Seq> {
        let segments = history.segments_with_obsolete_data();
        let finished = history.stop_appending_to(&segments);
        self.running = Some(RunningPurge { revision: reported_revision(marked), segments });
        finished
    }

    /// Returns the chunk for the step [`PurgeStep::Copy`], or `None` if the chunks of `segment` are still being
    /// written.
    pub(super) fn take_chunk(&mut self, history: &History, segment: u64) -> Option<Seq> {
        if self.chunks.is_empty() {
            let chunks = history.rewritable_chunks().filter(|info| info.segment == segment);
            self.chunks = chunks.map(|info| info.first_seq).collect();
        }
        self.chunks.pop_first()
    }

    /// Takes the step [`PurgeStep::Continue`].
    pub(super) fn next_segment(&mut self) {
        let running = self.running.as_mut().expect("a purge is running");
        if running.segments.pop_first().is_none() {
            let revision = running.revision;
            self.running = None;
            self.requested = self.requested.filter(|requested| *requested > revision);
            self.completed = Some(revision);
            self.completed_count += 1;
        }
    }
}

/// Maps [`Revision::NEVER_COMPACTED`] to 0, at which no record is obsolete either.
fn reported_revision(compacted: Revision) -> Revision {
    compacted.max(Revision(0))
}
