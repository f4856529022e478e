//! One entry of the table of connections.

use core::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use net::grpc::CallHandle;
use net::grpc::stats::Resource;
use net::usage::ClientInfo;
use slotmap::SlotMap;

use super::transport::Transport;
use crate::authn::{Caller, Credentials};
use crate::ids::{ClientId, Key, Source};
use crate::limits::cpu::InputTurn;

/// The state of one HTTP/2 connection, one local call or one frontend thread.
#[derive(Debug)]
pub(crate) struct ServedConnection {
    pub server: Transport,
    /// Whether the calls come from the server itself or from a frontend thread. They have already passed the
    /// checks of a new call, and are not counted here.
    pub is_internal: bool,
    /// Whether this is a local call by [`LocalCaller::Member`](super::LocalCaller::Member).
    pub is_member: bool,
    /// Whether this is an HTTP/2 connection that may carry gRPC calls.
    pub(super) serves_grpc: bool,
    /// Whether this is a local call for which a shutdown waits.
    pub(super) delays_shutdown: bool,
    /// Common name of the client certificate, if client certificate authentication is enabled. For a
    /// delegated local call, the name of its user.
    pub common_name: Option<Arc<str>>,
    pub user_label: UserLabel,
    /// Whether the connection has opened a `LeaseKeepAlive` stream.
    pub renews_leases: bool,
    pub(super) share: Share,
    /// Whether the connection is in a queue of the `Responder`.
    pub awaits_output_turn: bool,
    /// Whether the connection is in a list of those that may have output.
    pub(super) is_dirty: bool,
    /// The address of the client, if that is known.
    pub(super) remote: Option<SocketAddr>,
    /// The client of the calls that have no user: the name of the certificate, or else the address.
    pub(super) base_client: ClientId,
}

/// The connections of one thread. They are boxed because the table keeps the slots of closed connections.
pub(super) type Table = SlotMap<Key, Box<ServedConnection>>;

/// The charges that [`Admission`](super::Admission) has made to a connection, and the connection's waits.
#[derive(Debug, Default)]
pub(super) struct Share {
    /// The entry of the connection's client, or `None` if the connection is not charged.
    pub client: Option<Key>,
    /// The bytes of memory that are charged.
    pub memory_bytes: usize,
    /// The connection's part of its client's unanswered writes, in bytes.
    pub unanswered_bytes: usize,
    pub input: Input,
    /// The resource for which the current input has had to wait.
    pub slowed_by: Option<Resource>,
    /// The last time at which input was handled.
    pub active_at: Option<Instant>,
    /// The last time at which input was resumed after a pause.
    pub resumed_at: Option<Instant>,
    /// Whether [`Uploads`](super::uploads::Uploads) checks the connection.
    pub is_uploading: bool,
    /// Whether this is a local call whose large response waits to be built.
    pub awaits_memory: bool,
    /// Whether this is a local call whose large response is being built or sent.
    pub has_large_response: bool,
    /// Whether this is among the newest scrapes, whose memory does not count towards the limit.
    pub is_exempt: bool,
    /// Whether the connection has been evicted or closed, and is no longer charged for memory.
    pub is_released: bool,
}

/// Whether a connection is read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Input {
    #[default]
    Open,
    /// The client has used up its share of the thread.
    AwaitsTurn,
    /// It has been resumed, and has not used this turn yet.
    HasTurn(InputTurn),
    /// Memory is short, and its client has many unanswered writes.
    AwaitsAnswers,
}

impl ServedConnection {
    pub(super) fn new(server: Transport, is_internal: bool, remote: Option<SocketAddr>) -> ServedConnection {
        ServedConnection {
            server,
            is_internal,
            is_member: false,
            serves_grpc: false,
            delays_shutdown: false,
            common_name: None,
            user_label: UserLabel::default(),
            renews_leases: false,
            share: Share::default(),
            awaits_output_turn: false,
            is_dirty: false,
            remote,
            base_client: ClientId::at(remote),
        }
    }

    /// Returns the client to which the connection's memory and input should be charged. That is the user of
    /// its calls, unless there are none or several, as with a proxy. No client can then shift its costs to
    /// another.
    #[inline]
    pub(super) fn owner(&self) -> ClientId {
        self.user_label.only_user.unwrap_or(self.base_client)
    }

    /// Returns the resource for which the input that is being handled had to wait.
    pub(crate) fn slowed_by(&self) -> Option<Resource> {
        self.share.slowed_by
    }

    /// Returns the address of a call's client, and the client to which the call belongs if it has no user.
    pub(crate) fn source(&self, call: CallHandle) -> Source {
        match &self.server {
            Transport::Frontend(frontend) => frontend.source(call),
            _ => Source { client: self.base_client, remote: self.remote },
        }
    }

    /// Returns the client to which the steps of an open call are charged.
    #[inline]
    pub(crate) fn client(&self, call: CallHandle) -> ClientId {
        match &self.server {
            Transport::Frontend(frontend) => frontend.source(call).client,
            _ => self.owner(),
        }
    }

    /// Returns the credentials of an open call.
    pub(crate) fn credentials(&mut self, call: CallHandle) -> Credentials {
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
/// The user is determined while the request still borrows the connection's transport, so the call can be
/// labelled only afterwards. Consecutive calls of one user share one copy of the name.
#[derive(Debug, Default)]
pub(crate) struct UserLabel {
    /// The name of the connection's latest authenticated user.
    name: Option<Rc<str>>,
    /// Whether the name belongs to a call that has not been labelled yet.
    is_pending: bool,
    /// The connection's user, if it has had exactly one.
    only_user: Option<ClientId>,
}

impl UserLabel {
    /// Remembers the caller of the newest call, if it is a user.
    #[inline]
    pub(crate) fn prepare(&mut self, caller: &Caller) {
        if let Caller::User(name, _) = caller {
            if self.name.as_deref() != Some(name) {
                // A long name is cut off, and so never equals the stored one.
                let user = Some(ClientId::named(name));
                self.only_user = user.filter(|_| self.name.is_none() || self.only_user == user);
                self.name = ClientInfo::name(name.as_bytes());
            }
            self.is_pending = true;
        }
    }

    /// Labels the newest call with the user that was passed to [`UserLabel::prepare`] for it, if any.
    #[inline]
    pub(crate) fn apply(&mut self, server: &mut Transport, call: CallHandle) {
        if !self.is_pending {
            return;
        }
        self.is_pending = false;
        if let Some(origin) = server.origin(call) {
            origin.user.clone_from(&self.name);
        }
    }
}
