//! One entry of the table of connections.

use core::net::SocketAddr;
use std::rc::Rc;

use net::grpc::CallId;
use net::usage::ClientInfo;

use super::transport::Transport;
use crate::authn::{Caller, Credentials};

/// The state of one HTTP/2 connection, one local call or one frontend thread.
#[derive(Debug)]
pub struct Connection {
    pub server: Transport,
    /// Whether the calls come from the server itself or from a frontend thread. They are not admitted, counted
    /// or charged here.
    pub is_internal: bool,
    /// Whether this is a local call by [`LocalCaller::Member`](super::LocalCaller::Member).
    pub is_member: bool,
    /// Common name of the client certificate, if client certificate authentication is enabled. For a
    /// delegated local call, the name of its user.
    pub common_name: Option<String>,
    pub user_label: UserLabel,
    /// Whether the connection is in a list of those that may have output.
    pub(super) is_dirty: bool,
    /// Bytes that the memory account currently attributes to this connection.
    pub(super) accounted_bytes: usize,
    /// Whether the connection was evicted to free memory, and only waits to be closed.
    pub(super) is_evicted: bool,
    /// The address of the client, if that is known.
    pub(super) remote: Option<SocketAddr>,
}

impl Connection {
    pub(super) fn new(server: Transport, is_internal: bool) -> Connection {
        Connection {
            server,
            is_internal,
            is_member: false,
            common_name: None,
            user_label: UserLabel::default(),
            is_dirty: false,
            accounted_bytes: 0,
            is_evicted: false,
            remote: None,
        }
    }

    /// Returns the credentials of an open call.
    pub fn credentials(&mut self, call: CallId) -> Credentials {
        match &mut self.server {
            Transport::Frontend(frontend) => frontend.credentials(call),
            server => server.metadata(call).map_or_else(Credentials::default, |metadata| {
                Credentials::from_call(self.is_member, self.common_name.as_ref(), metadata)
            }),
        }
    }
}

/// Passes the user of a connection's newest call on to the usage report and the slow request log.
///
/// The user is determined while the request still borrows the connection's transport, so the call can be labelled
/// only afterwards. Consecutive calls of one user share one copy of the name.
#[derive(Debug, Default)]
pub struct UserLabel {
    /// The name of the connection's latest authenticated user.
    name: Option<Rc<str>>,
    /// Whether the name belongs to a call that has not been labelled yet.
    is_pending: bool,
}

impl UserLabel {
    /// Remembers the caller of the newest call, if it is a user.
    #[inline]
    pub fn prepare(&mut self, caller: &Caller) {
        if let Caller::User(name, _) = caller {
            if self.name.as_deref() != Some(name) {
                self.name = ClientInfo::name(name.as_bytes());
            }
            self.is_pending = true;
        }
    }

    /// Labels the newest call with the user that was passed to [`UserLabel::prepare`] for it, if any.
    #[inline]
    pub fn apply(&mut self, server: &mut Transport, call: CallId) {
        if std::mem::take(&mut self.is_pending)
            && let Some(origin) = server.origin(call)
        {
            origin.user.clone_from(&self.name);
        }
    }
}
