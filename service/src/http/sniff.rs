//! Detects the protocol of a connection from its first bytes. The client port serves both HTTP/2 and HTTP/1,
//! and the peer port serves both the peer protocol and HTTP/1.
//!
//! The rules follow etcd's multiplexer (the `HTTP1` and `HTTP2` matchers of `soheilhy/cmux`). A connection
//! must start with the HTTP/2 preface, or with an HTTP/1 request line of at most [`LINE_LEN_MAX`] bytes.
//! Otherwise it is closed without a response. In addition, a byte that cannot occur in a request line decides
//! immediately, so a TLS client that connects to a plaintext port does not have to wait.

use net::h2::frame::{Frame, PREFACE, kind, put_goaway};
use net::h2::{Reason, settings};
use peer::hello::MAGIC;

/// Maximum length of an HTTP/1 request line, in bytes.
pub const LINE_LEN_MAX: usize = 4096;

/// The protocol that the first bytes of a connection indicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// More bytes are needed to decide.
    Undecided,
    /// The connection starts with the HTTP/2 preface.
    Http2,
    /// The connection starts with an HTTP/1 request line.
    Http1,
    /// The connection starts with the magic bytes of the peer protocol.
    Peer,
    /// The protocol is not supported, and the connection should be closed.
    Unknown,
}

/// Classifies a connection by `head`, the bytes received so far. Once the result is not
/// [`Protocol::Undecided`], more bytes do not change it.
pub fn sniff(head: &[u8]) -> Protocol {
    for (first, protocol) in [(&PREFACE[..], Protocol::Http2), (&MAGIC, Protocol::Peer)] {
        let common = head.len().min(first.len());
        if head[..common] == first[..common] {
            return if common == first.len() { protocol } else { Protocol::Undecided };
        }
    }
    let head = &head[..head.len().min(LINE_LEN_MAX)];
    match head.iter().position(|byte| *byte == b'\n') {
        Some(end) if is_request_line(head[..end].strip_suffix(b"\r").unwrap_or(&head[..end])) => {
            Protocol::Http1
        }
        None if head.len() < LINE_LEN_MAX && !head.iter().any(is_forbidden_control) => Protocol::Undecided,
        _ => Protocol::Unknown,
    }
}

/// Returns whether `head`, the start of an HTTP/2 connection, holds nothing but the client's side of the handshake.
///
/// gRPC clients wait for the server's SETTINGS frame before they count a connection as ready and use it. Probes and
/// other HTTP clients send their first request at once.
pub fn awaits_settings(head: &[u8]) -> bool {
    let mut frames = head.strip_prefix(PREFACE).unwrap_or_default();
    head.len() <= LINE_LEN_MAX
        && std::iter::from_fn(|| Frame::take(&mut frames).ok().flatten())
            .all(|frame| frame.kind != kind::HEADERS)
}

/// Returns the frames that make a client which [awaits the settings](awaits_settings) connect again at once.
///
/// They complete the handshake, which resets gRPC's back-off, and end the connection. The client may consider it ready
/// between the two frames, and grpc-go repeats an unprocessed call only once. The settings therefore allow no
/// stream, so that such a call waits unsent, and then takes another connection.
pub fn reconnect_frames() -> Vec<u8> {
    let mut frames = Vec::new();
    settings::put_grpc_go(&mut frames, Some(0));
    put_goaway(&mut frames, 0, Reason::NoError, b"member is not ready");
    frames
}

/// Returns whether `line` has the form `METHOD TARGET HTTP/1.x`.
fn is_request_line(line: &[u8]) -> bool {
    let version = line.splitn(3, |byte| *byte == b' ').nth(2);
    version
        .and_then(|version| version.strip_prefix(b"HTTP/1."))
        .is_some_and(|minor| matches!(minor, [digit] if digit.is_ascii_digit()))
}

/// Returns whether `byte` is a control character that cannot occur in a request line.
fn is_forbidden_control(byte: &u8) -> bool {
    *byte < b' ' && *byte != b'\r'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocol_is_detected_from_the_first_bytes() {
        let check =
            |head: &[u8], expected: Protocol| assert_eq!(sniff(head), expected, "{}", head.escape_ascii());
        for len in 0..PREFACE.len() {
            check(&PREFACE[..len], Protocol::Undecided);
        }
        check(&PREFACE[..], Protocol::Http2);
        check(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04", Protocol::Http2);
        check(b"PRI * HTTP/2.0\r\n\r\nGET", Protocol::Unknown);
        check(&MAGIC[..3], Protocol::Undecided);
        check(&MAGIC, Protocol::Peer);
        check(b"\0kontike", Protocol::Unknown);
        for undecided in [&b"G"[..], b"GET / HTTP/1.1", b"GET / HTTP/1.1\r", b"POST /a b c"] {
            check(undecided, Protocol::Undecided);
        }
        for line in
            [&b"GET / HTTP/1.1\r\n"[..], b"GET / HTTP/1.0\nHost: x", b"P / HTTP/1.1\r\n\r\n", b"  HTTP/1.1\n"]
        {
            check(line, Protocol::Http1);
        }
        for other in [
            &b"INVALID CONNECTION PREFACE\r\n\r\n"[..],
            b"GET / HTTP/2.0\r\n",
            b"GET / HTTP/1.10\r\n",
            b"GET /\r\n",
            b"\r\nGET / HTTP/1.1\r\n",
            // The start of a TLS ClientHello.
            b"\x16\x03\x01\x02\x00\x01",
        ] {
            check(other, Protocol::Unknown);
        }
    }

    #[test]
    fn client_awaits_the_settings_until_it_has_sent_a_request_or_too_much() {
        let mut head = PREFACE.to_vec();
        net::h2::frame::put(&mut head, kind::SETTINGS, 0, 0, &[]);
        assert!(!awaits_settings(&[&head[..], &[0; LINE_LEN_MAX]].concat()));
        net::h2::frame::put(&mut head, kind::HEADERS, 0, 1, &[0x82]);
        assert!((PREFACE.len()..head.len()).all(|len| awaits_settings(&head[..len])));
        assert!(!awaits_settings(&head));
    }

    #[test]
    fn frames_that_end_a_hold_allow_no_stream_and_report_no_error() {
        let frames = reconnect_frames();
        let mut input = &frames[..];
        let [first, second] = [(); 2].map(|()| Frame::take(&mut input).unwrap().unwrap());
        assert_eq!((first.kind, second.kind, input.len()), (kind::SETTINGS, kind::GOAWAY, 0));
        assert!(first.payload.chunks(6).any(|setting| setting == [0, 3, 0, 0, 0, 0]));
        assert_eq!(second.payload[..8], [0; 8]);
    }

    #[test]
    fn overlong_request_line_is_rejected() {
        let line = [b'a'; LINE_LEN_MAX + 1];
        assert_eq!(sniff(&line[..LINE_LEN_MAX - 1]), Protocol::Undecided);
        assert_eq!(sniff(&line[..LINE_LEN_MAX]), Protocol::Unknown);
        let late = [&line[..], b" / HTTP/1.1\r\n"].concat();
        assert_eq!(sniff(&late), Protocol::Unknown);
    }

    proptest::proptest! {
        #[test]
        fn more_bytes_never_change_a_decision(
            head in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..40),
            line in "(GET|PRI)? ?[*/a]{0,3} ?(HTTP/[12].[01])?\r?\n?",
        ) {
            let head = [line.as_bytes(), &head].concat();
            let verdicts: Vec<Protocol> = (0..=head.len()).map(|len| sniff(&head[..len])).collect();
            let decided = verdicts.iter().skip_while(|verdict| **verdict == Protocol::Undecided);
            let first = decided.clone().next();
            assert!(decided.clone().all(|verdict| Some(verdict) == first), "{verdicts:?}");
        }
    }
}
