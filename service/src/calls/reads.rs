//! The reads that outlast an iteration: it runs the scans, and decides how long a read may hold up reclaim.
//!
//! In each iteration, the scans get slices in round-robin order by client, as far as the scheduler allows.
//! After a cache miss, a scan leaves the queue until the data has been loaded. The queue holds only call
//! keys; the scans themselves are in the call table.

use std::task::Poll;
use std::time::{Duration, Instant};

use engine::error::ApiError;
use engine::replica::Fatal;
use engine::replica::view::ReadStore;
use engine::types::Revision;
use net::grpc::{Code, Status};
use storage::sched::{BYTES_PER_UNIT, Budget, QUANTUM, Task};

use crate::calls::lifecycle::OpenCalls;
use crate::calls::pins::Pins;
use crate::calls::table::{CallState, Calls, ReclaimWaiter};
use crate::connections::turn::{SYSTEM_CALL_BYTES, TURN_UNITS};
use crate::ids::{CallKey, ClientId};
use crate::limits::fair_queue::FairQueue;
use crate::rpc::scan::{ScanKind, Slice};
use crate::rpc::{HandlerStop, Reply};

/// Interval between checks for stalled responses.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A streamed response is aborted if its client reads none of it for this long. Its pin would otherwise keep
/// the space of everything compacted since from being freed.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Replaces [`STALL_TIMEOUT`] for a response that holds up the reclaim of an urgent compaction. It leaves
/// reclaim time to finish within the five seconds after which `etcdctl` gives up.
const URGENT_STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The scans and the pinned revisions of one thread.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    /// Scans that are ready for their next slice. It may contain calls that have ended.
    scans: FairQueue<CallKey>,
    pins: Pins,
    /// Time of the last check for stalled responses.
    stall_checked_at: Option<Instant>,
    /// The newest compaction whose reclaim is urgent, as of the last iteration.
    urgent_compaction: Option<Revision>,
}

impl Reads {
    /// Returns the revisions that scans and streamed responses still need.
    pub(crate) fn pins(&self) -> &Pins {
        &self.pins
    }

    /// Returns the number of scans that wait for a slice.
    pub(crate) fn ready_count(&self) -> usize {
        self.scans.len()
    }

    /// Makes `scan` the state of a call that has none, pins the revision that it reads, and queues it.
    pub(crate) fn start(&mut self, call_key: CallKey, client: ClientId, scan: ScanKind, calls: &mut Calls) {
        let pin = scan.pinned_revision().map(|revision| self.pins.pin(revision));
        calls.insert(call_key, CallState::Scanning { scan, client, _pin: pin });
        self.resume(call_key, client);
    }

    /// Queues a scan for its next slice.
    pub(crate) fn resume(&mut self, call_key: CallKey, client: ClientId) {
        self.scans.push(client, call_key);
    }

    /// Forgets all scans. Their calls must have ended.
    pub(crate) fn clear(&mut self) {
        self.scans = FairQueue::default();
    }

    /// Runs slices until a scan is complete, and returns its call and its response. Returns `None` once the
    /// grant is used up or no scan is ready.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a scan needs is corrupt.
    pub(crate) fn poll(
        &mut self,
        now: Instant,
        open: &mut OpenCalls,
        store: &mut impl ReadStore,
    ) -> Result<Option<(CallKey, Reply)>, Fatal> {
        while !self.scans.is_empty()
            && let Budget(left @ 1..) = store.scheduler().grant(Task::Scan)
            && let Some(call_key) = self.scans.pop()
        {
            let slice = left.min(QUANTUM);
            let mut budget = Budget(slice);
            let reply = open.with_call(call_key, |call| {
                let reply = self.run_slice(now, call_key, &mut budget, &mut call.resources.calls, store);
                call.charge();
                reply
            });
            assert!(budget.0 <= slice, "a slice of {slice} units has left {}", budget.0);
            store.scheduler().charge(Task::Scan, slice - budget.0);
            store.scheduler().charge_bytes(Task::Scan, TURN_UNITS as usize * BYTES_PER_UNIT);
            if let Some(reply) = reply.transpose()?.flatten() {
                return Ok(Some((call_key, reply)));
            }
        }
        Ok(None)
    }

    /// Advances one scan, and then returns its response, requeues it, or starts loading the data that it
    /// missed.
    fn run_slice(
        &mut self,
        now: Instant,
        call_key: CallKey,
        budget: &mut Budget,
        calls: &mut Calls,
        store: &mut impl ReadStore,
    ) -> Result<Option<Reply>, Fatal> {
        let Some(&mut CallState::Scanning { ref mut scan, client, .. }) = calls.get_mut(call_key) else {
            unreachable!("the open call {call_key:?} is queued without a scan")
        };
        match scan.advance(now, store, budget) {
            Ok(Slice::More) => self.resume(call_key, client),
            Ok(Slice::Next(scan)) => {
                calls.take(call_key);
                self.start(call_key, client, scan, calls);
            }
            Ok(Slice::Done(reply)) => return Ok(calls.take(call_key).map(|_| reply)),
            Err(HandlerStop::Rejected(error)) => {
                return Ok(calls.take(call_key).map(|_| Reply::Error(error)));
            }
            Err(HandlerStop::Miss(miss)) => {
                // The task that waits for a load pays for it.
                budget.pay((SYSTEM_CALL_BYTES / BYTES_PER_UNIT) as u32);
                calls.wait_for_load(call_key, client, |id| store.fetch(&miss, id))?;
            }
        }
        Ok(None)
    }

    /// Returns the calls for which reclaim has finished or cannot help, with their responses, and makes it urgent
    /// for the others.
    pub(crate) fn take_reclaimed(
        now: Instant,
        calls: &mut Calls,
        store: &mut impl ReadStore,
    ) -> Vec<(CallKey, Reply)> {
        let newest = calls.awaiting_reclaim().map(|(_, waiter)| waiter.compacted).max();
        let (Some(newest), Some(replica)) = (newest, store.as_replica()) else { return Vec::new() };
        replica.retention_mut().expedite_reclaim(newest);
        let poll = |(call_key, waiter): (CallKey, &ReclaimWaiter)| match waiter.response {
            Some(_) => replica.store().is_reclaimed(waiter.compacted).then_some((call_key, Ok(()))),
            None => match replica.space_mut().poll_defragment(now, waiter.since, waiter.compacted) {
                Poll::Ready(outcome) => Some((call_key, outcome)),
                Poll::Pending => None,
            },
        };
        let finished: Vec<_> = calls.awaiting_reclaim().filter_map(poll).collect();
        let reply = |(call_key, outcome): (CallKey, Result<(), ApiError>)| match calls.take(call_key)? {
            CallState::AwaitingReclaim(waiter) => {
                let success = waiter.response.map_or(Reply::Message(Vec::new()), Reply::Response);
                Some((call_key, outcome.map_or_else(Reply::from, |()| success)))
            }
            state => unreachable!("a call in state {state:?} is listed as waiting for reclaim"),
        };
        finished.into_iter().filter_map(reply).collect()
    }

    /// Shortens the grace period of the watchers and responses that hold up the reclaim of the compaction at
    /// `revision`.
    pub(crate) fn set_urgent_compaction(&mut self, now: Instant, revision: Revision, open: &mut OpenCalls) {
        self.urgent_compaction = Some(revision);
        open.resources.watches.expedite_reclaim(now, revision);
    }

    /// Returns the oldest revision that a scan, a streamed response or a watcher still needs. It first aborts
    /// the responses that their clients have stopped reading.
    pub(crate) fn oldest_pin(&mut self, now: Instant, open: &mut OpenCalls) -> Option<Revision> {
        if self.stall_checked_at.is_none_or(|at| now.saturating_duration_since(at) >= STALL_CHECK_INTERVAL) {
            self.stall_checked_at = Some(now);
            self.abort_stalled_responses(now, open);
        }
        self.pins.oldest().into_iter().chain(open.resources.watches.oldest_revision(now)).min()
    }

    /// Fails every streamed response whose client has read nothing for [`STALL_TIMEOUT`], or for
    /// [`URGENT_STALL_TIMEOUT`] if it holds up the reclaim of an urgent compaction. A wait for the server does not count.
    fn abort_stalled_responses(&self, now: Instant, open: &mut OpenCalls) {
        if let Some(forwarder) = &mut open.resources.forwarder {
            forwarder.report_progress(|CallKey { conn, call }| {
                open.connections.server(conn)?.blocked_position(call)
            });
        }
        let responding: Vec<CallKey> = open.resources.calls.responding().collect();
        for call_key in responding {
            let server = open.connections.server(call_key.conn);
            let position = server.and_then(|server| server.blocked_position(call_key.call));
            let Some(CallState::Responding(response)) = open.resources.calls.get_mut(call_key) else {
                continue;
            };
            let stalled_time = response.stalled_time(now, position);
            let is_in_the_way =
                self.urgent_compaction.is_some_and(|urgent| response.pinned_revision() < urgent);
            let text = if stalled_time >= STALL_TIMEOUT {
                "etcdserver: response aborted because the client read none of it for one minute"
            } else if stalled_time >= URGENT_STALL_TIMEOUT && is_in_the_way {
                "etcdserver: response aborted because the client stopped reading it, \
                 and the space of its compacted revision is needed"
            } else {
                continue;
            };
            open.end(call_key, &Status::new(Code::DeadlineExceeded, text));
        }
    }
}

#[cfg(test)]
mod tests {
    use engine::response::Response;

    use super::*;
    use crate::calls::responder::Responder;
    use crate::testing::{self, NoStore};

    #[test]
    fn scans_wait_for_a_grant_and_then_run_by_client_unless_their_call_has_ended() {
        let (now, mut store, mut reads) = (Instant::now(), NoStore::new(), Reads::default());
        let mut open = OpenCalls::new(&testing::config(now));
        let calls =
            [1, 1, 1, 2].map(|host| (testing::open_call(&mut open, now, host), ClientId::Name(host.into())));
        for ((call_key, _), client) in &calls {
            // Without a replica, this scan ends in its first slice.
            let scan = ScanKind::SnapshotLeases(Box::default(), Default::default());
            reads.start(*call_key, *client, scan, &mut open.resources.calls);
        }
        let keys = calls.each_ref().map(|((call_key, _), _)| *call_key);
        open.end(keys[1], &Status::OK);
        assert!(reads.poll(now, &mut open, &mut store).unwrap().is_none());
        store.scheduler().begin(now, 0);
        let finished = std::iter::from_fn(|| reads.poll(now, &mut open, &mut store).unwrap());
        assert!(finished.map(|(call_key, _)| call_key).eq([keys[0], keys[3], keys[2]]));
        assert_eq!((open.resources.calls.len(), reads.ready_count()), (0, 0));
    }

    #[test]
    fn response_that_is_not_read_loses_its_pin() {
        let (now, mut reads) = (Instant::now(), Reads::default());
        let (mut open, mut responder) =
            (OpenCalls::new(&testing::config(now)), Responder::new(reads.pins().clone(), Default::default()));
        let (call_key, mut call) = testing::open_call(&mut open, now, 1);
        let reply = Reply::Response(Response::Compact { revision: Revision(7) });
        open.with_call(call_key, |call| {
            call.server.send_message(call_key.call, |out| out.resize(net::grpc::local::UNREAD_BYTES_MAX, 0));
            responder.reply(call, reply, &NoStore::new())
        });
        for time in [Duration::ZERO, STALL_TIMEOUT - STALL_CHECK_INTERVAL] {
            assert_eq!(reads.oldest_pin(now + time, &mut open), Some(Revision(7)));
        }
        assert_eq!(reads.oldest_pin(now + STALL_TIMEOUT, &mut open), None);
        assert!(testing::response(&mut call).unwrap().is_ok());
        assert_eq!(testing::response(&mut call).unwrap().unwrap_err().code, Code::DeadlineExceeded);
    }
}
