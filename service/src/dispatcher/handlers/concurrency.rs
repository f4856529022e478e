//! Hands Lock and Election calls to the event loop, and sends their responses.
//!
//! The dispatcher does not serve these calls itself. The event loop runs
//! [`concurrency::serve`](crate::concurrency::serve) for each one, which acts as a client of this server.

use bytes::Bytes;
use net::grpc::Status;

use crate::api::route::Method;
use crate::concurrency::cancel::{CancelGuard, CancelToken};
use crate::dispatcher::authn::Caller;
use crate::dispatcher::dispatch::HandlerResult;
use crate::dispatcher::streams::StreamAction;
use crate::dispatcher::{CallContext, CallKey, CallState, Dispatcher};

/// The memory charged for the task that serves a call and for its own local calls, in bytes.
const TASK_BYTES: usize = 4 << 10;

/// Number of copies of the request that are charged. The name of a lock or an election is repeated in several
/// keys and ranges of the task's own requests.
const REQUEST_COPIES: usize = 16;

/// A Lock or Election call that the event loop must run with [`serve`](crate::concurrency::serve).
#[derive(Debug)]
pub struct ConcurrencyCall {
    call_key: CallKey,
    /// The method that was called.
    pub method: Method,
    /// The encoded request.
    pub message: Bytes,
    /// The name of the authenticated user, or `None` if the caller is anonymous.
    pub user: Option<String>,
    /// Signals that the client has cancelled the call or disconnected.
    pub cancel: CancelToken,
}

impl Dispatcher {
    /// Queues a Lock or Election call for the event loop.
    pub(in crate::dispatcher) fn begin_concurrency_call(
        &mut self,
        context: &CallContext,
        method: Method,
        message: &[u8],
    ) -> HandlerResult {
        let CallContext { call_key, .. } = *context;
        let guard = CancelGuard::default();
        let message = Bytes::copy_from_slice(message);
        let task_bytes = TASK_BYTES + REQUEST_COPIES * message.len();
        let user = match &context.caller {
            Caller::Anonymous | Caller::Member => None,
            Caller::User(name, _) => Some(name.clone()),
        };
        self.concurrency_calls.push_back(ConcurrencyCall {
            call_key,
            method,
            message,
            user,
            cancel: guard.token(),
        });
        self.calls.insert(call_key, CallState::Concurrency { task_bytes, _guard: guard });
        HandlerResult::Pending
    }

    /// Returns the next Lock or Election call to run.
    pub fn poll_concurrency_call(&mut self) -> Option<ConcurrencyCall> {
        self.concurrency_calls.pop_front()
    }

    /// Sends an encoded response message for a Lock or Election call. `Observe` sends any number of them.
    pub fn send_concurrency_response(&mut self, call: &ConcurrencyCall, message: &[u8]) {
        self.with_open_call(call.call_key, |dispatcher, server| {
            dispatcher.apply_action(call.call_key, StreamAction::Message(message.to_vec()), server);
        });
    }

    /// Ends a Lock or Election call with the status that corresponds to `outcome`.
    pub fn end_concurrency_call(&mut self, call: &ConcurrencyCall, outcome: Result<(), Status>) {
        let status = outcome.map_or_else(|status| status, |()| Status::OK);
        self.end_call(call.call_key, &status);
    }
}
