//! Plain HTTP requests that arrive on an HTTP/2 connection, such as `curl` requesting `/health`, `/metrics`
//! or the JSON gateway on a TLS port.
//!
//! This module only collects the headers and the body of each request. The caller responds using
//! [`crate::http`], as it does for HTTP/1.1.

use super::call::CallId;
use crate::h2::{Connection, Reason, abuse::MEMORY_FULL};
use crate::hpack::{FieldList, FieldName};

/// Maximum number of plain HTTP requests in flight on one connection. Further streams are refused.
pub const PAGES_MAX: usize = 4096;

/// A plain (non-gRPC) HTTP request received over HTTP/2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// Identifies the stream on which to respond.
    pub call: CallId,
    /// The request method, such as `GET`.
    pub method: String,
    /// The path and the query string.
    pub target: String,
    /// The `:authority` or `host` header, including any port.
    pub host: String,
    /// The `origin` header, or an empty string.
    pub origin: String,
    /// The headers that the JSON gateway forwards to its gRPC call, with lowercase names.
    pub credentials: Vec<(&'static str, Vec<u8>)>,
    /// The request body. An oversized body is cut off just after it exceeds the size limit.
    pub body: Vec<u8>,
}

impl Page {
    /// Builds a request from its headers. Returns `None` for a gRPC call, which is recognized by its content
    /// type as in etcd's `grpcHandlerFunc`.
    pub(super) fn read(call: CallId, fields: &FieldList) -> Option<Page> {
        let is_grpc = |value: &[u8]| value.windows(GRPC.len()).any(|part| part == GRPC);
        if fields.iter().any(|(name, value)| name == FieldName::ContentType && is_grpc(value)) {
            return None;
        }
        let mut page = Page {
            call,
            method: String::new(),
            target: String::new(),
            host: String::new(),
            origin: String::new(),
            credentials: Vec::new(),
            body: Vec::new(),
        };
        for (name, value) in fields.iter() {
            let text = || String::from_utf8_lossy(value).into_owned();
            match name {
                FieldName::Method => page.method = text(),
                FieldName::Path => page.target = text(),
                FieldName::Authority => page.host = text(),
                FieldName::Host if page.host.is_empty() => page.host = text(),
                FieldName::Origin => page.origin = text(),
                FieldName::Authorization
                | FieldName::MetadataToken
                | FieldName::MetadataHasLeader
                | FieldName::GrpcTimeout => {
                    page.credentials.extend(name.text().map(|name| (name, value.to_vec())));
                }
                _ => {}
            }
        }
        Some(page)
    }
}

/// The plain HTTP requests of one connection whose responses have not ended yet.
///
/// A request whose body never ends occupies one of the [`HTTP_REQUESTS_MAX`] entries, and its body counts
/// towards the connection's memory limit.
#[derive(Debug, Default)]
pub(super) struct Pages(Vec<Open>);

#[derive(Debug)]
struct Open {
    call: CallId,
    /// The request, until [`HttpRequests::poll`] passes it to the caller.
    page: Option<Page>,
    /// Whether the body has ended or has exceeded the size limit.
    is_whole: bool,
    /// The memory accounted to the connection for the body.
    noted_bytes: usize,
}

impl Pages {
    /// Adds a request whose headers have arrived. `is_complete` is true if it has no body.
    pub(super) fn begin(&mut self, page: Page, is_whole: bool, http: &mut Connection) {
        if self.0.len() == PAGES_MAX {
            return http.reset(page.call.0, Reason::RefusedStream);
        }
        self.0.push(Open { call: page.call, page: Some(page), is_whole, noted_bytes: 0 });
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
        let Some(open) = self.0.iter_mut().find(|open| open.call == call) else { return };
        let Some(page) = open.page.as_mut().filter(|_| !open.is_whole) else { return };
        if http.is_full() {
            http.note_limit(MEMORY_FULL);
            http.reset(call.0, Reason::EnhanceYourCalm);
            return self.end(call, http);
        }
        page.body.extend_from_slice(payload);
        http.note_held(payload.len(), 0);
        open.noted_bytes += payload.len();
        open.is_whole = is_end || page.body.len() > len_max;
    }

    /// Drops a request whose stream was reset. A request that the caller already has is kept until the caller
    /// ends its response.
    pub(super) fn on_reset(&mut self, call: CallId, http: &mut Connection) {
        if self.0.iter().any(|open| open.call == call && open.page.is_some()) {
            self.end(call, http);
        }
    }

    /// Takes the next complete request.
    pub(super) fn poll(&mut self) -> Option<Page> {
        self.0.iter_mut().find(|open| open.is_whole && open.page.is_some())?.page.take()
    }

    /// Removes a request and releases the memory accounted for it.
    pub(super) fn end(&mut self, call: CallId, http: &mut Connection) {
        let Some(at) = self.0.iter().position(|open| open.call == call) else { return };
        http.note_held(0, self.0.remove(at).noted_bytes);
    }
}

const GRPC: &[u8] = b"application/grpc";
