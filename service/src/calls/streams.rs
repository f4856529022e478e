//! Calls with a request stream (`Watch` and `LeaseKeepAlive`): routes each message to its handler.
//!
//! A client may have obtained its token from another member that has applied more of the log than this one.
//! In that case the stream starts as a [`StreamAwaitingAuth`], and its messages are buffered until a read
//! index is reached. By then this member knows every token that existed when the stream was opened.
//!
//! A message of an open stream waits in the same way while the member's log holds a change of users or roles.
//! A new stream also waits in that state until a starting member has caught up.

use std::time::Instant;

use engine::error::ApiError;
use engine::replica::view::{ReadStore, StartupPhase};
use engine::replica::{Fatal, ReadStart, Replica};
use net::grpc::{Code, Status};

use crate::authn::{Authenticator, AuthnResult, Credentials};
use crate::calls::open_call::OpenCall;
use crate::calls::resources::CallResources;
use crate::calls::table::{CallState, Calls, StreamAwaitingAuth, Wait};
use crate::config::Config;
use crate::connections::Transport;
use crate::error::RpcError;
use crate::ids::CallKey;
use crate::route::Method;
use crate::rpc::deferred::DeferredRequests;
use crate::rpc::lease::keep_alive::{KeepAlive, Next};
use crate::rpc::lease::pipeline::{RenewalWait, WaitOutcome};
use crate::rpc::lease::shorten_keep_alive;
use crate::rpc::{StreamAction, replica_of, work};
use crate::watch;

/// The message of a call whose client sends requests much faster than they can be answered.
const QUEUE_FULL_MESSAGE: &str =
    "too many messages are queued on this stream; the client must read its responses";

/// One step of a call with a request stream, and the components that it needs.
pub(crate) struct StreamStep<'a, S> {
    pub now: Instant,
    pub call_key: CallKey,
    pub resources: &'a mut CallResources,
    pub authn: &'a mut Authenticator,
    pub config: &'a Config,
    pub store: &'a mut S,
    /// Whether the store is being replaced.
    pub is_suspended: bool,
    /// The units of work that the dispatcher has yet to charge, to which the step adds its own.
    pub units: &'a mut u32,
}

impl<S: ReadStore> StreamStep<'_, S> {
    /// Returns the handle to the call, whose transport is `server`. The step cannot hold that itself, because a request
    /// message borrows it.
    fn call<'c>(&'c mut self, server: &'c mut Transport) -> OpenCall<'c> {
        OpenCall { key: self.call_key, server, resources: self.resources }
    }

    /// Opens an admitted call. Invalid credentials do not fail it here, because its individual messages are
    /// authenticated.
    pub(crate) fn open(&mut self, method: Method, credentials: Credentials) {
        let StreamStep { now, call_key, config, is_suspended, .. } = *self;
        let is_early = self.store.status().startup != StartupPhase::Serving;
        let must_wait = is_suspended
            || is_early
            || self.authn.authenticate(now, method, &credentials, config, self.store)
                == Ok(AuthnResult::NeedsReadIndex)
                && self
                    .resources
                    .calls
                    .wait_if(call_key, |id| self.store.read_index(now, id) == ReadStart::Waiting);
        if !must_wait {
            return self.open_handler(method, credentials);
        }
        let stream = StreamAwaitingAuth {
            method,
            credentials,
            messages: DeferredRequests::default(),
            half_closed: false,
            is_early,
        };
        self.resources.calls.insert(call_key, CallState::AwaitingAuth(Box::new(stream)));
    }

    fn open_handler(&mut self, method: Method, credentials: Credentials) {
        let state = match method {
            Method::Watch => {
                CallState::Watch(Box::new(self.resources.watches.open(self.now, self.call_key, credentials)))
            }
            Method::LeaseKeepAlive => CallState::KeepAlive(Box::new(KeepAlive::new(credentials))),
            method => unreachable!("method {method:?} has no request stream"),
        };
        self.resources.calls.insert(self.call_key, state);
    }

    /// Passes the next request message to its handler or to the replica thread, or buffers it if the stream
    /// awaits authentication.
    pub(crate) fn on_message(&mut self, message: &[u8]) -> Result<StreamAction, Fatal> {
        let call_key = self.call_key;
        *self.units = self.units.saturating_add(work::field_units(message.len()));
        Ok(match self.resources.calls.get_mut(call_key) {
            Some(CallState::Watch(call)) if !call.deferred.is_empty() => defer(&mut call.deferred, message),
            Some(CallState::Watch(_)) => self.on_watch_message(message),
            Some(CallState::KeepAlive(call)) => match call.push(message) {
                Ok(()) => self.renew()?,
                Err(error) => StreamAction::fail(error),
            },
            Some(CallState::AwaitingAuth(stream)) => defer(&mut stream.messages, message),
            // The only request stream that is forwarded is that of `LeaseKeepAlive`.
            _ => match (self.resources.forwarded(call_key), shorten_keep_alive(message)) {
                (Some((forwarder, call)), Ok(message)) => {
                    forwarder.send(call, &message);
                    StreamAction::Nothing
                }
                (Some(_), Err(error)) => StreamAction::fail(RpcError::malformed_stream_message(&error)),
                (None, _) => StreamAction::Nothing,
            },
        })
    }

    /// Handles a request of a `Watch` stream, or makes it wait for a read index if it needs a permission.
    fn on_watch_message(&mut self, message: &[u8]) -> StreamAction {
        let StreamStep { now, call_key, .. } = *self;
        let is_auth_changing =
            self.store.status().is_auth_changing && !self.is_suspended && watch::is_create(message);
        let begin_read =
            |id| if self.store.read_index(now, id) == ReadStart::Waiting { Ok(()) } else { Err(()) };
        let is_waiting =
            is_auth_changing && self.resources.calls.wait(Wait::WatchRequests(call_key), begin_read).is_ok();
        match self.resources.calls.get_mut(call_key) {
            Some(CallState::Watch(call)) if is_waiting => defer(&mut call.deferred, message),
            _ => self.handle_watch_request(message),
        }
    }

    fn handle_watch_request(&mut self, message: &[u8]) -> StreamAction {
        let StreamStep { now, call_key, config, .. } = *self;
        let Some(CallState::Watch(call)) = self.resources.calls.get_mut(call_key) else {
            return StreamAction::Nothing;
        };
        let audited = self.resources.auditor.as_mut().and_then(|auditor| auditor.get(call_key));
        self.resources.watches.handle_request(now, call, message, self.store, audited, |credentials| {
            self.authn.reauthenticate(now, Method::Watch, credentials, config, self.store)
        })
    }

    /// Continues a `Watch` stream whose wait for a read index has ended with `outcome`. An error would end all
    /// watchers of the stream, so after one the member uses its own users and roles, as etcd always does.
    pub(crate) fn resume_watch(&mut self, outcome: Result<(), ApiError>, server: &mut Transport) {
        let call_key = self.call_key;
        let Some(CallState::Watch(call)) = self.resources.calls.get_mut(call_key) else { return };
        for (number, message) in call.deferred.take().iter().enumerate() {
            // The read index covers only the oldest request. The others wait again if a further change has arrived.
            let action = match self.resources.calls.get_mut(call_key) {
                Some(CallState::Watch(_)) if number == 0 || outcome.is_err() => {
                    self.handle_watch_request(message)
                }
                Some(CallState::Watch(call)) if !call.deferred.is_empty() => {
                    defer(&mut call.deferred, message)
                }
                Some(CallState::Watch(_)) => self.on_watch_message(message),
                _ => return,
            };
            self.call(server).apply(action);
        }
        self.call(server).charge();
    }

    /// Handles the end of the request stream. A `LeaseKeepAlive` call ends once all requests have been
    /// answered. As in etcd, a `Watch` call continues until the client resets it.
    pub(crate) fn on_half_close(&mut self) -> StreamAction {
        match self.resources.calls.get_mut(self.call_key) {
            Some(CallState::AwaitingAuth(stream)) => stream.half_closed = true,
            Some(CallState::KeepAlive(call)) => {
                call.half_close();
                if call.is_finished() {
                    return StreamAction::End(Status::OK);
                }
            }
            _ => {
                if let Some((forwarder, call)) = self.resources.forwarded(self.call_key) {
                    forwarder.half_close(call);
                }
            }
        }
        StreamAction::Nothing
    }

    /// Continues a stream whose wait has ended with `outcome`.
    pub(crate) fn resume(
        &mut self,
        outcome: Result<(), ApiError>,
        server: &mut Transport,
    ) -> Result<(), Fatal> {
        let call_key = self.call_key;
        match (outcome, self.resources.calls.get_mut(call_key)) {
            (Err(error), _) => self.call(server).apply(StreamAction::fail(error)),
            (Ok(()), Some(CallState::KeepAlive(call))) => {
                call.on_resumed();
                self.renew_queued(server)?;
            }
            (Ok(()), state) => match self.store.status().startup {
                StartupPhase::Starting => {}
                // The stream is refused when its first request arrives.
                StartupPhase::Waiting if matches!(state, Some(CallState::AwaitingAuth(stream)) if stream.messages.is_empty()) =>
                    {}
                StartupPhase::Waiting => self.call(server).refuse(None),
                StartupPhase::Serving => self.replay(server)?,
            },
        }
        Ok(())
    }

    /// Opens a stream that has awaited authentication, and replays its buffered messages.
    fn replay(&mut self, server: &mut Transport) -> Result<(), Fatal> {
        let call_key = self.call_key;
        let mut stream = match self.resources.calls.take(call_key) {
            Some(CallState::AwaitingAuth(stream)) => stream,
            state => unreachable!("a stream in state {state:?} was resumed"),
        };
        self.open_handler(stream.method, stream.credentials);
        for message in stream.messages.take() {
            if !server.is_live(call_key.call) {
                return Ok(());
            }
            let action = self.on_message(&message)?;
            self.call(server).apply(action);
        }
        if stream.half_closed {
            let action = self.on_half_close();
            self.call(server).apply(action);
        }
        self.call(server).charge();
        Ok(())
    }

    /// Continues a `LeaseKeepAlive` stream after the wait of its renewal `number` has ended with `outcome`.
    pub(crate) fn resume_renewal(
        &mut self,
        number: u64,
        outcome: WaitOutcome,
        server: &mut Transport,
    ) -> Result<(), Fatal> {
        let StreamStep { now, call_key, .. } = *self;
        let Some(CallState::KeepAlive(call)) = self.resources.calls.get_mut(call_key) else { return Ok(()) };
        let replica = replica_of(self.store).expect("renewals wait only on the replica thread");
        match call.on_wait_ended(now, number, outcome, replica) {
            Ok(None) => {}
            Ok(Some(wait)) => begin_renewal_wait(now, call_key, wait, &mut self.resources.calls, replica),
            Err(error) => self.call(server).apply(StreamAction::fail(error)),
        }
        self.renew_queued(server)
    }

    /// Answers the requests of a `LeaseKeepAlive` stream until one has to wait.
    fn renew_queued(&mut self, server: &mut Transport) -> Result<(), Fatal> {
        while let Some(CallState::KeepAlive(call)) = self.resources.calls.get(self.call_key) {
            let action = if call.is_finished() { StreamAction::End(Status::OK) } else { self.renew()? };
            if matches!(action, StreamAction::Nothing) {
                self.call(server).charge();
                break;
            }
            self.call(server).apply(action);
        }
        Ok(())
    }

    /// Renews the leases that a `LeaseKeepAlive` stream has asked for, and returns the response to its oldest request.
    /// Returns [`StreamAction::Nothing`] if that has to wait.
    fn renew(&mut self) -> Result<StreamAction, Fatal> {
        let StreamStep { now, call_key, config, .. } = *self;
        let CallResources { calls, auditor, .. } = self.resources;
        let replica = match replica_of(self.store) {
            Ok(replica) => replica,
            Err(error) => return Ok(StreamAction::fail(error)),
        };
        loop {
            let wait_count = calls.renewal_wait_count();
            let Some(CallState::KeepAlive(call)) = calls.get_mut(call_key) else {
                unreachable!("{call_key:?} renews a lease, but is not a keep-alive call")
            };
            let next = call.advance(now, wait_count, replica, |credentials, lease, replica| {
                let caller =
                    self.authn.reauthenticate(now, Method::LeaseKeepAlive, credentials, config, replica);
                if let Some(audited) = auditor.as_mut().and_then(|auditor| auditor.get(call_key)) {
                    caller.iter().for_each(|caller| audited.set_caller(caller, replica.auth()));
                    audited.set_lease(Some(lease));
                }
                caller
            });
            *self.units = self.units.saturating_add(call.take_work());
            match next {
                Next::Idle => return Ok(StreamAction::Nothing),
                Next::Respond(response) => return Ok(StreamAction::Message(response)),
                Next::Fail(error) => return Ok(StreamAction::fail(error)),
                Next::Load(miss) => calls.wait(Wait::Resume(call_key), |id| replica.fetch(&miss, id))?,
                Next::Wait(wait) => begin_renewal_wait(now, call_key, wait, calls, replica),
                Next::ReadIndex => {
                    if !calls.wait_if(call_key, |id| replica.read_index(now, id) == ReadStart::Waiting)
                        && let Some(CallState::KeepAlive(call)) = calls.get_mut(call_key)
                    {
                        call.on_resumed();
                    }
                }
            }
        }
    }
}

/// Registers the wait of one renewal in the table of waits and with the replica.
fn begin_renewal_wait(
    now: Instant,
    call_key: CallKey,
    wait: RenewalWait,
    calls: &mut Calls,
    replica: &mut Replica,
) {
    let id = calls.begin_wait(Wait::Renewal(call_key, wait.number));
    replica.leases_mut().wait(now, wait.lease, wait.blocker, id);
}

/// Buffers `message`, and ends its call if too many are waiting.
fn defer(deferred: &mut DeferredRequests, message: &[u8]) -> StreamAction {
    if deferred.push(message) {
        StreamAction::Nothing
    } else {
        StreamAction::End(Status::new(Code::ResourceExhausted, QUEUE_FULL_MESSAGE))
    }
}
