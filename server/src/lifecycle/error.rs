//! The errors that prevent a member from starting or from reopening its data directory.

use std::error::Error;
use std::io;
use std::path::PathBuf;

use engine::membership::TooOld;
use engine::replica::open;
use engine::types::MemberId;
use storage::disk::DiskError;
use storage::pager::CannotLock;
use storage::shell;
use tuning::ProbeError;

use crate::config::flags::StartupError;

/// An error from another module whose message already names the object and the cause.
type Cause = Box<dyn Error>;

/// The reason why the process exits with a failure status.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    #[error("cannot install signal handlers: {0}")]
    SignalHandlers(io::Error),
    #[error("{0}")]
    HostLimit(ProbeError),
    #[error("{0}")]
    DataDir(Cause),
    #[error("{0}")]
    Import(Cause),
    #[error("cannot write to {0}: {1}")]
    NotWritable(PathBuf, io::Error),
    #[error("{0}")]
    Tls(Cause),
    #[error("--auth-token=jwt: {0}")]
    Jwt(Cause),
    /// Bootstrap provides its own log messages, which are etcd's.
    #[error("{}", .0.error())]
    Bootstrap(StartupError),
    #[error("{0}")]
    ResolveListenUrl(io::Error),
    #[error("cannot listen on {0}: the URL does not resolve to an address")]
    NoListenAddress(String),
    /// The text is that of Go's `net.Listen`.
    #[error("listen {network} {address}: bind: {reason}")]
    Bind { network: &'static str, address: String, reason: String },
    #[error("cannot use a listening socket: {0}")]
    Listener(io::Error),
    #[error("--kontiki-io-backend=io_uring: {0}")]
    UringUnavailable(String),
    #[error("cannot record the disk operations in {}: {cause}", path.display())]
    RecordDisk { path: PathBuf, cause: Cause },
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error("{0}")]
    OpenReplica(open::Error),
    #[error("{error}. {advice}")]
    Damaged { error: open::Error, advice: String },
    #[error(
        "--memory-mlock: {0}. Raise the limit on locked memory (ulimit -l, LimitMEMLOCK=), preferably to \
         unlimited because the index grows, or grant CAP_IPC_LOCK, or remove the flag"
    )]
    CannotLock(CannotLock),
    #[error("--force-new-cluster: {0}")]
    ForceNewCluster(Cause),
    /// The field is the peer URL of a member that has responded.
    #[error(
        "--force-new-cluster would remove the members of a working cluster: the member at {0} has a leader, and \
         lists this member's peer URL. Remove the flag from the command line, the configuration file or the \
         environment (ETCD_FORCE_NEW_CLUSTER), and start again. If you do mean to discard the other members and \
         their newer writes, stop them first"
    )]
    ClusterIsWorking(String),
    #[error("cannot start the WAL writer thread: {0}")]
    WalThread(io::Error),
    #[error("cannot start the thread that exports traces: {0}")]
    TracingThread(io::Error),
    #[error("cannot start the thread that checks the event loops: {0}")]
    DisconnectorThread(io::Error),
    #[error("cannot start the peer thread: {0}")]
    PeerThread(io::Error),
    #[error("cannot start the executor of the replica thread: {0}")]
    Executor(io::Error),
    /// The text is etcd's.
    #[error("{member_id:x} found data inconsistency with peers")]
    Inconsistent { member_id: MemberId },
    #[error(transparent)]
    TooOld(TooOld),
    /// The field is the directory `member`.
    #[error(
        "this member lost its data and founded a new cluster in {0}, or that directory is a copy from a \
         time when it was the only voter, but its old cluster still exists. To rejoin the old cluster, run \
         `mv -T {dir} {dir}.refounded`, and start the member with --initial-cluster-state=existing and an \
         --initial-cluster that lists all members. To keep the new cluster instead, start this member once \
         with --force-new-cluster",
        dir = shell::path(.0)
    )]
    Refounded(PathBuf),
}

impl RunError {
    pub(crate) fn data_dir(error: impl Into<Cause>) -> RunError {
        RunError::DataDir(error.into())
    }

    /// Returns the log messages for the error. An error that etcd reports with the same text also has etcd's
    /// message, which is `discovery failed`. Every other error has the message `failed to start`.
    pub(crate) fn into_startup_error(self) -> StartupError {
        match self {
            RunError::Bootstrap(failure) => failure,
            RunError::Bind { .. } => StartupError::start(Vec::new(), self.to_string()),
            // The data may be the last copy, and deleting it is never the remedy.
            _ => StartupError::own(self.to_string()).without_fatal_level(),
        }
    }
}
