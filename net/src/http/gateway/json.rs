//! Converts between JSON and protobuf messages using the standard proto3 JSON mapping. Bytes are base64,
//! 64-bit integers are strings, and fields with default values are omitted.

use std::io;
use std::sync::OnceLock;

use prost::Message;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MethodDescriptor};
use serde::de::IgnoredAny;

use super::paths::PATHS;
use super::transcode;
use crate::pb::DESCRIPTORS;

/// A gRPC method together with the descriptors of its messages. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Method {
    /// The gRPC path, such as `/etcdserverpb.KV/Range`.
    pub path: &'static str,
    descriptor: MethodDescriptor,
}

/// An error from converting a request body to protobuf.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum JsonError {
    /// The body is not valid JSON.
    #[error("{0}")]
    Syntax(String),
    /// The JSON does not match the method's request type.
    #[error("proto: {0}")]
    Schema(String),
}

pub(super) fn pool() -> &'static DescriptorPool {
    static POOL: OnceLock<DescriptorPool> = OnceLock::new();
    POOL.get_or_init(|| DescriptorPool::decode(DESCRIPTORS).expect("build.rs writes a valid descriptor set"))
}

impl Method {
    /// Looks up the method for a path without the gateway's prefix, such as `kv/range`.
    pub fn find(path: &str) -> Option<Method> {
        let (_, path) = PATHS.iter().find(|(gateway_path, _)| *gateway_path == path)?;
        let (service, method) = path[1..].split_once('/').expect("a gRPC path has a service and a method");
        let service = pool().get_service_by_name(service).expect("every service in PATHS exists");
        let descriptor = service.methods().find(|found| found.name() == method);
        Some(Method { path, descriptor: descriptor.expect("every method in PATHS exists") })
    }

    /// Returns whether the method responds with a stream of messages.
    pub fn is_server_streaming(&self) -> bool {
        self.descriptor.is_server_streaming()
    }

    /// Converts a request body to encoded protobuf messages.
    ///
    /// A client-streaming method accepts a sequence of JSON values; other methods read only the first. An
    /// empty body yields one default message. Unknown fields are ignored.
    ///
    /// # Errors
    ///
    /// Returns [`JsonError`] if the body is not valid JSON or does not match the request type.
    pub fn parse_request(&self, text: &[u8]) -> Result<Vec<Vec<u8>>, JsonError> {
        let count_max = if self.descriptor.is_client_streaming() { usize::MAX } else { 1 };
        // The values are only delimited here, because a tree of them would be far larger than their text.
        let mut values = serde_json::Deserializer::from_slice(text).into_iter::<IgnoredAny>();
        let (mut messages, mut start) = (Vec::new(), 0);
        while messages.len() < count_max
            && let Some(value) = values.next()
        {
            value.map_err(|error| JsonError::Syntax(error.to_string()))?;
            messages.push(self.encode_message(&text[start..values.byte_offset()])?);
            start = values.byte_offset();
        }
        if messages.is_empty() {
            messages.push(Vec::new());
        }
        Ok(messages)
    }

    fn encode_message(&self, text: &[u8]) -> Result<Vec<u8>, JsonError> {
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let value = &mut serde_json::Deserializer::from_slice(text);
        let read = DynamicMessage::deserialize_with_options(self.descriptor.input(), value, &options);
        Ok(read.map_err(|error| JsonError::Schema(error.to_string()))?.encode_to_vec())
    }

    /// Returns the length in bytes of the text that [`Method::response_to_json`] returns.
    ///
    /// # Panics
    ///
    /// Panics if `message` is not a valid encoding of the method's response type.
    pub fn json_len(&self, message: &[u8]) -> usize {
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
    pub fn response_to_json(&self, message: &[u8], capacity: usize) -> String {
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
/// Every JSON object becomes a map, and every element of a list takes a slot, however short their texts are. A
/// long string exists as text, unescaped, decoded and in the encoded message.
pub fn parse_memory_bytes(text: &[u8]) -> usize {
    const OBJECT_BYTES: usize = 1024;
    const ELEMENT_BYTES: usize = 192;
    let count = |wanted: u8| text.iter().filter(|&&byte| byte == wanted).count();
    3 * text.len() + OBJECT_BYTES * count(b'{') + ELEMENT_BYTES * count(b',')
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
