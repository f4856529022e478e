//! What other members bring.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Buf, BytesMut};
use futures_io::AsyncRead;
use net::peer::hello::FORMAT;
use net::peer::{self, Answer, Hello, Lane, Malformed, Refusal, decode_hello};

use crate::runtime::{Stream, run_everywhere};
use crate::telemetry::rate_limit::UNREADABLE_MESSAGE;
use crate::threads::replica::Node;
use crate::version;

/// Memory for what arrives is taken in pieces of this size; entries of the log refer to it for as long as they are kept.
const INPUT_BYTES: usize = 64 << 10;

/// Who calls has said by then who it is.
const HELLO_TIME_MAX: Duration = Duration::from_secs(10);

/// Whether what is in memory has been written, so that there is room for more.
const OVERFULL_LOOK: Duration = Duration::from_millis(5);

/// The newest connection of each kind from each member. A member calls again when it takes a connection for dead, and this end
/// may take long to find that out.
#[derive(Debug, Default)]
pub(super) struct Callers {
    newest: RefCell<BTreeMap<(u64, Lane), u64>>,
    /// Calls so far.
    count: Cell<u64>,
}

impl Callers {
    /// `member` has called. Gives the connection its number.
    fn on_call(&self, member: u64, lane: Lane) -> u64 {
        let number = self.count.get() + 1;
        self.count.set(number);
        self.newest.borrow_mut().insert((member, lane), number);
        number
    }

    /// Whether it has not called again since.
    fn is_newest(&self, member: u64, lane: Lane, number: u64) -> bool {
        self.newest.borrow().get(&(member, lane)) == Some(&number)
    }

    /// A connection has ended. True if the member is gone with it.
    fn on_end(&self, member: u64, lane: Lane, number: u64) -> bool {
        let is_newest = self.is_newest(member, lane, number);
        if is_newest {
            self.newest.borrow_mut().remove(&(member, lane));
        }
        is_newest
    }
}

/// Takes the messages of a member until its connection ends. `head` is what was read to know it for one.
pub(crate) async fn hear(
    node: &Rc<Node>,
    mut stream: Stream,
    remote: Option<SocketAddr>,
    head: &[u8],
) -> io::Result<()> {
    let mut input = BytesMut::with_capacity(INPUT_BYTES);
    input.extend_from_slice(head);
    let begun = Instant::now();
    let hello = loop {
        match decode_hello(&input) {
            Ok(Some((hello, len))) => {
                input.advance(len);
                break hello;
            }
            Ok(None) => {
                let left = HELLO_TIME_MAX.saturating_sub(begun.elapsed());
                let received = node.runtime.in_time(left, receive(node, &mut stream, &mut input)).await;
                received.ok_or(io::ErrorKind::TimedOut)??;
            }
            Err(Malformed::Format { .. }) => {
                let reason = Refusal::Format { theirs: FORMAT };
                return stream.send(&Answer::Refused { reason }.encode()).await;
            }
            Err(error) => return Err(node.reject(remote, error)),
        }
    };
    let answer = node.judge(&hello);
    stream.send(&answer.encode()).await?;
    if matches!(answer, Answer::Refused { .. }) {
        return Ok(());
    }
    if remote.is_none_or(|remote| remote.ip().is_loopback()) {
        // Members of one host have all chosen the same processor, the one that hears from the disk.
        run_everywhere();
    }
    let callers = &node.mesh.callers;
    let number = callers.on_call(hello.from, hello.lane);
    if hello.lane == Lane::Urgent {
        node.cores.borrow_mut().replica.on_connected(Instant::now(), hello.from);
    }
    let ended = take_messages(node, &mut stream, remote, &mut input, &hello, number).await;
    if callers.on_end(hello.from, hello.lane, number) && hello.lane == Lane::Urgent {
        node.on_disconnected(hello.from);
    }
    ended
}

async fn take_messages(
    node: &Rc<Node>,
    stream: &mut Stream,
    remote: Option<SocketAddr>,
    input: &mut BytesMut,
    hello: &Hello,
    number: u64,
) -> io::Result<()> {
    let from = hello.from;
    let received_bytes = node.metrics.peer(from).received_bytes;
    loop {
        while let Some(message) = peer::decode(input).map_err(|error| node.reject(remote, error))? {
            if message.from() != from {
                return Err(io::Error::other("a message of another member"));
            }
            let replica = &mut node.cores.borrow_mut().replica;
            if replica.roster().is_removed(from) {
                // No link leads back to it any more: it is told when it calls again.
                return Err(io::Error::other("a member that was removed"));
            }
            // What is refused is old or misdirected: the network's doing.
            let _ = replica.step(Instant::now(), message);
            node.ring();
        }
        while hello.lane == Lane::Bulk && node.cores.borrow().replica.is_overfull() {
            node.runtime.sleep(OVERFULL_LOOK).await;
            if !node.mesh.callers.is_newest(from, hello.lane, number) {
                // Nobody reads from this one meanwhile, so its end would not be seen, and there would be more and more.
                return Err(io::Error::other("a member that has called again"));
            }
        }
        let before = input.len();
        receive(node, stream, input).await?;
        received_bytes.add((input.len() - before) as u64);
    }
}

/// Receives behind `input`, through the buffer that all connections share; the end of the stream is an error.
async fn receive(node: &Node, stream: &mut Stream, input: &mut BytesMut) -> io::Result<()> {
    poll_fn(|context| {
        let mut buffer = node.read_buffer.borrow_mut();
        let received = ready!(Pin::new(&mut *stream).poll_read(context, &mut buffer))?;
        input.extend_from_slice(&buffer[..received]);
        Poll::Ready(if received == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) })
    })
    .await
}

impl Node {
    /// A connection that brings nonsense is over.
    fn reject(&self, remote: Option<SocketAddr>, error: Malformed) -> io::Error {
        self.complain(UNREADABLE_MESSAGE, remote);
        io::Error::other(error)
    }

    /// Whether whoever speaks these first words may go on.
    fn judge(&self, hello: &Hello) -> Answer {
        let own = &self.mesh.settings;
        let refused = |reason| Answer::Refused { reason };
        if hello.cluster != own.cluster {
            return refused(Refusal::Cluster { theirs: own.cluster });
        }
        if hello.to != own.member || hello.from == own.member {
            return refused(Refusal::Member { theirs: own.member });
        }
        let cores = self.cores.borrow();
        let roster = cores.replica.roster();
        if roster.is_removed(hello.from) {
            return refused(Refusal::Removed);
        }
        self.mesh.meet(roster, hello);
        self.ring();
        Answer::Welcome { version: version::ETCD.to_owned(), features: 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A leader that had called again was taken for dead when its old connection was given up.
    #[test]
    fn who_has_called_again_is_not_gone() {
        let callers = Callers::default();
        let first = callers.on_call(7, Lane::Urgent);
        let other = callers.on_call(7, Lane::Bulk);
        let second = callers.on_call(7, Lane::Urgent);
        assert!(!callers.is_newest(7, Lane::Urgent, first) && callers.is_newest(7, Lane::Bulk, other));
        assert!(!callers.on_end(7, Lane::Urgent, first));
        assert!(callers.on_end(7, Lane::Urgent, second));
        let third = callers.on_call(7, Lane::Urgent);
        assert!(third > second && callers.on_end(7, Lane::Urgent, third));
    }
}
