//! A few calls to an etcd, for who looks for its cluster there: gRPC by the crate `h2`, one connection a call.

use bytes::{BufMut, Bytes, BytesMut};
use http::{Request, Uri};
use net::pb::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
};
use net::tls::client::Client;
use prost::Message;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::config::{Endpoint, Registry};

/// The longest answer: a cluster has a few members.
const ANSWER_LEN_MAX: usize = 1 << 20;

/// Bytes before a message of gRPC: not compressed, and its length.
const PREFIX_LEN: usize = 5;

/// A client of a registry. Endpoints are tried in order.
pub struct Kv<'a> {
    /// Where it is, and who we are there.
    pub registry: &'a Registry,
    /// For endpoints that are secure.
    pub tls: Client,
}

impl Kv<'_> {
    /// Reads.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, String> {
        self.call("/etcdserverpb.KV/Range", request)
    }

    /// Writes.
    pub fn put(&self, request: &PutRequest) -> Result<PutResponse, String> {
        self.call("/etcdserverpb.KV/Put", request)
    }

    fn call<A: Message + Default>(&self, path: &str, request: &impl Message) -> Result<A, String> {
        let Registry { endpoints, timeout, .. } = self.registry;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| format!("no executor: {error}"))?;
        runtime.block_on(async {
            let mut last = String::new();
            for endpoint in endpoints {
                match tokio::time::timeout(*timeout, self.call_at(endpoint, path, request)).await {
                    Ok(Ok(answer)) => return Ok(answer),
                    Ok(Err(error)) => last = format!("{}: {error}", endpoint.address),
                    Err(_) => last = format!("{}: no answer within {timeout:?}", endpoint.address),
                }
            }
            Err(last)
        })
    }

    async fn call_at<A: Message + Default>(
        &self,
        endpoint: &Endpoint,
        path: &str,
        request: &impl Message,
    ) -> Result<A, String> {
        let stream = TcpStream::connect(&endpoint.address).await.map_err(|error| error.to_string())?;
        if !endpoint.is_secure {
            return self.call_over(stream, endpoint, path, request).await;
        }
        let (host, _port) = endpoint.address.rsplit_once(':').expect("it was connected to");
        let host = host.trim_matches(['[', ']']).to_owned();
        let name = ServerName::try_from(host).map_err(|error| error.to_string())?;
        let connector = TlsConnector::from(self.tls.config());
        let secured = connector.with_alpn(vec![b"h2".to_vec()]).connect(name, stream).await;
        self.call_over(secured.map_err(|error| error.to_string())?, endpoint, path, request).await
    }

    async fn call_over<A: Message + Default>(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        endpoint: &Endpoint,
        path: &str,
        request: &impl Message,
    ) -> Result<A, String> {
        let (client, connection) = h2::client::handshake(stream).await.map_err(|error| error.to_string())?;
        let mut calls = Calls { client, endpoint, token: None };
        let work = async {
            if let Some((name, password)) = &self.registry.user {
                let login = AuthenticateRequest { name: name.clone(), password: password.clone() };
                let answer: AuthenticateResponse =
                    calls.call("/etcdserverpb.Auth/Authenticate", &login).await?;
                calls.token = Some(answer.token);
            }
            calls.call(path, request).await
        };
        tokio::select! {
            answer = work => answer,
            end = connection => Err(end.err().map_or("the connection was closed".to_owned(), |error| error.to_string())),
        }
    }
}

/// Calls on one connection.
struct Calls<'a> {
    client: h2::client::SendRequest<Bytes>,
    endpoint: &'a Endpoint,
    token: Option<String>,
}

impl Calls<'_> {
    async fn call<A: Message + Default>(&mut self, path: &str, request: &impl Message) -> Result<A, String> {
        let told = |error: &dyn std::fmt::Display| error.to_string();
        let scheme = if self.endpoint.is_secure { "https" } else { "http" };
        let uri = Uri::builder()
            .scheme(scheme)
            .authority(self.endpoint.address.as_str())
            .path_and_query(path)
            .build();
        let mut head = Request::post(uri.map_err(|error| told(&error))?)
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        if let Some(token) = &self.token {
            head = head.header("token", token);
        }
        let head = head.body(()).map_err(|error| told(&error))?;
        let mut message = BytesMut::with_capacity(PREFIX_LEN + request.encoded_len());
        message.put_u8(0);
        message.put_u32(request.encoded_len() as u32);
        request.encode(&mut message).expect("a buffer that grows");
        let (answer, mut body) = self.client.send_request(head, false).map_err(|error| told(&error))?;
        body.send_data(message.freeze(), true).map_err(|error| told(&error))?;
        let answer = answer.await.map_err(|error| told(&error))?;
        check_status(answer.headers())?;
        let mut body = answer.into_body();
        let mut bytes = BytesMut::new();
        while let Some(data) = body.data().await {
            let data = data.map_err(|error| told(&error))?;
            let _ = body.flow_control().release_capacity(data.len());
            bytes.extend_from_slice(&data);
            if bytes.len() > ANSWER_LEN_MAX {
                return Err(format!("an answer of more than {ANSWER_LEN_MAX} bytes"));
            }
        }
        if let Some(trailers) = body.trailers().await.map_err(|error| told(&error))? {
            check_status(&trailers)?;
        }
        let message = bytes.get(PREFIX_LEN..).ok_or("an answer without a message")?;
        A::decode(message).map_err(|error| told(&error))
    }
}

/// An error is in the trailers, or in the only headers there are.
fn check_status(headers: &http::HeaderMap) -> Result<(), String> {
    let text =
        |name: &str| headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    match text("grpc-status") {
        Some(status) if status != "0" => {
            Err(text("grpc-message").unwrap_or_else(|| format!("gRPC status {status}")))
        }
        _ => Ok(()),
    }
}
