//! The interface through which handlers receive requests and send responses.
//!
//! A [`Transport`] is an HTTP/2 connection, a single local call or the calls of a frontend thread, so no
//! handler needs to know where a call came from. [`grpc::Server`] documents the methods.

use std::time::{Duration, Instant};

use Transport::{Frontend, Http2, Local};
use net::grpc::local::{LocalServer, UNREAD_BYTES_MAX};
use net::grpc::{self, CallHandle, Event, Metadata, MethodId, Status, stats::CallTimings};
use net::h2::{ConnectionError, Reason, abuse};
use net::usage::CallOrigin;
use storage::seeded;

use crate::forward::FrontendServer;
use crate::ids::ClientId;
use crate::route::{self, Method};

/// The age from which a connection is shut down when one of its calls is refused. Clients reconnect at once, so this
/// limits the rate of their handshakes.
const REFUSING_CONNECTION_AGE_MAX: Duration = Duration::from_secs(3);

/// The memory charged for the state of a local call, in bytes. It covers the entry in the table of connections.
const LOCAL_CALL_BYTES: usize = 2 << 10;

/// The server side of an HTTP/2 connection, of a local call or of forwarded calls.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a box would add an indirection to every client request")]
pub(crate) enum Transport {
    Http2(grpc::Server),
    /// A local call, and the client that has opened it.
    Local(LocalServer, ClientId),
    Frontend(FrontendServer),
}

impl Transport {
    /// Returns the server of an HTTP/2 connection, for the operations that a local call does not have.
    pub(crate) fn http2(&mut self) -> Option<&mut grpc::Server> {
        match self {
            Http2(server) => Some(server),
            Local(..) | Frontend(_) => None,
        }
    }

    /// Returns the server of a frontend thread.
    ///
    /// # Panics
    ///
    /// Panics if this is the transport of a client.
    pub(crate) fn frontend(&mut self) -> &mut FrontendServer {
        match self {
            Frontend(frontend) => frontend,
            Http2(_) | Local(..) => panic!("the connection is not that of a frontend thread"),
        }
    }

    #[inline]
    pub(crate) fn poll_event<'s, 'i: 's>(
        &'s mut self,
        now: Instant,
        input: &mut &'i [u8],
    ) -> Result<Option<Event<'s>>, ConnectionError> {
        match self {
            Http2(server) => server.poll_event(now, input),
            Local(local, _) => Ok(local.poll_event(now)),
            Frontend(_) => Ok(None),
        }
    }

    pub(crate) fn reply_unary(&mut self, id: CallHandle, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        match self {
            Frontend(frontend) => frontend.reply_unary(id, encode),
            _ => self.send_message(id, encode) && self.finish(id, &Status::OK),
        }
    }

    pub(crate) fn send_message(&mut self, id: CallHandle, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        match self {
            Http2(server) => server.send_message(id, encode),
            Local(local, _) => local.send_message(encode),
            Frontend(frontend) => frontend.send_message(id, encode),
        }
    }

    pub(crate) fn begin_message(&mut self, id: CallHandle, len: u64) -> bool {
        match self {
            Http2(server) => server.begin_message(id, len),
            Local(local, _) => local.begin_message(len),
            Frontend(frontend) => frontend.begin_message(id, len),
        }
    }

    pub(crate) fn push_chunk(&mut self, id: CallHandle, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        match self {
            Http2(server) => server.push_chunk(id, encode),
            Local(local, _) => local.push_chunk(encode),
            Frontend(frontend) => frontend.push_chunk(id, encode),
        }
    }

    pub(crate) fn finish(&mut self, id: CallHandle, status: &Status) -> bool {
        match self {
            Http2(server) => server.finish(id, status),
            Local(local, _) => local.finish(status),
            Frontend(frontend) => frontend.finish(id, status),
        }
    }

    /// Ends a call that has had no effect and no response, so that its client can repeat it on another member.
    /// A gRPC client does that by itself, even for a write, if the stream is refused. A local call gets `status`. So does
    /// a call with a request stream, which etcd's clients resume, and whose repetition by grpc-go can end in a bare `EOF`.
    ///
    /// An old connection is shut down first, so that the repetition uses a new one, which a load balancer may send
    /// elsewhere.
    pub(crate) fn refuse(&mut self, id: CallHandle, status: &Status) {
        match self {
            Http2(server) => {
                seeded!(ShedWithoutGoAway, return server.refuse(id));
                server.shutdown_if_older(REFUSING_CONNECTION_AGE_MAX);
                if server.method(id).map(route::method_of).is_some_and(Method::has_request_stream) {
                    server.finish(id, status);
                } else {
                    server.refuse(id);
                }
            }
            Local(local, _) => _ = local.finish(status),
            Frontend(frontend) => frontend.refuse(id, status),
        }
    }

    pub(crate) fn want_writable(&mut self, id: CallHandle) {
        match self {
            Http2(server) => server.want_writable(id),
            Local(local, _) => local.want_writable(),
            Frontend(frontend) => frontend.want_writable(id),
        }
    }

    #[inline]
    pub(crate) fn peek_writable(&mut self) -> Option<CallHandle> {
        match self {
            Http2(server) => server.peek_writable(),
            Local(local, _) => local.peek_writable(),
            Frontend(frontend) => frontend.peek_writable(),
        }
    }

    /// Returns about how many calls wait for a turn, if any does.
    pub(crate) fn waiting_count(&mut self) -> usize {
        match self {
            Http2(server) => server.http().waiting_count(),
            Local(..) => 1,
            Frontend(frontend) => frontend.waiting_count(),
        }
    }

    pub(crate) fn poll_writable(&mut self) -> Option<(CallHandle, usize)> {
        match self {
            Http2(server) => server.poll_writable(),
            Local(local, _) => local.poll_writable(),
            Frontend(frontend) => frontend.poll_writable(),
        }
    }

    pub(crate) fn can_send_unchunked(&mut self, id: CallHandle, len: usize) -> bool {
        match self {
            Http2(server) => server.can_send_unchunked(id, len),
            Local(..) => len <= UNREAD_BYTES_MAX,
            Frontend(frontend) => frontend.can_send_unchunked(id, len),
        }
    }

    pub(crate) fn blocked_position(&mut self, id: CallHandle) -> Option<u64> {
        match self {
            Http2(server) => server.blocked_position(id),
            Local(local, _) => (local.queued() >= UNREAD_BYTES_MAX).then(|| local.sent_bytes() as u64),
            Frontend(frontend) => frontend.blocked_position(id),
        }
    }

    pub(crate) fn is_live(&self, id: CallHandle) -> bool {
        match self {
            Http2(server) => server.is_live(id),
            Local(local, _) => local.is_live(),
            Frontend(frontend) => frontend.method(id).is_some(),
        }
    }

    pub(crate) fn method(&self, id: CallHandle) -> Option<MethodId> {
        match self {
            Http2(server) => server.method(id),
            Local(local, _) => local.method(),
            Frontend(frontend) => frontend.method(id),
        }
    }

    /// Returns whether no status can be sent now. A local call can always end, because its caller never sees
    /// an incomplete message.
    pub(crate) fn is_sending_message(&self, id: CallHandle) -> bool {
        match self {
            Http2(server) => server.is_sending_message(id),
            Local(..) => false,
            Frontend(frontend) => frontend.is_sending_message(id),
        }
    }

    pub(crate) fn has_responded(&self, id: CallHandle) -> bool {
        match self {
            Http2(server) => server.has_responded(id),
            Local(local, _) => local.sent_bytes() > 0,
            Frontend(frontend) => frontend.has_responded(id),
        }
    }

    pub(crate) fn poll_cancelled(&mut self) -> Option<CallHandle> {
        match self {
            Http2(server) => server.poll_cancelled(),
            Local(local, _) => local.poll_cancelled(),
            Frontend(_) => None,
        }
    }

    /// Sets the memory, in bytes, that the service layer holds for a call.
    #[inline]
    pub(crate) fn charge(&mut self, id: CallHandle, bytes: usize) {
        match self {
            Http2(server) => server.charge(id, bytes),
            Local(local, _) => local.charge(bytes),
            Frontend(frontend) => frontend.charge(id, bytes),
        }
    }

    pub(crate) fn metadata(&mut self, id: CallHandle) -> Option<&Metadata> {
        match self {
            Http2(server) => server.metadata(id),
            Local(local, _) => local.metadata(),
            Frontend(frontend) => frontend.metadata(id),
        }
    }

    #[inline]
    pub(crate) fn timings(&mut self, id: CallHandle) -> Option<&mut CallTimings> {
        match self {
            Http2(server) => server.timings(id),
            Local(local, _) => local.timings(),
            Frontend(frontend) => frontend.timings(id),
        }
    }

    /// Returns `None` for a forwarded call, which is attributed to its client on the frontend thread.
    pub(crate) fn origin(&mut self, id: CallHandle) -> Option<&mut CallOrigin> {
        match self {
            Http2(server) => server.origin(id),
            Local(local, _) => local.origin(),
            Frontend(_) => None,
        }
    }

    /// Returns a number that grows by the length of each response. Only the difference between two values
    /// has a meaning, and only if no output was consumed in between.
    #[inline]
    pub(crate) fn output_position(&self) -> usize {
        match self {
            Http2(server) => server.output_len(),
            Local(local, _) => local.sent_bytes(),
            Frontend(frontend) => frontend.sent_bytes(),
        }
    }

    #[inline]
    pub(crate) fn memory_bytes(&self) -> usize {
        match self {
            Http2(server) => server.memory_bytes(),
            Local(local, _) => LOCAL_CALL_BYTES + local.buffered_bytes(),
            Frontend(_) => 0,
        }
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) -> Result<bool, ConnectionError> {
        match self {
            Http2(server) => server.handle_timeout(now),
            Local(local, _) => Ok(local.handle_timeout(now)),
            Frontend(_) => Ok(false),
        }
    }

    /// Ends all calls because the memory limit was exceeded.
    pub(crate) fn evict(&mut self) {
        match self {
            Http2(server) => server.close(Reason::EnhanceYourCalm, abuse::MEMORY_FULL_ALL.as_bytes()),
            Local(local, _) => local.evict(),
            Frontend(_) => unreachable!("forwarded calls are charged on their frontend thread"),
        }
    }

    /// Returns the client of an open call.
    pub(crate) fn client(&mut self, id: CallHandle) -> ClientId {
        match self {
            Http2(server) => server.origin(id).map_or(ClientId::Unknown, |origin| ClientId::of(origin)),
            Local(_, client) => *client,
            Frontend(frontend) => frontend.source(id).client,
        }
    }

    /// Lets [`Transport::poll_event`] spend `units` units of work.
    #[inline]
    pub(crate) fn begin_input(&mut self, units: i64) {
        match self {
            Http2(server) => *server.http().work_left() = units,
            Local(local, _) => local.begin_turn(units),
            Frontend(_) => {}
        }
    }

    /// Returns the part of those units that is left, for the caller to lower.
    #[inline]
    pub(crate) fn work_left(&mut self) -> Option<&mut i64> {
        match self {
            Http2(server) => Some(server.http().work_left()),
            Local(local, _) => Some(local.work_left()),
            Frontend(_) => None,
        }
    }

    /// Returns the units of work that the caller of a local call has charged for its next turn.
    pub(crate) fn caller_work(&self) -> u32 {
        match self {
            Local(local, _) => local.caller_work(),
            Http2(_) | Frontend(_) => 0,
        }
    }

    /// Counts a write among the unanswered ones of its client.
    #[inline]
    pub(crate) fn count_unanswered(&mut self, id: CallHandle) {
        if let Http2(server) = self {
            server.count_unanswered(id);
        }
    }

    /// Returns whether the server may be waiting for the rest of a request.
    #[inline]
    pub(crate) fn may_have_uploads(&self) -> bool {
        match self {
            Http2(server) => server.may_have_uploads(),
            Local(local, _) => local.has_upload(),
            Frontend(_) => false,
        }
    }

    /// Returns whether the transport accepts more requests before its pending responses have been taken.
    pub(crate) fn wants_input(&self) -> bool {
        match self {
            Http2(server) => server.wants_input(),
            Local(..) => false,
            Frontend(frontend) => frontend.has_room(),
        }
    }
}
