//! Calls that come from the dispatcher's own thread: those of the JSON gateway, locks, elections and the
//! member itself.
//!
//! [`Connections::call_local`](super::Connections::call_local) adds an entry to the table of connections
//! whose transport is a single [local call](net::grpc::local). Admission, authentication, forwarding, the
//! handlers and the memory limit therefore treat it like any other call. It needs no file descriptor and does
//! not count against the limit on client connections.

use core::net::SocketAddr;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Instant;

use net::grpc::Metadata;
use net::grpc::local::ReadyCalls;

use crate::authn::Credentials;
use crate::ids::{ClientId, ConnId, Key, Source};

/// Maximum number of local calls whose input is handled in one event-loop iteration.
const CALLS_PER_ITERATION_MAX: usize = 1024;

/// The party on whose behalf a local call is made.
#[derive(Debug)]
pub enum LocalCaller {
    /// A client with these request headers and, if it is known, this address. The call is admitted,
    /// authenticated, counted in the metrics and charged against the memory limit like a call from a socket.
    Client(Metadata, Option<SocketAddr>),
    /// The server, as one step of a client's call that has already been admitted and counted. The step is
    /// authorized and charged like that call.
    Delegated(Delegation),
    /// The member itself. The call has all permissions, is not counted, and is exempt from the memory limit.
    /// It does not delay a shutdown, and it fails instead of waiting while the store is being replaced.
    Member,
}

/// The user and the client of a call that the server carries out in steps. The default is an anonymous one.
#[derive(Clone, Debug, Default)]
pub struct Delegation {
    /// The name of the authenticated user.
    pub(crate) user: Option<String>,
    /// The token of the call. It takes precedence over `user`, so a step fails once it is no longer valid.
    pub(crate) token: Option<String>,
    pub(crate) source: Source,
}

impl Delegation {
    /// Returns the delegation of a user that the caller has authenticated.
    pub fn for_user(name: &str) -> Delegation {
        Delegation {
            user: Some(name.to_owned()),
            token: None,
            source: Source { client: ClientId::named(name), remote: None },
        }
    }

    /// Makes the steps present the `credentials` of their call.
    pub(crate) fn add_credentials(&mut self, credentials: Credentials) {
        if self.user.is_some() {
            self.token = credentials.token;
        } else {
            // The certificate counts if authentication is enabled later. An unverified token may have any size,
            // so it is not kept.
            self.user = credentials.common_name.as_deref().map(str::to_owned);
        }
    }

    /// Returns the request headers of a step.
    pub(super) fn metadata(&self) -> Metadata {
        let token = self.token.as_deref().map(str::as_bytes);
        Metadata::from_headers(|name| token.filter(|_| name == "token"))
            .expect("only a timeout can be malformed")
    }
}

/// The local calls of one dispatcher.
#[derive(Debug, Default)]
pub struct LocalCalls {
    ready: Rc<ReadyCalls>,
    /// Calls and frontend threads that may be able to continue a streamed response, in round-robin order.
    pub(super) dirty: VecDeque<ConnId>,
    /// The deadlines of the calls that have one, with their connection keys.
    deadlines: BTreeSet<(Instant, u64)>,
    count: usize,
}

impl LocalCalls {
    /// Sets the function that requests an event-loop iteration when the holder of a local call has sent or
    /// read a message, or has dropped the call.
    ///
    /// # Panics
    ///
    /// Panics if it is called twice.
    pub fn set_waker(&self, wake: impl Fn() + 'static) {
        self.ready.set_waker(wake);
    }

    /// Returns the number of local calls that have been opened for clients and not yet dropped, which a
    /// shutdown waits for. The calls that only carry the charges of HTTP requests are not included.
    pub fn count(&self) -> usize {
        self.count
    }

    pub(crate) fn has_pending_work(&self) -> bool {
        self.ready.count() > 0 || !self.dirty.is_empty()
    }

    /// Returns the number of calls that [`LocalCalls::poll_ready`] may return in this iteration.
    pub(crate) fn ready_count(&self) -> usize {
        self.ready.count().min(CALLS_PER_ITERATION_MAX)
    }

    /// Returns the next call whose holder has sent or read a message, or has dropped the call.
    pub(crate) fn poll_ready(&mut self) -> Option<ConnId> {
        self.ready.pop().map(|key| ConnId(Key::from_u64(key)))
    }

    /// Returns the earliest deadline of a call.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Returns the next call whose deadline has passed.
    pub(crate) fn poll_expired(&mut self, now: Instant) -> Option<ConnId> {
        self.deadlines.first().filter(|(deadline, _)| *deadline <= now)?;
        self.deadlines.pop_first().map(|(_, key)| ConnId(Key::from_u64(key)))
    }

    /// Makes a call whose input was paused ready again.
    pub(super) fn resume(&self, conn: ConnId) {
        self.ready.push(conn.0.to_u64());
    }

    pub(super) fn ready_calls(&self) -> Rc<ReadyCalls> {
        Rc::clone(&self.ready)
    }

    pub(super) fn on_opened(&mut self, key: u64, deadline: Option<Instant>, is_counted: bool) {
        self.deadlines.extend(deadline.map(|deadline| (deadline, key)));
        self.count += usize::from(is_counted);
    }

    pub(super) fn on_closed(&mut self, key: u64, deadline: Option<Instant>, is_counted: bool) {
        if let Some(deadline) = deadline {
            self.deadlines.remove(&(deadline, key));
        }
        assert!(!is_counted || self.count > 0, "local call {key} was closed, but none is open");
        self.count -= usize::from(is_counted);
    }
}
