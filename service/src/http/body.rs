//! The body of an HTTP response, which HTTP/1 and HTTP/2 both send in parts.
//!
//! The rest of a large body stays in its local call. It is charged there, and an eviction frees it even while the
//! connection waits for its client.

use std::io;
use std::task::{Context, Poll, ready};

use net::grpc::LocalCall;

use super::endpoints::Response;
use super::gateway::{GatewayResponse, Host, JsonStream};

/// The maximum length of a part, in bytes.
const PART_LEN: usize = 64 << 10;

/// The part of a response's body that has not been sent.
pub struct ResponseBody<H: Host> {
    source: Source<H>,
    /// The number of bytes that are stored in the call of the source.
    stored_len: usize,
}

enum Source<H: Host> {
    Small(Vec<u8>),
    Large(LocalCall),
    Lines(Box<JsonStream<H>>),
}

impl<H: Host> ResponseBody<H> {
    /// Returns a body that is too small to be charged.
    pub(super) fn small(text: Vec<u8>) -> ResponseBody<H> {
        ResponseBody { source: Source::Small(text), stored_len: 0 }
    }

    /// Separates the status and the headers of `response` from its body. Returns `None` if the response is withheld.
    pub fn split(response: GatewayResponse<H>) -> Option<(Response, ResponseBody<H>)> {
        match response {
            GatewayResponse::Withheld(_) => None,
            GatewayResponse::Complete(mut head) => {
                let text = std::mem::take(&mut head.body);
                Some((head, ResponseBody::small(text)))
            }
            GatewayResponse::Large(mut head, call) => {
                let stored_len = head.body.len();
                call.store(std::mem::take(&mut head.body));
                Some((head, ResponseBody { source: Source::Large(call), stored_len }))
            }
            GatewayResponse::Streamed(head, lines) => {
                Some((head, ResponseBody { source: Source::Lines(lines), stored_len: 0 }))
            }
        }
    }

    /// Returns the number of bytes that are left, or `None` if the response is streamed.
    pub fn remaining_len(&self) -> Option<usize> {
        match &self.source {
            Source::Small(text) => Some(text.len()),
            Source::Large(_) => Some(self.stored_len),
            Source::Lines(_) => None,
        }
    }

    /// Polls for the next part. Returns `None` at the end.
    ///
    /// # Errors
    ///
    /// Fails if the response has been evicted. The caller must break it off, so that the client cannot mistake it for
    /// a complete one.
    pub fn poll_part(&mut self, context: &mut Context<'_>) -> Poll<Option<io::Result<Vec<u8>>>> {
        if self.remaining_len() == Some(0) {
            return Poll::Ready(None);
        }
        let call = match &mut self.source {
            Source::Small(text) => return Poll::Ready(Some(Ok(std::mem::take(text)))),
            Source::Large(call) => call,
            Source::Lines(lines) => {
                if self.stored_len == 0 {
                    let Some(line) = ready!(lines.poll_line(context)) else { return Poll::Ready(None) };
                    if line.len() <= PART_LEN {
                        return Poll::Ready(Some(Ok(line.into_bytes())));
                    }
                    self.stored_len = line.len();
                    lines.call().store(line.into_bytes());
                }
                lines.call()
            }
        };
        let part = call.take_stored(PART_LEN).map_err(|status| io::Error::other(status.message))?;
        self.stored_len -= part.len();
        Poll::Ready(Some(Ok(part)))
    }
}
