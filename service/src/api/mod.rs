//! Conversion between etcd's protobuf messages and the engine's request and response types.
//!
//! This is the only layer that knows both representations. It does no I/O and makes no decision that depends
//! on stored state; [`dispatcher`](crate::dispatcher) does that. [`route`] maps a request's path to a method, the
//! module of that service decodes the message, and the same module encodes the engine's response.
//!
//! - [`kv`], [`watch`], [`lease`], [`cluster`], [`maintenance`], [`snapshot`], [`auth`] and [`health`]
//!   contain the messages of each service.
//! - [`hot`] decodes the most frequent requests without copying, directly into the engine's types.
//! - [`header`] builds the `ResponseHeader`, and [`version`] lists the etcd versions that a member can present.
//! - [`encoder`] encodes responses of any size incrementally, following a layout computed by `plan`. It reads
//!   stored key-value pairs through [`records`].

use std::borrow::Cow;

use engine::error::ApiError;
use net::grpc::{Code, Status};
use net::pb::wire::Malformed;

pub mod auth;
pub mod cluster;
pub mod encoder;
pub mod header;
pub mod health;
pub mod hot;
pub mod kv;
pub mod lease;
pub mod maintenance;
mod plan;
pub mod records;
pub mod request_key;
pub mod route;
pub mod snapshot;
pub mod version;
pub mod watch;

/// The error with which a call fails: the status code and message of its gRPC trailers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RpcError {
    /// The gRPC status code.
    pub code: Code,
    /// The status message, before percent-encoding.
    pub message: Cow<'static, str>,
}

impl RpcError {
    fn new(code: Code, message: impl Into<Cow<'static, str>>) -> RpcError {
        RpcError { code, message: message.into() }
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
mod testing;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_of_the_engine_keeps_its_status_code() {
        for error in ApiError::ALL {
            assert_eq!(format!("{:?}", RpcError::from(*error).code), format!("{:?}", error.code()));
        }
    }
}
