//! A single blocking gRPC call, for setup before a run and cleanup after it.

use std::io;
use std::time::{Duration, Instant};

use super::http2::{Link, Trailers, frame_header, kind};
use super::socket::{Target, wait};
use super::workload::first_block;

const ANSWER_MAX: Duration = Duration::from_secs(30);

/// Opens a connection, calls the gRPC method at `path`, and waits for the status. The response message is
/// discarded.
///
/// `message` is the encoded request, which must fit into one HTTP/2 frame.
///
/// # Errors
///
/// Returns an error if the connection fails, if the status is not OK, or if no response arrives within 30
/// seconds.
pub fn call(target: &Target, path: &str, message: &[u8]) -> io::Result<()> {
    let mut link = Link::open(target)?;
    let block = first_block(path);
    let output = &mut link.socket.output;
    output.extend_from_slice(&frame_header(block.len(), kind::HEADERS, kind::END_HEADERS, 1));
    output.extend_from_slice(&block);
    output.extend_from_slice(&frame_header(5 + message.len(), kind::DATA, kind::END_STREAM, 1));
    output.push(0);
    output.extend_from_slice(&(message.len() as u32).to_be_bytes());
    output.extend_from_slice(message);
    let end = Instant::now() + ANSWER_MAX;
    while Instant::now() < end {
        wait(std::iter::once(&mut link.socket), Duration::from_millis(100))?;
        let Some(mut input) = link.read()? else { continue };
        while let Some(frame) = input.next_frame() {
            link.on_frame(&frame)?;
            if frame.kind == kind::HEADERS && frame.flags & kind::END_STREAM != 0 {
                return Trailers::default().check(frame.payload).map_err(io::Error::other);
            }
        }
        link.keep(input);
    }
    Err(io::Error::new(io::ErrorKind::TimedOut, format!("no response to {path} within {ANSWER_MAX:?}")))
}
