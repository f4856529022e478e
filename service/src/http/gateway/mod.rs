//! The JSON gateway, compatible with etcd's grpc-gateway. Each `POST` under `/v3/` is translated into a gRPC
//! call to the local server.
//!
//! The request body is read in full before the call starts, so the client of a streaming method must send all
//! of its messages at once. A streamed response has one JSON object per line and lasts as long as the call
//! does.
//!
//! The request body and large responses are charged to the call, so they count against the memory limit for
//! clients. A request that is evicted gets HTTP 429, unless its response has already started. A large
//! response that does not fit into the free memory waits for others before it is built. Conversions on
//! the event loop are charged as work.
//!
//! `paths.rs` maps URL paths to gRPC methods, and `json.rs` converts between JSON and protobuf. It uses
//! `request.rs` for requests and `transcode.rs` for responses.
//!
//! [`websocket`] serves the same paths with streaming in both directions.

mod json;
mod paths;
mod request;
mod transcode;
pub mod websocket;

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use engine::error::ApiError;
use hyper::body::Body;
use json::Method;
use net::grpc::{Code, LocalCall, Metadata, Status};
use net::h2::abuse::MESSAGE_PROGRESS_BYTES_MIN;

use super::charge::{WorkMeter, wait_for_turn};
use super::endpoints::Response;
use super::serve::RequestPhase;
use crate::error::RpcError;
pub use paths::PATHS;

/// The path prefix of the gateway.
pub(super) const ROOT: &str = "/v3/";

/// An older path prefix that etcd still serves.
const OLD_ROOT: &str = "/v3beta/";

/// Returns `path` without the gateway's prefix, or `None` if it is not a gateway path.
pub fn path_of(path: &str) -> Option<&str> {
    path.strip_prefix(ROOT).or_else(|| path.strip_prefix(OLD_ROOT))
}

/// The services that the gateway needs from the server process. Cloning must be cheap.
pub trait Host: Clone + 'static {
    /// The right to run one job on a background thread.
    type Thread;

    /// Opens a client's call with [`call_local`](crate::Connections::call_local) on the current
    /// thread.
    ///
    /// # Errors
    ///
    /// Returns the error of that method.
    fn call_local(&self, path: &str, metadata: Metadata) -> Result<LocalCall, Status>;

    /// Calls [`open_http_request`](crate::Connections::open_http_request) on the current thread.
    fn open_request(&self) -> LocalCall;

    /// Waits until a background thread is free and it is the turn of the client of `call`.
    fn wait_for_thread(&self, call: &LocalCall) -> impl Future<Output = Self::Thread>;

    /// Runs CPU-intensive `work` on `thread`, so that it does not block the event loop.
    fn run_on<T: Send + 'static>(
        &self,
        thread: Self::Thread,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T>;
}

/// Runs `work` on a background thread. It calls `charge` only when that thread is free, so that waiting work is not
/// charged for memory that it does not use yet. Fails if `call` is evicted.
async fn in_background<T: Send + 'static>(
    host: &impl Host,
    call: &LocalCall,
    charge: impl FnOnce(),
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let thread = call.unless_evicted(host.wait_for_thread(call)).await?;
    charge();
    call.unless_evicted(host.run_on(thread, work)).await
}

/// Size in bytes above which a response is converted on a background thread. Conversion takes
/// milliseconds per megabyte.
const INLINE_LEN_MAX: usize = 16 << 10;

/// A request whose conversion may need more than this many bytes is charged for them, and is converted on a
/// background thread.
const INLINE_MEMORY_BYTES_MAX: usize = 192 << 10;

/// The fixed cost of converting a message, in units of work.
const CONVERSION_UNITS: usize = 16;

/// The number of bytes of a response message whose conversion takes one unit of work.
const RESPONSE_BYTES_PER_UNIT: usize = 4;

/// The number of bytes of [`json::parse_memory_bytes`] for which the conversion of a request takes one unit
/// of work.
const PARSE_BYTES_PER_UNIT: usize = 16;

/// The response to a gateway request, or to any other HTTP request that has been charged to its client.
pub enum GatewayResponse<H: Host> {
    /// A response whose body is available in full.
    Complete(Response),
    /// A large response whose body is available in full, and the call to which that body is charged.
    Large(Response, LocalCall),
    /// The status and headers of a streamed response, and the source of its body.
    Streamed(Response, Box<JsonStream<H>>),
    /// An error that sends the client to another member. The connection is closed instead of sending it, because clients
    /// such as Patroni move to another member only if they get no answer.
    Withheld(Response),
}

impl<H: Host> GatewayResponse<H> {
    /// Returns the outcome of a call that has failed with `status`, which `describe` turns into a response.
    fn failed(status: &Status, describe: fn(&Status) -> Response) -> GatewayResponse<H> {
        use ApiError::{Repairing, Starting, Stopped, Stuck, Switching, TimeoutStuck};
        match RpcError::parse(&status.message) {
            Some(Stuck | TimeoutStuck | Switching | Repairing | Starting | Stopped) => {
                GatewayResponse::Withheld(describe(status))
            }
            _ => GatewayResponse::Complete(describe(status)),
        }
    }
}

/// Handles a gateway request by calling the corresponding gRPC method.
///
/// `path` is the result of [`path_of`]. `header` looks up a request header by its lowercase name, and `body`
/// reads the complete request body and charges it to the given call. Failures are returned as HTTP error responses.
pub async fn respond<'a, H: Host>(
    method: &str,
    path: &str,
    header: impl Fn(&'static str) -> Option<&'a [u8]>,
    body: impl AsyncFnOnce(&LocalCall) -> Result<Vec<u8>, Status>,
    host: &H,
) -> GatewayResponse<H> {
    let Some(grpc_method) = Method::find(path) else {
        return GatewayResponse::Complete(error_response(404, &Status::new(Code::NotFound, "Not Found")));
    };
    if method != "POST" {
        return GatewayResponse::Complete(error_response(
            501,
            &Status::new(Code::Unimplemented, "Method Not Allowed"),
        ));
    }
    let mut call = match start_call(&grpc_method, header, body, host).await {
        Ok(call) => call,
        Err(status) => return GatewayResponse::failed(&status, call_error_response),
    };
    if grpc_method.is_server_streaming() {
        // Wait for the first message, so that a call that fails immediately gets an HTTP error status, as in
        // etcd.
        let first = match poll_fn(|context| call.poll_message(context)).await {
            Some(Err(status)) => return GatewayResponse::failed(&status, stream_error_response),
            first => first.and_then(Result::ok),
        };
        // etcd sends no content type for a stream without messages.
        let head = if first.is_some() { success_response(String::new()) } else { Response::new(200, "") };
        let lines = JsonStream { first, ..JsonStream::new(call, grpc_method, host) };
        return GatewayResponse::Streamed(head, Box::new(lines));
    }
    let text = match poll_fn(|context| call.poll_unary(context)).await {
        Ok(message) => {
            WorkMeter::default().add(&call, to_json_units(&message));
            to_json(&call, &grpc_method, message, host).await
        }
        Err(status) => Err(status),
    };
    match text {
        Ok(text) if text.len() > INLINE_LEN_MAX => GatewayResponse::Large(success_response(text), call),
        Ok(text) => GatewayResponse::Complete(success_response(text)),
        Err(status) => GatewayResponse::failed(&status, call_error_response),
    }
}

/// Returns the units of work that [`to_json`] takes on the event loop.
fn to_json_units(message: &[u8]) -> usize {
    let inline_len = if message.len() <= INLINE_LEN_MAX { message.len() } else { 0 };
    CONVERSION_UNITS + inline_len / RESPONSE_BYTES_PER_UNIT
}

/// Converts a response to JSON, in its client's turn. The text of a large one is measured first, so that it
/// can be charged to `call` before it is allocated. The text stays charged.
async fn to_json(
    call: &LocalCall,
    method: &Method,
    message: Vec<u8>,
    host: &impl Host,
) -> Result<String, Status> {
    if message.len() <= INLINE_LEN_MAX {
        wait_for_turn_holding(call, message.capacity()).await?;
        return Ok(method.response_to_json(&message, 2 * message.len()));
    }
    let (method, message_bytes) = (method.clone(), message.capacity());
    call.charge(message_bytes);
    let measure = move || (method.json_len(&message), method, message);
    let (len, method, message) = in_background(host, call, || {}, measure).await?;
    // This charge comes before the wait, because further responses must not be built in the memory for this one.
    call.charge(message_bytes + len);
    let text = in_background(host, call, || {}, move || method.response_to_json(&message, len)).await?;
    call.charge(len);
    Ok(text)
}

async fn start_call<'a, H: Host>(
    method: &Method,
    header: impl Fn(&'static str) -> Option<&'a [u8]>,
    body: impl AsyncFnOnce(&LocalCall) -> Result<Vec<u8>, Status>,
    host: &H,
) -> Result<LocalCall, Status> {
    let metadata = Metadata::from_headers(|name| match name {
        "authorization" => header(name).or_else(|| header("grpc-metadata-authorization")),
        "token" => header("grpc-metadata-token"),
        "hasleader" => header("grpc-metadata-hasleader"),
        "traceparent" => header("grpc-metadata-traceparent").or_else(|| header(name)),
        "user-agent" => header(name),
        _ => None,
    })?
    .with_gateway_timeout(header("grpc-timeout").unwrap_or_default())?;
    let call = host.call_local(method.path, metadata)?;
    let text = body(&call).await?;
    let memory_bytes = json::parse_memory_bytes(&text);
    let messages = if memory_bytes > INLINE_MEMORY_BYTES_MAX {
        let (method, peak_bytes) = (method.clone(), memory_bytes + text.capacity() - text.len());
        call.charge(text.capacity());
        in_background(host, &call, || call.charge(peak_bytes), move || method.parse_request(&text)).await?
    } else {
        WorkMeter::default().add(&call, parse_units(memory_bytes));
        wait_for_turn_holding(&call, text.capacity()).await?;
        method.parse_request(&text)
    };
    let messages = messages.map_err(|error| Status::new(Code::InvalidArgument, error.to_string()))?;
    call.charge(0);
    messages.into_iter().for_each(|message| call.send(message));
    call.close_send();
    Ok(call)
}

/// Returns the units of work for converting a request whose [`json::parse_memory_bytes`] are `memory_bytes`.
fn parse_units(memory_bytes: usize) -> usize {
    CONVERSION_UNITS + memory_bytes / PARSE_BYTES_PER_UNIT
}

/// Waits for the turn of the client of `call`. The `bytes` that the caller holds are charged only if it has
/// to wait, because a higher charge would itself make it wait.
async fn wait_for_turn_holding(call: &LocalCall, bytes: usize) -> Result<(), Status> {
    if call.poll_charged(&mut Context::from_waker(Waker::noop())).is_pending() {
        call.charge(bytes);
    }
    wait_for_turn(call).await
}

/// Reads a request body in full, and charges the received part to `call` while more is expected.
///
/// `on_phase` learns of the start and of all progress, so that a slow body does not time out.
///
/// # Errors
///
/// Fails if the body exceeds `len_max` bytes, the call is evicted or the connection breaks.
pub async fn read_body<B: Body<Data = Bytes> + Unpin>(
    mut body: B,
    len_max: usize,
    call: &LocalCall,
    on_phase: &dyn Fn(RequestPhase),
) -> Result<Vec<u8>, Status> {
    let len = body.size_hint().exact().map(|len| usize::try_from(len).unwrap_or(usize::MAX));
    check_body_len(len.unwrap_or(0), len_max)?;
    let (mut text, mut work, mut reported_len) = (Vec::new(), WorkMeter::default(), 0);
    on_phase(RequestPhase::Body);
    while !body.is_end_stream() {
        call.charge(text.capacity());
        call.set_upload_len(Some(text.len()));
        let next = poll_fn(|context| Pin::new(&mut body).poll_frame(context));
        let Some(frame) = call.unless_evicted(next).await? else { break };
        let frame =
            frame.map_err(|_| Status::new(Code::InvalidArgument, "failed to read the request body"))?;
        let data = frame.into_data().unwrap_or_default();
        work.add_received(call, data.len());
        check_body_len(text.len() + data.len(), len_max)?;
        text.extend_from_slice(&data);
        if text.len() >= reported_len + MESSAGE_PROGRESS_BYTES_MIN {
            reported_len = text.len();
            on_phase(RequestPhase::Body);
        }
    }
    call.set_upload_len(None);
    text.shrink_to_fit();
    Ok(text)
}

/// Returns etcd's "request is too large" error if `len` exceeds `len_max`.
pub(super) fn check_body_len(len: usize, len_max: usize) -> Result<(), Status> {
    if len <= len_max {
        Ok(())
    } else {
        Err(Status::new(Code::ResourceExhausted, "etcdserver: request is too large"))
    }
}

type Conversion = Pin<Box<dyn Future<Output = Result<String, Status>>>>;

/// The body of a streamed response, with one line of JSON for each message of a server-streaming call.
pub struct JsonStream<H: Host> {
    /// The call, which is shared with `converting`.
    call: Rc<LocalCall>,
    method: Method,
    /// The first message, which was received before the headers were sent and has not been returned yet.
    first: Option<Vec<u8>>,
    host: H,
    /// The conversion of the next line, if one is in progress.
    converting: Option<Conversion>,
    /// Whether the stream has ended because a line could not be converted within the memory limit.
    has_failed: bool,
    work: WorkMeter,
}

impl<H: Host> JsonStream<H> {
    fn new(call: LocalCall, method: Method, host: &H) -> JsonStream<H> {
        let (call, host, work) = (Rc::new(call), host.clone(), WorkMeter::default());
        JsonStream { call, method, first: None, host, converting: None, has_failed: false, work }
    }

    /// Returns the call. A large line is charged to it until the next line is polled.
    pub fn call(&self) -> &LocalCall {
        &self.call
    }

    /// Polls for the next line, including its newline. If the call fails, the last line describes the error.
    /// Returns `None` after the call has ended.
    pub fn poll_line(&mut self, context: &mut Context<'_>) -> Poll<Option<String>> {
        if self.has_failed {
            return Poll::Ready(None);
        }
        loop {
            if let Some(converting) = &mut self.converting {
                let line = ready!(converting.as_mut().poll(context));
                self.converting = None;
                self.has_failed = line.is_err();
                return Poll::Ready(Some(line.unwrap_or_else(|status| error_text(&self.method, &status))));
            }
            self.call.charge(0);
            let next = match self.first.take() {
                Some(first) => Some(Ok(first)),
                None => {
                    let call = Rc::get_mut(&mut self.call).expect("no conversion is in progress");
                    ready!(call.poll_message(context))
                }
            };
            let message = match next {
                Some(Ok(message)) => message,
                end => {
                    return Poll::Ready(
                        end.and_then(Result::err).map(|status| error_text(&self.method, &status)),
                    );
                }
            };
            self.work.add(&self.call, to_json_units(&message));
            let (call, method, host) = (Rc::clone(&self.call), self.method.clone(), self.host.clone());
            self.converting = Some(Box::pin(async move { to_json(&call, &method, message, &host).await }));
        }
    }
}

/// Formats the error of a call of `method`, in the form that goes with the method's responses.
fn error_text(method: &Method, status: &Status) -> String {
    if method.is_server_streaming() { error_line(status) } else { status_json(status) }
}

/// Formats the last line of a stream that failed.
fn error_line(status: &Status) -> String {
    format!("{{\"error\":{}}}\n", status_json(status))
}

/// Builds the response for a streaming call that failed before its first message.
fn stream_error_response(status: &Status) -> Response {
    Response::new(http_status_of(status.code), error_line(status)).with("content-type", "application/json")
}

fn status_json(status: &Status) -> String {
    format!(r#"{{"code":{},"message":{}}}"#, status.code as u8, serde_json::json!(status.message))
}

fn success_response(text: String) -> Response {
    Response::new(200, text)
        .with("content-type", "application/json")
        .with("grpc-metadata-content-type", "application/grpc")
}

fn error_response(http_status: u16, status: &Status) -> Response {
    Response::new(http_status, status_json(status)).with("content-type", "application/json")
}

/// Builds the response to a request whose call has failed with `status`.
pub(super) fn call_error_response(status: &Status) -> Response {
    let response = error_response(http_status_of(status.code), status);
    match status.code {
        Code::Unauthenticated => response.with("www-authenticate", status.message.clone()),
        _ => response,
    }
}

/// Maps a gRPC code to an HTTP status, like grpc-gateway's `HTTPStatusFromCode`.
fn http_status_of(code: Code) -> u16 {
    match code {
        Code::Ok => 200,
        Code::Canceled => 499,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::DeadlineExceeded => 504,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::PermissionDenied => 403,
        Code::Unauthenticated => 401,
        Code::ResourceExhausted => 429,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
    }
}

#[cfg(test)]
mod tests;
