//! The `Watch` service, which connects gRPC calls to the engine's [`Watchers`].
//!
//! Output is driven by flow control. A stream with pending responses asks to be notified when it is writable,
//! and then sends as much as its windows allow. Unsent events are not buffered as bytes. They remain a queued
//! notification in the engine, or a batch that is read from the history on demand.

mod messages;
mod permissions;
mod writer;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Instant;

use engine::auth::Access;
use engine::error::ApiError;
use engine::mvcc::history::Prefetch;
use engine::mvcc::{CacheMiss, View};
use engine::replica::view::ReadStore;
use engine::replica::{CallId, Fatal};
use engine::request::KeyRange;
use engine::types::{Revision, Seq};
use engine::watch::{Interest, StreamId, WatchCounts, Watchers};
use net::grpc::{Code, Status};
use storage::pager::page::ReadPages;
use storage::sched::{Budget, Task, Wakeup};

use crate::audit::AuditedCall;
use crate::authn::{Caller, Credentials};
use crate::config::Config;
use crate::connections::turn::{Output, SendState, TurnEnd};
use crate::error::RpcError;
use crate::ids::CallKey;
use crate::rpc::StreamAction;
use crate::rpc::deferred::DeferredRequests;
use crate::rpc::header::HeaderIds;
pub(crate) use messages::is_create;
use messages::{EventCache, Request};
use permissions::Permissions;
use writer::{OutgoingBatch, StopReason, WatchWriter};

/// The number of watchers and queued responses of ended calls that one iteration removes. Its input creates fewer.
const CLOSING_BUDGET: Budget = Budget(16 << 10);

const EVENTS_LOST_MESSAGE: &str = "etcdserver: the watch is too far behind";

/// The state that all `Watch` calls share. The state of each call is in the call table.
#[derive(Debug)]
pub(crate) struct Watches {
    watchers: Watchers,
    permissions: Permissions,
    /// The time of the current iteration. It is `None` until a stream has been opened.
    now: Option<Instant>,
    /// Maps the engine's stream IDs to their gRPC calls.
    call_keys: BTreeMap<StreamId, CallKey>,
    /// The streams whose calls have ended and that still have watchers, oldest first.
    closing: VecDeque<StreamId>,
    /// The part of [`CLOSING_BUDGET`] that is left in this iteration.
    closing_budget: Budget,
    event_cache: EventCache,
    /// The records that the stream whose turn it is may still visit.
    budget: Budget,
    /// Whether some published changes have not been matched against watchers yet.
    has_more: bool,
    /// Total number of events sent.
    events_sent: u64,
    /// Size in bytes at which a response is split, if the watcher allows fragments.
    fragment_len_max: u64,
    /// Whether the store is being replaced. No stream sends anything in the meantime.
    is_suspended: bool,
}

/// The state of one `Watch` call.
#[derive(Debug)]
pub(crate) struct WatchCall {
    stream: StreamId,
    credentials: Credentials,
    /// The length of the name of the token's user, of which [`Permissions`] has a copy.
    login_bytes: usize,
    outgoing: Option<OutgoingBatch>,
    /// The ID of the watcher to whose key the usage report currently attributes the call's responses.
    metered_watcher: Option<i64>,
    /// The watcher whose previous versions were prefetched last, and the records that this covered.
    prefetched: (i64, Range<Seq>),
    pub send: SendState,
    /// The requests that wait for a read index, because users or roles are changing.
    pub deferred: DeferredRequests,
}

impl WatchCall {
    /// Returns whether the stream has taken a batch of events that it has not sent completely.
    pub(crate) fn is_sending(&self) -> bool {
        self.outgoing.is_some()
    }
}

impl Watches {
    pub(crate) fn new(config: &Config) -> Watches {
        Watches {
            watchers: Watchers::new(config.watch),
            permissions: Permissions::default(),
            now: None,
            call_keys: BTreeMap::new(),
            closing: VecDeque::new(),
            closing_budget: CLOSING_BUDGET,
            event_cache: EventCache::default(),
            budget: Budget(0),
            has_more: false,
            events_sent: 0,
            fragment_len_max: config.grpc.message_len_max as u64,
            is_suspended: false,
        }
    }

    /// Returns the engine's counts of streams and watchers.
    pub(crate) fn counts(&self) -> WatchCounts {
        self.watchers.counts()
    }

    /// Returns the writes for which this thread must be woken.
    pub(crate) fn interest(&mut self) -> Interest {
        self.watchers.interest()
    }

    /// Returns the total number of events sent.
    pub(crate) fn events_sent(&self) -> u64 {
        self.events_sent
    }

    /// Returns whether some published changes, of keys or of permissions, have not been applied to the watchers yet.
    pub(crate) fn has_more(&self) -> bool {
        self.has_more || self.permissions.has_unchecked() && !self.is_suspended
    }

    /// Returns the oldest revision that a watcher still needs.
    pub(crate) fn oldest_revision(&mut self, now: Instant) -> Option<Revision> {
        self.watchers.oldest(now)
    }

    /// Shortens the grace period of the watchers that hold up the reclaim of the compaction at `revision`.
    pub(crate) fn expedite_reclaim(&mut self, now: Instant, revision: Revision) {
        self.watchers.expedite_reclaim(now, revision);
    }

    /// Stops using the store, which is being replaced.
    pub(crate) fn suspend(&mut self) {
        self.is_suspended = true;
        self.has_more = false;
    }

    /// Moves the watchers to the store that has replaced the previous one; see [`Watchers::rebase`].
    pub(crate) fn resume(&mut self, now: Instant, store: &impl ReadStore) -> Result<(), CacheMiss> {
        self.now = Some(now);
        self.event_cache = EventCache::default();
        self.watchers.rebase(&store.view())?;
        self.is_suspended = false;
        Ok(())
    }

    /// Registers a newly admitted call, and returns its state.
    pub(crate) fn open(&mut self, now: Instant, call_key: CallKey, credentials: Credentials) -> WatchCall {
        let (conn, call) = call_key.map_key();
        // The second argument only spreads the progress notifications of different streams over time.
        let stream = self.watchers.open(now, conn.wrapping_mul(31).wrapping_add(call));
        let replaced = self.call_keys.insert(stream, call_key);
        assert!(replaced.is_none(), "{stream:?} of {call_key:?} already belongs to {replaced:?}");
        self.now = Some(now);
        self.permissions.open(stream, &credentials);
        WatchCall {
            stream,
            credentials,
            login_bytes: 0,
            outgoing: None,
            metered_watcher: None,
            prefetched: (0, Seq(0)..Seq(0)),
            send: SendState::default(),
            deferred: DeferredRequests::default(),
        }
    }

    /// Removes the watchers of a call that has left the call table. If they are very many, later iterations continue that.
    pub(crate) fn close(&mut self, call: &WatchCall) {
        let removed = self.call_keys.remove(&call.stream);
        assert!(removed.is_some(), "{:?} was closed twice", call.stream);
        self.permissions.close(call.stream);
        if !self.watchers.close_in_slices(call.stream, &mut self.closing_budget) {
            self.closing.push_back(call.stream);
        }
    }

    /// Gives a new iteration its budget for removing watchers, and continues with those of ended calls.
    #[inline]
    pub(crate) fn continue_closing(&mut self) {
        self.closing_budget = CLOSING_BUDGET;
        while let Some(&stream) = self.closing.front()
            && self.watchers.close_in_slices(stream, &mut self.closing_budget)
        {
            self.closing.pop_front();
        }
    }

    /// Returns whether [`Watches::continue_closing`] has anything to remove.
    pub(crate) fn is_closing(&self) -> bool {
        !self.closing.is_empty()
    }

    /// Returns the bytes used by a call's credentials, watchers and queued responses.
    pub(crate) fn retained_bytes(&self, call: &WatchCall) -> usize {
        call.credentials.memory_bytes()
            + call.login_bytes
            + call.deferred.bytes()
            + self.watchers.memory_bytes(call.stream)
    }

    /// Handles a request of a stream: creates or cancels a watcher, or requests a progress notification.
    ///
    /// `authenticate` determines the user of the stream, whose permissions a new watcher needs.
    /// `audited` is the stream's audit record.
    pub(crate) fn handle_request(
        &mut self,
        now: Instant,
        call: &mut WatchCall,
        message: &[u8],
        store: &impl ReadStore,
        audited: Option<&mut AuditedCall>,
        authenticate: impl FnOnce(&Credentials) -> Result<Caller, ApiError>,
    ) -> StreamAction {
        // The gRPC layer has just replaced the call's key with that of this request.
        call.metered_watcher = None;
        let (stream, view) = (call.stream, store.view());
        match messages::decode(message) {
            // The store may be replaying its log, and so be older than what clients have seen. A watcher
            // created from it could use a revoked permission or miss events. A new stream waits instead.
            Ok(Request::Create(_)) if self.is_suspended => return StreamAction::fail(ApiError::Reopening),
            Ok(Request::Create(create)) => {
                // As in etcd, an empty key stands for the smallest possible key.
                let key = if create.keys.key.is_empty() { &[0][..] } else { create.keys.key };
                let (keys, caller) = (KeyRange { key, ..create.keys }, authenticate(&call.credentials));
                let allowed = match &caller {
                    Ok(caller) => store.auth().check(caller.principal(), Access::Read, keys),
                    Err(error) => Err(*error),
                };
                if let (Ok(()), Ok(caller), Some(_)) = (allowed, &caller, &call.credentials.token)
                    && let Some(name) = caller.user_name()
                {
                    call.login_bytes = name.len();
                    self.permissions.on_login(stream, name, store.auth(), &self.watchers);
                }
                let failure = match allowed {
                    Ok(()) => self.watchers.create(stream, &create, &view).map(messages::reason),
                    Err(error) => {
                        self.watchers.reject(stream, error, view.revision);
                        Some(error.text().into())
                    }
                };
                if let Some(audited) = audited {
                    caller.iter().for_each(|caller| audited.set_caller(caller, store.auth()));
                    audited.on_watcher(keys, failure.as_deref().map_or(Ok(()), Err));
                }
            }
            Ok(Request::Cancel(id)) => self.watchers.cancel(stream, id, view.revision),
            Ok(Request::Progress) => self.watchers.request_progress(now, stream, view.revision),
            Ok(Request::Unknown) => {}
            Err(malformed) => return StreamAction::fail(RpcError::malformed_stream_message(&malformed)),
        }
        StreamAction::Writable
    }

    /// Applies newly published changes of permissions and of keys to the watchers, and runs the timers of progress
    /// notifications.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if a record that must be matched is corrupt.
    pub(crate) fn advance(&mut self, now: Instant, store: &mut impl ReadStore) -> Result<(), Fatal> {
        assert!(!self.is_suspended, "watchers were matched against a store that is being replaced");
        let granted = store.scheduler().grant(Task::WatchMatch);
        let mut left = granted;
        self.now = Some(now);
        if self.permissions.observe(store.auth()) {
            self.permissions.check_all(now, &mut self.watchers, store, &mut left);
        }
        let matched = self.watchers.on_published(now, &store.view(), &mut left);
        store.scheduler().charge(Task::WatchMatch, granted.0 - left.0);
        self.has_more = match matched {
            Ok(more) => more,
            Err(miss) => {
                store.fetch(&miss, CallId::DETACHED)?;
                false
            }
        };
        self.watchers.handle_timeout(now);
        Ok(())
    }

    /// Returns when a progress notification is due for which a client may be waiting.
    pub(crate) fn next_wakeup(&self) -> Wakeup {
        self.watchers.next_tracking_timeout().filter(|_| !self.is_suspended).map_or(Wakeup::Never, Wakeup::At)
    }

    /// Returns when the next periodic progress notifications are due, or [`Watches::poll_denied`] has a call.
    pub(crate) fn next_tick(&self) -> Wakeup {
        let times = [self.watchers.next_timeout(), self.watchers.next_denial()];
        times.into_iter().flatten().min().map_or(Wakeup::Never, Wakeup::At)
    }

    /// Returns the next call that must end because it has lost its permission. None does while a check is unfinished,
    /// because that may find that the permission has returned.
    #[inline]
    pub(crate) fn poll_denied(&mut self, now: Instant) -> Option<CallKey> {
        if self.permissions.has_unchecked() {
            return None;
        }
        std::iter::from_fn(|| self.watchers.poll_denied(now))
            .find_map(|stream| self.call_keys.get(&stream).copied())
    }

    /// Returns the next call that has new responses to send.
    pub(crate) fn poll_ready(&mut self) -> Option<CallKey> {
        std::iter::from_fn(|| self.watchers.poll_ready())
            .find_map(|stream| self.call_keys.get(&stream).copied())
    }

    /// Adds the previous versions for the next events of a stream to `prefetch` after a cache miss, unless an
    /// earlier call has covered the event that missed and that event is still in memory.
    pub(crate) fn prefetch<R: ReadPages>(
        &self,
        call: &mut WatchCall,
        view: &View<'_, R>,
        prefetch: &mut Prefetch<'_>,
    ) {
        let Some((id, events)) = call.outgoing.as_ref().map(OutgoingBatch::cursor) else { return };
        let (prefetched_id, covered) = &call.prefetched;
        let is_covered = *prefetched_id == id && covered.contains(&events.position());
        if !is_covered || view.history.record(events.position()).is_err() {
            let end = self.watchers.prefetch_previous((call.stream, id), events, view, prefetch);
            call.prefetched = (id, events.position()..end);
        }
    }

    /// Sends one turn of a stream's pending responses.
    pub(crate) fn fill(
        &mut self,
        call: &mut WatchCall,
        out: &mut Output<'_>,
        store: &impl ReadStore,
    ) -> TurnEnd {
        if self.is_suspended {
            return TurnEnd::Paused;
        }
        if self.permissions.observe(store.auth()) {
            let now = self.now.expect("the stream has been opened");
            if !self.permissions.check(now, call.stream, &mut self.watchers, store, &mut out.turn.budget) {
                return out.pause();
            }
        }
        self.budget = out.turn.budget;
        let mut writer = WatchWriter {
            header_ids: HeaderIds::of(store),
            fragment_len_max: self.fragment_len_max,
            scratch: out.scratch,
            call: out.call,
            capacity: out.turn.capacity,
            server: out.server,
        };
        let stop = writer.fill(call, self, store);
        out.turn.budget = self.budget;
        match stop {
            StopReason::Full | StopReason::BudgetExhausted => out.pause(),
            StopReason::Idle => TurnEnd::Drained,
            StopReason::CacheMiss(miss) => TurnEnd::Miss(miss),
            // The client will reconnect and then learn that its revision has been compacted.
            StopReason::Lost => TurnEnd::Finished(Status::new(Code::Unavailable, EVENTS_LOST_MESSAGE)),
        }
    }
}
