//! Non-gRPC HTTP requests that arrive on an HTTP/2 connection, such as `curl` requesting `/health`,
//! `/metrics` or the JSON gateway on a TLS port.
//!
//! This module only collects the headers and the body of each request. The caller responds using
//! `service::http`, as it does for HTTP/1.1.

use super::call::CallId;
use crate::h2::{Connection, Reason, abuse::MEMORY_FULL, abuse::MESSAGE_PROGRESS_BYTES_MIN};
use crate::hpack::{FieldList, FieldName};

/// Maximum number of non-gRPC HTTP requests in flight on one connection. Further streams are refused.
pub const HTTP_REQUESTS_MAX: usize = 4096;

/// The bytes that are reserved for each byte of a large JSON request. They cover the spare capacity of its buffer and
/// the copies that its conversion makes.
pub const RESERVED_BYTES_PER_JSON_BYTE: usize = 5;

/// A non-gRPC HTTP request received over HTTP/2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpRequest {
    /// Identifies the stream on which to respond.
    pub call: CallId,
    /// The request method, such as `GET`.
    pub method: String,
    /// The path and the query string.
    pub target: String,
    /// The `:authority` or `host` header, including any port.
    pub host: String,
    /// The `origin` header, if there is one. It is empty if the header is repeated.
    pub origin: Option<String>,
    /// The `sec-fetch-site` header, if there is one. It is empty if the header is repeated.
    pub fetch_site: Option<String>,
    /// The `accept-encoding` header, or an empty string.
    pub accept_encoding: String,
    /// The headers that the JSON gateway and the status endpoints read, with lowercase names.
    pub forwarded_headers: Vec<(&'static str, Vec<u8>)>,
    /// The request body. An oversized body is cut off just after it exceeds the size limit.
    pub body: Vec<u8>,
}

impl HttpRequest {
    /// Builds a request from its headers. Returns `None` for a gRPC call, which is recognized by its content
    /// type as in etcd's `grpcHandlerFunc`.
    pub(super) fn from_headers(call: CallId, fields: &FieldList) -> Option<HttpRequest> {
        let is_grpc = |value: &[u8]| value.windows(GRPC.len()).any(|part| part == GRPC);
        if fields.iter().any(|(name, value)| name == FieldName::ContentType && is_grpc(value)) {
            return None;
        }
        let mut request = HttpRequest {
            call,
            method: String::new(),
            target: String::new(),
            host: String::new(),
            origin: None,
            fetch_site: None,
            accept_encoding: String::new(),
            forwarded_headers: Vec::new(),
            body: Vec::new(),
        };
        for (name, value) in fields.iter() {
            let text = || String::from_utf8_lossy(value).into_owned();
            let once = |earlier: Option<String>| Some(earlier.map_or_else(text, |_| String::new()));
            match name {
                FieldName::Method => request.method = text(),
                FieldName::Path => request.target = text(),
                FieldName::Authority => request.host = text(),
                FieldName::Host if request.host.is_empty() => request.host = text(),
                FieldName::Origin => request.origin = once(request.origin),
                FieldName::FetchSite => request.fetch_site = once(request.fetch_site),
                FieldName::AcceptEncoding => request.accept_encoding = text(),
                FieldName::Authorization
                | FieldName::ContentType
                | FieldName::MetadataAuthorization
                | FieldName::MetadataToken
                | FieldName::MetadataHasLeader
                | FieldName::MetadataTraceParent
                | FieldName::TraceParent
                | FieldName::UserAgent
                | FieldName::GrpcTimeout => {
                    request.forwarded_headers.extend(name.text().map(|name| (name, value.to_vec())));
                }
                _ => {}
            }
        }
        Some(request)
    }

    /// Returns the value of the first of the `forwarded_headers` that is called `name`.
    pub fn header(&self, name: &str) -> Option<&[u8]> {
        self.forwarded_headers.iter().find(|(found, _)| *found == name).map(|(_, value)| &value[..])
    }

    /// Returns the heap memory that the request holds apart from its body, in bytes.
    fn header_bytes(&self) -> usize {
        let texts = [&self.method, &self.target, &self.host, &self.accept_encoding];
        let texts = texts.into_iter().chain(&self.origin).chain(&self.fetch_site).map(String::capacity);
        let forwarded = self.forwarded_headers.iter().map(|header| size_of_val(header) + header.1.len());
        forwarded.chain(texts).sum()
    }
}

/// The non-gRPC HTTP requests of one connection whose responses have not ended yet.
///
/// A request whose body is incomplete occupies one of the [`HTTP_REQUESTS_MAX`] entries, and its body counts
/// towards the connection's memory limit. It has the same deadline as an incomplete gRPC message.
#[derive(Debug, Default)]
pub(super) struct HttpRequests(Vec<PendingRequest>);

#[derive(Debug)]
struct PendingRequest {
    call: CallId,
    /// The request, until [`HttpRequests::poll`] passes it to the caller.
    request: Option<HttpRequest>,
    /// Whether the body has ended or has exceeded the size limit.
    is_complete: bool,
    /// The memory accounted to the connection for the headers and the body.
    accounted_bytes: usize,
    /// The length of the body when its progress was last checked, or `None` if it has been granted credit
    /// since.
    checked_len: Option<usize>,
}

impl HttpRequests {
    /// Adds a request whose headers have arrived. `is_complete` is true if it has no body.
    pub(super) fn begin(&mut self, request: HttpRequest, is_complete: bool, http: &mut Connection) {
        if self.0.len() == HTTP_REQUESTS_MAX {
            return http.reset(request.call.0, Reason::RefusedStream);
        }
        let accounted_bytes = request.header_bytes();
        http.account_memory(accounted_bytes, 0);
        self.0.push(PendingRequest {
            call: request.call,
            request: Some(request),
            is_complete,
            accounted_bytes,
            checked_len: None,
        });
    }

    /// Appends `payload` to the body of a request. Once the body exceeds `len_max` bytes, the request is
    /// treated as complete so that the caller can reject it.
    pub(super) fn on_data(
        &mut self,
        call: CallId,
        payload: &[u8],
        is_end: bool,
        len_max: usize,
        http: &mut Connection,
    ) {
        let Some(pending) = self.0.iter_mut().find(|pending| pending.call == call) else { return };
        let Some(request) = pending.request.as_mut().filter(|_| !pending.is_complete) else { return };
        if http.is_full() {
            http.record_limit(MEMORY_FULL);
            http.reset(call.0, Reason::EnhanceYourCalm);
            return self.end(call, http);
        }
        let capacity = request.body.capacity();
        request.body.extend_from_slice(payload);
        let added = request.body.capacity() - capacity;
        http.account_memory(added, 0);
        pending.accounted_bytes += added;
        pending.is_complete = is_end || request.body.len() > len_max;
        let len = request.body.len();
        if pending.is_complete {
            return http.end_message(call.0, len * RESERVED_BYTES_PER_JSON_BYTE);
        }
        let room = len_max + 1 - len;
        let left = http.body_left(call.0).map(|left| left.min(room as u64) as usize);
        let missing = left.unwrap_or(room);
        http.expect_data(
            call.0,
            len,
            missing,
            left.map_or(0, |left| (len + left) * RESERVED_BYTES_PER_JSON_BYTE),
        );
        if missing == 0 {
            // nghttp2 does not send even the empty frame that ends the stream while the window is closed.
            http.expect_small_message(call.0);
        }
    }

    /// Returns whether the body of a request has not ended.
    pub(super) fn is_incomplete(&self, call: CallId) -> bool {
        self.0.iter().any(|pending| pending.call == call && !pending.is_complete)
    }

    /// Returns whether the body of a request has made progress since the previous call of this method, or
    /// `None` if no more of it is expected.
    pub(super) fn take_progress(&mut self, call: CallId) -> Option<bool> {
        let pending = self.0.iter_mut().rfind(|pending| pending.call == call && !pending.is_complete)?;
        let len = pending.request.as_ref()?.body.len();
        Some(pending.checked_len.replace(len).is_none_or(|before| len >= before + MESSAGE_PROGRESS_BYTES_MIN))
    }

    /// Records that a request has been granted credit, which counts as progress.
    pub(super) fn on_credit(&mut self, call: CallId) {
        self.0
            .iter_mut()
            .filter(|pending| pending.call == call)
            .for_each(|pending| pending.checked_len = None);
    }

    /// Drops a request whose stream was reset. A request that the caller already has is kept until the caller
    /// ends its response.
    pub(super) fn on_reset(&mut self, call: CallId, http: &mut Connection) {
        if self.0.iter().any(|pending| pending.call == call && pending.request.is_some()) {
            self.end(call, http);
        }
    }

    /// Takes the next complete request.
    pub(super) fn poll(&mut self) -> Option<HttpRequest> {
        self.0.iter_mut().find(|pending| pending.is_complete && pending.request.is_some())?.request.take()
    }

    /// Removes a request and releases the memory accounted for it.
    pub(super) fn end(&mut self, call: CallId, http: &mut Connection) {
        let Some(at) = self.0.iter().position(|pending| pending.call == call) else { return };
        http.account_memory(0, self.0.remove(at).accounted_bytes);
    }
}

const GRPC: &[u8] = b"application/grpc";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hpack::Decoder;

    #[test]
    fn repeated_origin_headers_are_present_but_empty() {
        for (count, expected) in [(0, None), (1, Some("a")), (2, Some("")), (3, Some(""))] {
            let (block, mut fields) = (b"\0\x06origin\x01a\0\x0esec-fetch-site\x01a", FieldList::new(1000));
            Decoder::new().decode(&block.repeat(count), &mut fields).unwrap();
            let request = HttpRequest::from_headers(crate::grpc::local::LOCAL_CALL_ID, &fields).unwrap();
            assert_eq!([request.origin.as_deref(), request.fetch_site.as_deref()], [expected; 2]);
        }
    }
}
