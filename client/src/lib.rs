//! An ordinary client for etcd and Kontiki servers.
//!
//! The commands of the `kontiki` program use this crate to talk to a running cluster. The server uses it when
//! a member starts for the first time, to register with a v3 discovery service and to query the other members.
//! It is built on `tonic` and `hyper` and is not meant for the request path; the load generator has its own,
//! faster client.
//!
//! - [`Client`] makes gRPC calls. It tries its endpoints in order, and handles TLS, authentication and
//!   timeouts. Requests and responses are the protobuf types of [`net::pb`].
//! - [`Connection`] is an authenticated gRPC connection to one endpoint.
//! - [`Watcher`] is a watch that continues on another member when its connection fails.
//! - [`http_get`] fetches one of the non-gRPC HTTP resources, such as `/version` or `/members`.
//!
//! The functions that do I/O are asynchronous and need a Tokio runtime. Synchronous code can run them with
//! [`block_on`].
//!
//! The glossary, `docs/internals/glossary.md`, defines the terms that are specific to Kontiki.
//!
//! # Example
//!
//! ```
//! use std::time::Duration;
//!
//! use client::{Client, Endpoint, Error, block_on, http_get};
//! use net::pb::etcdserverpb::RangeRequest;
//! # use std::io::{BufRead, BufReader, Write};
//! # let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
//! # let address = listener.local_addr().unwrap();
//! # std::thread::spawn(move || {
//! #     let (mut stream, _) = listener.accept().unwrap();
//! #     BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
//! #     stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n{\"etcdserver\":\"3.6.16\"}").unwrap();
//! # });
//!
//! // Fetch the version of the server at `address`, which is a stub in this example.
//! let endpoint = Endpoint::parse(&format!("http://{address}"), false);
//! let response = block_on(http_get(&endpoint, None, "/version", Duration::from_secs(60)))?;
//! assert_eq!(response.body, r#"{"etcdserver":"3.6.16"}"#);
//!
//! // Read a key. The call fails here, because an `https` endpoint needs a TLS configuration.
//! let client = Client::new(vec![Endpoint::parse("https://etcd.example.com:2379", false)]);
//! let request = RangeRequest { key: "greeting".into(), ..RangeRequest::default() };
//! let error = block_on(client.range(&request)).unwrap_err();
//! assert_eq!(error.to_string(), "etcd.example.com:2379: the endpoint uses TLS, but TLS is not configured");
//! # Ok::<(), Error>(())
//! ```

mod activity;
mod endpoint;
mod error;
mod grpc;
mod http;
mod runtime;
mod transport;
mod watch;

pub use activity::Activity;
pub use endpoint::Endpoint;
pub use error::Error;
pub use grpc::{AuthToken, Client, Connection, Credentials};
pub use http::{HttpResponse, http_get, http_request};
pub use runtime::block_on;
pub use tonic::{Code, Streaming};
pub use transport::TlsConfig;
pub use watch::Watcher;
