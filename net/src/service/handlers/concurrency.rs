//! Hands Lock and Election calls to the event loop, and sends their responses.
//!
//! The dispatcher does not serve these calls itself. The event loop runs
//! [`concurrency::serve`](crate::concurrency::serve) for each one, which acts as a client of this server.

use bytes::Bytes;

use crate::api::route::Method;
use crate::concurrency::cancel::{Gone, Presence};
use crate::grpc::Status;
use crate::service::authn::BY_CERTIFICATE;
use crate::service::dispatch::Served;
use crate::service::streams::{self, Streamed};
use crate::service::{Front, Place};

/// A Lock or Election call that the event loop must run with [`serve`](crate::concurrency::serve).
#[derive(Debug)]
pub struct Recipe {
    place: Place,
    /// The method that was called.
    pub method: Method,
    /// The encoded request.
    pub message: Bytes,
    /// A pseudo-token that identifies the caller. It is valid only on internal connections.
    pub token: Option<String>,
    /// Signals that the client has cancelled the call or disconnected.
    pub gone: Gone,
}

impl Front {
    /// Queues a Lock or Election call for the event loop.
    pub(in crate::service) fn begin_recipe(
        &mut self,
        place: Place,
        method: Method,
        message: &[u8],
    ) -> Served {
        let presence = Presence::default();
        let message = Bytes::copy_from_slice(message);
        // The message stays in memory for as long as the call waits, so it counts against the connection's
        // limit.
        self.held.insert(place.key(), message.clone());
        self.recipes.push_back(Recipe {
            place,
            method,
            message,
            token: self.caller.as_ref().map(|(name, _)| BY_CERTIFICATE.to_owned() + name),
            gone: presence.gone(),
        });
        self.present.insert(place.key(), presence);
        Served::Later
    }

    /// Returns the next Lock or Election call to run.
    pub fn poll_recipe(&mut self) -> Option<Recipe> {
        self.recipes.pop_front()
    }

    /// Sends an encoded response message for a Lock or Election call. `Observe` sends any number of them.
    pub fn tell_recipe(&mut self, recipe: &Recipe, message: &[u8]) {
        let mut is_live = false;
        self.answer_elsewhere(recipe.place, |server| {
            streams::settle(recipe.place, Streamed::Message(message.to_vec()), server);
            is_live = server.is_live(recipe.place.call);
        });
        if !is_live {
            // The client has gone away or does not read its responses. Dropping the guard cancels the call.
            self.present.remove(&recipe.place.key());
        }
    }

    /// Ends a Lock or Election call with the status that corresponds to `outcome`.
    pub fn end_recipe(&mut self, recipe: &Recipe, outcome: Result<(), Status>) {
        let status = outcome.map_or_else(|status| status, |()| Status::OK);
        self.present.remove(&recipe.place.key());
        self.held.remove(&recipe.place.key());
        self.answer_elsewhere(recipe.place, |server| {
            server.finish(recipe.place.call, &status);
        });
    }
}
