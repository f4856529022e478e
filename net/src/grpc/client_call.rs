//! A single gRPC call on a dedicated connection, driven by polling an asynchronous byte stream. Dropping the
//! [`ClientCall`] closes the connection, which cancels the call.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_io::{AsyncRead, AsyncWrite};

use super::client::{Client, ClientCallId, Event};
use super::{Code, Status};
use crate::hpack::encode::Field;

/// Read size in bytes while a large message is arriving.
const READ_LEN: usize = 64 << 10;

/// Read size in bytes at all other times. It is small because many calls wait for a long time, and each holds
/// its buffer meanwhile.
const READ_LEN_MIN: usize = 2 << 10;

/// A gRPC call in flight, together with the connection that it owns.
pub struct ClientCall<C> {
    connection: C,
    client: Client,
    id: ClientCallId,
    /// Received bytes that have not been parsed yet.
    input: Vec<u8>,
    /// The received part of the current response message. It needs `missing` more bytes.
    message: Vec<u8>,
    missing: u64,
    /// Whether the call has ended.
    ended: bool,
}

impl<C: AsyncRead + AsyncWrite + Unpin> ClientCall<C> {
    /// Starts a call to the method at `path`, with `fields` as additional headers. The request consists of
    /// `messages`, which must not be empty.
    ///
    /// Nothing is written to `connection` until the call is polled.
    pub fn begin(connection: C, path: &str, fields: &[Field<'_>], messages: &[Vec<u8>]) -> ClientCall<C> {
        let mut client = Client::new();
        let id = client.begin(path, fields);
        for (index, message) in messages.iter().enumerate() {
            client.send(id, message, index + 1 == messages.len());
        }
        let (input, message) = (Vec::new(), Vec::new());
        ClientCall { connection, client, id, input, message, missing: 0, ended: false }
    }

    /// Polls for the response of a unary call.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::poll_message`], or `Internal` if the call succeeds without a response
    /// message.
    pub fn poll_unary(&mut self, context: &mut Context<'_>) -> Poll<Result<Vec<u8>, Status>> {
        let response = ready!(self.poll_message(context));
        Poll::Ready(
            response.unwrap_or_else(|| Err(Status::new(Code::Internal, "the call ended without a response"))),
        )
    }

    /// Polls for the next response message. Returns `None` after the call has ended.
    ///
    /// # Errors
    ///
    /// Returns the status of the call if it fails, or `Unavailable` if the connection fails. Either error
    /// ends the call.
    pub fn poll_message(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Vec<u8>, Status>>> {
        loop {
            if self.ended {
                return Poll::Ready(None);
            }
            let parsed = match self.parse_input() {
                Ok(parsed) => parsed,
                Err(text) => Some(Err(Status::new(Code::Unavailable, text))),
            };
            self.ended |= matches!(parsed, Some(Err(_)));
            if parsed.is_some() {
                return Poll::Ready(parsed);
            }
            if !self.ended && ready!(self.poll_connection(context)).is_err() {
                self.ended = true;
                return Poll::Ready(Some(Err(Status::new(Code::Unavailable, "etcdserver: server stopped"))));
            }
        }
    }

    /// Parses buffered input until a message is complete or the call ends. The outer error is a connection
    /// error, and the inner one is the status of a failed call.
    fn parse_input(&mut self) -> Result<Option<Result<Vec<u8>, Status>>, &'static str> {
        let input = std::mem::take(&mut self.input);
        let mut rest = &input[..];
        let parsed = loop {
            match self.client.poll_event(&mut rest).map_err(|error| error.text)? {
                None => break None,
                Some(Event::Message { len, .. }) => {
                    self.missing = len;
                    self.message.clear();
                }
                Some(Event::Bytes { bytes, .. }) => {
                    self.missing -= bytes.len() as u64;
                    self.message.extend_from_slice(bytes);
                    self.client.release(self.id);
                }
                Some(Event::End { status, .. }) => {
                    self.ended = true;
                    break (status.code != Code::Ok).then_some(Err(status));
                }
            }
            if self.missing == 0 {
                break Some(Ok(std::mem::take(&mut self.message)));
            }
        };
        self.input = rest.to_vec();
        Ok(parsed)
    }

    /// Writes as much pending output as the connection accepts, and then polls for more input.
    fn poll_connection(&mut self, context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        while !self.client.output().is_empty() {
            match Pin::new(&mut self.connection).poll_write(context, self.client.output())? {
                Poll::Ready(sent) => self.client.consume_output(sent),
                Poll::Pending => break,
            }
        }
        let buffered = self.input.len();
        let read_len = if self.missing > READ_LEN_MIN as u64 { READ_LEN } else { READ_LEN_MIN };
        self.input.resize(buffered + read_len, 0);
        let received = Pin::new(&mut self.connection).poll_read(context, &mut self.input[buffered..]);
        self.input.truncate(buffered + if let Poll::Ready(Ok(len)) = received { len } else { 0 });
        match ready!(received)? {
            0 => Poll::Ready(Err(std::io::ErrorKind::UnexpectedEof.into())),
            _ => Poll::Ready(Ok(())),
        }
    }
}
