//! A minimal HTTP/1.1 client that sends requests as they are written.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::SocketAddr;

use flate2::read::GzDecoder;

use crate::harness::wire::{self, ByteStream};

/// An HTTP/1.1 response, without the parts that may differ between correct servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    /// The status line, such as `HTTP/1.1 200 OK`.
    pub status: String,
    /// The header fields, sorted and with lowercase names. `date`, `content-length` and `transfer-encoding`
    /// are omitted.
    pub headers: Vec<(String, String)>,
    /// The body, with any chunked encoding and gzip compression removed.
    pub body: String,
}

/// Sends a request with an empty body and returns the response.
///
/// # Errors
///
/// Fails on an I/O error or timeout, or if the response is not valid HTTP/1.1.
pub fn http1(
    address: SocketAddr,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
) -> io::Result<HttpResponse> {
    http1_with_body(address, method, path, headers, "")
}

/// Sends a request with `body` on a new connection and returns the response.
///
/// # Errors
///
/// Fails on an I/O error or timeout, or if the response is not valid HTTP/1.1.
pub(super) fn http1_with_body(
    address: SocketAddr,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> io::Result<HttpResponse> {
    let mut connection = Http1Connection::open(address)?;
    let mut text = format!("{method} {path} HTTP/1.1\r\nConnection: close\r\n");
    if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("host")) {
        text += &format!("Host: {address}\r\n");
    }
    for (name, value) in headers {
        text += &format!("{name}: {value}\r\n");
    }
    if method != "GET" && method != "HEAD" {
        text += &format!("Content-Length: {}\r\n", body.len());
    }
    connection.send(&(text + "\r\n" + body))?;
    connection.receive(method, false)
}

/// A connection on which several requests can be sent.
#[derive(Debug)]
pub(super) struct Http1Connection(BufReader<Box<dyn ByteStream>>);

impl Http1Connection {
    /// Connects to `address`.
    ///
    /// # Errors
    ///
    /// Fails if the server does not accept the connection.
    pub(super) fn open(address: SocketAddr) -> io::Result<Http1Connection> {
        Ok(Http1Connection(BufReader::new(wire::connect(address, "http/1.1")?)))
    }

    /// Sends `text` unchanged.
    ///
    /// # Errors
    ///
    /// Fails if the server has closed the connection.
    pub(super) fn send(&mut self, text: &str) -> io::Result<()> {
        self.0.get_mut().write_all(text.as_bytes())
    }

    /// Receives the next response to a request with `method`, which may be an interim response. With
    /// `first_line_only`, it stops at the first chunk that ends a line.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error or timeout, or if the response is not valid HTTP/1.
    pub(super) fn receive(&mut self, method: &str, first_line_only: bool) -> io::Result<HttpResponse> {
        read_response(&mut self.0, method, first_line_only)
    }
}

fn read_response(input: &mut impl BufRead, method: &str, first_line_only: bool) -> io::Result<HttpResponse> {
    let status = read_line(input)?;
    let mut headers = Vec::new();
    loop {
        match read_line(input)?.as_str() {
            "" => break,
            line => {
                let (name, value) = line.split_once(':').ok_or_else(|| malformed(line))?;
                headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
            }
        }
    }
    let header = |wanted| headers.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str());
    let mut body = Vec::new();
    if method == "HEAD" || status.ends_with("100 Continue") {
        // Such a response has no body, whatever its headers say.
    } else if header("transfer-encoding") == Some("chunked") {
        body = read_chunks(input, first_line_only)?;
    } else if let Some(len) = header("content-length") {
        body.resize(len.parse().map_err(|_| malformed(len))?, 0);
        input.read_exact(&mut body)?;
    } else {
        input.read_to_end(&mut body)?;
    }
    let body = match header("content-encoding") {
        Some("gzip") => io::read_to_string(GzDecoder::new(&body[..]))?,
        _ => String::from_utf8_lossy(&body).into_owned(),
    };
    headers.retain(|(name, _)| !["date", "content-length", "transfer-encoding"].contains(&name.as_str()));
    headers.sort();
    Ok(HttpResponse { status, headers, body })
}

fn read_chunks(input: &mut impl BufRead, first_line_only: bool) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    while !(first_line_only && body.ends_with(b"\n")) {
        let line = read_line(input)?;
        let size = u64::from_str_radix(&line, 16).map_err(|_| malformed(&line))?;
        input.take(size).read_to_end(&mut body)?;
        // An empty line follows every chunk. Trailers may precede the last one.
        while !read_line(input)?.is_empty() {}
        if size == 0 {
            break;
        }
    }
    Ok(body)
}

fn read_line(input: &mut impl BufRead) -> io::Result<String> {
    let mut line = String::new();
    input.read_line(&mut line)?;
    line.strip_suffix("\r\n").map(str::to_owned).ok_or_else(|| malformed(&line))
}

fn malformed(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("malformed or incomplete HTTP/1 response at {text:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_normalizes_headers_and_decodes_chunks() {
        let parse = |mut bytes: &[u8]| read_response(&mut bytes, "GET", false).ok();
        let response = parse(b"HTTP/1.1 200 OK\r\nB: 2\r\nDate: now\r\nA: 1\r\n\r\nbody").unwrap();
        assert_eq!(response.status, "HTTP/1.1 200 OK");
        assert_eq!(response.headers, [("a".into(), "1".into()), ("b".into(), "2".into())]);
        assert_eq!(response.body, "body");
        let chunked =
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n";
        assert_eq!(parse(chunked).unwrap().body, "abcde");
        assert_eq!(parse(b"HTTP/1.1 200 OK\r\n"), None);
    }
}
