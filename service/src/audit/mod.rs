//! Decides which calls are in the audit log, and what it says about them. The server formats and writes the lines.
//!
//! While auditing is on, the dispatcher starts a record for every call of a client, before any check or handler,
//! because every call can be denied. The record has one owner at a time, and moves to the replica thread with a
//! forwarded call. The line is written when the record is dropped. A call therefore cannot have two outcomes, and one
//! that ends in any way without a response has a line with an unknown outcome. A call that can wait indefinitely
//! after it has had an effect also has an earlier line, which is [pending](CallOutcome::Pending).
//!
//! A record ends when the response *begins*, so a client cannot delay its line by reading slowly. The steps of
//! locks and elections, and the member's own calls, have no records.

mod call;
mod peer_urls;
mod record;
mod request;

use core::net::SocketAddr;
use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use std::sync::Arc;

use net::grpc::{Code, Status};

use crate::ids::{CallKey, ConnId};
use crate::rpc::Reply;
pub(crate) use call::AuditedCall;
pub use record::{AuditRecord, CallOutcome, Category, ClientText, KeyUse, TEXT_BYTES_MAX};
pub use request::AuditedPrefixes;

/// The destination of the records of all threads.
pub trait AuditLog: Debug + Send + Sync {
    /// Returns the prefixes under which reads and writes are audited.
    fn prefixes(&self) -> &AuditedPrefixes;

    /// Queues one line. It is called on an event loop, and must not block.
    fn write(&self, record: &AuditRecord);
}

/// The records of the open calls of one thread.
///
/// The methods are marked cold to keep them out of the request path of a member that has no audit log.
#[derive(Debug)]
pub(crate) struct Auditor {
    log: Arc<dyn AuditLog>,
    /// The records by [`CallKey::map_key`].
    calls: BTreeMap<(u64, u64), Box<AuditedCall>>,
    /// The local calls of HTTP requests, each with the common name of its client's certificate.
    http_calls: HashMap<ConnId, Option<ClientText>>,
}

impl Auditor {
    pub(crate) fn new(log: Arc<dyn AuditLog>) -> Auditor {
        Auditor { log, calls: BTreeMap::new(), http_calls: HashMap::new() }
    }

    /// Notes that the local call `conn` serves an HTTP request.
    pub(crate) fn on_http_call(&mut self, conn: ConnId, common_name: Option<&str>) {
        self.http_calls.insert(conn, common_name.map(ClientText::new));
    }

    /// Returns a new record for a request on `conn`, which is `None` for an HTTP request that makes no call.
    pub(crate) fn begin(
        &self,
        conn: Option<ConnId>,
        method: &'static str,
        remote: Option<SocketAddr>,
        common_name: Option<&str>,
    ) -> AuditedCall {
        let http_call = conn.and_then(|conn| self.http_calls.get(&conn));
        let certificate = http_call.cloned().unwrap_or_else(|| common_name.map(ClientText::new));
        let is_http = conn.is_none() || http_call.is_some();
        AuditedCall::new(
            &self.log,
            AuditRecord { method, certificate, remote, is_http, ..Default::default() },
        )
    }

    /// Keeps a record until its call ends.
    #[cold]
    pub(crate) fn insert(&mut self, call_key: CallKey, call: Box<AuditedCall>) {
        let replaced = self.calls.insert(call_key.map_key(), call);
        assert!(replaced.is_none(), "{call_key:?} has begun twice");
    }

    /// Returns the record of a call, unless it has none or that has ended.
    #[cold]
    pub(crate) fn get(&mut self, call_key: CallKey) -> Option<&mut AuditedCall> {
        self.calls.get_mut(&call_key.map_key()).map(Box::as_mut)
    }

    /// Returns the memory that the record of a call holds, in bytes.
    #[cold]
    pub(crate) fn memory_bytes(&self, call_key: CallKey) -> usize {
        self.calls.get(&call_key.map_key()).map_or(0, |call| call.memory_bytes())
    }

    /// Removes the record of a call.
    #[cold]
    pub(crate) fn take(&mut self, call_key: CallKey) -> Option<Box<AuditedCall>> {
        self.calls.remove(&call_key.map_key())
    }

    /// Writes the pending line of a call that may wait for long, unless the call has one or is not audited.
    #[cold]
    pub(crate) fn on_pending(&mut self, call_key: CallKey) {
        if let Some(call) = self.get(call_key) {
            call.write_pending();
        }
    }

    /// Ends the record of a call whose response begins.
    #[cold]
    pub(crate) fn on_reply(&mut self, call_key: CallKey, reply: &Reply) {
        if let Some(call) = self.take(call_key) {
            call.reply(reply);
        }
    }

    /// Ends the record of a call with `status`.
    #[cold]
    pub(crate) fn on_status(&mut self, call_key: CallKey, status: &Status) {
        if let Some(call) = self.take(call_key) {
            call.finish(if status.code == Code::Ok { Ok(()) } else { Err(&status.message) });
        }
    }

    /// Ends the records of a closed connection with an unknown outcome.
    #[cold]
    pub(crate) fn on_closed(&mut self, conn: ConnId) {
        self.http_calls.remove(&conn);
        let conn = conn.0.to_u64();
        self.calls.extract_if((conn, 0)..=(conn, u64::MAX), |_, _| true).for_each(drop);
    }

    /// Ends all records with an unknown outcome.
    pub(crate) fn end_all(&mut self) {
        self.calls.clear();
    }
}
