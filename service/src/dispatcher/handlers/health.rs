//! Handler of the streaming call `grpc.health.v1.Health/Watch`.
//!
//! The protocol sends the current status and then every change of it. The server counts as serving for as
//! long as it accepts calls, so each call receives one message and then stays open until shutdown.

use crate::dispatcher::transport::Transport;
use crate::dispatcher::{CallKey, CallState, Dispatcher};

impl Dispatcher {
    /// Sends the initial status and keeps the call open.
    pub(in crate::dispatcher) fn open_health_watch(
        &mut self,
        call_key: CallKey,
        message: &[u8],
        server: &mut Transport,
    ) {
        server.send_message(call_key.call, |out| out.extend_from_slice(message));
        self.calls.insert(call_key, CallState::HealthWatch);
    }
}
