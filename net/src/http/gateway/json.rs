//! Converts between JSON and protobuf messages using the standard proto3 JSON mapping. Bytes are base64,
//! 64-bit integers are strings, and fields with default values are omitted.

use std::sync::OnceLock;

use prost::Message;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde_json::Value;

use super::paths::PATHS;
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

fn pool() -> &'static DescriptorPool {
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
        let texts = serde_json::Deserializer::from_slice(text).into_iter::<Value>();
        let messages = texts
            .take(count_max)
            .map(|value| self.encode_message(value.map_err(|error| JsonError::Syntax(error.to_string()))?));
        let mut messages = messages.collect::<Result<Vec<_>, JsonError>>()?;
        if messages.is_empty() {
            messages.push(Vec::new());
        }
        Ok(messages)
    }

    fn encode_message(&self, value: Value) -> Result<Vec<u8>, JsonError> {
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let read = DynamicMessage::deserialize_with_options(self.descriptor.input(), value, &options);
        Ok(read.map_err(|error| JsonError::Schema(error.to_string()))?.encode_to_vec())
    }

    /// Converts an encoded response message to JSON.
    ///
    /// # Panics
    ///
    /// Panics if `message` is not a valid encoding of the method's response type.
    pub fn response_to_json(&self, message: &[u8]) -> String {
        to_json(self.descriptor.output(), message)
    }
}

fn to_json(descriptor: MessageDescriptor, message: &[u8]) -> String {
    let options = SerializeOptions::new().use_proto_field_name(true);
    // The names of users and roles are the only strings in a response that may not be UTF-8.
    let message = DynamicMessage::decode(descriptor.clone(), message)
        .ok()
        .or_else(|| DynamicMessage::decode(descriptor, &crate::api::auth::with_utf8_names(message)?[..]).ok())
        .expect("the server's responses are valid");
    let mut text = Vec::new();
    message
        .serialize_with_options(&mut serde_json::Serializer::new(&mut text), &options)
        .expect("writing to a Vec cannot fail");
    String::from_utf8(text).expect("JSON is valid UTF-8")
}
