//! The lanes to one member, and the choice of the socket that carries each of them.
//!
//! A lane has up to two sockets, because both members dial. Its messages are sent on one of them, the *carrier*.
//! That is the socket that was established first, whichever end has dialled it. The carrier changes only when it
//! ends, so messages stay in order for as long as none is lost. The two members choose independently, and each
//! receives on all of its sockets.

use std::collections::BTreeMap;
use std::time::Instant;

use engine::types::MemberId;
use storage::seeded;

use super::action::{Action, Event, SocketId};
use super::admission::Admission;
use super::dialer::{Dialer, Shared};
use super::socket::Established;
use super::timeouts::Timeouts;
use crate::Lane;

/// A member to which connections are wanted.
#[derive(Debug)]
pub(super) struct Peer {
    id: MemberId,
    /// The dialer of each lane, in the order of [`Lane::ALL`].
    pub dialers: [Dialer; 2],
    /// The carrier of each lane, in the same order.
    carriers: [Option<SocketId>; 2],
    pub admission: Admission,
    /// The time since which the only urgent connection has been one that the peer has dialled.
    pub one_way_since: Option<Instant>,
    /// Whether the peer has been disconnected, and has not been reported as stopped since.
    pub was_running: bool,
}

impl Peer {
    pub(super) fn new(now: Instant, id: MemberId, timeouts: Timeouts, admission: Admission) -> Peer {
        let dialers = Lane::ALL.map(|lane| Dialer::new(now, id, lane, timeouts));
        Peer { id, dialers, carriers: [None; 2], admission, one_way_since: None, was_running: false }
    }

    /// Records that the last urgent connection has ended.
    pub(super) fn on_disconnected(&mut self, now: Instant) {
        self.was_running = true;
        self.dialers.iter_mut().for_each(|dialer| dialer.hurry(now));
    }

    /// Gives each lane without a carrier one of the `established` sockets, and reports lost messages.
    pub(super) fn update_lanes(
        &mut self,
        now: Instant,
        established: &BTreeMap<SocketId, Established>,
        shared: &mut Shared,
    ) {
        let to = self.id;
        let sockets_of = |lane: Lane| {
            established.iter().filter(move |(_, socket)| (socket.peer, socket.lane) == (to, lane))
        };
        for (dialer, carrier) in self.dialers.iter_mut().zip(&mut self.carriers) {
            let (lane, has_failed) = (dialer.lane, dialer.take_failure());
            let mut kept = carrier.filter(|id| established.contains_key(id));
            seeded!(MoveLaneToNewestSocket, kept = sockets_of(lane).next_back().map(|(id, _)| *id));
            let mut next = kept.or_else(|| sockets_of(lane).next().map(|(id, _)| *id));
            seeded!(SendOnlyOnDialledSockets, next = next.filter(|id| !established[id].is_inbound));
            let mut has_lost = (carrier.is_some() && kept.is_none()) || (has_failed && next.is_none());
            seeded!(CountFailedDialAsLoss, has_lost |= has_failed);
            if has_lost {
                shared.events.push_back(Event::MessagesLost(to, lane));
            }
            if *carrier != next {
                *carrier = next;
                shared.actions.push_back(Action::SetCarrier { to, lane, socket: next });
            }
        }
        let is_one_way =
            self.carriers[0].is_some() && sockets_of(Lane::Urgent).all(|(_, socket)| socket.is_inbound);
        self.one_way_since = is_one_way.then(|| self.one_way_since.unwrap_or(now));
    }
}
