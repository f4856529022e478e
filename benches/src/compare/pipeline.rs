//! A connection for pipelined protocols, in which responses arrive in the order of their requests.
//!
//! It lets the load generator run the same plans against Redis and ZooKeeper as against etcd.

use std::collections::VecDeque;
use std::io;
use std::time::{Duration, Instant};

use load::{KEY_LEN, LoadConnection, Socket, Target, flush_and_wait, key_bytes};

const READ_BUFFER_LEN: usize = 256 << 10;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The request and response encoding of a pipelined protocol.
pub(super) trait Codec {
    /// Returns the handshake message, if the protocol has one. The server sends one response to it.
    fn handshake(&self) -> Option<Vec<u8>>;
    /// Appends the request for `key` to `out`.
    fn request(&mut self, key: &[u8; KEY_LEN], out: &mut Vec<u8>);
    /// Parses the first response in `bytes`. Returns its length and the server's error message, if any, or
    /// `None` if the response is incomplete.
    fn parse_response(&mut self, bytes: &[u8]) -> Option<(usize, Result<(), String>)>;
}

/// A connection that matches responses to requests by their order.
pub(super) struct Pipeline<C> {
    socket: Socket,
    codec: C,
    /// The receive buffer, of which the first `filled` bytes are valid.
    input: Vec<u8>,
    filled: usize,
    /// The due time of each request in flight, oldest first. The handshake has none.
    due: VecDeque<Option<Instant>>,
    failures: u64,
    first_failure: Option<String>,
}

impl<C: Codec> Pipeline<C> {
    /// Connects and completes the handshake, if there is one. ZooKeeper accepts no request before that.
    pub(super) fn open(target: &Target, codec: C) -> io::Result<Pipeline<C>> {
        let mut socket = Socket::open(target)?;
        let mut due = VecDeque::new();
        if let Some(handshake) = codec.handshake() {
            socket.output.extend(handshake);
            due.push_back(None);
        }
        let input = vec![0; READ_BUFFER_LEN];
        let mut pipeline =
            Pipeline { socket, codec, input, filled: 0, due, failures: 0, first_failure: None };
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        while pipeline.in_flight() > 0 {
            if Instant::now() > deadline {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the server did not respond to the handshake in time",
                ));
            }
            flush_and_wait(std::iter::once(&mut pipeline.socket), Duration::from_millis(100))?;
            pipeline.receive(&mut |_| {})?;
        }
        Ok(pipeline)
    }
}

impl<C: Codec> LoadConnection for Pipeline<C> {
    fn socket(&mut self) -> &mut Socket {
        &mut self.socket
    }

    fn in_flight(&self) -> usize {
        self.due.len()
    }

    fn can_send(&self) -> bool {
        true
    }

    fn request(&mut self, key: u64, due: Instant) {
        self.codec.request(&key_bytes(key), &mut self.socket.output);
        self.due.push_back(Some(due));
    }

    fn receive(&mut self, done: &mut dyn FnMut(Instant)) -> io::Result<()> {
        self.filled += self.socket.read(&mut self.input[self.filled..])?;
        let mut taken = 0;
        while let Some((len, result)) = self.codec.parse_response(&self.input[taken..self.filled]) {
            taken += len;
            let due = self
                .due
                .pop_front()
                .ok_or_else(|| io::Error::other("received a response although no request was in flight"))?;
            match result {
                Ok(_) => due.into_iter().for_each(&mut *done),
                Err(failure) => {
                    self.failures += 1;
                    self.first_failure.get_or_insert(failure);
                }
            }
        }
        self.input.copy_within(taken..self.filled, 0);
        self.filled -= taken;
        Ok(())
    }

    fn failures(&self) -> (u64, Option<&str>) {
        (self.failures, self.first_failure.as_deref())
    }
}
