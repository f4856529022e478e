//! Passes the requests of a joining host to the replica, if that host may join, and records them in the audit log.
//!
//! The TLS handshake of the peer port has already applied the CAs, the allowed names and the revocation list.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use engine::error::ApiError;
use engine::membership::MemberChange;
use engine::membership::join::{JoinRequest, JoinResponse};
use engine::replica::Replica;
use service::http::join::JoinRefusal;

use crate::config::Config;
use crate::context::{LoopState, ThreadContext};

/// Delay between two checks of whether a change has been applied.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The settings that decide who may join.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JoinPolicy {
    verifies_peers: bool,
    clients_need_certificates: bool,
}

impl JoinPolicy {
    pub(crate) fn new(config: &Config) -> JoinPolicy {
        JoinPolicy {
            verifies_peers: config.peer_tls.self_signed.is_none() && config.peer_tls.requires_client_cert(),
            clients_need_certificates: config.client_tls.requires_client_cert(),
        }
    }
}

/// The connection on which a request has arrived.
pub(super) struct JoinCaller {
    pub remote: Option<SocketAddr>,
    /// The common name of the caller's certificate, if it has presented one.
    pub certificate: Option<String>,
}

/// Takes the next step of the join that `caller` asks for.
pub(super) fn respond(
    context: &Rc<ThreadContext<Replica>>,
    policy: JoinPolicy,
    caller: JoinCaller,
    request: &JoinRequest,
) -> Result<JoinResponse, JoinRefusal> {
    let LoopState { store: replica, dispatcher } = &mut *context.state.borrow_mut();
    let is_verified = policy.verifies_peers && caller.certificate.is_some();
    if !is_verified && (policy.clients_need_certificates || replica.auth().enabled) {
        dispatcher.audit_join(caller.remote, None, request, None, Err(ApiError::PermissionDenied));
        return Err(JoinRefusal::Unauthenticated);
    }
    if context.is_store_closed.get() || context.is_draining.get() {
        return Err(JoinRefusal::Unavailable);
    }
    let (response, change) = replica.membership_mut().on_join_request(Instant::now(), request);
    if let Some(change) = change {
        context.wake();
        context.runtime.spawn_local(audit(Rc::clone(context), caller, request.clone(), change));
    }
    Ok(response)
}

/// Waits for the outcome of a proposed `change`, and writes its line of the audit log.
async fn audit(
    context: Rc<ThreadContext<Replica>>,
    caller: JoinCaller,
    request: JoinRequest,
    change: MemberChange,
) {
    let deadline = Instant::now() + context.state.borrow().store.config().request_timeout;
    let result = loop {
        context.runtime.sleep(POLL_INTERVAL).await;
        if is_applied(&change, &context.state.borrow().store) {
            break Ok(());
        } else if Instant::now() >= deadline || context.is_draining.get() {
            break Err(ApiError::Timeout);
        }
    };
    let dispatcher = &context.state.borrow().dispatcher;
    dispatcher.audit_join(caller.remote, caller.certificate.as_deref(), &request, Some(&change), result);
}

fn is_applied(change: &MemberChange, replica: &Replica) -> bool {
    let members = replica.members();
    match change {
        MemberChange::Remove(id) => members.is_removed(*id),
        MemberChange::Promote(id) => members.get(*id).is_some_and(|member| !member.is_learner),
        added => members.get(added.id()).is_some(),
    }
}
