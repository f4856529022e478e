//! Loads data that was not in memory, and resumes the calls that wait for it.
//!
//! The store never blocks on the disk. An operation that needs an index page or a part of the history that is
//! not in memory fails with a cache miss. The caller passes the miss to [`CacheLoader`] and retries when the
//! load has completed.
//!
//! Calls are registered here and resumed with an event. Background tasks instead keep a `blocked` flag, which
//! the replica clears after every completed load.

use std::collections::BTreeMap;

use storage::disk::{Outcome, Token};
use storage::pager;

use super::event::EventQueue;
use super::{Caller, Event, Fatal, Work, WritableStore};
use crate::mvcc::CacheMiss;
use crate::mvcc::history::cold::LoadRequest;
use crate::mvcc::history::purpose::ReadPurpose;

/// The state of the data behind a cache miss after its load has been requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoadState {
    /// The data is already in memory, so the operation can be retried at once.
    Ready,
    /// Index pages are being loaded.
    LoadingPage,
    /// The given part of the history is being loaded.
    LoadingHistory(LoadRequest),
}

impl LoadState {
    pub(super) fn is_loading(self) -> bool {
        self != LoadState::Ready
    }
}

/// Starts loads for cache misses and tracks the calls that wait for them.
#[derive(Debug)]
pub(super) struct CacheLoader {
    pages: pager::Loader,
    /// Calls that wait for an index page. They all retry whenever any page load completes.
    page_waiters: Vec<Caller>,
    /// Calls that wait for the history, by the part that they need. If a thousand calls wait for a thousand
    /// different records, each completed load must not retry all of them.
    history_waiters: BTreeMap<LoadRequest, Vec<Caller>>,
    /// The number of loads that the disk has completed.
    completed_count: u64,
}

impl CacheLoader {
    pub(super) fn new(pages: pager::Loader) -> CacheLoader {
        CacheLoader { pages, page_waiters: Vec::new(), history_waiters: BTreeMap::new(), completed_count: 0 }
    }

    /// Requests the data behind `miss`.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal::Corrupt`] if `miss` reports corruption or names an index page that does not exist.
    pub(super) fn request_load(
        &mut self,
        store: &mut WritableStore,
        miss: &CacheMiss,
    ) -> Result<LoadState, Fatal> {
        self.request_load_for(ReadPurpose::of(miss), store, miss)
    }

    /// Requests data like [`CacheLoader::request_load`], and counts a read of the history for `purpose`.
    pub(super) fn request_load_for(
        &mut self,
        purpose: ReadPurpose,
        store: &mut WritableStore,
        miss: &CacheMiss,
    ) -> Result<LoadState, Fatal> {
        match miss {
            CacheMiss::Corrupt(description) => Err(Fatal::Corrupt(description.clone())),
            CacheMiss::Page(page) => match self.pages.request(store.pages(), *page) {
                pager::LoadStatus::Ready => Ok(LoadState::Ready),
                pager::LoadStatus::Pending => Ok(LoadState::LoadingPage),
                pager::LoadStatus::NotLive => Err(Fatal::Corrupt(format!(
                    "the index is corrupt: it refers to page {}, which does not exist",
                    page.0
                ))),
            },
            CacheMiss::Record(_)
            | CacheMiss::Listed(..)
            | CacheMiss::Table(_)
            | CacheMiss::Run(_)
            | CacheMiss::Chunk(_) => {
                Ok(LoadState::LoadingHistory(store.history_mut().fetch_for(purpose, miss)))
            }
        }
    }

    /// Requests data like [`CacheLoader::request_load`], but for a read view. The view may have read an older
    /// version, so a page that has been freed since is not a sign of corruption. The view simply retries.
    pub(super) fn request_view_load(
        &mut self,
        store: &mut WritableStore,
        miss: &CacheMiss,
    ) -> Result<LoadState, Fatal> {
        if let CacheMiss::Page(page) = miss
            && self.pages.request(store.pages(), *page) == pager::LoadStatus::NotLive
        {
            return Ok(LoadState::Ready);
        }
        self.request_load(store, miss)
    }

    /// Arranges for `call` to be resumed when `load` has completed, which may be at once.
    pub(super) fn resume_after(&mut self, load: LoadState, call: Caller, events: &mut EventQueue) {
        match load {
            LoadState::Ready => events.push_back(Event::Resume { call }),
            LoadState::LoadingPage => self.page_waiters.push(call),
            LoadState::LoadingHistory(part) => self.history_waiters.entry(part).or_default().push(call),
        }
    }

    /// Resumes every call that waits for an index page.
    pub(super) fn resume_page_waiters(&mut self, events: &mut EventQueue) {
        events.extend(self.page_waiters.drain(..).map(|call| Event::Resume { call }));
    }

    /// Resumes the calls that wait for `part` of the history.
    pub(super) fn resume_history_waiters(&mut self, part: LoadRequest, events: &mut EventQueue) {
        let calls = self.history_waiters.remove(&part).unwrap_or_default();
        events.extend(calls.into_iter().map(|call| Event::Resume { call }));
    }

    /// Returns a number that grows with each load that the disk completes, or `None` if no call waits for the disk.
    ///
    /// A load whose data turns out to be in memory says nothing about the disk. It therefore counts neither as progress,
    /// which would hide a read that hangs, nor as a wait.
    pub(super) fn progress(&self, store: &WritableStore) -> Option<u64> {
        let waits_for_history = !self.history_waiters.is_empty() && store.history().has_reads_in_flight();
        (waits_for_history || !self.page_waiters.is_empty()).then_some(self.completed_count)
    }

    /// Returns whether a requested load of pages or history has not been handed to the driver yet.
    pub(super) fn has_work(&self, store: &WritableStore) -> bool {
        store.history().has_reads() || self.pages.has_loads(store.pages())
    }

    /// Returns the next load of index pages that a cache miss has requested.
    pub(super) fn poll_load(&mut self, store: &mut WritableStore) -> Option<Work> {
        self.pages.poll(store.pages_mut()).map(load_work)
    }

    /// Returns the next load of index pages that no operation is waiting for yet.
    pub(super) fn poll_preload(&mut self, store: &mut WritableStore) -> Option<Work> {
        self.pages.poll_preload(store.pages_mut()).map(load_work)
    }

    /// Handles the completion of a disk operation of the history, and returns the part that it has loaded, if any.
    pub(super) fn on_history_completed(
        &mut self,
        store: &mut WritableStore,
        token: Token,
        outcome: Outcome,
    ) -> Result<Option<LoadRequest>, Fatal> {
        let part = store.history_mut().on_completed(token, outcome).map_err(Fatal::History)?;
        self.completed_count += u64::from(part.is_some());
        Ok(part)
    }

    /// Handles the completion of a read of index pages.
    pub(super) fn on_pages_read(
        &mut self,
        store: &mut WritableStore,
        token: Token,
        outcome: Outcome,
    ) -> Result<(), Fatal> {
        self.pages.on_completed(store.pages_mut(), token, outcome).map_err(Fatal::Index)?;
        self.completed_count += 1;
        Ok(())
    }

    /// Handles the completion of a job that faulted in mapped index pages.
    pub(super) fn on_pages_populated(
        &mut self,
        store: &mut WritableStore,
        done: pager::Populated,
    ) -> Result<(), Fatal> {
        self.pages.on_populated(store.pages_mut(), done).map_err(Fatal::Index)?;
        self.completed_count += 1;
        Ok(())
    }
}

fn load_work(load: pager::Load) -> Work {
    match load {
        pager::Load::Read(token, op) => Work::Disk(token, op),
        pager::Load::Populate(populate) => Work::Populate(populate),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{client, empty_store, take_outcomes};
    use crate::types::Seq;

    #[test]
    fn completed_load_resumes_only_the_calls_that_wait_for_it() {
        let (mut loader, mut events) = (CacheLoader::new(pager::Loader::new()), EventQueue::new());
        for call in 0..4 {
            let load = LoadState::LoadingHistory(LoadRequest::Record(Seq(call % 2)));
            loader.resume_after(load, client(call), &mut events);
        }
        loader.resume_after(LoadState::LoadingHistory(LoadRequest::Table(Seq(0))), client(4), &mut events);
        loader.resume_after(LoadState::LoadingPage, client(5), &mut events);
        let mut check = |loaded: Option<LoadRequest>, resumed: &[u64]| {
            match loaded {
                Some(part) => loader.resume_history_waiters(part, &mut events),
                None => loader.resume_page_waiters(&mut events),
            }
            let expected: Vec<_> = resumed.iter().map(|call| (client(*call), Ok(()))).collect();
            assert_eq!(take_outcomes(&mut events), expected, "after loading {loaded:?}");
        };
        check(Some(LoadRequest::Record(Seq(0))), &[0, 2]);
        check(Some(LoadRequest::Record(Seq(0))), &[]);
        check(None, &[5]);
        check(Some(LoadRequest::Table(Seq(0))), &[4]);
        check(Some(LoadRequest::Record(Seq(1))), &[1, 3]);
    }

    #[test]
    fn load_that_needs_no_disk_is_neither_a_wait_nor_progress() {
        let (mut loader, mut events) = (CacheLoader::new(pager::Loader::new()), EventQueue::new());
        let (store, part) = (empty_store(), LoadRequest::Record(Seq(0)));
        loader.resume_after(LoadState::LoadingHistory(part), client(0), &mut events);
        assert_eq!(loader.progress(&store), None);
        loader.resume_after(LoadState::LoadingPage, client(1), &mut events);
        assert_eq!(loader.progress(&store), Some(0));
        loader.resume_history_waiters(part, &mut events);
        assert_eq!(loader.progress(&store), Some(0));
    }
}
