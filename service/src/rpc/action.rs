//! The arguments and the results of the handlers.
//!
//! A handler neither waits nor sends anything. It returns an [`Action`], which the dispatcher carries out and
//! charges to the call's client.

use std::time::Instant;

use bytes::Bytes;
use engine::error::ApiError;
use engine::lease::RenewalBlocker;
use engine::membership::MemberChange;
use engine::mvcc::{CacheMiss, RangeStream};
use engine::replica::message::LeaseTimes;
use engine::replica::view::ReadStore;
use engine::replica::{Demand, Replica, StuckCause};
use engine::request::Write;
use engine::response::Response;
use engine::types::{LeaseId, MemberId, Revision};
use net::grpc::{Code, Status};
use net::pb::wire::Malformed;

use super::auth::OwnedAuthRequest;
use super::header::HeaderIds;
use super::health::HealthWatch;
use super::maintenance::snapshot::Snapshot;
use super::scan::ScanKind;
use crate::authn::Caller;
use crate::authn::passwords::PasswordWork;
use crate::config::Config;
use crate::error::RpcError;

/// The circumstances of one step of a call. A call that has waited is authenticated again and gets a new
/// context.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    /// The current time.
    pub now: Instant,
    /// The user on whose behalf the call runs.
    pub caller: &'a Caller,
    /// The settings of the member.
    pub config: &'a Config,
    /// How far the call has come.
    pub stage: Stage,
    /// Whether the call has waited for a read index.
    pub is_current: bool,
}

/// Tells a handler which of its waits are over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The request has not been checked yet.
    New,
    /// The request has been checked, and the [`Condition`] that its handler named holds.
    Ready,
    /// The request has been checked, and it is its turn to be proposed.
    Proposing,
    /// The leader has replied to [`Condition::Lease`]. The value is `None` if the lease does not exist.
    LeaseTimes(Option<LeaseTimes>),
}

/// The next step of a call, which the dispatcher carries out.
#[derive(Debug)]
pub enum Action<'a> {
    /// Sends the response.
    Reply(Reply),
    /// Submits a write, a membership change or a leader transfer, and responds with its outcome.
    Submit(Submission<'a>),
    /// Runs the handler again once a condition holds.
    Await(Condition),
    /// Continues in bounded slices.
    Scan(ScanKind),
    /// Passes the call to a password job, a lock task or reclaim.
    Defer(Job),
}

impl Action<'_> {
    /// Returns the action that responds with an encoded message.
    pub fn message(message: Vec<u8>) -> Action<'static> {
        Action::Reply(Reply::Message(message))
    }

    /// Returns whether the action can be carried out while the member applies no entries because of `cause`.
    pub(crate) fn is_possible_despite(&self, cause: StuckCause) -> bool {
        match self {
            Action::Defer(Job::Reclaim(_)) => !cause.is_disk(),
            Action::Reply(_) | Action::Scan(_) | Action::Await(Condition::CompactionHash(_)) => true,
            Action::Submit(_)
            | Action::Await(Condition::ReadIndex | Condition::Lease(..) | Condition::Room(_))
            | Action::Defer(_) => false,
        }
    }
}

/// The response to a call with a single request message.
#[derive(Debug)]
pub enum Reply {
    /// A response from the engine. It is not encoded yet and may refer to stored records.
    Response(Response),
    /// Like [`Reply::Response`], with the header of the earlier version that a scan has read.
    Scanned(Response, HeaderIds),
    /// An encoded response message.
    Message(Vec<u8>),
    /// A snapshot whose size is known.
    Snapshot(Box<Snapshot>),
    /// The source of the messages of a `RangeStream` response.
    RangeStream(Box<RangeStream>),
    /// The first status of a `Health/Watch` call, which stays open.
    HealthWatch(HealthWatch),
    /// The call fails.
    Error(RpcError),
}

impl From<ApiError> for Reply {
    fn from(error: ApiError) -> Reply {
        Reply::Error(error.into())
    }
}

/// A request for the replica, whose outcome is the response.
#[derive(Debug)]
pub enum Submission<'a> {
    /// A write on behalf of the caller.
    Write(Write<'a>),
    /// A request of the Auth service.
    Auth(Box<OwnedAuthRequest>),
    /// A change of the cluster's membership.
    MemberChange(MemberChange),
    /// A transfer of the leadership to the member with this ID.
    MoveLeader(MemberId),
}

/// Something that must hold before a handler can continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// This member has applied every write that was acknowledged before the call arrived.
    ReadIndex,
    /// The remaining time of a lease can be determined, which the given reason prevents now.
    Lease(LeaseId, RenewalBlocker),
    /// The hash of the compaction at this revision is not being computed.
    CompactionHash(i64),
    /// The quota has room for a write with this demand.
    Room(Demand),
}

/// Work that happens outside the dispatcher.
#[derive(Debug)]
pub enum Job {
    /// A password is hashed or verified, and then [`auth::on_password`](super::auth::on_password) continues
    /// the request.
    Password(Box<OwnedAuthRequest>, Box<PasswordWork>),
    /// A task serves this encoded Lock or Election request with [`serve`](super::concurrency::serve).
    Concurrency(Bytes),
    /// Reclaim frees everything up to the compaction at this revision. The response is an empty message.
    Reclaim(Revision),
}

/// The reason why a handler could not choose an action.
#[derive(Debug)]
pub enum HandlerStop {
    /// The call fails.
    Rejected(RpcError),
    /// The dispatcher loads the data, and runs the handler again.
    Miss(CacheMiss),
}

impl From<RpcError> for HandlerStop {
    fn from(error: RpcError) -> HandlerStop {
        HandlerStop::Rejected(error)
    }
}

impl From<ApiError> for HandlerStop {
    fn from(error: ApiError) -> HandlerStop {
        HandlerStop::Rejected(error.into())
    }
}

impl From<Malformed> for HandlerStop {
    fn from(error: Malformed) -> HandlerStop {
        HandlerStop::Rejected(error.into())
    }
}

impl From<CacheMiss> for HandlerStop {
    fn from(miss: CacheMiss) -> HandlerStop {
        HandlerStop::Miss(miss)
    }
}

/// The next step of a call with a request stream.
#[derive(Debug)]
pub enum StreamAction {
    /// Nothing needs to be sent now.
    Nothing,
    /// Sends this encoded message and keeps the stream open.
    Message(Vec<u8>),
    /// Asks the stream for output as soon as the flow-control windows allow.
    Writable,
    /// Ends the call with this status.
    End(Status),
}

impl StreamAction {
    /// Returns the action that ends the call with `error`.
    pub fn fail(error: impl Into<RpcError>) -> StreamAction {
        StreamAction::End(error.into().into())
    }
}

/// Returns the replica behind `store`.
///
/// # Errors
///
/// Returns an `INTERNAL` error on a frontend thread. That would be a fault in [`classify`](super::classify),
/// which must not let one client's request stop the process.
pub fn replica_of(store: &mut impl ReadStore) -> Result<&mut Replica, RpcError> {
    let text = "kontiki: a frontend thread did not forward a call that it cannot serve; please report this";
    store.as_replica().ok_or_else(|| RpcError::new(Code::Internal, text))
}
