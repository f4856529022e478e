//! ZooKeeper, as it is installed: every write is in the synced transaction log before it is answered.

use load::{KEY_LEN, Method, Workload};

use super::ordered::Dialect;

/// The configuration of a server that listens on `port` and keeps its data in `dir`.
pub(super) fn configuration(port: u16, dir: &str) -> String {
    format!(
        "tickTime=2000\ndataDir={dir}\nclientPort={port}\nclientPortAddress=127.0.0.1\nmaxClientCnxns=0\n\
         admin.enableServer=false\n"
    )
}

/// Operation codes of its protocol.
const CREATE: i32 = 1;
const GET_DATA: i32 = 4;
const SET_DATA: i32 = 5;
/// Milliseconds without a word after which the server ends a session.
const SESSION_TIMEOUT: i32 = 40_000;
/// Length, request number, transaction, error.
const REPLY_LEN: usize = 20;

/// One node a key, below the root. Nodes are created by whoever fills the store, and written after that.
pub(super) struct Jute {
    operation: i32,
    value_len: usize,
    requests: i32,
}

impl Jute {
    /// One who only greets.
    pub fn greeter() -> Jute {
        Jute { operation: GET_DATA, value_len: 0, requests: 0 }
    }

    pub fn new(workload: &Workload, fills: bool) -> Jute {
        let operation = match workload.method {
            Method::Put if fills => CREATE,
            Method::Put => SET_DATA,
            Method::Get | Method::SerializableGet => GET_DATA,
            Method::Txn | Method::Empty => unreachable!("only servers of etcd's API are asked for that"),
        };
        Jute { operation, value_len: workload.value_len, requests: 0 }
    }
}

fn int(to: &mut Vec<u8>, number: i32) {
    to.extend_from_slice(&number.to_be_bytes());
}

fn buffer(to: &mut Vec<u8>, bytes: &[u8]) {
    int(to, bytes.len() as i32);
    to.extend_from_slice(bytes);
}

impl Dialect for Jute {
    fn greeting(&self) -> Option<Vec<u8>> {
        let mut greeting = vec![0; 4 + 8];
        int(&mut greeting, SESSION_TIMEOUT);
        greeting.extend([0; 8]);
        buffer(&mut greeting, &[0; 16]);
        let mut whole = Vec::new();
        buffer(&mut whole, &greeting);
        Some(whole)
    }

    fn request(&mut self, key: &[u8; KEY_LEN], to: &mut Vec<u8>) {
        self.requests = self.requests.wrapping_add(1);
        let at = to.len();
        int(to, 0);
        int(to, self.requests & i32::MAX);
        int(to, self.operation);
        buffer(to, &[b"/", &key[..]].concat());
        if self.operation == GET_DATA {
            // No watch.
            to.push(0);
        } else {
            int(to, self.value_len as i32);
            to.resize(to.len() + self.value_len, b'v');
        }
        match self.operation {
            CREATE => {
                // One who may do everything: anybody. And a node that stays.
                int(to, 1);
                int(to, 31);
                buffer(to, b"world");
                buffer(to, b"anyone");
                int(to, 0);
            }
            // Of any version.
            SET_DATA => int(to, -1),
            _ => {}
        }
        let len = (to.len() - at - 4) as i32;
        to[at..at + 4].copy_from_slice(&len.to_be_bytes());
    }

    fn answer(&mut self, bytes: &[u8]) -> Option<(usize, Result<(), String>)> {
        let len = 4 + u32::from_be_bytes(*bytes.first_chunk()?) as usize;
        let answer = bytes.get(..len)?;
        let error = answer
            .get(REPLY_LEN - 4..REPLY_LEN)
            .map_or(0, |error| i32::from_be_bytes(error.try_into().expect("four bytes")));
        // The greeting's answer has the session's number there.
        let is_greeting = self.requests == 0 || answer[4..8] == [0; 4];
        let verdict =
            if is_greeting || error == 0 { Ok(()) } else { Err(format!("ZooKeeper error {error}")) };
        Some((len, verdict))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_have_their_length_and_number() {
        let workload = Workload { method: Method::Get, prefix: "", keys: 1, value_len: 0 };
        let mut jute = Jute::new(&workload, false);
        let mut bytes = Vec::new();
        jute.request(b"0123456789abcdef", &mut bytes);
        assert_eq!(bytes[..16], [0, 0, 0, 30, 0, 0, 0, 1, 0, 0, 0, 4, 0, 0, 0, 17]);
        assert_eq!(bytes.len(), 34);
    }

    #[test]
    fn errors_are_read() {
        let workload = Workload { method: Method::Put, prefix: "", keys: 1, value_len: 0 };
        let mut jute = Jute::new(&workload, false);
        jute.request(&[b'0'; KEY_LEN], &mut Vec::new());
        let reply = |error: i32| {
            let mut bytes = Vec::new();
            buffer(&mut bytes, &[&1i32.to_be_bytes()[..], &[0; 8], &error.to_be_bytes()].concat());
            bytes
        };
        assert_eq!(jute.answer(&reply(0)), Some((20, Ok(()))));
        assert!(matches!(jute.answer(&reply(-101)), Some((20, Err(_)))));
        assert_eq!(jute.answer(&reply(0)[..19]), None);
    }
}
