//! A single blocking gRPC call, for setup before a run and cleanup after it.

use std::io;
use std::time::{Duration, Instant};

use super::http2::{Http2ClientConnection, TrailerChecker, frame_header, kind};
use super::socket::{Target, flush_and_wait};
use super::workload::{first_header_block, token_header};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Opens a connection, calls the gRPC method at `path`, and waits for the status. The response message is
/// discarded.
///
/// `message` is the encoded request, which must fit into one HTTP/2 frame.
///
/// # Errors
///
/// Returns an error if the connection fails, if the status is not OK, or if no response arrives within 30
/// seconds.
pub fn call_once(target: &Target, path: &str, message: &[u8]) -> io::Result<()> {
    let mut http2 = Http2ClientConnection::open(target)?;
    let block = [first_header_block(path), token_header(target.token.as_deref())].concat();
    let output = &mut http2.socket.output;
    output.extend_from_slice(&frame_header(block.len(), kind::HEADERS, kind::END_HEADERS, 1));
    output.extend_from_slice(&block);
    output.extend_from_slice(&frame_header(5 + message.len(), kind::DATA, kind::END_STREAM, 1));
    output.push(0);
    output.extend_from_slice(&(message.len() as u32).to_be_bytes());
    output.extend_from_slice(message);
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    while Instant::now() < deadline {
        flush_and_wait(std::iter::once(&mut http2.socket), Duration::from_millis(100))?;
        let Some(mut input) = http2.read()? else { continue };
        while let Some(frame) = input.next_frame() {
            http2.on_frame(&frame)?;
            if frame.kind == kind::HEADERS && frame.flags & kind::END_STREAM != 0 {
                return TrailerChecker::default().check(frame.payload).map_err(io::Error::other);
            }
        }
        http2.restore_buffer(input);
    }
    Err(io::Error::new(io::ErrorKind::TimedOut, format!("no response to {path} within {RESPONSE_TIMEOUT:?}")))
}
