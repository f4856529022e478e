//! A simulated frontend thread, which serves all watchers and half of the reads of a member.
//!
//! The thread accesses the store through a [`ReadView`]. Its iterations are events with a random delay, so it
//! often lags behind the replica thread.

use std::time::Duration;

use engine::replica::Event;
use engine::replica::view::Outpost;

use super::{Inside, Member, Node, Stop, World};
use crate::call::Request;
use crate::coverage::CoveragePoint;
use crate::serve::{Served, Serving};
use crate::watching;

/// The state of a frontend thread. An iteration is scheduled whenever the thread has work.
pub(super) struct Elsewhere {
    outpost: Outpost,
    serving: Serving,
    watches: watching::Serving,
    /// Reads that have not been started yet.
    begun: Vec<u64>,
    /// Reads that have used up their budget and continue in the next iteration.
    again: Vec<u64>,
    /// Whether an iteration is in the event queue.
    turning: bool,
}

impl Elsewhere {
    /// Creates the frontend thread of a process that has just started.
    pub fn new(outpost: Outpost, watches: watching::Serving) -> Elsewhere {
        let (begun, again) = (Vec::new(), Vec::new());
        Elsewhere { outpost, serving: Serving::default(), watches, begun, again, turning: false }
    }
}

impl World {
    /// Passes every second read to the frontend thread, if there is one. Returns whether this call was
    /// passed.
    pub(super) fn passes_on(&mut self, call: u64, request: &Request) -> bool {
        let reads = request.as_write().is_none() && !matches!(request, Request::Renew(_));
        let Some(elsewhere) = &mut self.member().elsewhere else { return false };
        let passes = reads && call.is_multiple_of(2);
        if passes {
            elsewhere.begun.push(call);
            self.wake_elsewhere();
        }
        passes
    }

    /// Schedules an iteration of the frontend thread after a random delay of up to 2 ms, unless one is
    /// already scheduled.
    pub(super) fn wake_elsewhere(&mut self) {
        let Some(elsewhere) = &mut self.member().elsewhere else { return };
        if !std::mem::replace(&mut elsewhere.turning, true) {
            let after = [1, 30, 2_000][self.elsewhere.below(3) as usize];
            let after = Duration::from_micros(1 + self.elsewhere.below(after));
            self.schedule_inside(after, Inside::Elsewhere);
        }
    }

    /// Runs one iteration of the selected node's frontend thread.
    pub(super) fn turn_elsewhere(&mut self) -> Result<(), Stop> {
        let now = self.now();
        let judge = &self.judge;
        let request = |call: u64| judge.request(call as usize).clone();
        let Node { watching, member, .. } = &mut self.nodes[self.at];
        let Some(Member { elsewhere: Some(elsewhere), .. }) = member else { return Ok(()) };
        let Elsewhere { outpost, serving, watches, begun, again, turning } = elsewhere;
        *turning = false;
        let mut served = Vec::new();
        let mut visit = outpost.visit();
        for call in begun.drain(..) {
            served.push((call, serving.begin_read(now, call, &request(call), &mut visit)?));
        }
        while let Some(event) = visit.poll_event() {
            match event {
                Event::Go { call: watching::COLD } => {}
                Event::Go { call } => {
                    served.push((call.0, serving.advance(call.0, &request(call.0), &mut visit)?));
                }
                Event::Refused { call, error } => served.push((call.0, serving.refuse(call.0, error))),
                other => unreachable!("a read view never receives {other:?}"),
            }
        }
        for call in again.drain(..) {
            served.push((call, serving.advance(call, &request(call), &mut visit)?));
        }
        watching.turn(now, watches, &mut visit)?.map_err(Stop::Violation)?;
        drop(visit);
        outpost.settle(serving.oldest_pin().into_iter().chain(watches.oldest(now)).min());
        let has_asked = outpost.has_asked();
        for (call, _) in served.extract_if(.., |(_, served)| matches!(served, Served::Again)) {
            again.push(call);
        }
        if !again.is_empty() || outpost.has_events() {
            self.wake_elsewhere();
        }
        if !served.is_empty() {
            self.note_goal(CoveragePoint::FrontendRead);
        }
        if has_asked {
            self.note_goal(CoveragePoint::FrontendRequest);
        }
        served.into_iter().for_each(|(call, served)| self.on_served(call, served));
        if has_asked { self.pump() } else { Ok(()) }
    }

    /// Makes the watch clients of the frontend thread read all available messages. Returns whether nothing
    /// remains to be delivered, or `None` if there is no frontend thread.
    pub(super) fn drain_elsewhere(&mut self) -> Result<Option<bool>, Stop> {
        let now = self.now();
        let Node { watching, member, .. } = &mut self.nodes[self.at];
        let Some(Member { elsewhere: Some(elsewhere), .. }) = member else { return Ok(None) };
        let Elsewhere { outpost, serving, watches, .. } = elsewhere;
        let drained = watching.drain(now, watches, &mut outpost.visit())?.map_err(Stop::Violation)?;
        outpost.settle(serving.oldest_pin().into_iter().chain(watches.oldest(now)).min());
        if outpost.has_asked() || outpost.has_events() {
            self.wake_elsewhere();
        }
        Ok(Some(drained))
    }
}
