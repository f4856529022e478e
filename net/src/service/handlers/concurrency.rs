//! Calls of the Lock and Election services: the driver has them served by [`recipes::serve`], as a client of this server.

use bytes::Bytes;

use crate::api::route::Method;
use crate::concurrency::cancel::{Gone, Presence};
use crate::grpc::Status;
use crate::service::authn::BY_CERTIFICATE;
use crate::service::dispatch::Served;
use crate::service::streams::{self, Streamed};
use crate::service::{Front, Place};

/// A call to be served.
#[derive(Debug)]
pub struct Recipe {
    place: Place,
    /// Which.
    pub method: Method,
    /// What is asked.
    pub message: Bytes,
    /// Says who asks, on a connection of the process's own.
    pub token: Option<String>,
    /// The client gave it up.
    pub gone: Gone,
}

impl Front {
    pub(in crate::service) fn begin_recipe(
        &mut self,
        place: Place,
        method: Method,
        message: &[u8],
    ) -> Served {
        let presence = Presence::default();
        let message = Bytes::copy_from_slice(message);
        // It is kept for as long as the call waits, and counts.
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

    /// The next call to be served.
    pub fn poll_recipe(&mut self) -> Option<Recipe> {
        self.recipes.pop_front()
    }

    /// It has an answer, one of many perhaps.
    pub fn tell_recipe(&mut self, recipe: &Recipe, message: &[u8]) {
        let mut is_live = false;
        self.answer_elsewhere(recipe.place, |server| {
            streams::settle(recipe.place, Streamed::Message(message.to_vec()), server);
            is_live = server.is_live(recipe.place.call);
        });
        if !is_live {
            // Its client does not read, or is gone.
            self.present.remove(&recipe.place.key());
        }
    }

    /// It is over.
    pub fn end_recipe(&mut self, recipe: &Recipe, outcome: Result<(), Status>) {
        let status = outcome.map_or_else(|status| status, |()| Status::OK);
        self.present.remove(&recipe.place.key());
        self.held.remove(&recipe.place.key());
        self.answer_elsewhere(recipe.place, |server| {
            server.finish(recipe.place.call, &status);
        });
    }
}
