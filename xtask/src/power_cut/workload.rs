//! The client of the power-cut test, which writes through the JSON gateway and records what was acknowledged.
//!
//! Every put has a new number, from which its key and its value are derived.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

/// The time after which a request counts as unanswered.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The writes to one server.
pub(super) struct Workload {
    port: u16,
    next_number: AtomicUsize,
    acknowledged: Mutex<Vec<usize>>,
}

impl Workload {
    /// Creates the workload of the server at `port` on the loopback interface.
    pub(super) fn new(port: u16) -> Workload {
        Workload { port, next_number: AtomicUsize::new(0), acknowledged: Mutex::default() }
    }

    /// Returns the number of puts that the server has acknowledged so far.
    pub(super) fn acknowledged(&self) -> usize {
        self.acknowledged.lock().expect("a writer panicked").len()
    }

    /// Writes a new key, and returns whether the server acknowledged it.
    pub(super) fn put_next(&self) -> bool {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let response = self.post("/v3/kv/put", &json!({ "key": key(number), "value": value(number) }));
        response.map(|_| self.acknowledged.lock().expect("a writer panicked").push(number)).is_some()
    }

    /// Returns the number of acknowledged puts whose key is missing or has the wrong value, or `None` if the
    /// server does not answer yet.
    pub(super) fn count_lost(&self) -> Option<usize> {
        let all_keys = BASE64_STANDARD.encode([0]);
        let response = self.post("/v3/kv/range", &json!({ "key": all_keys, "range_end": all_keys }))?;
        Some(count_lost(&self.acknowledged.lock().expect("a writer panicked"), &response))
    }

    /// Returns the body of a complete and successful response.
    fn post(&self, path: &str, body: &Value) -> Option<Value> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).ok()?;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT)).ok()?;
        let body = body.to_string();
        // An HTTP/1.0 response is not chunked, and ends with its connection.
        let head = format!("POST {path} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {}", body.len());
        stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).ok()?;
        let mut response = Vec::new();
        // The power cut may reset the connection after the response has arrived.
        let _ = stream.read_to_end(&mut response);
        let (head, body) = str::from_utf8(&response).ok()?.split_once("\r\n\r\n")?;
        serde_json::from_str(body).ok().filter(|_| head.split(' ').nth(1) == Some("200"))
    }
}

fn key(number: usize) -> String {
    BASE64_STANDARD.encode(format!("key-{number}"))
}

/// Returns the value of a put. One value in eight is larger than a disk block.
fn value(number: usize) -> String {
    BASE64_STANDARD.encode(format!("{number:08}").repeat(if number % 8 == 7 { 700 } else { 4 }))
}

fn count_lost(acknowledged: &[usize], range_response: &Value) -> usize {
    let stored = range_response["kvs"].as_array().map_or(&[][..], Vec::as_slice);
    let is_stored = |number: usize| {
        let (key, value) = (key(number), value(number));
        stored.iter().any(|pair| pair["key"] == key && pair["value"] == value)
    };
    acknowledged.iter().filter(|number| !is_stored(**number)).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_keys_and_wrong_values_count_as_lost() {
        let pair = |k, v| json!({ "key": key(k), "value": value(v) });
        let response = json!({ "kvs": [pair(0, 0), pair(1, 2), pair(3, 3)] });
        assert_eq!(count_lost(&[0], &response), 0, "an unacknowledged put may be stored");
        assert_eq!(count_lost(&[0, 1, 2, 3], &response), 2);
        assert_eq!(count_lost(&[0, 1], &json!({})), 2);
    }
}
