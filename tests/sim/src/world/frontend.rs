//! Another core of a member: half of the reads are served there, and all watchers.

use std::time::Duration;

use engine::replica::Event;
use engine::replica::view::Outpost;

use super::{Inside, Member, Node, Stop, World};
use crate::call::Request;
use crate::coverage::Goal;
use crate::serve::{Served, Serving};
use crate::watching;

/// The core. It has a turn now and then, when something waits for it.
pub(super) struct Elsewhere {
    outpost: Outpost,
    serving: Serving,
    watches: watching::Serving,
    /// Reads to begin, and those that want another slice.
    begun: Vec<u64>,
    again: Vec<u64>,
    /// A turn is scheduled.
    turning: bool,
}

impl Elsewhere {
    /// Serves the watchers of a process that has just begun.
    pub fn new(outpost: Outpost, watches: watching::Serving) -> Elsewhere {
        let (begun, again) = (Vec::new(), Vec::new());
        Elsewhere { outpost, serving: Serving::default(), watches, begun, again, turning: false }
    }
}

impl World {
    /// Hands a call to the other core, if there is one and it may have it.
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

    /// Something waits for the other core; it may be late.
    pub(super) fn wake_elsewhere(&mut self) {
        let Some(elsewhere) = &mut self.member().elsewhere else { return };
        if !std::mem::replace(&mut elsewhere.turning, true) {
            let after = [1, 30, 2_000][self.elsewhere.below(3) as usize];
            let after = Duration::from_micros(1 + self.elsewhere.below(after));
            self.schedule_inside(after, Inside::Elsewhere);
        }
    }

    /// A turn of the other core.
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
                other => unreachable!("an outpost is not told of {other:?}"),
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
            self.note_goal(Goal::ReadOnOtherCore);
        }
        if has_asked {
            self.note_goal(Goal::OtherCoreAsked);
        }
        served.into_iter().for_each(|(call, served)| self.on_served(call, served));
        if has_asked { self.pump() } else { Ok(()) }
    }

    /// Lets the watchers there read what there is; none if there is no such core.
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
