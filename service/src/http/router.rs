//! Passes a request to the status endpoints, the JSON gateway or the other endpoints, over HTTP/1 and HTTP/2
//! alike.
//!
//! [`respond`] is the only way to an endpoint. It needs the [`RequestCall`] of the request, so a new endpoint
//! is charged to its client without doing anything itself.

use net::grpc::{LocalCall, Status, gzip};

use super::access::AccessPolicy;
use super::charge::RequestCall;
use super::endpoints::{Port, Probe, Reply, Request, Response};
use super::gateway::{self, GatewayResponse, Host};
use super::join::{self, JOIN_PATH};
use super::path;
use super::serve::HttpBackend;
use super::status::{self, StatusRequest};

/// The body of a request, which an endpoint may read once.
pub(super) trait RequestBody {
    /// Reads the body of a gateway request and charges it to `call`. Fails if it exceeds `len_max` bytes.
    async fn read(&mut self, len_max: usize, call: &LocalCall) -> Result<Vec<u8>, Status>;

    /// Reads a body whose memory is too small to be charged. Returns `None` if it exceeds `len_max` bytes or
    /// the connection breaks.
    async fn read_small(&mut self, len_max: usize, call: &RequestCall) -> Option<Vec<u8>>;
}

/// The complete body of an HTTP/2 request. It is charged to `request` until the gateway reads it.
pub(super) struct Http2Body<'a> {
    pub text: Vec<u8>,
    pub request: &'a RequestCall,
}

impl RequestBody for Http2Body<'_> {
    async fn read(&mut self, len_max: usize, _: &LocalCall) -> Result<Vec<u8>, Status> {
        gateway::check_body_len(self.text.len(), len_max)?;
        self.request.local().charge_input(0);
        Ok(std::mem::take(&mut self.text))
    }

    async fn read_small(&mut self, len_max: usize, _: &RequestCall) -> Option<Vec<u8>> {
        if self.text.len() > len_max {
            return None;
        }
        Some(std::mem::take(&mut self.text))
    }
}

/// Runs the endpoint that `request` names. `header` looks up a request header by its lowercase name.
pub(super) async fn respond<'h, N: HttpBackend>(
    call: &RequestCall,
    request: &Request<'_>,
    header: impl Fn(&'static str) -> Option<&'h [u8]>,
    body: &mut impl RequestBody,
    port: &Port,
    backend: &N,
) -> GatewayResponse<N::Host> {
    let host = backend.host();
    if let Some(request) = StatusRequest::new(request, port) {
        let body = async || body.read_small(status::BODY_BYTES_MAX, call).await;
        let respond = async || request.respond(call, header, body, backend.status(), &host).await;
        return call.run(async || GatewayResponse::Complete(respond().await)).await;
    }
    if *port == Port::Peer && request.path == JOIN_PATH {
        let mut respond = async || {
            let body = body.read_small(join::BODY_BYTES_MAX, call).await;
            join::respond(request, header("content-type"), body, |join| backend.join(join))
        };
        return call.run(async || GatewayResponse::Complete(respond().await)).await;
    }
    let Some((access, len_max)) = gateway_access(request, port, backend.gateway_len_max()) else {
        let respond = async || call_endpoint(call, request, port, backend).await;
        return call.run(async || GatewayResponse::Complete(respond().await)).await;
    };
    let request = Request { path: &path::decode(request.path), ..*request };
    let body = async |grpc_call: &LocalCall| body.read(len_max, grpc_call).await;
    call.run(async || call_gateway(&request, access, header, body, &host).await).await
}

/// Returns the access policy and the body size limit if the gateway is enabled and should handle this
/// request.
pub(super) fn gateway_access<'a>(
    request: &Request<'_>,
    port: &'a Port,
    len_max: Option<usize>,
) -> Option<(&'a AccessPolicy, usize)> {
    let Port::Client(access, _) = port else { return None };
    let is_gateway_path =
        path::clean(request.path).is_none() && gateway::path_of(&path::decode(request.path)).is_some();
    let is_gateway_request = request.method != "OPTIONS" && is_gateway_path;
    Some((access, len_max.filter(|_| is_gateway_request)?))
}

/// Applies the access policy to a gateway request, whose path has been decoded, and runs it.
async fn call_gateway<'a, H: Host>(
    request: &Request<'_>,
    access: &AccessPolicy,
    header: impl Fn(&'static str) -> Option<&'a [u8]>,
    body: impl AsyncFnOnce(&LocalCall) -> Result<Vec<u8>, Status>,
    host: &H,
) -> GatewayResponse<H> {
    if let Err(response) = access.check_host(request.host).and_then(|()| access.check_origin(request)) {
        return GatewayResponse::Complete(response);
    }
    let cors = access.cors(request.initiator);
    let path = gateway::path_of(request.path).expect("the caller checked that this is a gateway path");
    match gateway::respond(request.method, path, header, body, host).await {
        GatewayResponse::Complete(response) => GatewayResponse::Complete(response.with_cors(cors)),
        GatewayResponse::Large(response, call) => GatewayResponse::Large(response.with_cors(cors), call),
        GatewayResponse::Streamed(head, lines) => GatewayResponse::Streamed(head.with_cors(cors), lines),
        withheld @ GatewayResponse::Withheld(_) => withheld,
    }
}

/// Handles a request that is not for the gateway or the status endpoints, performing a linearizable read if
/// the endpoint needs one.
async fn call_endpoint(
    call: &RequestCall,
    request: &Request<'_>,
    port: &Port,
    backend: &impl HttpBackend,
) -> Response {
    let path = path::decode(request.path);
    let response = match backend.probe(&path).await {
        Err(error) => Response::text(503, &error.to_string()),
        Ok(probe) => match port.respond(request, &probe) {
            Reply::Done(response) => response,
            Reply::NeedsRead(pending) if let Some(error) = probe.unready_reason() => {
                pending.resume(Err(error), &probe)
            }
            Reply::NeedsRead(pending) => pending.resume(backend.linearizable_read().await, &probe),
            Reply::NeedsMetrics(head) => {
                let host = backend.host();
                let thread = match call.admit_scrape(&host).await {
                    Ok(thread) => thread,
                    Err(status) => return gateway::call_error_response(&status),
                };
                let (render, is_compressed) = (probe.metrics(), request.prefers_gzip());
                let complete = move || with_metrics(head, render(), is_compressed);
                host.run_on(thread, complete).await
            }
        },
    };
    backend.on_response(&path, response.status);
    response
}

/// Completes the response of `/metrics` with its `text`.
fn with_metrics(mut response: Response, text: String, is_compressed: bool) -> Response {
    if !is_compressed {
        return Response { body: text.into_bytes(), ..response };
    }
    gzip::deflate(text.as_bytes(), &mut response.body);
    response.with("content-encoding", "gzip")
}
