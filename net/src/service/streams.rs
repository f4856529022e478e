//! Calls whose client sends a stream of messages: to which service each message goes, and what becomes of it.
//!
//! A client may have its token from another member, which is further ahead. Then its stream begins as that of a stranger, and what
//! it says waits for a linearizable read: every token there was is known by then.

use std::time::Instant;

use engine::error::ApiError;
use engine::replica::view::Backend;
use engine::replica::{CallId, Fatal, ReadStart};

use super::authn::{Credentials, Known};
use super::{ConnId, Front, Place, Waiting, drop_of};
use crate::api::Refusal;
use crate::api::route::Method;
use crate::grpc::{self, Code, Status};

/// What a streaming call does next.
#[derive(Debug)]
pub enum Streamed {
    /// It waits.
    Nothing,
    /// It sends an encoded message, and stays open.
    Message(Vec<u8>),
    /// It has something to send as soon as windows allow.
    Writable,
    /// It is over.
    End(Status),
}

/// Answers of one call that may wait for its windows: a client that asks and does not listen is cut off.
const QUEUED_BYTES_MAX: usize = 4 << 20;
const SLOW_TEXT: &str = "the client does not read its answers";

/// Does with the call what was decided.
pub fn settle(place: Place, streamed: Streamed, server: &mut grpc::Server) {
    match streamed {
        Streamed::Nothing => {}
        Streamed::Message(_) if server.queued(place.call) > QUEUED_BYTES_MAX => {
            server.abort(place.call, &Status::new(Code::ResourceExhausted, SLOW_TEXT));
        }
        Streamed::Message(message) => {
            server.send_message(place.call, |out| out.extend_from_slice(&message));
        }
        Streamed::Writable => server.want_writable(place.call),
        Streamed::End(status) => {
            server.finish(place.call, &status);
        }
    }
}

/// What a stranger may say, with what it costs to keep each message.
const STRANGER_BYTES_MAX: usize = 1 << 20;
const MESSAGE_COST: usize = 64;

/// A streaming call whose client is not known yet.
#[derive(Debug)]
pub struct Stranger {
    method: Method,
    messages: Vec<Vec<u8>>,
    bytes: usize,
    half_closed: bool,
}

impl Front {
    /// A streaming call was admitted.
    pub(super) fn open_call(
        &mut self,
        now: Instant,
        place: Place,
        method: Method,
        requires_leader: bool,
        credentials: Credentials,
        backend: &mut impl Backend,
    ) -> Streamed {
        if self.identify(now, method, &credentials, backend) == Ok(Known::Later) {
            let key = self.waiting.insert(Waiting::Stranger(place));
            if backend.read_index(now, CallId(key.to_u64())) == ReadStart::Waiting {
                let stranger = Stranger { method, messages: Vec::new(), bytes: 0, half_closed: false };
                self.strangers.insert(place.key(), stranger);
            } else {
                self.waiting.remove(key);
            }
        }
        match method {
            Method::Watch => self.open_watch(now, place, requires_leader, credentials),
            Method::LeaseKeepAlive => self.open_keep_alive(place, credentials),
            method => unreachable!("{method:?} takes one message"),
        }
    }

    /// A streaming call has sent its next message.
    pub(super) fn take_message(
        &mut self,
        now: Instant,
        place: Place,
        method: Method,
        message: &[u8],
        backend: &mut impl Backend,
    ) -> Result<Streamed, Fatal> {
        if let Some(stranger) = self.strangers.get_mut(&place.key()) {
            stranger.bytes += message.len() + MESSAGE_COST;
            if stranger.bytes > STRANGER_BYTES_MAX {
                self.cancel_call(place);
                return Ok(Streamed::End(Status::new(Code::ResourceExhausted, SLOW_TEXT)));
            }
            stranger.messages.push(message.to_vec());
            return Ok(Streamed::Nothing);
        }
        Ok(match method {
            Method::Watch => self.take_watch_request(now, place, message, backend),
            Method::LeaseKeepAlive => self.take_keep_alive(now, place, message, backend.replica())?,
            method => unreachable!("{method:?} takes one message"),
        })
    }

    /// What a streaming call's messages left here, for as long as it goes on.
    pub(super) fn kept_bytes(&self, place: Place) -> usize {
        match self.strangers.get(&place.key()) {
            Some(stranger) => stranger.bytes,
            None => self.watched_bytes(place),
        }
    }

    /// A streaming call has sent its last message. A Watch goes on: it ends when the client resets it, as in etcd.
    pub(super) fn half_close(&mut self, place: Place) -> Streamed {
        if let Some(stranger) = self.strangers.get_mut(&place.key()) {
            stranger.half_closed = true;
            return Streamed::Nothing;
        }
        self.half_close_keep_alive(place).unwrap_or(Streamed::Nothing)
    }

    /// A stranger is known now, or that cannot be found out.
    pub(super) fn resume_stranger(
        &mut self,
        now: Instant,
        place: Place,
        outcome: Result<(), ApiError>,
        server: &mut grpc::Server,
        backend: &mut impl Backend,
    ) -> Result<(), Fatal> {
        let Some(stranger) = self.strangers.remove(&place.key()) else { return Ok(()) };
        if let Err(error) = outcome {
            self.cancel_call(place);
            settle(place, Streamed::End(Refusal::from(error).into()), server);
        }
        for message in stranger.messages {
            if !server.is_live(place.call) {
                return Ok(());
            }
            let taken = self.take_message(now, place, stranger.method, &message, backend)?;
            settle(place, taken, server);
        }
        if stranger.half_closed {
            settle(place, self.half_close(place), server);
        }
        Ok(())
    }

    /// A call is over before its answer was complete.
    pub(super) fn cancel_call(&mut self, place: Place) {
        self.strangers.remove(&place.key());
        if let Some(relay) = &mut self.relay {
            relay.cancel(place);
        }
        self.forget_keep_alive(place);
        self.forget_health_watch(place);
        self.close_watch(place);
    }

    /// A connection is gone, and its calls with it.
    pub(super) fn cancel_calls_of(&mut self, conn: ConnId) {
        drop_of(&mut self.strangers, conn, |_| false);
        if let Some(relay) = &mut self.relay {
            relay.cancel_of(conn, |_| false);
        }
        self.forget_keep_alives_of(conn);
        self.forget_health_watches_of(conn);
        self.close_watches_of(conn);
    }
}
