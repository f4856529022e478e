//! The configuration and the client protocol for ZooKeeper.
//!
//! ZooKeeper runs with its default durability: it syncs each write to its transaction log before it responds.

use load::{KEY_LEN, Method, Workload, random_value};

use super::pipeline::Codec;

/// Returns the `zoo.cfg` for a server that listens on `port` and keeps its data in `dir`.
pub(super) fn configuration(port: u16, dir: &str) -> String {
    format!(
        "tickTime=2000\ndataDir={dir}\nclientPort={port}\nclientPortAddress=127.0.0.1\nmaxClientCnxns=0\n\
         admin.enableServer=false\n"
    )
}

/// Operation codes of the ZooKeeper protocol.
const CREATE: i32 = 1;
const GET_DATA: i32 = 4;
const SET_DATA: i32 = 5;
/// The session timeout in milliseconds.
const SESSION_TIMEOUT_MS: i32 = 40_000;
/// The length of a reply header: the message length, the request ID, the transaction ID and the error code.
const REPLY_HEADER_LEN: usize = 20;

/// Encodes requests in Jute, ZooKeeper's serialization format.
///
/// Each key is a znode directly under the root. The initial load creates the znodes, and later puts overwrite
/// their data.
pub(super) struct Jute {
    operation: i32,
    value_len: usize,
    request_id: i32,
}

impl Jute {
    /// Returns a codec that is used only for the session handshake.
    pub(super) fn handshake_only() -> Jute {
        Jute { operation: GET_DATA, value_len: 0, request_id: 0 }
    }

    pub(super) fn new(workload: &Workload, creates_keys: bool) -> Jute {
        let operation = match workload.method {
            Method::Put if creates_keys => CREATE,
            Method::Put => SET_DATA,
            Method::Get | Method::SerializableGet => GET_DATA,
            Method::Txn | Method::HealthCheck => {
                unreachable!("this request type is sent only to servers that implement the etcd API")
            }
        };
        Jute { operation, value_len: workload.value_len, request_id: 0 }
    }
}

fn put_int(out: &mut Vec<u8>, number: i32) {
    out.extend_from_slice(&number.to_be_bytes());
}

fn put_buffer(out: &mut Vec<u8>, bytes: &[u8]) {
    put_int(out, bytes.len() as i32);
    out.extend_from_slice(bytes);
}

impl Codec for Jute {
    fn handshake(&self) -> Option<Vec<u8>> {
        let mut handshake = vec![0; 4 + 8];
        put_int(&mut handshake, SESSION_TIMEOUT_MS);
        handshake.extend([0; 8]);
        put_buffer(&mut handshake, &[0; 16]);
        let mut framed = Vec::new();
        put_buffer(&mut framed, &handshake);
        Some(framed)
    }

    fn request(&mut self, key: &[u8; KEY_LEN], out: &mut Vec<u8>) {
        self.request_id = self.request_id.wrapping_add(1);
        let at = out.len();
        put_int(out, 0);
        put_int(out, self.request_id & i32::MAX);
        put_int(out, self.operation);
        put_buffer(out, &[b"/", &key[..]].concat());
        if self.operation == GET_DATA {
            // Do not set a watch.
            out.push(0);
        } else {
            put_int(out, self.value_len as i32);
            out.extend_from_slice(random_value(self.request_id as u64, self.value_len));
        }
        match self.operation {
            CREATE => {
                // One ACL entry that grants all permissions to `world:anyone`, followed by the flags of a
                // persistent znode.
                put_int(out, 1);
                put_int(out, 31);
                put_buffer(out, b"world");
                put_buffer(out, b"anyone");
                put_int(out, 0);
            }
            // Version -1 matches any version.
            SET_DATA => put_int(out, -1),
            _ => {}
        }
        let len = (out.len() - at - 4) as i32;
        out[at..at + 4].copy_from_slice(&len.to_be_bytes());
    }

    fn parse_response(&mut self, bytes: &[u8]) -> Option<(usize, Result<(), String>)> {
        let len = 4 + u32::from_be_bytes(*bytes.first_chunk()?) as usize;
        let response = bytes.get(..len)?;
        let error = response
            .get(REPLY_HEADER_LEN - 4..REPLY_HEADER_LEN)
            .map_or(0, |error| i32::from_be_bytes(error.try_into().expect("four bytes")));
        // In the handshake response, the bytes at the position of the error code belong to the session ID.
        let is_handshake = self.request_id == 0 || response[4..8] == [0; 4];
        let result =
            if is_handshake || error == 0 { Ok(()) } else { Err(format!("ZooKeeper error {error}")) };
        Some((len, result))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_starts_with_its_length_and_id() {
        let workload = Workload { method: Method::Get, prefix: "", keys: 1, value_len: 0 };
        let mut jute = Jute::new(&workload, false);
        let mut bytes = Vec::new();
        jute.request(b"0123456789abcdef", &mut bytes);
        assert_eq!(bytes[..16], [0, 0, 0, 30, 0, 0, 0, 1, 0, 0, 0, 4, 0, 0, 0, 17]);
        assert_eq!(bytes.len(), 34);
    }

    #[test]
    fn error_code_of_a_reply_is_reported() {
        let workload = Workload { method: Method::Put, prefix: "", keys: 1, value_len: 0 };
        let mut jute = Jute::new(&workload, false);
        jute.request(&[b'0'; KEY_LEN], &mut Vec::new());
        let reply = |error: i32| {
            let mut bytes = Vec::new();
            put_buffer(&mut bytes, &[&1i32.to_be_bytes()[..], &[0; 8], &error.to_be_bytes()].concat());
            bytes
        };
        assert_eq!(jute.parse_response(&reply(0)), Some((20, Ok(()))));
        assert!(matches!(jute.parse_response(&reply(-101)), Some((20, Err(_)))));
        assert_eq!(jute.parse_response(&reply(0)[..19]), None);
    }
}
