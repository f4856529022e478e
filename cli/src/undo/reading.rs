//! The result of reading the source of an undo and the cluster, from which all later steps work.

use std::collections::BTreeMap;

use ::backup::{KeyState, SavedKey, SavedKeys};
use bytes::Bytes;
use client::Endpoint;

use super::plan::LiveKey;

/// All that has been read about the selected keys.
pub(super) struct Reading {
    pub(super) saved: SavedKeys,
    /// The keys that the cluster has.
    pub(super) live: BTreeMap<Bytes, LiveKey>,
    /// The ID of the cluster at the endpoints.
    pub(super) cluster_id: u64,
    /// The member that has been read.
    pub(super) endpoint: Endpoint,
    /// The revision that this member had then.
    pub(super) cluster_revision: i64,
    /// The chain that has been read, if the source is a backup.
    pub(super) chain: Option<u32>,
    /// The revision that the operator has named, by its number or its time.
    pub(super) point: Option<i64>,
    /// The last revision of the source.
    pub(super) last_revision: i64,
    /// Whether the source is a backup or a snapshot file, after whose end more keys may have been deleted.
    pub(super) is_copy: bool,
    /// The first and the last of the later revisions that the cluster's history does not have either.
    pub(super) gap: Option<(i64, i64)>,
    /// Whether the point is a time at which the backup was behind, so that earlier writes may be missing.
    pub(super) may_lack_writes: bool,
}

impl Reading {
    /// For a terminating `version`, returns the first and the last revision at which the source has its last active one.
    pub(super) fn last_active(&self, version: &SavedKey) -> Option<(i64, i64)> {
        let KeyState::Terminating { last_active } = version.state else { return None };
        let (first, last) = last_active?;
        // A snapshot file may still hold versions that are compacted. A backup can also restore those before a point.
        let oldest = if self.chain.is_some() && self.point.is_some() { 1 } else { self.saved.first_revision };
        (last >= oldest).then_some((first.max(oldest), last))
    }
}
