//! The call table, which owns everything that is held for open calls, and the table of their waits.
//!
//! A call has at most one [`CallState`]. A read that is answered at once, and a write that only waits to be
//! applied, hold nothing and therefore never enter the call table.
//!
//! A [`Wait`] says how a call continues when the replica reports an event. It can outlive its call, so it
//! holds no resources, and the code that continues a call first checks that it is still open. Other
//! structures, such as the queue of scans, also refer to a call only by its key.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use bytes::Bytes;
use engine::replica::CallId;
use engine::response::Response;
use engine::types::{Member, Revision};
use slotmap::SlotMap;

use crate::authn::Credentials;
use crate::calls::pins::Pin;
use crate::calls::response::StreamedResponse;
use crate::forward::ForwardedCall;
use crate::ids::{CallKey, ClientId, ConnId, Key};
use crate::limits::loads::Loads;
use crate::limits::writes::WriteInFlight;
use crate::route::Method;
use crate::rpc::Stage;
use crate::rpc::auth::OwnedAuthRequest;
use crate::rpc::concurrency::cancel::CancelGuard;
use crate::rpc::deferred::DeferredRequests;
use crate::rpc::health::HealthWatch;
use crate::rpc::lease::keep_alive::KeepAlive;
use crate::rpc::scan::ScanKind;
use crate::watch::WatchCall;

/// The stage that an open call has reached, with the resources that it holds there.
#[derive(Debug)]
pub(crate) enum CallState {
    /// The request waits for a read index, a cache miss, the leader or its turn to be proposed. Its handler
    /// then runs again.
    Held(HeldRequest),
    /// The request arrived while the store was being replaced, and has not been authenticated.
    Suspended(HeldRequest),
    /// The request waits only for its client's turn at the thread.
    Ready(HeldRequest),
    /// An Auth request waits for its password to be hashed or verified.
    Password(Box<OwnedAuthRequest>),
    /// A scan is computing the response. The pin keeps the revision that it reads from being reclaimed.
    Scanning { scan: ScanKind, client: ClientId, _pin: Option<Pin> },
    /// A streamed response is being sent.
    Responding(Box<StreamedResponse>),
    /// A `Defragment` call or a physical compaction waits for reclaim.
    AwaitingReclaim(Box<ReclaimWaiter>),
    /// A request stream waits for a read index, after which its token can be resolved.
    AwaitingAuth(Box<StreamAwaitingAuth>),
    /// An open `Watch` stream.
    Watch(Box<WatchCall>),
    /// An open `LeaseKeepAlive` stream.
    KeepAlive(Box<KeepAlive>),
    /// An open `Health/Watch` call.
    HealthWatch(HealthWatch),
    /// A task of the event loop serves a Lock or Election call. Dropping the guard cancels the task.
    Concurrency { request_bytes: usize, guard: CancelGuard },
    /// The replica thread serves the call.
    Forwarded(ForwardedCall),
}

impl CallState {
    /// Returns the name of the variant, for diagnostics.
    fn name(&self) -> &'static str {
        match self {
            CallState::Held(_) => "Held",
            CallState::Suspended(_) => "Suspended",
            CallState::Ready(_) => "Ready",
            CallState::Password(_) => "Password",
            CallState::Scanning { .. } => "Scanning",
            CallState::Responding(_) => "Responding",
            CallState::AwaitingReclaim(_) => "AwaitingReclaim",
            CallState::AwaitingAuth(_) => "AwaitingAuth",
            CallState::Watch(_) => "Watch",
            CallState::KeepAlive(_) => "KeepAlive",
            CallState::HealthWatch(_) => "HealthWatch",
            CallState::Concurrency { .. } => "Concurrency",
            CallState::Forwarded(_) => "Forwarded",
        }
    }
}

/// A copy of a request whose handler must run later.
#[derive(Debug)]
pub(crate) struct HeldRequest {
    pub method: Method,
    pub message: Bytes,
    /// The stage at which the handler runs.
    pub stage: Stage,
    /// Whether the call has had a read index by then.
    pub is_current: bool,
    /// Whether the call has yet to be authenticated for the first time.
    pub is_new: bool,
}

/// A `Defragment` call or a physical compaction that completes when reclaim has finished.
#[derive(Debug)]
pub(crate) struct ReclaimWaiter {
    /// The compaction revision up to which space must have been reclaimed.
    pub compacted: Revision,
    /// The response of a compaction, or `None` for `Defragment`.
    pub response: Option<Response>,
    /// When the wait began.
    pub since: Instant,
}

/// A streaming call whose token cannot be resolved until a read index is reached, with its buffered messages.
#[derive(Debug)]
pub(crate) struct StreamAwaitingAuth {
    pub method: Method,
    pub credentials: Credentials,
    pub messages: DeferredRequests,
    pub half_closed: bool,
    /// Whether the call has arrived before the member had caught up, and waits for that instead.
    pub is_early: bool,
}

/// How a call continues when the replica reports the event that it waits for.
#[derive(Debug)]
pub(crate) enum Wait {
    /// The replica's outcome is the response. The call has no entry in the call table.
    Outcome(CallKey, ReplyKind),
    /// The call continues from its [`CallState`].
    Resume(CallKey),
    /// A watch stream handles its deferred requests. It may wait for data at the same time.
    WatchRequests(CallKey),
    /// A `LeaseKeepAlive` stream continues its renewal with this number. Each of its renewals may have a wait.
    Renewal(CallKey, u64),
}

impl Wait {
    /// Returns the call that is waiting.
    pub(crate) fn call_key(&self) -> CallKey {
        let (Wait::Outcome(call_key, _)
        | Wait::Resume(call_key)
        | Wait::WatchRequests(call_key)
        | Wait::Renewal(call_key, _)) = self;
        *call_key
    }
}

/// How the outcome of a request to the replica becomes a response.
#[derive(Debug)]
pub(crate) enum ReplyKind {
    /// The outcome is sent as it is. If it has no content, the response is an empty message.
    Plain,
    /// A write also leaves the budget for proposals.
    Write(WriteInFlight),
    /// The response of `MemberAdd` also includes the new member.
    MemberAdd(Box<Member>),
    /// The outcome of `MemberPromote` is also counted.
    MemberPromote,
    /// A physical compaction at this revision also waits for reclaim.
    PhysicalCompaction(WriteInFlight, Revision),
}

/// The states and the waits of the open calls of one dispatcher.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    states: BTreeMap<(u64, u64), CallState>,
    /// The key of a wait identifies its call to the replica.
    waits: SlotMap<Key, Wait>,
    /// The calls that have a [`Wait::Resume`]. It is kept only in builds with debug assertions.
    resuming: BTreeSet<(u64, u64)>,
    /// The number of waits that are a [`Wait::Renewal`].
    renewal_wait_count: usize,
    /// The calls in [`CallState::Responding`], which are regularly checked for stalled clients.
    responding: BTreeSet<(u64, u64)>,
    /// The calls in [`CallState::AwaitingReclaim`], which are checked in every iteration.
    awaiting_reclaim: BTreeSet<(u64, u64)>,
    /// The waits that follow a cache miss.
    pub loads: Loads,
}

impl Calls {
    /// Sets the state of a call that has none.
    ///
    /// # Panics
    ///
    /// Panics if the call already has a state.
    pub(crate) fn insert(&mut self, call_key: CallKey, state: CallState) {
        match state {
            CallState::Responding(_) => drop(self.responding.insert(call_key.map_key())),
            CallState::AwaitingReclaim(_) => drop(self.awaiting_reclaim.insert(call_key.map_key())),
            _ => {}
        }
        let replaced = self.states.insert(call_key.map_key(), state);
        assert!(replaced.is_none(), "call {call_key:?} already has a state");
    }

    /// Takes the state of a call in order to advance it. To end a call, use `CallResources::release`.
    pub(crate) fn take(&mut self, call_key: CallKey) -> Option<CallState> {
        let state = self.states.remove(&call_key.map_key())?;
        match state {
            CallState::Responding(_) => drop(self.responding.remove(&call_key.map_key())),
            CallState::AwaitingReclaim(_) => drop(self.awaiting_reclaim.remove(&call_key.map_key())),
            _ => {}
        }
        debug_assert!(
            self.responding.len() + self.awaiting_reclaim.len() <= self.states.len(),
            "{call_key:?} is still counted"
        );
        Some(state)
    }

    pub(crate) fn get(&self, call_key: CallKey) -> Option<&CallState> {
        self.states.get(&call_key.map_key())
    }

    /// Returns the state of a call for an update that keeps its variant.
    pub(crate) fn get_mut(&mut self, call_key: CallKey) -> Option<&mut CallState> {
        self.states.get_mut(&call_key.map_key())
    }

    /// Returns the calls whose state satisfies `select`, which must keep the variant. It visits every call.
    pub(crate) fn select(&mut self, mut select: impl FnMut(&mut CallState) -> bool) -> Vec<CallKey> {
        let states = self.states.iter_mut();
        states.filter_map(|(&key, state)| select(state).then(|| CallKey::from_map_key(key))).collect()
    }

    /// Returns the number of calls that have a state.
    pub(crate) fn len(&self) -> usize {
        self.states.len()
    }

    /// Returns the number of calls by the name of their state.
    pub(crate) fn count_by_state(&self) -> BTreeMap<&'static str, usize> {
        let mut counts = BTreeMap::new();
        self.states.values().for_each(|state| *counts.entry(state.name()).or_default() += 1);
        counts
    }

    /// Returns the calls whose streamed responses are being sent.
    pub(crate) fn responding(&self) -> impl ExactSizeIterator<Item = CallKey> {
        self.responding.iter().copied().map(CallKey::from_map_key)
    }

    /// Returns the calls that wait for reclaim.
    pub(crate) fn awaiting_reclaim(&self) -> impl Iterator<Item = (CallKey, &ReclaimWaiter)> {
        self.awaiting_reclaim.iter().filter_map(|&key| match &self.states[&key] {
            CallState::AwaitingReclaim(waiter) => Some((CallKey::from_map_key(key), &**waiter)),
            _ => None,
        })
    }

    /// Returns the calls of one connection that have a state.
    pub(crate) fn calls_of(&self, conn: ConnId) -> Vec<CallKey> {
        let conn_key = conn.0.to_u64();
        let states = self.states.range((conn_key, 0)..=(conn_key, u64::MAX));
        states.map(|(&key, _)| CallKey::from_map_key(key)).collect()
    }

    /// Registers `wait` and passes its ID to `start`. The wait is removed again if `start` fails.
    ///
    /// # Errors
    ///
    /// Returns the error of `start`.
    #[inline]
    pub(crate) fn wait<E>(
        &mut self,
        wait: Wait,
        start: impl FnOnce(CallId) -> Result<(), E>,
    ) -> Result<(), E> {
        let id = self.begin_wait(wait);
        start(id).inspect_err(|_| drop(self.end_wait(id)))
    }

    /// Registers `wait`, and returns the ID that identifies it to the replica.
    #[inline]
    pub(crate) fn begin_wait(&mut self, wait: Wait) -> CallId {
        self.renewal_wait_count += usize::from(matches!(wait, Wait::Renewal(..)));
        if let Wait::Resume(call_key) = wait {
            // Otherwise a late event could continue a later stage of the call.
            debug_assert!(
                self.resuming.insert(call_key.map_key()),
                "{call_key:?} already waits to be resumed"
            );
        }
        CallId(self.waits.insert(wait).to_u64())
    }

    /// Lets a call wait to be resumed if `start` returns `true` for the ID of that wait, and returns that
    /// result.
    #[inline]
    pub(crate) fn wait_if(&mut self, call_key: CallKey, start: impl FnOnce(CallId) -> bool) -> bool {
        self.wait(Wait::Resume(call_key), |id| if start(id) { Ok(()) } else { Err(()) }).is_ok()
    }

    /// Lets a call of `client` wait to be resumed after a cache miss. `fetch` starts the load, unless the client has
    /// too many already. Returns whether it was started.
    ///
    /// # Errors
    ///
    /// Returns the error of `fetch`.
    pub(crate) fn wait_for_load<E>(
        &mut self,
        call_key: CallKey,
        client: ClientId,
        fetch: impl FnOnce(CallId) -> Result<(), E>,
    ) -> Result<bool, E> {
        let id = self.begin_wait(Wait::Resume(call_key));
        let is_started = self.loads.start(client, id);
        if is_started {
            fetch(id).inspect_err(|_| drop(self.end_wait(id)))?;
        }
        Ok(is_started)
    }

    /// Returns the wait with this ID, or `None` if it has ended.
    pub(crate) fn find_wait(&self, id: CallId) -> Option<&Wait> {
        self.waits.get(Key::from_u64(id.0))
    }

    /// Returns the IDs of all waits.
    pub(crate) fn wait_ids(&self) -> impl Iterator<Item = CallId> {
        self.waits.keys().map(|key| CallId(key.to_u64()))
    }

    /// Ends and returns the wait with this ID. Returns `None` if it has already ended.
    pub(crate) fn end_wait(&mut self, id: CallId) -> Option<Wait> {
        let wait = self.waits.remove(Key::from_u64(id.0))?;
        self.renewal_wait_count -= usize::from(matches!(wait, Wait::Renewal(..)));
        if let Wait::Resume(call_key) = wait {
            debug_assert!(
                self.resuming.remove(&call_key.map_key()),
                "the wait of {call_key:?} was not listed"
            );
            self.loads.on_ended(id);
        }
        Some(wait)
    }

    /// Ends all waits, because their events will not come. Returns the calls that were waiting.
    pub(crate) fn end_all_waits(&mut self) -> Vec<CallKey> {
        self.resuming.clear();
        self.renewal_wait_count = 0;
        self.loads = Loads::default();
        self.waits.drain().map(|(_, wait)| wait.call_key()).collect()
    }

    /// Returns the number of lease renewals that have a wait, including those whose calls have ended.
    pub(crate) fn renewal_wait_count(&self) -> usize {
        self.renewal_wait_count
    }

    /// Returns the number of waits.
    pub(crate) fn wait_count(&self) -> usize {
        self.waits.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(conn: u64, call: u64) -> CallKey {
        CallKey::from_map_key((conn << 32 | 1, call))
    }

    fn health_watch() -> CallState {
        CallState::HealthWatch(HealthWatch::new(b"", true).unwrap())
    }

    fn start(calls: &mut Calls, wait: Wait) -> CallId {
        let mut started = None;
        assert_eq!(calls.wait(wait, |id| started.replace(id).map_or(Ok(()), Err)), Ok(()));
        started.unwrap()
    }

    #[test]
    fn states_are_found_by_connection_and_by_kind_until_they_are_taken() {
        let mut calls = Calls::default();
        let waiter = ReclaimWaiter { compacted: Revision(5), response: None, since: Instant::now() };
        calls.insert(call(1, 1), health_watch());
        calls.insert(call(2, 1), CallState::AwaitingReclaim(Box::new(waiter)));
        calls.insert(call(2, 3), health_watch());
        assert_eq!(calls.calls_of(call(2, 0).conn), [call(2, 1), call(2, 3)]);
        assert!(calls.awaiting_reclaim().map(|(call_key, _)| call_key).eq([call(2, 1)]));
        assert!(calls.take(call(2, 1)).is_some() && calls.take(call(2, 1)).is_none());
        assert_eq!(
            (calls.awaiting_reclaim().count(), calls.count_by_state()),
            (0, [("HealthWatch", 2)].into())
        );
    }

    #[test]
    fn wait_that_does_not_start_leaves_nothing_behind() {
        let mut calls = Calls::default();
        assert_eq!(calls.wait(Wait::Outcome(call(1, 1), ReplyKind::Plain), |_| Err("full")), Err("full"));
        assert!(!calls.wait_if(call(1, 1), |_| false));
        assert_eq!(calls.wait_count(), 0);
        assert!(calls.wait_if(call(1, 1), |_| true));
    }

    #[test]
    fn late_event_finds_no_later_wait_of_the_same_call() {
        let mut calls = Calls::default();
        let first = start(&mut calls, Wait::Resume(call(1, 1)));
        assert_eq!(calls.end_all_waits(), [call(1, 1)]);
        let second = start(&mut calls, Wait::Resume(call(1, 1)));
        assert!(calls.end_wait(first).is_none());
        assert_eq!(calls.end_wait(second).map(|wait| wait.call_key()), Some(call(1, 1)));
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "already waits to be resumed")]
    fn call_cannot_wait_to_be_resumed_twice() {
        let mut calls = Calls::default();
        (0..2).for_each(|_| _ = start(&mut calls, Wait::Resume(call(1, 1))));
    }

    #[test]
    #[should_panic(expected = "already has a state")]
    fn call_cannot_have_two_states() {
        let mut calls = Calls::default();
        (0..2).for_each(|_| calls.insert(call(1, 1), health_watch()));
    }
}
