//! Calls that come from the dispatcher's own thread: those of the JSON gateway, locks, elections and the member
//! itself.
//!
//! [`Dispatcher::call_local`] adds an entry to the table of connections whose transport is a single
//! [local call](net::grpc::local). Admission, authentication, forwarding, the handlers and the memory limit
//! therefore treat it like any other call. It needs no file descriptor and does not count against the limit
//! on client connections.

use core::net::SocketAddr;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Instant;

use engine::replica::Fatal;
use engine::replica::view::ReadStore;
use net::grpc::local::{LocalCall, LocalServer, ReadyCalls};
use net::grpc::{Metadata, Status, metadata};

use super::transport::Transport;
use super::{ConnId, Connection, Dispatcher};
use crate::slot_key::Key;

/// Maximum number of local calls whose input is handled in one event-loop iteration.
const CALLS_PER_ITERATION_MAX: usize = 1024;

/// The party on whose behalf a local call is made.
#[derive(Debug)]
pub enum LocalCaller {
    /// A client whose request has these headers. The call is admitted, authenticated, counted in the metrics
    /// and charged against the memory limit like a call from a socket.
    Client(Metadata),
    /// The server, as one step of a client's call that has already been admitted and counted. The step is
    /// authorized as the user with this name, whom the server has authenticated, or else as anonymous.
    Delegated(Option<String>),
    /// The member itself. The call has all permissions, is not counted, and is exempt from the memory limit.
    /// It does not delay a shutdown, and it fails instead of waiting while the store is being replaced.
    Member,
}

/// The local calls of one dispatcher.
#[derive(Debug, Default)]
pub(super) struct LocalCalls {
    ready: Rc<ReadyCalls>,
    /// Calls and frontend threads that may be able to continue a streamed response, in round-robin order.
    pub dirty: VecDeque<ConnId>,
    /// The deadlines of the calls that have one, with their connection keys.
    deadlines: BTreeSet<(Instant, u64)>,
    count: usize,
}

impl LocalCalls {
    pub fn has_pending_work(&self) -> bool {
        self.ready.count() > 0 || !self.dirty.is_empty()
    }
}

impl Dispatcher {
    /// Sets the function that requests an event-loop iteration when the holder of a [`LocalCall`] has sent or
    /// read a message, or has dropped the call. Without it, [`Dispatcher::finish_iteration`] must be polled.
    ///
    /// # Panics
    ///
    /// Panics if it is called twice.
    pub fn set_local_waker(&mut self, wake: impl Fn() + 'static) {
        self.local.ready.set_waker(wake);
    }

    /// Opens a call of the method at `path`, such as `/etcdserverpb.KV/Range`, without a connection. The
    /// caller sends the request through the result, and cancels the call by dropping it.
    ///
    /// # Errors
    ///
    /// Returns `Unimplemented` if there is no such method.
    pub fn call_local(&mut self, now: Instant, path: &str, caller: LocalCaller) -> Result<LocalCall, Status> {
        self.open_local(now, path, caller).map(|(_, call)| call)
    }

    /// Works like [`Dispatcher::call_local`] for a client at the address `remote`, which
    /// [`Dispatcher::take_evicted_calls`] reports if the call is evicted.
    ///
    /// # Errors
    ///
    /// Returns `Unimplemented` if there is no such method.
    pub fn call_local_from(
        &mut self,
        now: Instant,
        path: &str,
        caller: LocalCaller,
        remote: Option<SocketAddr>,
    ) -> Result<LocalCall, Status> {
        let (conn, call) = self.open_local(now, path, caller)?;
        self.set_remote(conn, remote);
        Ok(call)
    }

    /// Does the work of [`Dispatcher::call_local`], and also returns the call's entry in the connection table.
    pub(super) fn open_local(
        &mut self,
        now: Instant,
        path: &str,
        caller: LocalCaller,
    ) -> Result<(ConnId, LocalCall), Status> {
        let is_member = matches!(caller, LocalCaller::Member);
        let method = metadata::lookup_path(path, self.config.grpc.route)?;
        let (metadata, user, is_internal, stats) = match caller {
            LocalCaller::Client(metadata) => (metadata, None, false, Rc::clone(&self.call_stats)),
            LocalCaller::Delegated(user) => (Metadata::default(), user, true, Rc::default()),
            LocalCaller::Member => (Metadata::default(), None, true, Rc::default()),
        };
        let (len_max, mut opened) = (self.config.grpc.message_len_max, None);
        let key = self.conns.insert_with_key(|key| {
            let (ready, key) = (Rc::clone(&self.local.ready), key.to_u64());
            let (server, call) = LocalServer::open(now, method, metadata, len_max, stats, ready, key);
            self.local.deadlines.extend(server.deadline().map(|deadline| (deadline, key)));
            opened = Some(call);
            Box::new(Connection {
                common_name: user,
                is_member,
                ..Connection::new(Transport::Local(server), is_internal)
            })
        });
        self.local.count += usize::from(!is_member);
        Ok((ConnId(key), opened.expect("the slot map has called the closure")))
    }

    /// Serves the requests that local calls have sent, and cancels the calls that have been dropped.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a call needs is corrupt.
    pub fn handle_local_input(&mut self, now: Instant, store: &mut impl ReadStore) -> Result<(), Fatal> {
        for _ in 0..self.local.ready.count().min(CALLS_PER_ITERATION_MAX) {
            let Some(key) = self.local.ready.pop() else { break };
            let conn = ConnId(Key::from_u64(key));
            let transport = self.conns.get_mut(conn.0).map(|connection| &mut connection.server);
            let Some(Transport::Local(server)) = transport else { continue };
            if server.begin_turn() {
                self.handle_input(now, conn, &mut &[][..], store)?
                    .expect("only HTTP/2 connections have connection errors");
                continue;
            }
            if let Some(deadline) = server.deadline() {
                self.local.deadlines.remove(&(deadline, key));
            }
            self.local.count -= usize::from(!self.conns[conn.0].is_member);
            self.close(conn);
        }
        Ok(())
    }

    /// Does for local and forwarded calls what the event loop does for sockets with [`Dispatcher::output`].
    pub(super) fn flush_local_calls(&mut self, store: &mut impl ReadStore) -> Result<(), Fatal> {
        while let Some(conn) = self.local.dirty.pop_front() {
            if let Some(connection) = self.conns.get_mut(conn.0) {
                connection.dirty = false;
                self.output(conn, store)?;
            }
        }
        Ok(())
    }

    /// Fails the local calls whose deadline has passed. The event loop calls this on every timer tick.
    pub fn handle_local_timeouts(&mut self, now: Instant) {
        while let Some(&(deadline, key)) = self.local.deadlines.first()
            && deadline <= now
        {
            self.local.deadlines.pop_first();
            self.handle_timeout(now, ConnId(Key::from_u64(key)))
                .expect("only HTTP/2 connections have connection errors");
        }
    }

    /// Returns the number of local calls that have been opened for clients and not yet dropped.
    pub fn local_call_count(&self) -> usize {
        self.local.count
    }
}
