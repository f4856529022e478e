//! Turns the bytes that a WebSocket client sends into messages. This is a state machine without I/O.
//!
//! `tungstenite` validates and unmasks the frames, and joins fragments. It would allocate the announced
//! length of a frame in advance and keep that memory afterwards, so it is given only complete frames, and is
//! replaced after a long message. [`Decoder::memory_bytes`] therefore follows what the client has really sent.

use std::io::{self, Cursor};

use tungstenite::error::CapacityError;
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::OpCode;
use tungstenite::protocol::{Role, WebSocketConfig, WebSocketContext};
use tungstenite::{Error, Message};

/// The size of the buffer that `tungstenite` keeps between messages, in bytes.
const BUFFER_LEN: usize = 1024;

/// The receiving side of one WebSocket.
#[derive(Debug)]
pub(super) struct Decoder {
    /// The received bytes, starting at a frame header.
    input: Vec<u8>,
    protocol: WebSocketContext,
    /// The total length of the fragments of an incomplete message that `protocol` holds, in bytes.
    fragment_bytes: usize,
    message_len_max: usize,
}

/// The result of [`Decoder::next_frame`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decoded {
    /// The next frame has not been received in full.
    Incomplete,
    /// The frame is a part of a message, and further parts will follow.
    Fragment,
    /// The frame completes this data or control message.
    Message(Message),
}

impl Decoder {
    /// Creates a decoder for messages of at most `message_len_max` bytes.
    pub(super) fn new(message_len_max: usize) -> Decoder {
        Decoder { input: Vec::new(), protocol: new_protocol(), fragment_bytes: 0, message_len_max }
    }

    /// Appends bytes from the socket.
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Returns an upper bound on the memory that incomplete frames and messages hold, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        // Fragments pass through one buffer and are joined in another, and each may be half empty.
        self.input.capacity() + 4 * self.fragment_bytes
    }

    /// Returns the number of bytes that have been received and are not part of a complete message yet.
    pub(super) fn received_len(&self) -> usize {
        self.fragment_bytes + self.input.len()
    }

    /// Consumes one frame, if it is complete.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Capacity`] as soon as a frame header shows that the message is too long, and another
    /// error if the client has violated the protocol. The decoder must not be used after that.
    pub(super) fn next_frame(&mut self) -> Result<Decoded, Error> {
        let mut cursor = Cursor::new(&self.input);
        let Some((header, payload_len)) = FrameHeader::parse(&mut cursor)? else {
            return Ok(Decoded::Incomplete);
        };
        let payload_len = usize::try_from(payload_len).unwrap_or(usize::MAX);
        let is_data = matches!(header.opcode, OpCode::Data(_));
        let size = payload_len.saturating_add(if is_data { self.fragment_bytes } else { 0 });
        if size > self.message_len_max {
            return Err(CapacityError::MessageTooLong { size, max_size: self.message_len_max }.into());
        }
        let header_len = cursor.position() as usize;
        if self.input.len() - header_len < payload_len {
            return Ok(Decoded::Incomplete);
        }
        let rest = self.input.split_off(header_len + payload_len);
        let frame = std::mem::replace(&mut self.input, rest);
        match self.protocol.read(&mut OneFrame(&frame)) {
            Err(Error::Io(error)) if error.kind() == io::ErrorKind::WouldBlock => {
                self.fragment_bytes = size;
                Ok(Decoded::Fragment)
            }
            message => {
                if is_data {
                    self.fragment_bytes = 0;
                    if size > BUFFER_LEN {
                        self.protocol = new_protocol();
                    }
                }
                message.map(Decoded::Message)
            }
        }
    }
}

/// Creates the state of `tungstenite` between two messages. [`Decoder::next_frame`] enforces the size limit.
fn new_protocol() -> WebSocketContext {
    let config =
        WebSocketConfig::default().read_buffer_size(BUFFER_LEN).max_frame_size(None).max_message_size(None);
    WebSocketContext::new(Role::Server, Some(config))
}

/// The stream from which `tungstenite` reads one frame. The replies that it writes are discarded, because the
/// connection sends its own, in order with the responses.
struct OneFrame<'a>(&'a [u8]);

impl io::Read for OneFrame<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.0.is_empty() { Err(io::ErrorKind::WouldBlock.into()) } else { self.0.read(buffer) }
    }
}

impl io::Write for OneFrame<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
