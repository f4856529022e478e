//! The replica thread's side of the read views: it publishes versions to them and replies to their requests.

use std::collections::HashMap;
use std::sync::Arc;

use storage::pager::Reader;
use storage::sched::Policy;

use super::mailbox::{Mailbox, ViewReply, ViewRequest};
use super::recent_auth::RecentAuth;
use super::{MemberStatus, ReadView};
use crate::auth::tokens::Tokens;
use crate::error::ApiError;
use crate::mvcc::CacheMiss;
use crate::mvcc::history::History;
use crate::mvcc::history::delta::{HistoryDelta, LoadedData};
use crate::mvcc::index::Root;
use crate::mvcc::published::Published;
use crate::mvcc::store::StoreState;
use crate::replica::{CallId, Caller, WritableStore};
use crate::types::{Revision, Seq};

/// If more than this many history deltas queue up for a view, they are dropped and replaced by a copy of the
/// chunk directory. Chunk data is shared, so the copy is cheap.
const QUEUED_DELTAS_MAX: usize = 4096;

/// A view that does not need every publication is woken anyway when more than this many deltas are queued, or when
/// they hold more than [`History::delta_bytes_max`].
const WAKE_AFTER_DELTAS: usize = 256;

/// The number of records in a publication up to which their keys decide which threads are woken. A larger one wakes every
/// thread that has watchers, which costs little for each write.
const COMPARED_RECORDS_MAX: u64 = 8;

/// The read views of one replica.
#[derive(Debug, Default)]
pub(crate) struct ViewPublisher {
    views: Vec<ViewHandle>,
    /// The views of the replicas that this one has replaced. Their threads keep them until they can resume, and must
    /// still learn whether the member sheds its clients.
    inherited: Vec<ViewHandle>,
    /// The requests that the replica is working on, by the number in their [`Caller::View`].
    pending: HashMap<u64, PendingRequest>,
    next_request_id: u64,
    auth: RecentAuth,
    /// The version that was published last.
    published: Option<Published>,
}

#[derive(Debug)]
struct ViewHandle {
    mailbox: Arc<Mailbox>,
    /// The status that was last sent to the view.
    status: MemberStatus,
    /// Whether the view has been sent its first copy of the chunk directory.
    is_initialized: bool,
    needs_wakeup: bool,
    /// The size of the chunks in the deltas that were queued for the view at the last publication, in bytes.
    queued_bytes: usize,
}

#[derive(Debug)]
struct PendingRequest {
    /// The index of the requesting view.
    view: usize,
    call: CallId,
    miss: Option<CacheMiss>,
}

impl ViewPublisher {
    /// Adds a view. It must not be read before the next publication.
    pub(crate) fn add(&mut self, reader: Reader, tokens: Tokens, policy: Policy) -> ReadView {
        let mailbox = Arc::new(Mailbox::default());
        self.views.push(ViewHandle {
            mailbox: Arc::clone(&mailbox),
            status: MemberStatus::default(),
            is_initialized: false,
            needs_wakeup: false,
            queued_bytes: 0,
        });
        ReadView::new(reader, mailbox, self.auth.clone(), tokens, policy)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.views.is_empty() && self.inherited.is_empty()
    }

    /// Takes over the views of `old`, which belongs to the replica that this one replaces.
    pub(crate) fn inherit(&mut self, old: &mut ViewPublisher) {
        self.inherited.extend(old.inherited.drain(..).chain(old.views.drain(..)));
    }

    /// Makes the version with this `root` and `state`, whose last entry is of `term`, visible to other threads. The history deltas are sent
    /// first, so that no view sees an index entry whose record it does not know. So are the users and roles.
    pub(crate) fn publish(&mut self, store: &mut WritableStore, root: Root, state: StoreState, term: u64) {
        assert_eq!((root, state), (store.published_root(), store.published_state()));
        self.send_deltas(store.history_mut());
        if self.auth.update(store.published_auth()) {
            for view in &self.views {
                view.mailbox.update_inbox(|inbox| inbox.auth = Some(self.auth.clone()));
            }
        }
        let (next_seq, auth_generation) = (store.history().next_seq(), self.auth.generation());
        let version = Published { root, state, next_seq, auth_generation, term };
        store.pages_mut().publish(root.page, version.tag());
        self.wake_watchers(version, store.history());
    }

    /// Wakes the threads whose watchers need `version`, which has just been published.
    fn wake_watchers(&mut self, version: Published, history: &History) {
        let previous = self.published.replace(version).unwrap_or(Published::EMPTY);
        let written = previous.next_seq.0..version.next_seq.0;
        // A watcher holds up reclaim until its thread has matched the records before the compaction.
        let concerns_all = version.state.compacted != previous.state.compacted
            || version.auth_generation != previous.auth_generation
            || written.end - written.start > COMPARED_RECORDS_MAX;
        for view in self.views.iter_mut().filter(|view| !view.needs_wakeup) {
            let interest = view.mailbox.interest();
            let is_watched = |seq| match history.records().record(Seq(seq)) {
                Ok(Some(record)) => interest.contains(record.key()),
                _ => true,
            };
            view.needs_wakeup = !interest.is_empty() && (concerns_all || written.clone().any(is_watched));
        }
    }

    /// Sends every view the changes to the history since the last call.
    pub(crate) fn send_deltas(&mut self, history: &mut History) {
        if self.views.is_empty() {
            return;
        }
        history.enable_deltas();
        let deltas = history.take_deltas();
        let bytes: usize = deltas.iter().map(HistoryDelta::chunk_bytes).sum();
        for view in &mut self.views {
            let mut queued = 0;
            view.mailbox.update_inbox(|inbox| {
                view.queued_bytes = bytes + if inbox.deltas.is_empty() { 0 } else { view.queued_bytes };
                if !view.is_initialized || inbox.deltas.len() > QUEUED_DELTAS_MAX {
                    inbox.records = Some(Box::new(history.records().copy()));
                    inbox.deltas.clear();
                } else {
                    inbox.deltas.extend(deltas.iter().cloned());
                }
                queued = inbox.deltas.len();
            });
            view.is_initialized = true;
            // The records of a finished chunk must be matched before it leaves the cache.
            view.needs_wakeup |= bytes > 0 && !view.mailbox.interest().is_empty()
                || queued > WAKE_AFTER_DELTAS
                || view.queued_bytes > history.delta_bytes_max();
        }
    }

    /// Sends `status` to the views that have a different one.
    pub(crate) fn set_status(&mut self, status: MemberStatus) {
        self.inherited.retain(|view| Arc::strong_count(&view.mailbox) > 1);
        for view in self.inherited.iter_mut().filter(|view| view.status.shedding != status.shedding) {
            view.status.shedding = status.shedding;
            view.mailbox.update_inbox(|inbox| inbox.status = view.status);
        }
        for view in self.views.iter_mut().filter(|view| view.status != status) {
            view.status = status;
            view.needs_wakeup = true;
            view.mailbox.update_inbox(|inbox| inbox.status = status);
        }
    }

    /// Sets whether the views may serve linearizable reads without a read index.
    pub(crate) fn set_local_reads_linearizable(&self, is_linearizable: bool) {
        for view in
            self.views.iter().filter(|view| view.mailbox.local_reads_linearizable() != is_linearizable)
        {
            view.mailbox.set_local_reads_linearizable(is_linearizable);
        }
    }

    /// Takes the new requests of all views. Each is returned with its cache miss, or with `None` if it needs
    /// a read index.
    pub(crate) fn take_requests(&mut self) -> Vec<(Caller, Option<CacheMiss>)> {
        let mut requests = Vec::new();
        for (view, handle) in self.views.iter().enumerate() {
            for request in handle.mailbox.take_requests() {
                let (call, miss) = match request {
                    ViewRequest::ReadIndex(call) => (call, None),
                    ViewRequest::Load(miss, call) => (call, Some(miss)),
                };
                let request = PendingRequest { view, call, miss: miss.clone() };
                let replaced = self.pending.insert(self.next_request_id, request);
                assert!(replaced.is_none(), "request ID {} is used twice", self.next_request_id);
                requests.push((Caller::View(self.next_request_id), miss));
                self.next_request_id += 1;
            }
        }
        requests
    }

    /// Replies to a request. If the view missed history data, the reply shares that data from `history`.
    pub(crate) fn reply(&mut self, request_id: u64, outcome: Result<(), ApiError>, history: &History) {
        let Some(PendingRequest { view, call, miss }) = self.pending.remove(&request_id) else { return };
        let loaded = |()| miss.map_or_else(LoadedData::default, |miss| history.records().share_loaded(&miss));
        let view = &mut self.views[view];
        view.needs_wakeup = true;
        view.mailbox
            .update_inbox(|inbox| inbox.replies.push(ViewReply { call, outcome: outcome.map(loaded) }));
    }

    /// Returns the oldest revision that any view may be reading. Reclaim must not pass it.
    pub(crate) fn watermark(&self) -> Option<Revision> {
        self.views.iter().filter_map(|view| view.mailbox.watermark.get()).min().map(Revision)
    }

    /// Returns the index of the next view whose thread must be woken.
    pub(crate) fn poll_wakeup(&mut self) -> Option<usize> {
        let view = self.views.iter().position(|view| view.needs_wakeup)?;
        self.views[view].needs_wakeup = false;
        Some(view)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{Clock, empty_store};
    use crate::request::{KeyRange, Put};
    use crate::watch::{CreateRequest, Options, WatchConfig, Watchers};

    #[test]
    fn write_wakes_only_the_threads_that_watch_its_key() {
        let (mut store, mut publisher) = (empty_store(), ViewPublisher::default());
        let (now, tokens) = (Clock::new().at(0), Tokens::new(std::time::Duration::ZERO, 0));
        let mut views =
            [(); 3].map(|()| publisher.add(store.pages().reader(), tokens.clone(), Policy::DEFAULT));
        let [_, (mut watchers, stream)] = [(0, KeyRange::new(b"a", b"")), (1, KeyRange::new(b"a", b"c"))]
            .map(|(view, keys)| {
                let mut watchers = Watchers::new(WatchConfig::default());
                let stream = watchers.open(now, 0);
                let options = Options { progress_notify: true, ..Options::default() };
                watchers.create(stream, &CreateRequest { keys, start: 0, id: 0, options }, &store.view());
                assert!(views[view].set_interest(watchers.interest()));
                assert!(!views[view].set_interest(watchers.interest()));
                (watchers, stream)
            });
        let mut woken_by = |keys: &[&[u8]], value: &[u8], compaction: Option<Revision>| {
            for key in keys {
                store.put(&Put { key, value, ..Put::default() }).unwrap();
                store.end_transaction();
            }
            compaction.into_iter().for_each(|revision| store.compact(revision));
            store.publish().unwrap();
            let (root, state) = (store.published_root(), store.published_state());
            publisher.publish(&mut store, root, state, 1);
            std::iter::from_fn(|| publisher.poll_wakeup()).collect::<Vec<_>>()
        };
        // The first version brings the users and roles.
        assert_eq!(woken_by(&[b"x"], b"", None), [0, 1]);
        assert_eq!(woken_by(&[b"x"], b"", None), [0; 0]);
        assert_eq!(woken_by(&[b"x", b"b", b"y"], b"", None), [1]);
        assert_eq!(woken_by(&[b"a"], b"", None), [0, 1]);
        assert_eq!(woken_by(&[b"c"], b"", None), [0; 0]);
        assert_eq!(woken_by(&[&b"x"[..]; COMPARED_RECORDS_MAX as usize + 1], b"", None), [0, 1]);
        assert_eq!(woken_by(&[], b"", Some(Revision(2))), [0, 1]);
        // A client that has asked for its progress is told of every revision.
        watchers.request_progress(now, stream, Revision(1));
        assert!(views[1].set_interest(watchers.interest()));
        assert_eq!(woken_by(&[b"x"], b"", None), [1]);
        assert_eq!(woken_by(&[b"x"], &[0; 256 << 10], None)[..2], [0, 1]);
    }

    /// Regression test: the queue of an idle view kept 64 chunks of large values in memory.
    #[test]
    fn idle_view_is_woken_when_its_deltas_hold_more_than_the_cache() {
        let (mut store, mut publisher) = (empty_store(), ViewPublisher::default());
        let tokens = Tokens::new(std::time::Duration::ZERO, 0);
        let _view = publisher.add(store.pages().reader(), tokens, Policy::DEFAULT);
        publisher.send_deltas(store.history_mut());
        let value = vec![0; store.history().delta_bytes_max() / 4];
        let mut puts_until_wakeup = || {
            publisher.views[0].mailbox.take_inbox();
            (1..10).find(|_| {
                store.put(&Put { key: b"k", value: &value, ..Default::default() }).unwrap();
                store.end_transaction();
                publisher.send_deltas(store.history_mut());
                publisher.poll_wakeup().is_some()
            })
        };
        // A chunk is finished by the record after it.
        assert_eq!([puts_until_wakeup(), puts_until_wakeup()], [Some(5), Some(4)]);
    }

    #[test]
    fn reply_goes_to_the_requesting_view_even_if_call_ids_collide() {
        let (store, mut publisher) = (empty_store(), ViewPublisher::default());
        let tokens = Tokens::new(std::time::Duration::ZERO, 0);
        let _views = [(); 2].map(|()| publisher.add(store.pages().reader(), tokens.clone(), Policy::DEFAULT));
        for view in &publisher.views {
            view.mailbox.send_requests(&mut vec![ViewRequest::ReadIndex(CallId(7))]);
        }
        let [_, (Caller::View(second), None)] = publisher.take_requests()[..] else {
            panic!("expected one read index request from each view")
        };
        publisher.reply(second, Ok(()), store.history());
        assert_eq!([publisher.poll_wakeup(), publisher.poll_wakeup()], [Some(1), None]);
        assert!(publisher.views[0].mailbox.take_inbox().is_none());
        assert_eq!(publisher.views[1].mailbox.take_inbox().unwrap().replies[0].call, CallId(7));
    }
}
