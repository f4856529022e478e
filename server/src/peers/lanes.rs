//! The two lanes to one member. A lane outlives the sockets that carry it.

use std::rc::Rc;
use std::time::{Duration, Instant};

use engine::replica::message::Message;
use engine::types::MemberId;
use peer::{Encoder, Lane, SendBuffer};

use super::connection_log::ConnectionLog;
use super::socket::PeerSocket;

/// Queue size at which a lane with a socket drops new messages. The window of a snapshot transfer is
/// smaller than this.
const QUEUE_BYTES_MAX: usize = 64 << 20;

/// Queue size at which a lane without a socket drops new messages. It is meant to hold votes and
/// small requests, not entries.
const DISCONNECTED_QUEUE_BYTES_MAX: usize = 256 << 10;

/// Time between two samples of the round-trip time.
const ROUND_TRIP_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The place where the messages of one lane go.
pub(super) enum LaneOutput {
    /// The lane has no socket, and holds whole messages until it gets one.
    Waiting(SendBuffer),
    /// This socket is the lane's carrier.
    Carried(Rc<PeerSocket>),
}

impl Default for LaneOutput {
    fn default() -> LaneOutput {
        LaneOutput::Waiting(SendBuffer::default())
    }
}

impl LaneOutput {
    /// Queues `message`. Returns `false` if it was dropped because the queue is full.
    pub(super) fn send(&mut self, message: Message, encoder: &mut Encoder) -> bool {
        match self {
            LaneOutput::Waiting(queue) if queue.len_bytes() < DISCONNECTED_QUEUE_BYTES_MAX => {
                encoder.encode(&message, queue);
                true
            }
            LaneOutput::Carried(socket) if socket.queued_bytes() < QUEUE_BYTES_MAX => {
                socket.send(message, encoder)
            }
            LaneOutput::Waiting(_) | LaneOutput::Carried(_) => false,
        }
    }

    /// Replaces the carrier, and sends the messages that have been waiting for one.
    pub(super) fn set_carrier(&mut self, socket: Option<Rc<PeerSocket>>) {
        match (std::mem::take(self), socket) {
            (waiting @ LaneOutput::Waiting(_), None) => *self = waiting,
            (LaneOutput::Waiting(waiting), Some(socket)) => {
                socket.append(|queue| queue.append(waiting));
                *self = LaneOutput::Carried(socket);
                self.flush();
            }
            (LaneOutput::Carried(_), socket) => {
                *self = socket.map_or_else(LaneOutput::default, LaneOutput::Carried)
            }
        }
    }

    /// Discards the messages that are waiting for a carrier.
    pub(super) fn discard_waiting(&mut self) {
        if let LaneOutput::Waiting(queue) = self {
            *queue = SendBuffer::default();
        }
    }

    /// Sends what the carrier has queued. Returns the carrier if that was anything.
    fn flush(&self) -> Option<&PeerSocket> {
        match self {
            LaneOutput::Carried(socket) if socket.queued_bytes() > 0 => {
                socket.flush();
                Some(socket)
            }
            LaneOutput::Carried(_) | LaneOutput::Waiting(_) => None,
        }
    }
}

/// The output to one member, and the log of the connections with it.
pub(super) struct Lanes {
    urgent: LaneOutput,
    bulk: LaneOutput,
    pub log: ConnectionLog,
    round_trip_sampled_at: Option<Instant>,
}

impl Lanes {
    pub(super) fn new(to: MemberId) -> Lanes {
        let (urgent, bulk) = Default::default();
        Lanes { urgent, bulk, log: ConnectionLog::new(to), round_trip_sampled_at: None }
    }

    pub(super) fn get_mut(&mut self, lane: Lane) -> &mut LaneOutput {
        match lane {
            Lane::Urgent => &mut self.urgent,
            Lane::Bulk => &mut self.bulk,
        }
    }

    /// Sends as much as the sockets accept without blocking, and samples the round-trip time if that is due.
    /// Only the urgent lane is sampled, because large messages do not delay it.
    pub(super) fn flush(&mut self) {
        if let Some(socket) = self.urgent.flush() {
            let now = Instant::now();
            if self.round_trip_sampled_at.is_none_or(|at| now >= at + ROUND_TRIP_SAMPLE_INTERVAL) {
                self.round_trip_sampled_at = Some(now);
                socket.sample_round_trip();
            }
        }
        self.bulk.flush();
    }
}
