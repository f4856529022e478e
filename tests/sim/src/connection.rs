//! The client's end of a gRPC connection, together with the socket that carries it.
//!
//! A [`SimulatedConnection`] exchanges real HTTP/2 frames with the server, using a [`test_client::Client`]. Simulated
//! clients may misbehave: they may leave a message unfinished, withhold flow-control credit, or stop reading
//! from the socket. The socket has no latency.
//!
//! A client obeys the server's flow-control windows, and interleaves the frames of its streams as Go's client
//! does. The exception is a client that never reads: it cannot see the windows, and sends everything at once.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use engine::error::{ApiError, Code};
use net::h2::Reason;
use service::RpcError;
use test_client::frame::{self, FRAME_SIZE_MAX, FrameKind, WINDOW_DEFAULT, WINDOW_MAX, setting};
use test_client::grpc::{PREFIX_LEN, frame_message};
use test_client::{Client, Stream, StreamEnd};

/// The number of bytes that the socket of a client that does not read accepts.
const SOCKET_BUFFER_BYTES: usize = 8 << 10;

/// How a client takes the server's responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// The client reads its socket and returns flow-control credit at once.
    Eager,
    /// The client reads its socket, but returns credit only in [`SimulatedConnection::grant_credit`].
    OnRequest,
    /// The client never reads its socket.
    Never,
}

/// The reason why a call did not succeed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallFailure {
    /// The server returned one of etcd's errors.
    Api(ApiError),
    /// The server returned another gRPC status code and message.
    Status(u32, String),
    /// The server reset the stream with this HTTP/2 error code.
    Reset(u32),
}

impl CallFailure {
    /// Returns the error that this failure stands for if it comes from a member that sheds its clients. A refused
    /// stream promises that the call has had no effect.
    pub fn as_shed(&self) -> Option<ApiError> {
        match *self {
            CallFailure::Api(error @ (ApiError::Stuck | ApiError::TimeoutStuck)) => Some(error),
            _ if self.is_refused_stream() => Some(ApiError::Stuck),
            _ => None,
        }
    }

    /// Returns whether the server has reset the stream with `REFUSED_STREAM`.
    pub fn is_refused_stream(&self) -> bool {
        *self == CallFailure::Reset(Reason::RefusedStream as u32)
    }

    /// Returns whether the server ended the call to protect its own resources.
    pub fn is_refusal(&self) -> bool {
        match *self {
            CallFailure::Api(_) => false,
            CallFailure::Status(code, _) => code == Code::ResourceExhausted as u32,
            CallFailure::Reset(code) => code == Reason::EnhanceYourCalm as u32,
        }
    }
}

/// A call that the server has ended.
#[derive(Debug)]
pub struct EndedCall {
    /// The value that was passed to [`SimulatedConnection::begin`].
    pub tag: usize,
    /// The complete response messages that had not been taken yet.
    pub messages: Vec<Bytes>,
    /// The final status.
    pub status: Result<(), CallFailure>,
}

/// The client's end of one connection. Calls are identified by their HTTP/2 stream ID.
#[derive(Debug)]
pub struct SimulatedConnection {
    reading: Reading,
    /// The initial flow-control window of each stream, in bytes.
    window: u32,
    client: Client,
    /// The tags of the calls in flight.
    tags: BTreeMap<u32, usize>,
    /// The request bytes of each stream that wait for credit, each with whether they end the request.
    unsent: BTreeMap<u32, VecDeque<(Bytes, bool)>>,
    /// The token that new calls carry.
    token: Option<String>,
    ended: VecDeque<EndedCall>,
    /// The number of bytes that the server has written and the client has not read.
    unread_bytes: usize,
    /// Whether the server has sent its settings.
    is_established: bool,
    /// The last stream that the server will process, once it has sent GOAWAY.
    last_stream: Option<u32>,
}

impl SimulatedConnection {
    /// Creates a connection and sends the preface. `window` is the initial window of each stream, in bytes.
    pub fn new(reading: Reading, window: u32) -> SimulatedConnection {
        let mut client = Client::new(&[(setting::INITIAL_WINDOW_SIZE, window)]);
        // No run receives 2 GiB, so the window of the connection never needs another update.
        client.grant(0, WINDOW_MAX - WINDOW_DEFAULT);
        SimulatedConnection {
            reading,
            window,
            client,
            tags: BTreeMap::new(),
            unsent: BTreeMap::new(),
            token: None,
            ended: VecDeque::new(),
            unread_bytes: 0,
            is_established: false,
            last_stream: None,
        }
    }

    /// Sets the token that later calls carry.
    pub fn set_token(&mut self, token: Option<&str>) {
        self.token = token.map(str::to_owned);
    }

    /// Starts a call of the method at `path`, and returns its stream ID. `tag` identifies the call in the
    /// [`EndedCall`].
    pub fn begin(&mut self, path: &str, tag: usize) -> u32 {
        let token = self.token.as_deref().map(|token| ("token", token));
        let stream = self.client.open_call(path, token.as_slice());
        self.on_opened(stream, tag);
        stream
    }

    /// Works like [`SimulatedConnection::begin`], for a call that has no token and asks to fail if the member has no leader.
    pub fn begin_with_leader(&mut self, path: &str, tag: usize) -> u32 {
        let stream = self.client.open_call(path, &[("hasleader", "true")]);
        self.on_opened(stream, tag);
        stream
    }

    /// Records a new call. It ends at once if a GOAWAY frame has said that the server will ignore it.
    fn on_opened(&mut self, stream: u32, tag: usize) {
        self.tags.insert(stream, tag);
        if self.last_stream.is_some_and(|last| stream > last) {
            let end = StreamEnd::Reset(Reason::RefusedStream as u32);
            self.client.streams.entry(stream).and_modify(|state| state.finish(end));
            self.collect_if_ended(stream);
        }
    }

    /// Starts a call that has a single request message, and returns its stream ID.
    pub fn call(&mut self, path: &str, tag: usize, message: &[u8]) -> u32 {
        let stream = self.begin(path, tag);
        self.write(stream, frame_message(message, false), true);
        stream
    }

    /// Sends a request message and keeps the request stream open.
    pub fn send(&mut self, stream: u32, message: &[u8]) {
        self.write(stream, frame_message(message, false), false);
    }

    /// Announces a message of twice the length of `half`, and sends only `half`.
    pub fn send_half(&mut self, stream: u32, half: &[u8]) {
        let mut body = frame_message(&half.repeat(2), false);
        body.truncate(PREFIX_LEN + half.len());
        self.write(stream, body, false);
    }

    fn write(&mut self, stream: u32, body: Vec<u8>, ends: bool) {
        let fits = !self.unsent.contains_key(&stream) && body.len() <= self.client.send_window(stream);
        if fits || self.reading == Reading::Never {
            return self.client.send_data(stream, &body, ends);
        }
        self.unsent.entry(stream).or_default().push_back((body.into(), ends));
        self.send_frames();
    }

    /// Sends one frame of each waiting stream in turn, for as long as any of them has credit.
    fn send_frames(&mut self) {
        let SimulatedConnection { client, unsent, .. } = self;
        let mut has_sent = true;
        while std::mem::take(&mut has_sent) {
            unsent.retain(|&stream, bodies| {
                let (body, ends) = bodies.front_mut().expect("an empty queue is removed");
                let part = body.split_to(body.len().min(FRAME_SIZE_MAX).min(client.send_window(stream)));
                if !part.is_empty() {
                    client.send_data(stream, &part, *ends && body.is_empty());
                    has_sent = true;
                }
                bodies.pop_front_if(|(body, _)| body.is_empty());
                !bodies.is_empty() && client.streams.contains_key(&stream)
            });
        }
    }

    /// Cancels a call. It produces no [`EndedCall`].
    pub fn cancel(&mut self, stream: u32) {
        if self.tags.remove(&stream).is_some() {
            self.client.streams.remove(&stream);
            self.client.output.extend(frame::reset(stream));
        }
    }

    /// Lets the server send `bytes` bytes on a stream, unless it may still send more than half as many.
    pub fn grant_credit(&mut self, stream: u32, bytes: u32) {
        if let Some(state) =
            self.client.streams.get(&stream).filter(|state| state.credit <= (bytes / 2).into())
        {
            self.client.grant(stream, bytes - state.credit as u32);
        }
    }

    /// Removes and returns the complete messages that a call in flight has received.
    pub fn take_messages(&mut self, stream: u32) -> Vec<Bytes> {
        std::iter::from_fn(|| self.client.streams.get_mut(&stream)?.take_message()).collect()
    }

    /// Returns the next call that the server has ended.
    pub fn poll_ended(&mut self) -> Option<EndedCall> {
        self.ended.pop_front()
    }

    /// Returns whether the server has accepted the connection by sending its settings.
    pub fn is_established(&self) -> bool {
        self.is_established
    }

    /// Returns whether the server has sent GOAWAY, after which the client should start no calls here.
    pub fn is_going_away(&self) -> bool {
        self.last_stream.is_some()
    }

    /// Returns whether a call is in flight, or has ended and has not been taken.
    pub fn has_calls(&self) -> bool {
        !self.tags.is_empty() || !self.ended.is_empty()
    }

    /// Returns the bytes that wait for the server to read them.
    pub fn sent(&self) -> &[u8] {
        &self.client.output
    }

    /// Returns whether the server has read everything that the client wants to send.
    pub fn is_flushed(&self) -> bool {
        self.unsent.is_empty() && self.client.output.is_empty()
    }

    /// Records that the server has read the first `bytes` bytes of [`SimulatedConnection::sent`].
    pub fn consume_sent(&mut self, bytes: usize) {
        self.client.output.drain(..bytes);
    }

    /// Writes the server's output to the socket, and returns the number of bytes that the socket accepted.
    ///
    /// # Panics
    ///
    /// Panics if the server violates HTTP/2 or gRPC.
    pub fn receive(&mut self, output: &[u8]) -> usize {
        if self.reading == Reading::Never {
            let accepted = output.len().min(SOCKET_BUFFER_BYTES - self.unread_bytes);
            self.unread_bytes += accepted;
            return accepted;
        }
        // The socket accepts all output, and the server writes only whole frames.
        for frame in frame::split(output) {
            self.client.handle_frame(&frame).expect("the server follows the protocol");
            match frame.kind {
                FrameKind::Data if self.reading == Reading::Eager => {
                    self.grant_credit(frame.stream, self.window)
                }
                FrameKind::Headers | FrameKind::RstStream => self.collect_if_ended(frame.stream),
                FrameKind::Settings => self.is_established = true,
                FrameKind::GoAway => {
                    self.last_stream = Some(frame.u32_at(0).expect("the client has parsed the frame"));
                    let streams: Vec<u32> = self.tags.keys().copied().collect();
                    streams.into_iter().for_each(|stream| self.collect_if_ended(stream));
                }
                _ => {}
            }
        }
        self.send_frames();
        output.len()
    }

    fn collect_if_ended(&mut self, stream: u32) {
        let Some(status) = self.client.streams.get(&stream).and_then(final_status) else { return };
        let messages = self.take_messages(stream);
        let state = self.client.streams.remove(&stream).expect("the stream was found above");
        assert!(status.is_err() || state.body.is_empty(), "a call succeeded in the middle of a message");
        let tag = self.tags.remove(&stream).expect("every call in flight has a tag");
        self.ended.push_back(EndedCall { tag, messages, status });
    }
}

/// Returns the result of a call, or `None` if it is still in flight.
fn final_status(Stream { status, message, end, .. }: &Stream) -> Option<Result<(), CallFailure>> {
    match (*status, end) {
        (Some(0), _) => Some(Ok(())),
        (Some(code), _) => {
            let known = RpcError::parse(message).filter(|error| error.code() as u32 == code);
            Some(Err(known.map_or_else(|| CallFailure::Status(code, message.clone()), CallFailure::Api)))
        }
        (None, Some(StreamEnd::Reset(code))) => Some(Err(CallFailure::Reset(*code))),
        // The server has not processed a stream that its GOAWAY leaves out.
        (None, Some(StreamEnd::GoAway(..))) => Some(Err(CallFailure::Reset(Reason::RefusedStream as u32))),
        (None, _) => None,
    }
}
