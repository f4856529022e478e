//! The peer thread, which does the work of the bulk connections that are under load.
//!
//! Encoding, checksums, TLS and the kernel's network stack take a third of the replica thread's time, and need no order
//! beyond that of one connection. A [`PeerSocket`](super::socket::PeerSocket) therefore *lends* its connection to this
//! thread, and exchanges whole messages with it until it takes the connection back.
//!
//! The thread makes no decision. Keepalives, time limits and the checks of a message's sender remain with the replica
//! thread, to which a stalled peer thread looks like a link that delivers nothing. The frontend threads do not get this
//! work, because a client's long scan or a read of a reclaimed page would then hold up replication.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use engine::replica::message::Message;
use futures_lite::future;
use peer::{Encoder, Malformed, SendBuffer};
use tokio::sync::{mpsc, oneshot};

use super::transfer;
use crate::runtime::{DetachedStream, READ_BUFFER_BYTES, Runtime, Stream, start_socket_thread};

/// The number of frontend threads from which the replica thread limits the writes. A single one is as busy itself.
const FRONTENDS_MIN: usize = 2;

/// Maximum number of messages that wait to be encoded. Further ones are dropped, as if the lane's queue were full. The
/// thread takes them even while the socket is blocked, so they pile up only if it gets no CPU.
const OUTGOING_MESSAGES_MAX: usize = 1024;

/// Maximum number of messages that wait for the replica thread. Further input stays in the kernel.
const INCOMING_MESSAGES_MAX: usize = 4;

/// A handle to the peer thread, which runs until every handle has been dropped.
#[derive(Clone, Debug)]
pub(crate) struct PeerThread {
    /// The queue holds at most one loan for each connection.
    loans: mpsc::UnboundedSender<Loan>,
}

/// Everything that belongs to a connection, in a form that can move between threads.
#[derive(Debug)]
pub(super) struct MovedConnection {
    pub stream: DetachedStream,
    /// The bytes that have not been sent. They may begin in the middle of a frame.
    pub output: SendBuffer,
    /// The bytes that have been received and not decoded.
    pub input: BytesMut,
}

/// The reason why a lent connection cannot be given back.
#[derive(Debug, thiserror::Error)]
pub(super) enum LoanError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

/// Something to send on a lent connection.
#[derive(Debug)]
pub(super) enum Outgoing {
    Message(Message),
    /// Whole frames, such as a keepalive.
    Encoded(SendBuffer),
}

/// The byte counts of a lent connection. They order no other memory accesses.
#[derive(Debug, Default)]
pub(super) struct LoanCounts {
    /// The length of the encoded output that has not been sent.
    pub queued_bytes: AtomicUsize,
    /// The bytes that have been sent, and those that have been received, since the replica thread reset these counts.
    pub sent_bytes: AtomicUsize,
    pub received_bytes: AtomicUsize,
    /// The length of the incomplete message that is being received.
    pub incomplete_bytes: AtomicUsize,
}

/// The replica thread's end of a loan.
#[derive(Debug)]
pub(super) struct Lender {
    /// The loan ends when this sender is dropped. What has been sent through it is not lost.
    pub outgoing: mpsc::Sender<Outgoing>,
    /// The received messages. The channel is closed when the loan has ended, or the connection has failed.
    pub incoming: mpsc::Receiver<Message>,
    pub counts: Arc<LoanCounts>,
    pub outcome: oneshot::Receiver<Result<MovedConnection, LoanError>>,
}

/// A connection on its way to the peer thread.
#[derive(Debug)]
struct Loan {
    connection: MovedConnection,
    borrower: Borrower,
    outcome: oneshot::Sender<Result<MovedConnection, LoanError>>,
}

/// The peer thread's end of a loan.
#[derive(Debug)]
struct Borrower {
    outgoing: mpsc::Receiver<Outgoing>,
    incoming: mpsc::Sender<Message>,
    counts: Arc<LoanCounts>,
}

/// The buffers that all lent connections share. With one encoder, the entries for all followers are checksummed once.
struct Buffers {
    encoder: RefCell<Encoder>,
    read_buffer: RefCell<Vec<u8>>,
}

impl PeerThread {
    /// Starts the thread if it is of use beside this number of `frontends`.
    ///
    /// # Errors
    ///
    /// Fails if the thread or its executor cannot be created.
    pub(crate) fn start_beside(frontends: usize) -> io::Result<Option<PeerThread>> {
        if frontends < FRONTENDS_MIN {
            return Ok(None);
        }
        let (loans, receiver) = mpsc::unbounded_channel();
        start_socket_thread("peers", |runtime| serve_loans(runtime, receiver))?;
        Ok(Some(PeerThread { loans }))
    }

    /// Hands `connection` to the thread.
    pub(super) fn lend(&self, connection: MovedConnection) -> Lender {
        let (send_outgoing, outgoing) = mpsc::channel(OUTGOING_MESSAGES_MAX);
        let (incoming, receive_incoming) = mpsc::channel(INCOMING_MESSAGES_MAX);
        let (outcome, receive_outcome) = oneshot::channel();
        let queued_bytes = connection.output.len_bytes().into();
        let counts = Arc::new(LoanCounts { queued_bytes, ..LoanCounts::default() });
        let borrower = Borrower { outgoing, incoming, counts: Arc::clone(&counts) };
        let loan = Loan { connection, borrower, outcome };
        self.loans.send(loan).expect("the peer thread runs for as long as it has a handle");
        Lender { outgoing: send_outgoing, incoming: receive_incoming, counts, outcome: receive_outcome }
    }
}

async fn serve_loans(runtime: Runtime, mut loans: mpsc::UnboundedReceiver<Loan>) {
    let read_buffer = RefCell::new(vec![0; READ_BUFFER_BYTES]);
    let buffers = Rc::new(Buffers { encoder: RefCell::default(), read_buffer });
    while let Some(Loan { connection, borrower, outcome }) = loans.recv().await {
        let buffers = Rc::clone(&buffers);
        runtime.spawn_local(async move {
            // If the replica thread has closed the connection in the meantime, it is dropped here.
            let _ = outcome.send(borrower.run(runtime, connection, &buffers).await);
        });
    }
}

impl Borrower {
    /// Sends and receives until the loan ends, and returns the connection. The two directions never wait for each other.
    async fn run(
        self,
        runtime: Runtime,
        connection: MovedConnection,
        buffers: &Buffers,
    ) -> Result<MovedConnection, LoanError> {
        let Borrower { mut outgoing, incoming, counts } = self;
        let MovedConnection { stream, mut output, mut input } = connection;
        let stream = RefCell::new(stream.attach(runtime)?);
        let send = poll_fn(|context| {
            let has_ended =
                poll_encode(context, &mut outgoing, &mut buffers.encoder.borrow_mut(), &mut output);
            // An error is left for a read to find, because the peer's last messages may still be unread.
            let _ = transfer::poll_send(context, &mut stream.borrow_mut(), &mut output, |len| {
                counts.sent_bytes.fetch_add(len, Relaxed);
            });
            counts.queued_bytes.store(output.len_bytes(), Relaxed);
            has_ended.map(Ok)
        });
        future::or(send, receive(&stream, &mut input, &incoming, &counts, &buffers.read_buffer)).await?;
        Ok(MovedConnection { stream: stream.into_inner().detach()?, output, input })
    }
}

/// Appends everything that is waiting in `outgoing` to `output`. It is ready when the loan has ended.
fn poll_encode(
    context: &mut Context<'_>,
    outgoing: &mut mpsc::Receiver<Outgoing>,
    encoder: &mut Encoder,
    output: &mut SendBuffer,
) -> Poll<()> {
    while let Some(next) = ready!(outgoing.poll_recv(context)) {
        match next {
            Outgoing::Message(message) => encoder.encode(&message, output),
            Outgoing::Encoded(frames) => output.append(frames),
        }
    }
    Poll::Ready(())
}

/// Passes the messages of `stream` to `incoming`, until that is closed. If this future is dropped, all bytes that it has
/// read and not passed on are in `input`.
async fn receive(
    stream: &RefCell<Stream>,
    input: &mut BytesMut,
    incoming: &mpsc::Sender<Message>,
    counts: &LoanCounts,
    read_buffer: &RefCell<Vec<u8>>,
) -> Result<(), LoanError> {
    while let Ok(slot) = incoming.reserve().await {
        if let Some(message) = peer::decode(input)? {
            slot.send(message);
            continue;
        }
        counts.incomplete_bytes.store(input.len(), Relaxed);
        let read = poll_fn(|context| {
            transfer::poll_read(context, &mut stream.borrow_mut(), &mut read_buffer.borrow_mut(), input)
        });
        counts.received_bytes.fetch_add(read.await?, Relaxed);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
