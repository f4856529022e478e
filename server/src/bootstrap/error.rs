//! The errors of a member's first start.
//!
//! Most messages are copied from etcd 3.6 byte for byte, because scripts and operators search for them.

use std::num::ParseIntError;

use engine::types::MemberId;
use net::gocompat::url::Url;

use super::prohibition::Prohibition;
use crate::tls::TlsError;

/// The reason why the identity of a new member cannot be determined.
#[derive(Debug, thiserror::Error)]
pub(super) enum BootstrapError {
    #[error("error setting up initial cluster: {0}")]
    InitialCluster(Box<BootstrapError>),
    #[error(transparent)]
    InvalidUrl(#[from] InvalidUrl),
    #[error(transparent)]
    Srv(#[from] SrvError),
    #[error(
        "--discovery is not supported for a new member, because v2 discovery was removed in etcd 3.7; use \
         --discovery-token and --discovery-endpoints, or --initial-cluster"
    )]
    V2Discovery,
    #[error("cannot find local etcd member {0:?} in SRV records")]
    NameNotInSrvRecords(String),
    #[error("couldn't find local name {0:?} in the initial cluster configuration")]
    NameNotInCluster(String),
    #[error("initial cluster {0} has duplicate url")]
    DuplicateUrl(String),
    #[error(
        "--initial-cluster has {pairs} but missing from --initial-advertise-peer-urls={advertised} \
         ({error})"
    )]
    UrlsNotAdvertised { pairs: String, advertised: String, error: Box<AddressError> },
    #[error("--initial-advertise-peer-urls has {urls} but missing from --initial-cluster={pairs}")]
    UrlsNotInCluster { urls: String, pairs: String },
    #[error("failed to resolve {advertised} to match --initial-cluster={pairs} ({error})")]
    UrlsUnresolved { advertised: String, pairs: String, error: Box<AddressError> },
    #[error("failed to join discovery cluster ({0})")]
    Discovery(#[from] DiscoveryError),
    #[error("discovery cluster {0} has duplicate url")]
    DiscoveredDuplicateUrl(String),
    #[error("member {name:?} is not in the discovered cluster {cluster}")]
    NameNotDiscovered { name: String, cluster: String },
    #[error("cannot fetch cluster info from peer urls: {0}")]
    ClusterInfo(#[from] ClusterInfoError),
    #[error("error validating peerURLs {cluster}: {error}")]
    Membership { cluster: String, error: MembershipError },
    #[error("incompatible with current running cluster")]
    IncompatibleVersion,
    #[error("membership: too many learner members in cluster")]
    TooManyLearners,
    #[error(
        "{0} is a member of an etcd cluster, and a Kontiki member cannot join an etcd cluster; stop its \
         clients, save a snapshot, and restore that with `kontiki utl snapshot restore FILE --bump-revision 0` instead"
    )]
    EtcdCluster(Url),
    #[error(
        "this member has no data, and does not found a cluster, because {url} in its --initial-cluster is a member \
         of the running cluster {id:x}. To join that cluster, run `etcdctl member add`, and start this member with \
         the flags that it prints. To found a new cluster, first stop that member and move its data directory away"
    )]
    OtherCluster { url: Url, id: u64 },
    #[error(transparent)]
    Prohibited(#[from] Prohibition),
}

/// A peer URL that cannot be parsed. The field is the parser's message.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct InvalidUrl(String);

impl InvalidUrl {
    pub(super) fn new(error: impl std::fmt::Display) -> InvalidUrl {
        InvalidUrl(error.to_string())
    }
}

/// A failed DNS lookup.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum LookupError {
    #[error("lookup {name}: {reason}")]
    Failed { name: String, reason: String },
    #[error("no address")]
    NoAddress,
}

impl LookupError {
    pub(super) fn new(name: &str, reason: impl std::fmt::Display) -> LookupError {
        LookupError::Failed { name: name.to_owned(), reason: reason.to_string() }
    }
}

/// The reason why two lists of peer URLs do not refer to the same addresses.
#[derive(Debug, thiserror::Error)]
pub(super) enum AddressError {
    #[error("len([{0}]) != len([{1}])")]
    DifferentLength(String, String),
    #[error("resolved urls: {0:?} != {1:?}")]
    DifferentAddress(String, String),
    #[error("failed to resolve {url:?} ({error})")]
    Unresolved { url: String, error: LookupError },
    #[error(transparent)]
    InvalidUrl(#[from] InvalidUrl),
}

/// The reason why `--initial-cluster` does not match the membership of the running cluster.
#[derive(Debug, thiserror::Error)]
pub(super) enum MembershipError {
    #[error("member count is unequal")]
    CountMismatch,
    #[error(
        "PeerURLs: no match found for existing member ({id:x}, [{urls}]), last resolver error \
         ({last_error})"
    )]
    UnknownMember { id: MemberId, urls: String, last_error: String },
    #[error("no member of the running cluster has the peer URLs that --initial-cluster lists for {0}")]
    LocalMemberMissing(String),
}

/// The reason why none of the other members supplied the membership.
#[derive(Debug, thiserror::Error)]
pub(super) enum ClusterInfoError {
    #[error("failed to get raft cluster member(s) from the given URLs")]
    NoMembers,
    #[error("could not retrieve cluster information from the given URLs")]
    NoResponse,
}

/// The reason why an HTTP request to one other member failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum PeerRequestError {
    #[error(transparent)]
    InvalidUrl(#[from] InvalidUrl),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Request(#[from] client::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("the response has the invalid cluster ID {id:?}: {error}")]
    InvalidClusterId { id: String, error: ParseIntError },
    #[error("the response has the status {0}: {1:.200}")]
    Status(u16, String),
    #[error("the server has no member list; check that this is a peer URL and not a client URL")]
    NotPeerUrl,
    #[error("the member runs etcd")]
    Etcd,
}

/// The reason why DNS discovery found no members.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SrvError {
    #[error(transparent)]
    Lookup(#[from] LookupError),
    #[error("bootstrap at {url} from DNS for {records} has scheme mismatch with expected peer {expected}")]
    SchemeMismatch { url: String, records: String, expected: String },
    /// The queries for both services failed. The field has one message for each.
    #[error("{}", .0.join("\n"))]
    NoRecords(Vec<String>),
}

/// The reason why v3 discovery failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum DiscoveryError {
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("discovery: size key not found")]
    SizeNotFound,
    #[error("discovery: size key is bad")]
    InvalidSize,
    #[error("discovery: cluster is full")]
    ClusterFull,
    #[error("discovery: invalid peer URL")]
    InvalidPeerUrl,
}
