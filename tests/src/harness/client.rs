//! A blocking client for unary etcd RPCs, with typed requests and responses.

use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};

use prost::Message;

use crate::harness::proto::etcdserverpb as pb;
use crate::harness::wait::HANG_TIMEOUT;
use crate::harness::wire::{Conn, Request, Status, StreamEnd, StreamId, StreamResponse};

/// The result of a unary call.
///
/// The outer error is a transport or protocol failure. The inner error is a gRPC status other than OK that
/// the server returned.
pub type Reply<R> = io::Result<Result<R, Status>>;

/// Returns the response to a call that must succeed.
///
/// # Errors
///
/// Fails if the transport failed, or if the server returned a status other than OK.
pub fn expect_ok<R>(reply: Reply<R>) -> io::Result<R> {
    reply?.map_err(|status| io::Error::other(format!("a request failed: {status:?}")))
}

/// Returns the whole HTTP response, including its header, to a request for `path`. The request uses HTTP/1.0,
/// so that the body is not divided into chunks.
///
/// # Errors
///
/// Fails if the connection fails, or if the server is silent for [`HANG_TIMEOUT`].
pub fn http_get(address: SocketAddr, path: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(HANG_TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())?;
    io::read_to_string(stream)
}

/// A client with one HTTP/2 connection to one server.
#[derive(Debug)]
pub struct Client {
    conn: Conn,
    /// The auth token that is sent with every call.
    pub token: Option<String>,
}

impl From<Conn> for Client {
    fn from(conn: Conn) -> Client {
        Client { conn, token: None }
    }
}

impl Client {
    /// Connects to the client port at `address`.
    ///
    /// # Errors
    ///
    /// Fails if the connection cannot be established.
    pub fn open(address: SocketAddr) -> io::Result<Client> {
        Conn::open(address).map(Client::from)
    }

    /// Returns the underlying connection, for setting timeouts or sending malformed requests.
    pub fn conn(&mut self) -> &mut Conn {
        &mut self.conn
    }

    fn request(&self, path: &str, message: &impl Message) -> Request {
        let request = Request::grpc(path, &message.encode_to_vec());
        self.token.iter().fold(request, |request, token| request.with("token", token))
    }

    /// Calls the gRPC method at `path` and waits for the response.
    ///
    /// # Errors
    ///
    /// See [`Reply`].
    pub fn call<Q: Message, R: Message + Default>(&mut self, path: &str, request: &Q) -> Reply<R> {
        let raw = self.conn.exchange(&self.request(path, request))?;
        parse(&raw)
    }

    /// Starts a call to the gRPC method at `path` without waiting. Pass the result to [`Client::finish`].
    ///
    /// # Errors
    ///
    /// Fails if the request cannot be sent.
    pub fn start<Q: Message>(&mut self, path: &str, request: &Q) -> io::Result<StreamId> {
        self.conn.start(&self.request(path, request))
    }

    /// Waits for the response to a call begun with [`Client::start`].
    ///
    /// # Errors
    ///
    /// See [`Reply`].
    pub fn finish<R: Message + Default>(&mut self, stream: StreamId) -> Reply<R> {
        parse(&self.conn.finish(stream)?)
    }

    /// Calls `KV.Range`.
    ///
    /// # Errors
    ///
    /// See [`Reply`].
    pub fn range(&mut self, request: &pb::RangeRequest) -> Reply<pb::RangeResponse> {
        self.call("/etcdserverpb.KV/Range", request)
    }

    /// Calls `KV.Put` with a key, a value and no options.
    ///
    /// # Errors
    ///
    /// See [`Reply`].
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Reply<pb::PutResponse> {
        let request =
            pb::PutRequest { key: key.to_vec().into(), value: value.to_vec().into(), ..Default::default() };
        self.call("/etcdserverpb.KV/Put", &request)
    }

    /// Calls `KV.DeleteRange`.
    ///
    /// # Errors
    ///
    /// See [`Reply`].
    pub fn delete(&mut self, request: &pb::DeleteRangeRequest) -> Reply<pb::DeleteRangeResponse> {
        self.call("/etcdserverpb.KV/DeleteRange", request)
    }

    /// Calls `KV.Txn`.
    ///
    /// # Errors
    ///
    /// See [`Reply`].
    pub fn txn(&mut self, request: &pb::TxnRequest) -> Reply<pb::TxnResponse> {
        self.call("/etcdserverpb.KV/Txn", request)
    }

    /// Calls `KV.Compact`.
    ///
    /// # Errors
    ///
    /// See [`Reply`].
    pub fn compact(&mut self, revision: i64, physical: bool) -> Reply<pb::CompactionResponse> {
        self.call("/etcdserverpb.KV/Compact", &pb::CompactionRequest { revision, physical })
    }

    /// Calls `Maintenance.Alarm`.
    ///
    /// # Errors
    ///
    /// See [`Reply`].
    pub fn alarm(&mut self, request: &pb::AlarmRequest) -> Reply<pb::AlarmResponse> {
        self.call("/etcdserverpb.Maintenance/Alarm", request)
    }

    /// Calls `Maintenance.HashKV`. A `revision` of 0 means the current revision.
    ///
    /// # Errors
    ///
    /// See [`Reply`].
    pub fn hash_kv(&mut self, revision: i64) -> Reply<pb::HashKvResponse> {
        self.call("/etcdserverpb.Maintenance/HashKV", &pb::HashKvRequest { revision })
    }

    /// Calls `Maintenance.Status`.
    ///
    /// # Errors
    ///
    /// See [`Reply`].
    pub fn status(&mut self) -> Reply<pb::StatusResponse> {
        self.call("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {})
    }

    /// Returns the ID of the member's founding, or 0 if the server is etcd or the ID is still provisional.
    ///
    /// # Errors
    ///
    /// Fails unless the call of `Status` succeeds.
    pub fn founding_id(&mut self) -> io::Result<u64> {
        #[derive(Message)]
        struct FoundingRequest(#[prost(bool, tag = "1000")] bool);
        #[derive(Message)]
        struct FoundingResponse(#[prost(fixed64, tag = "1000")] u64);
        let status = self.call("/etcdserverpb.Maintenance/Status", &FoundingRequest(true));
        Ok(expect_ok::<FoundingResponse>(status)?.0)
    }
}

/// Decodes the response to a unary call.
///
/// # Errors
///
/// Fails if the stream was reset or closed, has no gRPC status, or does not hold exactly one message of type
/// `R`. A status other than OK is returned as the inner error.
pub fn parse<R: Message + Default>(raw: &StreamResponse) -> Reply<R> {
    let invalid = |text: String| io::Error::new(io::ErrorKind::InvalidData, text);
    if raw.end != StreamEnd::Stream {
        return Err(io::Error::new(io::ErrorKind::ConnectionAborted, format!("{:?}", raw.end)));
    }
    let status = raw.status().ok_or_else(|| invalid(format!("no grpc-status in {:?}", raw.blocks)))?;
    if status.code != 0 {
        return Ok(Err(status));
    }
    let messages = raw.messages()?;
    let [message] = messages.as_slice() else {
        return Err(invalid(format!("expected one message in a unary response, got {}", messages.len())));
    };
    let response = R::decode(message.bytes.as_slice()).map_err(|error| invalid(error.to_string()))?;
    Ok(Ok(response))
}
