//! The dispatcher's interface to the [audit log](crate::audit), and the step that starts the record of a call.

use core::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use engine::error::ApiError;
use engine::membership::MemberChange;
use engine::membership::join::JoinRequest;
use engine::replica::view::ReadStore;
use net::grpc::{Event, LocalCall, Status};

use super::Dispatcher;
use super::runner::CallRunner;
use crate::audit::{AuditLog, AuditedCall, Auditor};
use crate::authn::{AuthnResult, Credentials};
use crate::connections::LocalCaller;
use crate::ids::{CallKey, ConnId, Source};
use crate::route::{Method, ROUTES};

impl Dispatcher {
    /// Reports all further calls to `log`. The dispatchers of all threads must do so, or none.
    pub fn start_auditing(&mut self, log: Arc<dyn AuditLog>) {
        self.open.resources.auditor = Some(Box::new(Auditor::new(log)));
    }

    /// Writes the lines of the audited calls that are still open, because the process is about to exit.
    pub fn audit_open_calls(&mut self) {
        if let Some(auditor) = &mut self.open.resources.auditor {
            auditor.end_all();
        }
    }

    /// Opens a [local call](crate::Connections::call_local) for an HTTP request. `common_name` is that of the
    /// client's certificate. It appears in the audit log, but does not authenticate the call.
    ///
    /// # Errors
    ///
    /// Returns `Unimplemented` if there is no method at `path`.
    pub fn call_for_http(
        &mut self,
        now: Instant,
        path: &str,
        caller: LocalCaller,
        common_name: Option<&str>,
    ) -> Result<LocalCall, Status> {
        let (conn, call) = self.open.connections.open_local(now, path, caller)?;
        if let Some(auditor) = &mut self.open.resources.auditor {
            auditor.on_http_call(conn, common_name);
        }
        Ok(call)
    }

    /// Reports the `result` of a `change` that was proposed for a join, or that the `request` was refused without one.
    pub fn audit_join(
        &self,
        remote: Option<SocketAddr>,
        common_name: Option<&str>,
        request: &JoinRequest,
        change: Option<&MemberChange>,
        result: Result<(), ApiError>,
    ) {
        let Some(auditor) = &self.open.resources.auditor else { return };
        let method = match change {
            Some(MemberChange::Add(_)) => "/join/add",
            Some(MemberChange::Remove(_)) => "/join/remove",
            Some(MemberChange::Promote(_)) => "/join/promote",
            _ => "/join",
        };
        let mut audited = auditor.begin(None, method, remote, common_name);
        audited.set_join(change.map(MemberChange::id), &request.peer_urls);
        audited.finish(result.map_err(|error| error.text()));
    }

    /// Reports that a request for a status endpoint has failed [`Dispatcher::check_root`] with `error`.
    pub fn audit_status_request(
        &mut self,
        now: Instant,
        remote: Option<SocketAddr>,
        token: Option<&[u8]>,
        common_name: Option<&str>,
        error: ApiError,
        store: &impl ReadStore,
    ) {
        let Some(auditor) = &self.open.resources.auditor else { return };
        let mut audited = auditor.begin(None, "/status", remote, common_name);
        if !self.is_suspended {
            let credentials = Credentials::from_parts(token, common_name);
            let identified = self.authn.authenticate(now, Method::Status, &credentials, &self.config, store);
            name_caller(&mut audited, identified, store);
        }
        audited.finish(Err(error.text()));
    }
}

impl CallRunner<'_> {
    /// Starts a record if `event` begins a call.
    #[cold]
    pub(super) fn audit_event(
        &mut self,
        now: Instant,
        conn: ConnId,
        source: &Source,
        common_name: Option<&Arc<str>>,
        event: &Event<'_>,
        store: &impl ReadStore,
    ) {
        let (call, id, metadata, message) = match *event {
            Event::Request { call, method, metadata, message } => (call, method, metadata, message),
            Event::Call { call, method, metadata } => (call, method, metadata, &[][..]),
            Event::Message { .. } | Event::HalfClosed { .. } | Event::Cancelled { .. } => return,
        };
        let Some(auditor) = &mut self.resources.auditor else { return };
        let (route, credentials) =
            (&ROUTES[usize::from(id.0)], Credentials::from_call(false, common_name, metadata));
        let mut audited = auditor.begin(Some(conn), route.path, source.remote, common_name.map(Arc::as_ref));
        audited.set_request(route.method, message, self.config.txn_ops_max);
        // The call may be rejected or cancelled before it is authenticated for its handler.
        if !self.is_suspended {
            let identified = self.authn.authenticate(now, route.method, &credentials, self.config, store);
            name_caller(&mut audited, identified, store);
        }
        auditor.insert(CallKey { conn, call }, Box::new(audited));
    }
}

/// Records the caller if that has been `identified` without waiting.
fn name_caller(audited: &mut AuditedCall, identified: Result<AuthnResult, ApiError>, store: &impl ReadStore) {
    if let Ok(AuthnResult::Resolved(caller)) = identified {
        audited.set_caller(&caller, store.auth());
    }
}
