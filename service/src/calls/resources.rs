//! Everything that one thread holds for its open calls, apart from their connections.
//!
//! [`CallResources::release`] is the only way in which a call that ends early loses its state, whether the client
//! cancelled it, its deadline passed, its connection closed or the server ended it. Nothing here can reach the table of
//! connections, so all of it may be used while a connection is borrowed.

use net::grpc::Status;

use crate::audit::{AuditedCall, Auditor};
use crate::authn::{Credentials, Identity};
use crate::calls::leader_check::LeaderCheck;
use crate::calls::table::{CallState, Calls};
use crate::config::Config;
use crate::connections::Transport;
use crate::forward::{CallHead, ForwardedCall, ForwardedIdentity, Forwarder};
use crate::ids::{CallKey, ConnId};
use crate::watch::Watches;

/// The components that hold something for open calls. Each of them has private state, and none of them calls
/// another.
#[derive(Debug)]
pub(crate) struct CallResources {
    pub calls: Calls,
    pub watches: Watches,
    /// Forwards calls to the replica thread. `None` on the replica thread itself.
    pub forwarder: Option<Forwarder>,
    pub leader_check: LeaderCheck,
    /// `None` if the member has no audit log.
    pub auditor: Option<Box<Auditor>>,
}

impl CallResources {
    pub(super) fn new(config: &Config) -> CallResources {
        CallResources {
            calls: Calls::default(),
            watches: Watches::new(config),
            forwarder: None,
            leader_check: LeaderCheck::default(),
            auditor: None,
        }
    }

    /// Returns the audit record of a call, if it has one.
    #[inline]
    pub(crate) fn audited(&mut self, call_key: CallKey) -> Option<&mut AuditedCall> {
        self.auditor.as_mut()?.get(call_key)
    }

    /// Ends the audit record of a call with `status`, if it has one.
    pub(crate) fn audit_status(&mut self, call_key: CallKey, status: &Status) {
        if let Some(auditor) = &mut self.auditor {
            auditor.on_status(call_key, status);
        }
    }

    /// Releases everything that is held for a call that has ended or is about to end.
    pub(crate) fn release(&mut self, call_key: CallKey) {
        if let Some(auditor) = &mut self.auditor {
            drop(auditor.take(call_key));
        }
        match self.calls.take(call_key) {
            Some(CallState::Watch(call)) => self.watches.close(&call),
            Some(CallState::Forwarded(call)) => self.forwarder().cancel(call),
            // The other states own all of their resources, which are released when they are dropped.
            _ => {}
        }
    }

    /// Releases the calls that `server`, the transport of `conn`, has aborted and not reported yet.
    #[inline]
    pub(super) fn release_aborted(&mut self, conn: ConnId, server: &mut Transport) {
        while let Some(call) = server.poll_cancelled() {
            self.release(CallKey { conn, call });
        }
    }

    /// Releases all calls of a connection that has been removed.
    pub(super) fn release_connection(&mut self, conn: ConnId) {
        if let Some(auditor) = &mut self.auditor {
            auditor.on_closed(conn);
        }
        self.calls.calls_of(conn).into_iter().for_each(|call_key| self.release(call_key));
    }

    /// Forwards a new call to the replica thread. `request` is its only message and whether that has been
    /// validated, or `None` if the call has a request stream.
    pub(crate) fn forward(
        &mut self,
        call_key: CallKey,
        mut head: CallHead,
        identity: Identity,
        request: Option<(&[u8], bool)>,
    ) {
        if let Some((caller, _)) = &identity.authenticated {
            head.source.client = caller.client(head.source.client);
        }
        if identity.credentials != Credentials::default() || self.auditor.is_some() {
            let Identity { credentials, authenticated } = identity;
            let audited = self.auditor.as_mut().and_then(|auditor| auditor.take(call_key));
            head.identity = Some(Box::new(ForwardedIdentity { credentials, authenticated, audited }));
        }
        let call = self.forwarder().begin(call_key, head, request);
        self.calls.insert(call_key, CallState::Forwarded(call));
    }

    /// Returns whether this is a frontend thread whose requests the replica thread does not take fast enough.
    pub(crate) fn is_congested(&self) -> bool {
        self.forwarder.as_ref().is_some_and(Forwarder::is_congested)
    }

    /// Returns the forwarder and the forwarded call of a client's call, or `None` if it is not forwarded.
    #[inline]
    pub(crate) fn forwarded(&mut self, call_key: CallKey) -> Option<(&mut Forwarder, ForwardedCall)> {
        let forwarder = self.forwarder.as_mut()?;
        match self.calls.get(call_key)? {
            CallState::Forwarded(call) => Some((forwarder, *call)),
            _ => None,
        }
    }

    pub(super) fn forwarder(&mut self) -> &mut Forwarder {
        self.forwarder.as_mut().expect("only a frontend thread has forwarded calls")
    }
}
