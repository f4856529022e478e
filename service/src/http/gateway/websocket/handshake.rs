//! The opening handshake of a WebSocket (RFC 6455, section 4.2), and the auth token that it carries.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hyper::header::{
    CONNECTION, COOKIE, HeaderMap, HeaderName, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    SEC_WEBSOCKET_VERSION, UPGRADE,
};
use hyper::http::request::Parts;
use hyper::{Method, Version};
use sha1::{Digest, Sha1};

use crate::http::access::AccessPolicy;
use crate::http::endpoints::{Request, Response};
use crate::http::gateway::path_of;

/// The constant that RFC 6455 appends to the client's key before hashing it.
const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// The length of the client's key in bytes, before base64 encoding.
const KEY_LEN: usize = 16;

const PROTOCOL_VERSION: &str = "13";

/// An accepted handshake, which names the call that the WebSocket will carry.
#[derive(Debug, PartialEq, Eq)]
pub struct Upgrade {
    /// The URL path without the gateway's prefix.
    pub(super) path: String,
    /// The value of the call's `authorization` header.
    pub(super) authorization: Option<Vec<u8>>,
}

/// Returns whether a request with these headers asks for a WebSocket.
pub fn is_requested(headers: &HeaderMap) -> bool {
    has_element(headers, UPGRADE, "websocket") && has_element(headers, CONNECTION, "upgrade")
}

/// Checks a request for a WebSocket, and returns the response with status 101. `request` and `head` describe
/// the same request, whose path belongs to the gateway.
///
/// As in etcd, the handshake succeeds for any path and token. Such errors are reported in a message.
///
/// # Errors
///
/// Returns the response to send if the handshake is malformed, or if `access` forbids its host or origin.
pub fn accept(
    request: &Request<'_>,
    head: &Parts,
    access: &AccessPolicy,
) -> Result<(Response, Upgrade), Response> {
    access.check_host(request.host)?;
    access.check_origin(request)?;
    let cors = access.cors(request.initiator);
    let reject = |status, text| {
        Response::text(status, text).with("sec-websocket-version", PROTOCOL_VERSION).with_cors(cors.clone())
    };
    if head.method != Method::GET {
        return Err(reject(405, "Method Not Allowed"));
    }
    let key = first_value(&head.headers, SEC_WEBSOCKET_KEY);
    if head.version != Version::HTTP_11
        || !has_element(&head.headers, SEC_WEBSOCKET_VERSION, PROTOCOL_VERSION)
        || !BASE64_STANDARD.decode(key).is_ok_and(|key| key.len() == KEY_LEN)
    {
        return Err(reject(400, "Bad Request"));
    }
    let digest = Sha1::new().chain_update(key).chain_update(KEY_SUFFIX).finalize();
    let mut response = Response::new(101, String::new())
        .with("upgrade", "websocket")
        .with("connection", "Upgrade")
        .with("sec-websocket-accept", BASE64_STANDARD.encode(digest));
    if first_value(&head.headers, SEC_WEBSOCKET_PROTOCOL).starts_with("Bearer") {
        response = response.with("sec-websocket-protocol", "Bearer");
    }
    let path = path_of(request.path).unwrap_or_default().to_owned();
    Ok((response, Upgrade { path, authorization: authorization(&head.headers) }))
}

/// Finds the token where a browser can put it: in the cookie `token`, or else in the list of subprotocols,
/// after `Bearer`. As in etcd, any other list of subprotocols counts as an empty token.
fn authorization(headers: &HeaderMap) -> Option<Vec<u8>> {
    let cookie = elements(headers, COOKIE, ';').find_map(|cookie| cookie.strip_prefix("token="));
    let protocols = first_value(headers, SEC_WEBSOCKET_PROTOCOL);
    let token = match (cookie, protocols.split_once("Bearer,")) {
        (Some(token), _) => token.trim_matches('"'),
        (None, Some((_, token))) => token.trim(),
        (None, None) => return (!protocols.is_empty()).then(Vec::new),
    };
    Some(format!("Bearer {token}").into_bytes())
}

/// Returns the first value of a header, or an empty string if it is missing or is not ASCII.
fn first_value(headers: &HeaderMap, name: HeaderName) -> &str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Returns the elements of a header whose values are lists.
fn elements(headers: &HeaderMap, name: HeaderName, separator: char) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| str::from_utf8(value.as_bytes()).ok());
    values.flat_map(move |value| value.split(separator)).map(str::trim)
}

fn has_element(headers: &HeaderMap, name: HeaderName, wanted: &str) -> bool {
    elements(headers, name, ',').any(|element| element.eq_ignore_ascii_case(wanted))
}
