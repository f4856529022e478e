//! Per-thread statistics of gRPC calls: the counters behind etcd's gRPC metrics, and the timings of completed
//! calls.
//!
//! Calls are counted when they start and end, so unary and streaming calls are treated alike. This module
//! does not read the clock. The event loop sets the time once per iteration, and collects the completed calls
//! after it has passed their responses to the sockets.

use super::metadata::MethodId;
use super::status::Code;
use crate::usage::{CallOrigin, UsageMeter};
use std::cell::{Cell, OnceCell, RefCell};
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

/// The number of gRPC status codes.
pub const CODE_COUNT: usize = 17;
/// Capacity that the list of completed calls retains after it is drained.
const COMPLETED_RETAINED_MAX: usize = 1024;

/// The counters of one method.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MethodCounts {
    /// Calls started. A call starts when its headers have arrived and, if the method takes a single request,
    /// that message too.
    pub started: u64,
    /// Request messages received.
    pub received: u64,
    /// Response messages sent.
    pub sent: u64,
    /// Calls completed, indexed by status code.
    pub handled: [u64; CODE_COUNT],
}

/// How far the service layer has taken a call before responding to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum CallProgress {
    /// The call was answered or rejected at once, or it has not been handled yet.
    #[default]
    Received,
    /// The call had to wait, for example for a read index, and was not proposed.
    Waited,
    /// The call was proposed to the Raft log.
    Proposed,
}

/// A resource that clients share, and for whose fair share a call may have to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// The time of the event loop. The input of the call's connection was paused.
    EventLoop,
    /// The memory for clients. The call's connection was not read, or its JSON response waited to be built.
    Memory,
    /// The budget for proposals. The call waited in the queue of writes.
    Proposals,
    /// The hashing of passwords. The call waited in the password queue behind other jobs.
    Passwords,
}

impl Resource {
    /// All resources, in the order of their declaration.
    pub const ALL: [Resource; 4] =
        [Resource::EventLoop, Resource::Memory, Resource::Proposals, Resource::Passwords];

    /// Returns the name that the metrics use as a label.
    pub fn name(self) -> &'static str {
        match self {
            Resource::EventLoop => "event_loop",
            Resource::Memory => "memory",
            Resource::Proposals => "proposals",
            Resource::Passwords => "passwords",
        }
    }
}

/// The times at which a call reached each processing stage, with the resolution of an event-loop iteration. A
/// field is `None` if the call did not reach that stage.
///
/// The fields that end in `_us` are microseconds after `started`, which keeps a call small. Of those, only
/// `durable_us` is set while distributed tracing is off.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallTimings {
    /// The time at which a write was proposed, or at which a read finished its last wait. It is
    /// `None` for a read that never waited.
    pub started: Option<Instant>,
    /// The time at which a write was passed to this member's WAL.
    pub appended_us: Option<NonZeroU32>,
    /// The time at which a write became durable.
    pub durable_us: Option<NonZeroU32>,
    /// The time at which a write was known to be committed.
    pub committed_us: Option<NonZeroU32>,
    /// The time at which a write had been applied, or had failed.
    pub completed_us: Option<NonZeroU32>,
    /// The time at which the response was built from applied and published state. For a response that is sent in
    /// parts, it is the time at which that began, plus the time for which it has since waited for the disk.
    pub responded: Option<Instant>,
    /// Whether the only response of the call is being sent in parts, at the pace of the client. The time since
    /// `responded` then does not count as the server's.
    pub is_downloading: bool,
    /// How far the call got. Among other things, it tells a writing transaction from a read-only one.
    pub progress: CallProgress,
    /// The resource for whose fair share the call had to wait. The next response, or the end of the call,
    /// counts one slowed request and clears the field, so it may be set again for each message of a request
    /// stream.
    pub slowed_by: Option<Resource>,
}

impl CallTimings {
    /// Returns the time that one of the fields in microseconds stands for.
    pub fn at(&self, offset_us: Option<NonZeroU32>) -> Option<Instant> {
        Some(self.started? + Duration::from_micros(offset_us?.get().into()))
    }
}

/// The receiver of completed calls for distributed tracing.
pub trait CallTracer: std::fmt::Debug {
    /// Receives a call at the moment when it ends. `trace_parent` is its unvalidated `traceparent` header, or is
    /// empty.
    fn on_completed(&self, call: &CompletedCall, origin: &CallOrigin, trace_parent: &[u8]);
}

/// The record of one completed call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompletedCall {
    /// The method that was called.
    pub method: MethodId,
    /// The time at which the request arrived.
    pub received_at: Instant,
    /// The times of the intermediate processing stages.
    pub timings: CallTimings,
    /// The length of the last request message.
    pub request_bytes: usize,
    /// The total length of the response messages.
    pub response_bytes: u64,
    /// The final status code.
    pub code: Code,
}

impl CompletedCall {
    /// Returns the time at which the server had handled this call, which has ended at `ended_at`.
    ///
    /// etcd stops its clocks before it sends the response of a unary call, so a slow client does not make it look
    /// slow. A streaming call is handled only when it ends.
    pub fn handled_at(&self, ended_at: Instant) -> Instant {
        self.timings.responded.filter(|_| self.timings.is_downloading).unwrap_or(ended_at)
    }
}

/// The call statistics of one thread, shared by all of its connections.
#[derive(Debug, Default)]
pub struct CallStats {
    /// The traffic by client and by key prefix.
    pub usage: UsageMeter,
    /// The tracer, if distributed tracing is on.
    pub tracer: OnceCell<Box<dyn CallTracer>>,
    methods: RefCell<Vec<MethodCounts>>,
    /// Total length of the received messages, without their prefixes.
    received_bytes: Cell<u64>,
    sent_bytes: Cell<u64>,
    /// Number of slowed requests, indexed by [`Resource`].
    slowed: [Cell<u64>; Resource::ALL.len()],
    /// The time of the current event-loop iteration, if it has been set.
    now: Cell<Option<Instant>>,
    /// The argument of [`Self::enable_recording`]. Completed calls are recorded only if it is set.
    origin_age_min: Cell<Option<Duration>>,
    /// Calls completed since the last drain. The list is drained in every iteration, so its length is bounded
    /// by the number of calls in flight.
    completed: RefCell<Vec<CompletedCall>>,
    /// The origins of some of those calls, each with the index of its call.
    origins: RefCell<Vec<(usize, CallOrigin)>>,
}

impl CallStats {
    /// Starts recording completed calls. The caller must then call [`Self::drain_completed`] in every
    /// event-loop iteration.
    ///
    /// The origin of a call that has waited is no longer in the CPU's cache, so it is recorded only if the call is
    /// at least `origin_age_min` old. That of a call which ends in the iteration of its arrival is always recorded.
    pub fn enable_recording(&self, origin_age_min: Duration) {
        self.origin_age_min.set(Some(origin_age_min));
    }

    /// Sets the current time, which is used to timestamp calls.
    pub fn advance(&self, now: Instant) {
        self.now.set(Some(now));
    }

    /// Returns the time last passed to [`Self::advance`], if any.
    pub fn now(&self) -> Option<Instant> {
        self.now.get()
    }

    /// Returns the counters, indexed by [`MethodId`] up to the highest ID that has been called.
    pub fn counts(&self) -> Vec<MethodCounts> {
        self.methods.borrow().clone()
    }

    /// Returns the total bytes of messages received and sent, in that order, without their prefixes.
    pub fn bytes(&self) -> (u64, u64) {
        (self.received_bytes.get(), self.sent_bytes.get())
    }

    /// Returns the number of requests that had to wait for their share of `resource`.
    pub fn slowed_requests(&self, resource: Resource) -> u64 {
        self.slowed[resource as usize].get()
    }

    /// Passes each recorded call to `each` in order of completion, with its origin if that was recorded, and then
    /// clears the list.
    pub fn drain_completed(&self, mut each: impl FnMut(&CompletedCall, Option<&CallOrigin>)) {
        let mut completed = self.completed.borrow_mut();
        let mut origins = self.origins.borrow_mut();
        let mut remaining = origins.iter().peekable();
        for (index, call) in completed.iter().enumerate() {
            each(call, remaining.next_if(|(owner, _)| *owner == index).map(|(_, origin)| origin));
        }
        origins.clear();
        origins.shrink_to(COMPLETED_RETAINED_MAX);
        completed.clear();
        completed.shrink_to(COMPLETED_RETAINED_MAX);
    }

    pub(super) fn on_started(&self, method: MethodId) {
        self.update(method, |counts| counts.started += 1);
    }

    pub(super) fn on_received(&self, method: MethodId, bytes: usize) {
        self.update(method, |counts| counts.received += 1);
        self.received_bytes.set(self.received_bytes.get() + bytes as u64);
    }

    pub(super) fn on_sent(&self, method: MethodId, bytes: u64) {
        self.update(method, |counts| counts.sent += 1);
        self.sent_bytes.set(self.sent_bytes.get() + bytes);
    }

    pub(super) fn on_handled(&self, method: MethodId, code: Code) {
        self.update(method, |counts| counts.handled[code as usize] += 1);
    }

    #[cold]
    pub(super) fn on_slowed(&self, resource: Resource, origin: &CallOrigin) {
        self.slowed[resource as usize].update(|count| count + 1);
        self.usage.record_slowed(origin);
    }

    pub(super) fn on_completed(&self, call: CompletedCall, origin: &CallOrigin) {
        let Some(age_min) = self.origin_age_min.get() else { return };
        let mut completed = self.completed.borrow_mut();
        let now = self.now().unwrap_or(call.received_at);
        if now == call.received_at || call.received_at.checked_add(age_min).is_some_and(|old| now >= old) {
            self.origins.borrow_mut().push((completed.len(), origin.clone()));
        }
        completed.push(call);
    }

    fn update(&self, method: MethodId, count: impl FnOnce(&mut MethodCounts)) {
        let mut methods = self.methods.borrow_mut();
        let at = usize::from(method.0);
        if at >= methods.len() {
            methods.resize(at + 1, MethodCounts::default());
        }
        count(&mut methods[at]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completed_calls_are_recorded_only_when_enabled() {
        let received_at = Instant::now();
        let (stats, origin) = (CallStats::default(), CallOrigin::default());
        let call = |method| CompletedCall {
            method: MethodId(method),
            received_at,
            timings: CallTimings::default(),
            request_bytes: 7,
            response_bytes: 0,
            code: Code::Ok,
        };
        let drain = |stats: &CallStats| {
            let mut methods = Vec::new();
            stats.drain_completed(|completed, _| methods.push(completed.method.0));
            methods
        };
        stats.on_completed(call(1), &origin);
        assert_eq!(drain(&stats), [] as [u16; 0], "calls must not be recorded before recording is enabled");
        stats.enable_recording(Duration::from_secs(2));
        stats.on_completed(call(2), &origin);
        stats.on_completed(call(3), &origin);
        assert_eq!(drain(&stats), [2, 3]);
        assert_eq!(drain(&stats), [] as [u16; 0]);

        for seconds in 0..4 {
            stats.advance(received_at + Duration::from_secs(seconds));
            stats.on_completed(call(1), &origin);
        }
        let mut has_origin = Vec::new();
        stats.drain_completed(|_, origin| has_origin.push(origin.is_some()));
        assert_eq!(has_origin, [true, false, true, true], "only a call that waited briefly has no origin");
    }
}
