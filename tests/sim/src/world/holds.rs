//! Holds, which keep chosen messages in flight until a [directed scenario](crate::directed) releases them.
//!
//! The network may delay any message for any time, so a hold causes nothing that a correct member need not
//! tolerate. A hold takes no random draw, and a run without holds is not affected by this module.

use std::time::Duration;

use engine::replica::message::Message;

use super::{Event, World};

/// Identifies a hold that [`World::hold`] has created.
#[derive(Clone, Copy, Debug)]
pub struct HoldId(usize);

/// All holds of a run, oldest first. A released hold leaves `None` in its place.
#[derive(Default)]
pub(super) struct Holds(Vec<Option<Hold>>);

struct Hold {
    matches: Box<dyn Fn(&Message) -> bool>,
    /// The delivery numbers of the held messages, in the order in which they were sent.
    numbers: Vec<u64>,
}

impl Holds {
    /// Gives the message with the delivery number `number` to the oldest hold that matches it. Returns
    /// whether there is one.
    pub(super) fn keep(&mut self, message: &Message, number: u64) -> bool {
        let hold = self.0.iter_mut().flatten().find(|hold| (hold.matches)(message));
        hold.map(|hold| hold.numbers.push(number)).is_some()
    }
}

impl World {
    /// Holds every message that is sent from now on and for which `matches` returns true, unless the network
    /// drops it or an older hold takes it.
    pub fn hold(&mut self, matches: impl Fn(&Message) -> bool + 'static) -> HoldId {
        self.holds.0.push(Some(Hold { matches: Box::new(matches), numbers: Vec::new() }));
        HoldId(self.holds.0.len() - 1)
    }

    /// Returns whether `hold` has taken a message and has not been released.
    pub fn has_held(&self, hold: HoldId) -> bool {
        self.holds.0[hold.0].as_ref().is_some_and(|hold| !hold.numbers.is_empty())
    }

    /// Ends `hold`. Its messages arrive at once and in order, even if their links have been cut meanwhile.
    pub fn release(&mut self, hold: HoldId) {
        for number in self.holds.0[hold.0].take().into_iter().flat_map(|hold| hold.numbers) {
            self.schedule(Duration::ZERO, Event::Message(number));
        }
    }

    /// Ends `hold`, and drops its messages.
    pub fn discard(&mut self, hold: HoldId) {
        for number in self.holds.0[hold.0].take().into_iter().flat_map(|hold| hold.numbers) {
            self.network.deliver(number);
        }
    }

    pub(super) fn release_all(&mut self) {
        (0..self.holds.0.len()).for_each(|index| self.release(HoldId(index)));
    }
}
