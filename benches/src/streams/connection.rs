//! A gRPC client connection that passes response messages to a callback.
//!
//! It supports bidirectional streams, and unary calls whose next request depends on the previous response.

use std::io;
use std::time::Duration;

use foldhash::HashMap;
use load::{
    Frame, Http2ClientConnection, INDEXED_HEADER_BLOCK, Target, TrailerChecker, WINDOW_DEFAULT,
    WINDOW_UPDATE_THRESHOLD, first_header_block, flush_and_wait, frame_header, header_block_for_path, kind,
};

/// The length of the prefix of a gRPC message: a compression flag and a four-byte length.
const PREFIX_LEN: usize = 5;

/// A connection that carries many concurrent gRPC calls.
pub(super) struct GrpcConnection {
    http2: Http2ClientConnection,
    /// The method of the first call. Its path is in the server's HPACK table, so calls of this method have
    /// the shortest headers.
    path: &'static str,
    next_stream: u32,
    open: HashMap<u32, Call>,
    /// The send window of a new stream, in bytes.
    initial_window: i64,
    trailers: TrailerChecker,
    /// A description of the first call that failed.
    pub first_failure: Option<String>,
}

/// The state of a call in flight.
struct Call {
    /// The path of the call's method, for error messages.
    path: &'static str,
    /// The stream's send window, in bytes.
    window: i64,
    /// DATA bytes received since the last WINDOW_UPDATE for this stream.
    received: u32,
    /// The received part of a message that is still incomplete.
    partial: Vec<u8>,
}

impl GrpcConnection {
    /// Connects to `target`. The first call must use the method at `path`.
    pub(super) fn open(target: &Target, path: &'static str) -> io::Result<GrpcConnection> {
        Ok(GrpcConnection {
            http2: Http2ClientConnection::open(target)?,
            path,
            next_stream: 1,
            open: HashMap::default(),
            initial_window: WINDOW_DEFAULT,
            trailers: TrailerChecker::default(),
            first_failure: None,
        })
    }

    /// Returns the number of calls in flight.
    pub(super) fn in_flight(&self) -> usize {
        self.open.len()
    }

    /// Returns whether flow control allows a new call with a message of `len` bytes.
    pub(super) fn can_send(&self, len: usize) -> bool {
        self.http2.window.min(self.initial_window) >= (PREFIX_LEN + len) as i64
    }

    /// Starts a streaming call of the connection's method and returns its stream ID.
    pub(super) fn start_stream(&mut self) -> u32 {
        self.start_call(self.path)
    }

    fn start_call(&mut self, path: &'static str) -> u32 {
        let stream = self.next_stream;
        self.next_stream += 2;
        let block = match stream {
            1 => &first_header_block(self.path)[..],
            _ if path == self.path => &INDEXED_HEADER_BLOCK,
            _ => &header_block_for_path(path),
        };
        let output = &mut self.http2.socket.output;
        output.extend_from_slice(&frame_header(block.len(), kind::HEADERS, kind::END_HEADERS, stream));
        output.extend_from_slice(block);
        let call = Call { path, window: self.initial_window, received: 0, partial: Vec::new() };
        self.open.insert(stream, call);
        stream
    }

    /// Queues `message` on an open stream. Fails if the stream has ended or a flow-control window is too
    /// small for the message.
    pub(super) fn send_message(&mut self, stream: u32, message: &[u8]) -> io::Result<()> {
        self.send(stream, message, 0)
    }

    /// Starts a unary call of the method at `path` and returns its stream ID.
    ///
    /// # Panics
    ///
    /// Panics if this is the first call and `path` is not the method for which the connection was opened.
    pub(super) fn start_unary(&mut self, path: &'static str, message: &[u8]) -> io::Result<u32> {
        assert!(
            self.next_stream > 1 || path == self.path,
            "the first call is {path}, but the connection was opened for {}",
            self.path
        );
        let stream = self.start_call(path);
        self.send(stream, message, kind::END_STREAM)?;
        Ok(stream)
    }

    fn send(&mut self, stream: u32, message: &[u8], flags: u8) -> io::Result<()> {
        let len = PREFIX_LEN + message.len();
        let call = self.open.get_mut(&stream).ok_or_else(|| {
            let reason = self.first_failure.as_deref().unwrap_or("the server reported no error");
            io::Error::other(format!("cannot send on stream {stream} because it has ended: {reason}"))
        })?;
        if self.http2.window.min(call.window) < len as i64 {
            return Err(io::Error::other(format!(
                "cannot send a {} request: the server's flow-control window is exhausted",
                call.path
            )));
        }
        self.http2.window -= len as i64;
        call.window -= len as i64;
        let output = &mut self.http2.socket.output;
        output.extend_from_slice(&frame_header(len, kind::DATA, flags, stream));
        output.push(0);
        output.extend_from_slice(&(message.len() as u32).to_be_bytes());
        output.extend_from_slice(message);
        Ok(())
    }

    /// Reads the available input and calls `on_message` with each complete message and its stream ID.
    pub(super) fn receive(
        &mut self,
        on_message: &mut impl FnMut(&mut GrpcConnection, u32, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(mut input) = self.http2.read()? else { return Ok(()) };
        while let Some(frame) = input.next_frame() {
            self.http2.on_frame(&frame)?;
            self.on_frame(&frame, on_message)?;
        }
        self.http2.restore_buffer(input);
        Ok(())
    }

    fn on_frame(
        &mut self,
        frame: &Frame<'_>,
        on_message: &mut impl FnMut(&mut GrpcConnection, u32, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        match frame.kind {
            kind::DATA => self.on_data(frame, on_message)?,
            kind::HEADERS if frame.flags & kind::END_STREAM != 0 => {
                let result = self.trailers.check(frame.payload).map_err(|error| error.to_string());
                self.finish_call(frame.stream, result);
            }
            // After a complete response, RST_STREAM only means that the server needs no more of the request
            // (RFC 9113 §8.1). It is a failure only if the call is still open.
            kind::RST_STREAM if self.open.contains_key(&frame.stream) => {
                let error = match frame.payload.first_chunk().copied().map(u32::from_be_bytes) {
                    Some(code) => format!("the server reset the stream with HTTP/2 error code {code}"),
                    None => "the server reset the stream without an error code".to_owned(),
                };
                self.finish_call(frame.stream, Err(error));
            }
            kind::SETTINGS if frame.flags & kind::ACK == 0 => {
                if let Some(window) = frame.initial_window() {
                    let change = window - self.initial_window;
                    self.initial_window = window;
                    self.open.values_mut().for_each(|call| call.window += change);
                }
            }
            kind::WINDOW_UPDATE => {
                if let Some(call) = self.open.get_mut(&frame.stream) {
                    call.window += frame.window_increment();
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn on_data(
        &mut self,
        frame: &Frame<'_>,
        on_message: &mut impl FnMut(&mut GrpcConnection, u32, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(call) = self.open.get_mut(&frame.stream) else { return Ok(()) };
        call.received += frame.payload.len() as u32;
        if call.received >= WINDOW_UPDATE_THRESHOLD {
            self.http2.send_window_update(frame.stream, std::mem::take(&mut call.received));
        }
        // Most messages arrive in one frame and are not copied. A message that spans frames is collected in
        // `partial`, which copies each byte once.
        let mut partial = std::mem::take(&mut call.partial);
        let has_partial = !partial.is_empty();
        if has_partial {
            partial.extend_from_slice(frame.payload);
        }
        let all = if has_partial { &partial[..] } else { frame.payload };
        let mut rest = all;
        while let Some((message, after)) = split_message(rest) {
            on_message(self, frame.stream, message)?;
            rest = after;
        }
        let taken = all.len() - rest.len();
        if has_partial {
            partial.drain(..taken);
        } else {
            partial.extend_from_slice(&frame.payload[taken..]);
        }
        if let Some(call) = self.open.get_mut(&frame.stream) {
            call.partial = partial;
        }
        Ok(())
    }

    fn finish_call(&mut self, stream: u32, result: Result<(), String>) {
        self.open.remove(&stream);
        if let Err(failure) = result {
            self.first_failure.get_or_insert(failure);
        }
    }
}

/// Splits `bytes` into its first gRPC message and the remainder. Returns `None` if the message is incomplete.
fn split_message(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (prefix, rest) = bytes.split_first_chunk::<PREFIX_LEN>()?;
    rest.split_at_checked(u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize)
}

/// Flushes all connections, waits for input for at most `limit`, and calls `on_message` with each message,
/// its connection and the index of that connection. Fails if any call has failed.
pub(super) fn poll_connections(
    connections: &mut [GrpcConnection],
    limit: Duration,
    mut on_message: impl FnMut(usize, &mut GrpcConnection, u32, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let readable = flush_and_wait(connections.iter_mut().map(|conn| &mut conn.http2.socket), limit)?;
    for (index, _) in readable.into_iter().enumerate().filter(|(_, readable)| *readable) {
        connections[index].receive(&mut |conn, stream, message| on_message(index, conn, stream, message))?;
    }
    match connections.iter().find_map(|conn| conn.first_failure.as_ref()) {
        Some(failure) => Err(io::Error::other(failure.clone())),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_messages_are_split_off() {
        let bytes = [0, 0, 0, 0, 2, 7, 8, 0, 0, 0, 0, 1];
        let (message, rest) = split_message(&bytes).unwrap();
        assert_eq!((message, rest), (&[7, 8][..], &bytes[7..]));
        assert!(split_message(rest).is_none());
    }
}
