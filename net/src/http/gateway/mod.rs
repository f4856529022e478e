//! JSON over HTTP, as etcd's gateway speaks it: each `POST` below `/v3/` becomes a gRPC call of this very server.
//!
//! Requests are read as a whole, so a stream's client says all it wants to say at once; answers to it are one JSON text a
//! line, for as long as the call goes on.

// Which path is which method.
mod paths;

// JSON texts and messages.
mod json;

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_io::{AsyncRead, AsyncWrite};
use hyper::body::Body;

use super::endpoints::Response;
use crate::grpc::client_call::Asking;
use crate::grpc::{Code, Status};
use json::Method;

/// What is served below here.
const ROOT: &str = "/v3/";

/// etcd serves it there, too.
const OLD_ROOT: &str = "/v3beta/";

/// The path below the gateway's root, if it is one of its own.
pub fn path_of(path: &str) -> Option<&str> {
    path.strip_prefix(ROOT).or_else(|| path.strip_prefix(OLD_ROOT))
}

/// What the gateway needs of the process that it runs in. Cheap to clone.
pub trait Host: Clone + 'static {
    /// A connection to the server's own gRPC.
    type Connection: AsyncRead + AsyncWrite + Unpin + 'static;

    /// Opens one.
    fn connect(&self) -> std::io::Result<Self::Connection>;

    /// Does something long where nobody else waits for it.
    fn in_background<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T>;
}

/// Requests and answers of more bytes are converted in the background: that takes milliseconds for each megabyte.
const SHORT_LEN_MAX: usize = 64 << 10;

/// What is answered.
pub enum Answer<H: Host> {
    /// All at once.
    Whole(Response),
    /// This head, and then line by line.
    Lines(Response, Box<Lines<H>>),
}

/// Answers a request for `path`, which [`path_of`] gave, by a call on a connection to the server's gRPC. `header` gives
/// the value of one, and `body` all of it.
pub async fn answer<'a, H: Host>(
    method: &str,
    path: &str,
    header: impl Fn(&'static str) -> Option<&'a [u8]>,
    body: impl Future<Output = Result<Vec<u8>, Status>>,
    host: &H,
) -> Answer<H> {
    let Some(asked) = Method::find(path) else {
        return Answer::Whole(failure(404, &Status::new(Code::NotFound, "Not Found")));
    };
    if method != "POST" {
        return Answer::Whole(failure(501, &Status::new(Code::Unimplemented, "Method Not Allowed")));
    }
    let mut call = match begin(&asked, header, body, host).await {
        Ok(call) => call,
        Err(status) => return Answer::Whole(refusal(&status)),
    };
    if asked.answers_by_lines() {
        // Whether the call is refused shows in the head, as in etcd: so that waits for the first message.
        let first = match poll_fn(|context| call.poll_message(context)).await {
            Some(Err(status)) => return Answer::Whole(broken_off(&status)),
            first => first.and_then(Result::ok),
        };
        let lines = Lines { call, method: asked, first, host: host.clone(), writing: None };
        return Answer::Lines(success(String::new()), Box::new(lines));
    }
    Answer::Whole(match poll_fn(|context| call.poll_whole(context)).await {
        Ok(message) if message.len() > SHORT_LEN_MAX => {
            success(host.in_background(move || asked.text_of(&message)).await)
        }
        Ok(message) => success(asked.text_of(&message)),
        Err(status) => refusal(&status),
    })
}

async fn begin<'a, H: Host>(
    method: &Method,
    header: impl Fn(&'static str) -> Option<&'a [u8]>,
    body: impl Future<Output = Result<Vec<u8>, Status>>,
    host: &H,
) -> Result<Asking<H::Connection>, Status> {
    let text = body.await?;
    let messages = match text.len() > SHORT_LEN_MAX {
        true => {
            let method = method.clone();
            host.in_background(move || method.messages_of(&text)).await
        }
        false => method.messages_of(&text),
    };
    let messages = messages.map_err(|why| Status::new(Code::InvalidArgument, why))?;
    // Certificates say nothing about who asks by way of a gateway.
    let mut fields: Vec<(&'static str, &[u8])> = vec![("grpcgateway-accept", b"*/*")];
    let passed_on = [
        ("authorization", "authorization"),
        ("grpc-metadata-token", "token"),
        ("grpc-metadata-hasleader", "hasleader"),
        ("grpc-timeout", "grpc-timeout"),
    ];
    fields.extend(passed_on.iter().filter_map(|(name, field)| Some((*field, header(name)?))));
    let connection = host.connect().map_err(|error| Status::new(Code::Unavailable, error.to_string()))?;
    Ok(Asking::begin(connection, method.path, &fields, &messages))
}

/// Reads a body that comes piece by piece.
pub(super) async fn read<B: Body<Data = Bytes> + Unpin>(
    mut body: B,
    len_max: usize,
) -> Result<Vec<u8>, Status> {
    let mut text = Vec::new();
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        let frame = frame.map_err(|_| Status::new(Code::Canceled, "the request broke off"))?;
        text.extend_from_slice(frame.data_ref().map_or(&[], |data| &data[..]));
        text = checked(text, len_max)?;
    }
    Ok(text)
}

/// A body, or part of it, unless it is too long.
pub(super) fn checked(text: Vec<u8>, len_max: usize) -> Result<Vec<u8>, Status> {
    match text.len() <= len_max {
        true => Ok(text),
        false => Err(Status::new(Code::ResourceExhausted, "etcdserver: request is too large")),
    }
}

/// A call that is answered line by line.
pub struct Lines<H: Host> {
    call: Asking<H::Connection>,
    method: Method,
    /// The first message, until it is told.
    first: Option<Vec<u8>>,
    host: H,
    /// The next line, while it is written in the background.
    writing: Option<Pin<Box<dyn Future<Output = String>>>>,
}

impl<H: Host> Lines<H> {
    /// The next line; none if the call has ended.
    pub fn poll_line(&mut self, context: &mut Context<'_>) -> Poll<Option<String>> {
        loop {
            if let Some(writing) = &mut self.writing {
                let line = ready!(writing.as_mut().poll(context));
                self.writing = None;
                return Poll::Ready(Some(line));
            }
            let next = match self.first.take() {
                Some(first) => Some(Ok(first)),
                None => ready!(self.call.poll_message(context)),
            };
            let message = match next {
                Some(Ok(message)) => message,
                end => return Poll::Ready(end.and_then(Result::err).map(|status| error_line(&status))),
            };
            let (method, is_short) = (self.method.clone(), message.len() <= SHORT_LEN_MAX);
            let write = move || format!("{{\"result\":{}}}\n", method.text_of(&message));
            if is_short {
                return Poll::Ready(Some(write()));
            }
            let host = self.host.clone();
            self.writing = Some(Box::pin(async move { host.in_background(write).await }));
        }
    }
}

/// How a stream ends that does not end well.
fn error_line(status: &Status) -> String {
    format!("{{\"error\":{}}}\n", text_of(status))
}

/// The same where nothing was told before.
fn broken_off(status: &Status) -> Response {
    Response::new(http_status_of(status.code), error_line(status)).with("content-type", "application/json")
}

fn text_of(status: &Status) -> String {
    format!(r#"{{"code":{},"message":{}}}"#, status.code as u8, serde_json::json!(status.message))
}

fn success(text: String) -> Response {
    Response::new(200, text)
        .with("content-type", "application/json")
        .with("grpc-metadata-content-type", "application/grpc")
}

fn failure(http_status: u16, status: &Status) -> Response {
    Response::new(http_status, text_of(status)).with("content-type", "application/json")
}

fn refusal(status: &Status) -> Response {
    let refusal = failure(http_status_of(status.code), status);
    match status.code {
        Code::Unauthenticated => refusal.with("www-authenticate", status.message.clone()),
        _ => refusal,
    }
}

/// As in grpc-gateway's `HTTPStatusFromCode`.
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
