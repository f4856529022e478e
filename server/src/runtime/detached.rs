//! Moves a connection from the executor of one thread to that of another, which may use another I/O backend.

use std::io;

use socket2::Socket;

use super::{Runtime, Stream, TlsStream};

/// A connection that no executor watches. It keeps its descriptor, and its TLS session with any buffered data.
#[derive(Debug)]
pub(crate) enum DetachedStream {
    Plain(Socket),
    Tls(Box<TlsStream<DetachedStream>>),
}

impl Stream {
    /// Removes the connection from the executor of this thread.
    ///
    /// # Errors
    ///
    /// Fails if epoll does not release the socket, which is then closed.
    pub(crate) fn detach(self) -> io::Result<DetachedStream> {
        Ok(match self {
            Stream::Uring(stream) => DetachedStream::Plain(stream.into_inner()),
            Stream::Epoll(stream) => DetachedStream::Plain(stream.into_std()?.into()),
            Stream::EpollUnix(stream) => DetachedStream::Plain(stream.into_std()?.into()),
            Stream::Tls(tls) => DetachedStream::Tls(Box::new(tls.map_socket(Stream::detach)?)),
        })
    }
}

impl DetachedStream {
    /// Registers the connection with `runtime`, which must be the executor of this thread.
    ///
    /// # Errors
    ///
    /// Fails if epoll does not accept the socket, which is then closed.
    pub(crate) fn attach(self, runtime: Runtime) -> io::Result<Stream> {
        match self {
            DetachedStream::Plain(socket) => runtime.dial(socket),
            DetachedStream::Tls(tls) => {
                Ok(Stream::Tls(Box::new(tls.map_socket(|socket| socket.attach(runtime))?)))
            }
        }
    }
}
