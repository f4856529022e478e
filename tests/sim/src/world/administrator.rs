//! A simulated administrator that changes users and roles while the clients run. One in three runs has one.
//!
//! It proposes its requests directly to the replica, with password hashes that it has chosen itself. The
//! checker can therefore predict the stored users exactly.

use engine::apply::ApplyResult;
use engine::auth::AuthRequest;
use engine::replica::CallId;
use engine::request::Write;
use storage::disk::pcg::Pcg;

use super::{RunError, World};
use crate::auth_checker;

/// The first call ID of the administrator. Its IDs end where those of membership changes begin.
const FIRST_CALL: u64 = 1 << 60;

/// On average, the administrator sends one request per this many client calls.
const REQUEST_ONE_IN: u64 = 12;

/// The state of the administrator, which has at most one request in flight.
#[derive(Clone, Debug)]
pub(super) struct Administrator {
    /// A separate generator, so that the administrator's choices do not shift the other random draws.
    rng: Pcg,
    /// Whether the run has an administrator.
    pub enabled: bool,
    /// The node that is handling the request in flight, if any.
    pending_node: Option<usize>,
    /// Whether the administrator has ever asked for auth to be enabled.
    pub may_have_enabled_auth: bool,
}

impl Administrator {
    /// Creates the administrator, which is enabled for one in three seeds.
    pub(super) fn new(seed: u64) -> Administrator {
        let mut rng = Pcg::new(seed ^ 0xad31);
        Administrator { enabled: rng.one_in(3), pending_node: None, may_have_enabled_auth: false, rng }
    }

    /// Returns whether no request is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.pending_node.is_none()
    }

    /// Stops waiting for a response from `node`, whose process has exited.
    pub(super) fn on_exit(&mut self, node: usize) {
        self.pending_node = self.pending_node.filter(|pending| *pending != node);
    }
}

impl World {
    /// Occasionally sends a random auth request to the selected node.
    pub(super) fn maybe_send_auth_request(&mut self) -> Result<(), RunError> {
        let is_open = !self.process().is_closed();
        let Administrator { rng, enabled, pending_node, .. } = &mut self.administrator;
        let may_send = *enabled && is_open && pending_node.is_none() && self.checker.auth.can_track_more();
        if !may_send || !rng.one_in(REQUEST_ONE_IN) {
            return Ok(());
        }
        let request = auth_checker::random_request(rng);
        self.send_auth_request(request)
    }

    /// Returns whether the administrator's last request has its response.
    pub fn is_administrator_idle(&self) -> bool {
        self.administrator.is_idle()
    }

    /// Sends `request` to the selected node. The administrator must be idle.
    ///
    /// # Errors
    ///
    /// Returns a violation if the member rejects the request without a reason.
    pub fn send_auth_request(&mut self, request: AuthRequest<'static>) -> Result<(), RunError> {
        let Administrator { pending_node, may_have_enabled_auth, .. } = &mut self.administrator;
        *may_have_enabled_auth |= request == AuthRequest::Enable;
        *pending_node = Some(self.selected);
        let number = self.checker.auth.begin(request.clone());
        self.trace.record(format_args!("{} auth {number} {request:?}\n", self.now.as_micros()));
        let now = self.now();
        let call = CallId(FIRST_CALL + number as u64);
        match self.process().replica.writes_mut().propose(now, call, &Write::Auth(request), 0) {
            Ok(()) => Ok(()),
            Err(error) => self.on_auth_response(call, &Err(error)).map(drop),
        }
    }

    /// Handles the response if `call` belongs to the administrator, and returns whether it does.
    pub(super) fn on_auth_response(
        &mut self,
        call: CallId,
        response: &ApplyResult,
    ) -> Result<bool, RunError> {
        let first_membership_call = FIRST_CALL << 1;
        let Some(number) = call.0.checked_sub(FIRST_CALL).filter(|_| call.0 < first_membership_call) else {
            return Ok(false);
        };
        self.trace.record(format_args!("{} auth {number} {response:?}\n", self.now.as_micros()));
        self.administrator.pending_node = None;
        self.checker.auth.end(number as usize, response).map_err(RunError::Violation)?;
        Ok(true)
    }
}
