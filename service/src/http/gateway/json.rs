//! Converts between JSON and protobuf messages using the standard proto3 JSON mapping. Bytes are base64,
//! 64-bit integers are strings, and fields with default values are omitted.

use std::io;
use std::sync::OnceLock;

use net::pb::DESCRIPTORS;
use prost_reflect::{DescriptorPool, MethodDescriptor};

use super::paths::PATHS;
use super::request::{self, JsonError};
use super::transcode;

/// A gRPC method together with the descriptors of its messages. Cloning is cheap.
#[derive(Clone, Debug)]
pub(super) struct Method {
    /// The gRPC path, such as `/etcdserverpb.KV/Range`.
    pub path: &'static str,
    descriptor: MethodDescriptor,
}

pub(super) fn pool() -> &'static DescriptorPool {
    static POOL: OnceLock<DescriptorPool> = OnceLock::new();
    POOL.get_or_init(|| DescriptorPool::decode(DESCRIPTORS).expect("build.rs writes a valid descriptor set"))
}

impl Method {
    /// Looks up the method for a path without the gateway's prefix, such as `kv/range`.
    pub(super) fn find(path: &str) -> Option<Method> {
        let (_, path) = PATHS.iter().find(|(gateway_path, _)| *gateway_path == path)?;
        let (service, method) = path[1..].split_once('/').expect("a gRPC path has a service and a method");
        let service = pool().get_service_by_name(service).expect("every service in PATHS exists");
        let descriptor = service.methods().find(|found| found.name() == method);
        Some(Method { path, descriptor: descriptor.expect("every method in PATHS exists") })
    }

    /// Returns whether the method responds with a stream of messages.
    pub(super) fn is_server_streaming(&self) -> bool {
        self.descriptor.is_server_streaming()
    }

    /// Returns whether the method takes a stream of messages.
    pub(super) fn is_client_streaming(&self) -> bool {
        self.descriptor.is_client_streaming()
    }

    /// Converts a request body to encoded protobuf messages.
    ///
    /// A client-streaming method accepts a sequence of JSON values, which ends before the first invalid one, as in
    /// etcd. Other methods read only the first value, and take an empty body for a default message.
    ///
    /// # Errors
    ///
    /// Returns [`JsonError`] if the first value is not valid JSON or does not match the request type.
    pub(super) fn parse_request(&self, mut text: &[u8]) -> Result<Vec<Vec<u8>>, JsonError> {
        let descriptor = self.descriptor.input();
        let first = request::encode_next(&descriptor, &mut text)?;
        if !self.is_client_streaming() {
            return Ok(vec![first.unwrap_or_default()]);
        }
        Ok(std::iter::successors(first, |_| request::encode_next(&descriptor, &mut text).ok()?).collect())
    }

    /// Returns the length in bytes of the text that [`Method::response_to_json`] returns.
    ///
    /// # Panics
    ///
    /// Panics if `message` is not a valid encoding of the method's response type.
    pub(super) fn json_len(&self, message: &[u8]) -> usize {
        let mut counter = ByteCounter(0);
        self.write_response(message, &mut counter);
        counter.0
    }

    /// Converts an encoded response message to JSON, in a buffer whose initial size is `capacity` bytes. For a
    /// server-streaming method, the result is one line of the stream.
    ///
    /// # Panics
    ///
    /// Panics if `message` is not a valid encoding of the method's response type.
    pub(super) fn response_to_json(&self, message: &[u8], capacity: usize) -> String {
        let mut text = Vec::with_capacity(capacity);
        self.write_response(message, &mut text);
        String::from_utf8(text).expect("JSON is valid UTF-8")
    }

    fn write_response(&self, message: &[u8], out: &mut impl io::Write) {
        let (before, after) = if self.is_server_streaming() { ("{\"result\":", "}\n") } else { ("", "") };
        out.write_all(before.as_bytes())
            .and_then(|()| transcode::write_message(&self.descriptor.output(), message, out))
            .and_then(|()| out.write_all(after.as_bytes()))
            .expect("the server's responses are valid, and writing to memory cannot fail");
    }
}

/// Returns an upper bound on the memory that [`Method::parse_request`] needs, in bytes, including `text`.
///
/// A long string exists as text, unescaped, decoded and in the encoded message. An object may become a message of
/// its own, and a short number in a list may grow when it is encoded.
pub(super) fn parse_memory_bytes(text: &[u8]) -> usize {
    const OBJECT_BYTES: usize = 128;
    const ELEMENT_BYTES: usize = 32;
    let count = |wanted: u8| text.iter().filter(|&&byte| byte == wanted).count();
    4 * text.len() + OBJECT_BYTES * count(b'{') + ELEMENT_BYTES * count(b',')
}

/// A writer that only counts bytes.
struct ByteCounter(usize);

impl io::Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
