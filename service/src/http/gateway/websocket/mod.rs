//! WebSockets (RFC 6455) on the JSON gateway, compatible with etcd's grpc-websocket-proxy.
//!
//! A WebSocket carries one gRPC call, which its URL path names. Each message from the client holds a request
//! as JSON, and each response is sent as one text message. Unlike the body of a `POST`, the requests can
//! continue while responses are sent. The connection closes when the call ends, and closing the connection
//! cancels the call.
//!
//! `handshake.rs` accepts the upgrade, and `decoder.rs` assembles the client's messages. This file moves
//! messages between the socket and the call. Requests and responses take turns, and nothing is read while the
//! socket cannot be written, so a client that does not read cannot make the server queue responses or pongs.
//! Incomplete requests and long responses are charged to the call, and so is the work for each frame.

mod decoder;
mod handshake;

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use decoder::{Decoded, Decoder};
use hyper::rt::{Read, ReadBuf, Write};
use net::grpc::{Code, LocalCall, Metadata, Status};
use net::h2::abuse::MESSAGE_PROGRESS_BYTES_MIN;
use tungstenite::protocol::CloseFrame;
use tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tungstenite::protocol::frame::{Frame, FrameHeader};
use tungstenite::{Error, Message};

use super::json::{self, Method};
use super::{Host, INLINE_MEMORY_BYTES_MAX, JsonStream, error_text, in_background, parse_units, status_json};
use crate::http::charge::{WorkMeter, wait_for_turn};
use crate::http::serve::RequestPhase;
pub use handshake::{Upgrade, accept, is_requested};

/// Maximum number of bytes per read from the socket.
const READ_LEN: usize = 4096;

/// Output is collected until it has this many bytes, or until nothing else is ready. A longer response is
/// written in parts of this size, and the rest stays charged to the call.
const WRITE_LEN: usize = 32 << 10;

/// Maximum number of reads, frames and responses that a connection handles before other tasks get a turn.
const STEPS_PER_TURN: usize = 64;

/// Serves the call that `upgrade` names on `io`, whose handshake is complete, until the call ends or the
/// client leaves. A message from the client may have at most `message_len_max` bytes. `on_phase` learns of the
/// progress of a large message, so that a client cannot leave one incomplete for ever.
///
/// # Errors
///
/// Fails if the socket does, or if the call is evicted while a response is partly sent.
pub async fn serve<I: Read + Write + Unpin>(
    io: I,
    upgrade: Upgrade,
    message_len_max: usize,
    host: &impl Host,
    on_phase: &dyn Fn(RequestPhase),
) -> io::Result<()> {
    let (decoder, work) = (Decoder::new(message_len_max), WorkMeter::default());
    let mut socket = Socket { io, decoder, output: Vec::new(), work, reported_len: 0, on_phase };
    match open_call(&upgrade, host) {
        Ok(mut responses) => {
            socket.exchange(&mut responses).await?;
            socket.flush(Some(responses.call())).await?;
        }
        Err(status) => {
            socket.queue_text(&status_json(&status));
            socket.flush(None).await?;
        }
    }
    // Like etcd, the server sends no close frame of its own when the call has ended.
    poll_fn(|context| Pin::new(&mut socket.io).poll_shutdown(context)).await
}

fn open_call<H: Host>(upgrade: &Upgrade, host: &H) -> Result<JsonStream<H>, Status> {
    let method = Method::find(&upgrade.path).ok_or_else(|| Status::new(Code::NotFound, "Not Found"))?;
    let metadata =
        Metadata::from_headers(|name| upgrade.authorization.as_deref().filter(|_| name == "authorization"))?;
    let call = host.call_local(method.path, metadata)?;
    call.start();
    Ok(JsonStream::new(call, method, host))
}

/// The next thing that a connection has to handle.
enum Event {
    /// The call has produced this response, or has ended.
    Response(Option<String>),
    /// The client has sent a complete message.
    Message(Message),
    /// The client has sent a part of a message.
    Progress,
    /// Nothing is ready, so the collected output should be written.
    Idle,
    /// The client has closed the connection without a close frame.
    Disconnected,
    /// The client has violated the protocol.
    Violation(CloseCode),
    /// The client has announced a message that exceeds the size limit.
    TooLong,
}

/// The server's end of a WebSocket.
struct Socket<'a, I> {
    io: I,
    decoder: Decoder,
    /// Encoded frames that have not been written yet.
    output: Vec<u8>,
    work: WorkMeter,
    /// The length of the incomplete message when its progress was last reported.
    reported_len: usize,
    on_phase: &'a dyn Fn(RequestPhase),
}

impl<I: Read + Write + Unpin> Socket<'_, I> {
    /// Passes messages in both directions until the connection should close. The last frames remain queued.
    async fn exchange<H: Host>(&mut self, responses: &mut JsonStream<H>) -> io::Result<()> {
        let mut step = 0;
        let status = loop {
            step = (step + 1) % STEPS_PER_TURN;
            if step == 0 {
                yield_now().await;
            }
            if self.output.len() >= WRITE_LEN {
                self.flush(Some(responses.call())).await?;
            }
            match poll_fn(|context| self.poll_event(context, responses, step % 2 == 0)).await? {
                Event::Response(Some(line)) => self.send_response(line, responses.call()).await?,
                Event::Response(None) | Event::Disconnected => return Ok(()),
                Event::Message(Message::Ping(data)) => self.queue(Frame::pong(data)),
                Event::Message(Message::Close(close)) => {
                    self.queue_close(close.map(|close| close.code));
                    return Ok(());
                }
                Event::Message(request @ (Message::Text(_) | Message::Binary(_))) => {
                    if let Err(status) = self.forward(request.into_data(), responses).await {
                        break status;
                    }
                }
                Event::Message(Message::Pong(_) | Message::Frame(_)) | Event::Progress => {}
                Event::Idle => self.flush(Some(responses.call())).await?,
                Event::Violation(code) => {
                    self.queue_close(Some(code));
                    return Ok(());
                }
                Event::TooLong => {
                    break Status::new(Code::ResourceExhausted, "etcdserver: request is too large");
                }
            }
        };
        self.queue_text(error_text(&responses.method, &status).trim_end());
        Ok(())
    }

    /// Polls the socket and the call. `prefers_input` decides which of them is served if both are ready.
    fn poll_event<H: Host>(
        &mut self,
        context: &mut Context<'_>,
        responses: &mut JsonStream<H>,
        prefers_input: bool,
    ) -> Poll<io::Result<Event>> {
        for is_input in [prefers_input, !prefers_input] {
            let event = if is_input {
                self.poll_input(context, responses.call())
            } else {
                responses.poll_line(context).map(|line| Ok(Event::Response(line)))
            };
            if event.is_ready() {
                return event;
            }
        }
        if self.output.is_empty() { Poll::Pending } else { Poll::Ready(Ok(Event::Idle)) }
    }

    /// Decodes one frame or else reads from the socket, once the charges for the input so far have been
    /// admitted.
    fn poll_input(&mut self, context: &mut Context<'_>, call: &LocalCall) -> Poll<io::Result<Event>> {
        ready!(poll_admitted(call, context));
        let event = match self.decoder.next_frame() {
            Ok(Decoded::Message(message)) => Event::Message(message),
            Ok(Decoded::Fragment) => Event::Progress,
            Ok(Decoded::Incomplete) => {
                call.charge_input(self.decoder.memory_bytes());
                call.set_upload_len(Some(self.decoder.received_len()).filter(|len| *len > 0));
                if self.decoder.received_len() >= self.reported_len + MESSAGE_PROGRESS_BYTES_MIN {
                    self.reported_len = self.decoder.received_len();
                    (self.on_phase)(RequestPhase::Body);
                }
                ready!(poll_admitted(call, context));
                return self.poll_read(context, call);
            }
            Err(Error::Capacity(_)) => Event::TooLong,
            Err(Error::Utf8(_)) => Event::Violation(CloseCode::Invalid),
            Err(_) => Event::Violation(CloseCode::Protocol),
        };
        self.work.add_received(call, 0);
        Poll::Ready(Ok(event))
    }

    fn poll_read(&mut self, context: &mut Context<'_>, call: &LocalCall) -> Poll<io::Result<Event>> {
        let mut bytes = [0; READ_LEN];
        let mut buffer = ReadBuf::new(&mut bytes);
        ready!(Pin::new(&mut self.io).poll_read(context, buffer.unfilled()))?;
        self.decoder.push(buffer.filled());
        self.work.add_received(call, buffer.filled().len());
        Poll::Ready(Ok(if buffer.filled().is_empty() { Event::Disconnected } else { Event::Progress }))
    }

    /// Converts the requests in one message and sends them to the call. A blank message holds none.
    async fn forward<H: Host>(&mut self, text: Bytes, responses: &JsonStream<H>) -> Result<(), Status> {
        responses.call().set_upload_len(None);
        if self.reported_len > 0 {
            self.reported_len = 0;
            (self.on_phase)(RequestPhase::Streaming);
        }
        if text.trim_ascii().is_empty() {
            return Ok(());
        }
        let (call, method) = (responses.call(), responses.method.clone());
        let (text_bytes, memory_bytes) = (text.len(), json::parse_memory_bytes(&text));
        let parse = move || method.parse_request(&text);
        let requests = if memory_bytes > INLINE_MEMORY_BYTES_MAX {
            // The buffer of a message may be half empty.
            call.charge_input(self.decoder.memory_bytes() + 2 * text_bytes);
            let charge = || call.charge_input(self.decoder.memory_bytes() + memory_bytes);
            let requests = in_background(&responses.host, call, charge, parse).await?;
            call.charge_input(self.decoder.memory_bytes());
            requests
        } else {
            self.work.add(call, parse_units(memory_bytes));
            wait_for_turn(call).await?;
            parse()
        };
        let requests = requests.map_err(|error| Status::new(Code::InvalidArgument, error.to_string()))?;
        requests.into_iter().for_each(|request| call.send(request));
        Ok(())
    }

    /// Sends a response as one frame, without its newline. A short one is only queued.
    async fn send_response(&mut self, mut line: String, call: &LocalCall) -> io::Result<()> {
        line.truncate(line.trim_end().len());
        if line.len() <= WRITE_LEN {
            self.queue_text(&line);
            return Ok(());
        }
        // The socket is not read until the response has been written.
        call.set_upload_len(None);
        let mut left = line.len();
        self.queue_text_header(left);
        call.store(line.into_bytes());
        while left > 0 {
            let part = call.take_stored(WRITE_LEN).map_err(|status| io::Error::other(status.message))?;
            left -= part.len();
            self.output.extend(part);
            self.flush(Some(call)).await?;
        }
        Ok(())
    }

    fn queue(&mut self, frame: Frame) {
        frame.format(&mut self.output).expect("writing to memory cannot fail");
    }

    fn queue_close(&mut self, code: Option<CloseCode>) {
        self.queue(Frame::close(code.map(|code| CloseFrame { code, reason: "".into() })));
    }

    fn queue_text(&mut self, text: &str) {
        self.queue_text_header(text.len());
        self.output.extend_from_slice(text.as_bytes());
    }

    fn queue_text_header(&mut self, len: usize) {
        let header = FrameHeader { opcode: OpCode::Data(Data::Text), ..FrameHeader::default() };
        header.format(len as u64, &mut self.output).expect("writing to memory cannot fail");
    }

    /// Writes all queued output. It fails instead of waiting for the client if `call` has been evicted, because
    /// the connection must then free its memory.
    async fn flush(&mut self, call: Option<&LocalCall>) -> io::Result<()> {
        let output = std::mem::take(&mut self.output);
        let mut unsent = &output[..];
        poll_fn(|context| {
            let written = poll_write_all(&mut self.io, context, &mut unsent);
            if written.is_pending()
                && let Some(call) = call
                && let Poll::Ready(Err(status)) = call.poll_charged(context)
            {
                return Poll::Ready(Err(io::Error::other(status.message)));
            }
            written
        })
        .await
    }
}

/// Polls until the charges of `call` have been admitted. That never happens after an eviction, which the
/// call's last response reports.
fn poll_admitted(call: &LocalCall, context: &mut Context<'_>) -> Poll<()> {
    if ready!(call.poll_charged(context)).is_ok() { Poll::Ready(()) } else { Poll::Pending }
}

/// Writes and flushes `unsent`, and removes from it the bytes that `io` has accepted.
fn poll_write_all(
    io: &mut (impl Write + Unpin),
    context: &mut Context<'_>,
    unsent: &mut &[u8],
) -> Poll<io::Result<()>> {
    while !unsent.is_empty() {
        match ready!(Pin::new(&mut *io).poll_write(context, unsent))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            len => *unsent = &unsent[len..],
        }
    }
    Pin::new(io).poll_flush(context)
}

/// Lets the other tasks of the thread run.
async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if has_yielded {
            return Poll::Ready(());
        }
        has_yielded = true;
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
