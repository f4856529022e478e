//! Calls with a request stream (`Watch` and `LeaseKeepAlive`): routes each message to its handler.
//!
//! A client may have obtained its token from another member that has applied more of the log than this one.
//! Its stream then starts as a [`StreamAwaitingAuth`], and its messages are buffered until a read index is
//! reached. By then this member knows every token that existed when the stream was opened.

use std::time::Instant;

use engine::error::ApiError;
use engine::replica::view::Backend;
use engine::replica::{CallId, Fatal, ReadStart};

use super::authn::{Credentials, Known};
use super::{ConnId, Front, Place, Waiting, drop_of};
use crate::api::Refusal;
use crate::api::route::Method;
use crate::grpc::{self, Code, Status};

/// The action that a handler requests for a streaming call.
#[derive(Debug)]
pub enum Streamed {
    /// Nothing needs to be sent now.
    Nothing,
    /// Send this encoded message and keep the stream open.
    Message(Vec<u8>),
    /// Ask the handler for output as soon as the flow-control windows allow.
    Writable,
    /// End the call with this status.
    End(Status),
}

/// Maximum bytes of responses that one call may queue while its flow-control window is closed. A client that
/// keeps sending requests without reading the responses has its call aborted.
const QUEUED_BYTES_MAX: usize = 4 << 20;
const SLOW_TEXT: &str = "too many messages are queued on this stream; the client must read its responses";

/// Carries out a handler's [`StreamAction`] on the call.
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

/// Maximum bytes buffered for a stream that awaits authentication, including the overhead of each message.
const STRANGER_BYTES_MAX: usize = 1 << 20;
/// Estimated memory overhead of buffering one message.
const MESSAGE_COST: usize = 64;

/// A streaming call whose token cannot be resolved until a read index is reached, with its buffered messages.
#[derive(Debug)]
pub struct Stranger {
    method: Method,
    messages: Vec<Vec<u8>>,
    bytes: usize,
    half_closed: bool,
}

impl Front {
    /// Opens an admitted streaming call. Invalid credentials do not fail it here, because the handlers
    /// authenticate its individual messages.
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
            method => unreachable!("method {method:?} has no request stream"),
        }
    }

    /// Passes the next request message of a stream to its handler, or buffers it if the stream awaits
    /// authentication.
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
            method => unreachable!("method {method:?} has no request stream"),
        })
    }

    /// Returns the bytes retained from a stream's requests: its buffered messages, or the keys of its
    /// watchers.
    pub(super) fn kept_bytes(&self, place: Place) -> usize {
        match self.strangers.get(&place.key()) {
            Some(stranger) => stranger.bytes,
            None => self.watched_bytes(place),
        }
    }

    /// Handles the end of a client's request stream. As in etcd, a `Watch` call continues until the client
    /// resets it.
    pub(super) fn half_close(&mut self, place: Place) -> Streamed {
        if let Some(stranger) = self.strangers.get_mut(&place.key()) {
            stranger.half_closed = true;
            return Streamed::Nothing;
        }
        self.half_close_keep_alive(place).unwrap_or(Streamed::Nothing)
    }

    /// Replays the buffered messages of a stream once its read index is reached, or ends the call if the read
    /// index failed.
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

    /// Releases the stream and forwarding state of a call that ended before its response was complete.
    pub(super) fn cancel_call(&mut self, place: Place) {
        self.strangers.remove(&place.key());
        if let Some(relay) = &mut self.relay {
            relay.cancel(place);
        }
        self.forget_keep_alive(place);
        self.forget_health_watch(place);
        self.close_watch(place);
    }

    /// Releases the stream and forwarding state of every call of a closed connection.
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
