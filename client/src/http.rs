//! HTTP requests for the resources that etcd serves outside gRPC.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{Request, StatusCode, Version};

use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::grpc::Client;
use crate::runtime::with_timeout;
use crate::transport::{self, Stream, TlsConfig};

/// The maximum size of a response body. For comparison, a list of a hundred members takes 20 KiB.
const BODY_BYTES_MAX: usize = 1 << 20;

/// A complete HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    /// The status code, such as 200.
    pub status: u16,
    /// The headers as `(name, value)` pairs. Names are in lower case.
    pub headers: Vec<(String, String)>,
    /// The body, at most 1 MiB.
    pub body: Bytes,
}

impl HttpResponse {
    /// Returns the value of the first header called `name`, which must be in lower case.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str())
    }
}

/// Sends `GET path` to `endpoint` on a new connection and returns the response, whatever its status.
///
/// `timeout` applies separately to connecting, to the TLS handshake, and to the request.
///
/// # Errors
///
/// Fails if the endpoint is secure and `tls` is `None`, if the server cannot be reached or does not
/// respond in time, or if the response is not valid HTTP or has a body of more than 1 MiB.
pub async fn http_get(
    endpoint: &Endpoint,
    tls: Option<&TlsConfig>,
    path: &str,
    timeout: Duration,
) -> Result<HttpResponse, Error> {
    http_request(endpoint, tls, path, None, timeout).await
}

/// Works like [`http_get`], but the request is a `POST` of `json` if that is given.
///
/// # Errors
///
/// See [`http_get`].
pub async fn http_request(
    endpoint: &Endpoint,
    tls: Option<&TlsConfig>,
    path: &str,
    json: Option<Bytes>,
    timeout: Duration,
) -> Result<HttpResponse, Error> {
    let request = match json {
        Some(_) => Request::post(path).header(CONTENT_TYPE, "application/json"),
        None => Request::get(path),
    };
    // With HTTP/1.0 the server closes the connection after the response.
    let request = request.version(Version::HTTP_10).header(HOST, endpoint.authority());
    let request =
        request.body(Full::new(json.unwrap_or_default())).map_err(|error| Error::Http(Box::new(error)))?;
    let stream = transport::connect(endpoint, tls, Vec::new(), timeout).await?;
    with_timeout(timeout, send(stream, request)).await
}

impl Client {
    /// Sends an HTTP request for `path` to `endpoint` and returns the response, whatever its status.
    /// The request is a `POST` of `json` if that is given, and otherwise a `GET`.
    ///
    /// `token` is sent as the `Authorization` header, as etcd's HTTP gateway expects. It comes from
    /// [`Connection::token`](crate::Connection::token).
    ///
    /// # Errors
    ///
    /// See [`http_get`].
    pub async fn http(
        &self,
        endpoint: &Endpoint,
        path: &str,
        token: Option<&str>,
        json: Option<Bytes>,
    ) -> Result<HttpResponse, Error> {
        let send_to = |host| {
            let mut request = match json {
                Some(_) => Request::post(path).header(CONTENT_TYPE, "application/json"),
                None => Request::get(path),
            };
            if let Some(token) = token {
                request = request.header(AUTHORIZATION, token);
            }
            self.exchange(endpoint, request.header(HOST, host), json.clone().unwrap_or_default())
        };
        let response = send_to(endpoint.authority()).await?;
        if response.status != StatusCode::MISDIRECTED_REQUEST || endpoint.is_secure {
            return Ok(response);
        }
        // On a loopback connection, a member withholds its status from names that it does not know, because it cannot
        // tell this client from a web page. An alias or a tunnel leads to such a name.
        let local = send_to("localhost").await.ok();
        Ok(local.filter(|local| local.status != response.status).unwrap_or(response))
    }

    /// Sends `request` with a `Host` header and `body` to `endpoint`, and returns the response, whatever its status.
    ///
    /// # Errors
    ///
    /// See [`http_get`].
    pub async fn send_http(
        &self,
        endpoint: &Endpoint,
        request: hyper::http::request::Builder,
        body: Bytes,
    ) -> Result<HttpResponse, Error> {
        self.exchange(endpoint, request.header(HOST, endpoint.authority()), body).await
    }

    async fn exchange(
        &self,
        endpoint: &Endpoint,
        request: hyper::http::request::Builder,
        body: Bytes,
    ) -> Result<HttpResponse, Error> {
        let request = request.body(Full::new(body)).map_err(|error| Error::Http(Box::new(error)))?;
        let dial_timeout = self.dial_timeout.unwrap_or(self.request_timeout);
        let stream = transport::connect(endpoint, self.tls.as_ref(), Vec::new(), dial_timeout).await?;
        with_timeout(self.request_timeout, send(stream, request)).await
    }
}

async fn send(stream: Stream, request: Request<Full<Bytes>>) -> Result<HttpResponse, Error> {
    let (mut sender, connection) = http1::handshake(stream).await?;
    // This task does the I/O and ends with the request. Its errors are also reported through `sender`.
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, BODY_BYTES_MAX).collect().await.map_err(|error| {
        if error.is::<LengthLimitError>() {
            Error::ResponseTooLarge(BODY_BYTES_MAX)
        } else {
            Error::Http(error)
        }
    })?;
    let headers = head
        .headers
        .iter()
        .map(|(name, value)| (name.to_string(), String::from_utf8_lossy(value.as_bytes()).into_owned()));
    Ok(HttpResponse { status: head.status.as_u16(), headers: headers.collect(), body: body.to_bytes() })
}

#[cfg(test)]
mod tests {
    use std::io::{self, BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;
    use crate::runtime::block_on;

    /// A timeout that never expires in a test that works.
    const NO_TIMEOUT: Duration = Duration::from_secs(600);

    /// Sends a request to a stub that replies with `response`. If `keep_open` is set, the stub then leaves
    /// the connection open until the client closes it.
    fn get(response: &str, keep_open: bool, timeout: Duration) -> Result<HttpResponse, Error> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = Endpoint::parse(&listener.local_addr().unwrap().to_string(), false);
        let response = response.to_owned();
        std::thread::spawn(move || -> io::Result<()> {
            let (mut stream, _) = listener.accept()?;
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let request: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            if request.first().is_some_and(|line| line == "GET /members HTTP/1.0") {
                stream.write_all(response.as_bytes())?;
            }
            if keep_open {
                io::copy(&mut stream, &mut io::sink())?;
            }
            Ok(())
        });
        block_on(http_get(&endpoint, None, "/members", timeout))
    }

    /// etcd may keep the connection open for up to five seconds after it has responded.
    #[test]
    fn response_with_content_length_completes_before_the_connection_closes() {
        let response = get("HTTP/1.0 200 OK\r\nContent-Length: 3\r\n\r\n[]\n", true, NO_TIMEOUT).unwrap();
        assert_eq!(response.body, "[]\n");
    }

    #[test]
    fn incomplete_response_times_out() {
        for partial in ["HTTP/1.0 200 OK\r\nContent-Length: 4\r\n\r\n[]\n", "HTTP/1.0 200 OK\r\n\r\n[]\n"] {
            let result = get(partial, true, Duration::from_millis(50));
            assert!(matches!(result, Err(Error::Timeout(_))), "{partial:?}: {result:?}");
        }
    }

    #[test]
    fn response_without_content_length_ends_with_the_connection() {
        let text = "HTTP/1.0 200 OK\r\nX-Etcd-Cluster-Id: c1\r\nDate: today\r\n\r\n[]\n";
        let response = get(text, false, NO_TIMEOUT).unwrap();
        assert_eq!((response.header("x-etcd-cluster-id"), response.header("server")), (Some("c1"), None));
        assert_eq!((response.status, &response.body[..]), (200, &b"[]\n"[..]));
    }

    #[test]
    fn malformed_and_oversized_responses_are_rejected() {
        for malformed in ["", "HTTP/1.0 200 OK\r\nX", "\0kontiki", "HTTP/1.1"] {
            assert!(get(malformed, false, NO_TIMEOUT).is_err(), "{malformed:?}");
        }
        let oversized = format!("HTTP/1.0 200 OK\r\n\r\n{}", "x".repeat(BODY_BYTES_MAX + 1));
        let error = get(&oversized, false, NO_TIMEOUT).unwrap_err();
        assert_eq!(error.to_string(), "the response is longer than 1048576 bytes");
    }
}
