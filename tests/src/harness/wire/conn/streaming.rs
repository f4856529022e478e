//! Streaming gRPC calls, whose messages are sent and received one at a time.

use std::io::{self, BufRead, Write};
use std::time::{Duration, Instant};

use super::{Conn, RESPONSE_TIMEOUT, StreamId};
use crate::harness::wire::frame::{FRAME_SIZE_MAX, Frame, FrameKind, flag};
use crate::harness::wire::grpc::{Request, frame_message};

const CANCEL: u32 = 8;

impl Conn {
    /// Opens a call to the method at `path` and sends only its headers.
    ///
    /// # Errors
    ///
    /// Fails if writing to the connection fails.
    pub fn open_stream(&mut self, path: &str) -> io::Result<StreamId> {
        self.start(&Request { body: Vec::new(), end: false, ..Request::grpc(path, &[]) })
    }

    /// Sends one message. Flow control is not checked, so the message must fit into the send window.
    ///
    /// # Errors
    ///
    /// Fails if writing to the connection fails.
    pub fn send_message(&mut self, stream: StreamId, message: &[u8]) -> io::Result<()> {
        let mut bytes = Vec::new();
        for chunk in frame_message(message, false).chunks(FRAME_SIZE_MAX) {
            Frame::new(FrameKind::Data, 0, stream.0, chunk).write(&mut bytes)?;
        }
        self.writer.write_all(&bytes)
    }

    /// Closes the sending side of `stream`.
    ///
    /// # Errors
    ///
    /// Fails if writing to the connection fails.
    pub fn half_close(&mut self, stream: StreamId) -> io::Result<()> {
        self.send(&Frame::new(FrameKind::Data, flag::END_STREAM, stream.0, []))
    }

    /// Cancels the call with RST_STREAM and discards everything received on it.
    ///
    /// # Errors
    ///
    /// Fails if writing to the connection fails.
    pub fn cancel(&mut self, stream: StreamId) -> io::Result<()> {
        self.streams.remove(&stream.0);
        self.send(&Frame::new(FrameKind::RstStream, 0, stream.0, CANCEL.to_be_bytes()))
    }

    /// Returns whether the call has ended. If the server ended it, [`Conn::finish`] returns the details.
    pub fn has_ended(&self, stream: StreamId) -> bool {
        self.streams.get(&stream.0).is_none_or(|stream| stream.end.is_some())
    }

    /// Returns the next message of a call, or `None` if the call has ended or no message arrives within
    /// `limit`.
    ///
    /// # Errors
    ///
    /// Fails on an I/O or HTTP/2 error.
    pub fn recv_message(&mut self, stream: StreamId, limit: Duration) -> io::Result<Option<Vec<u8>>> {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(message) = self.take_message(stream) {
                return Ok(Some(message));
            }
            if self.has_ended(stream) || !self.has_input(deadline)? {
                return Ok(None);
            }
            self.process_frame()?;
        }
    }

    /// Returns the next message that has already been received in full, without reading from the socket.
    pub fn take_message(&mut self, stream: StreamId) -> Option<Vec<u8>> {
        let stream = self.streams.get_mut(&stream.0)?;
        let rest = stream.body.get(stream.consumed..)?;
        let (prefix, rest) = rest.split_first_chunk::<5>()?;
        let len = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
        let message = rest.get(..len)?.to_vec();
        stream.consumed += 5 + len;
        if stream.consumed > CONSUMED_BYTES_MAX {
            stream.body.drain(..std::mem::take(&mut stream.consumed));
        }
        Some(message)
    }

    /// Removes and returns the body bytes received so far, regardless of message boundaries.
    ///
    /// If there are none, it waits for some. It returns `None` once the stream has ended. Use it for bodies
    /// that are too large to collect in memory.
    ///
    /// # Errors
    ///
    /// Fails on an I/O or HTTP/2 error, including a timeout.
    pub fn take_body(&mut self, stream: StreamId) -> io::Result<Option<Vec<u8>>> {
        loop {
            let Some(stream) = self.streams.get_mut(&stream.0) else { return Ok(None) };
            if !stream.body.is_empty() {
                return Ok(Some(std::mem::take(&mut stream.body)));
            }
            if stream.end.is_some() {
                return Ok(None);
            }
            self.process_frame()?;
        }
    }

    /// Waits until a byte is available or `deadline` passes. Nothing is consumed, so reaching the deadline
    /// cannot leave a frame half read.
    fn has_input(&mut self, deadline: Instant) -> io::Result<bool> {
        let wait = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
        self.writer.set_read_timeout(Some(wait))?;
        let filled = self.reader.fill_buf().map(|_| ());
        self.writer.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        match filled {
            Err(error) if matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock) => {
                Ok(false)
            }
            filled => filled.map(|()| true),
        }
    }
}

/// Consumed messages are removed from a stream's buffer once they exceed this many bytes.
const CONSUMED_BYTES_MAX: usize = 1 << 20;
