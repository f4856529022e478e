//! Connections that are not, or not yet, HTTP/2, and how many of all kinds there may be.
//!
//! HTTP/2 connections have deadlines of their own in the front. What comes before its preface, and HTTP/1, has none
//! there: here each is listed with its [`Pace`], the node's clock looks through the list, and one that is overdue is
//! told so and dropped by its own task.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use futures_io::{AsyncRead, AsyncWrite};
use net::http::timeouts::Pace;

use crate::runtime::notify::Wake;

/// So many connections of members, and of those who ask for metrics, have a place when clients have taken all of theirs. They are
/// among the descriptors that are kept for the server's own.
const OTHERS_MAX: u64 = 50;

/// The list is looked through this often.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// All connections of an executor.
#[derive(Debug)]
pub struct Guests {
    all: RefCell<Vec<Weak<Guest>>>,
    connection_count: Cell<u64>,
    connection_count_max: u64,
    look_due: Cell<Option<Instant>>,
}

/// One connection without HTTP/2.
#[derive(Debug)]
pub struct Guest {
    remote: Option<SocketAddr>,
    pace: Cell<Pace>,
    /// It has no more to say, and may still want an answer: who reads on when that has gone.
    reader: RefCell<Option<Waker>>,
    overdue: Wake,
}

impl Guests {
    /// None yet, and at most `clients` of them.
    pub fn new(clients: u64) -> Guests {
        Guests {
            all: RefCell::default(),
            connection_count: Cell::new(0),
            connection_count_max: clients.max(1),
            look_due: Cell::new(None),
        }
    }

    /// A place for one more connection of any kind, or none if all are taken. A crowd of clients keeps out no others.
    pub fn place(self: &Rc<Guests>, is_client: bool) -> Option<Place> {
        let count = self.connection_count.get();
        let others = if is_client { 0 } else { OTHERS_MAX };
        (count < self.connection_count_max.saturating_add(others)).then(|| {
            self.connection_count.set(count + 1);
            Place(Rc::clone(self))
        })
    }

    /// How many places are taken.
    pub fn count(&self) -> u64 {
        self.connection_count.get()
    }

    /// Places for both ends of a pair of sockets.
    pub fn pair(self: &Rc<Guests>) -> Option<(Place, Place)> {
        self.place(true).zip(self.place(true))
    }

    /// Lists a connection just accepted.
    pub fn welcome(&self, now: Instant, remote: Option<SocketAddr>) -> Rc<Guest> {
        let (pace, reader, overdue) = (Cell::new(Pace::new(now)), RefCell::default(), Wake::default());
        let guest = Rc::new(Guest { remote, pace, reader, overdue });
        self.all.borrow_mut().push(Rc::downgrade(&guest));
        guest
    }

    /// Ends those that are overdue, and says why; called at every tick of the clock.
    pub fn look(&self, now: Instant, mut complain: impl FnMut(&'static str, Option<SocketAddr>)) {
        if self.look_due.get().is_some_and(|due| now < due) {
            return;
        }
        self.look_due.set(Some(now + LOOK_INTERVAL));
        self.all.borrow_mut().retain(|guest| {
            let Some(guest) = guest.upgrade() else { return false };
            let Some(reason) = guest.pace.get().overdue(now) else { return true };
            complain(reason, guest.remote);
            guest.overdue.ring();
            false
        });
    }
}

/// Keeps a connection counted.
#[derive(Debug)]
pub struct Place(Rc<Guests>);

impl Drop for Place {
    fn drop(&mut self) {
        let count = &self.0.connection_count;
        count.set(count.get() - 1);
    }
}

impl Guest {
    /// Changes its pace.
    pub fn pace(&self, change: impl FnOnce(&mut Pace)) {
        let mut pace = self.pace.get();
        change(&mut pace);
        self.pace.set(pace);
        if !pace.may_hang_up() && self.reader.take().is_some() {
            self.overdue.ring();
        }
    }

    /// It has no more to say. True if it may still want an answer to what it said: then it is not gone.
    fn hang_up(&self, context: &mut Context<'_>) -> bool {
        let waits = self.pace.get().may_hang_up();
        *self.reader.borrow_mut() = waits.then(|| context.waker().clone());
        waits
    }

    /// Runs `work` to its end, or until the guest is overdue: then there is no outcome.
    pub async fn in_time<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        let mut overdue = pin!(self.overdue.wait());
        poll_fn(|context| match work.as_mut().poll(context) {
            Poll::Ready(outcome) => Poll::Ready(Some(outcome)),
            Poll::Pending => overdue.as_mut().poll(context).map(|()| None),
        })
        .await
    }
}

/// A stream whose reads and writes are told to a guest's pace.
#[derive(Debug)]
pub struct Paced<S> {
    /// The stream.
    pub stream: S,
    /// Whose it is.
    pub guest: Rc<Guest>,
}

impl<S: AsyncRead + Unpin> AsyncRead for Paced<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<std::io::Result<usize>> {
        // What was found out before is found out again.
        self.guest.reader.take();
        self.guest.pace(|pace| pace.on_reading(Instant::now()));
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if matches!(read, Poll::Ready(Ok(0))) && self.guest.hang_up(context) {
            return Poll::Pending;
        }
        if read.is_ready() {
            self.guest.pace(|pace| pace.on_received(Instant::now()));
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Paced<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        let sent = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.guest.pace(|pace| pace.on_sent(Instant::now(), sent.is_pending()));
        if sent.is_ready()
            && let Some(reader) = self.guest.reader.take()
        {
            reader.wake();
        }
        sent
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use net::http::timeouts::SNIFF_TIME_MAX;

    #[test]
    fn places_are_given_back() {
        let guests = Rc::new(Guests::new(2));
        let first = guests.place(true).unwrap();
        let _second = guests.place(true).unwrap();
        assert!(guests.place(true).is_none());
        drop(first);
        assert!(guests.place(true).is_some());
        assert!(Rc::new(Guests::new(0)).place(true).is_some(), "one client can always look");
    }

    #[test]
    fn a_crowd_of_clients_keeps_no_member_out() {
        let guests = Rc::new(Guests::new(1));
        let _client = guests.place(true).unwrap();
        let others: Vec<_> = (0..=OTHERS_MAX).map_while(|_| guests.place(false)).collect();
        assert_eq!(others.len() as u64, OTHERS_MAX);
        assert!(guests.place(true).is_none());
    }

    #[test]
    fn a_guest_is_ended_when_overdue_and_not_before() {
        let start = Instant::now();
        let guests = Guests::new(1024);
        let guest = guests.welcome(start, None);
        let mut reasons = Vec::new();
        let mut context = Context::from_waker(Waker::noop());
        let mut work = pin!(guest.in_time(std::future::pending::<()>()));
        for (after, expected) in [(Duration::ZERO, 0), (SNIFF_TIME_MAX, 1), (SNIFF_TIME_MAX * 2, 1)] {
            guests.look(start + after, |reason, _| reasons.push(reason));
            assert_eq!(reasons.len(), expected, "{after:?}: {reasons:?}");
            if after != SNIFF_TIME_MAX * 2 {
                assert_eq!(work.as_mut().poll(&mut context).is_ready(), expected == 1);
            }
        }
        assert_eq!(reasons, ["handshake timeout"]);
    }

    /// Found by review: a lock was won for a client that was gone, if its connection had begun with a page.
    #[test]
    fn who_hangs_up_may_still_want_a_page_and_no_lock() {
        let (now, mut context) = (Instant::now(), Context::from_waker(Waker::noop()));
        let guest = Guests::new(1024).welcome(now, None);
        let mut stream = Paced { stream: &b""[..], guest: Rc::clone(&guest) };
        let mut work = pin!(guest.in_time(std::future::pending::<()>()));
        guest.pace(|pace| pace.on_request(now));
        assert!(Pin::new(&mut stream).poll_read(&mut context, &mut [0]).is_pending());
        assert!(work.as_mut().poll(&mut context).is_pending());
        guest.pace(|pace| pace.on_call(now));
        assert!(work.as_mut().poll(&mut context).is_ready());
    }
}
