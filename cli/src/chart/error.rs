//! The errors of `kontiki chart`, and the log of those after which a command tries again.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use super::plan::Obstacle;
use super::state::Rejection;
use crate::cluster::RequestError;
use crate::connection::ConnectionError;
use crate::output::note;

/// The time between two attempts.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub(crate) enum ChartError {
    #[error(transparent)]
    Flags(#[from] ConnectionError),
    #[error(transparent)]
    Client(#[from] client::Error),
    #[error(transparent)]
    Obstacle(#[from] Obstacle),
    #[error(transparent)]
    Rejection(#[from] Rejection),
    #[error(
        "no member has a quorum; check the members' pods:\n  {}",
        .0.iter().map(RequestError::summary).collect::<Vec<_>>().join("\n  ")
    )]
    NoQuorum(Vec<RequestError>),
    #[error("this pod is not accepted as a peer; its name must be in DNS and in the peer certificate: {0}")]
    NotAccepted(client::Error),
    #[error("cannot {0}: {1}")]
    Request(String, client::Error),
    #[error("cannot {0} {1}: {2}")]
    File(&'static str, PathBuf, io::Error),
    /// The message omits the path, because that may be the password itself.
    #[error("cannot read the file that --root-password-file names: {0}")]
    PasswordFile(io::Error),
    #[error("cannot listen on port {0}: {1}")]
    Listen(u16, io::Error),
    #[error("{0} is not set; this command runs only in a pod of the Helm chart")]
    NotInPod(&'static str),
    #[error("--endpoints has no URL for the pod {0}; change the chart's value `members` instead of scaling")]
    UnknownPod(String),
    #[error("the Kubernetes API rejected the request for {path} with status {status}: {message}")]
    Kubernetes { path: String, status: u16, message: String },
    #[error("the ConfigMap {0} is missing or invalid; delete it if it exists, and upgrade the release")]
    State(String),
    #[error("Kubernetes has not finished deleting the StatefulSet, whose pods keep running")]
    StillDeleting,
    #[error("the password of root is empty; put one in its Secret")]
    EmptyPassword,
    #[error("stopped by SIGTERM")]
    Terminated,
}

/// Logs the reason for a wait whenever that reason changes.
#[derive(Default)]
pub(super) struct WaitLog {
    last: String,
}

impl WaitLog {
    /// Returns the value of `result`, or logs its error.
    pub(super) fn check<T>(&mut self, result: Result<T, ChartError>) -> Option<T> {
        let reason = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
        if result.is_err() && reason != self.last {
            note(format_args!("Waiting: {reason}"));
        }
        self.last = reason;
        result.ok()
    }
}
