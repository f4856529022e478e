//! One connection with requests under way; unary calls from a template: requests out as flow control allows, answers in.

use std::collections::VecDeque;
use std::io;
use std::time::Instant;

use super::link::{Frame, Link, Trailers, kind};
use super::socket::{Socket, Target};
use super::workload::{KEY_LEN, Template, Workload, key_bytes};

/// A connection with requests under way.
pub trait Caller {
    /// Its bytes.
    fn socket(&mut self) -> &mut Socket;
    /// How many requests have no answer yet.
    fn under_way(&self) -> usize;
    /// Whether the server lets us send one more.
    fn has_room(&self) -> bool;
    /// Puts a request for the key with that number into the output.
    fn request(&mut self, key: u64, due: Instant);
    /// Reads what is there and tells `done` when each finished request was due.
    fn receive(&mut self, done: &mut dyn FnMut(Instant)) -> io::Result<()>;
    /// Answers that were failures so far, and the first of them.
    fn failures(&self) -> (u64, Option<&str>);
}

/// Unary gRPC calls over HTTP/2.
#[derive(Debug)]
pub struct Unary {
    link: Link,
    first: Template,
    later: Template,
    next_stream: u32,
    /// When each stream under way was due, by stream number: streams end nearly in order.
    due: VecDeque<Option<Instant>>,
    /// The stream of `due[0]`.
    oldest: u32,
    under_way: usize,
    trailers: Trailers,
    failures: u64,
    /// The first failure.
    failure: Option<String>,
}

impl Unary {
    /// Connects, for calls of `workload`.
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

    /// Puts a request for `key` into the output.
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
                    self.fail(failure);
                }
                self.finish(frame.stream, done);
            }
            // Behind a whole answer it only says that no more of the request is needed (RFC 9113 §8.1).
            kind::RST_STREAM if self.finish(frame.stream, done) => {
                self.fail(format!("RST_STREAM {:?}", frame.payload));
            }
            _ => {}
        }
    }

    /// False if the stream was over before.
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
