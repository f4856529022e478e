//! One entry of the table of connections.

use core::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use net::grpc::CallId;
use net::usage::ClientInfo;
use slotmap::SlotMap;

use super::transport::Transport;
use crate::authn::{Caller, Credentials};
use crate::ids::{ClientId, Key, Source};

/// The state of one HTTP/2 connection, one local call or one frontend thread.
#[derive(Debug)]
pub(crate) struct Connection {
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
    /// Whether the connection is in a list of those that may have output.
    pub(super) is_dirty: bool,
    /// The address of the client, if that is known.
    pub(super) remote: Option<SocketAddr>,
    /// The client of the calls that have no user: the name of the certificate, or else the address.
    pub(super) base_client: ClientId,
}

/// The connections of one thread. They are boxed because each one is moved out while it is being worked on.
pub(super) type Table = SlotMap<Key, Box<Connection>>;

/// The charges that [`Admission`](super::Admission) has made to a connection, and the connection's waits.
#[derive(Debug, Default)]
pub(super) struct Share {
    /// The entry of the connection's client, or `None` if the connection is not charged.
    pub client: Option<Key>,
    /// The bytes of memory that are charged.
    pub memory_bytes: usize,
    /// Whether the transport used credit when it was last accounted.
    pub uses_credit: bool,
    /// The reservations that count against the pool, in bytes. Those of a stalled connection do not.
    pub reserved_bytes: usize,
    /// The part of the connection's reservations that was borrowed instead of taken from the pool, in bytes.
    pub borrowed_bytes: usize,
    /// The borrowed bytes that count against the limits on borrowing. Those of a stalled connection do not.
    pub counted_borrowed_bytes: usize,
    /// The amount of reservations at which the connection was last found to have enough.
    pub reserved_bytes_max: usize,
    /// While the input is paused, the units of work that its turn should have at most, and otherwise 0.
    pub wanted_units: i64,
    /// The units of a turn that has been given and not been used.
    pub turn_units: i64,
    /// Whether the current input is charged to the allowance for lease renewals.
    pub is_renewing: bool,
    /// Whether the connection is in the queue for credit.
    pub is_credit_queued: bool,
    /// Whether the input is not read until the connection has been granted credit.
    pub awaits_credit: bool,
    /// The number of connections that had stalled on this thread when this one joined the queue for credit.
    pub stalls_when_queued: u64,
    pub upload: Upload,
    pub deadlock: Deadlock,
    /// The connection's part of the backlog of its client, in bytes.
    pub backlog_bytes: usize,
    pub backlog_wait: BacklogWait,
    /// Whether the connection is in the queue of those that wait for a backlog to shrink.
    pub is_backlog_queued: bool,
    /// Whether the connection was evicted to free memory, and only waits to be closed.
    pub is_evicted: bool,
}

/// The progress of the requests for which a connection has been granted credit.
#[derive(Debug, Default)]
pub(super) struct Upload {
    pub state: UploadState,
    /// The connection's total of received bytes when the state was last set.
    pub received_bytes: u64,
    /// The time after which the progress is next checked, if that is shorter than usual.
    pub short_period: Option<Duration>,
    /// Whether the connection has been too slow for a whole period since it last sent all of its granted data.
    pub is_slow: bool,
    /// Whether the connection is in the list of those whose progress is checked.
    pub is_listed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum UploadState {
    /// No granted data is missing.
    #[default]
    Idle,
    /// Granted data is missing, and its progress is measured from this time.
    Receiving(Instant),
    /// Granted data is missing, and arrives too slowly or not at all.
    Stalled,
}

/// The evidence that the waiting requests of a connection hold up those that have credit.
#[derive(Debug, Default)]
pub(super) struct Deadlock {
    pub remedy: Remedy,
    /// The connection's received bytes and granted bytes when it was last accounted.
    pub progress: (u64, usize),
    /// A time since which they have not changed.
    pub quiet_since: Option<Instant>,
    /// The number of PINGs that have been sent since then.
    pub probe_count: u8,
    /// Whether a check of the connection is scheduled.
    pub is_listed: bool,
}

/// The treatment of a request for which the pool has no credit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Remedy {
    #[default]
    Wait,
    /// It borrows its reservation if it can, and otherwise waits.
    Borrow,
    BorrowOrRefuse,
}

/// Whether the input of a connection waits for the backlog of its client to shrink.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum BacklogWait {
    #[default]
    NotWaiting,
    Waiting,
    /// It has waited, and its next input is read in any case.
    HasTurn,
}

impl Share {
    /// Returns whether the connection has stopped sending the requests for which it has credit.
    pub(super) fn is_stalled(&self) -> bool {
        self.upload.state == UploadState::Stalled
    }

    /// Returns whether the connection's input must wait.
    pub(super) fn is_blocked(&self) -> bool {
        self.wanted_units > 0 || self.awaits_credit || self.backlog_wait == BacklogWait::Waiting
    }

    /// Returns whether the connection has a place in a queue, or a turn, that belongs to its current client.
    pub(super) fn is_queued(&self) -> bool {
        self.wanted_units > 0 || self.turn_units > 0 || self.is_credit_queued || self.is_backlog_queued
    }
}

impl Connection {
    pub(super) fn new(server: Transport, is_internal: bool, remote: Option<SocketAddr>) -> Connection {
        Connection {
            server,
            is_internal,
            is_member: false,
            serves_grpc: false,
            delays_shutdown: false,
            common_name: None,
            user_label: UserLabel::default(),
            renews_leases: false,
            share: Share { reserved_bytes_max: usize::MAX, ..Share::default() },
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

    /// Returns whether the input that is being handled had to wait for a turn.
    pub(crate) fn was_paused(&self) -> bool {
        self.share.turn_units > 0
    }

    /// Returns the address of a call's client, and the client to which the call belongs if it has no user.
    pub(crate) fn source(&self, call: CallId) -> Source {
        match &self.server {
            Transport::Frontend(frontend) => frontend.source(call),
            _ => Source { client: self.base_client, remote: self.remote },
        }
    }

    /// Returns the client to which the steps of an open call are charged.
    #[inline]
    pub(crate) fn client(&self, call: CallId) -> ClientId {
        match &self.server {
            Transport::Frontend(frontend) => frontend.source(call).client,
            _ => self.owner(),
        }
    }

    /// Returns the credentials of an open call.
    pub(crate) fn credentials(&mut self, call: CallId) -> Credentials {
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
    pub(crate) fn apply(&mut self, server: &mut Transport, call: CallId) {
        if std::mem::take(&mut self.is_pending)
            && let Some(origin) = server.origin(call)
        {
            origin.user.clone_from(&self.name);
        }
    }
}
