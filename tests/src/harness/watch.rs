//! The client side of a `Watch` stream.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use prost::Message;

use crate::harness::proto::etcdserverpb as pb;
use crate::harness::wire::{Conn, Request, StreamId, StreamResponse};
use pb::watch_request::RequestUnion;

/// One watch stream on its own connection.
#[derive(Debug)]
pub struct Watch {
    conn: Conn,
    stream: StreamId,
}

impl Watch {
    /// Connects to `address` and opens the stream.
    ///
    /// # Errors
    ///
    /// Fails if the connection cannot be established.
    pub fn open(address: SocketAddr) -> io::Result<Watch> {
        Watch::open_with(address, &Watch::request())
    }

    /// Returns the headers that open a watch stream, as a request without a body.
    pub fn request() -> Request {
        Request { body: Vec::new(), end: false, ..Request::grpc("/etcdserverpb.Watch/Watch", &[]) }
    }

    /// Connects to `address` and opens the stream with `request`, which is [`Watch::request`] with any
    /// further headers.
    ///
    /// # Errors
    ///
    /// Fails if the connection cannot be established.
    pub fn open_with(address: SocketAddr, request: &Request) -> io::Result<Watch> {
        Watch::open_on(Conn::open(address)?, request)
    }

    /// Works like [`Watch::open_with`], but uses an existing connection.
    ///
    /// # Errors
    ///
    /// Fails if writing to the connection fails.
    pub fn open_on(mut conn: Conn, request: &Request) -> io::Result<Watch> {
        let stream = conn.start(request)?;
        Ok(Watch { conn, stream })
    }

    /// Sends a request on the stream.
    ///
    /// # Errors
    ///
    /// Fails if writing to the connection fails.
    pub fn send(&mut self, request: &pb::WatchRequest) -> io::Result<()> {
        self.conn.send_message(self.stream, &request.encode_to_vec())
    }

    /// Sends a request to create a watcher, without waiting for the response.
    ///
    /// # Errors
    ///
    /// Fails if writing to the connection fails.
    pub fn create(&mut self, create: pb::WatchCreateRequest) -> io::Result<()> {
        self.send(&pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
    }

    /// Sends arbitrary bytes as one gRPC message.
    ///
    /// # Errors
    ///
    /// Fails if writing to the connection fails.
    pub fn send_bytes(&mut self, message: &[u8]) -> io::Result<()> {
        self.conn.send_message(self.stream, message)
    }

    /// Closes the sending side of the stream. Responses can still be received.
    ///
    /// # Errors
    ///
    /// Fails if writing to the connection fails.
    pub fn half_close(&mut self) -> io::Result<()> {
        self.conn.half_close(self.stream)
    }

    /// Returns the next response without decoding it, or `None` if the stream has ended or no response
    /// arrives within `limit`.
    ///
    /// # Errors
    ///
    /// Fails on an I/O or HTTP/2 error.
    pub fn recv_bytes(&mut self, limit: Duration) -> io::Result<Option<Vec<u8>>> {
        self.conn.recv_message(self.stream, limit)
    }

    /// Returns the next response, or `None` if the stream has ended or no response arrives within `limit`.
    ///
    /// # Errors
    ///
    /// Fails on an I/O or HTTP/2 error, or if the response cannot be decoded.
    pub fn recv(&mut self, limit: Duration) -> io::Result<Option<pb::WatchResponse>> {
        let bytes = self.recv_bytes(limit)?;
        bytes.map(|bytes| pb::WatchResponse::decode(&bytes[..]).map_err(io::Error::other)).transpose()
    }

    /// Returns whether the server has ended the stream.
    pub fn has_ended(&self) -> bool {
        self.conn.has_ended(self.stream)
    }

    /// Waits for the server to end the stream, and returns its headers, trailers and the way it ended.
    ///
    /// # Errors
    ///
    /// Fails on an I/O or HTTP/2 error, including a read timeout.
    pub fn end(mut self) -> io::Result<StreamResponse> {
        self.conn.finish(self.stream)
    }
}

/// Returns a request to watch a single key.
pub fn watch_key(key: impl Into<Vec<u8>>) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.into().into(), ..Default::default() }
}

/// Returns a request to watch the keys in `[key, end)`.
pub fn watch_range(key: impl Into<Vec<u8>>, end: impl Into<Vec<u8>>) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { range_end: end.into().into(), ..watch_key(key) }
}
