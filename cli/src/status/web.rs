//! `kontiki status --web`: a read-only proxy on localhost for the status pages of the members.
//!
//! The proxy holds the operator's certificate and password, so that the browser needs neither. A page is at
//! `/SECRET/member/ID/status`, and its relative URLs keep that prefix. The secret keeps out the other users
//! of this host. It is not a cookie, because a browser would send that to every port of localhost.
//!
//! Nothing of the browser's request is forwarded except a path from a fixed list.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use client::{Client, HttpResponse};
use futures_util::StreamExt;
use futures_util::stream::unfold;
use http_body_util::Full;
use hyper::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, HOST, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use service::http::access::Initiator;
use service::http::status::{CONFIG_PATH, DATA_PATH, HEALTH_PATH, is_page_file};
use tokio::net::{TcpListener, TcpStream};

use super::upstream::{Upstream, parse_id};
use crate::cluster::CommandError;
use crate::output::{note, print_line};

/// Maximum number of open connections. Further ones wait in the listener's backlog.
const CONNECTIONS_MAX: usize = 256;

/// The time after which a connection without a complete request is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay after a failed `accept`. Without it, a persistent error would keep the thread busy.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The headers of a member's response that the browser receives.
const FORWARDED_HEADERS: [&str; 3] = ["content-type", "content-security-policy", "referrer-policy"];

/// The header that marks a response as the proxy's own, so that the page does not blame the member or the user for it. Its
/// value is `rejected`, or the cause of a member's failure.
const FAILURE_HEADER: &str = "kontiki-proxy-failure";

/// The status and the text of a response that the proxy produces itself.
type Rejection = (StatusCode, &'static str);

/// Prints the URL of the first member's page, and serves requests until the process is interrupted.
pub(super) async fn serve(client: Client, port: u16) -> Result<ExitCode, CommandError> {
    let cannot_listen = |error| CommandError::Listen(port, error);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(cannot_listen)?;
    let address = listener.local_addr().map_err(cannot_listen)?;
    let upstream = Upstream::new(client);
    let first = upstream.discover().await?;
    let secret = new_secret();
    note("Open this URL in a browser on this host, and keep it secret. Press Ctrl-C to stop.");
    print_line(format_args!("http://{address}/{secret}/member/{first:x}/status"))?;

    let connections = unfold(&listener, async |listener| Some((accept(listener).await, listener)));
    let serve_connection = async |stream| {
        let service =
            service_fn(async |request| Ok::<_, Infallible>(respond(request, &secret, &upstream).await));
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
        // An error only means that the browser has closed the connection or left it idle.
        let _ = builder.serve_connection(TokioIo::new(stream), service).await;
    };
    connections.for_each_concurrent(CONNECTIONS_MAX, serve_connection).await;
    unreachable!("the stream of connections has no end")
}

/// Returns 128 random bits in hexadecimal.
fn new_secret() -> String {
    format!("{:032x}", u128::from_ne_bytes(server::lifecycle::random()))
}

async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

async fn respond(
    request: Request<hyper::body::Incoming>,
    secret: &str,
    upstream: &Upstream,
) -> Response<Full<Bytes>> {
    let mut response = match admit(&request, secret) {
        Err((status, text)) => text_response(status, "rejected", text),
        Ok((member, path)) => match upstream.get(member, path).await {
            Ok(response) => forward(response),
            // This includes denied access. With status 401 or 403, the page would ask for a password.
            Err(error) => text_response(StatusCode::BAD_GATEWAY, error.cause(), &error.to_string()),
        },
    };
    if response.status() == StatusCode::METHOD_NOT_ALLOWED {
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
    }
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Decides whether `request` may be forwarded, and returns the member and the path that it asks for.
fn admit<'a, B>(request: &'a Request<B>, secret: &str) -> Result<(u64, &'a str), Rejection> {
    // Another name may be that of a web site which resolves to this host (DNS rebinding). Any port is
    // accepted, because an SSH tunnel may change it.
    let host = request.headers().get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let name =
        host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name);
    if !matches!(name, "127.0.0.1" | "localhost" | "[::1]") {
        return Err((StatusCode::MISDIRECTED_REQUEST, "The host in the URL must be 127.0.0.1 or localhost."));
    }
    if Initiator::from_headers(request.headers()).is_foreign("http", host) {
        return Err((
            StatusCode::FORBIDDEN,
            "Another web site caused this request. Paste the URL into the address bar.",
        ));
    }
    let path = request.uri().path().strip_prefix('/').unwrap_or_default();
    let Some((_, path)) = path.split_once('/').filter(|(given, _)| is_secret(given, secret)) else {
        return Err((StatusCode::FORBIDDEN, "Open the whole URL that `kontiki status --web` has printed."));
    };
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return Err((StatusCode::METHOD_NOT_ALLOWED, "This proxy is read-only."));
    }
    let target = path.strip_prefix("member/").and_then(|rest| {
        let (id, path) = rest.split_at(rest.find('/')?);
        Some((parse_id(id)?, path))
    });
    target
        .filter(|(_, path)| is_page_file(path) || [DATA_PATH, HEALTH_PATH, CONFIG_PATH].contains(path))
        .ok_or((StatusCode::NOT_FOUND, "This proxy serves only the status page."))
}

/// Compares `given` with `secret` in a time that does not depend on where they differ.
fn is_secret(given: &str, secret: &str) -> bool {
    let difference =
        given.bytes().zip(secret.bytes()).fold(0, |all, (a, b)| std::hint::black_box(all | (a ^ b)));
    given.len() == secret.len() && difference == 0
}

fn forward(from: HttpResponse) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(from.body.clone()));
    *response.status_mut() = StatusCode::from_u16(from.status).unwrap_or(StatusCode::BAD_GATEWAY);
    for name in FORWARDED_HEADERS {
        if let Some(value) = from.header(name).and_then(|value| value.parse().ok()) {
            response.headers_mut().insert(name, value);
        }
    }
    response
}

fn text_response(status: StatusCode, cause: &'static str, text: &str) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from(format!("{text}\n")));
    *response.status_mut() = status;
    response.headers_mut().insert(FAILURE_HEADER, HeaderValue::from_static(cause));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "/secret/member/a1/status";

    /// Returns the member and the path that the request is forwarded to, or the status of its rejection.
    fn outcome(method: &str, target: &str, host: &str, header: (&str, &str)) -> Result<(u64, String), u16> {
        let request =
            Request::builder().method(method).uri(target).header(HOST, host).header(header.0, header.1);
        let request = request.body(()).unwrap();
        admit(&request, "secret")
            .map(|(id, path)| (id, path.to_owned()))
            .map_err(|(status, _)| status.as_u16())
    }

    fn local(method: &str, target: &str) -> Result<(u64, String), u16> {
        outcome(method, target, "127.0.0.1:9", ("origin", "http://127.0.0.1:9"))
    }

    #[test]
    fn only_reads_of_the_page_and_its_reports_are_forwarded() {
        for path in ["/status", "/status/page.js", "/status/data", "/status/health", "/status/config"] {
            for method in ["GET", "HEAD"] {
                assert_eq!(local(method, &format!("/secret/member/a1{path}?x")), Ok((0xa1, path.into())));
            }
        }
        for path in ["", "/v3/watch", "/metrics", "/status/login", "/status/backup", "/status/../v3/watch"] {
            assert_eq!(local("GET", &format!("/secret/member/a1{path}")), Err(404), "{path}");
        }
        for method in ["POST", "PUT", "DELETE", "OPTIONS"] {
            assert_eq!(local(method, PAGE), Err(405), "{method}");
        }
    }

    #[test]
    fn the_whole_secret_is_required() {
        for prefix in ["", "/", "/secre", "/secrets", "/secreT"] {
            assert_eq!(local("GET", &format!("{prefix}/member/a1/status")), Err(403), "{prefix}");
        }
    }

    #[test]
    fn other_hosts_and_origins_are_rejected() {
        let typed = ("sec-fetch-site", "none");
        assert!(outcome("GET", PAGE, "localhost:1", typed).is_ok());
        for host in ["example.com:9", "localhost.example.com", "localhost:9@example.com", ""] {
            assert_eq!(outcome("GET", PAGE, host, typed), Err(421), "{host}");
        }
        for header in [("origin", "http://localhost:2"), ("origin", "null"), ("sec-fetch-site", "same-site")]
        {
            assert_eq!(outcome("GET", PAGE, "localhost:1", header), Err(403), "{header:?}");
        }
    }
}
