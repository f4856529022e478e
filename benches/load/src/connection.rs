//! The interface between the run loop and a connection, and its implementation for unary gRPC calls.

use std::collections::VecDeque;
use std::io;
use std::time::Instant;

use super::http2::{Frame, Link, Trailers, kind};
use super::socket::{Socket, Target};
use super::workload::{KEY_LEN, Template, Workload, key_bytes};

/// A client connection on which several requests can be in flight.
///
/// The run loop uses this trait to queue requests and to collect responses. No method blocks.
pub trait Caller {
    /// Returns the underlying socket, which the run loop flushes and polls.
    fn socket(&mut self) -> &mut Socket;
    /// Returns the number of requests that have no response yet.
    fn under_way(&self) -> usize;
    /// Returns whether flow control allows another request to be sent.
    fn has_room(&self) -> bool;
    /// Queues a request for key number `key` (see [`key_bytes`]). Its latency is measured from `due`.
    fn request(&mut self, key: u64, due: Instant);
    /// Reads the available input and calls `done` with the due time of each request that has completed,
    /// successfully or not.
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
pub struct Unary {
    link: Link,
    /// The template for the first request, which adds the headers to the server's HPACK table.
    first: Template,
    /// The template for all later requests, which refer to the headers by index.
    later: Template,
    next_stream: u32,
    /// The due time of each stream, in order of stream ID, or `None` once the stream has completed. Streams
    /// complete nearly in order, so the queue stays short.
    due: VecDeque<Option<Instant>>,
    /// The stream ID that `due[0]` belongs to.
    oldest: u32,
    under_way: usize,
    trailers: Trailers,
    failures: u64,
    failure: Option<String>,
}

impl Unary {
    /// Connects to `target` and prepares the request templates for `workload`.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection cannot be established.
    pub fn open(target: &Target, workload: &Workload) -> io::Result<Unary> {
        Ok(Unary {
            link: Link::open(target)?,
            first: Template::new(workload, true),
            later: Template::new(workload, false),
            next_stream: 1,
            due: VecDeque::new(),
            oldest: 1,
            under_way: 0,
            trailers: Trailers::default(),
            failures: 0,
            failure: None,
        })
    }

    /// Queues a request for `key`, to which the workload's prefix is prepended. The caller must check
    /// [`Connection::can_send`] first.
    pub fn request_key(&mut self, key: &[u8; KEY_LEN], due: Instant) {
        let template = if self.next_stream == 1 { &self.first } else { &self.later };
        template.write(&mut self.link.socket.output, self.next_stream, key);
        self.link.window -= template.data_len() as i64;
        self.next_stream += 2;
        self.under_way += 1;
        self.due.push_back(Some(due));
    }

    fn on_frame(&mut self, frame: &Frame<'_>, done: &mut dyn FnMut(Instant)) {
        match frame.kind {
            kind::HEADERS if frame.flags & kind::END_STREAM != 0 => {
                if let Err(failure) = self.trailers.check(frame.payload) {
                    self.fail(failure.to_string());
                }
                self.finish(frame.stream, done);
            }
            // After a complete response, RST_STREAM only means that the server needs no more of the request
            // (RFC 9113 §8.1). It is a failure only if the stream was still in flight.
            kind::RST_STREAM if self.finish(frame.stream, done) => {
                self.fail(format!("the server reset the stream with error code {:?}", frame.payload));
            }
            _ => {}
        }
    }

    /// Marks `stream` as complete and calls `done`. Returns false if the stream was already complete.
    fn finish(&mut self, stream: u32, done: &mut dyn FnMut(Instant)) -> bool {
        let slot = (stream.wrapping_sub(self.oldest) / 2) as usize;
        let Some(due) = self.due.get_mut(slot).and_then(Option::take) else { return false };
        self.under_way -= 1;
        done(due);
        while let Some(None) = self.due.front() {
            self.due.pop_front();
            self.oldest += 2;
        }
        true
    }

    fn fail(&mut self, failure: String) {
        self.failures += 1;
        self.failure.get_or_insert(failure);
    }
}

impl Caller for Unary {
    fn socket(&mut self) -> &mut Socket {
        &mut self.link.socket
    }

    fn under_way(&self) -> usize {
        self.under_way
    }

    fn has_room(&self) -> bool {
        self.link.window >= self.first.data_len() as i64
    }

    fn request(&mut self, key: u64, due: Instant) {
        self.request_key(&key_bytes(key), due);
    }

    fn receive(&mut self, done: &mut dyn FnMut(Instant)) -> io::Result<()> {
        let Some(mut input) = self.link.read()? else { return Ok(()) };
        while let Some(frame) = input.next_frame() {
            self.link.on_frame(&frame)?;
            self.on_frame(&frame, done);
        }
        self.link.keep(input);
        Ok(())
    }

    fn failures(&self) -> (u64, Option<&str>) {
        (self.failures, self.failure.as_deref())
    }
}
