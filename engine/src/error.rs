//! The errors that clients see, with etcd's gRPC status codes and exact messages.
//!
//! Clients match on the message. Go's clientv3 rebuilds its typed errors from it, so any difference breaks
//! `errors.Is`. The differential tests compare every error with a running etcd.

/// The kind of an error, with the name and the number of the gRPC status code that etcd gives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
#[allow(missing_docs)] // The variants are the standard ones of google.golang.org/grpc/codes.
pub enum Code {
    Ok = 0,
    Canceled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

/// Defines [`ApiError`] from a list of variant names, status codes and messages.
macro_rules! api_errors {
    ($($(#[$doc:meta])* $name:ident, $code:ident, $text:literal;)*) => {
        /// An error that is returned to a client. Each variant corresponds to one of etcd's errors.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
        pub enum ApiError {
            $($(#[$doc])* #[error($text)] $name,)*
        }

        impl ApiError {
            /// All variants, for tests and for looking up an error by its message.
            pub const ALL: &'static [ApiError] = &[$(ApiError::$name,)*];

            /// Returns the status code that etcd's server sends. For a few errors it differs from the code
            /// declared in etcd's `rpctypes` package.
            pub fn code(self) -> Code {
                match self { $(ApiError::$name => Code::$code,)* }
            }

            /// Returns etcd's message, byte for byte.
            pub fn text(self) -> &'static str {
                match self { $(ApiError::$name => $text,)* }
            }
        }
    };
}

api_errors! {
    /// A range, put, delete or compare has an empty key.
    EmptyKey, InvalidArgument, "etcdserver: key is not provided";
    /// A put has `ignore_value` or `ignore_lease` set and the key does not exist, or an operation of a
    /// transaction is unset.
    KeyNotFound, InvalidArgument, "etcdserver: key not found";
    /// A put has `ignore_value` set and also provides a value.
    ValueProvided, InvalidArgument, "etcdserver: value is provided";
    /// A put has `ignore_lease` set and also provides a lease.
    LeaseProvided, InvalidArgument, "etcdserver: lease is provided";
    /// A transaction has more compares or operations than `--max-txn-ops` allows at its nesting level.
    TooManyOps, InvalidArgument, "etcdserver: too many operations in txn request";
    /// A transaction might write the same key twice.
    DuplicateKey, InvalidArgument, "etcdserver: duplicate key given in txn request";
    /// The sort order or sort target is not a defined enum value.
    InvalidSortOption, InvalidArgument, "etcdserver: invalid sort option";
    /// The requested revision has been compacted.
    Compacted, OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    /// The requested revision does not exist yet.
    FutureRevision, OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    /// The storage quota is exhausted, or a NOSPACE alarm is active.
    NoSpace, ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    /// The proposal is larger than `--max-request-bytes`.
    RequestTooLarge, InvalidArgument, "etcdserver: request is too large";
    /// The applied index is too far behind the commit index. etcd sends this error without a status code, so
    /// clients see `Unknown`.
    TooManyRequests, Unknown, "etcdserver: too many requests";
    /// A CORRUPT alarm is active.
    Corrupt, DataLoss, "etcdserver: corrupt cluster";
    /// A put or a revocation names a lease that does not exist.
    LeaseNotFound, NotFound, "etcdserver: requested lease not found";
    /// `LeaseGrant` names a lease ID that is already in use.
    LeaseExists, FailedPrecondition, "etcdserver: lease already exists";
    /// `LeaseGrant` requests a TTL above 9,000,000,000 seconds.
    LeaseTtlTooLarge, OutOfRange, "etcdserver: too large lease TTL";
    /// The request requires a leader and the member has none.
    NoLeader, Unavailable, "etcdserver: no leader";
    /// The leader changed while a linearizable read was waiting.
    LeaderChanged, Unavailable, "etcdserver: leader changed";
    /// A proposal or a read index request exceeded the server's request timeout. The outcome is unknown.
    Timeout, Unavailable, "etcdserver: request timed out";
    /// A request timed out, and it had started while the previous leader was failing. The outcome is unknown.
    TimeoutLeaderFailed, Unavailable,
        "etcdserver: request timed out, possibly due to previous leader failure";
    /// A lease request timed out while a new leader was still applying the entries of earlier terms.
    TimeoutWaitingForApplied, Unavailable,
        "etcdserver: request timed out, waiting for the applied index took too long";
    /// The server is shutting down.
    Stopped, Unavailable, "etcdserver: server stopped";
    /// The member's data is damaged and is being replaced. etcd has no such error.
    Repairing, Unavailable, "etcdserver: member is repairing its data from its peers; use another member";
    /// The member was imported from etcd and has not verified its data yet. etcd has no such error.
    Switching, Unavailable, "etcdserver: member is being switched from etcd; use another member";
    /// A member has the data of an earlier founding, so this one may be an accident. The service layer appends the advice.
    /// etcd has no such error.
    Disputed, Unavailable, "etcdserver: cluster serves no keys, because it may have started without its data";
    /// The member has not caught up with its cluster since its process started. etcd has no such error.
    Starting, Unavailable, "etcdserver: member has not caught up since it started; use another member";
    /// The member is stuck and sends its clients to the others. The service layer appends the cause. etcd has no
    /// such error.
    Stuck, Unavailable, "etcdserver: member is stuck; use another member";
    /// The member became stuck while the request was in progress. The outcome of a write is unknown. The service
    /// layer appends the cause. etcd has no such error.
    TimeoutStuck, Unavailable,
        "etcdserver: request timed out, because the member is stuck; its outcome is unknown";
    /// A write has no effect, because it does not fit within the quota and reclaim has not made room for it in time.
    /// etcd has no such error.
    AwaitingReclaim, Unavailable,
        "etcdserver: request timed out, because the database is at its quota and compacted data is not freed yet; \
         try again, and check for slow readers and a slow disk";
    /// `Defragment` could not make room on the member's full disk. etcd has no such error.
    DiskStillFull, ResourceExhausted,
        "etcdserver: the disk of this member is full, and defragmenting cannot make room on it; \
         enlarge that disk or delete files outside the data directory, and then try again";
    /// A write took effect, but its response needed too much memory. etcd has no such error.
    ResponseDropped, ResourceExhausted,
        "etcdserver: the request was applied, but its response is too large; read fewer keys in one request";
    /// The member replaced its store with a Raft snapshot while the request was in progress. The outcome of a
    /// write is unknown. etcd has no such error.
    Reopening, Unavailable,
        "etcdserver: request interrupted by a snapshot from the leader; its outcome is unknown";
    /// The member is a learner, and learners do not serve this request.
    NotSupportedForLearner, FailedPrecondition, "etcdserver: rpc not supported for learner";
    /// The API version that the client sent is not valid UTF-8.
    InvalidClientApiVersion, InvalidArgument, "etcdserver: invalid client api version";
    /// The request is not one that the API defines.
    UnknownMethod, InvalidArgument, "etcdserver: unknown method";
    /// The client's deadline expired while the request was waiting.
    DeadlineExceeded, DeadlineExceeded, "context deadline exceeded";
    /// A request that only the leader can handle (lease revocation or renewal, `MoveLeader`) reached another
    /// member.
    NotLeader, FailedPrecondition, "etcdserver: not leader";
    /// `MoveLeader` names a member that cannot become leader.
    BadLeaderTransferee, FailedPrecondition, "etcdserver: bad leader transferee";
    /// A leadership transfer did not complete in time.
    TimeoutLeaderTransfer, Unknown, "etcdserver: request timed out, leader transfer took too long";
    /// `MemberAdd` has no peer URLs, or one of them is not a valid URL.
    BadPeerUrls, InvalidArgument, "etcdserver: given member URLs are invalid";
    /// `MemberAdd` would add a member ID that already exists.
    MemberExists, FailedPrecondition, "etcdserver: member ID already exist";
    /// `MemberAdd` or `MemberUpdate` names a peer URL that another member uses.
    PeerUrlExists, FailedPrecondition, "etcdserver: Peer URLs already exists";
    /// A membership change names a member that does not exist or has been removed.
    MemberNotFound, NotFound, "etcdserver: member not found";
    /// A membership change would leave too few members that have started. The status code differs from the
    /// one in etcd's `rpctypes` package.
    NotEnoughStartedMembers, Unknown,
        "etcdserver: re-configuration failed due to not enough started members";
    /// A membership change was requested while too few members are connected.
    UnhealthyCluster, Unavailable, "etcdserver: unhealthy cluster";
    /// The request needs a higher cluster version, because not all members have been upgraded.
    NotCapable, FailedPrecondition, "etcdserver: not capable";
    /// `MemberPromote` names a member that is already a voter.
    MemberNotLearner, FailedPrecondition, "etcdserver: can only promote a learner member";
    /// `MemberPromote` names a learner that is missing more than a tenth of the Raft log.
    LearnerNotReady, FailedPrecondition,
        "etcdserver: can only promote a learner member which is in sync with leader";
    /// `AuthEnable` was called and the user `root` does not exist.
    RootUserNotExist, FailedPrecondition, "etcdserver: root user does not exist";
    /// `AuthEnable` was called and the user `root` does not have the role `root`.
    RootRoleNotExist, FailedPrecondition, "etcdserver: root user does not have root role";
    /// A user with this name already exists.
    UserExists, FailedPrecondition, "etcdserver: user name already exists";
    /// A new user has an empty name, or authentication is enabled and the caller presented no credentials.
    UserEmpty, InvalidArgument, "etcdserver: user name is empty";
    /// No user has this name.
    UserNotFound, FailedPrecondition, "etcdserver: user name not found";
    /// A role with this name already exists.
    RoleExists, FailedPrecondition, "etcdserver: role name already exists";
    /// No role has this name.
    RoleNotFound, FailedPrecondition, "etcdserver: role name not found";
    /// A new role has an empty name.
    RoleEmpty, InvalidArgument, "etcdserver: role name is empty";
    /// The user name or the password is wrong.
    AuthFailed, InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
    /// A password was presented for a user that was created without one. etcd has no status code for this
    /// error.
    NoPasswordUser, Unknown, "auth: authentication failed, password was given for no password user";
    /// The request requires authentication to be enabled, and it is not.
    AuthNotEnabled, FailedPrecondition, "etcdserver: authentication is not enabled";
    /// The token is unknown to this member or has expired.
    InvalidAuthToken, Unauthenticated, "etcdserver: invalid auth token";
    /// Users or roles have changed since the caller was authenticated.
    AuthOldRevision, InvalidArgument, "etcdserver: revision of auth store is old";
    /// The user lacks the required permission.
    PermissionDenied, PermissionDenied, "etcdserver: permission denied";
    /// `RoleGrantPermission` contains no permission.
    PermissionNotGiven, InvalidArgument, "etcdserver: permission not given";
    /// `RoleRevokePermission` names a permission that the role does not have.
    PermissionNotGranted, FailedPrecondition, "etcdserver: permission is not granted to the role";
    /// `UserRevokeRole` names a role that the user does not have.
    RoleNotGranted, FailedPrecondition, "etcdserver: role is not granted to the user";
    /// The request would remove the `root` user or role while authentication is enabled, or grant a
    /// permission on an invalid key range.
    InvalidAuthManagement, InvalidArgument, "etcdserver: invalid auth management";
    /// `MemberAdd` would raise the number of learners above `--max-learners`.
    TooManyLearners, FailedPrecondition, "etcdserver: too many learner members in cluster";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_messages_are_unique() {
        for (i, a) in ApiError::ALL.iter().enumerate() {
            for b in &ApiError::ALL[i + 1..] {
                assert_ne!(a.text(), b.text(), "{a:?} and {b:?}");
            }
        }
    }
}
