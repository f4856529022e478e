//! Non-gRPC HTTP requests that arrive on an HTTP/2 connection, such as `curl` requesting `/health`,
//! `/metrics` or the JSON gateway on a TLS port.
//!
//! This module only collects the headers and the body of each request. The caller responds using
//! `service::http`, as it does for HTTP/1.1.

use std::collections::{BTreeMap, VecDeque};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use super::call::{CallHandle, Upload};
use crate::h2::Http2Connection;
use crate::h2::abuse::MESSAGE_PROGRESS_BYTES_MIN;
use crate::hpack::{FieldList, FieldName};

/// A non-gRPC HTTP request received over HTTP/2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpRequest {
    /// Identifies the stream on which to respond.
    pub call: CallHandle,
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
    pub(super) fn from_headers(call: CallHandle, fields: &FieldList) -> Option<HttpRequest> {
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
/// The body of a request counts towards the connection's memory until the caller takes it, and has the same deadline
/// as an incomplete gRPC message.
#[derive(Debug, Default)]
pub(super) struct HttpRequests {
    pending: BTreeMap<u64, PendingRequest>,
    /// The complete requests that the caller has not taken. Some of them may have been reset.
    complete: VecDeque<CallHandle>,
}

#[derive(Debug)]
struct PendingRequest {
    /// The request, until [`HttpRequests::poll`] passes it to the caller.
    request: Option<HttpRequest>,
    /// Whether the body has ended or has exceeded the size limit.
    is_complete: bool,
    /// The memory accounted to the connection for the headers and the body.
    accounted_bytes: usize,
    /// The length of the body when its progress was last checked.
    checked_len: usize,
    upload: Upload,
    /// Whether the stream has had a turn since the last part of the response was sent.
    is_writable: bool,
    /// The task that produces the response. It is woken by a turn and by the end of the request.
    task: Option<Waker>,
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        if let Some(task) = self.task.take() {
            task.wake();
        }
    }
}

impl HttpRequests {
    /// Adds a request whose headers have arrived. `is_complete` is true if it has no body.
    pub(super) fn begin(
        &mut self,
        now: Instant,
        request: HttpRequest,
        is_complete: bool,
        http: &mut Http2Connection,
    ) {
        let (call, accounted_bytes) = (request.call, request.header_bytes());
        http.account_memory(accounted_bytes, 0);
        let request = Some(request);
        let pending = PendingRequest {
            request,
            is_complete,
            accounted_bytes,
            checked_len: 0,
            upload: Upload::new(now),
            is_writable: true,
            task: None,
        };
        self.pending.insert(call.to_u64(), pending);
        if is_complete {
            self.complete.push_back(call);
        }
    }

    /// Appends `payload` to the body of a request. Once the body exceeds `len_max` bytes, the request is
    /// treated as complete so that the caller can reject it.
    pub(super) fn on_data(
        &mut self,
        now: Instant,
        call: CallHandle,
        payload: &[u8],
        is_end: bool,
        len_max: usize,
        http: &mut Http2Connection,
    ) {
        let Some(pending) = self.pending.get_mut(&call.to_u64()) else { return };
        let Some(request) = pending.request.as_mut().filter(|_| !pending.is_complete) else { return };
        if !payload.is_empty() {
            pending.upload.advanced_at = now;
        }
        let capacity = request.body.capacity();
        request.body.extend_from_slice(payload);
        let added = request.body.capacity() - capacity;
        http.account_memory(added, 0);
        pending.accounted_bytes += added;
        pending.is_complete = is_end || request.body.len() > len_max;
        if pending.is_complete {
            self.complete.push_back(call);
        }
    }

    /// Returns the memory that is accounted for a request in bytes, or `None` if it has ended.
    pub(super) fn memory_bytes(&self, call: CallHandle) -> Option<usize> {
        self.pending.get(&call.to_u64()).map(|pending| pending.accounted_bytes)
    }

    /// Returns the progress of a body that has not ended, and the memory of its request in bytes.
    pub(super) fn upload(&self, call: CallHandle) -> Option<(Upload, usize)> {
        let pending = self.pending.get(&call.to_u64()).filter(|pending| !pending.is_complete)?;
        Some((pending.upload, pending.accounted_bytes))
    }

    /// Returns whether the body of a request has not ended.
    pub(super) fn is_incomplete(&self, call: CallHandle) -> bool {
        self.pending.get(&call.to_u64()).is_some_and(|pending| !pending.is_complete)
    }

    /// Returns whether the body of a request has made progress since the previous call of this method, or
    /// `None` if no more of it is expected.
    pub(super) fn take_progress(&mut self, call: CallHandle) -> Option<bool> {
        let pending = self.pending.get_mut(&call.to_u64()).filter(|pending| !pending.is_complete)?;
        let len = pending.request.as_ref()?.body.len();
        let before = std::mem::replace(&mut pending.checked_len, len);
        Some(len >= before + MESSAGE_PROGRESS_BYTES_MIN)
    }

    /// Takes the next complete request. From now on, the caller accounts for its body.
    pub(super) fn poll(&mut self, http: &mut Http2Connection) -> Option<HttpRequest> {
        loop {
            let call = self.complete.pop_front()?;
            let Some(pending) = self.pending.get_mut(&call.to_u64()) else { continue };
            let request = pending.request.take().expect("a request is completed only once");
            pending.accounted_bytes -= request.body.capacity();
            http.account_memory(0, request.body.capacity());
            return Some(request);
        }
    }

    /// Sends a part of a response, and asks for a turn for the next one.
    pub(super) fn send(&mut self, call: CallHandle, part: &[u8], http: &mut Http2Connection) {
        let Some(pending) = self.pending.get_mut(&call.to_u64()) else { return };
        http.send_data(call.0, |out| out.extend_from_slice(part));
        pending.is_writable = http.send_capacity(call.0) > 0;
        if !pending.is_writable {
            http.want_writable(call.0);
        }
    }

    /// Lets the task of a request send the next part of its response.
    pub(super) fn on_turn(&mut self, call: CallHandle) {
        let Some(pending) = self.pending.get_mut(&call.to_u64()) else { return };
        pending.is_writable = true;
        if let Some(task) = pending.task.take() {
            task.wake();
        }
    }

    /// See [`Server::poll_http_writable`](super::Server::poll_http_writable).
    pub(super) fn poll_writable(&mut self, call: CallHandle, context: &mut Context<'_>) -> Poll<bool> {
        let Some(pending) = self.pending.get_mut(&call.to_u64()) else { return Poll::Ready(false) };
        pending.task = Some(context.waker().clone());
        if pending.is_writable { Poll::Ready(true) } else { Poll::Pending }
    }

    /// Removes a request, releases the memory accounted for it, and wakes its task.
    pub(super) fn end(&mut self, call: CallHandle, http: &mut Http2Connection) {
        if let Some(pending) = self.pending.remove(&call.to_u64()) {
            http.account_memory(0, pending.accounted_bytes);
        }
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
