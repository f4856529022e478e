//! Charges HTTP requests to their clients, for memory and for work.
//!
//! The dispatcher shares the event loop and the memory between *connections*, and a [`LocalCall`] is one.
//! Every HTTP request therefore opens a [`RequestCall`], which calls no method and only carries
//! charges. The router runs no endpoint without that value, and a request gets it only in its client's turn.
//!
//! The gRPC call of a gateway request or a WebSocket is a second local call, to which the messages are
//! charged.

use std::future::poll_fn;

use net::grpc::{LocalCall, Status};

use super::gateway::{self, GatewayResponse, Host};
use crate::limits::memory::is_scrape;

/// The fixed cost of a request, in units of work. It includes a remainder that a [`WorkMeter`] has not
/// charged.
const REQUEST_UNITS: usize = 512;

/// The number of bytes of a request line and headers that take one unit of work.
const HEAD_BYTES_PER_UNIT: usize = 16;

/// The memory charged for the task that serves a request, in bytes.
const TASK_BYTES: usize = 4 << 10;

/// The cost of collecting the member's figures for `/metrics` or `/status/data` on the event loop, in units
/// of work.
const REPORT_UNITS: u32 = 4 << 10;

/// The memory that is charged for one scrape while it is rendered, in bytes. It covers the
/// gathered series, their text and its compression.
const SCRAPE_BYTES: usize = 2 << 20;

/// A response body of at most this many bytes is handed to the connection at once.
const UNCHARGED_BODY_LEN_MAX: usize = 16 << 10;

/// The fixed cost of receiving a chunk of a body or a frame of a WebSocket, in units of work.
const FRAME_UNITS: usize = 8;

/// The local call to which one HTTP request is charged.
#[derive(Debug)]
pub(super) struct RequestCall {
    call: LocalCall,
    /// The memory charged for the task and for copies of the request's target, in bytes.
    base_bytes: usize,
}

impl RequestCall {
    /// Charges a request for `target` whose line and headers have `head_len` bytes, and waits for the turn of its client.
    /// `body_bytes` is the memory of a body that has already arrived.
    ///
    /// # Errors
    ///
    /// Fails if the request is evicted in the meantime.
    pub(super) async fn admit(
        host: &impl Host,
        target: &str,
        head_len: usize,
        body_bytes: usize,
    ) -> Result<RequestCall, Status> {
        let call = host.open_request();
        if is_scrape(target) && body_bytes == 0 {
            call.mark_scrape();
        }
        let base_bytes = TASK_BYTES + head_len;
        call.charge(base_bytes);
        call.charge_input(body_bytes);
        call.charge_work(saturate(REQUEST_UNITS + head_len / HEAD_BYTES_PER_UNIT));
        wait_for_turn(&call).await?;
        Ok(RequestCall { call, base_bytes })
    }

    /// Returns the call, for further charges of work.
    pub(super) fn local(&self) -> &LocalCall {
        &self.call
    }

    /// Runs an endpoint, which is suspended whenever one of its charges has not been admitted yet. If the
    /// request is evicted, the endpoint is cancelled and the response has status 429.
    pub(super) async fn run<H: Host>(
        &self,
        endpoint: impl AsyncFnOnce() -> GatewayResponse<H>,
    ) -> GatewayResponse<H> {
        // The box keeps the state of the endpoints out of idle connections.
        let response = self.call.unless_evicted(Box::pin(endpoint())).await;
        response.unwrap_or_else(|status| GatewayResponse::Complete(gateway::call_error_response(&status)))
    }

    /// Waits until the endpoint may collect the member's figures. Fails if the request is evicted in the
    /// meantime.
    pub(super) async fn admit_report(&self) -> Result<(), Status> {
        self.call.charge_work(REPORT_UNITS);
        wait_for_turn(&self.call).await
    }

    /// Waits until the endpoint may render the metrics, and returns the thread for that. A waiting scrape holds little memory.
    ///
    /// # Errors
    ///
    /// Fails if the request is evicted in the meantime.
    pub(super) async fn admit_scrape<H: Host>(&self, host: &H) -> Result<H::Thread, Status> {
        let thread = host.wait_for_thread(&self.call).await;
        // A flood of scrapes may have displaced this one from the exempt ones while it waited.
        self.call.mark_scrape();
        self.call.charge(self.base_bytes + SCRAPE_BYTES);
        self.admit_report().await?;
        Ok(thread)
    }

    /// Charges the body of `response` until it has been written, unless it is small or belongs to a gRPC
    /// call.
    pub(super) fn finish<H: Host>(self, response: GatewayResponse<H>) -> GatewayResponse<H> {
        match response {
            GatewayResponse::Complete(mut response) if response.body.len() > UNCHARGED_BODY_LEN_MAX => {
                response.body.shrink_to_fit();
                self.call.charge_input(0);
                self.call.charge(self.base_bytes + response.body.len());
                GatewayResponse::Large(response, self.call)
            }
            response => response,
        }
    }
}

/// Adds up small amounts of work, so that their client need not wait for a turn after each of them.
#[derive(Debug, Default)]
pub(super) struct WorkMeter {
    units: usize,
}

impl WorkMeter {
    /// Records `units` of work, and charges the sum to `call` once it is as much as that of a request. The
    /// caller must wait for [`LocalCall::poll_charged`] before it does more.
    pub(super) fn add(&mut self, call: &LocalCall, units: usize) {
        self.units += units;
        if self.units >= REQUEST_UNITS {
            call.charge_work(saturate(std::mem::take(&mut self.units)));
        }
    }

    /// Works like [`WorkMeter::add`] for receiving a chunk or a frame of `len` bytes.
    pub(super) fn add_received(&mut self, call: &LocalCall, len: usize) {
        self.add(call, FRAME_UNITS + len / storage::sched::BYTES_PER_UNIT);
    }
}

fn saturate(units: usize) -> u32 {
    u32::try_from(units).unwrap_or(u32::MAX)
}

/// Waits until the charges of `call` have been admitted. Fails if the call is evicted.
pub(super) async fn wait_for_turn(call: &LocalCall) -> Result<(), Status> {
    poll_fn(|context| call.poll_charged(context)).await
}
