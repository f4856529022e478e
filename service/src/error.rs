//! The error with which a call fails, and its conversions from the errors of the engine and of decoding.

use std::borrow::Cow;

use engine::error::ApiError;
use engine::replica::{StuckCause, dispute_advice};
use engine::types::MemberId;
use net::grpc::{Code, Status};
use net::pb::wire::Malformed;

/// The errors with which the authentication or the authorization of a call fails.
pub(crate) const DENIALS: [ApiError; 5] = {
    use ApiError::*;
    [UserEmpty, UserNotFound, PermissionDenied, InvalidAuthToken, AuthOldRevision]
};

/// The message with which a watch stream ends if one of its watchers has not regained its permission.
///
/// The code is `UNAVAILABLE`, because Go's client then logs in again and creates its watchers again, and so either
/// continues or learns the reason. It would give up a watcher that is canceled, and a stream that ends with a denial.
pub(crate) const PERMISSION_LOST_MESSAGE: &str = "etcdserver: the watch has lost its permission";

/// The error with which a call fails: the status code and message of its gRPC trailers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RpcError {
    /// The gRPC status code.
    pub code: Code,
    /// The status message, before percent-encoding.
    pub message: Cow<'static, str>,
}

impl RpcError {
    /// Returns whether the error is a failure of authentication or authorization.
    pub(crate) fn is_denial(&self) -> bool {
        DENIALS.iter().any(|error| error.text() == self.message)
    }

    pub(crate) fn new(code: Code, message: impl Into<Cow<'static, str>>) -> RpcError {
        RpcError { code, message: message.into() }
    }

    /// Returns `error` with the reason why this member is stuck appended in parentheses.
    pub(crate) fn with_cause(error: ApiError, cause: StuckCause) -> RpcError {
        RpcError { message: format!("{error} ({cause})").into(), ..error.into() }
    }

    /// Returns the error for a snapshot of a member that sheds its clients because of `cause`.
    ///
    /// The code is not `UNAVAILABLE`, on which `etcdctl snapshot save` would ask the same member again for ever, without
    /// a timeout or a message.
    pub(crate) fn outdated_snapshot(cause: StuckCause) -> RpcError {
        let message = format!(
            "etcdserver: member has fallen behind the others; save the snapshot from another member ({cause})"
        );
        RpcError::new(Code::FailedPrecondition, message)
    }

    /// Returns [`ApiError::Disputed`] with the advice about `claimant` appended in parentheses.
    #[cold]
    pub fn disputed(claimant: MemberId) -> RpcError {
        let error = ApiError::Disputed;
        RpcError { message: format!("{error} ({})", dispute_advice(claimant)).into(), ..error.into() }
    }

    /// Returns the error of the engine that a status `message` stands for, if there is one. Details in
    /// parentheses may follow its text.
    pub fn parse(message: &str) -> Option<ApiError> {
        let text = message.split_once(" (").map_or(message, |(text, _)| text);
        ApiError::ALL.iter().copied().find(|error| error.text() == text)
    }

    /// Returns the error for a malformed message in a request stream. grpc-go uses a different text here than
    /// for a unary call.
    pub fn malformed_stream_message(error: &Malformed) -> RpcError {
        RpcError::new(Code::Internal, format!("grpc: failed to unmarshal the received message: {error}"))
    }
}

impl From<RpcError> for Status {
    fn from(error: RpcError) -> Status {
        Status { code: error.code, message: error.message }
    }
}

impl From<ApiError> for RpcError {
    fn from(error: ApiError) -> RpcError {
        RpcError::new(Code::ALL[error.code() as usize], error.text())
    }
}

impl From<Malformed> for RpcError {
    fn from(error: Malformed) -> RpcError {
        RpcError::new(Code::Internal, format!("grpc: error unmarshalling request: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_is_found_by_its_message_with_and_without_a_cause() {
        for &error in ApiError::ALL {
            assert_eq!(RpcError::parse(error.text()), Some(error));
            for cause in StuckCause::ALL {
                assert_eq!(RpcError::parse(&RpcError::with_cause(error, cause).message), Some(error));
            }
        }
    }

    #[test]
    fn every_error_of_the_engine_keeps_its_status_code() {
        for error in ApiError::ALL {
            assert_eq!(format!("{:?}", RpcError::from(*error).code), format!("{:?}", error.code()));
        }
    }
}
