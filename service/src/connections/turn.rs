//! The limits within which a streamed response or a watch stream produces output.
//!
//! A call produces output in *turns* of at most one [`QUANTUM`](storage::sched::QUANTUM). The `Responder`
//! chooses a connection, and the connection chooses a call.

use engine::mvcc::CacheMiss;
use net::grpc::{CallHandle, Status};
use storage::sched::Budget;

use crate::connections::Transport;

/// The fixed cost of a turn, in units.
pub(crate) const TURN_UNITS: u32 = 16;

/// The cost of a system call that sends or loads data, as the number of bytes that take as long to copy.
pub const SYSTEM_CALL_BYTES: usize = 4 << 10;

/// The scheduling state of a streamed response or a watch stream.
#[derive(Debug, Default)]
pub(crate) struct SendState {
    /// The units that the call has used since it began or last had nothing to send.
    pub used: u32,
    /// Whether the call can do nothing until a load has completed.
    pub is_loading: bool,
    /// The call's last turn, if that has only started the load. It continues as soon as the data has arrived. Otherwise
    /// the loads of other calls could evict that data every time, and none of them would ever send anything.
    pub unused_turn: Option<Turn>,
}

/// The remaining budget of a call's turn.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Turn {
    /// The keys or records that the call may still visit.
    pub budget: Budget,
    /// The bytes that the call may produce, which it may exceed by one small message.
    pub capacity: usize,
}

/// The destination of one call's output during its turn.
#[derive(Debug)]
pub(crate) struct Output<'a> {
    pub server: &'a mut Transport,
    pub call: CallHandle,
    pub turn: &'a mut Turn,
    /// A buffer for encoding, whose contents do not outlast the turn.
    pub scratch: &'a mut Vec<u8>,
}

impl Output<'_> {
    /// Sends the concatenation of `parts` as one message.
    pub(crate) fn send_message(&mut self, parts: &[&[u8]]) {
        self.server.send_message(self.call, |out| parts.iter().for_each(|part| out.extend_from_slice(part)));
        self.turn.capacity = self.turn.capacity.saturating_sub(parts.iter().map(|part| part.len()).sum());
    }

    /// Asks for another turn once the call is writable.
    pub(crate) fn pause(&mut self) -> TurnEnd {
        self.server.want_writable(self.call);
        TurnEnd::Paused
    }
}

/// The reason why a turn has ended.
#[derive(Debug)]
pub(crate) enum TurnEnd {
    /// The call has more to send, and has asked to be reported when it is writable.
    Paused,
    /// A watch stream has nothing left to send.
    Drained,
    /// Data must be loaded first.
    Miss(CacheMiss),
    /// The call must end with this status.
    Finished(Status),
}

impl From<CacheMiss> for TurnEnd {
    fn from(miss: CacheMiss) -> TurnEnd {
        TurnEnd::Miss(miss)
    }
}
