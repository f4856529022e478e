//! Serves HTTP/1 connections, and enforces timeouts on connections that are not (or not yet) HTTP/2.
//!
//! The dispatcher has timers for HTTP/2 connections. Every other connection, including one whose protocol is
//! still unknown, has an [`Http1Deadline`]. The thread scans these when its timers run, and notifies
//! the ones that have expired. The connection's own task then closes it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_io::{AsyncRead, AsyncWrite};
use futures_lite::future;
use service::http::endpoints::Port;
use service::http::io as http_io;
use service::http::serve;
use service::http::timeouts::Http1Timer;

use crate::runtime::{LocalNotify, SharedSocket, SharedSockets, Stream};

/// Time between two scans of the deadlines whose timers are running.
const SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// Serves HTTP/1 requests with `endpoints` until the connection closes or `deadline` expires. `head` holds
/// the bytes that have already been read from `stream`, whose socket is among `sockets` for as long as it is open.
///
/// # Errors
///
/// Returns socket errors and HTTP protocol errors. A timeout is not an error.
pub(crate) async fn serve(
    stream: Stream,
    head: Vec<u8>,
    deadline: Rc<Http1Deadline>,
    sockets: &SharedSockets,
    port: &Port,
    endpoints: &impl serve::HttpBackend,
) -> io::Result<()> {
    deadline.update(Http1Timer::on_http1_detected);
    let stream = TimedStream { _shared: Some(sockets.add(&stream)), stream, deadline: Rc::clone(&deadline) };
    let io = http_io::Rewind::new(Bytes::from(head), http_io::Stream(stream));
    let updated = Rc::clone(&deadline);
    let on_progress = move |phase| updated.update(|timer| timer.on_phase(Instant::now(), phase));
    let served = serve::serve(io, port, endpoints, on_progress);
    deadline.timeout(served).await.transpose()?;
    Ok(())
}

/// The deadlines of all connections of one thread that are not HTTP/2.
#[derive(Debug, Default)]
pub(super) struct Http1Timeouts {
    table: Rc<RefCell<DeadlineTable>>,
    next_scan: Cell<Option<Instant>>,
}

/// The deadlines by their numbers. Each deadline keeps its own entries up to date.
#[derive(Debug, Default)]
struct DeadlineTable {
    all: BTreeMap<u64, Weak<Http1Deadline>>,
    /// The deadlines whose timers are running. Idle connections and quiet streams are not among them.
    running: BTreeSet<u64>,
    next_number: u64,
}

impl Http1Timeouts {
    /// Starts the deadline of a newly accepted connection. Dropping the result cancels it.
    pub(super) fn register(&self, now: Instant, remote: Option<SocketAddr>) -> Rc<Http1Deadline> {
        let mut table = self.table.borrow_mut();
        let number = table.next_number;
        table.next_number += 1;
        let deadline = Rc::new(Http1Deadline {
            number,
            table: Rc::clone(&self.table),
            remote,
            is_for_clients: Cell::new(false),
            timer: Cell::new(Http1Timer::new(now)),
            parked_reader: RefCell::default(),
            expired: LocalNotify::default(),
        });
        table.all.insert(number, Rc::downgrade(&deadline));
        table.running.insert(number);
        deadline
    }

    /// Closes the connections to client ports that are between two requests.
    pub(super) fn close_idle_clients(&self) {
        for deadline in self.table.borrow().all.values().filter_map(Weak::upgrade) {
            if deadline.is_for_clients.get() && deadline.is_between_requests() {
                deadline.expired.notify();
            }
        }
    }

    /// Notifies the connections whose deadline has passed, and calls `on_expired` with the reason and address
    /// of each. Does nothing if the previous scan was less than [`SCAN_INTERVAL`] ago.
    pub(super) fn expire(&self, now: Instant, mut on_expired: impl FnMut(&'static str, Option<SocketAddr>)) {
        if self.next_scan.get().is_some_and(|due| now < due) {
            return;
        }
        self.next_scan.set(Some(now + SCAN_INTERVAL));
        let DeadlineTable { all, running, .. } = &mut *self.table.borrow_mut();
        running.retain(|number| {
            let deadline = all[number].upgrade().expect("a dropped deadline has left the table");
            let Some(reason) = deadline.timer.get().expired(now) else { return true };
            on_expired(reason, deadline.remote);
            deadline.expired.notify();
            false
        });
    }
}

/// The deadline of one connection that is not HTTP/2. It moves as the connection makes progress.
///
/// It also handles *half-closed* connections. A client may shut down its sending side after a request and
/// still expect the response, so the end of the stream is hidden from the HTTP server while an ordinary
/// response is pending. That does not apply to a gateway call, which could acquire a lock for a client that
/// has gone.
#[derive(Debug)]
pub(crate) struct Http1Deadline {
    number: u64,
    table: Rc<RefCell<DeadlineTable>>,
    remote: Option<SocketAddr>,
    /// Whether this is known to be an HTTP/1 connection to a client port.
    pub(super) is_for_clients: Cell<bool>,
    timer: Cell<Http1Timer>,
    /// The reader from which the end of the stream is being hidden. It is woken after the next write.
    parked_reader: RefCell<Option<Waker>>,
    expired: LocalNotify,
}

impl Drop for Http1Deadline {
    fn drop(&mut self) {
        let mut table = self.table.borrow_mut();
        table.all.remove(&self.number);
        table.running.remove(&self.number);
    }
}

impl Http1Deadline {
    /// Reports progress to the timer. A half-closed connection expires if its new state does not allow that.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Http1Timer)) {
        let mut timer = self.timer.get();
        change(&mut timer);
        self.timer.set(timer);
        if timer.is_running() {
            self.table.borrow_mut().running.insert(self.number);
        } else {
            self.table.borrow_mut().running.remove(&self.number);
        }
        if !timer.allows_half_close() && self.parked_reader.take().is_some() {
            self.expired.notify();
        }
    }

    /// Returns whether the connection could be closed without interrupting a request.
    pub(super) fn is_between_requests(&self) -> bool {
        self.timer.get().is_between_requests()
    }

    /// Handles the end of the client's stream. Returns `true`, and parks the reader, if a response is
    /// pending.
    fn park_reader_at_eof(&self, context: &mut Context<'_>) -> bool {
        let is_response_pending = self.timer.get().allows_half_close();
        *self.parked_reader.borrow_mut() = is_response_pending.then(|| context.waker().clone());
        is_response_pending
    }

    /// Runs `work` until it completes. If the deadline expires first, `work` is dropped and the result is
    /// `None`.
    pub(crate) async fn timeout<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        // Pinning here keeps the combinators below from storing further copies of a large future.
        let work = pin!(work);
        let expired = async {
            self.expired.wait().await;
            None
        };
        future::or(async { Some(work.await) }, expired).await
    }
}

/// A stream that reports its reads and writes to an [`Http1Deadline`].
#[derive(Debug)]
struct TimedStream<S> {
    /// This field precedes the stream, so that it is dropped first.
    _shared: Option<SharedSocket>,
    stream: S,
    deadline: Rc<Http1Deadline>,
}

impl<S: AsyncRead + Unpin> AsyncRead for TimedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        // Forget an earlier end of stream. The read below finds it again.
        self.deadline.parked_reader.take();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if matches!(read, Poll::Ready(Ok(0))) && self.deadline.park_reader_at_eof(context) {
            return Poll::Pending;
        }
        if read.is_ready() {
            self.deadline.update(|timer| timer.on_received(Instant::now()));
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TimedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let sent = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.deadline.update(|timer| timer.on_sent(Instant::now(), sent.is_pending()));
        if sent.is_ready()
            && let Some(reader) = self.deadline.parked_reader.take()
        {
            reader.wake();
        }
        sent
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.deadline.update(|timer| timer.on_flushed(Instant::now(), flushed.is_pending()));
        flushed
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(context)
    }
}

#[cfg(test)]
mod tests {
    use service::http::timeouts::SNIFF_TIME_MAX;

    use super::*;
    use service::http::serve::RequestPhase;

    #[test]
    fn silent_connection_expires_once_at_its_deadline() {
        let start = Instant::now();
        let timeouts = Http1Timeouts::default();
        let deadline = timeouts.register(start, None);
        let mut reasons = Vec::new();
        let mut context = Context::from_waker(Waker::noop());
        let mut work = pin!(deadline.timeout(std::future::pending::<()>()));
        for (after, expected) in [(Duration::ZERO, 0), (SNIFF_TIME_MAX, 1), (SNIFF_TIME_MAX * 2, 1)] {
            timeouts.expire(start + after, |reason, _| reasons.push(reason));
            assert_eq!(reasons.len(), expected, "{after:?}: {reasons:?}");
            if after != SNIFF_TIME_MAX * 2 {
                assert_eq!(work.as_mut().poll(&mut context).is_ready(), expected == 1);
            }
        }
        assert_eq!(reasons, ["handshake timeout"]);
    }

    /// Regression test: hyper does not read again after a response until more input arrives, so an idle
    /// connection was closed as if its response had stalled.
    #[test]
    fn quiet_stream_is_not_scanned_until_its_client_stops_reading() {
        let now = Instant::now();
        let timeouts = Http1Timeouts::default();
        let deadline = timeouts.register(now, None);
        deadline.update(|timer| timer.on_phase(now, RequestPhase::Streaming));
        drop(timeouts.register(now, None));
        assert_eq!(timeouts.table.borrow().all.len(), 1);
        assert!(timeouts.table.borrow().running.is_empty());

        deadline.update(|timer| timer.on_sent(now, true));
        let mut reasons = Vec::new();
        timeouts.expire(now + Duration::from_secs(86_400), |reason, _| reasons.push(reason));
        assert_eq!(reasons, ["write stalled"]);
    }

    #[test]
    fn connection_stays_open_once_its_response_is_flushed() {
        let (now, mut context) = (Instant::now(), Context::from_waker(Waker::noop()));
        let timeouts = Http1Timeouts::default();
        let deadline = timeouts.register(now, None);
        let mut stream = TimedStream { _shared: None, stream: Vec::new(), deadline: Rc::clone(&deadline) };
        deadline.update(|timer| timer.on_phase(now, RequestPhase::Headers));
        assert!(Pin::new(&mut stream).poll_write(&mut context, b"response").is_ready());
        assert!(Pin::new(&mut stream).poll_flush(&mut context).is_ready());
        timeouts.expire(now + Duration::from_secs(86_400), |reason, _| panic!("closed with {reason}"));
    }

    /// Regression test: a lock was acquired for a client that had disconnected, if the connection had begun
    /// with an ordinary HTTP request.
    #[test]
    fn half_closed_connection_gets_its_response_but_cannot_wait_for_a_call() {
        let (now, mut context) = (Instant::now(), Context::from_waker(Waker::noop()));
        let deadline = Http1Timeouts::default().register(now, None);
        let mut stream = TimedStream { _shared: None, stream: &b""[..], deadline: Rc::clone(&deadline) };
        let mut work = pin!(deadline.timeout(std::future::pending::<()>()));
        deadline.update(|timer| timer.on_phase(now, RequestPhase::Headers));
        assert!(Pin::new(&mut stream).poll_read(&mut context, &mut [0]).is_pending());
        assert!(work.as_mut().poll(&mut context).is_pending());
        deadline.update(|timer| timer.on_phase(now, RequestPhase::Call));
        assert!(work.as_mut().poll(&mut context).is_ready());
    }
}
