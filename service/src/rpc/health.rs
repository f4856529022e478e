//! The standard gRPC health service (`grpc.health.v1`).
//!
//! `Watch` sends the current status and then every change of it. The server counts as serving unless it
//! sends its clients elsewhere or its founding is disputed. Such a call stays open until shutdown.
//!
//! The only known service name is the empty string, which stands for the whole server.

use engine::replica::Replica;
use net::grpc::Code;
use net::pb::health::health_check_response::ServingStatus;
use net::pb::health::{HealthCheckResponse, HealthListResponse};
use net::pb::wire::{Fields, Malformed};
use prost::Message;

use super::{Action, HandlerStop, Reply};
use crate::error::RpcError;
use crate::route::Method;

/// Handles `Check`, `List` and `Watch`.
pub(super) fn handle(
    method: Method,
    message: &[u8],
    replica: &Replica,
) -> Result<Action<'static>, HandlerStop> {
    let serving = replica.status().takes_clients();
    Ok(match method {
        Method::HealthCheck => Action::message(check(message, serving)?),
        Method::HealthList => Action::message(list(serving)),
        Method::HealthWatch => Action::Reply(Reply::HealthWatch(HealthWatch::new(message, serving)?)),
        method => unreachable!("{method:?} is not a method of the health service"),
    })
}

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

/// An open `Health/Watch` call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthWatch {
    /// The status that the client has last been told. An unknown service always has `SERVICE_UNKNOWN`.
    status: ServingStatus,
}

impl HealthWatch {
    /// Decodes a `Watch` request. `serving` is the status of the whole server.
    ///
    /// # Errors
    ///
    /// Returns [`RpcError`] if the message is malformed. An unknown service name is not an error.
    pub fn new(message: &[u8], serving: bool) -> Result<HealthWatch, RpcError> {
        let status = if names_server(message)? { status(serving) } else { ServingStatus::ServiceUnknown };
        Ok(HealthWatch { status })
    }

    /// Encodes the message that reports the current status.
    pub fn message(self) -> Vec<u8> {
        response(self.status)
    }

    /// Records the status of the whole server, and returns the message to send if the client's status changes.
    pub(crate) fn update(&mut self, serving: bool) -> Option<Vec<u8>> {
        if self.status == ServingStatus::ServiceUnknown || self.status == status(serving) {
            return None;
        }
        self.status = status(serving);
        Some(self.message())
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
        let mut watch = HealthWatch::new(b"\x0a\x01a", true).unwrap();
        assert_eq!((watch.message(), watch.update(false)), (b"\x08\x03".to_vec(), None));
    }

    #[test]
    fn watch_reports_only_changes() {
        let mut watch = HealthWatch::new(b"", true).unwrap();
        assert_eq!(watch.message(), b"\x08\x01");
        let sent = [true, false, false, true].map(|serving| watch.update(serving));
        assert_eq!(sent, [None, Some(b"\x08\x02".to_vec()), None, Some(b"\x08\x01".to_vec())]);
    }

    #[test]
    fn list_reports_the_whole_server_as_serving() {
        let message: HealthListResponse = net::pb::decode(&list(true)).unwrap();
        assert_eq!(message.statuses[""].status(), ServingStatus::Serving);
    }
}
