//! Applies entries to the store of a stopped member and reads it, without a replica.

pub(crate) mod pages;

use engine::apply::ApplyTask;
use engine::auth::Principal;
use engine::checkpoint_meta;
use engine::command::{self, Command};
use engine::mvcc::index::{IndexView, KeyEntry};
use engine::mvcc::range::Progress;
use engine::mvcc::{CacheMiss, View};
use engine::progress::{OnProgress, StageProgress};
use engine::replica::{Fatal, WritableStore};
use engine::snapshot::bbolt::Image;
use engine::types::LeaseId;
use storage::disk::Disk;
use storage::disk::overlay::OverlayDisk;
use storage::pager::page::{Miss, Page, PageNo, ReadPages};
use storage::pager::{self, LoadStatus};
use storage::sched::Budget;
use storage::wal::Entry;

use pages::PageCache;

/// A store whose cache misses are resolved with blocking reads.
pub(crate) struct OfflineStore<'a> {
    pub store: WritableStore,
    disk: OverlayDisk<'a>,
    loader: pager::Loader,
}

/// The pages that the store has in memory, which include all modified ones, and a cache of the others.
pub(crate) struct LayeredPages<'a>(&'a pager::Writer, &'a PageCache);

impl ReadPages for LayeredPages<'_> {
    fn page(&self, no: PageNo) -> Result<&Page, Miss> {
        self.0.page(no).or_else(|_| self.1.page(no))
    }
}

impl<'a> OfflineStore<'a> {
    /// Wraps `store`, whose files are on `disk`.
    pub(crate) fn new(store: WritableStore, disk: OverlayDisk<'a>) -> OfflineStore<'a> {
        OfflineStore { store, disk, loader: pager::Loader::new() }
    }

    /// Applies `entry`, unless it changes the membership.
    pub(crate) fn apply(&mut self, entry: Entry) -> Result<(), Fatal> {
        if entry.kind != checkpoint_meta::NORMAL || entry.data.is_empty() {
            return Ok(());
        }
        let mut task = ApplyTask::new(entry.data).map_err(|_| Fatal::UndecodableEntry(entry.index))?;
        task.limit_response(0);
        _ = self.run(|store| task.advance(store, &mut { Budget::SLICE }))?;
        self.run_history_io()
    }

    /// Applies `command`, which is in `entry`, without checking any permission.
    pub(crate) fn apply_permitted(&mut self, entry: &Entry, command: &Command<'_>) -> Result<(), Fatal> {
        let mut data = Vec::new();
        command::encode(&mut data, command.id, Principal::Member, &command.write);
        self.apply(Entry { data: data.into(), ..*entry })
    }

    /// Ends a transaction that was written directly to the store.
    pub(crate) fn end_transaction(&mut self) -> Result<(), Fatal> {
        self.store.end_transaction();
        self.run_history_io()
    }

    /// Returns the entry of `key`, if the key exists.
    pub(crate) fn live_entry(&mut self, key: &[u8]) -> Result<Option<KeyEntry>, Fatal> {
        self.retry(|store| Ok(store.building().index.get(key)?.filter(KeyEntry::is_live)))
    }

    /// Returns the value of a version that has been current since the store was opened.
    pub(crate) fn value(&mut self, entry: &KeyEntry) -> Result<Vec<u8>, Fatal> {
        self.retry(|store| {
            let record = store.history().records().record(entry.seq)?;
            let missing = || CacheMiss::Corrupt(format!("the history lacks record {}", entry.seq));
            Ok(record.ok_or_else(missing)?.fields().value.to_vec())
        })
    }

    /// Returns whether a key can be attached to `id`, which may be [`LeaseId::NONE`].
    pub(crate) fn has_lease(&mut self, id: LeaseId) -> Result<bool, Fatal> {
        Ok(id == LeaseId::NONE || self.retry(|store| store.building().lease(id))?.is_some())
    }

    /// Calls `step` until it is done.
    pub(crate) fn run<T>(
        &mut self,
        mut step: impl FnMut(&mut WritableStore) -> Result<Progress<T>, CacheMiss>,
    ) -> Result<T, Fatal> {
        loop {
            if let Progress::Done(value) = self.retry(&mut step)? {
                return Ok(value);
            }
        }
    }

    /// Calls `step` until it has no cache miss.
    pub(crate) fn retry<T>(
        &mut self,
        mut step: impl FnMut(&mut WritableStore) -> Result<T, CacheMiss>,
    ) -> Result<T, Fatal> {
        loop {
            match step(&mut self.store) {
                Ok(value) => return Ok(value),
                Err(miss) => self.load(miss)?,
            }
        }
    }

    fn load(&mut self, miss: CacheMiss) -> Result<(), Fatal> {
        match miss {
            CacheMiss::Corrupt(description) => Err(Fatal::Corrupt(description)),
            CacheMiss::Page(no) => {
                match self.loader.load(self.store.pages_mut(), &mut self.disk, no).map_err(Fatal::Index)? {
                    LoadStatus::Ready => Ok(()),
                    _ => {
                        Err(Fatal::Corrupt(format!("index.db refers to page {}, which does not exist", no.0)))
                    }
                }
            }
            miss => {
                self.store.history_mut().fetch(&miss);
                self.run_history_io()
            }
        }
    }

    fn run_history_io(&mut self) -> Result<(), Fatal> {
        let history = self.store.history_mut();
        while let Some((token, op)) = history.poll_disk() {
            history.on_completed(token, self.disk.run(op)).map_err(Fatal::History)?;
        }
        history.take_skipped_loads();
        Ok(())
    }

    /// Calls `step` with a view of the store until it is done.
    pub(crate) fn scan(
        &mut self,
        cache: &mut PageCache,
        mut step: impl FnMut(&View<'_, LayeredPages<'_>>, &mut Budget) -> Result<Progress<()>, CacheMiss>,
    ) -> Result<(), Fatal> {
        loop {
            let (root, state) = (self.store.published_root(), self.store.published_state());
            let pages = LayeredPages(self.store.pages(), cache);
            let (index, history) = (IndexView::new(&pages, root), self.store.history().records());
            let mut budget = Budget::SLICE;
            let view = View { index, history, revision: state.revision, compacted: state.compacted };
            let outcome = step(&view, &mut budget);
            if budget.0 < Budget::SLICE.0 {
                cache.trim();
            }
            match outcome {
                Ok(Progress::Done(())) => return Ok(()),
                Ok(Progress::More) => {}
                Err(CacheMiss::Page(no)) => cache.load(&mut self.disk, no).map_err(Fatal::Index)?,
                Err(miss) => self.load(miss)?,
            }
        }
    }

    /// Makes the first pass over `image`, after which its length is known.
    pub(crate) fn count_pages(
        &mut self,
        image: &mut Image,
        cache: &mut PageCache,
        on_progress: OnProgress<'_>,
    ) -> Result<(), Fatal> {
        let total = self.store.history().records().last_seq().0;
        self.scan(cache, |view, budget| {
            on_progress(StageProgress { stage: "reading the keys", done: image.records_visited(), total });
            image.count(view, budget)
        })
    }
}
