//! What is said before anything else. rustls does no IO: here bytes go between its session and a socket, and whatever
//! it computes happens on a background thread.

use std::future::poll_fn;
use std::io;
use std::task::{Context, Waker};

use net::gocompat::tls_errors;
use net::tls::names::Names;
use rustls::server::Acceptor;
use rustls::{Connection, Error};

use super::Shared;
use crate::runtime::tls_stream::{Waiting, or_wait, send};
use crate::runtime::{Secured, Stream};

/// Why there is no session.
#[derive(Debug)]
pub(super) struct Failure {
    /// In Go's words.
    pub why: String,
    /// The other side just went away.
    pub is_end: bool,
    /// The name it asked for.
    pub server_name: String,
    /// Who it said it was, if that was what failed.
    pub names: Option<Box<Names>>,
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        let is_end = matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset);
        let why = if is_end { "EOF".to_owned() } else { error.to_string() };
        Failure { why, is_end, server_name: String::new(), names: None }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let names = tls_errors::refused(&error).map(|refusal| refusal.names.clone());
        Failure {
            why: tls_errors::say(&error),
            is_end: false,
            server_name: String::new(),
            names: names.map(Box::new),
        }
    }
}

/// Lets a caller in, if its greeting and its certificate are in order.
pub(super) async fn accept(tls: &Shared, mut socket: Stream) -> Result<Stream, Failure> {
    let mut acceptor = Acceptor::default();
    let accepted = loop {
        let received =
            poll_fn(|context| or_wait(acceptor.read_tls(&mut Waiting { socket: &mut socket, context })));
        if received.await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        match acceptor.accept() {
            Ok(Some(accepted)) => break accepted,
            Ok(None) => {}
            Err((error, mut alert)) => {
                // As in Go, who speaks no TLS is told nothing.
                if !tls_errors::is_foreign(&error) {
                    last_words(&mut socket, |out| alert.write(out));
                }
                return Err(error.into());
            }
        }
    };
    let hello = accepted.client_hello();
    let server_name = hello.server_name().unwrap_or_default().to_owned();
    let config = tls.ends.borrow().server.as_ref().map(|server| server.greet(&hello));
    let config = config.expect("a door is made of files with a certificate, and keeps the last good ones");
    let outcome = match tls.compute(move || accepted.into_connection(config)).await {
        Ok(session) => finish(tls, socket, Connection::Server(session)).await,
        Err((error, mut alert)) => {
            last_words(&mut socket, |out| alert.write(out));
            Err(error.into())
        }
    };
    outcome.map_err(|failure| Failure { server_name, ..failure })
}

/// Greets a listener.
pub(super) async fn connect(tls: &Shared, socket: Stream, host: &str) -> Result<Stream, Failure> {
    let session = tls.ends.borrow().client.connect(host).map_err(io::Error::other)?;
    finish(tls, socket, Connection::Client(session)).await
}

/// Goes on until both sides have said all.
async fn finish(tls: &Shared, mut socket: Stream, mut session: Connection) -> Result<Stream, Failure> {
    loop {
        poll_fn(|context| send(&mut session, &mut socket, context)).await?;
        if !session.is_handshaking() {
            return Ok(Stream::Tls(Box::new(Secured::new(socket, session))));
        }
        let received =
            poll_fn(|context| or_wait(session.read_tls(&mut Waiting { socket: &mut socket, context })));
        if received.await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        let process = move || {
            let processed = session.process_new_packets();
            (session, processed)
        };
        let processed;
        (session, processed) = tls.compute(process).await;
        if let Err(error) = processed {
            last_words(&mut socket, |out| session.write_tls(out));
            return Err(error.into());
        }
    }
}

/// Tells the other side why, if its socket takes it now.
fn last_words(socket: &mut Stream, write: impl FnOnce(&mut dyn io::Write) -> io::Result<usize>) {
    let context = &mut Context::from_waker(Waker::noop());
    let _ = write(&mut Waiting { socket, context });
}
