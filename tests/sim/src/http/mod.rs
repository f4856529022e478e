//! An HTTP/1 connection over an in-memory socket, which the real [`serve`] handles.
//!
//! Each connection carries one request. `backend` is the server behind the endpoints.

mod backend;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use futures_io::{AsyncRead, AsyncWrite};
use service::http::access::AccessPolicy;
use service::http::endpoints::{Port, Traffic};
use service::http::io::Stream;
use service::http::serve::serve;

use crate::tasks::TaskHost;
use backend::Backend;

/// The state of a socket, which both of its ends share.
#[derive(Debug, Default)]
struct Socket {
    /// The part of the request that the server has not read.
    request: VecDeque<u8>,
    response: Vec<u8>,
    /// Whether the client reads. If it does not, the socket accepts no bytes.
    is_reading: bool,
    is_closed_by_client: bool,
    /// The server's task, if it waits for the socket.
    waker: Option<Waker>,
}

/// The client's end of a connection. Dropping it closes the connection.
#[derive(Debug)]
pub struct HttpConnection(Rc<RefCell<Socket>>);

impl HttpConnection {
    /// Returns the response, including its head, once the server has closed the connection.
    pub fn response(&self) -> Option<String> {
        (Rc::strong_count(&self.0) == 1).then(|| String::from_utf8_lossy(&self.0.borrow().response).into())
    }
}

impl Drop for HttpConnection {
    fn drop(&mut self) {
        let mut socket = self.0.borrow_mut();
        socket.is_closed_by_client = true;
        socket.waker.take().into_iter().for_each(Waker::wake);
    }
}

/// Encodes a request after whose response the server closes the connection.
pub fn request(method: &str, path: &str, token: Option<&str>, body: &str) -> Vec<u8> {
    let authorization = token.map(|token| format!("Authorization: {token}\r\n")).unwrap_or_default();
    let head = format!("Host: localhost\r\nConnection: close\r\nContent-Length: {}\r\n", body.len());
    format!("{method} {path} HTTP/1.1\r\n{head}{authorization}\r\n{body}").into_bytes()
}

/// Opens a connection from `remote` on which `request` has been sent. Returns the client's end, and the task
/// that serves the other one.
pub(crate) fn connect(
    host: Rc<TaskHost>,
    remote: SocketAddr,
    request: Vec<u8>,
    is_reading: bool,
) -> (HttpConnection, impl Future<Output = ()> + use<>) {
    let socket = Rc::new(RefCell::new(Socket { request: request.into(), is_reading, ..Socket::default() }));
    let stream = Stream(ServerEnd(Rc::clone(&socket)));
    let task = async move {
        let port = Port::Client(AccessPolicy::default(), Traffic::Both);
        // The connection of a hostile client may fail. An ordinary client notices that it has no response.
        _ = serve(stream, &port, &Backend { host, remote }, |_| ()).await;
    };
    (HttpConnection(socket), task)
}

/// The server's end of a connection.
struct ServerEnd(Rc<RefCell<Socket>>);

impl AsyncRead for ServerEnd {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let mut socket = self.0.borrow_mut();
        if socket.request.is_empty() && !socket.is_closed_by_client {
            socket.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(io::Read::read(&mut socket.request, buffer))
    }
}

impl AsyncWrite for ServerEnd {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut socket = self.0.borrow_mut();
        if socket.is_closed_by_client {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if !socket.is_reading {
            socket.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        socket.response.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
