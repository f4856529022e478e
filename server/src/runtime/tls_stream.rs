//! A connection under TLS: bytes of the caller on one side, records on the other.
//!
//! What is written is encrypted at once and leaves with the next flush, or when [`WAITING_MAX`] bytes wait: whatever a
//! turn has to say is one send. What is received is decrypted within the caller's buffer if that is large, so a receive
//! may bring as much as without TLS.

use std::io::{self, IoSlice, Read, Write};
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use futures_io::{AsyncRead, AsyncWrite};
use rustls::Connection;

use super::Stream;

/// Output that may wait for the socket; then no more is taken.
const WAITING_MAX: usize = 64 << 10;

/// The longest record, rounded up. What came of one before may need so much room besides what is received.
const RECORD_MAX: usize = 20 << 10;

/// From here on a caller's buffer has room for records as well.
const ROOMY: usize = 2 * RECORD_MAX;

/// A socket and the session on it, whose handshake is over.
#[derive(Debug)]
pub struct Secured {
    pub(super) socket: Stream,
    session: Connection,
    /// A writer waits for the socket.
    blocked: bool,
}

impl Secured {
    /// A connection from here on.
    pub fn new(socket: Stream, mut session: Connection) -> Secured {
        session.set_buffer_limit(Some(WAITING_MAX));
        Secured { socket, session, blocked: false }
    }

    /// The certificate that the peer showed, if it was asked for one.
    pub fn peer_certificate(&self) -> Option<&[u8]> {
        self.session.peer_certificates()?.first().map(AsRef::as_ref)
    }

    /// Says that nothing follows, if the socket takes it now.
    pub fn say_goodbye(&mut self) {
        self.session.send_close_notify();
        self.answer();
    }

    pub(super) fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            match self.session.reader().read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // An end without a farewell. Every protocol here knows by itself whether it has heard all.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Poll::Ready(Ok(0)),
                outcome => return Poll::Ready(outcome),
            }
            let got = match buffer.len() >= ROOMY {
                true => ready!(self.receive_much(context, buffer))?,
                false => ready!(self.receive(context))?,
            };
            if got > 0 {
                return Poll::Ready(Ok(got));
            }
        }
    }

    /// Receives into the session.
    fn receive(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut socket = Waiting { socket: &mut self.socket, context };
        ready!(or_wait(self.session.read_tls(&mut socket)))?;
        self.process()?;
        Poll::Ready(Ok(0))
    }

    /// Receives into the far end of `buffer` and decrypts into its front; how much came of it.
    fn receive_much(&mut self, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let received = ready!(Pin::new(&mut self.socket).poll_read(context, &mut buffer[RECORD_MAX..]))?;
        if received == 0 {
            self.session.read_tls(&mut io::empty())?;
            return Poll::Ready(Ok(0));
        }
        let (mut from, end) = (RECORD_MAX, RECORD_MAX + received);
        let mut filled = 0;
        while from < end {
            let taken = self.session.read_tls(&mut &buffer[from..end])?;
            if taken == 0 {
                // It said goodbye, and goes on talking.
                break;
            }
            from += taken;
            self.process()?;
            // Never more than what was received and the rest of a record: this does not reach what is yet to be read.
            match self.session.reader().read(&mut buffer[filled..from]) {
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        Poll::Ready(Ok(filled))
    }

    fn process(&mut self) -> io::Result<()> {
        let processed = self.session.process_new_packets();
        // New keys want an answer, mistakes an alert.
        self.answer();
        processed.map(drop).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// Sends what the session itself has to say, if the socket takes it now: else it leaves with what is written next.
    fn answer(&mut self) {
        // A writer that waits must stay the one who is woken.
        if self.session.wants_write() && !self.blocked {
            let _ = self.send(&mut Context::from_waker(Waker::noop()));
            self.blocked = false;
        }
    }

    pub(super) fn poll_write(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            let taken = self.session.writer().write(bytes)?;
            if taken > 0 || bytes.is_empty() {
                return Poll::Ready(Ok(taken));
            }
            ready!(self.send(context))?;
        }
    }

    pub(super) fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.send(context))?;
        Pin::new(&mut self.socket).poll_flush(context)
    }

    pub(super) fn poll_close(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // It is said once, however often this is polled.
        self.session.send_close_notify();
        ready!(self.send(context))?;
        Pin::new(&mut self.socket).poll_close(context)
    }

    /// Sends all that waits.
    fn send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let sent = send(&mut self.session, &mut self.socket, context);
        self.blocked = sent.is_pending();
        sent
    }
}

/// Sends all records that wait in `session`.
pub(crate) fn send(
    session: &mut Connection,
    socket: &mut Stream,
    context: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    while session.wants_write() {
        let mut socket = Waiting { socket, context };
        if ready!(or_wait(session.write_tls(&mut socket)))? == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
    }
    Poll::Ready(Ok(()))
}

/// A socket as rustls wants it: where it must wait, that is an error.
pub(crate) struct Waiting<'a, 'c> {
    pub socket: &'a mut Stream,
    pub context: &'a mut Context<'c>,
}

/// The way back.
pub(crate) fn or_wait<T>(outcome: io::Result<T>) -> Poll<io::Result<T>> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
        outcome => Poll::Ready(outcome),
    }
}

fn or_fail<T>(outcome: Poll<io::Result<T>>) -> io::Result<T> {
    match outcome {
        Poll::Ready(outcome) => outcome,
        Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
    }
}

impl Read for Waiting<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        or_fail(Pin::new(&mut *self.socket).poll_read(self.context, buffer))
    }
}

impl Write for Waiting<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        or_fail(Pin::new(&mut *self.socket).poll_write(self.context, bytes))
    }

    /// One send for all of them: a copy costs less than a call of the kernel for each.
    fn write_vectored(&mut self, records: &[IoSlice<'_>]) -> io::Result<usize> {
        match records {
            [record] => self.write(record),
            records => self.write(&records.iter().map(|record| &**record).collect::<Vec<_>>().concat()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
