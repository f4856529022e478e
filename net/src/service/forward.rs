//! Forwarding of calls from a frontend thread to the replica thread.
//!
//! A frontend thread serves the calls that need only the store: ranges, read-only transactions and watches.
//! It also authorizes them. It forwards all other calls with their credentials. To do so it acts as a gRPC
//! client of the replica thread's dispatcher, over an internal connection called a *channel*.
//!
//! Responses are copied back incrementally. The flow-control window of a forwarded call reopens only as the
//! real client reads, so a slow client does not cause unbounded buffering.

use std::collections::{BTreeMap, HashMap};
use std::time::Instant;

use engine::apply::read_txn;

use super::authn::Credentials;
use super::{CallKey, CallState, Dispatcher};
use crate::api::kv::{self, KvMethod, KvRequest};
use crate::api::route::{self, Method, ROUTES};
use crate::grpc::client::{Client, ClientCallId, Event};
use crate::grpc::{Code, MethodId, Status};
use crate::h2::ConnectionError;
use crate::hpack::encode::Field;

/// Identifies a channel: an internal connection from a frontend thread to the replica thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChannelId(pub(super) u64);

/// Identifies the call that forwards a client's call to the replica thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ForwardedCall(ChannelId, ClientCallId);

/// The channels of a frontend thread and the forwarded calls that they carry.
#[derive(Debug, Default)]
pub struct Forwarder {
    /// Open channels. New calls use the newest. Older ones have run out of HTTP/2 stream IDs and stay open
    /// until their remaining calls end.
    channels: BTreeMap<ChannelId, Client>,
    /// Number of channels opened so far, which is also the next channel ID.
    opened: u64,
    /// Maps each forwarding call back to its client call.
    call_keys: HashMap<ForwardedCall, CallKey>,
}

impl Forwarder {
    /// Returns whether a call with a single request message must be forwarded.
    pub fn should_forward(&self, method: MethodId, message: &[u8], txn_ops_max: usize) -> bool {
        match route::method_of(method) {
            Method::Kv(KvMethod::Range | KvMethod::RangeStream) => false,
            Method::Kv(KvMethod::Txn) => match kv::decode(KvMethod::Txn, message, txn_ops_max) {
                Ok(KvRequest::Txn(txn)) => !read_txn::is_read_only(&txn),
                _ => false,
            },
            _ => true,
        }
    }

    /// Returns whether a call with a request stream must be forwarded.
    pub fn should_forward_stream(&self, method: MethodId) -> bool {
        route::method_of(method) != Method::Watch
    }

    /// Starts forwarding an admitted call. Its messages follow through [`Forwarder::send`]. Returns `None`
    /// if no channel to the replica thread is open.
    pub fn begin(
        &mut self,
        call_key: CallKey,
        method: MethodId,
        requires_leader: bool,
        credentials: &Credentials,
    ) -> Option<ForwardedCall> {
        let mut newest = self.channels.last_entry()?;
        let token = credentials.forwarded_token();
        let token = token.as_ref().map(|token| ("token", token.as_bytes()));
        // Pass on the leader requirement, so that a stream ends if the leader is lost later.
        let leader = requires_leader.then_some(("hasleader", &b"true"[..]));
        let fields: Vec<Field<'_>> = token.into_iter().chain(leader).collect();
        let client_call = newest.get_mut().begin(ROUTES[usize::from(method.0)].path, &fields);
        let call = ForwardedCall(*newest.key(), client_call);
        self.call_keys.insert(call, call_key);
        Some(call)
    }

    /// Forwards a request message. Returns the number of bytes of the call that are queued for the replica
    /// thread.
    pub fn send(&mut self, call: ForwardedCall, message: &[u8], is_last: bool) -> usize {
        let Some(client) = self.channels.get_mut(&call.0) else { return 0 };
        client.send(call.1, message, is_last);
        client.queued(call.1)
    }

    /// Forwards the end of the client's request stream.
    pub fn end(&mut self, call: ForwardedCall) {
        if let Some(client) = self.channels.get_mut(&call.0) {
            client.end(call.1);
        }
    }

    /// Cancels a forwarded call that ended before its response was complete.
    pub fn cancel(&mut self, call: ForwardedCall) {
        self.call_keys.remove(&call);
        if let Some(client) = self.channels.get_mut(&call.0) {
            client.cancel(call.1);
        }
    }

    /// Reopens the flow-control window of a forwarded call after the client has taken the response so far.
    pub fn reopen_window(&mut self, call: ForwardedCall) {
        if let Some(client) = self.channels.get_mut(&call.0) {
            client.release(call.1);
        }
    }
}

impl Dispatcher {
    /// Opens a channel to the replica thread. From now on, calls that need the replica are forwarded over it.
    ///
    /// The caller provides the transport. The replica thread must accept its end as
    /// [`ConnKind::Internal`](super::ConnKind::Internal). The caller sends it [`Dispatcher::channel_output`]
    /// and passes the bytes that come back to [`Dispatcher::handle_forwarded`].
    pub fn open_channel(&mut self) -> ChannelId {
        let forwarder = self.forwarder.get_or_insert_default();
        let channel = ChannelId(forwarder.opened);
        forwarder.opened += 1;
        forwarder.channels.insert(channel, Client::new());
        channel
    }

    /// Returns whether the newest channel is about to run out of HTTP/2 stream IDs, in which case the caller
    /// should call [`Dispatcher::open_channel`] again.
    pub fn needs_new_channel(&self) -> bool {
        let newest = self.forwarder.as_ref().and_then(|forwarder| forwarder.channels.last_key_value());
        newest.is_some_and(|(_, client)| !client.accepts_calls())
    }

    /// Removes and returns an old channel that carries no more calls. The caller must close its transport.
    pub fn poll_idle_channel(&mut self) -> Option<ChannelId> {
        let channels = &mut self.forwarder.as_mut()?.channels;
        let (&newest, _) = channels.last_key_value()?;
        let (&idle, _) =
            channels.iter().find(|(channel, client)| **channel != newest && client.is_empty())?;
        channels.remove(&idle);
        Some(idle)
    }

    /// Returns the bytes that are ready to be sent to the replica thread on a channel.
    pub fn channel_output(&self, channel: ChannelId) -> &[u8] {
        let client = self.forwarder.as_ref().and_then(|forwarder| forwarder.channels.get(&channel));
        client.map_or(&[], |client| client.output())
    }

    /// Discards the first `bytes` bytes of a channel's output after they have been sent.
    pub fn consume_channel_output(&mut self, channel: ChannelId, bytes: usize) {
        if let Some(client) =
            self.forwarder.as_mut().and_then(|forwarder| forwarder.channels.get_mut(&channel))
        {
            client.consume_output(bytes);
        }
    }

    /// Consumes bytes that the replica thread sent on a channel and copies the responses to their clients. An
    /// incomplete frame remains in `input`.
    ///
    /// # Errors
    ///
    /// Returns [`ConnectionError`] if the channel has failed. The caller must then call
    /// [`Dispatcher::fail_channels`].
    pub fn handle_forwarded(
        &mut self,
        now: Instant,
        channel: ChannelId,
        input: &mut &[u8],
    ) -> Result<(), ConnectionError> {
        self.call_stats.advance(now);
        let Some(mut forwarder) = self.forwarder.take() else { return Ok(()) };
        let outcome = loop {
            let Some(client) = forwarder.channels.get_mut(&channel) else { break Ok(()) };
            match client.poll_event(input) {
                Ok(Some(event)) => self.on_forwarded_event(&mut forwarder, channel, event),
                Ok(None) => break Ok(()),
                Err(error) => break Err(error),
            }
        };
        self.forwarder = Some(forwarder);
        outcome
    }

    /// Drops all channels after the connection to the replica thread has been lost. Calls that are being
    /// forwarded, and later calls that would be, fail with `UNAVAILABLE`.
    pub fn fail_channels(&mut self) {
        let Some(lost) = self.forwarder.replace(Forwarder::default()) else { return };
        for call_key in lost.call_keys.into_values() {
            self.end_call(call_key, &unavailable_status());
        }
    }

    /// Copies one event of a forwarded call to the client's connection.
    fn on_forwarded_event(&mut self, forwarder: &mut Forwarder, channel: ChannelId, event: Event<'_>) {
        match event {
            Event::Message { call, len } => {
                let Some(&call_key) = forwarder.call_keys.get(&ForwardedCall(channel, call)) else { return };
                let now = self.call_stats.now();
                self.with_open_call(call_key, |_, server| {
                    if let Some(stages) = server.timings(call_key.call) {
                        stages.responded = stages.responded.or(now);
                    }
                    server.begin_message(call_key.call, len);
                });
            }
            Event::Bytes { call, bytes } => {
                let Some(&call_key) = forwarder.call_keys.get(&ForwardedCall(channel, call)) else { return };
                let needs_window_update =
                    forwarder.channels.get(&channel).is_some_and(|client| client.needs_window_update(call));
                self.with_open_call(call_key, |_, server| {
                    server.push_chunk(call_key.call, |out| out.extend_from_slice(bytes));
                    if needs_window_update {
                        // Once the client has taken these bytes, `fill_call` reopens the forwarded call's
                        // window.
                        server.want_writable(call_key.call);
                    }
                });
            }
            Event::End { call, status } => {
                let Some(call_key) = forwarder.call_keys.remove(&ForwardedCall(channel, call)) else {
                    return;
                };
                self.calls.take(call_key);
                self.with_open_call(call_key, |_, server| {
                    server.finish(call_key.call, &status);
                });
            }
        }
    }

    /// Returns the forwarder and the forwarding call of a client's call, or `None` if it is not forwarded.
    pub(super) fn forwarded(&mut self, call_key: CallKey) -> Option<(&mut Forwarder, ForwardedCall)> {
        let forwarder = self.forwarder.as_mut()?;
        match self.calls.get(call_key)? {
            CallState::Forwarded(call) => Some((forwarder, *call)),
            _ => None,
        }
    }
}

/// Returns the status of a call that cannot be forwarded because the replica thread is unreachable.
pub(super) fn unavailable_status() -> Status {
    Status::new(Code::Unavailable, "etcdserver: server stopped")
}
