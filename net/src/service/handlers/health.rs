//! Handler of the streaming call `grpc.health.v1.Health/Watch`.
//!
//! The protocol sends the current status and then every change of it. The server counts as serving for as
//! long as it accepts calls, so each call receives one message and then stays open until shutdown.

use crate::api::RpcError;
use crate::grpc;
use crate::service::{CallKey, ConnId, Dispatcher};
use engine::error::ApiError;

impl Dispatcher {
    /// Sends the initial status and keeps the call open.
    pub(in crate::service) fn open_health_watch(
        &mut self,
        call_key: CallKey,
        message: &[u8],
        server: &mut grpc::Server,
    ) {
        server.send_message(call_key.call, |out| out.extend_from_slice(message));
        self.health_watches.insert(call_key.map_key());
    }

    /// Forgets a call that has ended.
    pub(in crate::service) fn forget_health_watch(&mut self, call_key: CallKey) {
        self.health_watches.remove(&call_key.map_key());
    }

    /// Forgets the calls of a closed connection.
    pub(in crate::service) fn forget_health_watches_of(&mut self, conn: ConnId) {
        self.health_watches.retain(|(conn_key, _)| *conn_key != conn.0.to_u64());
    }

    /// Ends all calls because the server is shutting down.
    pub(in crate::service) fn stop_health_watches(&mut self) {
        for key in std::mem::take(&mut self.health_watches) {
            let call_key = CallKey::from_map_key(key);
            if let Some(connection) = self.conns.get_mut(call_key.conn.0) {
                connection.server.finish(call_key.call, &RpcError::from(ApiError::Stopped).into());
            }
        }
    }
}
