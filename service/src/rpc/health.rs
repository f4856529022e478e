//! The standard gRPC health service (`grpc.health.v1`).
//!
//! `Watch` sends the current status and then every change of it. The server counts as serving for as long as it
//! accepts calls, so each such call receives one message and then stays open until shutdown.
//!
//! The only known service name is the empty string, which stands for the whole server.

use net::grpc::Code;
use net::pb::health::health_check_response::ServingStatus;
use net::pb::health::{HealthCheckResponse, HealthListResponse};
use net::pb::wire::{Fields, Malformed};
use prost::Message;

use crate::error::RpcError;

/// Decodes a `Check` request and encodes its response. `serving` is the status of the whole server.
///
/// # Errors
///
/// Returns [`RpcError`] if the message is malformed or names a service other than the empty string.
pub fn check(message: &[u8], serving: bool) -> Result<Vec<u8>, RpcError> {
    if !names_server(message)? {
        return Err(RpcError::new(Code::NotFound, "unknown service"));
    }
    Ok(response(status(serving)))
}

/// A decoded `Health/Watch` request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthWatch {
    names_server: bool,
}

impl HealthWatch {
    /// Decodes a `Watch` request.
    ///
    /// # Errors
    ///
    /// Returns [`RpcError`] if the message is malformed. An unknown service name is not an error.
    pub fn new(message: &[u8]) -> Result<HealthWatch, RpcError> {
        Ok(HealthWatch { names_server: names_server(message)? })
    }

    /// Encodes the message to send initially and whenever `serving` changes. An unknown service is always
    /// reported as `SERVICE_UNKNOWN`.
    pub fn message(self, serving: bool) -> Vec<u8> {
        response(if self.names_server { status(serving) } else { ServingStatus::ServiceUnknown })
    }
}

/// Encodes a `List` response, whose only entry is the whole server.
pub fn list(serving: bool) -> Vec<u8> {
    let overall = HealthCheckResponse { status: status(serving).into() };
    HealthListResponse { statuses: [(String::new(), overall)].into() }.encode_to_vec()
}

fn status(serving: bool) -> ServingStatus {
    if serving { ServingStatus::Serving } else { ServingStatus::NotServing }
}

fn response(status: ServingStatus) -> Vec<u8> {
    HealthCheckResponse { status: status.into() }.encode_to_vec()
}

/// Decodes a `HealthCheckRequest` and returns whether its service name is empty.
fn names_server(message: &[u8]) -> Result<bool, Malformed> {
    let mut fields = Fields::new(message, "HealthCheckRequest");
    let mut service: &[u8] = &[];
    while let Some(tag) = fields.next_tag()? {
        match tag.number {
            1 => service = fields.bytes(tag, "Service")?,
            _ => fields.skip(tag)?,
        }
    }
    if std::str::from_utf8(service).is_err() {
        return Err(Malformed::Generated("string field contains invalid UTF-8".into()));
    }
    Ok(service.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_knows_only_the_empty_service_name() {
        assert_eq!(check(b"", true), Ok(b"\x08\x01".to_vec()));
        assert_eq!(check(b"\x0a\0", false), Ok(b"\x08\x02".to_vec()));
        let error = check(b"\x0a\x01a", true).unwrap_err();
        assert_eq!((error.code, error.message.as_ref()), (Code::NotFound, "unknown service"));
        let error = check(b"\x0a\x01\xff", true).unwrap_err();
        let text = "grpc: error unmarshalling request: string field contains invalid UTF-8";
        assert_eq!((error.code, error.message.as_ref()), (Code::Internal, text));
    }

    #[test]
    fn watching_an_unknown_service_is_not_an_error() {
        assert_eq!(HealthWatch::new(b"").unwrap().message(true), b"\x08\x01");
        assert_eq!(HealthWatch::new(b"").unwrap().message(false), b"\x08\x02");
        assert_eq!(HealthWatch::new(b"\x0a\x01a").unwrap().message(true), b"\x08\x03");
    }

    #[test]
    fn list_reports_the_whole_server_as_serving() {
        let message: HealthListResponse = net::pb::decode(&list(true)).unwrap();
        assert_eq!(message.statuses[""].status(), ServingStatus::Serving);
    }
}
