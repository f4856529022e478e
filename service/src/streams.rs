//! Calls with a request stream (`Watch` and `LeaseKeepAlive`): routes each message to its handler.
//!
//! A client may have obtained its token from another member that has applied more of the log than this one.
//! In that case the stream starts as a [`StreamAwaitingAuth`], and its messages are buffered until a read
//! index is reached. By then this member knows every token that existed when the stream was opened.

use std::time::Instant;

use engine::error::ApiError;
use engine::replica::message::LeaseTimes;
use engine::replica::view::ReadStore;
use engine::replica::{Fatal, ReadStart};
use net::grpc::{Code, Status};

use crate::authn::{Authenticator, AuthnResult, Credentials};
use crate::calls::{CallState, StreamAwaitingAuth, Wait};
use crate::config::Config;
use crate::connections::Transport;
use crate::ids::CallKey;
use crate::open_calls::{OpenCalls, QUEUE_FULL_MESSAGE};
use crate::route::Method;
use crate::rpc::header::Header;
use crate::rpc::lease::keep_alive::{KeepAlive, Renewed};
use crate::rpc::{Stop, StreamAction, replica_of};

/// Maximum bytes buffered for a stream that awaits authentication, including the overhead of each message.
const AWAITING_AUTH_BYTES_MAX: usize = 1 << 20;
/// Estimated memory overhead of buffering one message.
const MESSAGE_OVERHEAD_BYTES: usize = 64;

/// One step of a call with a request stream, and the components that it needs.
pub(crate) struct StreamStep<'a, S> {
    pub now: Instant,
    pub call_key: CallKey,
    pub open: &'a mut OpenCalls,
    pub authn: &'a mut Authenticator,
    pub config: &'a Config,
    pub store: &'a mut S,
}

impl<S: ReadStore> StreamStep<'_, S> {
    /// Opens an admitted call. Invalid credentials do not fail it here, because its individual messages are
    /// authenticated. `is_suspended` is set if the call must wait for a new store.
    pub(crate) fn open(&mut self, method: Method, credentials: Credentials, is_suspended: bool) {
        let StreamStep { now, call_key, config, .. } = *self;
        let must_wait = is_suspended
            || self.authn.authenticate(now, method, &credentials, config, self.store)
                == Ok(AuthnResult::NeedsReadIndex)
                && self
                    .open
                    .calls
                    .wait_if(call_key, |id| self.store.read_index(now, id) == ReadStart::Waiting);
        if !must_wait {
            return self.open_handler(method, credentials);
        }
        let stream =
            StreamAwaitingAuth { method, credentials, messages: Vec::new(), bytes: 0, half_closed: false };
        self.open.calls.insert(call_key, CallState::AwaitingAuth(Box::new(stream)));
    }

    fn open_handler(&mut self, method: Method, credentials: Credentials) {
        let state = match method {
            Method::Watch => {
                CallState::Watch(Box::new(self.open.watches.open(self.now, self.call_key, credentials)))
            }
            Method::LeaseKeepAlive => CallState::KeepAlive(Box::new(KeepAlive::new(credentials))),
            method => unreachable!("method {method:?} has no request stream"),
        };
        self.open.calls.insert(self.call_key, state);
    }

    /// Passes the next request message to its handler or to the replica thread, or buffers it if the stream
    /// awaits authentication.
    pub(crate) fn on_message(&mut self, message: &[u8]) -> Result<StreamAction, Fatal> {
        let StreamStep { now, call_key, config, .. } = *self;
        Ok(match self.open.calls.get_mut(call_key) {
            Some(CallState::Watch(call)) => {
                let audited = self.open.auditor.as_mut().and_then(|auditor| auditor.get(call_key));
                self.open.watches.handle_request(call, message, self.store, audited, |credentials| {
                    self.authn.reauthenticate(now, Method::Watch, credentials, config, self.store)
                })
            }
            Some(CallState::KeepAlive(call)) => match call.push(message) {
                Ok(true) => self.renew()?,
                Ok(false) => StreamAction::Nothing,
                Err(error) => StreamAction::fail(error),
            },
            Some(CallState::AwaitingAuth(stream)) => {
                stream.bytes += message.len() + MESSAGE_OVERHEAD_BYTES;
                if stream.bytes > AWAITING_AUTH_BYTES_MAX {
                    return Ok(StreamAction::End(Status::new(Code::ResourceExhausted, QUEUE_FULL_MESSAGE)));
                }
                stream.messages.push(message.to_vec());
                StreamAction::Nothing
            }
            _ => {
                if let Some((forwarder, call)) = self.open.forwarded(call_key) {
                    forwarder.send(call, message);
                }
                StreamAction::Nothing
            }
        })
    }

    /// Handles the end of the request stream. A `LeaseKeepAlive` call ends once all requests have been
    /// answered. As in etcd, a `Watch` call continues until the client resets it.
    pub(crate) fn on_half_close(&mut self) -> StreamAction {
        match self.open.calls.get_mut(self.call_key) {
            Some(CallState::AwaitingAuth(stream)) => stream.half_closed = true,
            Some(CallState::KeepAlive(call)) => {
                call.half_close();
                if call.is_finished() {
                    return StreamAction::End(Status::OK);
                }
            }
            _ => {
                if let Some((forwarder, call)) = self.open.forwarded(self.call_key) {
                    forwarder.half_close(call);
                }
            }
        }
        StreamAction::Nothing
    }

    /// Continues a stream whose wait has ended with `outcome`. A successful outcome has a value if it is the
    /// leader's reply to a renewal.
    pub(crate) fn resume(
        &mut self,
        outcome: Result<Option<Option<LeaseTimes>>, ApiError>,
        server: &mut Transport,
    ) -> Result<(), Fatal> {
        let call_key = self.call_key;
        match (outcome, self.open.calls.get_mut(call_key)) {
            (Err(error), _) => self.open.apply(call_key, StreamAction::fail(error), server),
            (Ok(reply), Some(CallState::KeepAlive(call))) => {
                if let Some(times) = reply {
                    let response = call.on_leader_reply(Header::current(self.store), times);
                    self.open.apply(call_key, StreamAction::Message(response), server);
                }
                self.renew_queued(server)?;
            }
            (Ok(_), _) => self.replay(server)?,
        }
        Ok(())
    }

    /// Opens a stream that has awaited authentication, and replays its buffered messages.
    fn replay(&mut self, server: &mut Transport) -> Result<(), Fatal> {
        let call_key = self.call_key;
        let stream = match self.open.calls.take(call_key) {
            Some(CallState::AwaitingAuth(stream)) => stream,
            state => unreachable!("a stream in state {state:?} was resumed"),
        };
        self.open_handler(stream.method, stream.credentials);
        for message in stream.messages {
            if !server.is_live(call_key.call) {
                return Ok(());
            }
            let action = self.on_message(&message)?;
            self.open.apply(call_key, action, server);
        }
        if stream.half_closed {
            let action = self.on_half_close();
            self.open.apply(call_key, action, server);
        }
        self.open.charge(call_key, server);
        Ok(())
    }

    /// Answers the queued requests of a `LeaseKeepAlive` stream until one has to wait.
    fn renew_queued(&mut self, server: &mut Transport) -> Result<(), Fatal> {
        while let Some(CallState::KeepAlive(call)) = self.open.calls.get(self.call_key) {
            let action = match call.has_requests() {
                true => self.renew()?,
                false if call.is_finished() => StreamAction::End(Status::OK),
                false => StreamAction::Nothing,
            };
            if matches!(action, StreamAction::Nothing) {
                break;
            }
            self.open.apply(self.call_key, action, server);
        }
        Ok(())
    }

    /// Answers the oldest request of a `LeaseKeepAlive` stream, or makes it wait and returns
    /// [`StreamAction::Nothing`].
    fn renew(&mut self) -> Result<StreamAction, Fatal> {
        let StreamStep { now, call_key, config, .. } = *self;
        let calls = &mut self.open.calls;
        let Some(CallState::KeepAlive(call)) = calls.get_mut(call_key) else {
            unreachable!("{call_key:?} renews a lease, but is not a keep-alive call")
        };
        let caller =
            self.authn.reauthenticate(now, Method::LeaseKeepAlive, call.credentials(), config, self.store);
        if let Some(audited) = self.open.auditor.as_mut().and_then(|auditor| auditor.get(call_key)) {
            caller.iter().for_each(|caller| audited.set_caller(caller, self.store.auth()));
            audited.set_lease(call.next_lease());
        }
        let (caller, replica) = match (caller, replica_of(self.store)) {
            (Ok(caller), Ok(replica)) => (caller, replica),
            (Err(error), _) => return Ok(StreamAction::fail(error)),
            (_, Err(error)) => return Ok(StreamAction::fail(error)),
        };
        match call.renew(now, &caller, replica) {
            Ok(Renewed::Response(response)) => return Ok(StreamAction::Message(response)),
            Err(Stop::Rejected(error)) => return Ok(StreamAction::fail(error)),
            Err(Stop::Miss(miss)) => calls.wait(Wait::Resume(call_key), |id| replica.fetch(&miss, id))?,
            Ok(Renewed::Blocked(lease, blocker)) => {
                calls.wait_if(call_key, |id| {
                    replica.leases_mut().wait(now, lease, blocker, id);
                    true
                });
            }
        }
        Ok(StreamAction::Nothing)
    }
}
