//! One connection to another member, made again whenever it is lost.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_io::{AsyncRead, AsyncWrite};
use net::dial::{self, Address};
use net::peer::{Answer, Lane, Refusal, decode_answer};

use crate::runtime::Stream;
use crate::runtime::notify::Wake;
use crate::telemetry::metrics::Peer;
use crate::telemetry::rate_limit::COMPLAINT_INTERVAL;
use crate::threads::replica::Node;
use net::gocompat::url::{Scheme, Url};

/// Bytes that wait for a connection that stands. More are in flight only while a state is sent, and its window is smaller.
const QUEUE_MAX: usize = 64 << 20;

/// Bytes that wait for one that does not stand yet: votes and questions, not entries.
const OFFLINE_MAX: usize = 256 << 10;

/// Chunks up to this size leave with their neighbours, by one send.
const GATHERED_MAX: usize = 16 << 10;

/// What a connection and its first words may take, at least and at most.
const PATIENCE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(2));

/// Pause after a connection was lost or refused, doubled up to the second.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// A connection that stood for so long is made again at once. Others may be welcomed and closed time and again.
const LASTED: Duration = Duration::from_secs(1);

/// Kinds of trouble with a member that are told in a minute.
const TROUBLES_MAX: usize = 8;

/// How often the way to a member and back is noted.
const MEASURE_INTERVAL: Duration = Duration::from_secs(5);

/// One connection to one member.
pub struct Link {
    to: u64,
    lane: Lane,
    urls: RefCell<Vec<String>>,
    out: RefCell<Out>,
    /// Stands, and nothing is before its messages.
    stream: RefCell<Option<Stream>>,
    /// The socket takes no more for now, or there are news.
    bell: Wake,
    /// The member has called.
    sign_of_life: Wake,
    ended: Cell<bool>,
    counts: Peer,
    /// When the way there and back was looked at.
    measured: Cell<Option<Instant>>,
}

/// Bytes to be sent, in order.
#[derive(Default)]
struct Out {
    chunks: VecDeque<Bytes>,
    /// Behind the chunks.
    gathered: BytesMut,
    len: usize,
}

impl Out {
    fn push(&mut self, chunk: Bytes) {
        self.len += chunk.len();
        if chunk.len() <= GATHERED_MAX {
            return self.gathered.extend_from_slice(&chunk);
        }
        self.close();
        self.chunks.push_back(chunk);
    }

    fn close(&mut self) {
        if !self.gathered.is_empty() {
            self.chunks.push_back(self.gathered.split().freeze());
        }
    }

    fn clear(&mut self) {
        *self = Out::default();
    }
}

impl Link {
    /// A link that begins to connect.
    pub fn start(node: &Rc<Node>, to: u64, lane: Lane) -> Rc<Link> {
        let link = Rc::new(Link {
            to,
            lane,
            urls: RefCell::default(),
            out: RefCell::default(),
            stream: RefCell::default(),
            bell: Wake::default(),
            sign_of_life: Wake::default(),
            ended: Cell::new(false),
            counts: node.metrics.peer(to),
            measured: Cell::default(),
        });
        let (node, task) = (Rc::clone(node), Rc::clone(&link));
        let runtime = node.runtime;
        runtime.spawn_local(async move { task.run(&node).await });
        link
    }

    /// The member is reached there from now on.
    pub fn set_urls(&self, urls: &[String]) {
        if *self.urls.borrow() != urls {
            *self.urls.borrow_mut() = urls.to_vec();
        }
    }

    /// The member has called, so it is there: a pause before the next attempt ends.
    pub fn on_called(&self) {
        self.sign_of_life.ring();
    }

    /// Nobody is to be reached there any more.
    pub fn end(&self) {
        self.ended.set(true);
        self.bell.ring();
    }

    /// Whether the connection stands.
    pub fn is_up(&self) -> bool {
        self.stream.borrow().is_some()
    }

    /// Whether a message is taken.
    pub fn has_room(&self) -> bool {
        self.out.borrow().len < if self.is_up() { QUEUE_MAX } else { OFFLINE_MAX }
    }

    /// Takes a whole message.
    pub fn push(&self, chunks: impl Iterator<Item = Bytes>) {
        let mut out = self.out.borrow_mut();
        chunks.for_each(|chunk| out.push(chunk));
    }

    /// Sends what the socket takes now; the link's own task sends the rest.
    pub fn flush(&self) {
        if self.out.borrow().len > 0
            && self.is_up()
            && !matches!(self.send(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(())))
        {
            self.bell.ring();
        }
    }

    /// Sends until nothing is left.
    fn send(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let (mut out, mut stream) = (self.out.borrow_mut(), self.stream.borrow_mut());
        let Some(stream) = stream.as_mut() else { return Poll::Ready(Ok(())) };
        out.close();
        while let Some(chunk) = out.chunks.front_mut() {
            let sent = std::task::ready!(Pin::new(&mut *stream).poll_write(context, chunk))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            bytes::Buf::advance(chunk, sent);
            if chunk.is_empty() {
                out.chunks.pop_front();
            }
            out.len -= sent;
            self.counts.sent_bytes.add(sent as u64);
        }
        self.measure(stream);
        Pin::new(stream).poll_flush(context)
    }

    /// Notes the way there and back from time to time, of the lane whose messages nothing delays.
    fn measure(&self, stream: &Stream) {
        let now = Instant::now();
        let is_due = self.measured.get().is_none_or(|at| now >= at + MEASURE_INTERVAL);
        if self.lane == Lane::Urgent && is_due {
            self.measured.set(Some(now));
            stream.round_trip().into_iter().for_each(|took| self.counts.round_trip.observe_duration(took));
        }
    }

    async fn run(&self, node: &Rc<Node>) {
        let (mut pause, mut attempt, mut patience) = (PAUSE.0, 0, Patience::new());
        let mut complaints = Complaints::new();
        while !self.ended.get() {
            let begun = Instant::now();
            let dialled = node.runtime.in_time(patience.0, self.dial(node, attempt)).await;
            let outcome = match dialled.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into())) {
                Ok(stream) => {
                    patience.on_welcomed(begun.elapsed());
                    complaints.settle(node, self);
                    *self.stream.borrow_mut() = Some(stream);
                    let stands = Instant::now();
                    let lost = self.carry().await;
                    *self.stream.borrow_mut() = None;
                    if stands.elapsed() >= LASTED {
                        pause = PAUSE.0;
                    }
                    lost
                }
                Err(error) => {
                    attempt += 1;
                    patience.on_failed();
                    Err(error)
                }
            };
            // Half a message may be on its way, and what is whole is old before the next connection stands.
            self.out.borrow_mut().clear();
            if self.ended.get() {
                return;
            }
            if self.lane == Lane::Bulk {
                node.on_unreachable(self.to);
            }
            if let Err(error) = outcome {
                complaints.log(node, self, &error);
            }
            // The shortest pause is kept, or two that welcome and drop each other would never rest.
            node.runtime.sleep(PAUSE.0.saturating_sub(begun.elapsed())).await;
            node.runtime.in_time(pause.saturating_sub(begun.elapsed()), self.sign_of_life.wait()).await;
            pause = (pause * 2).min(PAUSE.1);
        }
    }

    /// Sends what `flush` could not, until the connection is lost or nobody wants it any more.
    async fn carry(&self) -> io::Result<()> {
        loop {
            let mut news = pin!(self.bell.wait());
            let lost = poll_fn(|context| {
                if self.ended.get() {
                    return Poll::Ready(Some(Ok(())));
                }
                if let Poll::Ready(Err(error)) = self.send(context) {
                    return Poll::Ready(Some(Err(error)));
                }
                let mut nothing = [0; 16];
                let mut stream = self.stream.borrow_mut();
                let stream = stream.as_mut().expect("it stands until this ends");
                match Pin::new(stream).poll_read(context, &mut nothing) {
                    Poll::Ready(Ok(0)) => Poll::Ready(Some(Err(io::ErrorKind::ConnectionReset.into()))),
                    Poll::Ready(Ok(_)) => Poll::Ready(Some(Err(io::Error::other("it talks back")))),
                    Poll::Ready(Err(error)) => Poll::Ready(Some(Err(error))),
                    Poll::Pending => news.as_mut().poll(context).map(|()| None),
                }
            });
            if let Some(lost) = lost.await {
                return lost;
            }
        }
    }

    /// A connection that was welcomed. Each attempt asks at the next URL, and when all had their turn at the next address of
    /// their names.
    async fn dial(&self, node: &Rc<Node>, attempt: usize) -> io::Result<Stream> {
        let (url, round) = {
            let urls = self.urls.borrow();
            let count = urls.len().max(1);
            let url = urls.get(attempt % count).cloned();
            (url.ok_or_else(|| io::Error::other("it has no peer URL"))?, attempt / count)
        };
        let url = Url::parse(&url).map_err(io::Error::other)?;
        self.greet(node, &url, round).await
    }

    async fn greet(&self, node: &Rc<Node>, url: &Url, round: usize) -> io::Result<Stream> {
        let mesh = &node.mesh;
        let address = address_of(node, url, round).await?;
        let mut stream = node.runtime.dial(dial::dial(&address, mesh.settings.silence_max)?)?;
        if url.scheme().is_secure() {
            stream = mesh.dialer.secure(stream, url.host()).await?;
        }
        stream.send(&mesh.hello(self.to, self.lane).encode()).await?;
        let mut heard = Vec::new();
        loop {
            let mut chunk = [0; 512];
            let len = stream.receive(&mut chunk).await?;
            if len == 0 {
                return Err(io::Error::other(
                    "it closed the connection without an answer: is it another program?",
                ));
            }
            heard.extend_from_slice(&chunk[..len]);
            match decode_answer(&heard).map_err(|error| io::Error::other(error.to_string()))? {
                None => {}
                Some((Answer::Welcome { .. }, _)) => return Ok(stream),
                Some((Answer::Refused { reason }, _)) => {
                    if reason == Refusal::Removed {
                        node.on_told_removed();
                    }
                    return Err(io::Error::other(reason.to_string()));
                }
            }
        }
    }
}

/// Where a URL leads to, the next time round perhaps elsewhere.
async fn address_of(node: &Rc<Node>, url: &Url, round: usize) -> io::Result<Address> {
    if matches!(url.scheme(), Scheme::Unix | Scheme::Unixs) {
        return Ok(Address::Unix(url.address().into()));
    }
    if let (Ok(ip), Ok(port)) = (url.host().parse::<IpAddr>(), url.port().parse()) {
        return Ok(Address::Tcp(SocketAddr::new(ip, port)));
    }
    node.mesh.names.address_of(node.runtime, url.address(), round).await.map(Address::Tcp)
}

/// How long the next attempt to connect may take. What ended a connection often takes the first packet of the next one too, and
/// the kernel sends that again only after a second: a whole election timeout. A new attempt is sooner.
struct Patience(Duration);

impl Patience {
    fn new() -> Patience {
        Patience(PATIENCE.1)
    }

    /// Members that are far away take their time each time.
    fn on_welcomed(&mut self, took: Duration) {
        self.0 = (took * 4).clamp(PATIENCE.0, PATIENCE.1);
    }

    /// Slowly: more often than not it was another packet that was lost, and the way is as short as before.
    fn on_failed(&mut self) {
        self.0 = (self.0 * 5 / 4).min(PATIENCE.1);
    }
}

/// What was said of a member that cannot be reached: each trouble once a minute, and that it is over.
struct Complaints {
    said: BTreeMap<String, Instant>,
    /// The last line was no good news.
    is_open: bool,
}

impl Complaints {
    fn new() -> Complaints {
        Complaints { said: BTreeMap::new(), is_open: true }
    }

    /// Whether a trouble is worth a line. Those of a member take turns when it has several addresses.
    fn is_news(&mut self, now: Instant, trouble: &str) -> bool {
        self.said.retain(|_, at| now < *at + COMPLAINT_INTERVAL);
        let is_news = self.said.len() < TROUBLES_MAX && !self.said.contains_key(trouble);
        if is_news {
            self.said.insert(trouble.to_owned(), now);
            self.is_open = true;
        }
        is_news
    }

    fn log(&mut self, node: &Node, link: &Link, error: &io::Error) {
        let error = error.to_string();
        // One of both lanes speaks for both.
        if link.lane == Lane::Urgent && self.is_news(Instant::now(), &error) {
            let (peer, urls) = (format!("{:x}", link.to), link.urls.borrow().join(","));
            node.log.warn(
                "lost TCP streaming connection with remote peer",
                &[("remote-peer-id", &peer), ("remote-peer-urls", &urls), ("error", &error)],
            );
        }
    }

    fn settle(&mut self, node: &Node, link: &Link) {
        if link.lane == Lane::Urgent && std::mem::take(&mut self.is_open) {
            let peer = format!("{:x}", link.to);
            node.log
                .info("established TCP streaming connection with remote peer", &[("remote-peer-id", &peer)]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Packets that were lost for 60 ms kept members apart for one or two seconds.
    #[test]
    fn a_near_member_is_dialled_again_before_the_kernel_would() {
        for (took, expected) in [(1, [250, 312, 390, 488]), (300, [1200, 1500, 1875, 2000])] {
            let mut patience = Patience::new();
            patience.on_welcomed(Duration::from_millis(took));
            for millis in expected {
                assert_eq!(patience.0.as_millis(), millis, "the last connection took {took} ms");
                patience.on_failed();
            }
        }
    }

    #[test]
    fn troubles_that_take_turns_are_told_once_a_minute_each() {
        let (mut complaints, start) = (Complaints::new(), Instant::now());
        let mut told = |second| {
            let trouble = ["timed out", "connection refused"][second as usize % 2];
            complaints.is_news(start + Duration::from_secs(second), trouble)
        };
        let seconds = (0..120).filter(|second| told(*second)).collect::<Vec<u64>>();
        assert_eq!(seconds, [0, 1, 60, 61]);
    }
}
