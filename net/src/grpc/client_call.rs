//! A client's call over a stream of bytes, on a connection of its own: whoever drops it cancels the call.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_io::{AsyncRead, AsyncWrite};

use super::client::{Client, Event, Ticket};
use super::{Code, Status};
use crate::hpack::encode::Field;

/// Bytes received at a time, inside a long message
const READ_LEN: usize = 64 << 10;

/// and otherwise: many calls wait for long, and have the buffer meanwhile.
const READ_LEN_MIN: usize = 2 << 10;

/// A call under way.
pub struct Asking<C> {
    connection: C,
    client: Client,
    ticket: Ticket,
    /// Received and not taken yet.
    input: Vec<u8>,
    /// The message that is arriving, and how much of it is missing.
    message: Vec<u8>,
    missing: u64,
    /// It is over.
    ended: bool,
}

impl<C: AsyncRead + AsyncWrite + Unpin> Asking<C> {
    /// Begins a call, and ends its request behind the last of `messages`.
    pub fn begin(connection: C, path: &str, fields: &[Field<'_>], messages: &[Vec<u8>]) -> Asking<C> {
        let mut client = Client::new();
        let ticket = client.begin(path, fields);
        for (index, message) in messages.iter().enumerate() {
            client.send(ticket, message, index + 1 == messages.len());
        }
        let (input, message) = (Vec::new(), Vec::new());
        Asking { connection, client, ticket, input, message, missing: 0, ended: false }
    }

    /// The one answer of a call that has one.
    pub fn poll_whole(&mut self, context: &mut Context<'_>) -> Poll<Result<Vec<u8>, Status>> {
        let answer = ready!(self.poll_message(context));
        Poll::Ready(answer.unwrap_or_else(|| Err(Status::new(Code::Internal, "the call has no answer"))))
    }

    /// The next message, or an error that ends the call; none if it has ended.
    pub fn poll_message(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Vec<u8>, Status>>> {
        loop {
            if self.ended {
                return Poll::Ready(None);
            }
            let heard = match self.hear() {
                Ok(heard) => heard,
                Err(text) => Some(Err(Status::new(Code::Unavailable, text))),
            };
            self.ended |= matches!(heard, Some(Err(_)));
            if heard.is_some() {
                return Poll::Ready(heard);
            }
            if !self.ended && ready!(self.poll_connection(context)).is_err() {
                self.ended = true;
                return Poll::Ready(Some(Err(Status::new(Code::Unavailable, "etcdserver: server stopped"))));
            }
        }
    }

    /// Takes what was received, up to the end of a message.
    fn hear(&mut self) -> Result<Option<Result<Vec<u8>, Status>>, &'static str> {
        let input = std::mem::take(&mut self.input);
        let mut rest = &input[..];
        let heard = loop {
            match self.client.poll_event(&mut rest).map_err(|error| error.text)? {
                None => break None,
                Some(Event::Message { len, .. }) => {
                    self.missing = len;
                    self.message.clear();
                }
                Some(Event::Bytes { bytes, .. }) => {
                    self.missing -= bytes.len() as u64;
                    self.message.extend_from_slice(bytes);
                    self.client.release(self.ticket);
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
        Ok(heard)
    }

    /// Sends what there is to say, and waits for more to hear.
    fn poll_connection(&mut self, context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        while !self.client.output().is_empty() {
            match Pin::new(&mut self.connection).poll_write(context, self.client.output())? {
                Poll::Ready(sent) => self.client.consume_output(sent),
                Poll::Pending => break,
            }
        }
        let held = self.input.len();
        let room = if self.missing > READ_LEN_MIN as u64 { READ_LEN } else { READ_LEN_MIN };
        self.input.resize(held + room, 0);
        let received = Pin::new(&mut self.connection).poll_read(context, &mut self.input[held..]);
        self.input.truncate(held + if let Poll::Ready(Ok(len)) = received { len } else { 0 });
        match ready!(received)? {
            0 => Poll::Ready(Err(std::io::ErrorKind::UnexpectedEof.into())),
            _ => Poll::Ready(Ok(())),
        }
    }
}
