//! Calls with a request stream (`Watch` and `LeaseKeepAlive`): routes each message to its handler.
//!
//! A client may have obtained its token from another member that has applied more of the log than this one.
//! In that case the stream starts as a [`StreamAwaitingAuth`], and its messages are buffered until a read
//! index is reached. By then this member knows every token that existed when the stream was opened.

use std::time::Instant;

use engine::error::ApiError;
use engine::replica::view::ReadStore;
use engine::replica::{CallId, Fatal, ReadStart};
use net::grpc::{Code, Status};

use super::authn::{AuthnResult, Credentials};
use super::transport::Transport;
use super::{CallKey, CallState, Dispatcher, PendingCall};
use crate::api::RpcError;
use crate::api::route::Method;

/// The action that a handler requests for a streaming call.
#[derive(Debug)]
pub enum StreamAction {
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
const QUEUE_FULL_MESSAGE: &str =
    "too many messages are queued on this stream; the client must read its responses";

/// Maximum bytes buffered for a stream that awaits authentication, including the overhead of each message.
const AWAITING_AUTH_BYTES_MAX: usize = 1 << 20;
/// Estimated memory overhead of buffering one message.
const MESSAGE_OVERHEAD_BYTES: usize = 64;

/// A streaming call whose token cannot be resolved until a read index is reached, with its buffered messages.
#[derive(Debug)]
pub struct StreamAwaitingAuth {
    method: Method,
    credentials: Credentials,
    messages: Vec<Vec<u8>>,
    /// Memory used by `messages`, in bytes.
    bytes: usize,
    half_closed: bool,
}

impl StreamAwaitingAuth {
    /// Returns the bytes used by the credentials and the buffered messages.
    pub fn retained_bytes(&self) -> usize {
        self.credentials.memory_bytes() + self.bytes
    }
}

impl Dispatcher {
    /// Opens an admitted streaming call. Invalid credentials do not fail it here, because the handlers
    /// authenticate its individual messages.
    pub(super) fn open_call(
        &mut self,
        now: Instant,
        call_key: CallKey,
        method: Method,
        credentials: Credentials,
        store: &mut impl ReadStore,
    ) {
        // A suspended dispatcher cannot resolve a token before it has the new store.
        let mut must_wait = self.is_suspended;
        if !must_wait
            && self.authenticate_call(now, method, &credentials, store) == Ok(AuthnResult::NeedsReadIndex)
        {
            let key = self.pending.insert(PendingCall::StreamAuth(call_key));
            must_wait = store.read_index(now, CallId(key.to_u64())) == ReadStart::Waiting;
            if !must_wait {
                self.pending.remove(key);
            }
        }
        if must_wait {
            let stream = StreamAwaitingAuth {
                method,
                credentials,
                messages: Vec::new(),
                bytes: 0,
                half_closed: false,
            };
            return self.calls.insert(call_key, CallState::AwaitingAuth(Box::new(stream)));
        }
        self.open_handler(now, call_key, method, credentials);
    }

    fn open_handler(&mut self, now: Instant, call_key: CallKey, method: Method, credentials: Credentials) {
        match method {
            Method::Watch => self.open_watch(now, call_key, credentials),
            Method::LeaseKeepAlive => self.open_keep_alive(call_key, credentials),
            method => unreachable!("method {method:?} has no request stream"),
        }
    }

    /// Passes the next request message of a stream to its handler, or buffers it if the stream awaits
    /// authentication.
    pub(super) fn handle_stream_message(
        &mut self,
        now: Instant,
        call_key: CallKey,
        method: Method,
        message: &[u8],
        store: &mut impl ReadStore,
    ) -> Result<StreamAction, Fatal> {
        if let Some(CallState::AwaitingAuth(stream)) = self.calls.get_mut(call_key) {
            stream.bytes += message.len() + MESSAGE_OVERHEAD_BYTES;
            if stream.bytes > AWAITING_AUTH_BYTES_MAX {
                return Ok(StreamAction::End(Status::new(Code::ResourceExhausted, QUEUE_FULL_MESSAGE)));
            }
            stream.messages.push(message.to_vec());
            return Ok(StreamAction::Nothing);
        }
        Ok(match method {
            Method::Watch => self.handle_watch_request(now, call_key, message, store),
            Method::LeaseKeepAlive => self.handle_keep_alive(now, call_key, message, store.replica())?,
            method => unreachable!("method {method:?} has no request stream"),
        })
    }

    /// Handles the end of a client's request stream. As in etcd, a `Watch` call continues until the client
    /// resets it.
    pub(super) fn half_close(&mut self, call_key: CallKey) -> StreamAction {
        if let Some(CallState::AwaitingAuth(stream)) = self.calls.get_mut(call_key) {
            stream.half_closed = true;
            return StreamAction::Nothing;
        }
        self.half_close_keep_alive(call_key).unwrap_or(StreamAction::Nothing)
    }

    /// Replays the buffered messages of a stream once its read index is reached, or ends the call if the read
    /// index failed.
    pub(super) fn resume_authenticated_stream(
        &mut self,
        now: Instant,
        call_key: CallKey,
        outcome: Result<(), ApiError>,
        server: &mut Transport,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        let Some(CallState::AwaitingAuth(stream)) = self.calls.take(call_key) else { return Ok(()) };
        if let Err(error) = outcome {
            self.apply_action(call_key, StreamAction::End(RpcError::from(error).into()), server);
            return Ok(());
        }
        self.open_handler(now, call_key, stream.method, stream.credentials);
        for message in stream.messages {
            if !server.is_live(call_key.call) {
                return Ok(());
            }
            let action = self.handle_stream_message(now, call_key, stream.method, &message, store)?;
            self.apply_action(call_key, action, server);
        }
        if stream.half_closed {
            let action = self.half_close(call_key);
            self.apply_action(call_key, action, server);
        }
        self.charge_call(call_key, server);
        Ok(())
    }

    /// Carries out a handler's [`StreamAction`] on the call, and releases the call if that ends it.
    pub(super) fn apply_action(&mut self, call_key: CallKey, action: StreamAction, server: &mut Transport) {
        match action {
            StreamAction::Nothing => {}
            StreamAction::Message(_) if server.queued(call_key.call) > QUEUED_BYTES_MAX => {
                self.release_call(call_key);
                server.abort(call_key.call, &Status::new(Code::ResourceExhausted, QUEUE_FULL_MESSAGE));
            }
            StreamAction::Message(message) => {
                server.send_message(call_key.call, |out| out.extend_from_slice(&message));
            }
            StreamAction::Writable => server.want_writable(call_key.call),
            StreamAction::End(status) => {
                self.release_call(call_key);
                server.finish(call_key.call, &status);
            }
        }
    }

    /// Ends the calls that would otherwise stay open for ever, because the server is shutting down.
    pub(super) fn stop_streams(&mut self) {
        let endless = self.calls.select(|state| match state {
            CallState::Watch(_) | CallState::HealthWatch => true,
            CallState::AwaitingAuth(stream) => stream.method == Method::Watch,
            _ => false,
        });
        for call_key in endless {
            self.end_call(call_key, &RpcError::from(ApiError::Stopped).into());
        }
    }
}
