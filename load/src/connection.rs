//! The interface between the run loop and a connection, and its implementation for unary gRPC calls.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use super::http2::{Frame, Http2ClientConnection, TrailerChecker, kind};
use super::socket::{Socket, Target};
use super::workload::{KEY_LEN, Template, Workload, key_bytes};

/// A client connection on which several requests can be in flight.
///
/// The run loop uses this trait to queue requests and to collect responses. No method blocks.
pub trait LoadConnection {
    /// Returns the underlying socket, which the run loop flushes and polls.
    fn socket(&mut self) -> &mut Socket;
    /// Returns the number of requests that have no response yet.
    fn in_flight(&self) -> usize;
    /// Returns whether flow control allows another request to be sent.
    fn can_send(&self) -> bool;
    /// Queues a request for key number `key` (see [`key_bytes`]). Its latency is measured from `due`.
    fn request(&mut self, key: u64, due: Instant);
    /// Reads the available input and calls `done` with the due time of each request that has succeeded.
    /// A request that has failed is only counted in [`LoadConnection::failures`].
    ///
    /// # Errors
    ///
    /// Returns an error if the connection has failed or the server has closed it.
    fn receive(&mut self, done: &mut dyn FnMut(Instant)) -> io::Result<()>;
    /// Returns the number of failed requests so far, and a description of the first failure.
    fn failures(&self) -> (u64, Option<&str>);
}

/// An HTTP/2 connection that sends the unary gRPC calls of one [`Workload`].
#[derive(Debug)]
pub struct UnaryConnection {
    http2: Http2ClientConnection,
    /// The template for the first request, which adds the headers to the server's HPACK table.
    first_template: Template,
    /// The template for all later requests, which refer to the headers by index.
    later_template: Template,
    workload: Workload,
    /// The token in the templates.
    token: Option<String>,
    renewed_token: Arc<Mutex<Option<String>>>,
    next_stream: u32,
    /// The due time of each stream, in order of stream ID, or `None` once the stream has completed. Streams
    /// complete nearly in order, so the queue stays short.
    due: VecDeque<Option<Instant>>,
    /// The stream ID that `due[0]` belongs to.
    oldest_stream: u32,
    in_flight: usize,
    trailers: TrailerChecker,
    failures: u64,
    first_failure: Option<String>,
}

impl UnaryConnection {
    /// Connects to `target` and prepares the request templates for `workload`.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection cannot be established.
    pub fn open(target: &Target, workload: &Workload) -> io::Result<UnaryConnection> {
        Ok(UnaryConnection {
            http2: Http2ClientConnection::open(target)?,
            first_template: Template::new(workload, true, target.token.as_deref()),
            later_template: Template::new(workload, false, target.token.as_deref()),
            workload: *workload,
            token: target.token.clone(),
            renewed_token: Arc::clone(&target.renewed_token),
            next_stream: 1,
            due: VecDeque::new(),
            oldest_stream: 1,
            in_flight: 0,
            trailers: TrailerChecker::default(),
            failures: 0,
            first_failure: None,
        })
    }

    /// Queues a request for `key`, to which the workload's prefix is prepended. The caller must check
    /// [`LoadConnection::can_send`] first.
    pub fn request_key(&mut self, key: &[u8; KEY_LEN], due: Instant) {
        if self.token.is_some() {
            self.adopt_renewed_token();
        }
        let template = if self.next_stream == 1 { &self.first_template } else { &self.later_template };
        template.write(&mut self.http2.socket.output, self.next_stream, key);
        self.http2.window -= template.data_len() as i64;
        self.next_stream += 2;
        self.in_flight += 1;
        self.due.push_back(Some(due));
    }

    fn adopt_renewed_token(&mut self) {
        let renewed = self.renewed_token.lock().unwrap_or_else(PoisonError::into_inner);
        if renewed.is_some() && *renewed != self.token {
            self.token.clone_from(&renewed);
            [self.first_template, self.later_template] =
                [true, false].map(|is_first| Template::new(&self.workload, is_first, renewed.as_deref()));
        }
    }

    fn on_frame(&mut self, frame: &Frame<'_>, done: &mut dyn FnMut(Instant)) {
        match frame.kind {
            kind::HEADERS if frame.flags & kind::END_STREAM != 0 => {
                let Some(due) = self.finish(frame.stream) else { return };
                match self.trailers.check(frame.payload) {
                    Ok(()) => done(due),
                    Err(failure) => self.record_failure(failure.to_string()),
                }
            }
            // After a complete response, RST_STREAM only means that the server needs no more of the request
            // (RFC 9113 §8.1). It is a failure only if the stream was still in flight.
            kind::RST_STREAM if self.finish(frame.stream).is_some() => {
                self.record_failure(format!(
                    "the server reset the stream with error code {:?}",
                    frame.payload
                ));
            }
            _ => {}
        }
    }

    /// Marks `stream` as complete. Returns its due time, or `None` if the stream was already complete.
    fn finish(&mut self, stream: u32) -> Option<Instant> {
        let slot = (stream.wrapping_sub(self.oldest_stream) / 2) as usize;
        let due = self.due.get_mut(slot)?.take()?;
        self.in_flight -= 1;
        while let Some(None) = self.due.front() {
            self.due.pop_front();
            self.oldest_stream += 2;
        }
        Some(due)
    }

    fn record_failure(&mut self, failure: String) {
        self.failures += 1;
        self.first_failure.get_or_insert(failure);
    }
}

impl LoadConnection for UnaryConnection {
    fn socket(&mut self) -> &mut Socket {
        &mut self.http2.socket
    }

    fn in_flight(&self) -> usize {
        self.in_flight
    }

    fn can_send(&self) -> bool {
        self.http2.window >= self.first_template.data_len() as i64
    }

    fn request(&mut self, key: u64, due: Instant) {
        self.request_key(&key_bytes(key), due);
    }

    fn receive(&mut self, done: &mut dyn FnMut(Instant)) -> io::Result<()> {
        let Some(mut input) = self.http2.read()? else { return Ok(()) };
        while let Some(frame) = input.next_frame() {
            self.http2.on_frame(&frame)?;
            self.on_frame(&frame, done);
        }
        self.http2.restore_buffer(input);
        Ok(())
    }

    fn failures(&self) -> (u64, Option<&str>) {
        (self.failures, self.first_failure.as_deref())
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::workload::Method;

    #[test]
    fn requests_carry_the_newest_token() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let workload = Workload { method: Method::Get, prefix: "", keys: 1, value_len: 1 };
        let target = Target { token: Some("initial".into()), ..listener.local_addr().unwrap().into() };
        let mut connection = UnaryConnection::open(&target, &workload).unwrap();
        for renewed in [None, Some("second"), Some("third")] {
            *target.renewed_token.lock().unwrap() = renewed.map(str::to_owned);
            connection.socket().output.clear();
            connection.request(0, Instant::now());
            assert!(
                String::from_utf8_lossy(&connection.socket().output).contains(renewed.unwrap_or("initial"))
            );
        }
    }

    #[test]
    fn only_successful_requests_are_measured() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let workload = Workload { method: Method::Put, prefix: "", keys: 1, value_len: 1 };
        let mut connection =
            UnaryConnection::open(&listener.local_addr().unwrap().into(), &workload).unwrap();
        (0..3).for_each(|key| connection.request(key, Instant::now()));
        let mut measured = Vec::new();
        for (kind, stream, payload) in [
            (kind::HEADERS, 1, &b"\0\x0bgrpc-status\x018"[..]),
            (kind::RST_STREAM, 3, b"\0\0\0\x07"),
            (kind::HEADERS, 5, b"\0\x0bgrpc-status\x010"),
            (kind::RST_STREAM, 5, b"\0\0\0\0"),
        ] {
            let frame = Frame { kind, flags: kind::END_STREAM, stream, payload };
            connection.on_frame(&frame, &mut |_| measured.push(stream));
        }
        assert_eq!((measured, connection.failures().0, connection.in_flight()), (vec![5], 2, 0));
    }
}
