//! Handler of the streaming call `grpc.health.v1.Health/Watch`.
//!
//! The protocol sends the current status and then every change of it. The server counts as serving for as
//! long as it accepts calls, so each call receives one message and then stays open until shutdown.

use crate::api::Refusal;
use crate::grpc;
use crate::service::{ConnId, Front, Place};
use engine::error::ApiError;

impl Front {
    /// Sends the initial status and keeps the call open.
    pub(in crate::service) fn open_health_watch(
        &mut self,
        place: Place,
        message: &[u8],
        server: &mut grpc::Server,
    ) {
        server.send_message(place.call, |out| out.extend_from_slice(message));
        self.health_watches.insert(place.key());
    }

    /// Forgets a call that has ended.
    pub(in crate::service) fn forget_health_watch(&mut self, place: Place) {
        self.health_watches.remove(&place.key());
    }

    /// Forgets the calls of a closed connection.
    pub(in crate::service) fn forget_health_watches_of(&mut self, conn: ConnId) {
        self.health_watches.retain(|(number, _)| *number != conn.0.to_u64());
    }

    /// Ends all calls because the server is shutting down.
    pub(in crate::service) fn stop_health_watches(&mut self) {
        for key in std::mem::take(&mut self.health_watches) {
            let place = Place::of_key(key);
            if let Some(connection) = self.conns.get_mut(place.conn.0) {
                connection.server.finish(place.call, &Refusal::from(ApiError::Stopped).into());
            }
        }
    }
}
