//! Tests of loans, with a blocking socket in the place of the other member. A lost wake-up makes them hang.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use bytes::Bytes;
use futures_lite::future::block_on;
use peer::KEEPALIVE;
use raft::{EntryKind, MemberId, Payload, Term};

use super::*;

fn message(number: u64, len: usize) -> Message {
    let data = vec![Bytes::from(vec![number as u8; len])];
    let payload = Payload::Propose { number, kind: EntryKind::Normal, data };
    Message::Raft(raft::Message { from: MemberId(1), to: MemberId(2), term: Term(1), payload })
}

fn encode(messages: &[Message]) -> Vec<u8> {
    let (mut encoder, mut frames) = (Encoder::default(), SendBuffer::default());
    messages.iter().for_each(|message| encoder.encode(message, &mut frames));
    frames.into_chunks().concat()
}

/// Returns a new peer thread, a connection for it, and the other end of that.
fn connect() -> (PeerThread, MovedConnection, UnixStream) {
    let (ours, theirs) = UnixStream::pair().unwrap();
    ours.set_nonblocking(true).unwrap();
    let stream = DetachedStream::Plain(ours.into());
    let connection = MovedConnection { stream, output: SendBuffer::default(), input: BytesMut::new() };
    (PeerThread::start_beside(FRONTENDS_MIN).unwrap().unwrap(), connection, theirs)
}

/// Ends a loan, and adds the messages that are on their way to `received`.
fn take_back(mut lender: Lender, received: &mut Vec<Message>) -> Result<MovedConnection, LoanError> {
    drop(lender.outgoing);
    received.extend(std::iter::from_fn(|| lender.incoming.blocking_recv()));
    block_on(lender.outcome).unwrap()
}

#[test]
fn nothing_is_lost_or_reordered_wherever_a_loan_ends() {
    // The large messages exceed the socket's buffer, so loans end in the middle of frames in both directions.
    let messages: Vec<Message> = (0..60).map(|n| message(n, [0, 700, 300_000][n as usize % 3])).collect();
    let (thread, mut connection, mut theirs) = connect();
    let (frames, mut writer) = (encode(&messages), theirs.try_clone().unwrap());
    let mut sent = vec![0; frames.len()];
    let mut received = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(|| writer.write_all(&frames).unwrap());
        for message in &messages {
            let lender = thread.lend(connection);
            lender.outgoing.try_send(Outgoing::Message(message.clone())).unwrap();
            connection = take_back(lender, &mut received).unwrap();
        }
        assert!(connection.output.len_bytes() > 0, "the other end has not read yet");
        let mut lender = thread.lend(connection);
        // Receiving goes on while the output is blocked.
        let missing = messages.len() - received.len();
        received.extend((0..missing).map(|_| lender.incoming.blocking_recv().unwrap()));
        theirs.read_exact(&mut sent).unwrap();
    });
    assert!(received == messages && sent == frames);
}

#[test]
fn output_is_sent_and_counted_while_nobody_takes_the_input() {
    let (thread, connection, mut theirs) = connect();
    let lender = thread.lend(connection);
    let unread: Vec<Message> = (0..3 * INCOMING_MESSAGES_MAX as u64).map(|n| message(n, 10)).collect();
    theirs.write_all(&encode(&unread)).unwrap();
    let mut keepalive = SendBuffer::default();
    keepalive.extend(&KEEPALIVE);
    lender.outgoing.try_send(Outgoing::Message(message(7, 1 << 20))).unwrap();
    lender.outgoing.try_send(Outgoing::Encoded(keepalive)).unwrap();
    let expected = [&encode(&[message(7, 1 << 20)])[..], &KEEPALIVE].concat();
    let mut sent = vec![0; expected.len()];
    theirs.read_exact(&mut sent).unwrap();
    assert!(sent == expected);

    // The input stays untouched until the loan has ended, because each message taken makes room for another.
    let Lender { outgoing, incoming, counts, outcome } = lender;
    drop(outgoing);
    block_on(outcome).unwrap().unwrap();
    assert!(incoming.len() <= INCOMING_MESSAGES_MAX, "{} messages were held", incoming.len());
    assert_eq!((counts.sent_bytes.load(Relaxed), counts.queued_bytes.load(Relaxed)), (expected.len(), 0));
}

#[test]
fn messages_before_a_failure_are_delivered_before_it_is_reported() {
    for is_corrupt in [false, true] {
        let (thread, connection, mut theirs) = connect();
        let mut frames = encode(&[message(1, 10), message(2, 10)]);
        if is_corrupt {
            *frames.last_mut().unwrap() ^= 1;
        } else {
            frames.pop();
        }
        theirs.write_all(&frames).unwrap();
        drop(theirs);
        let mut lender = thread.lend(connection);
        assert_eq!(lender.incoming.blocking_recv(), Some(message(1, 10)));
        assert_eq!(lender.incoming.blocking_recv(), None);
        match take_back(lender, &mut Vec::new()).unwrap_err() {
            LoanError::Malformed(error) => assert!(is_corrupt && error == Malformed::Checksum),
            LoanError::Io(error) => assert!(!is_corrupt && error.kind() == io::ErrorKind::ConnectionReset),
        }
    }
}

#[test]
fn connection_is_closed_if_the_lender_is_dropped() {
    let (thread, connection, mut theirs) = connect();
    drop(thread.lend(connection));
    assert_eq!(theirs.read(&mut [0]).unwrap(), 0);
}
