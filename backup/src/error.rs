//! The error type of this crate.

use std::io;
use std::net::SocketAddr;

use recovery::snapshot_file::{read, restore};

use crate::codec::KeyError;
use crate::s3_failure;
use crate::time::Time;

/// The reason why a backup operation failed. Each message includes its causes.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The URL or the settings of a target cannot be used.
    #[error("cannot use {url} for backups: {reason}")]
    InvalidTarget {
        /// The URL as it was given.
        url: String,
        /// A description of the problem.
        reason: String,
    },
    /// An operation on the target failed.
    #[error("cannot {action} {object}: {}", s3_failure::explain(with_causes(.error)))]
    Target {
        /// A verb, such as `write`.
        action: &'static str,
        /// The URL of the object.
        object: String,
        /// The error of the storage.
        error: Box<object_store::Error>,
    },
    /// An object has wrong contents, or does not fit its neighbours.
    #[error("{object} is damaged: {reason}")]
    Damaged {
        /// The URL of the object.
        object: String,
        /// A description of the problem.
        reason: String,
    },
    /// An object is intact, but has a format that this release does not support.
    #[error(
        "cannot read {object}: {reason}. Restore this backup with the release of Kontiki that wrote it, and give \
         this release a new target"
    )]
    UnsupportedFormat {
        /// The URL of the object.
        object: String,
        /// A description of the format.
        reason: String,
    },
    /// A recipient or an identity cannot be loaded.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// An object is encrypted, and the target has no identities. The string is its URL.
    #[error("{0} is encrypted. Give the file that holds the private key with --identity")]
    MissingIdentity(String),
    /// An object is intact, but none of the target's identities decrypts it. The string is its URL.
    #[error(
        "{0} is encrypted to another key than those in --identity. If the recipients have changed, give --identity \
         once for each key"
    )]
    WrongIdentity(String),
    /// A process without recipients would continue an encrypted backup. The string is the URL of the target.
    #[error(
        "the backup in {0} is encrypted, but no recipient is given. Add --recipient or --recipients-file, or \
         --no-encryption to continue in plain text"
    )]
    MissingRecipient(String),
    /// A request to the cluster failed.
    #[error("{0}{advice}", advice = advice(.0))]
    Cluster(#[from] client::Error),
    /// A member sent a snapshot that is not valid.
    #[error("the member sent an invalid snapshot: {0}")]
    InvalidSnapshot(read::Error),
    /// A temporary file could not be created, written or read.
    #[error(
        "cannot use a temporary file in {dir}: {0}. Set TMPDIR to a directory with more free space",
        dir = std::env::temp_dir().display()
    )]
    TemporaryFile(io::Error),
    /// The file that was passed to [`rebuild`](crate::rebuild()) could not be written.
    #[error("cannot write the restored snapshot: {0}")]
    Output(io::Error),
    /// Another process is writing to the target.
    #[error(
        "another backup process is writing to chain {0} of this target. This one waits until the other stops. \
         Give each cluster a target of its own"
    )]
    OtherWriter(u32),
    /// The address for metrics cannot be bound.
    #[error("cannot serve metrics on {0}: {1}")]
    Listen(SocketAddr, io::Error),
    /// The process has stopped as it was asked to, but the backup is not known to be complete. The string says why.
    #[error("the backup has stopped, but {0}")]
    Incomplete(String),
    /// The target belongs to another cluster than the one that is to be backed up.
    #[error(
        "{url} holds the backup of cluster {recorded:x}, but the endpoints lead to cluster {found:x}. If that has \
         replaced the old cluster, for example by a restore, start the backup with --new-cluster-id={found:x}. \
         Otherwise correct --endpoints, or give each cluster a target of its own"
    )]
    OtherCluster {
        /// The URL of the target.
        url: String,
        /// The ID in the newest chain.
        recorded: u64,
        /// The ID of the cluster.
        found: u64,
    },
    /// The target belongs to a store that has the ID of the cluster that is to be backed up, but another history.
    #[error(
        "{url} holds the backup of another store with the same cluster ID. If the endpoints lead to a copy, give it \
         a target of its own. If the cluster has the right data, as after a restore, another import or \
         --force-new-cluster, start the backup with --new-cluster-id={store:x}. If it has lost its data, restore the \
         backup"
    )]
    OtherStore {
        /// The URL of the target.
        url: String,
        /// The identifier that tells the store apart from others with its cluster ID.
        store: u64,
    },
    /// The store to which the target belongs has been backed up while the one that was to replace it was running.
    #[error(
        "another cluster is still being backed up to chain {0} of this target, so this process will not take the \
         target over. Give each cluster a target of its own, or restart this process when the other cluster is gone"
    )]
    OwnerIsRunning(u32),
    /// The target holds a backup, but the segments that would show of which cluster are damaged or may not be read.
    #[error(
        "{cause}. The backup in this target is unverified, and may be that of another cluster. Make it readable, \
         or give --new-cluster-id={found:x} to begin a new chain"
    )]
    UnknownCluster {
        /// The error of the read.
        cause: Box<Error>,
        /// The ID of the cluster that is to be backed up.
        found: u64,
    },
    /// The snapshot file that was rebuilt for a comparison fails a step of a restore.
    #[error("the newest point of the backup cannot be restored: {0}")]
    Unrestorable(Box<restore::Error>),
    /// The newest chain cannot be compared with a cluster, because it is the backup of another one.
    #[error(
        "the newest chain is a backup of cluster {recorded:x}, but the endpoints lead to cluster {found:x}. Check \
         --from and --endpoints"
    )]
    ComparedWithOtherCluster {
        /// The ID in the newest chain.
        recorded: u64,
        /// The ID of the cluster.
        found: u64,
    },
    /// The newest chain cannot be compared with a cluster that has its ID, but another history.
    #[error(
        "the cluster has been restored, emptied or replaced since the newest chain was written, so that is not a \
         backup of its data. The chain ends at revision {recorded}, and the cluster is at revision {found}. If the \
         cluster has lost data, restore the backup. Otherwise read the log of `kontiki backup run`"
    )]
    ComparedWithOtherStore {
        /// The last revision of the chain.
        recorded: i64,
        /// The revision of the cluster.
        found: i64,
    },
    /// An endpoint without TLS leads to a port that expects it.
    #[error(
        "{0} expects TLS. Give the endpoint as https://{0}, with --cacert, and with --cert and --key if needed"
    )]
    NeedsTls(String),
    /// A chain cannot be removed, because a process may be writing it.
    #[error("chain {0} was written a moment ago. Stop the backup process before you remove it")]
    ChainInUse(u32),
    /// A chain is not removed, because nothing shows what it holds.
    #[error(
        "chain {0} is not removed, because its end cannot be read, so it may be a backup that you need: {1}. \
         Make it readable, or move the folder chain-{0:06} out of the target and keep it"
    )]
    UnreadableChain(u32, String),
    /// A chain is not removed, because no other has a snapshot.
    #[error("chain {0} is not removed, because it is the only backup in this target")]
    OnlyBackup(u32),
    /// A chain is not removed, because the others are backups of a store that was never written to.
    #[error(
        "chain {0} is the only backup in this target that has data: chain {1} is that of an empty store. If the \
         cluster has lost its data, restore it with --chain {0}"
    )]
    OnlyBackupWithData(u32, u32),
    /// A chain is not removed, because the snapshots of all others are damaged or unreadable.
    #[error(
        "chain {0} may be the only usable backup in this target: {1}. Remove it when another chain has an intact \
         snapshot"
    )]
    OnlyIntactBackup(u32, Box<Error>),
    /// The target has several timelines. Each string describes a chain that can be chosen.
    #[error(
        "the cluster was restored, emptied or replaced while it was backed up, so the newest backup may not be \
         the one that you need. Choose one of these:\n  {}",
        .0.join("\n  ")
    )]
    AmbiguousTimeline(Vec<String>),
    /// The target has no snapshot.
    #[error("the target holds no snapshot. Check the URL, or wait until `kontiki backup run` has saved one")]
    NoSnapshot,
    /// The target has no chain with the requested number.
    #[error("the target has no chain {0}. `kontiki backup list` shows the chains")]
    NoSuchChain(u32),
    /// No chain contains the requested revision.
    #[error("revision {0} is not in the backup. `kontiki backup list` shows what can be restored")]
    RevisionNotCovered(i64),
    /// The requested time is before the oldest snapshot.
    #[error("{requested} is before the earliest time that can be restored, which is {earliest}")]
    TimeNotCovered {
        /// The time to restore to.
        requested: Time,
        /// The time of the oldest snapshot.
        earliest: Time,
    },
    /// Several histories have the requested revision.
    #[error(
        "revision {revision} is in the chains {chains:?}, which record different histories. \
         Choose one with --chain; `kontiki backup list` shows their clusters and times"
    )]
    AmbiguousRevision {
        /// The revision to restore to.
        revision: i64,
        /// The numbers of the chains that contain it.
        chains: Vec<u32>,
    },
    /// A segment on the way to the requested point is damaged or missing.
    #[error(
        "{cause}\nThe backup is intact up to revision {revision}. Use --to-revision {revision} to restore that"
    )]
    Interrupted {
        /// The last revision before the damage.
        revision: i64,
        /// The damage.
        cause: Box<Error>,
    },
}

impl Error {
    /// Returns whether the cluster or the target has rejected the settings, so that only the operator can help.
    pub(crate) fn is_mistake(&self) -> bool {
        match self {
            Error::Cluster(error) => !advice(error).is_empty(),
            // The object may have expired, and the next attempt begins with a listing or a write.
            Error::Target { action: "read", .. } if self.is_not_found() => false,
            Error::Target { error, .. } => {
                self.is_denied()
                    || io_causes(error).any(|cause| cause.kind() == io::ErrorKind::Unsupported)
                    || s3_failure::is_mistake(&with_causes(error))
            }
            Error::TemporaryFile(error) => error.kind() == io::ErrorKind::NotFound || is_read_only(error),
            Error::NeedsTls(_)
            | Error::MissingRecipient(_)
            | Error::UnsupportedFormat { .. }
            | Error::OtherCluster { .. }
            | Error::OtherStore { .. }
            | Error::UnknownCluster { .. } => true,
            _ => false,
        }
    }

    /// Returns whether the target does not allow the operation.
    pub(crate) fn is_denied(&self) -> bool {
        let Error::Target { error, .. } = self else { return false };
        let message = with_causes(error);
        // S3 has the same status for wrong credentials, but then names another code.
        let is_forbidden = matches!(**error, object_store::Error::PermissionDenied { .. });
        message.contains("AccessDenied")
            || (is_forbidden && !message.contains("<Code>"))
            || io_causes(error).any(is_read_only)
    }

    /// Returns whether the target has refused a write because it has no checksum.
    pub(crate) fn demands_checksum(&self) -> bool {
        matches!(self, Error::Target { error, .. } if s3_failure::demands_checksum(&with_causes(error)))
    }

    /// Returns whether an object is damaged or gone, so that reading it again will not help.
    pub(crate) fn is_lost(&self) -> bool {
        self.is_not_found() || matches!(self, Error::Damaged { .. })
    }

    /// Returns whether an object is encrypted to a key that was not given.
    pub(crate) fn is_about_an_identity(&self) -> bool {
        matches!(self, Error::MissingIdentity(_) | Error::WrongIdentity(_))
    }

    /// Returns whether an object that was listed no longer exists.
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Error::Target { error, .. } if matches!(**error, object_store::Error::NotFound { .. }))
    }
}

/// Returns the errors of system calls among the causes of `error`.
fn io_causes(error: &object_store::Error) -> impl Iterator<Item = &io::Error> {
    std::iter::successors(std::error::Error::source(error), |&cause| cause.source())
        .filter_map(|cause| cause.downcast_ref())
}

fn is_read_only(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem)
}

/// Returns whether the client or the server has rejected the certificate of the other, or the lack of one. rustls
/// and the texts that imitate Go name the cause only in their messages.
pub(crate) fn is_about_a_certificate(error: &client::Error) -> bool {
    let message = error.cause().to_string().to_lowercase();
    message.contains("certificate") || message.contains("unknownca")
}

/// Returns what to do about an error that no retry will resolve, or nothing.
fn advice(error: &client::Error) -> &'static str {
    match error.server_message() {
        Some("etcdserver: permission denied" | "etcdserver: user name is empty") => {
            ". The backup needs a user with the root role; give one with --user or --cert"
        }
        Some("etcdserver: authentication failed, invalid user ID or password") => {
            ". Check --user and --password"
        }
        Some("auth: authentication failed, password was given for no password user") => {
            ". Give the certificate of this user with --cert, and leave out --user"
        }
        Some("etcdserver: user name not found") => ". Check the common name of --cert, or give --user",
        _ if is_about_a_certificate(error) => ". Check --cacert, --cert and --key",
        _ if error.to_string().contains("does not look like a TLS handshake") => {
            ". Give the endpoint with http://, or enable TLS on the member"
        }
        _ if matches!(error.cause(), client::Error::InvalidAddress(_)) => ". Check --endpoints",
        _ => "",
    }
}

/// Appends the causes that the message of `error` leaves out, such as `Connection refused`.
pub(crate) fn with_causes(error: &object_store::Error) -> String {
    let mut message = error.to_string();
    for cause in std::iter::successors(std::error::Error::source(error), |&cause| cause.source()) {
        let cause = cause.to_string();
        if !message.contains(&cause) {
            message = format!("{message}: {cause}");
        }
    }
    message
}
