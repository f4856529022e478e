//! The client side of gRPC over HTTP/2: request headers, length-prefixed messages and statuses.

use std::io::{self, Read, Write};
use std::time::Duration;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

use crate::invalid;

/// The length of the prefix of a message, in bytes.
pub const PREFIX_LEN: usize = 5;
/// Maximum size of a decompressed message, in bytes. It protects the test from a decompression bomb.
const MESSAGE_SIZE_MAX: u64 = 256 << 20;

/// The headers and body that a client sends on one stream. Neither has to be valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The header fields in order, with pseudo-headers first.
    pub headers: Vec<(String, String)>,
    /// The bytes sent in DATA frames.
    pub body: Vec<u8>,
    /// Whether to set END_STREAM on the last DATA frame. If the body is empty, an empty DATA frame carries
    /// it.
    pub end: bool,
}

impl Request {
    /// Returns a well-formed unary call to the method at `path`.
    pub fn grpc(path: &str, message: &[u8]) -> Request {
        let headers = [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", path),
            (":authority", "localhost"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ];
        let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned()));
        Request { headers: headers.into(), body: frame_message(message, false), end: true }
    }

    /// Returns a plain HTTP GET request for `path`.
    pub fn http_get(path: &str) -> Request {
        let headers =
            [(":method", "GET"), (":scheme", "https"), (":path", path), (":authority", "localhost")];
        let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned()));
        Request { headers: headers.into(), body: Vec::new(), end: true }
    }

    /// Returns a POST request for the JSON gateway with the body `text`.
    pub fn json(path: &str, text: &str) -> Request {
        let request =
            Request::http_get(path).with(":method", "POST").with("content-type", "application/json");
        Request { body: text.as_bytes().to_vec(), ..request }
    }

    /// Sets the header `name` to `value`, replacing an existing value.
    #[must_use]
    pub fn with(mut self, name: &str, value: &str) -> Request {
        match self.headers.iter_mut().find(|(existing, _)| existing == name) {
            Some(field) => value.clone_into(&mut field.1),
            None => self.headers.push((name.to_owned(), value.to_owned())),
        }
        self
    }

    /// Removes the header `name`.
    #[must_use]
    pub fn without(mut self, name: &str) -> Request {
        self.headers.retain(|(existing, _)| existing != name);
        self
    }

    /// Replaces the body. No gRPC message prefix is added.
    #[must_use]
    pub fn with_body(mut self, body: impl Into<Vec<u8>>) -> Request {
        self.body = body.into();
        self
    }

    /// Sets the `grpc-timeout` header, rounded down to milliseconds.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Request {
        self.with("grpc-timeout", &format!("{}m", timeout.as_millis()))
    }
}

/// Prepends the five-byte gRPC prefix to `message`: the compressed flag and the big-endian length.
pub fn frame_message(message: &[u8], compressed: bool) -> Vec<u8> {
    [&[u8::from(compressed)][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

/// Compresses `message` with gzip.
pub fn compress(message: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(message).and_then(|()| encoder.finish()).expect("writing to a Vec cannot fail")
}

/// One gRPC message of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Whether the message had its compressed flag set.
    pub compressed: bool,
    /// The message bytes, after decompression.
    pub bytes: Vec<u8>,
}

/// Splits a body into gRPC messages and decompresses them.
///
/// # Errors
///
/// Fails if the body ends in the middle of a message, a flag is unknown, or gzip data is corrupt.
pub fn messages(mut body: &[u8]) -> io::Result<Vec<Message>> {
    let mut messages = Vec::new();
    while let Some((&[flag, a, b, c, d], rest)) = body.split_first_chunk() {
        let len = u32::from_be_bytes([a, b, c, d]) as usize;
        let bytes = rest
            .get(..len)
            .ok_or_else(|| invalid(format!("truncated message: expected {len} bytes, got {}", rest.len())))?;
        let bytes = match flag {
            0 => bytes.to_vec(),
            1 => decompress(bytes)?,
            other => return Err(invalid(format!("unknown message flag {other}"))),
        };
        messages.push(Message { compressed: flag == 1, bytes });
        body = &rest[len..];
    }
    if !body.is_empty() {
        return Err(invalid(format!("{} bytes after the last message", body.len())));
    }
    Ok(messages)
}

fn decompress(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut out = Vec::new();
    GzDecoder::new(bytes).take(MESSAGE_SIZE_MAX).read_to_end(&mut out)?;
    Ok(out)
}

/// The gRPC status with which a call ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The numeric gRPC status code, where 0 is OK.
    pub code: i32,
    /// The status message, after percent-decoding.
    pub message: String,
}

impl Status {
    /// Reads `grpc-status` and `grpc-message` from a header block. Returns `None` if there is no valid
    /// status.
    pub fn from_headers(headers: &[(String, String)]) -> Option<Status> {
        let field = |field_name: &str| {
            headers.iter().find(|(name, _)| name == field_name).map(|(_, value)| value.as_str())
        };
        let code = field("grpc-status")?.parse().ok()?;
        Some(Status { code, message: percent_decode(field("grpc-message").unwrap_or_default()) })
    }
}

fn percent_decode(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&first, after)) = rest.split_first() {
        let escaped = (first == b'%').then(|| parse_hex_byte(after)).flatten();
        bytes.push(escaped.unwrap_or(first));
        rest = if escaped.is_some() { &after[2..] } else { after };
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

fn parse_hex_byte(hex: &[u8]) -> Option<u8> {
    u8::from_str_radix(std::str::from_utf8(hex.get(..2)?).ok()?, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_split_and_decompressed() {
        let mut body = frame_message(b"one", false);
        body.extend(frame_message(&compress(b"two"), true));
        let found = messages(&body).unwrap();
        assert_eq!(found[0], Message { compressed: false, bytes: b"one".to_vec() });
        assert_eq!(found[1], Message { compressed: true, bytes: b"two".to_vec() });
        assert!(messages(&body[..body.len() - 1]).is_err());
        assert!(messages(b"\0\0").is_err());
        assert!(messages(&[9, 0, 0, 0, 0]).is_err());
    }

    #[test]
    fn status_messages_are_percent_decoded() {
        let check = |message: &str, expected: &str| {
            let headers = [("grpc-status", "3"), ("grpc-message", message)]
                .map(|(name, value)| (name.to_owned(), value.to_owned()));
            let status = Status::from_headers(&headers).unwrap();
            assert_eq!(status, Status { code: 3, message: expected.to_owned() });
        };
        check("", "");
        check("plain text", "plain text");
        check("100%25", "100%");
        check("%C3%A9", "é");
        check("50%", "50%");
        check("%zz", "%zz");
    }
}
