//! Requests that are no gRPC, on a web's port: health, version, metrics and JSON over HTTP/2, as `curl` asks for them.
//!
//! The layer above answers them like those over HTTP/1.1.

use super::call::CallId;
use crate::h2::{Connection, Reason, abuse::MEMORY_FULL};
use crate::hpack::{FieldList, FieldName};

/// Requests of a connection that may wait for an answer; more are refused.
pub const PAGES_MAX: usize = 4096;

/// A request for a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// To be named with the answer.
    pub call: CallId,
    /// `GET`, …
    pub method: String,
    /// Path and query.
    pub target: String,
    /// The host, with its port.
    pub host: String,
    /// The `origin` header, or nothing.
    pub origin: String,
    /// Headers that are for the call that it may become, in lower case.
    pub credentials: Vec<(&'static str, Vec<u8>)>,
    /// All of it, or more than anybody here may send.
    pub body: Vec<u8>,
}

impl Page {
    /// What the fields ask for. None if it is a gRPC call, by the rule of etcd's `grpcHandlerFunc`.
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

/// Those of a connection, each until it is answered.
///
/// A body that never ends costs its sender one of these places, and what the connection's ledger allows.
#[derive(Debug, Default)]
pub(super) struct Pages(Vec<Open>);

#[derive(Debug)]
struct Open {
    call: CallId,
    /// Until the layer above has it.
    page: Option<Page>,
    /// Its body has ended.
    is_whole: bool,
    /// What the ledger knows of the body.
    noted_bytes: usize,
}

impl Pages {
    /// A request has begun; without a body it `is_whole`.
    pub(super) fn begin(&mut self, page: Page, is_whole: bool, http: &mut Connection) {
        if self.0.len() == PAGES_MAX {
            return http.reset(page.call.0, Reason::RefusedStream);
        }
        self.0.push(Open { call: page.call, page: Some(page), is_whole, noted_bytes: 0 });
    }

    /// Part of a body has come. More than `len_max` is not read: the layer above will refuse it.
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

    /// Whoever asked is gone. What is being answered finds out by itself.
    pub(super) fn on_reset(&mut self, call: CallId, http: &mut Connection) {
        if self.0.iter().any(|open| open.call == call && open.page.is_some()) {
            self.end(call, http);
        }
    }

    /// The next whole one.
    pub(super) fn poll(&mut self) -> Option<Page> {
        self.0.iter_mut().find(|open| open.is_whole && open.page.is_some())?.page.take()
    }

    /// It is answered.
    pub(super) fn end(&mut self, call: CallId, http: &mut Connection) {
        let Some(at) = self.0.iter().position(|open| open.call == call) else { return };
        http.note_held(0, self.0.remove(at).noted_bytes);
    }
}

const GRPC: &[u8] = b"application/grpc";
