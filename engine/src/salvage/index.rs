//! Reads what is left of `index.db`.

use std::collections::BTreeMap;

use storage::disk::lenient::LenientDisk;
use storage::disk::overlay::OverlayDisk;
use storage::disk::{self, Disk, DiskError, Durability, FileName, Op};
use storage::pager::layout::{self, FIRST_PAGE, Meta, SLOT_COUNT_MAX};
use storage::pager::page::{PAGE_SIZE, Page, PageNo};
use storage::pager::{self, PagerError};

use crate::auth::record::{self, AuthRow};
use crate::checkpoint_meta::CheckpointMeta;
use crate::mvcc::index::lenient::{Gap, ReadableRows};
use crate::mvcc::index::table::Table;

/// The readable part of the newest checkpoint.
pub(super) struct IndexRemains {
    /// The checkpoint. If no meta page is readable, the rows come from the newest leaves in the file, and may
    /// be out of date.
    pub checkpoint: Option<CheckpointMeta>,
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The ranges in which rows may be missing. They are disjoint and in ascending order.
    gaps: Vec<Gap>,
}

/// Returns the newest checkpoint whose meta page is intact, and the slot of that page.
pub fn newest_checkpoint(disk: &mut dyn Disk) -> Result<Option<(PageNo, CheckpointMeta)>, DiskError> {
    let mut metas = Vec::new();
    for slot in (0..FIRST_PAGE.min(page_count(disk)?)).map(PageNo) {
        let bytes =
            disk::read(&mut LenientDisk::new(disk), FileName::Index, layout::offset_of(slot), PAGE_SIZE)?;
        metas.extend(bytes.first_chunk().and_then(|page| Meta::decode(slot, page).ok()));
    }
    let newest = metas.into_iter().max_by_key(|meta| meta.generation);
    Ok(newest.and_then(|meta| Some((meta.slot(), CheckpointMeta::decode(&meta.payload).ok()?))))
}

/// Erases the meta page of the newest checkpoint in the overlay, so that the previous one is used. Returns
/// `false` if there is no checkpoint.
pub fn hide_newest_checkpoint(disk: &mut OverlayDisk<'_>) -> Result<bool, DiskError> {
    let Some((slot, _)) = newest_checkpoint(disk)? else { return Ok(false) };
    let (offset, data) = (layout::offset_of(slot), vec![0; PAGE_SIZE].into());
    disk.run(Op::Write { file: FileName::Index, offset, data, durability: Durability::Cached })?;
    Ok(true)
}

fn page_count(disk: &mut dyn Disk) -> Result<u32, DiskError> {
    let len = disk.list()?.into_iter().find(|(file, _)| *file == FileName::Index).map_or(0, |(_, len)| len);
    Ok((len / PAGE_SIZE as u64).min(SLOT_COUNT_MAX.into()) as u32)
}

impl IndexRemains {
    /// Reads the index on `disk`. Damage is not an error, but any other failure of the disk is.
    pub(super) fn read(disk: &mut dyn Disk) -> Result<IndexRemains, DiskError> {
        let checkpoint = newest_checkpoint(disk)?.map(|(_, checkpoint)| checkpoint);
        let (page_count, stored) = (page_count(disk)?, pager::read_checkpoint(disk).ok().flatten());
        let mut failure = None;
        let source =
            &mut |no: PageNo| match (no.0 < page_count).then(|| pager::read_verified_page(disk, no))? {
                Err(PagerError::Disk(error)) => {
                    failure = Some(error);
                    None
                }
                page => page.ok(),
            };
        let mut found = ReadableRows::default();
        if let Some(checkpoint) = checkpoint {
            found.add_tree(source, checkpoint.root);
            let stored = stored.filter(|stored| stored.payload == Some(checkpoint.encode()));
            if let Some(stored) = stored.filter(|_| found.has_lost_inner_page) {
                stored.tree_pages.iter().for_each(|no| found.add_leaf(source, PageNo(no)));
            }
            if found.rows.len() as u64 == checkpoint.root.entries {
                found.gaps.clear();
            } else if found.gaps.is_empty() {
                found.gaps.push(Gap::default());
            }
        } else {
            found.rows = newest_metadata_rows(source, page_count);
            found.gaps = vec![Gap::default()];
        }
        failure.map_or(Ok(IndexRemains { checkpoint, rows: found.rows, gaps: merge(found.gaps) }), Err)
    }

    /// Iterates over the readable rows of `table`.
    pub(super) fn rows(&self, table: Table) -> impl Iterator<Item = (&[u8], &[u8])> {
        let rows = self.rows.range(vec![table.byte()]..vec![table.byte() + 1]);
        rows.map(|(key, value)| (&key[1..], &value[..]))
    }

    /// Returns the readable rows of the auth table.
    pub(super) fn auth_rows(&self) -> Vec<AuthRow> {
        self.rows(Table::Auth).filter_map(|(key, value)| record::parse_row(key, value)).collect()
    }

    /// Returns the value of a row, if it exists and is readable.
    pub(super) fn row(&self, table: Table, key: &[u8]) -> Option<&[u8]> {
        self.rows.get(&*table.key(key)).map(Vec::as_slice)
    }

    /// Returns whether no row of `table` can be missing.
    pub(super) fn is_complete(&self, table: Table) -> bool {
        let range = Gap::of_prefix(&[table.byte()]);
        !self.gaps.iter().any(|gap| gap.overlaps(&range))
    }

    /// Returns whether the checkpoint may have had a row for `key` that cannot be read.
    pub(super) fn may_have_lost(&self, table: Table, key: &[u8]) -> bool {
        let key = table.key(key);
        let before = &self.gaps[..self.gaps.partition_point(|gap| *gap.lower <= *key)];
        before.last().is_some_and(|gap| gap.contains(&key)) && !self.rows.contains_key(&*key)
    }
}

/// Sorts `gaps` and joins those that overlap.
fn merge(mut gaps: Vec<Gap>) -> Vec<Gap> {
    gaps.sort_by(|a, b| a.lower.cmp(&b.lower));
    gaps.dedup_by(|next, kept| {
        let overlaps = kept.overlaps(next);
        if overlaps {
            kept.upper = kept.upper.take().zip(next.upper.take()).map(|(a, b)| a.max(b));
        }
        overlaps
    });
    gaps
}

/// Collects the rows that the history cannot supply from all leaves in the file. The file also holds leaves
/// of older trees, so a leaf replaces all older rows between its first and its last key.
fn newest_metadata_rows(
    source: &mut dyn FnMut(PageNo) -> Option<Box<Page>>,
    page_count: u32,
) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let born = |no| source(PageNo(no)).map(|page| (layout::birth_of(&page), PageNo(no)));
    let mut pages: Vec<_> = (FIRST_PAGE..page_count).filter_map(born).collect();
    pages.sort_unstable();
    let mut rows = BTreeMap::<Vec<u8>, Vec<u8>>::new();
    for (_, no) in pages {
        let mut leaf = ReadableRows::default();
        leaf.add_leaf(source, no);
        let Some((first, last)) = leaf.rows.keys().next().zip(leaf.rows.keys().next_back()) else { continue };
        let replaced: Vec<_> = rows.range::<Vec<u8>, _>(first..=last).map(|(key, _)| key.clone()).collect();
        replaced.iter().for_each(|key| drop(rows.remove(key)));
        let is_metadata =
            |key: &[u8]| super::METADATA_TABLES.iter().any(|table| key.starts_with(&[table.byte()]));
        rows.extend(leaf.rows.into_iter().filter(|(key, _)| is_metadata(key)));
    }
    rows
}
